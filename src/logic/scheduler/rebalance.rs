//! Opt-in rebalancing: picks one task at a time to move to a less loaded node.
//!
//! Swarm never moves a running task, so a node that returns stays empty. If the cluster enables it,
//! the manager calls [`rebalance`], moves the task that it picks, and calls it again later. A task
//! is picked only if the scheduler would now place its successor on a node, or in a preference
//! branch, with at least two fewer tasks of the service. Every move therefore improves the spread,
//! and no later move undoes it.
//!
//! These are never moved: global services and jobs; services with one replica, an update in
//! progress or a task that is not running; `on_disconnect=stop` tasks; and tasks that write to a
//! named volume or bind mount, whose data would stay behind.

use std::sync::Arc;

use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::{Now, Span, Time};
use skep_model::node::{Availability, NodeState};
use skep_model::service::{Mode, MountKind, OnDisconnect, Service, TaskSpec, UpdateState};
use skep_model::task::{Task, TaskState};

use super::info::NodeInfo;
use super::load::MemoryPolicy;
use super::nodes::NodeTable;
use super::overlay::Overlay;
use crate::store::Store;

/// Interval between moves, and between checks while a service has not settled.
pub(crate) const REBALANCE_INTERVAL: Span = Span::from_secs(60);

/// How long a move whose successor is not running blocks other moves.
pub(crate) const MOVE_TIMEOUT: Span = Span::from_secs(600);

/// The last move. It is held in memory only, so a new leader has none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LastMove {
    /// The service of the task.
    pub service: ServiceId,
    /// When the task was picked.
    pub at: Time,
}

/// The result of a rebalance check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RebalanceDecision {
    /// The task to move now.
    pub task: Option<(ServiceId, TaskId)>,
    /// When to check again; `None` if nothing can improve until a node or service changes.
    pub next_check: Option<Time>,
}

/// Picks the task to move now, if any.
#[must_use]
pub(crate) fn rebalance(
    store: &Store,
    nodes: &NodeTable,
    now: Now,
    last: Option<LastMove>,
) -> RebalanceDecision {
    if !store.cluster().is_some_and(|cluster| cluster.rebalance) {
        return RebalanceDecision::default();
    }
    let next_check = Some(now.mono + REBALANCE_INTERVAL);
    if let Some(last) = last {
        let next = last.at + REBALANCE_INTERVAL;
        if now.mono < next {
            return RebalanceDecision { task: None, next_check: Some(next) };
        }
        let settled = store.service(last.service).is_none_or(|it| is_settled(store, nodes, it));
        if !settled && now.mono < last.at + MOVE_TIMEOUT {
            return RebalanceDecision { task: None, next_check };
        }
    }
    let mut unsettled = false;
    // Go round-robin, so that a service whose moves fail does not block others.
    let had_turn = |service: &Service| last.is_some_and(|last| service.id <= last.service);
    let mut services: Vec<&Service> =
        store.services().map(AsRef::as_ref).filter(|service| is_movable(service)).collect();
    services.sort_by_key(|service| had_turn(service));
    for service in services {
        if !is_settled(store, nodes, service) {
            unsettled = true;
            continue;
        }
        if let Some(task) = candidate(store, nodes, service, now) {
            return RebalanceDecision { task: Some((service.id, task)), next_check };
        }
    }
    RebalanceDecision { task: None, next_check: next_check.filter(|_| unsettled) }
}

/// Whether the service's tasks may be moved at all.
fn is_movable(service: &Service) -> bool {
    let has_multiple_replicas = match service.spec.mode {
        Mode::Replicated { replicas } => replicas > 1,
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => false,
    };
    let updating = match service.update_status.as_ref().map(|status| status.state) {
        None | Some(UpdateState::Completed | UpdateState::RollbackCompleted) => false,
        Some(
            UpdateState::Updating
            | UpdateState::Paused
            | UpdateState::RollbackStarted
            | UpdateState::RollbackPaused,
        ) => true,
    };
    // A move runs two tasks of a slot at once, which some tasks must never do.
    let task = &service.spec.task;
    let exclusive = task.on_disconnect == OnDisconnect::Stop || task.excludes_overlap();
    has_multiple_replicas && !updating && !exclusive && !writes_local_storage(task)
}

/// Whether the task writes to node-local storage.
fn writes_local_storage(task: &TaskSpec) -> bool {
    task.container.mounts.iter().filter(|mount| !mount.read_only).any(|mount| match &mount.kind {
        MountKind::Bind { .. } | MountKind::BindReadOnly { .. } => true,
        MountKind::Volume { name, .. } => !name.is_empty(),
        MountKind::Tmpfs { .. } => false,
    })
}

/// The service's unfinished tasks, except replaced ones on down nodes.
fn live<'a>(
    store: &'a Store,
    nodes: &'a NodeTable,
    service: &Service,
) -> impl Iterator<Item = &'a Arc<Task>> {
    let lost = |task: &Task| task.node.is_some_and(|it| nodes.state(it) == NodeState::Down);
    let tasks = store.tasks_of_service(service.id);
    tasks.filter(move |it| !it.status.state.is_terminal() && (it.should_run() || !lost(it)))
}

/// Whether exactly the desired number of up-to-date tasks run and none is stopping.
fn is_settled(store: &Store, nodes: &NodeTable, service: &Service) -> bool {
    let Mode::Replicated { replicas } = service.spec.mode else { return true };
    let live = || live(store, nodes, service);
    let is_running_and_current = |task: &Task| {
        let runs = task.status.state == TaskState::Running && task.desired == TaskState::Running;
        runs && task.node.is_some() && !task.is_outdated(service)
    };
    live().all(|task| is_running_and_current(task))
        && u64::try_from(live().count()).is_ok_and(|n| n == replicas)
}

/// Picks the highest slot on the most loaded node, if its successor would land where there are at
/// least two fewer tasks.
fn candidate(store: &Store, nodes: &NodeTable, service: &Service, now: Now) -> Option<TaskId> {
    let live = || live(store, nodes, service);
    // Find where a task with the current spec would be placed.
    let mut trial_task = live().next()?.as_ref().clone();
    (trial_task.spec, trial_task.spec_version) = (service.spec.task.clone(), service.spec_version);
    if trial_task.spec.placement.spread.is_empty() && !could_improve(nodes, service.id) {
        return None;
    }
    let mut overlay = Overlay::new(nodes, now.wall);
    overlay.set_memory_policy(MemoryPolicy::Require);
    let from = live()
        .filter_map(|task| {
            Some((overlay.spread_counts(&trial_task, task.node?), task.slot, task.id))
        })
        .max_by_key(|(counts, slot, _)| {
            (counts.iter().map(|(_, count)| *count).collect::<Vec<u64>>(), *slot)
        });
    let (before, _, id) = from?;
    (trial_task.id, trial_task.node, trial_task.generic) = (id, None, Vec::new());
    let to = overlay.place(&mut trial_task).ok()?;
    overlay.release_task(id);
    // These counts exclude the task on both nodes.
    let target_counts = overlay.spread_counts(&trial_task, to);
    let divergence = before.iter().zip(&target_counts).find(|((from, _), (to, _))| from != to);
    divergence.filter(|((_, from), (_, to))| *from >= to + 2).map(|_| id)
}

/// A cheap precheck: whether some schedulable node has two fewer tasks than another node.
fn could_improve(nodes: &NodeTable, service: ServiceId) -> bool {
    let is_schedulable = |info: &&NodeInfo| {
        info.state == NodeState::Ready && info.node.spec.availability == Availability::Active
    };
    let count = |id: &NodeId| nodes.active(service, *id);
    let most = nodes.infos().keys().map(count).max().unwrap_or(0);
    let least = nodes
        .infos()
        .iter()
        .filter(|(_, info)| is_schedulable(info))
        .map(|(id, _)| count(id))
        .min();
    least.is_some_and(|least| most >= least + 2)
}
