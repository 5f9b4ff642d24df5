//! The scheduler's node table, updated incrementally from the store's effects.
//!
//! **Invariants:** applying [`NodeTable::apply`] to each effect in order gives the same table as
//! [`NodeTable::new`], except for failures, which a new leader knows only from tasks still in the
//! store. Applying an effect twice changes nothing.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::Wall;
use skep_model::load::NodeLoad;
use skep_model::node::{Node, NodeState};
use skep_model::object::ObjectId;
use skep_model::object::Stored;
use skep_model::task::{Task, TaskState};

use super::info::NodeInfo;
use super::load::{Loads, MemoryPolicy};
use super::{FAILURES_MAX, FAILURES_WINDOW};
use crate::store::{Effect, Store};

/// Failures retained per service version and node. More do not lower the node's rank further.
const FAILURE_HISTORY_MAX: usize = 4 * FAILURES_MAX;

/// All nodes and their reserved resources.
#[derive(Clone, Debug, Default)]
pub struct NodeTable {
    infos: BTreeMap<NodeId, NodeInfo>,
    states: BTreeMap<NodeId, NodeState>,
    /// The nodes that are down, but count as `Unknown` until their tasks are to be replaced.
    awaited: BTreeSet<NodeId>,
    pub(super) loads: Loads,
    /// Active tasks per service and node. Zero counts are omitted.
    active: BTreeMap<(ServiceId, NodeId), u64>,
    /// The placed tasks as they were counted, so that they can be subtracted when they change.
    counted: BTreeMap<TaskId, Arc<Task>>,
    failures: BTreeMap<(ServiceId, NodeId), Failures>,
}

/// Failure times on one node, for the newest service version that failed there.
#[derive(Clone, Debug, Default)]
struct Failures {
    version: u64,
    /// One entry per task, regardless of later writes to it.
    times: VecDeque<(TaskId, Wall)>,
}

impl NodeTable {
    /// Builds the table from the store.
    #[must_use]
    pub(crate) fn new(store: &Store, states: &BTreeMap<NodeId, NodeState>) -> Self {
        let mut nodes = Self { states: states.clone(), ..Self::default() };
        nodes.load(store);
        nodes
    }

    /// Rebuilds the table after a failed write or a snapshot restore. Node states and loads are
    /// kept.
    pub(crate) fn reset(&mut self, store: &Store) {
        let Self { states, awaited, loads, .. } = std::mem::take(self);
        *self = Self { states, awaited, loads, ..Self::default() };
        self.load(store);
    }

    fn load(&mut self, store: &Store) {
        for node in store.nodes() {
            self.put_node(node);
        }
        for task in store.tasks() {
            self.put_task(task);
        }
    }

    /// Applies one store effect.
    pub fn apply(&mut self, effect: &Effect) {
        match effect {
            Effect::Put(Stored::Node(node)) => self.put_node(node),
            Effect::Put(Stored::Task(task)) => self.put_task(task),
            Effect::Remove(ObjectId::Node(id)) => self.remove_node(*id),
            Effect::Remove(ObjectId::Task(id)) => self.release_task(*id),
            Effect::Remove(ObjectId::Service(id)) => {
                self.failures.retain(|(service, _), _| service != id);
                self.loads.remove_service(*id);
            }
            Effect::Put(_) | Effect::Remove(_) => {}
        }
    }

    /// Sets a node's liveness, even if it is not in the store yet.
    pub fn set_state(&mut self, id: NodeId, state: NodeState) {
        self.states.insert(id, state);
        if let Some(info) = self.infos.get_mut(&id) {
            info.state = state;
        }
    }

    /// A node's liveness; `Unknown` if it was never set.
    #[must_use]
    pub(crate) fn state(&self, id: NodeId) -> NodeState {
        self.states.get(&id).copied().unwrap_or(NodeState::Unknown)
    }

    /// All states that were set, by node.
    #[must_use]
    #[cfg(test)]
    pub(crate) const fn states(&self) -> &BTreeMap<NodeId, NodeState> {
        &self.states
    }

    /// Sets whether a node is down but awaited, and returns whether that has changed.
    pub(crate) fn set_awaited(&mut self, id: NodeId, is_awaited: bool) -> bool {
        if is_awaited { self.awaited.insert(id) } else { self.awaited.remove(&id) }
    }

    #[must_use]
    pub(crate) fn is_awaited(&self, id: NodeId) -> bool {
        self.awaited.contains(&id)
    }

    /// Whether another task of the service is known not to fit into the node's memory.
    #[must_use]
    pub(crate) fn lacks_memory(&self, id: NodeId, service: ServiceId) -> bool {
        let info = self.infos.get(&id);
        info.is_some_and(|info| !self.loads.has_memory(info, service, MemoryPolicy::Prefer))
    }

    /// Sets a node's load, and returns whether it has changed.
    pub(crate) fn set_load(&mut self, id: NodeId, load: NodeLoad) -> bool {
        self.loads.set(id, load)
    }

    /// Whether the node has reported a full disk.
    #[must_use]
    pub(crate) fn is_disk_full(&self, id: NodeId) -> bool {
        self.loads.is_disk_full(id)
    }

    fn put_node(&mut self, node: &Arc<Node>) {
        if let Some(info) = self.infos.get_mut(&node.id) {
            info.node = Arc::clone(node);
            return;
        }
        let mut info = NodeInfo::new(Arc::clone(node), self.state(node.id));
        // The node was added after its tasks, which is rare.
        for task in self.counted.values().filter(|task| task.node == Some(node.id)) {
            info.add(task);
        }
        self.infos.insert(node.id, info);
    }

    fn remove_node(&mut self, id: NodeId) {
        self.infos.remove(&id);
        self.states.remove(&id);
        self.awaited.remove(&id);
        self.loads.remove_node(id);
        if self.infos.len() == 1 {
            // A single node samples nothing, so its last load would stay for ever.
            self.loads = Loads::default();
        }
        self.failures.retain(|(_, node), _| *node != id);
    }

    fn put_task(&mut self, task: &Arc<Task>) {
        self.release_task(task.id);
        let Some(node) = task.node else { return };
        if task.status.state.is_terminal() {
            return self.record_failure(node, task);
        }
        if !is_placed(task) {
            return;
        }
        if let Some(info) = self.infos.get_mut(&node) {
            info.add(task);
        }
        if is_active(task) {
            *self.active.entry((task.service, node)).or_default() += 1;
        }
        self.counted.insert(task.id, Arc::clone(task));
    }

    fn release_task(&mut self, id: TaskId) {
        let Some(task) = self.counted.remove(&id) else { return };
        let Some(node) = task.node else { return };
        if let Some(info) = self.infos.get_mut(&node) {
            info.remove(&task);
        }
        let key = (task.service, node);
        if is_active(&task)
            && let Some(count) = self.active.get_mut(&key)
        {
            *count -= 1;
            if *count == 0 {
                self.active.remove(&key);
            }
        }
    }

    /// Counts a failed task against its node. Global tasks are skipped, since they have no choice
    /// of node.
    fn record_failure(&mut self, node: NodeId, task: &Task) {
        let failed = matches!(task.status.state, TaskState::Failed | TaskState::Rejected);
        if !failed || task.slot == 0 {
            return;
        }
        let failures = self.failures.entry((task.service, node)).or_default();
        if task.spec_version > failures.version {
            *failures = Failures { version: task.spec_version, times: VecDeque::new() };
        }
        let already_counted = failures.times.iter().any(|(id, _)| *id == task.id);
        if already_counted || task.spec_version < failures.version {
            return;
        }
        failures.times.push_back((task.id, task.meta.updated));
        if failures.times.len() > FAILURE_HISTORY_MAX {
            failures.times.pop_front();
        }
    }

    /// Failures of the task's service version on the node within [`FAILURES_WINDOW`], or 0 if fewer
    /// than [`FAILURES_MAX`]. Setting the clock back does not make a failure count indefinitely.
    pub(super) fn failures(&self, node: NodeId, task: &Task, now: Wall) -> usize {
        let Some(failures) = self.failures.get(&(task.service, node)) else { return 0 };
        if failures.version != task.spec_version {
            return 0;
        }
        let recent = |(_, at): &&(TaskId, Wall)| now.0.abs_diff(at.0) < FAILURES_WINDOW.0;
        let count = failures.times.iter().filter(recent).count();
        if count >= FAILURES_MAX { count } else { 0 }
    }

    /// Everything but failures, for comparison.
    #[cfg(test)]
    pub(super) fn debug_state(&self) -> String {
        let Self { infos, states, awaited: _, loads, active, counted, failures: _ } = self;
        format!("{infos:#?} {states:#?} {loads:#?} {active:#?} {:#?}", counted.keys())
    }

    pub(super) const fn infos(&self) -> &BTreeMap<NodeId, NodeInfo> {
        &self.infos
    }

    pub(super) fn active(&self, service: ServiceId, node: NodeId) -> u64 {
        self.active.get(&(service, node)).copied().unwrap_or(0)
    }

    pub(super) fn counted(&self, id: TaskId) -> Option<&Arc<Task>> {
        self.counted.get(&id)
    }
}

/// Whether the node can still honor the reservations of task `id` after those of the tasks before
/// it. Tasks that no longer fit, and pending tasks, hold nothing.
pub(crate) fn reservations_still_fit<'a>(
    node: &Arc<Node>,
    tasks: impl IntoIterator<Item = &'a Arc<Task>>,
    id: TaskId,
) -> bool {
    let mut info = NodeInfo::new(Arc::clone(node), NodeState::Ready);
    for task in tasks.into_iter().filter(|task| is_placed(task)) {
        let fits = info.still_fits(task);
        if task.id == id {
            return fits;
        }
        if fits {
            info.add(task);
        }
    }
    true
}

/// Whether the task holds its reservations: from assignment until it exits. A pending global task
/// holds none.
pub(super) fn is_placed(task: &Task) -> bool {
    task.status.state >= TaskState::Assigned && !task.status.state.is_terminal()
}

/// Whether a placed task counts for spreading: it is desired to run or to complete.
pub(super) fn is_active(task: &Task) -> bool {
    task.should_run()
}
