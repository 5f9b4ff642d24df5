//! Decides when a service has converged, and what its progress lines say. Performs no I/O: the caller
//! supplies the time and the result of each poll.

mod job;
mod lines;
mod slots;
mod task_errors;

use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::problem::Problem;
use skep_model::service::UpdateState;

use self::lines::{ProgressLines, TaskLine};
use self::slots::{
    current_tasks, exited_replicas, failed_slots, has_error, is_settled, is_unplaced,
};
use self::task_errors::TaskErrors;
use crate::output::task_pull;
use crate::tasks::{ObservedTask, describe, describe_reported};
use crate::text::short_id;

/// Per-task lines are shown only for services with at most this many tasks.
const TASK_LINES_MAX: u64 = 20;

/// How long tasks must keep running if the spec sets no monitor period.
const STABLE_MILLIS: u64 = 5_000;

/// The result of one poll of the cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct ServiceSnapshot {
    pub service: Service,
    /// The tasks that have the service's current spec.
    pub tasks: Vec<ObservedTask>,
    /// The task whose failure paused the update or rolled it back.
    pub failed: Option<Task>,
}

/// How the wait ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum WaitOutcome {
    Converged,
    /// The update was paused or rolled back, or tasks have failed.
    Failed(Problem),
}

/// Tracks a service's progress across polls.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    /// The time since which all tasks have been running, in milliseconds.
    running_since: Option<u64>,
    /// The time since which all replicas that do not run have been without a successor.
    exited_since: Option<u64>,
    /// Whether an update was seen in progress. Until then, `on_completed` refers to an earlier update.
    saw_update: bool,
    lines: ProgressLines,
    /// The user has asked for a rollback, so its completion is a success.
    expects_rollback: bool,
    name: String,
    task_errors: TaskErrors,
    /// Task errors since the last call of [`Self::take_messages`].
    errors: Vec<Problem>,
    /// Why the update was rolled back, or ended with tasks that do not run.
    outcome_messages: Vec<Problem>,
}

impl Watch {
    /// `name` is the service as the user named it.
    #[must_use]
    pub(crate) fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// As [`Self::new`], after the user has asked for a rollback.
    #[must_use]
    pub(crate) fn for_rollback(name: &str) -> Self {
        Self { expects_rollback: true, ..Self::new(name) }
    }

    /// The service as the user named it.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Processes one poll result. `now` is in milliseconds.
    pub(crate) fn step(&mut self, now: u64, snapshot: &ServiceSnapshot) -> Option<WaitOutcome> {
        let outcome = self.observe(now, snapshot)?;
        // Each write clears the update status, so a rollback has undone the awaited write.
        let state = snapshot.service.update_status.as_ref().map(|status| status.state);
        let was_undone = !self.expects_rollback
            && matches!(state, Some(UpdateState::RollbackStarted | UpdateState::RollbackCompleted));
        if was_undone && outcome == WaitOutcome::Converged {
            self.lines.verify = Some(format!("Service {} rolled back", self.name));
            let problem = Problem::new(format!("the update of {} was rolled back", self.name));
            let command = format!("skep service ps --no-trunc {}", self.name);
            return Some(WaitOutcome::Failed(problem.mention("", command).advise(" shows why")));
        }
        Some(outcome)
    }

    fn observe(&mut self, now: u64, snapshot: &ServiceSnapshot) -> Option<WaitOutcome> {
        self.errors = self.task_errors.take_due(now, snapshot);
        self.lines.pull = task_pull::combined(snapshot.tasks.iter().map(|task| &**task));
        if snapshot.service.spec.stopped {
            self.lines.overall = format!("Service {} is stopped", self.name);
            return Some(WaitOutcome::Converged);
        }
        let mode = &snapshot.service.spec.mode;
        if mode.replicated_job.is_some() || mode.global_job.is_some() {
            return self.step_job(snapshot);
        }
        if let Some(status) = &snapshot.service.update_status {
            match status.state {
                UpdateState::Updating => self.saw_update = true,
                UpdateState::RollbackStarted => {
                    self.saw_update = true;
                    self.lines.is_rolling_back = true;
                    self.report_rollback(&status.message, snapshot);
                }
                UpdateState::Paused => {
                    return Some(self.on_paused("update", &status.message, snapshot));
                }
                UpdateState::RollbackPaused => {
                    return Some(self.on_paused("rollback", &status.message, snapshot));
                }
                UpdateState::Completed | UpdateState::RollbackCompleted
                    if self.saw_update || is_settled(snapshot) =>
                {
                    // A rollback that keeps the old tasks completes between two polls.
                    if snapshot.failed.is_some() {
                        self.report_rollback(&status.message, snapshot);
                    }
                    return Some(self.on_completed(snapshot));
                }
                _ => {}
            }
        }
        let (running, desired) = self.count_tasks(snapshot);
        let all_running = desired.is_some_and(|desired| running >= desired);
        let exited = exited_replicas(snapshot);
        let is_final = !all_running && desired.is_some_and(|desired| running + exited >= desired);
        self.exited_since = is_final.then(|| self.exited_since.unwrap_or(now));
        if self.exited_since.is_some_and(|since| now - since >= STABLE_MILLIS) && !self.saw_update {
            let cause = format!(
                "{exited} of the tasks have exited, and the restart policy does not replace them"
            );
            let command = format!("skep service update --force {}", self.name);
            return Some(WaitOutcome::Failed(
                Problem::new(cause).mention("", command).advise(" starts them"),
            ));
        }
        self.verify(now, all_running, snapshot)
    }

    /// Converges once all tasks have run for the monitoring period.
    fn verify(
        &mut self,
        now: u64,
        all_running: bool,
        snapshot: &ServiceSnapshot,
    ) -> Option<WaitOutcome> {
        let monitor =
            snapshot.service.spec.update_config.as_ref().and_then(|it| it.monitor).unwrap_or(0);
        let stable = match u64::try_from(monitor / 1_000_000) {
            Ok(0) | Err(_) => STABLE_MILLIS,
            Ok(millis) => millis,
        };
        match (all_running, self.running_since) {
            (true, Some(since)) if now.saturating_sub(since) >= stable => {
                return Some(self.on_converged());
            }
            (true, since) => {
                let since = *self.running_since.insert(since.unwrap_or(now));
                let remaining = (stable - now.saturating_sub(since).min(stable)) / 1_000 + 1;
                let remaining = remaining.min(stable.div_ceil(1_000));
                self.lines.verify =
                    Some(format!("Waiting {remaining} seconds to verify that tasks are stable..."));
            }
            (false, Some(_)) => {
                self.running_since = None;
                self.lines.verify = Some("Detected task failure".to_owned());
            }
            (false, None) => {}
        }
        None
    }

    fn report_rollback(&mut self, message: &str, snapshot: &ServiceSnapshot) {
        if self.lines.rollback.is_none() && !message.is_empty() {
            self.lines.rollback = Some(message.to_owned());
            self.outcome_messages.extend(
                snapshot.failed.iter().map(|task| describe_reported(task, &snapshot.service)),
            );
        }
    }

    fn on_paused(
        &mut self,
        operation: &str,
        message: &str,
        snapshot: &ServiceSnapshot,
    ) -> WaitOutcome {
        let mut with_error = snapshot.tasks.iter().filter(|task| has_error(task));
        let failure = match &snapshot.failed {
            Some(task) => Some(describe_reported(task, &snapshot.service)),
            None => with_error.next_back().map(|task| describe(task, &snapshot.service)),
        };
        self.errors.retain(|error| Some(error) != failure.as_ref());
        let summary = Problem::new(format!("service {operation} paused: {message}"));
        WaitOutcome::Failed(Problem::join([summary].into_iter().chain(failure), "\n"))
    }

    /// The manager completes an update without the slots that cannot be placed.
    fn on_completed(&mut self, snapshot: &ServiceSnapshot) -> WaitOutcome {
        let (running, _) = self.count_tasks(snapshot);
        // With the failure action `continue`, or below the failure ratio, failures do not stop it.
        if let Some(task) = failed_slots(snapshot).next() {
            let failure = describe(task, &snapshot.service);
            self.errors.retain(|error| *error != failure);
            let summary = Problem::new(format!("{} was updated, but its tasks fail", self.name));
            return WaitOutcome::Failed(Problem::join([summary, failure], "\n"));
        }
        let waiting: Vec<&ObservedTask> =
            current_tasks(snapshot).into_values().filter(|it| is_unplaced(it)).collect();
        if waiting.is_empty() {
            return self.on_converged();
        }
        let (name, count) = (&self.name, waiting.len());
        self.lines.verify =
            Some(format!("Service {name} updated: {running} running, {count} waiting"));
        let listed = waiting.iter().zip(0..TASK_LINES_MAX);
        self.outcome_messages.extend(listed.map(|(task, _)| describe(task, &snapshot.service)));
        WaitOutcome::Converged
    }

    /// Returns the new lines for standard error. They include task errors if the progress lines do
    /// not show them, which is the case with `quiet` and for a large service.
    pub(crate) fn take_messages(&mut self, quiet: bool) -> Vec<String> {
        let mut messages = std::mem::take(&mut self.errors);
        let shows_errors = self.lines.shows_task_errors();
        messages.retain(|error| (quiet || !shows_errors) && !self.outcome_messages.contains(error));
        messages.append(&mut self.outcome_messages);
        messages.iter().map(Problem::to_string).collect()
    }

    fn on_converged(&mut self) -> WaitOutcome {
        self.lines.verify = Some(format!("Service {} converged", self.name));
        WaitOutcome::Converged
    }

    /// Counts running and desired tasks. The desired count is unknown until a global service has
    /// tasks.
    fn count_tasks(&mut self, snapshot: &ServiceSnapshot) -> (u64, Option<u64>) {
        let rollback_prefix = if self.lines.is_rolling_back { "rolling back update: " } else { "" };
        let slots = current_tasks(snapshot);
        let running = slots.values().filter(|task| task.verdict.is_up()).count() as u64;
        let desired =
            match (&snapshot.service.spec.mode.replicated, &snapshot.service.spec.mode.global) {
                (Some(mode), _) => Some(mode.replicas.unwrap_or(1)),
                (None, Some(_)) if slots.is_empty() => None,
                _ => Some(slots.len() as u64),
            };
        self.lines.overall = match desired {
            Some(desired) => {
                format!("overall progress: {rollback_prefix}{running} out of {desired} tasks")
            }
            None => "overall progress: waiting for new tasks".to_owned(),
        };
        self.lines.tasks.clear();
        let show_tasks = desired.is_some_and(|desired| desired <= TASK_LINES_MAX);
        if snapshot.service.spec.mode.replicated.is_some() && show_tasks {
            let mut tasks = slots.into_values();
            for index in 1..=desired.unwrap_or(0) {
                let line = format!("{index}/{}", desired.unwrap_or(0));
                self.lines.tasks.push(TaskLine::new(line, tasks.next(), snapshot));
            }
        } else if show_tasks {
            for ((_, node), task) in &slots {
                self.lines.tasks.push(TaskLine::new(short_id(node), Some(task), snapshot));
            }
        }
        (running, desired)
    }

    /// Renders the progress lines.
    #[must_use]
    pub(crate) fn lines(&self, terminal: bool, columns: usize) -> Vec<String> {
        self.lines.render(terminal, columns)
    }
}

#[cfg(test)]
mod tests;
