//! A transaction over one service's tasks: reads see the store plus the transaction's own writes.
//!
//! It makes no decisions, and yields no changes if nothing differs. Nodes are scanned only when a
//! task needs one. The slot index is cached until a task changes.

use std::collections::BTreeMap;
use std::rc::Rc;

use skep_base::encoding::wire::WireError;
use skep_base::id::{NodeId, ResourceId, ServiceId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::entry::Change;
use skep_model::lease::RUN_STOP_AFTER;
use skep_model::node::{NodeDescription, NodeState};
use skep_model::object::{Meta, Object, ObjectId};
use skep_model::resource::Resource;
use skep_model::service::{Labels, Mode, Service};
use skep_model::standby::{self, Standby};
use skep_model::task::{Task, TaskState};
use skep_model::volume;
use skep_model::volume_move::{self, VolumeMove};

use super::jobs;
use crate::allocator::AddressPicker;
use crate::data::{Catalog, image_volumes};
use crate::scheduler::constraint::satisfies_constraints;
use crate::scheduler::{NodeTable, Overlay};
use crate::store::Store;
use crate::task_status::status;
use crate::volume_record::VolumeRecord;

/// Identifies a task's slot: a number, or a node in a global service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SlotKey {
    /// Of a replicated service.
    Slot(u64),
    /// Of a global service.
    Node(NodeId),
}

/// The service's tasks by slot, oldest first.
#[derive(Debug, Default)]
pub(super) struct Slots {
    /// Tasks that are not marked for removal.
    pub(super) occupied: BTreeMap<SlotKey, Vec<TaskId>>,
    /// Tasks that are marked for removal and have not exited.
    pub(super) removing: BTreeMap<SlotKey, Vec<TaskId>>,
}

/// A transaction on the store.
#[derive(Debug)]
pub struct Transaction<'a> {
    pub(super) store: &'a Store,
    pub(super) now: Now,
    node_table: &'a NodeTable,
    last_contact: Option<&'a BTreeMap<NodeId, Time>>,
    rng: &'a mut Rng,
    /// Index of the log entry that this transaction becomes.
    pub(super) index: u64,
    /// `None`: removed.
    tasks: BTreeMap<TaskId, Option<Task>>,
    service: Option<Service>,
    removed_service: Option<ServiceId>,
    /// An empty record among its changes is removed.
    pub(super) data: Catalog<'a>,
    /// Changed volume moves. `None`: removed.
    moves: BTreeMap<u64, Option<VolumeMove>>,
    /// The same for standbys.
    standbys: BTreeMap<u64, Option<Standby>>,
    nodes: Option<Overlay<'a>>,
    pub(super) picker: AddressPicker,
    /// Cached until a task changes.
    slots: Option<Rc<Slots>>,
}

impl<'a> Transaction<'a> {
    /// Starts an empty transaction. `nodes` must match `store`.
    pub fn new(store: &'a Store, nodes: &'a NodeTable, rng: &'a mut Rng, now: Now) -> Self {
        Self {
            store,
            now,
            node_table: nodes,
            last_contact: None,
            rng,
            index: store.index() + 1,
            tasks: BTreeMap::new(),
            service: None,
            removed_service: None,
            data: Catalog::new(store, Some(nodes)),
            moves: BTreeMap::new(),
            standbys: BTreeMap::new(),
            nodes: None,
            picker: AddressPicker::default(),
            slots: None,
        }
    }

    /// Sets each node's last contact time. The fallback is the time when the node was first seen
    /// down, which is later and therefore safe.
    #[must_use]
    pub(crate) const fn with_last_contact(
        mut self,
        last_contact: &'a BTreeMap<NodeId, Time>,
    ) -> Self {
        self.last_contact = Some(last_contact);
        self
    }

    /// Node descriptions that the store cannot hold in full during the rollback window.
    #[must_use]
    pub(crate) const fn with_deferred(
        mut self,
        deferred: &'a BTreeMap<NodeId, NodeDescription>,
    ) -> Self {
        self.data.deferred = Some(deferred);
        self
    }

    pub(super) fn last_contact(&self, node: NodeId) -> Option<Time> {
        self.last_contact.and_then(|contacts| contacts.get(&node).copied())
    }

    /// The node's liveness state.
    pub(super) fn node_state(&self, node: NodeId) -> NodeState {
        self.node_table.state(node)
    }

    pub(super) fn is_disk_full(&self, node: NodeId) -> bool {
        self.node_table.is_disk_full(node)
    }

    pub(super) fn lacks_memory(&self, node: NodeId, service: ServiceId) -> bool {
        self.node_table.lacks_memory(node, service)
    }

    /// Whether the task is assigned to a node that is down. While the leader still waits for that
    /// node, only undesired tasks count as lost, so that their successors do not wait for them.
    pub(super) fn is_lost(&self, task: &Task) -> bool {
        let is_down = |node| {
            self.node_state(node) == NodeState::Down
                || (!task.should_run() && self.node_table.is_awaited(node))
        };
        task.is_assigned() && task.node.is_some_and(is_down)
    }

    pub(super) fn set_service(&mut self, service: Service) {
        self.service = Some(service);
    }

    /// Removes the service being reconciled.
    pub(super) fn remove_service(&mut self) {
        self.removed_service = self.service.take().map(|it| it.id);
    }

    /// The service being reconciled.
    pub(super) fn service(&self) -> &Service {
        self.service.as_ref().expect("reconcile sets the service first")
    }

    /// A task's service, even if the transaction has no current service.
    pub(super) fn service_of(&self, task: &Task) -> Option<&Service> {
        let modified = self.service.as_ref().filter(|service| service.id == task.service);
        modified.or_else(|| self.store.service(task.service).map(AsRef::as_ref))
    }

    pub(super) fn service_mut(&mut self) -> &mut Service {
        self.service.as_mut().expect("reconcile sets the service first")
    }

    /// Reads a task, including uncommitted changes.
    #[must_use]
    pub(crate) fn task(&self, id: TaskId) -> Option<&Task> {
        match self.tasks.get(&id) {
            Some(modified) => modified.as_ref(),
            None => self.store.task(id).map(AsRef::as_ref),
        }
    }

    /// Returns a task for modification.
    pub(crate) fn edit(&mut self, id: TaskId) -> Option<&mut Task> {
        let store = self.store;
        self.slots = None;
        self.tasks
            .entry(id)
            .or_insert_with(|| store.task(id).map(|task| task.as_ref().clone()))
            .as_mut()
    }

    /// Advances a task's desired state; never lowers it.
    pub(super) fn set_desired(&mut self, id: TaskId, desired: TaskState) {
        if self.task(id).is_some_and(|task| task.desired < desired)
            && let Some(task) = self.edit(id)
        {
            task.desired = desired;
        }
    }

    /// Whether the task must be replaced. A placement change alone counts only if the task's node
    /// no longer satisfies it (swarmkit `orchestrator.IsTaskDirty`).
    pub(super) fn is_outdated(&self, task: &Task) -> bool {
        let service = self.service();
        if task.is_outdated(service) {
            return true;
        }
        let (current, desired) = (&task.spec.placement, &service.spec.task.placement);
        if task.status.state < TaskState::Assigned {
            // An unassigned task would wait on a stale placement.
            return current != desired;
        }
        let desired = &desired.constraints;
        // Global services check constraints per node.
        if service.spec.mode.is_global() || &current.constraints == desired {
            return false;
        }
        let node = task.node.and_then(|node| self.store.node(node));
        node.is_some_and(|node| !satisfies_constraints(node, desired))
    }

    /// The desired state of a started task: `Complete` for jobs, otherwise `Running`.
    pub(super) fn started_state(&self) -> TaskState {
        if self.service().spec.mode.is_job() { TaskState::Complete } else { TaskState::Running }
    }

    /// Inserts or replaces a task.
    pub(super) fn insert(&mut self, task: Task) {
        self.put(task.id, Some(task));
    }

    pub(super) fn remove(&mut self, id: TaskId) {
        self.put(id, None);
    }

    fn put(&mut self, id: TaskId, task: Option<Task>) {
        self.slots = None;
        self.tasks.insert(id, task);
    }

    /// Ids of a service's tasks.
    pub(super) fn tasks_of(&self, service: ServiceId) -> Vec<TaskId> {
        let stored = self.store.tasks_of_service(service).map(|task| task.id);
        if self.tasks.is_empty() {
            return stored.collect();
        }
        let modified = self.tasks.values().flatten().filter(|task| task.service == service);
        let mut ids: Vec<TaskId> = stored.chain(modified.map(|task| task.id)).collect();
        ids.sort_unstable();
        ids.dedup();
        ids.retain(|id| self.task(*id).is_some());
        ids
    }

    /// The service's tasks by slot.
    pub(super) fn slots(&mut self) -> Rc<Slots> {
        if let Some(slots) = &self.slots {
            return Rc::clone(slots);
        }
        let mut slots = Slots::default();
        for id in self.tasks_of(self.service().id) {
            let Some(task) = self.task(id) else { continue };
            let removed = task.desired == TaskState::Remove;
            if removed && task.status.state.is_terminal() {
                continue;
            }
            let key = match (self.service().spec.mode, task.node) {
                (Mode::Global | Mode::GlobalJob, Some(node)) => SlotKey::Node(node),
                (Mode::Global | Mode::GlobalJob, None)
                | (Mode::Replicated { .. } | Mode::ReplicatedJob { .. }, _) => {
                    SlotKey::Slot(task.slot)
                }
            };
            let target = if removed { &mut slots.removing } else { &mut slots.occupied };
            target.entry(key).or_default().push(id);
        }
        for ids in slots.occupied.values_mut().filter(|ids| ids.len() > 1) {
            ids.sort_by_key(|id| self.task(*id).map(creation_order));
        }
        Rc::clone(self.slots.insert(Rc::new(slots)))
    }

    /// Creates a task in a slot. With a delay it waits in `Ready`.
    pub(super) fn create(&mut self, key: SlotKey, desired: TaskState, delay: Span) -> TaskId {
        let task = self.new_task(key, desired, delay);
        let id = task.id;
        self.put(id, Some(task));
        id
    }

    /// Builds a task without inserting it.
    pub(super) fn new_task(&mut self, key: SlotKey, desired: TaskState, delay: Span) -> Task {
        let id = TaskId::hexadecimal(self.rng.next_u128());
        let (wall, service) = (self.now.wall, self.service());
        let (slot, node) = match key {
            SlotKey::Slot(slot) => (slot, None),
            SlotKey::Node(node) => (0, Some(node)),
        };
        let mut task = Task {
            id,
            meta: Meta { version: 0, created: wall, updated: wall },
            node,
            desired,
            status: status(TaskState::New, wall, "created"),
            job_iteration: jobs::iteration(service),
            not_before: (delay > Span::ZERO).then(|| Wall(wall.0.saturating_add(delay.0))),
            ..image_volumes::next_task(&self.data, service, slot)
        };
        let is_run = service.spec.schedule.is_some() && task.stops_on_disconnect();
        task.run_stop_after = is_run.then_some(RUN_STOP_AFTER);
        super::standby::prepare_task(self, &mut task);
        task
    }

    /// The nodes with this transaction's tasks applied, as of the first call, plus later
    /// placements.
    pub(super) fn nodes(&mut self) -> &mut Overlay<'a> {
        let (node_table, tasks, wall) = (self.node_table, &self.tasks, self.now.wall);
        self.nodes.get_or_insert_with(|| {
            let mut nodes = Overlay::new(node_table, wall);
            for (id, task) in tasks {
                match task {
                    Some(task) => nodes.put(task),
                    None => nodes.release_task(*id),
                }
            }
            nodes
        })
    }

    /// Makes [`Self::nodes`] reflect the desired states that have changed since its first call.
    pub(super) fn recount_nodes(&mut self) {
        self.nodes = None;
    }

    /// Replaces or removes a volume move.
    pub(super) fn set_move(&mut self, id: u64, new: Option<VolumeMove>) {
        self.moves.insert(id, new);
    }

    /// Replaces or removes a standby.
    pub(super) fn set_standby(&mut self, id: u64, new: Option<Standby>) {
        self.standbys.insert(id, new);
    }

    /// Deletes tasks marked for removal of which the worker holds at most a log, and undesired
    /// tasks that were never assigned.
    pub(super) fn delete_removed(&mut self, service: ServiceId) {
        for id in self.tasks_of(service) {
            let deletable = self.task(id).is_some_and(|task| {
                let is_released = task.status.state.is_terminal() && task.addresses.is_empty();
                let never_assigned = task.status.state < TaskState::Assigned;
                (task.desired == TaskState::Remove && is_released)
                    || (!task.should_run() && never_assigned)
            });
            if deletable {
                self.remove(id);
            }
        }
    }

    /// Orphans a task whose node will no longer report on it, and releases its addresses.
    pub(super) fn orphan(&mut self, id: TaskId) {
        let wall = self.now.wall;
        let needs_orphaning =
            |task: &Task| !task.status.state.is_terminal() || !task.addresses.is_empty();
        if !self.task(id).is_some_and(needs_orphaning) {
            return;
        }
        let Some(task) = self.edit(id) else { return };
        task.addresses.clear();
        if !task.status.state.is_terminal() {
            task.status = status(TaskState::Orphaned, wall, &task.status.message);
        }
    }

    /// The changes to write: volume claims, the service, then tasks. Unchanged objects are omitted.
    /// The changes may be split over several entries, and a claim must not come after its task.
    #[must_use]
    pub fn into_changes(self) -> Vec<Change> {
        let mut changes = Vec::new();
        for (name, record) in self.data.changed {
            let payload = (record != VolumeRecord::default()).then(|| record.encode());
            let key = (volume::RESOURCE_KIND, name.to_string());
            changes.extend(resource_change(self.store, self.rng, key, payload));
        }
        for (id, record) in self.moves {
            let key = (volume_move::RESOURCE_KIND, id.to_string());
            let payload = record.map(|it| it.encode());
            changes.extend(resource_change(self.store, self.rng, key, payload));
        }
        for (id, record) in self.standbys {
            let (key, payload) =
                ((standby::RESOURCE_KIND, id.to_string()), record.map(|it| it.encode()));
            changes.extend(resource_change(self.store, self.rng, key, payload));
        }
        if let Some(service) = self.service
            && let Some(stored) = self.store.service(service.id)
            && stored.as_ref() != &service
        {
            changes.push(Change::Put(Object::Service(Box::new(service))));
        }
        changes.extend(self.removed_service.map(|id| Change::Remove(ObjectId::Service(id))));
        for (id, task) in self.tasks {
            match (task, self.store.task(id)) {
                (Some(task), Some(stored)) if stored.as_ref() == &task => {}
                (Some(task), _) => changes.push(Change::Put(Object::Task(Box::new(task)))),
                (None, Some(_)) => changes.push(Change::Remove(ObjectId::Task(id))),
                (None, None) => {}
            }
        }
        changes
    }
}

/// The change that sets a resource's payload, or without one removes the resource.
fn resource_change(
    store: &Store,
    rng: &mut Rng,
    (kind, name): (&str, String),
    payload: Option<Result<Vec<u8>, WireError>>,
) -> Option<Change> {
    let stored = store.resource_named(kind, &name);
    let Some(payload) = payload else {
        return stored.map(|it| Change::Remove(ObjectId::Resource(it.id)));
    };
    // The fields of claims and moves are bounded, so a record fits.
    let payload = payload.ok().filter(|new| stored.is_none_or(|it| it.payload != *new))?;
    Some(Change::Put(Object::Resource(Box::new(Resource {
        id: stored.map_or_else(|| ResourceId::new(rng.next_u128()), |it| it.id),
        meta: Meta::default(),
        kind: kind.to_owned(),
        name,
        labels: Labels::new(),
        payload,
    }))))
}

/// Sort key for creation order. The counters come first because the wall clock can jump.
pub(super) fn creation_order(task: &Task) -> (u64, u64, Wall, Option<Wall>) {
    (task.spec_version, task.job_iteration, task.meta.created, task.not_before)
}
