//! Finds the services and data that must be on one node, and checks whether a node can take them.
//!
//! A *group* is closed under sharing: it has every slot that uses some of its data, and all data of
//! those slots. A bind source is shared with any bind source that contains it.
//!
//! There is one exception. A management tool may mount a directory with the folders of other projects,
//! such as `/opt/stacks`. The tool's group includes those projects, because moving the directory moves
//! their files. The group of such a project does not include the tool. Otherwise the tool would tie
//! all projects into one group.
//!
//! The store keeps only the claims of a removed service, and a claim has no slot or spec version. All
//! claims of one removed service on one node therefore form one group.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::label;
use skep_model::local_data::parse_volume_name;
use skep_model::node::Availability;
use skep_model::problem::Problem;
use skep_model::service::{Mode, Service, ServiceSpec};
use skep_model::task::{Task, TaskState};
use skep_model::volume::Claim;
use skep_model::volume_move::GROUP_MAX;

use super::sources::shared_data;
use super::{Catalog, image_volumes, local_data, named_mounts};
use crate::scheduler::{check_fit, meets_constraints};

/// A longer number in a name is not taken for a slot.
const SLOT_DIGITS_MAX: usize = 7;

/// One slot of a service.
#[derive(Debug)]
pub(crate) struct Member<'a> {
    pub service: &'a Service,
    /// The task that the slot would get next.
    pub task: Task,
}

#[derive(Debug)]
pub(crate) struct Group<'a> {
    pub members: Vec<Member<'a>>,
    /// The volumes, bind sources and namespaces, starting with those that were asked for.
    pub names: Vec<DataName>,
}

impl<'a> Group<'a> {
    /// The group of `names`, with members from `services`. With a `node`, a service joins only if it
    /// uses that node's copy of the data.
    pub(super) fn among(
        catalog: &Catalog<'_>,
        services: &mut dyn Iterator<Item = &'a Service>,
        names: &[DataName],
        node: Option<NodeId>,
    ) -> Self {
        let mut group = Self { members: Vec::new(), names: Vec::new() };
        if names.is_empty() {
            return group;
        }
        names.iter().for_each(|name| group.add_name(name));
        let services = services.filter(|service| !is_finished_run(catalog, service));
        let services = Vec::from_iter(services.map(|it| (it, shared_data(&it.spec))));
        // A breadth-first search, with `group.names` as its queue.
        let mut next = 0;
        while let Some(name) = group.names.get(next).cloned() {
            next += 1;
            for (service, shared) in &services {
                group.add_users(catalog, service, shared, &name, node);
            }
        }
        group
    }

    /// Adds the slots of `service` that use `name`, with all their data. `shared` is the data that all
    /// its slots use.
    fn add_users(
        &mut self,
        catalog: &Catalog<'_>,
        service: &'a Service,
        shared: &[DataName],
        name: &DataName,
        node: Option<NodeId>,
    ) {
        let is_shared = shared.iter().any(|other| {
            name.overlaps(other)
                && !catalog.is_above_project(service.spec.name.as_str(), other, name)
        });
        let slots =
            if is_shared { all_slots(catalog, service) } else { slots_for(&service.spec, name) };
        for slot in slots {
            if self.has(service, slot)
                || node.is_some_and(|node| !uses_copy(catalog, service, name, node))
            {
                continue;
            }
            let task = image_volumes::next_task(catalog, service, slot);
            let data = local_data(&service.spec, &task);
            if is_shared || data.iter().any(|it| it.name == *name) {
                let names = data.iter().map(|it| &it.name).chain(shared);
                names.for_each(|other| self.add_name(other));
                self.members.push(Member { service, task });
            }
        }
    }

    /// The other services of a service's group, wherever they run.
    pub(crate) fn beside(catalog: &Catalog<'a>, service: &Service) -> Self {
        let others = catalog.store.services().filter(|it| it.id != service.id);
        Self::among(catalog, &mut others.map(AsRef::as_ref), &shared_data(&service.spec), None)
    }

    /// The group that uses a node's copies of `names`. It keeps only the data that is on that node.
    pub(crate) fn on_node(catalog: &Catalog<'a>, names: &[DataName], node: NodeId) -> Self {
        let services = &mut catalog.store.services().map(AsRef::as_ref);
        let mut group = Self::among(catalog, services, names, Some(node));
        group.names.retain(|name| {
            let is_reported = || !name.is_bind() && catalog.copies(name).contains(&node);
            (catalog.record(name).is_claimed_on(node) || is_reported())
                && !catalog.is_remote(node, name)
        });
        group
    }

    /// If no service uses the group, adds the unused data that removed services have claimed beside it.
    pub(crate) fn with_removed_services(mut self, catalog: &Catalog<'a>, node: NodeId) -> Self {
        if !self.members.is_empty() {
            return self;
        }
        let mut next = 0;
        while let Some(name) = self.names.get(next).cloned() {
            next += 1;
            let mut removed = catalog.record(&name).claims.clone();
            removed.retain(|it| it.node == node && catalog.service(&it.service).is_none());
            for (other, record) in catalog.records("") {
                let mut claims = removed.iter().filter_map(|it| record.claim_of(&it.service));
                let is_nested = name.overlaps(&other)
                    && record.is_claimed_on(node)
                    && !record
                        .claims
                        .iter()
                        .all(|it| catalog.is_above_project(&it.service, &other, &name));
                if (is_nested || claims.any(|claim| claim.node == node))
                    && Self::on_node(catalog, std::slice::from_ref(&other), node).members.is_empty()
                {
                    self.add_name(&other);
                }
            }
        }
        self
    }

    fn add_name(&mut self, name: &DataName) {
        if !self.names.contains(name) {
            self.names.push(name.clone());
        }
    }

    fn has(&self, service: &Service, slot: u64) -> bool {
        self.members.iter().any(|it| it.service.id == service.id && it.task.slot == slot)
    }

    /// A service appears once for each of its slots.
    pub(crate) fn services(&self) -> impl Iterator<Item = &'a Service> + Clone {
        self.members.iter().map(|member| member.service)
    }

    /// What has to be copied: the data without the bind sources that are inside others.
    pub(crate) fn roots(&self) -> Vec<DataName> {
        let is_inside =
            |name: &DataName| self.names.iter().any(|outer| outer != name && outer.contains(name));
        self.names.iter().filter(|name| !is_inside(name)).cloned().collect()
    }

    /// Checks that skep can copy the group's data.
    pub(crate) fn check_copyable(&self) -> Result<(), Problem> {
        if self.roots().len() > GROUP_MAX {
            return Err(
                format!("more than {GROUP_MAX} volumes would have to be copied together").into()
            );
        }
        self.volumes_with_options().next().map_or(Ok(()), |name| {
            Err(Problem::new(format!(
                "volume {name:?} has driver options, so skep does not store its data: attach its \
                 device to the other node, or use a plain volume or a bind mount"
            ))
            .about(name))
        })
    }

    pub(crate) fn volumes_with_options(&self) -> impl Iterator<Item = DataName> {
        let names = self.members.iter().flat_map(|Member { task, .. }| {
            let mounts = named_mounts(&task.spec).filter(|it| it.has_driver_options());
            mounts.filter(|it| it.is_node_local()).map(|it| it.name_for(task))
        });
        names.filter(|name| self.names.contains(name))
    }

    /// Checks that no member is between two specs. A switch of nodes would replace a working task
    /// with one whose spec is untested, or is known to fail. An update that waits because its node
    /// cannot write does not count, since only the switch lets it continue.
    pub(crate) fn check_updates(&self, catalog: &Catalog<'_>) -> Result<(), Problem> {
        for service in self.services().filter(|it| it.runs().is_none()) {
            let name = &service.spec.name;
            let tasks = || catalog.store.tasks_of_service(service.id).filter(|it| it.is_active());
            let is_waiting = tasks()
                .any(|task| task.status.state == TaskState::Pending && !task.is_outdated(service));
            let is_stuck = |node| is_waiting && catalog.may_lack_disk(node);
            if tasks().any(|task| task.is_outdated(service) && !task.node.is_some_and(is_stuck)) {
                return Err(Problem::new(format!("the update of service {name} is not complete"))
                    .about(name)
                    .mention("wait for it, or run", format!("skep service rollback {name}")));
            }
        }
        Ok(())
    }

    /// Checks that a node can receive the group's data, and run all its members.
    pub(crate) fn check_target(&self, catalog: &Catalog<'_>, to: NodeId) -> Result<(), Problem> {
        for (name, record) in catalog.records("") {
            if let Some(claim) = record.claims.iter().find(|claim| claim.node == to)
                && self.names.iter().any(|own| {
                    own.overlaps(&name) && !catalog.is_above_project(&claim.service, &name, own)
                })
            {
                let (data, host) = (name.describe(), catalog.node_name(to));
                return Err(Problem::new(format!(
                    "service {} has its own {data} on {host}",
                    claim.service
                ))
                .about(&claim.service)
                .about(&name));
            }
        }
        let is_member = |task: &Task| self.services().any(|service| service.id == task.service);
        let is_replaced = |task: &Task| {
            is_member(task) && self.members.iter().any(|member| member.task.slot == task.slot)
        };
        catalog.can_host(to, &Vec::from_iter(&self.members), &is_replaced)
    }
}

impl Catalog<'_> {
    /// Whether `tool` is a management tool in the sense of this module's comment. That is so if its
    /// bind source `outer` contains `inner`, and also the Compose file of another project that claims
    /// `inner`.
    pub(crate) fn is_above_project(&self, tool: &str, outer: &DataName, inner: &DataName) -> bool {
        if outer == inner || !outer.contains(inner) {
            return false;
        }
        let stack = |service: &str| label::STACK.get(self.labels_of(service)?);
        let first_file =
            |service: &str| label::CONFIG_FILES.get(self.labels_of(service)?)?.into_iter().next();
        let is_below = |Claim { service, .. }: &Claim| {
            stack(service) != stack(tool)
                && first_file(service).is_some_and(|file| outer.contains(&DataName::new(file)))
        };
        self.record(inner).claims.iter().any(is_below)
    }

    /// Checks that the scheduler would put all members on a node, once that is connected and the
    /// replaced tasks have stopped.
    pub(crate) fn can_host(
        &self,
        id: NodeId,
        members: &[&Member<'_>],
        is_replaced: &dyn Fn(&Task) -> bool,
    ) -> Result<(), Problem> {
        let host = self.node_name(id);
        let node = self.store.node(id).ok_or_else(|| format!("{host} was removed"))?;
        if node.spec.availability != Availability::Active {
            return Err(Problem::new(format!("{host} accepts no tasks"))
                .run("run", format!("skep node update --availability active {host}")));
        }
        let placed = self.store.tasks_of_node(id).map(AsRef::as_ref);
        let mut beside: Vec<&Task> = placed.collect();
        beside.retain(|task| task.is_active() && task.is_assigned() && !is_replaced(task));
        for Member { service, task } in members {
            let spec = &service.spec;
            check_fit(node, &beside, task).map_err(|reason| {
                let remedy = "change it, or choose another node";
                Problem::new(format!(
                    "{host} cannot run service {} ({reason}): {remedy}",
                    spec.name
                ))
                .about(&spec.name)
            })?;
            let keeps_running = matches!(spec.mode, Mode::Replicated { replicas: 1.. });
            beside.extend(keeps_running.then_some(task));
        }
        Ok(())
    }
}

/// The slots of a service whose tasks all run on one node. More than [`GROUP_MAX`] cannot have
/// volumes of their own, so one further slot is enough to notice that.
pub(crate) fn all_slots(catalog: &Catalog<'_>, service: &Service) -> BTreeSet<u64> {
    let Mode::Replicated { replicas } = service.spec.mode else { return [1].into() };
    let count = usize::try_from(replicas).unwrap_or(usize::MAX).clamp(1, GROUP_MAX + 1);
    let active = catalog.store.tasks_of_service(service.id).filter(|task| task.is_active());
    let active = BTreeSet::from_iter(active.map(|task| task.slot));
    let mut preferred =
        image_volumes::slot(catalog, &service.spec).into_iter().chain(active).chain(1..);
    let mut slots = BTreeSet::new();
    while slots.len() < count {
        slots.extend(preferred.next());
    }
    slots
}

/// The slots in which a template or the service's image may lead to a volume of this name.
pub(crate) fn slots_for(spec: &ServiceSpec, name: &DataName) -> BTreeSet<u64> {
    let of_image = parse_volume_name(name.as_str(), spec.name.as_str()).map(|(_, slot)| slot);
    let mut slots = BTreeSet::from_iter(of_image);
    for mount in named_mounts(&spec.task).filter(|_| !name.is_bind()) {
        if mount.is_per_slot() {
            // The template may have digits beside the slot number, as in `db2{{.Task.Slot}}`.
            let ranges = (0..name.as_str().len())
                .flat_map(|at| (1..=SLOT_DIGITS_MAX).map(move |n| at..at + n));
            let numbers = ranges.filter_map(|range| name.as_str().get(range));
            slots.extend(numbers.filter_map(|number| number.parse::<u64>().ok()));
        } else if mount.name.contains("{{") {
            slots.insert(1);
        }
    }
    slots
}

/// Whether the service would use this node's copy. Claims and constraints can keep it elsewhere.
pub(crate) fn uses_copy(
    catalog: &Catalog<'_>,
    service: &Service,
    name: &DataName,
    id: NodeId,
) -> bool {
    match catalog.record(name).claim_of(service.spec.name.as_str()) {
        Some(claim) => claim.node == id,
        None => catalog.store.node(id).is_none_or(|it| meets_constraints(it, &service.spec.task)),
    }
}

/// An exited container of `compose run` must not tie its own mounts to the project's data.
pub(crate) fn is_finished_run(catalog: &Catalog<'_>, service: &Service) -> bool {
    let tasks = || catalog.store.tasks_of_service(service.id);
    service.spec.kind().is_one_off()
        && tasks().next().is_some()
        && tasks().all(|task| task.status.state.is_terminal())
}
