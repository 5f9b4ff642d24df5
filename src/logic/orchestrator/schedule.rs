//! Starts and ends the runs of scheduled jobs. [`super::jobs`] creates the tasks of a run.
//!
//! **Invariant:** one write raises the job's iteration and marks all due times up to now as
//! handled. So no leader repeats a due time, and any number of missed ones leads to one run.
//!
//! An update lets a running task continue, and its retries use the new spec. A run waits if no node
//! can run it, and starts again on the new node if its volume moves. `compose run` is a separate
//! job and may overlap a run. A manager that starts from an old disk image makes one run for the
//! times that it does not remember. Between runs, a schedule causes no polling and no disk write.

use std::collections::BTreeSet;

use skep_base::time::{Span, Time, Wall};
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::{JobStatus, Runs, Service, ServiceSpec};
use skep_model::task::{Task, TaskState};

use super::transaction::Transaction;
use super::{ServiceState, WakeTime, jobs, nodes};
use crate::store::Store;

/// A run counts as missed this long after its due time.
const LATE_AFTER: Span = Span::from_secs(30);

/// A missed run waits this long. After a boot, the clock and the job's database need that time.
const CATCH_UP_DELAY: Span = Span::from_secs(60);

/// If the clock stays this far before the last run for [`REWIND_DELAY`], that run had the wrong time.
const REWIND_BEYOND: Span = Span::from_secs(24 * 3_600);
const REWIND_DELAY: Span = Span::from_secs(3_600);

/// Since when this leader has seen a missed run, and a clock before the last run.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Timers {
    missed: Option<Time>,
    behind: Option<Time>,
}

/// The job status for a new or updated service. Without a schedule, each write starts a run.
/// `is_forced` asks a scheduled job for one.
///
/// # Errors
/// If that run would overlap the current one.
pub(crate) fn job_status(
    store: &Store,
    old: Option<&Service>,
    spec: &ServiceSpec,
    is_forced: bool,
    now: Wall,
) -> Result<Option<JobStatus>, Problem> {
    let last = old.and_then(|it| it.job);
    if spec.schedule.is_none() {
        return Ok(jobs::next_run(spec.mode, last, now));
    }
    let mut job = last.unwrap_or_default();
    if old.is_none_or(|it| it.spec.schedule != spec.schedule || it.spec.stopped) {
        job.runs.restart_at(now);
    }
    let Some(old) = old else { return Ok(Some(job)) };
    job.runs.is_running |= store.tasks_of_service(old.id).any(|it| it.is_active());
    if is_forced && job.runs.is_running {
        let name = &spec.name;
        return Err(Problem::new(format!("job {name} is still running"))
            .about(name)
            .mention("wait for it, or see", format!("skep service ps {name}")));
    }
    Ok(Some(if is_forced { started(store, old, job, now) } else { job }))
}

fn started(store: &Store, service: &Service, job: JobStatus, now: Wall) -> JobStatus {
    // A restored store may have merged the tasks of later runs.
    let used = store.tasks_of_service(service.id).map(|it| it.job_iteration);
    JobStatus {
        iteration: used.fold(job.iteration, u64::max) + 1,
        last_execution: now,
        runs: Runs { is_running: true, ..job.runs },
    }
}

/// Ends a finished run, and starts one that is due. Returns whether the slots must be reconciled again.
pub(super) fn advance(
    tx: &mut Transaction<'_>,
    state: &mut ServiceState,
    wake: &mut WakeTime,
) -> bool {
    if tx.service().runs().is_none() {
        return false;
    }
    finish_run(tx);
    rewind(tx, &mut state.schedule, wake);
    let (now, missed) = (tx.now, state.schedule.missed.take());
    let mut wake_at = |time: Wall| wake.at(now.mono + Span(time.0.saturating_sub(now.wall.0)));
    let Some(due) = tx.service().next_run() else { return false };
    if now.wall < due {
        wake_at(due);
        return false;
    }
    if job(tx).runs.is_running {
        return !std::mem::replace(&mut job(tx).runs.is_overdue, true);
    }
    let recent = Wall(now.wall.0.saturating_sub(LATE_AFTER.0));
    let runs = &mut job(tx).runs;
    if due < recent && (due..=now.wall).contains(&runs.rewound_from) {
        runs.handled_until = runs.rewound_from;
        return true;
    }
    let regular = tx.service().spec.schedule.as_ref().and_then(|it| it.next_after(recent));
    let missed = missed.unwrap_or(now.mono);
    if let Some(regular) = regular.filter(|it| now.wall < *it && now.mono < missed + CATCH_UP_DELAY)
    {
        state.schedule.missed = Some(missed);
        wake_at(regular);
        wake.at(missed + CATCH_UP_DELAY);
        return false;
    }
    job(tx).runs.handled_until = now.wall;
    let last = *job(tx);
    *job(tx) = started(tx.store, tx.service(), last, now.wall);
    true
}

/// Gives up the tasks that would keep a run from ending. An update leaves assigned tasks alone.
pub(super) fn stop_stuck_tasks(
    tx: &mut Transaction<'_>,
    state: &mut ServiceState,
    wake: &mut WakeTime,
) {
    let Some(runs) = tx.service().runs() else { return };
    for id in tx.tasks_of(tx.service().id) {
        let Some(task) = tx.task(id).filter(|it| it.is_active()) else { continue };
        let is_down = task.node.is_some_and(|it| tx.node_state(it) == NodeState::Down);
        if !task.is_assigned() && (is_down || tx.is_outdated(task)) {
            tx.set_desired(id, TaskState::Remove);
        } else if is_down
            && (task.stops_on_disconnect() || runs.is_overdue)
            && !nodes::is_awaited_job(tx, state, wake, id)
        {
            tx.set_desired(id, TaskState::Shutdown);
        }
    }
}

/// Records the result once no task of the run is left.
fn finish_run(tx: &mut Transaction<'_>) {
    let ids = tx.tasks_of(tx.service().id);
    let mut tasks: Vec<&Task> = ids.iter().filter_map(|id| tx.task(*id)).collect();
    tasks.retain(|it| jobs::is_in_current_run(it, tx.service()) && it.desired != TaskState::Remove);
    let is_unfinished = |task: &&Task| match task.status.state {
        TaskState::Complete => false,
        state => {
            task.should_run() || (task.is_assigned() && !state.is_terminal() && !tx.is_lost(task))
        }
    };
    if tx.service().awaits_schedule() || tasks.iter().any(is_unfinished) {
        return;
    }
    let slot = |it: &Task| (it.slot, it.node.filter(|_| tx.service().spec.mode.is_global()));
    let complete = tasks.iter().filter(|it| it.status.state == TaskState::Complete);
    let complete: BTreeSet<_> = complete.map(|it| slot(it)).collect();
    let has_failed = tasks.is_empty() || tasks.iter().any(|it| !complete.contains(&slot(it)));
    // The due times during the run are skipped. Those during a later outage count as missed.
    let exits = tasks.iter().filter(|it| it.status.exit_code.is_some());
    let end = exits.map(|it| it.status.timestamp).max().unwrap_or_default().min(tx.now.wall);
    let job = job(tx);
    job.runs = Runs {
        handled_until: job.runs.handled_until.max(end),
        has_failed,
        last_success: if has_failed { job.runs.last_success } else { Some(job.last_execution) },
        rewound_from: job.runs.rewound_from,
        ..Runs::default()
    };
}

/// Resumes a schedule whose last run is dated in the future.
fn rewind(tx: &mut Transaction<'_>, timers: &mut Timers, wake: &mut WakeTime) {
    let now = tx.now;
    let is_behind = job(tx).runs.handled_until.0.saturating_sub(now.wall.0) > REWIND_BEYOND.0;
    timers.behind = is_behind.then(|| timers.behind.unwrap_or(now.mono));
    match timers.behind.map(|since| since + REWIND_DELAY) {
        Some(at) if now.mono < at => wake.at(at),
        Some(_) => {
            job(tx).runs.restart_at(now.wall);
            timers.behind = None;
        }
        None => {}
    }
}

fn job<'a>(tx: &'a mut Transaction<'_>) -> &'a mut JobStatus {
    tx.service_mut().job.get_or_insert_default()
}
