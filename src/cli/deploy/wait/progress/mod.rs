//! Follows the services of a stack until they run, complete or fail.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::dependency::Condition;
use skep_model::engine::service::Service;
use skep_model::engine::task::{PullStatus, Task};
use skep_model::problem::Problem;
use skep_model::service::UpdateState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use super::snapshot::{Snapshot, is_periodic};
use crate::deploy::options::Goal;
use crate::output::age::{now_micros, parse_micros};
use crate::output::{schedule, task_pull};
use crate::tasks::{ObservedTask, describe, describe_reported, explain};

/// A service fails if one of its slots needs more tasks than this during a deploy.
const ATTEMPTS_MAX: usize = 3;

/// How long a task may wait with an error, such as "no suitable node", before it fails its service.
const PENDING_TIMEOUT_MILLIS: u64 = 15_000;

/// How long a deploy waits for an automatic failover.
const FAILOVER_TIMEOUT_MILLIS: u64 = 300_000;

/// How long a failed task may be without a successor before it fails its service.
const REPLACEMENT_TIMEOUT_MILLIS: u64 = 1_000;

/// How long new tasks must run before their service counts as converged.
const STABLE_MILLIS: u64 = 5_000;

/// The same for a lower goal, unless a task has just failed. It detects a program that exits at once.
const STARTED_MILLIS: u64 = 300;

/// A task that started this shortly before the deploy, after a failed one, may be in a crash loop.
const RECENT_START_MICROS: i64 = 10_000_000;

/// The rollout progress of one service.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    goal: Goal,
    /// A task has failed during the deploy or just before it.
    has_crashed: bool,
    /// A task runs although its health check fails.
    pub is_unhealthy: bool,
    /// A task that should become healthy has exited for good.
    has_exited: bool,
    /// This deploy has created or updated the service.
    is_written: bool,
    /// Tasks that had ended before the deploy.
    preexisting: BTreeSet<String>,
    /// All tasks from before the deploy.
    earlier: BTreeSet<String>,
    /// The program of a new task has run, so it may have changed data.
    pub has_run: bool,
    /// The tasks of each slot that are not `preexisting`. The manager may delete them before the deploy ends.
    attempts: BTreeMap<(u64, String), BTreeSet<String>>,
    /// When each task, slot or service without tasks was first seen in a state that must not last.
    stuck_since: BTreeMap<String, u64>,
    /// When a failover of the service's data was first seen pending.
    failover_since: Option<u64>,
    /// When all slots were first seen ready, with the tasks that they have now.
    ready_since: Option<(u64, Vec<String>)>,
    started: bool,
    ready: bool,
    completed: bool,
    pub converged: bool,
    pub failure: Option<Problem>,
    /// The text of the service's progress line.
    pub summary: String,
    /// The error of its last task that has failed or cannot start.
    pub obstacle: Option<Problem>,
    is_job: bool,
    is_scheduled: bool,
    /// The sum of the image pulls that its tasks wait for.
    pub pull: Option<PullStatus>,
}

impl Progress {
    /// Call this before a deploy writes the service. `before` is the state at the deploy's start.
    pub(crate) fn new(
        goal: Goal,
        is_written: bool,
        service: Option<&Service>,
        before: &Snapshot,
    ) -> Self {
        let tasks = before
            .tasks
            .iter()
            .filter(|task| service.is_some_and(|owner| owner.id == task.service_id));
        let earlier = tasks.clone().map(|task| task.id.clone()).collect();
        let preexisting =
            tasks.filter(|task| task.has_ended()).map(|task| task.id.clone()).collect();
        let is_restarting = |tasks: &Vec<&ObservedTask>| match tasks.as_slice() {
            [.., previous, last] if !last.has_ended() => {
                previous.verdict == Verdict::Failed
                    && (!last.not_before.is_empty()
                        || parse_micros(&last.status.timestamp)
                            > Some(now_micros() - RECENT_START_MICROS))
            }
            tasks => tasks.last().is_some_and(|it| it.verdict == Verdict::Failed),
        };
        let has_crashed = service
            .is_some_and(|it| !it.spec.stopped && before.slots(it).values().any(is_restarting));
        Self { goal, has_crashed, is_written, preexisting, earlier, ..Self::default() }
    }

    pub(crate) const fn satisfies(&self, condition: Condition) -> bool {
        match condition {
            Condition::Started => self.started,
            // A task with a health check stays in the state `starting` until the first verdict.
            Condition::Healthy => self.ready && self.health_problem().is_none(),
            Condition::Completed => self.completed,
        }
    }

    /// Why the service does not become healthy, as a predicate.
    pub(crate) const fn health_problem(&self) -> Option<&'static str> {
        match (self.is_unhealthy, self.has_exited) {
            (true, _) => Some("is unhealthy"),
            (false, true) => Some("has exited"),
            (false, false) => None,
        }
    }

    /// The state of a converged service, unless it simply runs.
    pub(crate) const fn outcome(&self) -> Option<&'static str> {
        match (self.is_scheduled, self.completed, self.is_job) {
            (true, ..) => Some("Scheduled"),
            (_, true, true) => Some("Completed"),
            (_, true, false) => Some("Exited"),
            _ => None,
        }
    }

    /// The state of a service that has started, but has not converged.
    pub(crate) const fn awaited(&self) -> &'static str {
        match (self.is_job, self.goal, self.ready) {
            (true, ..) => "Running",
            (_, Goal::Healthy, false) => "Waiting for its health check",
            _ => "Starting",
        }
    }

    fn check_health(&mut self, service: &Service, latest: &[&ObservedTask], has_exited: bool) {
        let container = service.spec.task_template.container_spec.iter();
        let mut tests = container.flat_map(|it| &it.healthcheck).filter_map(|it| it.test.first());
        let has_check = tests.any(|it| it != "NONE");
        // The check may be the image's, and Compose accepts no dependency that has exited.
        self.has_exited =
            has_exited && !is_periodic(service) && (has_check || service.spec.kind().is_compose());
        self.is_unhealthy = latest.iter().any(|task| task.verdict == Verdict::Unhealthy);
        if self.is_unhealthy {
            self.summary.push_str(", unhealthy");
            if matches!(self.goal, Goal::Healthy | Goal::Stable) {
                self.failure.get_or_insert_with(|| "its health check fails".into());
            }
        } else if self.has_exited && has_check && self.goal == Goal::Healthy {
            self.failure.get_or_insert_with(|| "it has a health check, but has exited".into());
        }
    }

    /// Evaluates a snapshot taken at `now`, in milliseconds.
    pub(crate) fn step(&mut self, now: u64, service: &Service, snapshot: &Snapshot) {
        if let Some(text) = schedule::describe(service) {
            self.is_scheduled = true;
            // The text counts down, and each change would be printed.
            if !self.converged {
                (self.started, self.ready, self.converged, self.summary) = (true, true, true, text);
            }
            return;
        }
        let slots = snapshot.slots(service);
        let latest: Vec<&ObservedTask> =
            slots.values().filter_map(|tasks| tasks.last().copied()).collect();
        let count = |matches: fn(Verdict) -> bool| {
            latest.iter().filter(|it| matches(it.verdict)).count() as u64
        };
        let mut new_tasks = slots.values().flatten().filter(|it| !self.earlier.contains(&it.id));
        self.has_run |= new_tasks.any(|it| it.verdict.has_process() || it.exit_code().is_some());
        let running = count(Verdict::is_up);
        let is_job = service.job_status.is_some();
        let policy = service.spec.task_template.restart_policy.as_ref();
        let may_exit =
            is_job || is_periodic(service) || policy.is_some_and(|it| it.condition != "any");
        let has_exited = |tasks: &&Vec<&ObservedTask>| {
            let last_run = tasks.iter().rfind(|it| it.has_ended() || it.verdict.is_up());
            may_exit && last_run.is_some_and(|task| task.verdict == Verdict::Completed)
        };
        let done = slots.values().filter(has_exited).count() as u64;
        let desired = snapshot.desired_tasks(service, &latest);
        self.completed = done >= desired;
        self.ready = running + done >= desired;
        let has_started = done + count(Verdict::has_process) >= desired;
        // A program may fail between two polls.
        self.started |= has_started
            || (service.spec.kind().is_compose()
                && desired == 1
                && slots.values().flatten().any(|it| {
                    it.status.state == TaskState::Failed && !self.preexisting.contains(&it.id)
                }));
        // `up -d` does not wait for health checks.
        let is_started = self.goal == Goal::Started && has_started;
        let running = if is_started { count(Verdict::has_process) } else { running };
        (self.is_job, self.obstacle) = (is_job, None);
        self.summary = match (is_job, done) {
            (true, _) => format!("{done}/{desired} complete"),
            (false, 0) => format!("{running}/{desired} running"),
            (false, _) => format!("{running}/{desired} running, {done} exited"),
        };
        self.check_health(service, &latest, done > 0 && !is_job);
        self.pull = task_pull::combined(latest.iter().map(|task| &***task));
        let waiting = slots.values().find(|slot| {
            slot.last()
                .is_some_and(|task| !task.verdict.is_up() && task.verdict != Verdict::Completed)
        });
        if let Some(tasks) = waiting.filter(|_| !self.ready && !is_started) {
            self.describe_waiting_slot(tasks, service);
        }
        self.await_failover(now, service, snapshot);
        if self.failure.is_none() {
            self.failure = self.update_failure(service).or_else(|| {
                slots.iter().find_map(|(slot, tasks)| self.slot_failure(now, *slot, tasks, service))
            });
        }
        if desired > 0 && slots.is_empty() {
            let since = *self.stuck_since.entry(service.id.clone()).or_insert(now);
            if now - since >= PENDING_TIMEOUT_MILLIS && self.failure.is_none() {
                self.failure = explain_missing_tasks(service, snapshot);
            }
        }
        let is_up = if self.goal == Goal::Started { has_started } else { self.ready };
        let ids: Vec<String> = latest.iter().map(|task| task.id.clone()).collect();
        let unchanged = self.ready_since.take().filter(|(_, previous)| *previous == ids);
        self.ready_since = is_up.then(|| unchanged.unwrap_or((now, ids)));
        self.has_crashed |= self.attempts.values().any(|tasks| tasks.len() > 1);
        self.update_convergence(now, service);
    }

    /// Restarts the timeouts while the service's data fails over, because that needs no command.
    fn await_failover(&mut self, now: u64, service: &Service, snapshot: &Snapshot) {
        if let Some(standby) = snapshot.failover_of(service)
            && now - *self.failover_since.get_or_insert(now) < FAILOVER_TIMEOUT_MILLIS
        {
            self.stuck_since.clear();
            self.attempts.clear();
            let (from, to) = (&standby.holder_name, &standby.node_name);
            let problem = Problem::new(format!("waiting for the failover from {from} to {to}"));
            (self.summary, self.obstacle) = (problem.to_string(), Some(problem));
        }
    }

    fn describe_waiting_slot(&mut self, tasks: &[&ObservedTask], service: &Service) {
        let failed = tasks.iter().rfind(|task| !task.status.err.is_empty());
        let failed = failed.filter(|task| !self.preexisting.contains(&task.id));
        self.obstacle = failed.map(|task| explain(task));
        self.summary.push_str(&match (failed, tasks.last()) {
            (Some(task), _) => format!(", {}", describe(task, service)),
            (None, task) => format!(", {}", task.map_or("", |task| task.display_state().as_str())),
        });
    }

    fn update_convergence(&mut self, now: u64, service: &Service) {
        let update = service.update_status.as_ref().map(|status| status.state);
        let up_for = self.ready_since.as_ref().map(|it| now - it.0);
        if self.goal == Goal::Stable {
            // The manager has already monitored the tasks of a completed update.
            let is_verified =
                update == Some(UpdateState::Completed) || (!self.is_written && now == 0);
            let is_stable = up_for >= Some(if is_verified { 0 } else { STABLE_MILLIS });
            self.converged |= self.completed
                || (service.job_status.is_none()
                    && is_stable
                    && update != Some(UpdateState::Updating));
            return;
        }
        let needed = match (self.has_crashed, self.is_written) {
            (true, _) => STABLE_MILLIS,
            (false, true) => STARTED_MILLIS,
            (false, false) => 0,
        };
        let may_roll_back = update == Some(UpdateState::Updating)
            && service.spec.update_config.iter().any(|it| it.failure_action == "rollback");
        let must_complete = service.job_status.is_some();
        self.converged =
            self.completed || (up_for >= Some(needed) && !may_roll_back && !must_complete);
    }

    pub(crate) fn update_failure(&self, service: &Service) -> Option<Problem> {
        let status = service.update_status.as_ref()?;
        let is_rollback = self.is_written && status.state >= UpdateState::RollbackStarted;
        (status.state == UpdateState::Paused || is_rollback).then(|| Problem::new(&status.message))
    }

    fn slot_failure(
        &mut self,
        now: u64,
        (slot, node): (u64, &str),
        tasks: &[&ObservedTask],
        service: &Service,
    ) -> Option<Problem> {
        let attempts = self.attempts.entry((slot, node.to_owned())).or_default();
        attempts.extend(
            tasks.iter().map(|it| it.id.clone()).filter(|it| !self.preexisting.contains(it)),
        );
        let latest = *tasks.last().filter(|_| !self.ready)?;
        let since = match attempts.len() {
            ..=1 => now,
            _ => *self.stuck_since.entry(format!("{slot}.{node}")).or_insert(now),
        };
        // With Compose's short restart delay, a program that waits for its database fails more
        // often, so time counts instead of attempts.
        let (is_looping, count) = match service.spec.kind().is_compose() {
            true => {
                let is_down = !latest.verdict.has_started() && latest.status.pull.is_none();
                let count = attempts.len().saturating_sub(1);
                (is_down && now - since >= PENDING_TIMEOUT_MILLIS, count)
            }
            false => (attempts.len() > ATTEMPTS_MAX, ATTEMPTS_MAX),
        };
        if is_looping && !latest.has_ended() && !latest.status.err.is_empty() {
            return Some(describe_failure(latest, service));
        }
        if is_looping {
            let failed = tasks.iter().rfind(|task| task.verdict == Verdict::Failed);
            let cause = failed
                .map_or_else(|| "a task exited".into(), |task| describe_failure(task, service));
            return Some(cause.suffixed(&format!(" ({count} attempts)")));
        }
        let limit = match (latest.verdict == Verdict::Failed, latest.status.err.is_empty()) {
            (true, _) => REPLACEMENT_TIMEOUT_MILLIS,
            (false, false) if !latest.has_ended() => PENDING_TIMEOUT_MILLIS,
            (false, _) if is_interrupted_job(latest, service) => REPLACEMENT_TIMEOUT_MILLIS,
            (false, _) => return None,
        };
        let since = *self.stuck_since.entry(latest.id.clone()).or_insert(now);
        (now - since >= limit).then(|| describe_failure(latest, service))
    }
}

fn describe_failure(task: &ObservedTask, service: &Service) -> Problem {
    explain_if_single(task, service).unwrap_or_else(|| describe(task, service))
}

/// The bare error of a Compose service's only container, which needs no name.
fn explain_if_single(task: &Task, service: &Service) -> Option<Problem> {
    let is_single = service.spec.kind().is_compose() && service.spec.mode.count() == Some(1);
    (is_single && !task.status.err.is_empty()).then(|| explain(task))
}

/// Why a service has no task of its current spec. `None` if its update may only be slow.
fn explain_missing_tasks(service: &Service, snapshot: &Snapshot) -> Option<Problem> {
    if !snapshot.has_outdated(service) {
        return Some("no node can run the service".into());
    }
    let mut outdated = snapshot.outdated.iter().filter(|task| task.service_id == service.id);
    let task = outdated.find(|task| !task.status.err.is_empty())?;
    Some(explain_if_single(task, service).unwrap_or_else(|| describe_reported(task, service)))
}

/// Whether a stop, a drain or the removal of its node has ended a job that is not rescheduled.
fn is_interrupted_job(task: &ObservedTask, service: &Service) -> bool {
    service.spec.kind().is_compose()
        && service.spec.mode.replicated_job.is_some()
        && task.verdict == Verdict::Stopped
}

#[cfg(test)]
mod tests;
