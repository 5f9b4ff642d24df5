//! Decides which volumes must move together, and which node may receive them.
//!
//! Errors are messages for the user.
//!
//! Moves from one node run one after another. A volume of which each node has its own copy, as with
//! a global service, cannot move. A standby's node is refused as the target.

use crate::base::collections::BTreeSet;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::logic::data::{NamedMount, local_data, named_mounts, shared_data};
use crate::logic::orchestrator::standby;
use crate::logic::orchestrator::transaction::{SlotKey, Transaction, satisfies_constraints};
use crate::logic::orchestrator::volumes::{
    claimed_beside, copies, group_members, is_remote, problem,
};
use crate::model::local_data::{DataLabels, LABEL_PINNED_NODE, path_volume_name};
use crate::model::node::{Availability, NodeState};
use crate::model::service::{Mode, Service};
use crate::model::task::{Task, TaskState};
use crate::model::volume::is_bind;
use crate::model::volume_move::{GROUP_MAX, LEVEL};

/// Volumes that must be on one node.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) from: NodeId,
    /// The requested volume comes first.
    pub(super) volumes: Vec<String>,
    /// An unassigned sample task for each slot that has to move with the volumes.
    pub(super) tasks: Vec<Task>,
    /// The names of removed services, each with a bind source that it has claimed.
    binds_of_removed: BTreeSet<(String, String)>,
}

/// The node whose copy of the volume the services use or would use.
pub(super) fn find_source(
    tx: &Transaction<'_>,
    name: &str,
    requested: Option<NodeId>,
) -> Result<NodeId, String> {
    if is_bind(name) {
        return Err(format!("it is a host path: {}", copy_bind_advice(name, "NODE")));
    }
    let mut nodes: BTreeSet<NodeId> = tx.volume(name).claims.iter().map(|it| it.node).collect();
    if nodes.is_empty() {
        nodes.extend(copies(tx, name));
    }
    let names = nodes.iter().map(|node| node_name(tx, *node)).collect::<Vec<_>>().join(", ");
    match (requested, nodes.first()) {
        (Some(node), _) if nodes.contains(&node) => Ok(node),
        (_, None) => Err("no node has a current copy of it: see 'skep volume ls --cluster'".into()),
        (Some(node), Some(_)) => {
            Err(format!("its current data is on {names}, not on {}", node_name(tx, node)))
        }
        (None, Some(node)) if nodes.len() == 1 => Ok(*node),
        (None, Some(_)) => Err(format!("it exists on {names}: choose one with --from")),
    }
}

/// The volume with all others that a task mounts beside it, transitively.
pub(super) fn find_group(
    tx: &mut Transaction<'_>,
    name: &str,
    from: NodeId,
) -> Result<Group, String> {
    let mut group = Group {
        from,
        volumes: vec![name.to_owned()],
        tasks: Vec::new(),
        binds_of_removed: BTreeSet::new(),
    };
    let mut next = 0;
    while let Some(name) = group.volumes.get(next).cloned() {
        if is_remote(tx, from, &name) {
            return Err(has_driver_options(&name));
        }
        // The move would give a copy that is not the claimed one a new generation.
        problem(tx, &name, from).map_or(Ok(()), Err)?;
        group.check_size()?;
        let (store, recorded) = (tx.store, tx.volume(&name).image_path);
        // The record has the path only once a task has started.
        let reported = tx.reported_volume(from, &name).filter(|_| recorded.is_empty());
        let image_path = reported.map_or(recorded, |it| it.image_path.clone());
        for service in store.services() {
            for slot in candidate_slots(service, &name, &image_path) {
                group.add_slot(tx, service, slot, &name)?;
            }
        }
        next += 1;
    }
    Ok(group)
}

impl Group {
    /// Adds a slot and its other volumes, if it uses the source's copy of the volume `name`.
    fn add_slot(
        &mut self,
        tx: &mut Transaction<'_>,
        service: &Service,
        slot: u64,
        name: &str,
    ) -> Result<(), String> {
        let task = self.sample_task(tx, service, slot);
        let mounts = || named_mounts(&task.spec).map(|it| (it, it.name_for(&task)));
        if !mounts().any(|(_, other)| other == name) || !uses_copy(tx, service, name, self.from) {
            return Ok(());
        }
        for (mount, other) in mounts() {
            if other == name {
                check_mount(service, &mount, name)?;
            } else if mount.pins(service.spec.mode) {
                self.add_volume(tx, other);
            }
        }
        // The group may be connected through a tmpfs or a bind source.
        let shared = DataLabels::read(&service.spec.labels).group.into_iter();
        shared.filter(|other| !is_bind(other)).for_each(|other| self.add_volume(tx, other));
        let is_single = |it: &&Service| matches!(it.spec.mode, Mode::Replicated { replicas: ..=1 });
        for member in group_members(tx, service).into_iter().filter(is_single) {
            let task = self.sample_task(tx, member, 1);
            for data in local_data(&member.spec, &task).into_iter().filter(|it| !is_bind(&it.name))
            {
                if uses_copy(tx, member, &data.name, self.from) {
                    self.add_volume(tx, data.name);
                }
            }
            if task.spec.sharing().is_used() {
                self.add_task(task);
            }
        }
        self.add_task(task);
        Ok(())
    }

    /// If no service uses the group, adds the binds and the unused volumes that removed services
    /// have claimed beside it.
    pub(super) fn add_data_of_removed_services(
        &mut self,
        tx: &mut Transaction<'_>,
    ) -> Result<(), String> {
        let mut next = 0;
        while let Some(name) = self.volumes.get(next).filter(|_| self.tasks.is_empty()) {
            for (other, service) in claimed_beside(tx, name, self.from) {
                if is_bind(&other) {
                    self.binds_of_removed.insert((service, other));
                } else if !self.volumes.contains(&other) {
                    let group = find_group(tx, &other, self.from).map_err(|reason| {
                        format!(
                            "the removed service {service} also needs volume {other:?}: {reason}"
                        )
                    })?;
                    if group.tasks.is_empty() {
                        self.add_volume(tx, other);
                        self.check_size()?;
                    }
                }
            }
            next += 1;
        }
        Ok(())
    }

    fn check_size(&self) -> Result<(), String> {
        if self.volumes.len() > GROUP_MAX {
            return Err(format!("more than {GROUP_MAX} volumes would have to move together"));
        }
        Ok(())
    }

    fn add_task(&mut self, task: Task) {
        if !self.tasks.iter().any(|it| (it.service, it.slot) == (task.service, task.slot)) {
            self.tasks.push(Task { node: None, ..task });
        }
    }

    /// The task that the slot would get on the source, with its image volumes.
    fn sample_task(&self, tx: &mut Transaction<'_>, service: &Service, slot: u64) -> Task {
        tx.set_service(service.clone());
        let task = tx.new_task(SlotKey::Slot(slot), TaskState::Running, Span::ZERO);
        Task { node: Some(self.from), ..task }
    }

    /// Adds a volume if the source has its data.
    fn add_volume(&mut self, tx: &Transaction<'_>, name: String) {
        let is_on_source = tx.volume(&name).is_claimed_on(self.from)
            || copies(tx, &name).any(|node| node == self.from);
        if is_on_source && !is_remote(tx, self.from, &name) && !self.volumes.contains(&name) {
            self.volumes.push(name);
        }
    }

    /// Checks that the node has the bind sources of the group. skep does not copy host paths.
    fn check_binds(&self, tx: &Transaction<'_>, to: NodeId) -> Result<(), String> {
        let check = |service: &str, path: &str| {
            let record = tx.volume(path);
            if is_bind(path) && record.is_claimed_on(self.from) && !record.is_claimed_on(to) {
                let host = node_name(tx, self.from);
                let advice = copy_bind_advice(path, &node_name(tx, to));
                return Err(format!("service {service} also needs {path:?} on {host}: {advice}"));
            }
            Ok(())
        };
        self.binds_of_removed.iter().try_for_each(|(service, path)| check(service, path))?;
        for service in self.tasks.iter().filter_map(|task| tx.store.service(task.service)) {
            let name = service.spec.name.as_str();
            shared_data(&service.spec).iter().try_for_each(|path| check(name, path))?;
            if service.spec.labels.get(LABEL_PINNED_NODE) == Some(&self.from.to_string()) {
                return Err(format!(
                    "an earlier deploy has pinned service {} to its node: deploy its stack again",
                    service.spec.name
                ));
            }
        }
        Ok(())
    }

    /// Checks that no service of the group is between two specs. The move would replace a working
    /// task with one whose spec is untested, or is known to fail.
    pub(super) fn check_updates(&self, tx: &Transaction<'_>) -> Result<(), String> {
        for service in self.tasks.iter().filter_map(|task| tx.store.service(task.service)) {
            let mut tasks = tx.store.tasks_of_service(service.id);
            if service.runs().is_none()
                && tasks.any(|task| task.is_active() && task.is_outdated(service))
            {
                let name = &service.spec.name;
                return Err(format!(
                    "the update of service {name} is not complete: wait for it, or run 'skep \
                     service rollback {name}'"
                ));
            }
        }
        Ok(())
    }

    /// Checks that the node can take the volumes and run all their tasks.
    pub(super) fn check_target(&self, tx: &mut Transaction<'_>, to: NodeId) -> Result<(), String> {
        let host = node_name(tx, to);
        let availability = tx.store.node(to).map(|node| node.spec.availability);
        if availability.is_some_and(|it| it != Availability::Active) {
            return Err(format!(
                "{host} accepts no tasks: run 'skep node update --availability active {host}'"
            ));
        }
        self.volumes.iter().try_for_each(|name| standby::check_move(tx, name, to))?;
        self.check_binds(tx, to)?;
        for name in &self.volumes {
            let mounts =
                |task: &Task| named_mounts(&task.spec).any(|it| it.name_for(task) == *name);
            let live = tx.store.tasks_of_node(to).filter(|it| !it.status.state.is_terminal());
            let running = live.filter(|it| mounts(it)).map(|it| it.service_name.to_string());
            let claims = tx.volume(name).claims.into_iter().filter(|claim| claim.node == to);
            if let Some(service) = claims.map(|claim| claim.service).chain(running).next() {
                return Err(format!("service {service} has its own volume {name:?} on {host}"));
            }
        }
        tx.recount_nodes();
        for task in &self.tasks {
            tx.nodes().place_among(&[to], &mut task.clone(), &[]).map_err(|reason| {
                let reason =
                    reason.trim_start_matches("no suitable node").replace(" on 1 node", "");
                let (service, remedy) = (&task.service_name, "change it, or choose another node");
                format!("{host} cannot run service {service}{reason}: {remedy}")
            })?;
        }
        Ok(())
    }

    /// The eligible node with the fewest tasks and incoming moves.
    pub(super) fn choose_target(&self, tx: &mut Transaction<'_>) -> Result<NodeId, String> {
        let store = tx.store;
        let mut nodes: Vec<_> =
            store.nodes().map(|it| it.id).filter(|it| *it != self.from).collect();
        nodes.sort_by_cached_key(|node| {
            let incoming =
                tx.moves().iter().filter(|it| it.to == *node && it.phase.locks_volumes());
            incoming.count() + store.tasks_of_node(*node).filter(|it| it.is_active()).count()
        });
        let mut reasons = Vec::new();
        for node in nodes {
            let existing = self.volumes.iter().find(|it| tx.reported_volume(node, it).is_some());
            let checked = match existing {
                Some(name) => Err(format!("{} has a volume {name:?}", node_name(tx, node))),
                None => check_node(tx, node).and_then(|()| self.check_target(tx, node)),
            };
            match checked {
                Ok(()) => return Ok(node),
                Err(reason) => reasons.push(reason),
            }
        }
        reasons.truncate(3);
        Err(["no other node can take it".to_owned()]
            .into_iter()
            .chain(reasons)
            .collect::<Vec<_>>()
            .join("; "))
    }
}

/// Checks that a node can take part in a transfer now.
pub(super) fn check_node(tx: &Transaction<'_>, id: NodeId) -> Result<(), String> {
    let Some(node) = tx.store.node(id) else {
        return Err(format!("node {id} was removed from the swarm"));
    };
    let host = node.display_name();
    if tx.node_state(id) != NodeState::Ready {
        return Err(format!(
            "{host} is not connected: try again when 'skep node ls' shows it Ready"
        ));
    }
    if node.feature_level() < LEVEL {
        return Err(format!("{host} runs an older release: upgrade skep on that node"));
    }
    Ok(())
}

pub(super) fn node_name(tx: &Transaction<'_>, id: NodeId) -> String {
    tx.store.node(id).map_or_else(|| id.to_string(), |node| node.display_name())
}

/// The slots of the service that may mount a volume of this name.
fn candidate_slots(service: &Service, name: &str, image_path: &str) -> BTreeSet<u64> {
    let prefix = path_volume_name(service.spec.name.as_str(), image_path, "");
    let image_slot = name.strip_prefix(&prefix).and_then(|slot| slot.parse().ok());
    let mut slots: BTreeSet<u64> = image_slot.into_iter().collect();
    for mount in named_mounts(&service.spec.task) {
        if mount.is_per_slot() {
            // The slot number may follow a digit of the template, as in `db2{{.Task.Slot}}`.
            let runs = name.split(|it: char| !it.is_ascii_digit());
            let numbers = runs.flat_map(|run| (0..run.len()).filter_map(|at| run.get(at..)));
            slots.extend(numbers.filter_map(|number| number.parse::<u64>().ok()));
        } else if mount.name == name || mount.name.contains("{{") {
            slots.insert(1);
            // Replicas that share the volume move with it, and so do their own volumes.
            if let Mode::Replicated { replicas } = service.spec.mode
                && mount.pins(service.spec.mode)
            {
                slots.extend(1..=replicas);
            }
        }
    }
    slots
}

/// Whether the service would use this node's copy. Claims and constraints can keep it elsewhere.
fn uses_copy(tx: &Transaction<'_>, service: &Service, name: &str, node: NodeId) -> bool {
    let claims = tx.volume(name).claims;
    match claims.iter().find(|claim| claim.service == service.spec.name.as_str()) {
        Some(claim) => claim.node == node,
        None => {
            let constraints = &service.spec.task.placement.constraints;
            tx.store.node(node).is_some_and(|node| satisfies_constraints(node, constraints))
        }
    }
}

/// Checks that the service's tasks follow the volume to another node.
fn check_mount(service: &Service, mount: &NamedMount<'_>, name: &str) -> Result<(), String> {
    if mount.has_driver_options() {
        return Err(has_driver_options(name));
    }
    if mount.pins(service.spec.mode) {
        return Ok(());
    }
    Err(format!(
        "service {} has a separate volume {name:?} on each node that it runs on: copy the files \
         with 'skep volume export' and 'skep volume import'",
        service.spec.name
    ))
}

fn copy_bind_advice(path: &str, to: &str) -> String {
    format!(
        "scale its services to zero, copy the files to {to}, and run 'skep volume release --to {to} \
         {path}'"
    )
}

fn has_driver_options(name: &str) -> String {
    format!(
        "volume {name:?} has driver options, so skep does not store its data: attach its device \
         to the other node"
    )
}
