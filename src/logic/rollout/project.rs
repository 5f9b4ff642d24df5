//! The services of a project on one side of a rollout, and their relations to the data.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::data_name::DataName;
use skep_model::dependency::{Condition, Dependency};
use skep_model::label;
use skep_model::name::Name;
use skep_model::rollout::{Change, Plan, Rollout, Side, Target};
use skep_model::service::{RestartCondition, Service, ServiceSpec};
use skep_model::task::Task;

use crate::data::{Catalog, mounted_names, sample_task};

pub(super) struct Project<'a> {
    catalog: &'a Catalog<'a>,
    plan: &'a Plan,
    /// Each service's definition on this side. One that the side lacks has its other definition.
    specs: BTreeMap<&'a Name, &'a ServiceSpec>,
    /// The direct and indirect dependencies of each service.
    needs: BTreeMap<&'a Name, BTreeSet<&'a Name>>,
}

/// The services of a project, without its one-off tasks.
pub(super) fn services_of<'a>(
    catalog: &Catalog<'a>,
    project: &str,
) -> impl Iterator<Item = &'a Service> {
    let all = catalog.store.services().map(AsRef::as_ref);
    all.filter(move |service: &&Service| service.spec.is_part_of(project))
}

/// The entries of the service's `depends_on`, with the full names of the services.
fn dependencies(spec: &ServiceSpec) -> Vec<Dependency> {
    let project = label::STACK.get(&spec.labels).unwrap_or_default();
    let mut dependencies = label::DEPENDS_ON.get(&spec.labels).unwrap_or_default();
    for dependency in &mut dependencies {
        dependency.service = format!("{project}_{}", dependency.service);
    }
    dependencies
}

/// Whether the service is a job, or one of `specs` waits for it to complete.
pub(crate) fn must_complete<'a>(
    spec: &ServiceSpec,
    specs: impl IntoIterator<Item = &'a ServiceSpec>,
) -> bool {
    let mut all = specs.into_iter().flat_map(dependencies);
    spec.mode.is_job()
        || all.any(|it| it.service == spec.name.as_str() && it.condition == Condition::Completed)
}

/// Whether the task can write to data that the plan's standbys copy.
pub(super) fn mounts_data(catalog: &Catalog<'_>, plan: &Plan, task: &Task) -> bool {
    let mut task = task.clone();
    task.spec.container.mounts.retain(|mount| !mount.read_only);
    mounted_names(&task).any(|name| is_copied(catalog, plan, &name))
}

fn is_copied(catalog: &Catalog<'_>, plan: &Plan, name: &DataName) -> bool {
    catalog.standbys().iter().any(|it| plan.standbys.contains(&it.id) && it.covers(name))
}

/// Whether a task of another project, or of `run`, would get past the gates of a closed project. It
/// mounts the data, or shares the network of one of the project's tasks.
pub(crate) fn is_intruder(
    catalog: &Catalog<'_>,
    (rollout, plan): (&Rollout, &Plan),
    task: &Task,
) -> bool {
    let is_own = |name: &Name| {
        catalog.store.service_named(name).is_some_and(|it| it.spec.is_part_of(&rollout.project))
    };
    !is_own(&task.service_name)
        && (task.spec.sharing().network.joined().is_some_and(is_own)
            || mounts_data(catalog, plan, task))
}

impl<'a> Project<'a> {
    pub(super) fn new(catalog: &'a Catalog<'a>, name: &str, plan: &'a Plan, side: Side) -> Self {
        let stored = services_of(catalog, name).map(|service| (&service.spec.name, &service.spec));
        let mut specs = BTreeMap::from_iter(stored);
        for change in &plan.changes {
            if let Some(Target::Definition(spec)) = change.target(side) {
                specs.insert(&change.service, spec);
            }
        }
        let mut project = Self { catalog, plan, specs, needs: BTreeMap::new() };
        project.needs =
            project.specs.keys().map(|name| (*name, project.find_needs(name))).collect();
        project
    }

    fn find_needs(&self, service: &'a Name) -> BTreeSet<&'a Name> {
        let (mut needs, mut pending) = (BTreeSet::new(), vec![service]);
        while let Some(name) = pending.pop() {
            let spec = self.specs[name];
            let mut direct = Vec::from_iter(dependencies(spec).into_iter().map(|it| it.service));
            direct.extend(spec.task.sharing().joined().map(Name::to_string));
            for other in self.specs.keys().copied() {
                let is_direct = direct.iter().any(|it| it == other.as_str());
                if is_direct && other != service && needs.insert(other) {
                    pending.push(other);
                }
            }
        }
        needs
    }

    pub(super) fn spec(&self, service: &Name) -> Option<&'a ServiceSpec> {
        self.specs.get(service).copied()
    }

    pub(super) fn needs(&self, service: &Name) -> impl Iterator<Item = &'a Name> {
        self.needs.get(service).into_iter().flatten().copied()
    }

    /// Groups the services so that each needs only those of earlier groups.
    pub(super) fn batches(&self, services: &BTreeSet<Name>) -> Vec<Vec<Name>> {
        let mut ordered = Vec::from_iter(services);
        // A service needs more services than each of its dependencies does.
        ordered.sort_by_key(|name| self.needs(name).count());
        let mut batches: Vec<Vec<Name>> = Vec::new();
        for name in ordered {
            let needs_any = |batch: &[Name]| self.needs(name).any(|need| batch.contains(need));
            match batches.last_mut() {
                Some(batch) if !needs_any(batch) => batch.push(name.clone()),
                _ => batches.push(vec![name.clone()]),
            }
        }
        batches
    }

    fn own_data(&self, service: &Name) -> impl Iterator<Item = &'a DataName> + use<'a> {
        self.plan.data.get(service).into_iter().flatten()
    }

    /// Whether the service, or one that it needs, can write to a volume or a bind source.
    pub(super) fn has_data(&self, service: &Name) -> bool {
        self.own_data(service).next().is_some() || self.needs_data(service)
    }

    fn needs_data(&self, service: &Name) -> bool {
        self.needs(service).any(|need| self.own_data(need).next().is_some())
    }

    /// Whether the service is meant to exit. Without a sign of either, it may be a migration.
    fn may_run_once(&self, spec: &ServiceSpec) -> bool {
        let has_signs_of_server = spec.task.restart.condition == RestartCondition::Any
            || spec.task.container.health.is_some()
            || !spec.endpoint.ports.is_empty();
        self.must_complete(spec) || !has_signs_of_server
    }

    fn must_complete(&self, spec: &ServiceSpec) -> bool {
        must_complete(spec, self.specs.values().copied())
    }

    /// The services whose new programs may migrate the data. A service that is added counts only if
    /// it runs once, or if one of the others needs it.
    pub(super) fn migrators(&self) -> BTreeSet<Name> {
        let runs_on_data = |change: &&Change| {
            change.has_new_program()
                && self.has_data(&change.service)
                && self.spec(&change.service).is_some_and(|spec| spec.schedule.is_none())
        };
        let (migrators, added): (Vec<&Change>, Vec<&Change>) =
            self.plan.changes.iter().filter(runs_on_data).partition(|change| {
                change.old.is_some()
                    || self.spec(&change.service).is_some_and(|it| self.may_run_once(it))
            });
        let needed = BTreeSet::from_iter(migrators.iter().flat_map(|it| self.needs(&it.service)));
        let needed = added.into_iter().filter(|change| needed.contains(&change.service));
        migrators.into_iter().chain(needed).map(|change| change.service.clone()).collect()
    }

    /// The other services that the migrators need, and that need no data themselves. Behind its gate,
    /// such a service has no other clients, so it can run while the project is closed.
    pub(super) fn servers(&self, migrators: &BTreeSet<Name>) -> BTreeSet<Name> {
        let needed = migrators.iter().flat_map(|name| self.needs(name));
        needed.filter(|name| !migrators.contains(name) && !self.needs_data(name)).cloned().collect()
    }

    /// The project's services that could write to the data of the plan's standbys without a client.
    /// They mount that data, or can reach a service that does.
    pub(super) fn writers(&self, migrators: &BTreeSet<Name>) -> BTreeSet<Name> {
        let is_holder = |service: &&Service| {
            mounts_data(self.catalog, self.plan, &sample_task(service, 1))
                || self
                    .own_data(&service.spec.name)
                    .any(|it| is_copied(self.catalog, self.plan, it))
        };
        let holders = self.catalog.store.services().map(AsRef::as_ref).filter(is_holder);
        let networks = BTreeSet::from_iter(holders.flat_map(|it| it.spec.task.attached_networks()));
        let can_reach = |name: &Name| {
            let mut related = self.needs(name).chain([name]).filter_map(|it| self.spec(it));
            self.has_data(name)
                || related.any(|it| it.task.attached_networks().any(|id| networks.contains(&id)))
        };
        let names = self.specs.keys().copied().filter(|name| can_reach(name));
        &(&names.cloned().collect() - migrators) - &self.servers(migrators)
    }

    /// A service that would admit clients although the project is closed, because it has no network
    /// of its own for a gate.
    pub(super) fn service_without_gate(&self, migrators: &BTreeSet<Name>) -> Option<Name> {
        let lacks_gate = |spec: &ServiceSpec| {
            let joins_network = spec.task.sharing().network.joined().is_some();
            (spec.task.uses_host_network() || joins_network) && !self.must_complete(spec)
        };
        let mut running = migrators.iter().cloned().chain(self.servers(migrators));
        running.find(|name| self.spec(name).is_some_and(lacks_gate))
    }

    /// Whether the service has a task that runs, or is about to.
    pub(super) fn is_active(&self, service: &Name) -> bool {
        let store = self.catalog.store;
        let mut tasks =
            store.service_named(service).into_iter().flat_map(|it| store.tasks_of_service(it.id));
        tasks.any(|task| task.is_active())
    }
}
