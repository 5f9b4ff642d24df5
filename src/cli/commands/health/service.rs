//! The health of a service, from its status and the history of its slots.

use skep_model::engine::service::Service;
use skep_model::label;
use skep_model::service::UpdateState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use super::task::RatedTask;
use super::{Health, Level, MINUTE, crash_loop, is_within, sentences, time_until};
use crate::deploy::wait::snapshot::is_periodic;
use crate::output::age;
use crate::tasks::rollback_cause;

/// How long a failed task marks its service, even if its replacement runs.
const RECENT_FAILURE: i64 = MINUTE;

/// How long a failed update marks its service. It outlasts the interval of a periodic check.
const RECENT_ROLLBACK: i64 = 15 * MINUTE;

/// How long a task may wait for the ports or volumes of its predecessor during an update, and how
/// long a stopped task may lack a successor.
const HANDOVER_GRACE: i64 = MINUTE;

/// What is wrong with a slot, in the order of increasing importance.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// Its task runs again after a recent failure.
    Restarted,
    /// Its task has failed or stopped, and no successor runs.
    Ended,
    CrashLoop,
    /// Its task is unhealthy or lost, or cannot start.
    Blocked,
}

/// `tasks` are those of the service, newest first.
pub(crate) fn rate(service: &Service, tasks: &[RatedTask<'_>], now: i64) -> Health {
    match rate_state(service, tasks, now) {
        health if health.is_problem() => health,
        health => rate_compose_update(service, tasks, now).unwrap_or(health),
    }
}

/// Rates a service that `compose update` has left unfinished, or just rolled back.
fn rate_compose_update(service: &Service, tasks: &[RatedTask<'_>], now: i64) -> Option<Health> {
    let project = label::STACK.get(&service.spec.labels)?;
    if service.has_unfinished_update {
        let reason = format!("'skep compose -p {project} update' repairs it or lists the choices");
        return Some(Health::new(Level::Warn, "Update unfinished", &reason));
    }
    let image = &service.spec.deployment.failed_image.as_ref()?.image;
    let failed = tasks.iter().find(|RatedTask { task, is_current, .. }| {
        !is_current
            && task.spec.container_spec.iter().any(|container| container.image == *image)
            && is_within(RECENT_ROLLBACK, &task.status.timestamp, now)
    });
    failed.map(|_| Health::new(Level::Warn, "Update failed", &format!("{image} did not work")))
}

fn rate_state(service: &Service, tasks: &[RatedTask<'_>], now: i64) -> Health {
    if let Some(health) = rate_without_tasks(service, now) {
        return health;
    }
    let (fault, cause) = worst_fault(service, tasks, now).unzip();
    let cause = cause.unwrap_or_default();
    if let Some(health) = rate_update(service, tasks, &cause, now) {
        return health;
    }
    let status = service.service_status.clone().unwrap_or_default();
    let (level, label) = match fault {
        Some(Fault::CrashLoop) => (Level::Bad, "Crash loop"),
        Some(Fault::Restarted) => (Level::Warn, "Restarted"),
        Some(_) if status.running_tasks > 0 => (Level::Warn, "Degraded"),
        Some(Fault::Ended) if is_job(service) => (Level::Bad, "Failed"),
        Some(_) => (Level::Bad, "Down"),
        None if status.running_tasks < status.desired_tasks => {
            return rate_missing_tasks(service, tasks);
        }
        None if status.desired_tasks > 0 => (Level::Ok, "Running"),
        None => (Level::Idle, if is_job(service) { "Complete" } else { "No tasks" }),
    };
    Health::new(level, label, &cause)
}

/// Rates a service that has warnings, is stopped, or is a job whose tasks no longer matter.
fn rate_without_tasks(service: &Service, now: i64) -> Option<Health> {
    let status = service.service_status.clone().unwrap_or_default();
    let mut reason = sentences(&mut service.warnings.iter());
    let runs = service.runs().filter(|_| !service.spec.stopped);
    let waiting = runs.filter(|runs| !runs.running);
    if let Some(runs) = waiting {
        reason += &match runs.next.as_deref().and_then(|next| time_until(next, now)) {
            Some(delay) => format!(" Next run in {delay}"),
            None => " The next run is due".to_owned(),
        };
        if let Some(time) = &runs.last_success {
            reason += &format!(", last success {}", age::ago(time, now).to_lowercase());
        }
    }
    let (level, label) = if !service.warnings.is_empty() {
        (Level::Bad, if runs.is_some_and(|runs| runs.failed) { "Failed" } else { "Blocked" })
    } else if waiting.is_some() {
        (Level::Idle, "Scheduled")
    } else if service.spec.stopped && status.running_tasks > 0 {
        (Level::Busy, "Stopping")
    } else if service.spec.stopped {
        (Level::Idle, "Stopped")
    } else if service.spec.mode.replicated_job.is_some() && status.desired_tasks == 0 {
        (Level::Idle, "Complete")
    } else if service.spec.kind().is_one_off() && status.running_tasks == 0 {
        // `compose run` reports the result to its user.
        (Level::Idle, "One-off")
    } else {
        return None;
    };
    Some(Health::new(level, label, reason.trim_start()))
}

/// Rates an update that is in progress, paused or just rolled back. `cause` describes the worst fault.
fn rate_update(
    service: &Service,
    tasks: &[RatedTask<'_>],
    cause: &str,
    now: i64,
) -> Option<Health> {
    let update = service.update_status.as_ref()?;
    let describe = |id: &str| Some(tasks.iter().find(|rated| rated.task.id == id)?.describe(now));
    let level = if cause.is_empty() { Level::Busy } else { Level::Warn };
    let paused = |label| {
        let failure = service.failed_task().and_then(describe);
        Health::new(Level::Bad, label, failure.as_ref().unwrap_or(&update.message))
    };
    match update.state {
        UpdateState::Updating => Some(Health::new(level, "Updating", cause)),
        UpdateState::RollbackStarted => Some(Health::new(level, "Rolling back", cause)),
        UpdateState::Paused => Some(paused("Update paused")),
        UpdateState::RollbackPaused => Some(paused("Rollback paused")),
        _ if cause.is_empty()
            && is_within(RECENT_ROLLBACK, update.completed_at.as_deref()?, now) =>
        {
            let tasks: Vec<_> = tasks.iter().map(|rated| rated.task).collect();
            let failure = describe(&rollback_cause(service, &tasks)?.id)?;
            Some(Health::new(Level::Warn, "Rolled back", &failure))
        }
        _ => None,
    }
}

/// Rates a service that has no fault, but runs fewer tasks than it desires.
fn rate_missing_tasks(service: &Service, tasks: &[RatedTask<'_>]) -> Health {
    let current =
        |level| tasks.iter().find(|rated| rated.is_current && rated.health.level == level);
    let has_exited = tasks.iter().any(|rated| rated.verdict == Verdict::Completed);
    match (current(Level::Busy), current(Level::Idle)) {
        (None, Some(task)) if task.verdict == Verdict::Stopped => task.health.clone(),
        (None, Some(next)) => Health::new(Level::Idle, "Scheduled", &next.health.reason),
        (None, None) if has_exited && !is_job(service) => {
            Health::new(Level::Idle, "Exited", "The restart policy does not replace the task.")
        }
        _ => Health::new(Level::Busy, "Starting", ""),
    }
}

fn worst_fault(service: &Service, tasks: &[RatedTask<'_>], now: i64) -> Option<(Fault, String)> {
    let run = service.job_status.as_ref().map(|job| &job.job_iteration);
    let mut slots: Vec<Vec<&RatedTask<'_>>> = Vec::new();
    for rated in tasks {
        if rated.task.desired_state == TaskState::Remove || rated.task.job_iteration.as_ref() != run
        {
            continue;
        }
        match slots.iter_mut().find(|slot| slot[0].slot == rated.slot) {
            Some(slot) => slot.push(rated),
            None => slots.push(vec![rated]),
        }
    }
    slots.iter().filter_map(|slot| slot_fault(service, slot, now)).max_by_key(|(fault, _)| *fault)
}

fn slot_fault(service: &Service, slot: &[&RatedTask<'_>], now: i64) -> Option<(Fault, String)> {
    let may_exit = is_job(service) || is_periodic(service);
    let Some(current) = slot.iter().find(|rated| rated.is_current) else {
        // The manager has not acted on this exit yet.
        if slot[0].task.desired_state == TaskState::Running
            && crash_loop::is_looping(slot[0], &slot[1..], may_exit, now)
        {
            return Some((Fault::CrashLoop, slot[0].describe(now)));
        }
        return lacks_successor(service, slot[0], now)
            .then(|| (Fault::Ended, slot[0].describe(now)));
    };
    let status = &current.task.status;
    let is_handover = !current.verdict.is_up()
        && is_within(HANDOVER_GRACE, &status.timestamp, now)
        && service.update_status.iter().any(|update| {
            matches!(update.state, UpdateState::Updating | UpdateState::RollbackStarted)
        });
    if current.verdict == Verdict::Stopped {
        return None;
    } else if current.health.is_problem() && !is_handover {
        return Some((Fault::Blocked, current.describe(now)));
    }
    // An update may have fixed the failures of another spec.
    let mut history = slot.to_vec();
    history.retain(|rated| !rated.is_current && rated.task.spec == current.task.spec);
    let last = history.first()?;
    let fault = if crash_loop::is_looping(current, &history, may_exit, now) {
        Fault::CrashLoop
    } else if last.verdict == Verdict::Failed && !current.verdict.is_up() {
        Fault::Ended
    } else if last.verdict == Verdict::Failed
        && is_within(RECENT_FAILURE, &last.task.status.timestamp, now)
    {
        Fault::Restarted
    } else {
        return None;
    };
    let next = &current.health.reason;
    let separator = if next.is_empty() { "" } else { "; " };
    Some((fault, format!("{}{separator}{next}", last.describe(now))))
}

/// Whether it is a fault that `last` is the last task of its slot.
fn lacks_successor(service: &Service, last: &RatedTask<'_>, now: i64) -> bool {
    let status = &last.task.status;
    if service.spec.mode.is_global() {
        // A global service keeps the history of nodes on which it no longer runs.
        return status.state == TaskState::Failed
            || (is_job(service) && last.verdict == Verdict::Failed);
    }
    let is_short =
        service.service_status.iter().any(|count| count.running_tasks < count.desired_tasks);
    let is_overdue =
        status.state != TaskState::Complete && !is_within(HANDOVER_GRACE, &status.timestamp, now);
    is_short && (last.verdict == Verdict::Failed || is_overdue)
}

const fn is_job(service: &Service) -> bool {
    service.job_status.is_some()
}
