//! Reconciles a service's tasks with its spec: slots, restarts, updates, node changes and history.
//!
//! [`reconcile`] is level-triggered: it acts on current state, not on events, so a new leader, a
//! failed write or a missed event needs no special handling. It produces a fully determined list of
//! changes and a wake-up time. State that must survive a manager restart is in the store;
//! [`ServiceState`] holds only monotonic times that are rebuilt from it.
//!
//! **Invariant:** outside a start-first update, at most one task per slot has desired state
//! `Running`, apart from one on an unreachable node. [`nodes`] has the exact rule.

mod adopt;
mod containers;
mod final_exit;
mod global;
mod handover;
pub(crate) mod jobs;
mod moves;
mod nodes;
mod placement;
mod reaper;
mod replicated;
mod restart;
mod rollout;
mod schedule;
mod standby;
#[cfg(test)]
mod tests;
mod transaction;
mod update;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{ServiceId, TaskId};
use skep_base::time::{Span, Time};
use skep_model::service::{Mode, Service};
use skep_model::task::TaskState;

pub(crate) use self::adopt::{RestartChain, adopt};
pub(crate) use self::containers::execute as execute_replica_command;
pub(crate) use self::moves::{check_start as check_move, execute as execute_move_command};
pub(crate) use self::nodes::{
    ORPHAN_AFTER, affected_services, final_status, move_task, orphan_all,
};
pub(crate) use self::reaper::limit as history_limit;
pub(crate) use self::schedule::job_status;
pub(crate) use self::standby::{drop_standbys_on, execute as execute_standby_command};
pub use self::transaction::Transaction;
use self::update::Progress;
pub(crate) use self::volumes::{
    execute as execute_claim_command, release as release_volume, stop_unsafe_tasks, update_records,
};

/// Per-service in-memory state.
#[derive(Clone, Debug, Default)]
pub struct ServiceState {
    /// When each task with desired state `Ready` may be promoted to `Running`.
    start_times: BTreeMap<TaskId, Time>,
    /// For jobs and `on_disconnect=stop` tasks: when their node was first seen down or removed.
    down_since: BTreeMap<TaskId, Time>,
    /// Tasks on down nodes that already got a replacement.
    replaced: BTreeSet<TaskId>,
    /// Until when each unreachable task may take its slot back from a running replacement.
    return_deadlines: BTreeMap<TaskId, Time>,
    /// Tasks whose containers have stopped, or will stop, while their nodes are away.
    interrupted: BTreeSet<TaskId>,
    /// The next reconciliation shortens each backoff to the policy's own delay.
    pub(crate) ends_backoff: bool,
    /// Moves in progress: new task to old task.
    moving: BTreeMap<TaskId, TaskId>,
    /// The update in progress.
    update: Option<update::RollingUpdate>,
    schedule: schedule::Timers,
    /// When a service with `--rm` is removed.
    removal: Option<Time>,
}

impl ServiceState {
    /// Clears the state, which is then rebuilt from the store.
    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records that a task has not kept running, so that it does not displace a running replacement.
    pub(crate) fn mark_interrupted(&mut self, task: TaskId) {
        self.interrupted.insert(task);
    }
}

/// When to reconcile next.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WakeTime(Option<Time>);

impl WakeTime {
    /// Wakes no later than `time`.
    pub(crate) fn at(&mut self, time: Time) {
        self.0 = Some(self.0.map_or(time, |old| old.min(time)));
    }

    #[must_use]
    pub(crate) const fn time(self) -> Option<Time> {
        self.0
    }
}

/// The result of a reconcile.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReconcileOutcome {
    /// When to reconcile again, absent other events.
    pub wake: WakeTime,
    /// A task waits for a node or an address: reconcile again when resources are freed.
    pub has_pending: bool,
}

/// Reconciles the service's tasks with its spec, writing to `draft`.
pub fn reconcile(
    tx: &mut Transaction<'_>,
    service: &Service,
    service_state: &mut ServiceState,
) -> ReconcileOutcome {
    let mut outcome = ReconcileOutcome::default();
    let wake = &mut outcome.wake;
    tx.set_service(service.clone());
    if containers::is_due_for_removal(tx, service_state, wake) {
        tx.remove_service();
        remove_all(tx, service.id, service_state);
        // The leader then finds no service, and drops its state.
        wake.at(tx.now.mono + Span::from_secs(1));
        return outcome;
    }
    service_state.start_times.retain(|id, _| tx.task(*id).is_some());
    containers::finish_creation(tx);
    if tx.service().spec.stopped {
        stop_all(tx, service_state, wake);
    } else {
        reconcile_slots(tx, service_state, wake);
    }
    while schedule::advance(tx, service_state, wake) {
        reconcile_slots(tx, service_state, wake);
    }
    if !service.spec.mode.is_job() && !tx.service().spec.stopped {
        // A rollback changes which tasks are outdated, and so which ones each slot keeps. This
        // repeats at most once, because a rollback is never rolled back.
        while update::advance(tx, &mut service_state.update, wake) == Progress::RolledBack {
            reconcile_slots(tx, service_state, wake);
        }
        restart::retry(tx);
        handover::discard_successors(tx);
        handover::replace_leaving(tx);
    }
    rollout::direct_tasks(tx);
    outcome.has_pending = placement::place_tasks(tx) || nodes::has_task_without_device(tx);
    rollout::direct_tasks(tx);
    handover::stop_leaving(tx);
    update::park_unplaced(tx, service_state.update.as_mut(), wake);
    restart::promote(tx, service_state, wake);
    nodes::cancel_failed_moves(tx, service_state);
    containers::mark_superseded(tx);
    reaper::reap(tx);
    tx.delete_removed(service.id);
    outcome
}

/// Shuts down the tasks of a stopped service. They stay in their slots, with their logs.
fn stop_all(tx: &mut Transaction<'_>, service_state: &mut ServiceState, wake: &mut WakeTime) {
    let down_since = std::mem::take(&mut service_state.down_since);
    *service_state =
        ServiceState { down_since, removal: service_state.removal, ..ServiceState::default() };
    for id in tx.tasks_of(tx.service().id) {
        tx.set_desired(id, TaskState::Shutdown);
    }
    if !update::is_paused(tx.service()) {
        tx.service_mut().update_status = None;
    }
    nodes::evict(tx, service_state, wake);
    volumes::reconcile_claims(tx);
}

/// Decides, for the current spec, which slots exist and which tasks they keep or need.
fn reconcile_slots(
    tx: &mut Transaction<'_>,
    service_state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    jobs::stop_previous_runs(tx);
    nodes::evict(tx, service_state, wake);
    nodes::cancel_failed_moves(tx, service_state);
    final_exit::stop_other_tasks(tx, service_state, wake);
    nodes::reconcile_lost(tx, service_state, wake);
    restart::replace_exited(tx, service_state, wake);
    restart::end_backoff(tx, service_state);
    moves::stop_tasks(tx);
    schedule::stop_stuck_tasks(tx, service_state, wake);
    match tx.service().spec.mode {
        _ if tx.service().awaits_schedule() => {}
        Mode::Replicated { replicas } => {
            replicated::scale(tx, replicas);
            replicated::refill(tx);
        }
        Mode::Global => global::reconcile_global(tx),
        Mode::ReplicatedJob { max_concurrent, total } => {
            jobs::reconcile_replicated(tx, max_concurrent, total)
        }
        Mode::GlobalJob => jobs::reconcile_global(tx),
    }
    volumes::reconcile_claims(tx);
}

/// Removes the tasks of a deleted service. Returns when to call this again.
pub(crate) fn remove_all(
    tx: &mut Transaction<'_>,
    service: ServiceId,
    service_state: &mut ServiceState,
) -> WakeTime {
    let mut wake = WakeTime::default();
    for id in tx.tasks_of(service) {
        tx.set_desired(id, TaskState::Remove);
        if tx.task(id).is_some_and(|task| nodes::is_node_removed(tx, task)) {
            nodes::orphan_after_lease(tx, service_state, &mut wake, id);
        }
    }
    tx.delete_removed(service);
    wake
}
