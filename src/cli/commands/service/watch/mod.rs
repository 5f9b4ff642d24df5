//! Decides when a service has converged and renders its progress lines. Performs no I/O; the caller
//! supplies the time.

mod job;
mod task_errors;

use std::collections::BTreeMap;

use skep_base::escape;
use skep_model::engine::service::Service;
use skep_model::engine::task::{PullStatus, Task};
use skep_model::problem::Problem;
use skep_model::service::UpdateState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use self::task_errors::TaskErrors;
use crate::output::{cause, task_pull};
use crate::tasks::{ObservedTask, by_slot, describe, describe_reported};
use crate::text::{ellipsis, short_id};

/// Per-task lines are shown only for services with at most this many tasks.
const TASK_LINES_MAX: u64 = 20;

/// Maximum length of the error on a task's line, in characters.
const ERROR_CHARS_MAX: usize = 75;

/// How long tasks must keep running if the spec sets no monitor period.
const STABLE_MILLIS: u64 = 5_000;

/// Terminal width needed for a progress bar.
const BAR_COLUMNS: usize = 76;

const BAR_WIDTH: usize = 50;

/// The steps of a progress bar: the task states up to `running`, and Docker's `allocated`.
const STEPS: usize = 9;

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

/// The progress line of one task.
#[derive(Clone, Debug, Default)]
struct TaskLine {
    name: String,
    /// The task's state or error.
    text: String,
    /// The index of the state among the [`STEPS`]; `None` if the text is an error or blank.
    state: Option<usize>,
    /// Replaces the text on a terminal.
    pull: Option<PullStatus>,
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
    rollback: Option<String>,
    overall_line: String,
    /// For jobs: the line with the number of active tasks.
    active_line: Option<String>,
    /// Whether the job has completed.
    complete: bool,
    verify_line: Option<String>,
    task_lines: Vec<TaskLine>,
    /// The sum of the image pulls that tasks wait for.
    pull: Option<PullStatus>,
    is_rolling_back: bool,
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
            self.verify_line = Some(format!("Service {} rolled back", self.name));
            let problem = Problem::new(format!("the update of {} was rolled back", self.name));
            let command = format!("skep service ps --no-trunc {}", self.name);
            return Some(WaitOutcome::Failed(problem.mention("", command).advise(" shows why")));
        }
        Some(outcome)
    }

    fn observe(&mut self, now: u64, snapshot: &ServiceSnapshot) -> Option<WaitOutcome> {
        self.errors = self.task_errors.take_due(now, snapshot);
        self.pull = task_pull::combined(snapshot.tasks.iter().map(|task| &**task));
        if snapshot.service.spec.stopped {
            self.overall_line = format!("Service {} is stopped", self.name);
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
                    self.is_rolling_back = true;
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
                self.verify_line =
                    Some(format!("Waiting {remaining} seconds to verify that tasks are stable..."));
            }
            (false, Some(_)) => {
                self.running_since = None;
                self.verify_line = Some("Detected task failure".to_owned());
            }
            (false, None) => {}
        }
        None
    }

    fn report_rollback(&mut self, message: &str, snapshot: &ServiceSnapshot) {
        if self.rollback.is_none() && !message.is_empty() {
            self.rollback = Some(format!("rollback: {message}"));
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
        let summary =
            snapshot.service.details.of(message).prefixed(format!("service {operation} paused: "));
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
        self.verify_line =
            Some(format!("Service {name} updated: {running} running, {count} waiting"));
        let listed = waiting.iter().zip(0..TASK_LINES_MAX);
        self.outcome_messages.extend(listed.map(|(task, _)| describe(task, &snapshot.service)));
        WaitOutcome::Converged
    }

    /// Returns the new lines for standard error. They include task errors if the progress lines do
    /// not show them, which is the case with `quiet` and for a large service.
    pub(crate) fn take_messages(&mut self, quiet: bool) -> Vec<String> {
        let mut messages = std::mem::take(&mut self.errors);
        let shows_errors =
            self.task_lines.iter().any(|line| line.state.is_none() && line.text != " ");
        messages.retain(|error| (quiet || !shows_errors) && !self.outcome_messages.contains(error));
        messages.append(&mut self.outcome_messages);
        messages.iter().map(Problem::to_string).collect()
    }

    fn on_converged(&mut self) -> WaitOutcome {
        self.verify_line = Some(format!("Service {} converged", self.name));
        WaitOutcome::Converged
    }

    /// Counts running and desired tasks. The desired count is unknown until a global service has
    /// tasks.
    fn count_tasks(&mut self, snapshot: &ServiceSnapshot) -> (u64, Option<u64>) {
        let rollback_prefix = if self.is_rolling_back { "rolling back update: " } else { "" };
        let slots = current_tasks(snapshot);
        let running = slots.values().filter(|task| task.verdict.is_up()).count() as u64;
        let desired =
            match (&snapshot.service.spec.mode.replicated, &snapshot.service.spec.mode.global) {
                (Some(mode), _) => Some(mode.replicas.unwrap_or(1)),
                (None, Some(_)) if slots.is_empty() => None,
                _ => Some(slots.len() as u64),
            };
        self.overall_line = match desired {
            Some(desired) => {
                format!("overall progress: {rollback_prefix}{running} out of {desired} tasks")
            }
            None => "overall progress: waiting for new tasks".to_owned(),
        };
        self.task_lines.clear();
        let show_tasks = desired.is_some_and(|desired| desired <= TASK_LINES_MAX);
        if snapshot.service.spec.mode.replicated.is_some() && show_tasks {
            let mut tasks = slots.into_values();
            for index in 1..=desired.unwrap_or(0) {
                let line = format!("{index}/{}", desired.unwrap_or(0));
                self.task_lines.push(task_line(line, tasks.next(), snapshot));
            }
        } else if show_tasks {
            for ((_, node), task) in &slots {
                self.task_lines.push(task_line(short_id(node), Some(task), snapshot));
            }
        }
        (running, desired)
    }

    /// Renders the progress lines. Bars appear only on a terminal that is wide enough.
    #[must_use]
    pub(crate) fn lines(&self, terminal: bool, columns: usize) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.rollback.clone());
        lines.push(self.overall_line.clone());
        lines.extend(self.active_line.clone());
        if let Some(pull) = self.pull.as_ref().filter(|_| !terminal || self.task_lines.is_empty()) {
            lines.push(format!("image: {}", task_pull::format(pull, terminal)));
        }
        for TaskLine { name, text, state, pull } in &self.task_lines {
            if let Some(pull) = pull.as_ref().filter(|_| terminal) {
                lines.push(format!("{name}: {}", task_pull::format(pull, true)));
                continue;
            }
            match state {
                None if terminal || !text.is_empty() => lines.push(format!("{name}: {text}")),
                Some(state) if terminal && columns >= BAR_COLUMNS => {
                    let done = if self.is_rolling_back { STEPS - 1 - state } else { state + 1 };
                    let filled = done * 100 / STEPS / 2;
                    let (filled, empty) = ("=".repeat(filled), " ".repeat(BAR_WIDTH - filled));
                    lines.push(format!("{name}: {text:9} [{filled}>{empty}]"));
                }
                Some(_) if terminal => lines.push(format!("{name}: {text}")),
                _ => {}
            }
        }
        lines.extend(self.verify_line.as_ref().map(|verify_line| format!("verify: {verify_line}")));
        lines.extend(self.complete.then(|| "job complete".to_owned()));
        lines.iter_mut().for_each(|line| *line = escape::single_line(line).into_owned());
        if terminal {
            // A wrapped line could not be redrawn in place.
            lines.iter_mut().for_each(|line| *line = ellipsis(line, columns.max(2) - 1));
        }
        lines
    }
}

/// The current task of each slot, or of each node for a global service: of the tasks that should
/// run, the most advanced, then the newest. Ignores tasks on nodes that are down.
fn current_tasks(snapshot: &ServiceSnapshot) -> BTreeMap<(u64, &str), &ObservedTask> {
    let wanted = snapshot.tasks.iter().filter(|it| it.should_run() && !it.is_node_down);
    let slots = by_slot(&snapshot.service, wanted).into_iter();
    slots
        .filter_map(|(slot, all)| Some((slot, all.into_iter().max_by_key(|it| state_rank(it))?)))
        .collect()
}

/// The failed task of each slot that does not run, and whose last task to end has failed.
fn failed_slots(snapshot: &ServiceSnapshot) -> impl Iterator<Item = &ObservedTask> {
    let slots = by_slot(&snapshot.service, &snapshot.tasks).into_values();
    slots
        .filter(|tasks| !tasks.iter().any(|task| task.verdict.is_up()))
        .filter_map(|tasks| tasks.into_iter().rfind(|task| task.has_ended()))
        .filter(|task| task.verdict == Verdict::Failed)
}

/// The number of replicas that have only tasks which are shut down.
fn exited_replicas(snapshot: &ServiceSnapshot) -> u64 {
    let mut slots = BTreeMap::new();
    for task in snapshot.tasks.iter().filter(|task| task.slot != 0) {
        *slots.entry(task.slot).or_insert(true) &= task.desired_state == TaskState::Shutdown;
    }
    slots.into_values().map(u64::from).sum()
}

fn is_unplaced(task: &ObservedTask) -> bool {
    task.is_stalled() && !task.status.err.is_empty()
}

/// Whether some tasks cannot be placed and all others run. An update of such a service can
/// complete before the first poll.
fn is_settled(snapshot: &ServiceSnapshot) -> bool {
    let slots = current_tasks(snapshot);
    slots.values().any(|task| is_unplaced(task))
        && slots.values().all(|task| is_unplaced(task) || task.verdict.is_up())
}

fn state_rank(task: &ObservedTask) -> Option<usize> {
    let state = task.display_state();
    (!task.has_ended()).then(|| state as usize + usize::from(state > TaskState::New))
}

/// The managers replace a lost task or wait for it, and `service ps` shows which.
fn has_error(task: &ObservedTask) -> bool {
    !task.status.err.is_empty() && task.verdict != Verdict::Lost
}

/// Renders a task's line. A task that is not running yet shows its predecessor's error.
fn task_line(name: String, task: Option<&ObservedTask>, snapshot: &ServiceSnapshot) -> TaskLine {
    let Some(task) = task else {
        return TaskLine { name, text: " ".to_owned(), ..TaskLine::default() };
    };
    let pull = task.status.pull.clone();
    let error =
        if task.verdict.is_up() { task.status.err.as_str() } else { latest_error(task, snapshot) };
    if !error.is_empty() {
        let mut text = cause::lead_with_cause(error).replace('\n', " ");
        if text.chars().count() > ERROR_CHARS_MAX {
            text = text.chars().take(ERROR_CHARS_MAX - 3).collect::<String>() + "...";
        }
        return TaskLine { name, text, state: None, pull };
    }
    TaskLine { name, text: task.display_state().to_string(), state: state_rank(task), pull }
}

fn latest_error<'a>(task: &'a ObservedTask, snapshot: &'a ServiceSnapshot) -> &'a str {
    let is_in_slot = |other: &&ObservedTask| {
        other.slot == task.slot && (task.slot != 0 || other.node_id == task.node_id)
    };
    let mut slot = snapshot.tasks.iter().filter(is_in_slot).chain([task]);
    slot.rfind(|it| has_error(it)).map_or("", |it| &it.status.err)
}

#[cfg(test)]
mod tests;
