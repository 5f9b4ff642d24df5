//! Follows the services of a stack until they run, complete or fail.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster;
use crate::base::escape;
use crate::cli::CliError;
use crate::cli::client::Client;
use crate::cli::client::query::Filters;
use crate::cli::output::age::parse_micros;
use crate::cli::output::{cause, task_pull};
use crate::compose::stack::Condition;
use crate::model::engine::service::Service;
use crate::model::engine::task::{PullStatus, Task};

/// A service fails if one of its slots needs more tasks than this during a deploy.
const ATTEMPTS_MAX: usize = 3;

/// A service with a longer restart delay than this default runs periodically, so it may exit.
const RESTART_DELAY_NANOS: i64 = 5_000_000_000;

/// How long a task may wait with an error, such as "no suitable node", before it fails its service.
const PENDING_TIMEOUT_MILLIS: u64 = 15_000;

/// How long a failed task may be without a successor before it fails its service.
const REPLACEMENT_TIMEOUT_MILLIS: u64 = 1_000;

/// How long new tasks must run before their service counts as converged.
const STABLE_MILLIS: u64 = 5_000;

/// The services of a stack, and their tasks that have the current spec.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub services: Vec<Service>,
    pub tasks: Vec<Task>,
    /// The tasks of earlier specs that should still run.
    outdated: Vec<Task>,
}

impl Snapshot {
    pub(super) fn fetch(client: &Client, stack: &str) -> Result<Self, CliError> {
        let label = cluster::label_filter(stack);
        let filters = Filters::default().with("label", &label);
        let outdated =
            filters.clone().with("_up-to-date", "false").with("desired-state", "running");
        Ok(Self {
            services: cluster::list(client, "/services", stack)?,
            outdated: client.get(&outdated.append_to("/tasks")?)?,
            tasks: client.get(&filters.with("_up-to-date", "true").append_to("/tasks")?)?,
        })
    }

    fn has_outdated(&self, service: &Service) -> bool {
        self.outdated.iter().any(|task| task.service_id == service.id)
    }

    /// A global service wants at least one task, and one on each node that the manager has given
    /// one. `latest` is the newest task of each slot.
    fn desired_tasks(&self, service: &Service, latest: &[&Task]) -> u64 {
        let mode = &service.spec.mode;
        let replicas = mode.replicated.as_ref().and_then(|it| it.replicas);
        let total = mode.replicated_job.as_ref().and_then(|it| it.total_completions);
        replicas.or(total).unwrap_or_else(|| {
            let outdated = self.outdated.iter().filter(|task| task.service_id == service.id);
            let is_stopped = |task: &Task| matches!(&*task.status.state, "shutdown" | "orphaned");
            let tasks = latest.iter().copied().chain(outdated).filter(|task| !is_stopped(task));
            let nodes: BTreeSet<&str> = tasks.map(|task| task.node_id.as_str()).collect();
            nodes.len().max(1) as u64
        })
    }

    /// The tasks of each slot, oldest first. For a job, those of its latest run.
    fn slots(&self, service: &Service) -> BTreeMap<(u64, &str), Vec<&Task>> {
        let run = service.job_status.as_ref().map(|job| job.job_iteration.index);
        let is_global =
            service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some();
        let mut slots: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        for task in self.tasks.iter().filter(|task| task.service_id == service.id) {
            let task_run = task.job_iteration.as_ref().map_or(0, |run| run.index);
            let is_leaving = task.desired_state == "remove"
                || (task.desired_state == "shutdown" && !has_ended(task));
            if run.is_none_or(|run| run == task_run) && !is_leaving {
                let node = if is_global { task.node_id.as_str() } else { "" };
                slots.entry((task.slot, node)).or_default().push(task);
            }
        }
        for tasks in slots.values_mut() {
            tasks.sort_by_key(|task| (!has_ended(task), parse_micros(&task.created_at)));
        }
        slots
    }
}

pub(super) fn has_ended(task: &Task) -> bool {
    has_failed(task) || matches!(task.status.state.as_str(), "complete" | "shutdown" | "orphaned")
}

fn has_failed(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "failed" | "rejected")
}

/// Whether every slot of the service has ended, and at least one with a failure.
pub(super) fn has_failed_permanently(service: &Service, snapshot: &Snapshot) -> bool {
    let slots = snapshot.slots(service);
    let latest = || slots.values().filter_map(|tasks| tasks.last().copied());
    latest().all(has_ended) && latest().any(has_failed)
}

/// The rollout progress of one service.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// This deploy has created or updated the service.
    is_written: bool,
    /// Tasks that had ended before the deploy.
    preexisting: BTreeSet<String>,
    /// The other tasks of each slot. The manager may delete them before the deploy ends.
    attempts: BTreeMap<(u64, String), BTreeSet<String>>,
    /// When each task, or the service without tasks, was first seen in a state that must not last.
    stuck_since: BTreeMap<String, u64>,
    /// When all slots were first seen ready, with the tasks that they have now.
    ready_since: Option<(u64, Vec<String>)>,
    started: bool,
    ready: bool,
    completed: bool,
    pub converged: bool,
    pub failure: Option<String>,
    /// The text of the service's progress line.
    pub summary: String,
    /// The sum of the image pulls that its tasks wait for.
    pub pull: Option<PullStatus>,
}

impl Progress {
    /// Call this before a deploy writes the service. `before` is the state at the deploy's start.
    pub(super) fn new(is_written: bool, service: Option<&Service>, before: &Snapshot) -> Self {
        let tasks =
            before.tasks.iter().filter(|it| service.is_some_and(|owner| owner.id == it.service_id));
        let preexisting =
            tasks.filter(|task| has_ended(task)).map(|task| task.id.clone()).collect();
        Self { is_written, preexisting, ..Self::default() }
    }

    pub(super) const fn satisfies(&self, condition: Condition) -> bool {
        match condition {
            Condition::Started => self.started,
            // A task with a health check stays in the state `starting` until it is healthy.
            Condition::Healthy => self.ready,
            Condition::Completed => self.completed,
        }
    }

    /// Evaluates a snapshot taken at `now`, in milliseconds.
    pub(super) fn step(&mut self, now: u64, service: &Service, snapshot: &Snapshot) {
        let slots = snapshot.slots(service);
        let latest: Vec<&Task> = slots.values().filter_map(|tasks| tasks.last().copied()).collect();
        let count =
            |state: &str| latest.iter().filter(|it| it.status.state == state).count() as u64;
        let running = count("running");
        let is_job = service.job_status.is_some();
        let policy = service.spec.task_template.restart_policy.as_ref();
        let may_exit = is_job
            || policy
                .is_some_and(|it| it.condition != "any" || it.delay > Some(RESTART_DELAY_NANOS));
        let has_exited = |tasks: &&Vec<&Task>| {
            let last_run = tasks.iter().rfind(|it| has_ended(it) || it.status.state == "running");
            may_exit && last_run.is_some_and(|task| task.status.state == "complete")
        };
        let done = slots.values().filter(has_exited).count() as u64;
        let desired = snapshot.desired_tasks(service, &latest);
        self.completed = done >= desired;
        self.ready = running + done >= desired;
        self.started = self.started || running + done + count("starting") >= desired;
        self.summary = match (is_job, done) {
            (true, _) => format!("{done}/{desired} complete"),
            (false, 0) => format!("{running}/{desired} running"),
            (false, _) => format!("{running}/{desired} running, {done} exited"),
        };
        self.pull = task_pull::combined(latest.iter().copied());
        let waiting = slots.values().find(|it| it.last().is_some_and(|it| !is_settled(it)));
        if let Some(tasks) = waiting.filter(|_| !self.ready) {
            let failed = tasks.iter().rfind(|task| !task.status.err.is_empty());
            let failed = failed.filter(|task| !self.preexisting.contains(&task.id));
            self.summary.push_str(&match (failed, tasks.last()) {
                (Some(task), _) => format!(", {}", describe(task, service)),
                (None, task) => format!(", {}", task.map_or("", |task| &task.status.state)),
            });
        }
        if self.failure.is_none() {
            self.failure = self.update_failure(service).or_else(|| {
                slots.iter().find_map(|(slot, tasks)| self.slot_failure(now, *slot, tasks, service))
            });
        }
        if desired > 0 && slots.is_empty() {
            let since = *self.stuck_since.entry(service.id.clone()).or_insert(now);
            if now - since >= PENDING_TIMEOUT_MILLIS && !snapshot.has_outdated(service) {
                self.failure.get_or_insert_with(|| "no node can run the service".to_owned());
            }
        }
        let ids: Vec<String> = latest.iter().map(|task| task.id.clone()).collect();
        let unchanged = self.ready_since.take().filter(|(_, previous)| *previous == ids);
        self.ready_since = self.ready.then(|| unchanged.unwrap_or((now, ids)));
        let update = service.update_status.as_ref().map_or("", |status| &status.state);
        // The manager has already monitored the tasks of a completed update.
        let is_verified = self.completed || update == "completed" || (!self.is_written && now == 0);
        let is_stable = self.ready_since.as_ref().is_some_and(|it| now - it.0 >= STABLE_MILLIS);
        let is_done =
            if is_job { self.completed } else { self.ready && (is_verified || is_stable) };
        self.converged = self.converged || (is_done && (self.completed || update != "updating"));
    }

    fn update_failure(&self, service: &Service) -> Option<String> {
        let status = service.update_status.as_ref()?;
        let is_rollback = self.is_written && status.state.starts_with("rollback");
        (status.state == "paused" || is_rollback).then(|| status.message.clone())
    }

    fn slot_failure(
        &mut self,
        now: u64,
        (slot, node): (u64, &str),
        tasks: &[&Task],
        service: &Service,
    ) -> Option<String> {
        let attempts = self.attempts.entry((slot, node.to_owned())).or_default();
        attempts.extend(
            tasks.iter().map(|it| it.id.clone()).filter(|it| !self.preexisting.contains(it)),
        );
        let latest = *tasks.last().filter(|_| !self.ready)?;
        if attempts.len() > ATTEMPTS_MAX {
            let failed = tasks.iter().rfind(|task| has_failed(task));
            let cause = failed.map_or("a task exited".to_owned(), |task| describe(task, service));
            return Some(format!("{cause} ({ATTEMPTS_MAX} attempts)"));
        }
        let limit = match (has_failed(latest), latest.status.err.is_empty()) {
            (true, _) => REPLACEMENT_TIMEOUT_MILLIS,
            (false, false) if !has_ended(latest) => PENDING_TIMEOUT_MILLIS,
            (false, _) => return None,
        };
        let since = *self.stuck_since.entry(latest.id.clone()).or_insert(now);
        (now - since >= limit).then(|| describe(latest, service))
    }
}

fn is_settled(task: &Task) -> bool {
    matches!(task.status.state.as_str(), "running" | "complete")
}

/// For example `task web.1 failed: exit status 1`.
pub(super) fn describe(task: &Task, service: &Service) -> String {
    let slot = if task.slot == 0 { String::new() } else { format!(".{}", task.slot) };
    let state = &task.status.state;
    let verb = if state == "failed" { "" } else { "is " };
    let error = cause::lead_with_cause(&task.status.err);
    format!("task {}{slot} {verb}{state}: {}", service.spec.name, escape::single_line(&error))
}

#[cfg(test)]
mod tests;
