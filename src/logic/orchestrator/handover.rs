//! Passes a slot from an outdated task to its successor: prepare first, stop second.
//!
//! The successor is created with the desired state `Ready`, so its node pulls the image and creates
//! the container while the old task serves. With stop-first, the old task stops only once the
//! successor reports `Ready`. With start-first, the successor may start as soon as it has a node.
//! All of this follows from the tasks in the store, so a new leader continues a handover.
//!
//! A drain hands over the replicas of a start-first service, and the only replica of a Compose
//! service, in the same way ([`is_leaving`]). A successor that fails is retried with the restart
//! backoff. If no node can take the successor, as with local data, the replica stops at once.
//!
//! Outside a stop-first update, a task that shares nothing with a stopping task of its slot does
//! not wait out that task's stop grace period ([`may_overlap`]).
//!
//! **Invariant:** a successor that fails to prepare never causes the old task to stop. The
//! exception is the restart of a container, whose writable layer only one task can mount.

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_model::node::{Availability, NodeState};
use skep_model::service::{Mode, MountKind, PublishMode, TaskSpec};
use skep_model::task::{Task, TaskState};

use super::transaction::Transaction;
use super::{moves, restart, update, volumes};
use crate::store::Store;

/// Whether an update keeps this outdated task until its successor is prepared.
pub(super) fn is_serving(tx: &Transaction<'_>, task: &Task) -> bool {
    task.is_active()
        && task.status.state >= TaskState::Starting
        && (!tx.is_lost(task) || volumes::is_on_claimed_node(tx, task))
}

/// Whether a drain keeps this task until its successor is prepared or, with start-first, runs.
pub(super) fn is_leaving(tx: &Transaction<'_>, task: &Task) -> bool {
    let node = task.node.and_then(|id| tx.store.node(id));
    let hands_over = || match tx.service().spec.mode {
        Mode::Replicated { replicas: 1 } if task.kind().is_compose() => true,
        Mode::Replicated { .. } => update::starts_first(tx),
        Mode::Global | Mode::ReplicatedJob { .. } | Mode::GlobalJob => false,
    };
    node.is_some_and(|it| it.spec.availability == Availability::Drain)
        && hands_over()
        && restart::may_reschedule(tx.service())
        && is_serving(tx, task)
        && !tx.is_lost(task)
        && !moves::delays_drain(tx, task)
}

fn has_leaving(tx: &Transaction<'_>, ids: &[TaskId]) -> bool {
    ids.iter().filter_map(|id| tx.task(*id)).any(|it| is_leaving(tx, it))
}

/// Creates the successor of each leaving task that has none.
pub(super) fn replace_leaving(tx: &mut Transaction<'_>) {
    for (key, ids) in &tx.slots().occupied {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        let mut desired = tasks().filter(|it| it.should_run() && !tx.is_lost(it)).peekable();
        if desired.peek().is_some() && desired.all(|it| is_leaving(tx, it)) {
            // Only a successor that this transaction has given up counts, not an earlier failure.
            let was_desired = |it: &Task| tx.store.task(it.id).is_some_and(|it| it.should_run());
            let failed = tasks().rfind(|it| restart::exited_on_its_own(it) && was_desired(it));
            let delay = failed.map_or(Span::ZERO, |it| restart::delay(tx, it, ids));
            tx.create(*key, TaskState::Ready, delay);
        }
    }
}

/// Stops the leaving tasks whose successors have found no node or, with stop-first, may already start.
pub(super) fn stop_leaving(tx: &mut Transaction<'_>) {
    let store = tx.store;
    let is_awaited = |tx: &Transaction<'_>, it: &Task| {
        let is_starting =
            || it.is_active() && !tx.is_lost(it) && !is_leaving(tx, it) && update::starts_first(tx);
        it.is_assigned() && (it.desired < TaskState::Running || is_starting())
    };
    // The successor of a member gets its node only when the owner has left.
    let awaits_owner = |member: &Task| {
        let mut tasks = member.node.into_iter().flat_map(|node| store.tasks_of_node(node));
        let is_owner =
            |it: &Task| member.spec.sharing().joined().any(|name| *name == it.service_name);
        tasks.any(|it| it.is_active() && is_owner(it))
    };
    for ids in tx.slots().occupied.values() {
        let tasks = || ids.iter().filter_map(|id| tx.task(*id));
        if has_leaving(tx, ids) && !tasks().any(|it| is_awaited(tx, it)) {
            let leaving = tasks().filter(|it| is_leaving(tx, it) && !awaits_owner(it));
            for id in Vec::from_iter(leaving.map(|it| it.id)) {
                tx.set_desired(id, TaskState::Shutdown);
            }
        }
    }
}

/// The slot's tasks that are desired to run and that `task` will replace.
pub(super) fn predecessors(tx: &Transaction<'_>, slot: &[TaskId], task: &Task) -> Vec<TaskId> {
    let precedes = |other: &Task| {
        let should_run = other.is_active() && other.desired >= TaskState::Running;
        let differs = || tx.is_outdated(other) || tx.is_outdated(task) || is_leaving(tx, other);
        other.id != task.id && should_run && !tx.is_lost(other) && differs()
    };
    slot.iter().copied().filter(|id| tx.task(*id).is_some_and(precedes)).collect()
}

/// Whether the task waits to take the place of another one on its node. It uses that task's
/// reservations.
pub(super) fn is_standby(store: &Store, task: &Task) -> bool {
    let precedes = |other: &Task| {
        let same_slot = (other.service, other.slot) == (task.service, task.slot);
        same_slot && other.is_active() && other.desired >= TaskState::Running
    };
    task.desired < TaskState::Running
        && task.node.is_some_and(|node| store.tasks_of_node(node).any(|other| precedes(other)))
}

/// Removes successors that are no longer needed, because the update was paused or superseded.
pub(super) fn discard_successors(tx: &mut Transaction<'_>) {
    let paused = update::is_paused(tx.service());
    let slots = tx.slots();
    for ids in slots.occupied.values().filter(|ids| ids.len() > 1) {
        // A drain needs the successor whatever the state of the update.
        let paused = paused && !has_leaving(tx, ids);
        for id in ids {
            let unneeded = |task: &Task| {
                let superseded = task.desired < TaskState::Running && tx.is_outdated(task);
                let halted = paused
                    && (task.status.state < TaskState::Running || task.status.is_unhealthy());
                task.is_active()
                    && (superseded || (halted && !tx.is_outdated(task)))
                    && !predecessors(tx, ids, task).is_empty()
            };
            if tx.task(*id).is_some_and(unneeded) {
                tx.set_desired(*id, TaskState::Remove);
            }
        }
    }
}

/// Stops the predecessors `old` once the task is prepared, unless it may start beside them. False
/// while the task is not ready to take over.
pub(super) fn take_over(tx: &mut Transaction<'_>, task: &Task, old: &[TaskId]) -> bool {
    let Some(node) = task.node.filter(|_| task.is_assigned()) else { return false };
    let is_restart = old
        .iter()
        .any(|id| tx.task(*id).is_some_and(|it| it.container_id() == task.container_id()));
    // If both do not fit on the node at once, start-first would wait forever.
    let starts_first = !is_restart && !task.is_sole_replica && update::starts_first(tx);
    if starts_first && tx.nodes().fits_without_replacing(task) {
        return true;
    }
    let prepared = (is_restart || task.status.state >= TaskState::Ready)
        && tx.node_state(node) == NodeState::Ready;
    if prepared {
        old.iter().for_each(|id| tx.set_desired(*id, TaskState::Shutdown));
    }
    prepared
}

/// Whether `task` may start while `other`, an undesired task of its slot, is still stopping.
pub(super) fn may_overlap(tx: &Transaction<'_>, task: &Task, other: &Task) -> bool {
    let shares_nothing = |it: &Task| !has_local_data(&it.spec) && !has_exclusive_resource(it);
    let stops_first = other.spec_version != task.spec_version && !update::starts_first(tx);
    // A job limits how many of its tasks run at once.
    let is_job = tx.service().spec.mode.is_job();
    !other.should_run() && !stops_first && !is_job && shares_nothing(task) && shares_nothing(other)
}

/// Whether a task may write data that outlives its container. Network volumes count too.
fn has_local_data(spec: &TaskSpec) -> bool {
    spec.container.mounts.iter().any(|mount| match mount.kind {
        MountKind::Volume { .. } | MountKind::Bind { .. } => !mount.read_only,
        MountKind::BindReadOnly { .. } | MountKind::Tmpfs { .. } => false,
    })
}

/// Whether the task may hold something that only one task can have: a lease, an address, a port, a
/// device or a generic resource.
fn has_exclusive_resource(task: &Task) -> bool {
    let (spec, container) = (&task.spec, &task.spec.container);
    task.stops_on_disconnect()
        || spec.uses_host_network()
        || task.excludes_overlap()
        || task.ports.iter().any(|port| port.mode == PublishMode::Host)
        || !container.devices.is_empty()
        || !container.options.device_rules.is_empty()
        || container.options.privileged
        || !spec.resources.reserve_generic.is_empty()
}
