//! Adopts tasks that a worker restarted while it was disconnected.
//!
//! A disconnected worker applies the restart policy itself. A task that exits gets a successor with
//! the same slot and address and a deterministic id ([`TaskId::successor`]). On reconnect the
//! worker reports the whole chain. If the base task still owns the slot, the newest task takes over
//! the slot and the address, and the others become history. If the slot was refilled or removed,
//! the chain is rejected: the worker sees this in the base's desired state, stops the chain, and
//! reports when the address is free.

use super::draft::Draft;
use crate::base::id::TaskId;
use crate::logic::worker::CHAIN_MAX;
use crate::model::object::Meta;
use crate::model::task::{Task, TaskState, TaskStatus};

/// The error for a task whose final status the worker has lost.
const UNKNOWN_END: &str = "how it ended is not known any more";

/// The successors that a worker created for one task on its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// The task that the managers know.
    pub base: TaskId,
    /// The base's final status; `None` if the worker has lost it.
    pub status: Option<TaskStatus>,
    /// Successors that have also exited, oldest first. The worker keeps only the last few.
    pub ended: Vec<(TaskId, TaskStatus)>,
    /// The newest successor.
    pub last: (TaskId, TaskStatus),
}

/// Stores a chain. Idempotent. Returns false if the chain is rejected.
pub fn adopt(draft: &mut Draft<'_>, chain: &Chain) -> bool {
    let (id, status) = &chain.last;
    if draft.task(*id).is_some() {
        return true;
    }
    let Some(base) = draft.task(chain.base).filter(|base| base.is_wanted()).cloned() else {
        return false;
    };
    if is_replaced(draft, &base) {
        draft.want(base.id, TaskState::Shutdown);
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
    let mut before = base.id;
    // A well-behaved worker sends neither longer chains nor existing tasks.
    let skipped = chain.ended.len().saturating_sub(CHAIN_MAX);
    for (id, status) in &chain.ended[skipped..] {
        if draft.task(*id).is_some() {
            continue;
        }
        let ended =
            Task { id: *id, status: status.clone(), adopted_from: Some(before), ..last.clone() };
        before = *id;
        draft.insert(history(ended));
    }
    last.adopted_from = Some(before);
    draft.insert(last);
    let mut base = history(base);
    if !base.status.state.is_terminal() {
        let unknown = TaskStatus {
            state: TaskState::Failed,
            timestamp: draft.now.wall,
            err: UNKNOWN_END.to_owned(),
            ..base.status.clone()
        };
        base.status = chain.status.clone().unwrap_or(unknown);
    }
    draft.insert(base);
    true
}

/// Turns a task into a history entry that holds no resources.
fn history(mut task: Task) -> Task {
    task.desired = task.desired.max(TaskState::Shutdown);
    task.addresses.clear();
    task.generic.clear();
    task
}

/// Whether a running replacement owns the slot.
fn is_replaced(draft: &Draft<'_>, base: &Task) -> bool {
    let Some(service) = draft.store.service(base.service) else { return true };
    let keeps = |other: &Task| {
        let global = service.spec.mode.is_global();
        let same = if global { other.node == base.node } else { other.slot == base.slot };
        let runs = other.is_active() && other.status.state == TaskState::Running;
        let newer = other.id != base.id && !other.is_outdated(service);
        same && runs && newer && !draft.is_lost(other)
    };
    let tasks = draft.tasks_of(base.service);
    tasks.into_iter().any(|id| draft.task(id).is_some_and(keeps))
}
