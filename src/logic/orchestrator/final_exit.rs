//! Keeps a slot from running again after a final exit, under a restart policy with `on_interruption`.
//!
//! The policy itself creates no successor for such an exit. But a slot has two tasks while its node
//! is down or being drained, and the other task must not run the program again:
//!
//! * If the original task exits, its replacement is removed, unless that has already started.
//! * If the replacement exits, the original task keeps the slot only if it has run without
//!   interruption, and only if its node returns within [`RETURN_TIMEOUT`].

use skep_base::id::TaskId;
use skep_model::node::NodeState;
use skep_model::task::{Task, TaskState};

use super::transaction::Transaction;
use super::{ServiceState, WakeTime, handover};
use crate::failover::RETURN_TIMEOUT;

/// Whether the newest task of the slot has had a final exit.
pub(super) fn ends_slot(tx: &Transaction<'_>, slot: &[TaskId]) -> bool {
    slot.last().and_then(|id| tx.task(*id)).is_some_and(|task| is_final(tx, task))
}

/// An update runs the program again, so the exit of an outdated task is not final.
fn is_final(tx: &Transaction<'_>, task: &Task) -> bool {
    task.status.is_final_exit && !tx.is_outdated(task)
}

/// Stops the tasks that would run a program again after its final exit.
pub(super) fn stop_other_tasks(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    if !tx.service().spec.task.restart.on_interruption {
        return;
    }
    for slot in tx.slots().occupied.values() {
        let has_exited = |id: &TaskId| tx.task(*id).is_some_and(|task| is_final(tx, task));
        let Some(position) = slot.iter().rposition(has_exited) else { continue };
        let exited = slot[position];
        // A task that the user starts later is no replacement. By then, the exited task is shut down.
        let is_new_exit = tx.task(exited).is_some_and(Task::should_run);
        for (index, id) in slot.iter().enumerate() {
            let other = tx.task(*id).filter(|task| task.is_active() && !tx.is_outdated(task));
            let Some(has_started) = other.map(Task::has_running_container) else { continue };
            if !has_started && is_new_exit {
                tx.set_desired(*id, TaskState::Remove);
            } else if has_started && index < position {
                settle_original(tx, service_state, wake, *id, exited);
            }
        }
    }
}

/// Decides whether a started task keeps its slot after its `replacement` has exited.
fn settle_original(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
    id: TaskId,
    replacement: TaskId,
) {
    let Some(task) = tx.task(id) else { return };
    if service_state.interrupted.contains(&id) || handover::is_leaving(tx, task) {
        tx.set_desired(id, TaskState::Shutdown);
    } else if task.node.is_some_and(|node| tx.node_state(node) == NodeState::Ready) {
        // The slot has never stopped running, so the exit must not count later.
        tx.set_desired(replacement, TaskState::Remove);
    } else {
        let now = tx.now.mono;
        let deadline = *service_state.return_deadlines.entry(id).or_insert(now + RETURN_TIMEOUT);
        if now < deadline {
            wake.at(deadline);
        } else {
            tx.set_desired(id, TaskState::Shutdown);
        }
    }
}
