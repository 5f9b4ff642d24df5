//! Jobs: tasks that run to completion, counted by runs (swarmkit `orchestrator/jobs`).
//!
//! An update or a schedule starts a new run, whose number its tasks carry. A slot is done once a task
//! of the run has completed in it. Failed tasks follow the restart policy, where `any` means
//! `on-failure`. A slot that exhausts the policy stays empty until the next run (Swarm would
//! restart it forever).
//!
//! **Invariant:** of a replicated job's run, at most `max_concurrent` slots hold a wanted,
//! unfinished task, and every slot is below `total`.

use std::collections::BTreeSet;

use skep_base::id::TaskId;
use skep_base::time::{Span, Wall};
use skep_model::service::{JobStatus, Mode, Service};
use skep_model::task::{Task, TaskState};

use super::transaction::{SlotKey, Transaction};
use super::{global, nodes, restart};

/// The job status after a service is created or updated, which starts the next run. `None` for
/// other modes.
#[must_use]
pub(crate) fn next_run(mode: Mode, last: Option<JobStatus>, now: Wall) -> Option<JobStatus> {
    let iteration = last.map_or(0, |last| last.iteration + 1);
    mode.is_job().then_some(JobStatus { iteration, last_execution: now, ..JobStatus::default() })
}

/// The job's current run number; 0 for other services.
pub(super) fn iteration(service: &Service) -> u64 {
    service.job.map_or(0, |job| job.iteration)
}

/// Whether the task belongs to the current run. Always true for non-jobs.
pub(super) fn is_in_current_run(task: &Task, service: &Service) -> bool {
    !service.spec.mode.is_job() || task.job_iteration == iteration(service)
}

/// Stops what is left of earlier runs.
pub(super) fn stop_previous_runs(tx: &mut Transaction<'_>) {
    let spec = &tx.service().spec;
    let keeps_history = spec.mode.is_global() || spec.keeps_containers();
    let desired = if keeps_history { TaskState::Shutdown } else { TaskState::Remove };
    let slots = tx.slots();
    for id in slots.occupied.values().flatten() {
        let old = |task: &&Task| task.should_run() && !is_in_current_run(task, tx.service());
        let Some(task) = tx.task(*id).filter(old) else { continue };
        if !task.status.state.is_terminal() {
            tx.set_desired(*id, desired);
        } else if task.status.state != TaskState::Complete {
            tx.set_desired(*id, TaskState::Shutdown);
        }
    }
}

/// Reconciles a replicated job: starts free slots, lowest first.
pub(super) fn reconcile_replicated(tx: &mut Transaction<'_>, max_concurrent: u64, total: u64) {
    let slots = tx.slots();
    let mut active = 0;
    let mut started = BTreeSet::new();
    for (key, ids) in &slots.occupied {
        // An older store stops a task that its node no longer has, without knowing its result.
        let is_interrupted = |last: &Task| {
            last.status.state == TaskState::Shutdown
                && was_stopped(tx, ids)
                && !tx.service().spec.kind().is_compose()
        };
        if current_run_tasks(tx, ids).next_back().is_none_or(is_interrupted) {
            continue;
        }
        started.insert(*key);
        if !finish_if_complete(tx, ids) && current_run_tasks(tx, ids).any(Task::should_run) {
            active += 1;
        }
    }
    let free = (0..total).map(SlotKey::Slot).filter(|key| !started.contains(key));
    let count = usize::try_from(max_concurrent.saturating_sub(active)).unwrap_or(usize::MAX);
    for key in free.take(count) {
        tx.create(key, TaskState::Ready, Span::ZERO);
    }
}

/// Reconciles a global job: one completion on each eligible node, including nodes that join later.
pub(super) fn reconcile_global(tx: &mut Transaction<'_>) {
    global::remove_from_deleted_nodes(tx);
    let slots = tx.slots();
    for ids in slots.occupied.values() {
        finish_if_complete(tx, ids);
    }
    for node in global::schedulable_nodes(tx) {
        let key = SlotKey::Node(node);
        let ids = slots.occupied.get(&key).map_or(&[][..], Vec::as_slice);
        // Restart a task that was stopped by a drain.
        if current_run_tasks(tx, ids).next().is_none() || was_stopped(tx, ids) {
            tx.create(key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// Whether the slot has no desired task of this run and its last task was told to stop. A task that
/// failed meanwhile has no successor yet; it gets one unless the run's attempts are exhausted,
/// regardless of the window. A scheduled job waits for its next run instead.
fn was_stopped(tx: &Transaction<'_>, ids: &[TaskId]) -> bool {
    let policy = &tx.service().spec.task.restart;
    let failed = current_run_tasks(tx, ids).filter(|task| restart::exited_on_its_own(task)).count();
    let has_attempts_left = policy.max_attempts == 0
        || u64::try_from(failed).is_ok_and(|failed| failed <= policy.max_attempts);
    let needs_successor = |task: &Task| match task.status.state {
        TaskState::Shutdown | TaskState::Orphaned => true,
        state => {
            let may_retry = has_attempts_left && policy.restarts_after(&task.status);
            nodes::was_unfit(task) || (state.is_terminal() && may_retry)
        }
    };
    let mut tasks = current_run_tasks(tx, ids);
    tx.service().spec.schedule.is_none()
        && !tasks.any(|task| task.should_run() || task.status.state == TaskState::Complete)
        && current_run_tasks(tx, ids).next_back().is_some_and(needs_successor)
}

fn current_run_tasks<'a>(
    tx: &'a Transaction<'_>,
    ids: &'a [TaskId],
) -> impl DoubleEndedIterator<Item = &'a Task> {
    let tasks = ids.iter().filter_map(|id| tx.task(*id));
    tasks.filter(|task| is_in_current_run(task, tx.service()))
}

/// Returns whether the slot has completed, and if so shuts down its other tasks.
fn finish_if_complete(tx: &mut Transaction<'_>, ids: &[TaskId]) -> bool {
    let is_complete =
        current_run_tasks(tx, ids).any(|task| task.status.state == TaskState::Complete);
    for id in ids.iter().filter(|_| is_complete) {
        if tx.task(*id).is_some_and(Task::is_active) {
            tx.set_desired(*id, TaskState::Shutdown);
        }
    }
    is_complete
}
