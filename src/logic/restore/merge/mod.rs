//! Merges what a surviving node runs into a store that is older, such as a restored backup.
//!
//! | After the backup                  | Result                                                   |
//! |-----------------------------------|----------------------------------------------------------|
//! | A task ended or was replaced      | It becomes history, and its successor is stored          |
//! | A service was updated or scaled   | Its tasks are stored, and the service is held            |
//! | A stopped service was started     | The same, and it is no longer stopped                    |
//! | A service or network was created  | It is rebuilt from the tasks, and the service is held    |
//! | A task with a volume was stopped  | The service is held, since the data may be newer         |
//! | A task waited for the node's data | The service is held, for the same reason                 |
//! | A scheduled job changed or went   | It is held if the node has its data                      |
//! | A job was created, and has ended  | It is lost, and the record lists it                      |
//! | A volume moved                    | The claims follow the task that writes to it             |
//! | A move or import brought a copy   | The service is held, even if no task has used that copy  |
//! | Another copy came into use        | The claimed copy's tasks wait until the user chooses     |
//! | A task claimed its data           | The claim is stored, so that the node keeps checking it  |
//! | A claimed volume is gone          | The copy is marked as missing, so that its tasks wait    |
//! | A drained node got tasks          | They are stored, and their services are held             |
//! | A standby was added               | It is stored, and copies nothing until the user confirms |
//! | A standby took over               | The claims follow, and their services are held           |
//! | A node joined                     | It is added as a worker                                  |
//!
//! A service that the user has stopped or removed since the store went back stays so. If the user
//! has promoted a standby since, the old holder's tasks on that data stop, and no service is held.
//!
//! A task that conflicts with an object of the backup is not stored, so its node stops it. The
//! record lists it for the user, and its service is held if it has local data.

mod claims;
mod standbys;

use std::collections::BTreeSet;
use std::sync::Arc;

use skep_base::encoding::schema;
use skep_base::id::{NodeId, ResourceId, ServiceId};
use skep_base::time::Wall;
use skep_model::address::host_of;
use skep_model::data_name::DataName;
use skep_model::network::Network;
use skep_model::node::{Availability, Node, NodeDescription, NodeSpec};
use skep_model::object::{Meta, Object};
use skep_model::restore::RestoreRecord;
use skep_model::security::cluster_trust::{self, ClusterTrust};
use skep_model::service::{
    DataGuards, EndpointSpec, JobStatus, Mode, OnDisconnect, Port, PublishMode, Service,
    ServiceSpec,
};
use skep_model::status::Hold;
use skep_model::task::{Address, Task, TaskState};
use skep_model::volume::Claim;

use super::{FenceRecord, LocalState, REPORTED_VERSION, ReturningNode, apply, is_reconstructed};
use crate::allocator::displaced;
use crate::data::{NamedMount, local_data, named_mounts};
use crate::mesh::MeshRecord;
use crate::restore_state::latest_restore;
use crate::scheduler::constraint::satisfies_constraints;
use crate::store::{Lease, Store};
use crate::task_status::status;
use crate::task_status::truncate_status;

/// Maximum number of stopped tasks that the record lists. Further ones are only logged.
const STOPPED_MAX: usize = 64;

/// Nodes that other nodes report are added only while fewer than this many are pending.
const PENDING_MAX: usize = 1_024;

/// Returns the objects to write, in order. The last is the record, which admits the node. Empty if
/// the node needs no merge. `inherited` is the last index that this leader has not written.
#[must_use]
pub(crate) fn merge(
    store: &Store,
    node: &ReturningNode,
    inherited: u64,
    level: u32,
    now: Wall,
) -> Vec<Object> {
    let record = latest_restore(store).filter(|_| super::needs_merge(store, node.id));
    let removed = removed_nodes(store);
    let Some(record) = record.filter(|_| !removed.contains(&node.id)) else { return Vec::new() };
    // A leader notices an older store only when a node returns, and then writes a settled record.
    let absent = FenceRecord::read(store).absent.remove(&node.id).filter(|_| record.settled);
    let shared_before = absent.map_or(record.index, |fence| record.index.min(fence.index + 1));
    let mut merge = Merge {
        shared_before,
        own_from: record.index.min(inherited.saturating_add(1)),
        store: store.clone(),
        objects: Vec::new(),
        given_up: BTreeSet::new(),
        record,
        level,
        now,
    };
    let stored = merge.put_node(node);
    let known = store.node(node.id).map(AsRef::as_ref);
    merge.record_lost_generations(&stored, known);
    if let Some(state) = &node.state {
        merge.add_peers(state, &removed);
        merge.update_known_tasks(node.id, &state.tasks);
        for task in state.tasks.iter().filter(|it| it.is_active() && it.node == Some(node.id)) {
            if merge.is_taken_over(node.id, task) || merge.was_removed(task) {
                continue;
            }
            let result = match merge.store.task(task.id).filter(|it| it.is_assigned()) {
                Some(known) if known.node == task.node => Ok(()),
                Some(_) => Err("it was assigned to another node after the restore".to_owned()),
                None => merge.add_task(&stored, task, state),
            };
            match result {
                Ok(()) => merge.ensure_claims(&stored, task),
                Err(reason) => {
                    merge.record_stopped(&stored, task, &reason);
                    merge.hold_conflicting(&stored, task);
                }
            }
        }
        merge.hold_waiting(&stored, &state.tasks, &unknown_copies(&stored, state, known));
        merge.record_lost_jobs(&stored, &state.tasks);
        merge.add_standbys(node.id, &state.standby_copies);
    }
    merge.mark_missing_volumes(&Node { description: node.description.clone(), ..stored });
    merge.record.pending.remove(&node.id);
    merge.objects.extend(super::to_object(store, &merge.record, ResourceId(node.id.0)).ok());
    merge.objects
}

pub(super) fn removed_nodes(store: &Store) -> Vec<NodeId> {
    let trust = store.resource_named(cluster_trust::RESOURCE_KIND, cluster_trust::RESOURCE_NAME);
    trust.and_then(|it| ClusterTrust::decode(&it.payload).ok()).map_or(Vec::new(), |it| it.removed)
}

/// The data of which the node got a copy at a time that the store has lost. `known` is the node as the
/// store last saw it. Only the ID reveals such a copy, because it has no generation before its first use.
fn unknown_copies(node: &Node, state: &LocalState, known: Option<&Node>) -> BTreeSet<DataName> {
    let described = node.description.copies().map(|copy| (&copy.name, copy.stamp.id));
    let moved = state.moved_copies.iter().map(|(name, id)| (name, *id));
    let is_unknown = |name: &DataName, id: u64| {
        let known_id = known.and_then(|known| known.volume(name)).map(|copy| copy.stamp.id);
        // A copy without an ID cannot be compared.
        id != 0 && known_id.is_none_or(|known_id| known_id != 0 && known_id != id)
    };
    let unknown = described.chain(moved).filter(|(name, id)| is_unknown(name, *id));
    unknown.map(|(name, _)| name.clone()).collect()
}

/// A merge in progress.
struct Merge {
    /// The store with `objects` applied.
    store: Store,
    objects: Vec<Object>,
    /// The node's volumes that the user has released, although they are newer than the store knew.
    given_up: BTreeSet<DataName>,
    record: RestoreRecord,
    /// The lost history also had the entries before this index. The user may have written later ones
    /// after the store went back.
    shared_before: u64,
    /// The entries from this index on were certainly written after the store went back.
    own_from: u64,
    /// The feature level of the log.
    level: u32,
    now: Wall,
}

impl Merge {
    fn put(&mut self, object: Object) {
        apply(&mut self.store, vec![object.clone()], self.now);
        self.objects.push(object);
    }

    /// Stores the node's current description, whose volumes the orchestrator needs.
    fn put_node(&mut self, node: &ReturningNode) -> Node {
        let description = schema::downgraded(&node.description, self.level);
        let description = description.unwrap_or_else(|| node.description.clone());
        let mut new = worker(node.id, host_of(&node.address).to_owned(), description);
        if let Some(old) = self.store.node(node.id) {
            (new.spec, new.manager) = (old.spec.clone(), old.manager.clone());
            if new.address.is_empty() {
                new.address.clone_from(&old.address);
            }
        }
        self.put(Object::Node(Box::new(new.clone())));
        new
    }

    /// Adds the nodes that joined after the backup, so that the leader contacts and awaits them.
    fn add_peers(&mut self, state: &LocalState, removed: &[NodeId]) {
        let managers = state.managers.iter().map(|it| (it.node, host_of(&it.address).to_owned()));
        let peers = state.records.iter().filter_map(|record| match record {
            MeshRecord::Node { node, address, .. } => Some((*node, address.to_string())),
            MeshRecord::Service { .. } | MeshRecord::Task { .. } | MeshRecord::FloatingIp(_) => {
                None
            }
        });
        for (id, address) in peers.chain(managers) {
            let is_new = self.store.node(id).is_none() && !removed.contains(&id);
            let is_valid = address.parse::<std::net::IpAddr>().is_ok();
            if is_new && is_valid && self.record.pending.len() < PENDING_MAX {
                // Without a version, the node would be removed as an abandoned join.
                let engine_version = "unknown".to_owned();
                let description = NodeDescription { engine_version, ..NodeDescription::default() };
                self.put(Object::Node(Box::new(worker(id, address, description))));
                self.record.pending.insert(id);
            }
        }
        for manager in state.managers.iter().filter(|it| self.record.pending.contains(&it.node)) {
            if manager.address.parse::<std::net::SocketAddr>().is_ok() {
                self.record.former_managers.insert(manager.node, manager.address.clone());
            }
        }
    }

    /// Ends the stored tasks that the node no longer runs, so that it does not start them again.
    fn update_known_tasks(&mut self, node: NodeId, reported: &[Task]) {
        let stored = self.store.tasks_of_node(node).filter(|it| it.is_assigned());
        for task in stored.cloned().collect::<Vec<_>>() {
            let has_successor = reported
                .iter()
                .any(|it| it.is_active() && (it.service, it.slot) == (task.service, task.slot));
            match reported.iter().find(|it| it.id == task.id) {
                Some(local) if local.is_active() => {}
                // The restart policy decides what follows, once the node has reported the status.
                Some(local) if local.should_run() && !has_successor => {}
                // The container keeps its address until the node reports that it has stopped.
                Some(local) if local.has_running_container() => {
                    self.stop_task(task.id);
                    self.hold_if_stateful(&task);
                }
                Some(_) | None => {
                    self.end_task(&task);
                    self.hold_if_stateful(&task);
                }
            }
        }
    }

    /// Holds the service of an ended task that had local data, until a successor is found.
    fn hold_if_stateful(&mut self, task: &Task) {
        let Some(service) = self.store.service(task.service) else { return };
        let is_stateful = !claimed_data(&service.spec, task).is_empty();
        // A replacement that waits for this node has the old definition too.
        let is_placed = |it: &Arc<Task>| it.is_active() && it.is_assigned();
        let is_replaced = self.store.tasks_of_slot(task.service, task.slot).any(is_placed);
        if task.is_active() && is_stateful && !is_replaced && service.hold().is_none() {
            self.set_hold(task.service, Some(Hold::TaskEnded));
        }
    }

    /// Holds the services that would start a task on the node's data. A lost definition may have
    /// written to it, even if the node no longer has that task, or got the data from another node.
    fn hold_waiting(
        &mut self,
        node: &Node,
        reported: &[Task],
        unknown_copies: &BTreeSet<DataName>,
    ) {
        let is_on_node = |name: &DataName| {
            let record = self.store.volume(name);
            let generation = node.volume(name).map(|it| it.stamp.generation);
            // The source of an unfinished move has a recorded copy, but no claim.
            let is_used = |generation| {
                record.copies.contains_key(&node.id)
                    || generation > record.generation
                    || (generation > 0 && generation == record.lost_generation)
            };
            let may_be_newer = generation.is_some_and(is_used) || unknown_copies.contains(name);
            record.is_claimed_on(node.id) || (may_be_newer && !self.is_promoted_away(name, node.id))
        };
        let is_waiting = |service: &&Arc<Service>| {
            let tasks = || self.store.tasks_of_service(service.id);
            let is_kept = |task: &Task| {
                task.should_run() && reported.iter().any(|it| it.id == task.id && it.should_run())
            };
            let is_replaced = |task: &Task| tasks().any(|it| it.slot == task.slot && is_kept(it));
            // A task that has ended but should run is still to be replaced.
            tasks().any(|task| {
                (task.is_active() || task.desired <= TaskState::Running)
                    && !is_replaced(task)
                    && claimed_data(&service.spec, task).iter().any(is_on_node)
            })
        };
        let is_due_with_other_definition = |service: &Service| {
            let name = service.spec.name.as_str();
            let is_claimed = |it: &Claim| it.service == name && it.node == node.id;
            let mut written = named_mounts(&service.spec.task).filter(NamedMount::is_writable);
            let runs = reported.iter().filter(|it| it.service == service.id);
            let last_run = runs.max_by_key(|it| it.job_iteration);
            service.next_run().is_some()
                && last_run.is_none_or(|it| it.spec.container != service.spec.task.container)
                && (self.store.volumes().any(|(_, it)| it.claims.iter().any(is_claimed))
                    || written.any(|it| is_on_node(&it.name.into())))
        };
        let is_old =
            |it: &&Arc<Service>| it.spec_version < self.record.index && it.hold().is_none();
        let old = self.store.services().filter(is_old);
        let held = old.filter(|it| is_waiting(it) || is_due_with_other_definition(it));
        let held: Vec<_> = held.map(|it| it.id).collect();
        held.into_iter().for_each(|id| self.set_hold(id, Some(Hold::TaskEnded)));
    }

    /// A task that has ended does not describe its job's schedule, so the job is not rebuilt.
    fn record_lost_jobs(&mut self, node: &Node, reported: &[Task]) {
        let mut listed = BTreeSet::new();
        for task in reported.iter().filter(|it| it.job_iteration > 0 && !it.is_active()) {
            let is_lost = task.desired != TaskState::Remove && self.service_of(task).is_none();
            if is_lost && !self.was_removed(task) && listed.insert(task.service) {
                self.record_stopped(node, task, "the backup lacks its job: deploy it again");
            }
        }
    }

    /// Holds the service of a task that cannot be kept, if the task has written to local data.
    fn hold_conflicting(&mut self, node: &Node, task: &Task) {
        let Some(service) = self.service_of(task) else { return };
        if !claimed_data(&service.spec, task).is_empty() {
            self.set_hold(service.id, Some(Hold::TaskNotKept));
            self.move_claims(node, &Task { service: service.id, ..task.clone() }, &service.spec);
        }
    }

    /// A reported task's service. One that was removed and created again has another id.
    fn service_of(&self, task: &Task) -> Option<Arc<Service>> {
        let known = self.store.service(task.service);
        known.or_else(|| self.store.service_named(&task.service_name)).cloned()
    }

    /// Whether the user has removed the task's service, and has not created it again.
    fn was_removed(&self, task: &Task) -> bool {
        self.service_of(task).is_none()
            && FenceRecord::read(&self.store).removed_services.contains(&task.service)
    }

    fn end_task(&mut self, old: &Task) {
        let mut task = old.clone();
        task.addresses.clear();
        // A completed job still counts towards its total.
        if (task.desired, task.status.state) != (TaskState::Complete, TaskState::Complete) {
            task.desired = task.desired.max(TaskState::Shutdown);
        }
        if !task.status.state.is_terminal() {
            task.status = status(TaskState::Shutdown, self.now, "ended after the backup");
        }
        if task != *old {
            self.put(Object::Task(Box::new(task)));
        }
    }

    /// Stores a task that started after the backup. The error is the reason why it cannot be kept.
    fn add_task(&mut self, node: &Node, reported: &Task, state: &LocalState) -> Result<(), String> {
        if reported.required_level() > self.level {
            return Err("it needs a higher feature level than the backup has".to_owned());
        }
        // The start time comes from another clock, and the task gets a new creation time.
        let mut task =
            Task { spec_version: REPORTED_VERSION, not_before: None, ..reported.clone() };
        task.status = truncate_status(task.status);
        task.status.state = task.status.state.max(TaskState::Assigned);
        if let Some(stopped) =
            self.store.task(task.id).filter(|it| it.desired >= TaskState::Shutdown)
        {
            task.desired = stopped.desired;
        }
        let known = self.service_of(&task);
        let is_stateful =
            known.as_ref().is_some_and(|it| !claimed_data(&it.spec, &task).is_empty());
        if !is_stateful && known.as_ref().is_some_and(|it| self.is_superseded(it, &task)) {
            return Err("another node runs its replica".to_owned());
        }
        if let Some(service) = &known {
            // This stops the tasks on an older copy, which may have the task's address.
            (task.service, task.service_name) = (service.id, service.spec.name.clone());
            self.move_claims(node, &task, &service.spec);
        }
        for address in &task.addresses {
            self.ensure_network(*address, &state.networks)?;
            let lease = self.store.lease(address.network, address.address);
            let is_borrowed = task.borrows(address) && lease == Some(Lease::Service(task.service));
            if !is_borrowed && lease != Some(Lease::Task(task.id)) {
                self.free_address(*address, is_stateful)?;
            }
        }
        let is_unchanged = known.as_ref().is_some_and(|it| it.meta.version < self.shared_before);
        let service = match self.service_of(&task) {
            Some(service) if service.spec.stopped && is_unchanged => {
                if let Some(other) = displaced(&self.store, service.id, &service.ports).next() {
                    return Err(format!("service {} publishes one of its ports", other.spec.name));
                }
                let mut started = Service::clone(&service);
                started.spec.stopped = false;
                self.put(Object::Service(Box::new(started.clone())));
                Arc::new(started)
            }
            Some(service) => service,
            None => Arc::new(self.reconstruct_service(&task, state)?),
        };
        (task.service, task.service_name) = (service.id, service.spec.name.clone());
        self.put(Object::Task(Box::new(task.clone())));
        self.stop_waiting(&task, state);
        self.update_hold(node, &task, &service);
        if known.is_none() {
            self.move_claims(node, &task, &service.spec);
        }
        Ok(())
    }

    /// Compares a service with a task that was just added, and holds or releases it.
    fn update_hold(&mut self, node: &Node, task: &Task, service: &Service) {
        let slots = self.active_slots(service.id);
        let replicas = match service.spec.mode {
            Mode::Replicated { replicas } => replicas,
            Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => slots,
        };
        let is_stopped = service.hold() == Some(&Hold::TaskEnded);
        if is_reconstructed(service) {
            let mut service = Service::clone(service);
            service.spec.mode = mode_of(task, slots);
            self.put(Object::Service(Box::new(service)));
        } else if service.hold().is_some() && !is_stopped {
            // The earlier reason may concern the data.
        } else if task.is_outdated(service)
            || slots > replicas
            || service.job.is_some_and(|job| job.iteration != task.job_iteration)
            || !satisfies_constraints(node, &service.spec.task.placement.constraints)
        {
            self.set_hold(service.id, Some(Hold::Changed));
        } else if node.spec.availability == Availability::Drain {
            self.set_hold(service.id, Some(Hold::OnDrainedNode));
        } else if is_stopped && slots == replicas && !self.is_outranked(node, task, &service.spec) {
            self.set_hold(service.id, None);
        }
    }

    /// Whether the task comes from the backup, and its node has yet to say that it still runs.
    fn is_unconfirmed(&self, task: &Task) -> bool {
        task.meta.version < self.record.index
            && task.node.is_none_or(|it| self.record.pending.contains(&it))
    }

    /// Whether another node runs this replica, and either it must not run twice or the user has
    /// deployed another definition since the restore.
    fn is_superseded(&self, service: &Service, task: &Task) -> bool {
        let is_elsewhere = |it: &Task| it.is_active() && it.is_assigned() && it.node != task.node;
        let mut tasks = self.store.tasks_of_slot(service.id, task.slot);
        let is_deployed = service.spec_version > self.record.index && task.is_outdated(service);
        (is_deployed || task.spec.on_disconnect == OnDisconnect::Stop)
            && tasks.any(|it| is_elsewhere(it) && !self.is_unconfirmed(it))
    }

    /// Stops the tasks of the slot that wait for a node. A held service would keep them.
    fn stop_waiting(&mut self, task: &Task, state: &LocalState) {
        let is_waiting = |other: &&Arc<Task>| {
            let is_unplaced =
                other.node.is_none() || (other.node == task.node && !other.is_assigned());
            is_unplaced && !state.tasks.iter().any(|own| own.id == other.id && own.is_active())
        };
        let tasks = self.store.tasks_of_service(task.service);
        let waiting = tasks.filter(|it| it.slot == task.slot).filter(is_waiting);
        waiting.map(|it| it.id).collect::<Vec<_>>().into_iter().for_each(|id| self.stop_task(id));
    }

    fn active_slots(&self, service: ServiceId) -> u64 {
        let active = self.store.tasks_of_service(service).filter(|it| it.is_active());
        active.map(|it| it.slot).collect::<BTreeSet<_>>().len() as u64
    }

    /// Adds the network of an address if it was created after the backup.
    fn ensure_network(&mut self, address: Address, reported: &[Network]) -> Result<(), String> {
        if self.store.network(address.network).is_some() {
            return Ok(());
        }
        let network = reported.iter().find(|it| it.id == address.network);
        let network = network.ok_or("its network is unknown")?;
        let conflicts = |it: &&Arc<Network>| {
            it.name == network.name
                || it.subnet.overlaps(network.subnet)
                || (it.ingress && network.ingress)
        };
        if let Some(other) = self.store.networks().find(conflicts) {
            return Err(format!("its network conflicts with network {} of the backup", other.name));
        }
        let network = schema::downgraded(network, self.level).unwrap_or_else(|| network.clone());
        self.put(Object::Network(Box::new(network)));
        Ok(())
    }

    /// Ends the task that has an address in the backup. It cannot be running if the address was
    /// leased again. With `has_priority`, for a task with local data, a running stateless task ends too.
    fn free_address(
        &mut self,
        Address { network, address }: Address,
        has_priority: bool,
    ) -> Result<(), String> {
        let holder = match self.store.lease(network, address) {
            None => return Ok(()),
            Some(Lease::Service(_)) => None,
            Some(Lease::Task(id)) => self.store.task(id).cloned(),
        };
        if let Some(waiting) = holder.as_deref().filter(|task| !task.is_assigned()) {
            // It gets other addresses when it is placed.
            self.put(Object::Task(Box::new(Task { addresses: Vec::new(), ..waiting.clone() })));
            return Ok(());
        }
        let is_stale = |task: &Arc<Task>| {
            let service = self.store.service(task.service);
            let is_stateless = service.is_none_or(|it| claimed_data(&it.spec, task).is_empty());
            self.is_unconfirmed(task) || (has_priority && (is_stateless || !task.should_run()))
        };
        let holder = holder.filter(is_stale);
        let holder = holder.ok_or_else(|| format!("its address {address} is in use"))?;
        self.end_task(&holder);
        self.hold_if_stateful(&holder);
        Ok(())
    }

    /// Rebuilds a service that was created after the backup, as far as a task describes it.
    fn reconstruct_service(&mut self, task: &Task, state: &LocalState) -> Result<Service, String> {
        let is_ingress = |port: &&Port| port.mode == PublishMode::Ingress;
        let used = self
            .store
            .services()
            .filter(|it| !it.spec.stopped)
            .flat_map(|it| &it.ports)
            .filter(is_ingress);
        let used: Vec<_> = used.map(|port| (port.protocol, port.published)).collect();
        let mut ports = task.ports.iter().filter(is_ingress);
        if let Some(port) = ports.find(|port| used.contains(&(port.protocol, port.published))) {
            return Err(format!("a service of the backup publishes port {}", port.published));
        }
        let mut vips = Vec::new();
        for record in &state.records {
            if let MeshRecord::Service { network, service, vip: Some(address), .. } = *record
                && service == task.service
                && self.store.network(network).is_some()
            {
                self.free_address(Address { network, address }, false)?;
                vips.push(Address { network, address });
            }
        }
        let mode = mode_of(task, 1);
        let job =
            JobStatus { iteration: task.job_iteration, last_execution: self.now, ..<_>::default() };
        Ok(Service {
            id: task.service,
            meta: Meta::default(),
            spec: ServiceSpec {
                name: task.service_name.clone(),
                labels: task.service_labels.clone(),
                task: task.spec.clone(),
                mode,
                update: None,
                rollback: None,
                endpoint: EndpointSpec { ports: task.ports.clone(), ..EndpointSpec::default() },
                as_written: Default::default(),
                stopped: false,
                schedule: None,
                data_guards: DataGuards {
                    // Only with this guard does a task outside a stack keep its image volumes.
                    stays_with_volumes: task.keeps_image_volumes
                        && !skep_model::label::STACK.is_set(&task.service_labels),
                    fences_shared_storage: false,
                },
                deployment: task.deployment.clone(),
            },
            previous_spec: None,
            spec_version: REPORTED_VERSION,
            ports: task.ports.clone(),
            update_status: Some(Hold::Rebuilt.into_status(self.now)),
            job: mode.is_job().then_some(job),
            vips,
        })
    }

    /// Holds a service for a reason, or releases it.
    fn set_hold(&mut self, id: ServiceId, reason: Option<Hold>) {
        let Some(old) = self.store.service(id).filter(|it| it.hold() != reason.as_ref()) else {
            return;
        };
        let update_status = reason.map(|reason| reason.into_status(self.now));
        self.put(Object::Service(Box::new(Service { update_status, ..Service::clone(old) })));
    }

    fn record_stopped(&mut self, node: &Node, task: &Task, reason: &str) {
        let mut text = format!("{} on {}: {reason}", task.container_name(), node.display_name());
        text.truncate(text.floor_char_boundary(512));
        log::warn!("cannot keep task {text}");
        if self.record.stopped.len() < STOPPED_MAX {
            self.record.stopped.push(text);
        }
    }
}

/// The volumes and bind sources that the task claims.
fn claimed_data(spec: &ServiceSpec, task: &Task) -> Vec<DataName> {
    local_data(spec, task).into_iter().filter(|it| it.makes_claim).map(|it| it.name).collect()
}

fn worker(id: NodeId, address: String, description: NodeDescription) -> Node {
    let (meta, spec) = (Meta::default(), NodeSpec::default());
    Node { id, meta, spec, description, address, manager: None, successor: None }
}

/// The mode of a service that has this task and this many slots.
fn mode_of(task: &Task, slots: u64) -> Mode {
    match (task.desired == TaskState::Complete, task.slot == 0) {
        (false, false) => Mode::Replicated { replicas: slots },
        (false, true) => Mode::Global,
        (true, false) => Mode::ReplicatedJob { max_concurrent: slots, total: slots },
        (true, true) => Mode::GlobalJob,
    }
}
