//! Jobs: tasks that run to completion, counted by runs (swarmkit `orchestrator/jobs`).
//!
//! Every update of a job starts a new run, whose number its tasks carry. A slot is done once a task
//! of the run has completed in it. Failed tasks follow the restart policy, where `any` means
//! `on-failure`. A slot that exhausts the policy stays empty until the next run (Swarm would
//! restart it forever).
//!
//! **Invariant:** of a replicated job's run, at most `max_concurrent` slots hold a wanted,
//! unfinished task, and every slot is below `total`.

use std::collections::BTreeSet;

use super::draft::{Draft, SlotKey};
use super::{global, nodes, restart};
use crate::base::id::TaskId;
use crate::base::time::{Span, Wall};
use crate::model::service::{JobStatus, Mode, RestartCondition, Service};
use crate::model::task::{Task, TaskState};

/// The job status after a service is created or updated, which starts the next run. `None` for
/// other modes.
#[must_use]
pub fn next_run(mode: Mode, last: Option<JobStatus>, now: Wall) -> Option<JobStatus> {
    let iteration = last.map_or(0, |last| last.iteration + 1);
    mode.is_job().then_some(JobStatus { iteration, last_execution: now })
}

/// The job's current run number; 0 for other services.
pub(super) fn iteration(service: &Service) -> u64 {
    service.job.map_or(0, |job| job.iteration)
}

/// Whether the task belongs to the current run. Always true for non-jobs.
pub(super) fn is_of_run(task: &Task, service: &Service) -> bool {
    !service.spec.mode.is_job() || task.job_iteration == iteration(service)
}

/// Stops what is left of earlier runs.
pub(super) fn end_old_runs(draft: &mut Draft<'_>) {
    let end =
        if draft.service().spec.mode.is_global() { TaskState::Shutdown } else { TaskState::Remove };
    let slots = draft.slots();
    for id in slots.held.values().flatten() {
        let old = |task: &&Task| task.is_wanted() && !is_of_run(task, draft.service());
        let Some(task) = draft.task(*id).filter(old) else { continue };
        if !task.status.state.is_terminal() {
            draft.want(*id, end);
        } else if task.status.state != TaskState::Complete {
            draft.want(*id, TaskState::Shutdown);
        }
    }
}

/// Reconciles a replicated job: starts free slots, lowest first.
pub(super) fn run(draft: &mut Draft<'_>, max_concurrent: u64, total: u64) {
    let slots = draft.slots();
    let mut active = 0;
    let mut begun = BTreeSet::new();
    for (key, ids) in &slots.held {
        if of_run(draft, ids).next().is_none() {
            continue;
        }
        begun.insert(*key);
        if !complete(draft, ids) && of_run(draft, ids).any(Task::is_wanted) {
            active += 1;
        }
    }
    let free = (0..total).map(SlotKey::Slot).filter(|key| !begun.contains(key));
    let count = usize::try_from(max_concurrent.saturating_sub(active)).unwrap_or(usize::MAX);
    for key in free.take(count) {
        draft.create(key, TaskState::Ready, Span::ZERO);
    }
}

/// Reconciles a global job: one completion on each eligible node, including nodes that join later.
pub(super) fn run_everywhere(draft: &mut Draft<'_>) {
    global::remove_gone(draft);
    let slots = draft.slots();
    for ids in slots.held.values() {
        complete(draft, ids);
    }
    for node in global::open_nodes(draft) {
        let key = SlotKey::Node(node);
        let ids = slots.held.get(&key).map_or(&[][..], Vec::as_slice);
        // Restart a task that was stopped by a drain.
        if of_run(draft, ids).next().is_none() || was_stopped(draft, ids) {
            draft.create(key, TaskState::Ready, Span::ZERO);
        }
    }
}

/// Whether the slot has no desired task of this run and its last task was told to stop. A task that
/// failed meanwhile has no successor yet; it gets one unless the run's attempts are exhausted,
/// regardless of the window.
fn was_stopped(draft: &Draft<'_>, ids: &[TaskId]) -> bool {
    let policy = &draft.service().spec.task.restart;
    let failed = of_run(draft, ids).filter(|task| restart::ended_by_itself(task)).count();
    let tries = policy.max_attempts == 0
        || u64::try_from(failed).is_ok_and(|failed| failed <= policy.max_attempts);
    let again = tries && policy.condition != RestartCondition::None;
    let asked = |task: &Task| match task.status.state {
        TaskState::Shutdown | TaskState::Orphaned => true,
        state => nodes::was_unfit(task) || (state.is_terminal() && again),
    };
    let mut run = of_run(draft, ids);
    !run.any(|task| task.is_wanted() || task.status.state == TaskState::Complete)
        && of_run(draft, ids).next_back().is_some_and(asked)
}

fn of_run<'a>(
    draft: &'a Draft<'_>,
    ids: &'a [TaskId],
) -> impl DoubleEndedIterator<Item = &'a Task> {
    let tasks = ids.iter().filter_map(|id| draft.task(*id));
    tasks.filter(|task| is_of_run(task, draft.service()))
}

/// Returns whether the slot has completed, and if so shuts down its other tasks.
fn complete(draft: &mut Draft<'_>, ids: &[TaskId]) -> bool {
    let complete = of_run(draft, ids).any(|task| task.status.state == TaskState::Complete);
    for id in ids.iter().filter(|_| complete) {
        if draft.task(*id).is_some_and(Task::is_active) {
            draft.want(*id, TaskState::Shutdown);
        }
    }
    complete
}
