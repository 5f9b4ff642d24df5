//! Adopts tasks that a worker restarted while it was disconnected.
//!
//! A disconnected worker applies the restart policy itself. A task that exits gets a successor with
//! the same slot and address and a deterministic id ([`TaskId::successor`]). On reconnect the
//! worker reports the whole chain. If the base task still owns the slot, the newest task takes over
//! the slot and the address, and the others become history. If the slot was refilled or removed,
//! the chain is rejected: the worker sees this in the base's desired state, stops the chain, and
//! reports when the address is free.

use skep_base::id::TaskId;
use skep_model::object::Meta;
use skep_model::task::{Task, TaskState, TaskStatus};

use super::transaction::Transaction;
use crate::worker_protocol::CHAIN_MAX;

/// The error for a task whose final status the worker has lost.
const ERR_STATUS_LOST: &str = "how it ended is not known any more";

/// The successors that a worker created for one task on its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RestartChain {
    /// The task that the managers know.
    pub base: TaskId,
    /// The base's final status; `None` if the worker has lost it.
    pub status: Option<TaskStatus>,
    /// Successors that have also exited, oldest first. The worker keeps only the last few.
    pub exited: Vec<(TaskId, TaskStatus)>,
    /// The newest successor.
    pub last: (TaskId, TaskStatus),
}

/// Stores a chain. Idempotent. Returns false if the chain is rejected.
pub(crate) fn adopt(tx: &mut Transaction<'_>, chain: &RestartChain) -> bool {
    let (id, status) = &chain.last;
    if tx.task(*id).is_some() {
        return true;
    }
    let Some(base) = tx.task(chain.base).filter(|base| base.should_run()).cloned() else {
        return false;
    };
    if is_replaced(tx, &base) {
        tx.set_desired(base.id, TaskState::Shutdown);
        return false;
    }
    let mut last = Task {
        id: *id,
        meta: Meta::default(),
        status: status.clone(),
        not_before: None,
        ..base.clone()
    };
    // Only managers may set earlier states.
    last.status.state = last.status.state.max(TaskState::Assigned);
    let mut previous_id = base.id;
    // A well-behaved worker sends neither longer chains nor existing tasks.
    let skipped = chain.exited.len().saturating_sub(CHAIN_MAX);
    for (id, status) in &chain.exited[skipped..] {
        if tx.task(*id).is_some() {
            continue;
        }
        let ended = Task {
            id: *id,
            status: status.clone(),
            adopted_from: Some(previous_id),
            ..last.clone()
        };
        previous_id = *id;
        tx.insert(into_history(ended));
    }
    last.adopted_from = Some(previous_id);
    tx.insert(last);
    let mut base = into_history(base);
    if !base.status.state.is_terminal() {
        let unknown = TaskStatus {
            state: TaskState::Failed,
            timestamp: tx.now.wall,
            err: ERR_STATUS_LOST.into(),
            condition: None,
            ..base.status.clone()
        };
        base.status = chain.status.clone().unwrap_or(unknown);
    }
    tx.insert(base);
    true
}

/// Turns a task into a history entry that holds no resources.
fn into_history(mut task: Task) -> Task {
    task.desired = task.desired.max(TaskState::Shutdown);
    task.addresses.clear();
    task.generic.clear();
    task
}

/// Whether a running replacement owns the slot.
fn is_replaced(tx: &Transaction<'_>, base: &Task) -> bool {
    let Some(service) = tx.store.service(base.service) else { return true };
    let owns_slot = |other: &Task| {
        let global = service.spec.mode.is_global();
        let same_slot = if global { other.node == base.node } else { other.slot == base.slot };
        let is_running = other.is_active() && other.status.state == TaskState::Running;
        let newer = other.id != base.id && !other.is_outdated(service);
        same_slot && is_running && newer && !tx.is_lost(other)
    };
    let tasks = tx.tasks_of(base.service);
    tasks.into_iter().any(|id| tx.task(id).is_some_and(owns_slot))
}
