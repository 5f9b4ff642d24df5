//! Reconciles a service's tasks with its spec: slots, restarts, updates, node changes and history.
//!
//! [`reconcile`] is level-triggered: it acts on current state, not on events, so a new leader, a
//! failed write or a missed event needs no special handling. It produces a fully determined list of
//! changes and a wake-up time. State that must survive a manager restart is in the store;
//! [`Memory`] holds only monotonic times that are rebuilt from it.
//!
//! **Invariant:** outside a start-first update, at most one task per slot has desired state
//! `Running`, apart from one on an unreachable node. [`nodes`] has the exact rule.

mod adopt;
mod draft;
mod global;
mod handover;
pub mod jobs;
mod nodes;
#[cfg(test)]
mod place_tests;
mod placement;
mod reaper;
mod replicated;
mod restart;
#[cfg(test)]
mod tests;
mod update;
mod volumes;
#[cfg(test)]
mod walk_tests;

use std::collections::{BTreeMap, BTreeSet};

pub use self::adopt::{Chain, adopt};
pub(crate) use self::draft::status;
pub use self::draft::{Draft, SlotKey};
pub use self::nodes::{ORPHAN_AFTER, concerned, ended, move_task, orphan_all};
pub use self::reaper::limit as history_limit;
pub use self::restart::{BACKOFF_MAX, is_early_end};
pub use self::volumes::{drop_obsolete_claims, release as release_volume};

use crate::base::id::{ServiceId, TaskId};
use crate::base::time::Time;
use crate::model::service::{Mode, Service};
use crate::model::task::TaskState;

/// Per-service in-memory state.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// When each task with desired state `Ready` may be promoted to `Running`.
    starts: BTreeMap<TaskId, Time>,
    /// For `on_disconnect=stop` tasks: when their node was first seen down.
    down: BTreeMap<TaskId, Time>,
    /// Tasks on down nodes that already got a replacement.
    replaced: BTreeSet<TaskId>,
    /// Moves in progress: new task to old task.
    moving: BTreeMap<TaskId, TaskId>,
    /// The update in progress.
    update: Option<update::Update>,
}

impl Memory {
    /// Clears the state, which is then rebuilt from the store.
    pub fn reset(&mut self) {
        *self = Self::default();
    }
}

/// When to reconcile next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wake(Option<Time>);

impl Wake {
    /// Wakes no later than `time`.
    pub fn at(&mut self, time: Time) {
        self.0 = Some(self.0.map_or(time, |old| old.min(time)));
    }

    #[must_use]
    pub const fn time(self) -> Option<Time> {
        self.0
    }
}

/// The result of a reconcile.
#[derive(Clone, Copy, Debug, Default)]
pub struct Looked {
    /// When to reconcile again, absent other events.
    pub wake: Wake,
    /// A task waits for a node or an address: reconcile again when resources are freed.
    pub waits: bool,
}

/// Reconciles the service's tasks with its spec, writing to `draft`.
pub fn reconcile(draft: &mut Draft<'_>, service: &Service, memory: &mut Memory) -> Looked {
    let mut looked = Looked::default();
    let wake = &mut looked.wake;
    draft.set_service(service.clone());
    memory.starts.retain(|id, _| draft.task(*id).is_some());
    jobs::end_old_runs(draft);
    nodes::leave(draft);
    nodes::end_moves(draft, memory);
    nodes::settle(draft, memory);
    restart::replace_ended(draft, memory, wake);
    match service.spec.mode {
        Mode::Replicated { replicas } => replicated::scale(draft, replicas),
        Mode::Global => global::spread(draft),
        Mode::ReplicatedJob { max_concurrent, total } => jobs::run(draft, max_concurrent, total),
        Mode::GlobalJob => jobs::run_everywhere(draft),
    }
    volumes::reconcile_claims(draft);
    if !service.spec.mode.is_job() {
        update::advance(draft, &mut memory.update, wake);
        restart::retry(draft);
        handover::discard_successors(draft);
    }
    looked.waits = placement::place_tasks(draft);
    update::park_unplaced(draft, memory.update.as_mut(), wake);
    restart::promote(draft, memory, wake);
    nodes::end_moves(draft, memory);
    reaper::reap(draft);
    draft.finish_removed(service.id);
    looked
}

/// Removes the tasks of a deleted service.
pub fn remove_all(draft: &mut Draft<'_>, service: ServiceId) {
    for id in draft.tasks_of(service) {
        draft.want(id, TaskState::Remove);
        if draft.task(id).is_some_and(|task| nodes::is_gone(draft, task)) {
            draft.orphan(id);
        }
    }
    draft.finish_removed(service);
}
