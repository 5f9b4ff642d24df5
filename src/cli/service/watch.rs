//! Decides when a service has converged and renders its progress lines. Performs no I/O; the caller
//! supplies the time.

mod job;
mod notices;

use std::collections::{BTreeMap, BTreeSet};

use self::notices::{Notices, describe};
use crate::base::escape;
use crate::cli::age::micros;
use crate::cli::cause;
use crate::cli::query::{ellipsis, short};
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// Per-task lines are shown only for services with at most this many tasks.
const TASK_LINES_MAX: u64 = 20;

/// Maximum length of the error on a task's line, in characters.
const ERROR_CHARS_MAX: usize = 75;

/// How long tasks must keep running if the spec sets no monitor period.
const STABLE_MILLIS: u64 = 5_000;

/// Terminal width needed for a progress bar.
const BAR_COLUMNS: usize = 76;

const BAR: usize = 50;

/// Task states up to `running`, in order.
const STATES: [&str; 9] = [
    "new",
    "allocated",
    "pending",
    "assigned",
    "accepted",
    "preparing",
    "ready",
    "starting",
    "running",
];

/// The result of one poll of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    pub service: Service,
    /// The tasks that have the service's current spec.
    pub tasks: Vec<Task>,
    pub nodes: Vec<Node>,
    /// The task whose failure paused the update or rolled it back.
    pub failed: Option<Task>,
}

/// How the wait ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    Converged,
    /// The update or rollback was paused.
    Failed(String),
}

/// Tracks a service's progress across polls.
#[derive(Clone, Debug, Default)]
pub struct Watch {
    /// The time since which all tasks have been running, in milliseconds.
    running_since: Option<u64>,
    /// Whether an update was seen in progress. Until then, `completed` refers to an earlier update.
    updating: bool,
    rollback: Option<String>,
    overall: String,
    /// For jobs: the line with the number of active tasks.
    active: Option<String>,
    /// Whether the job has completed.
    complete: bool,
    verify: Option<String>,
    tasks: Vec<(String, String, Option<usize>)>,
    undo: bool,
    name: String,
    notices: Notices,
    /// Task errors since the last call of [`Self::take_messages`].
    errors: Vec<String>,
    /// Why the update was rolled back, or ended with tasks that do not run.
    outcome: Vec<String>,
}

impl Watch {
    /// `name` is the service as the user named it.
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self { name: name.to_owned(), ..Self::default() }
    }

    /// Processes one poll result. `now` is in milliseconds.
    pub fn step(&mut self, now: u64, seen: &Seen) -> Option<End> {
        self.errors = self.notices.due(now, seen);
        let mode = &seen.service.spec.mode;
        if mode.replicated_job.is_some() || mode.global_job.is_some() {
            return self.step_job(seen);
        }
        if let Some(status) = &seen.service.update_status {
            match status.state.as_str() {
                "updating" => self.updating = true,
                "rollback_started" => {
                    self.updating = true;
                    self.undo = true;
                    if self.rollback.is_none() && !status.message.is_empty() {
                        self.rollback = Some(format!("rollback: {}", status.message));
                        self.outcome.extend(seen.failed.iter().map(|task| describe(task, seen)));
                    }
                }
                "paused" => return Some(self.paused("update", &status.message, seen)),
                "rollback_paused" => return Some(self.paused("rollback", &status.message, seen)),
                "completed" | "rollback_completed" if self.updating || is_settled(seen) => {
                    return Some(self.completed(seen));
                }
                _ => {}
            }
        }
        let (running, wanted) = self.count(seen);
        let all = wanted.is_some_and(|wanted| running >= wanted);
        let monitor = seen.service.spec.update_config.as_ref().map_or(0, |config| config.monitor);
        let stable = match u64::try_from(monitor / 1_000_000) {
            Ok(0) | Err(_) => STABLE_MILLIS,
            Ok(millis) => millis,
        };
        match (all, self.running_since) {
            (true, Some(since)) if now.saturating_sub(since) >= stable => {
                return Some(self.converged());
            }
            (true, since) => {
                let since = *self.running_since.insert(since.unwrap_or(now));
                let left = (stable - now.saturating_sub(since).min(stable)) / 1_000 + 1;
                let left = left.min(stable.div_ceil(1_000));
                self.verify =
                    Some(format!("Waiting {left} seconds to verify that tasks are stable..."));
            }
            (false, Some(_)) => {
                self.running_since = None;
                self.verify = Some("Detected task failure".to_owned());
            }
            (false, None) => {}
        }
        None
    }

    fn paused(&mut self, what: &str, message: &str, seen: &Seen) -> End {
        let with_error = seen.tasks.iter().filter(|task| !task.status.err.is_empty());
        let failed = seen.failed.as_ref().or(with_error.max_by_key(|it| micros(&it.created_at)));
        let failure = failed.map(|task| describe(task, seen));
        self.errors.retain(|error| Some(error) != failure.as_ref());
        let summary = format!("service {what} paused: {message}");
        End::Failed(failure.into_iter().fold(summary, |summary, it| format!("{summary}\n{it}")))
    }

    /// The manager completes an update without the slots that cannot be placed.
    fn completed(&mut self, seen: &Seen) -> End {
        let (running, _) = self.count(seen);
        let waiting: Vec<&Task> = latest(seen).into_values().filter(|it| is_unplaced(it)).collect();
        if waiting.is_empty() {
            return self.converged();
        }
        let (name, count) = (&self.name, waiting.len());
        self.verify = Some(format!("Service {name} updated: {running} running, {count} waiting"));
        let shown = waiting.iter().zip(0..TASK_LINES_MAX);
        self.outcome.extend(shown.map(|(task, _)| describe(task, seen)));
        End::Converged
    }

    /// Returns the new lines for standard error. They include task errors if the progress lines do
    /// not show them, which is the case with `quiet` and for a large service.
    pub fn take_messages(&mut self, quiet: bool) -> Vec<String> {
        let mut messages = std::mem::take(&mut self.errors);
        let shows_errors = self.tasks.iter().any(|(_, text, state)| state.is_none() && text != " ");
        messages.retain(|error| (quiet || !shows_errors) && !self.outcome.contains(error));
        messages.append(&mut self.outcome);
        messages
    }

    fn converged(&mut self) -> End {
        self.verify = Some(format!("Service {} converged", self.name));
        End::Converged
    }

    /// Counts running and desired tasks. The desired count is unknown until a global service has
    /// tasks.
    fn count(&mut self, seen: &Seen) -> (u64, Option<u64>) {
        let back = if self.undo { "rolling back update: " } else { "" };
        let slots = latest(seen);
        let running = slots.values().filter(|task| task.status.state == "running").count() as u64;
        let wanted = match (&seen.service.spec.mode.replicated, &seen.service.spec.mode.global) {
            (Some(mode), _) => Some(mode.replicas.unwrap_or(1)),
            (None, Some(_)) if slots.is_empty() => None,
            _ => Some(slots.len() as u64),
        };
        self.overall = match wanted {
            Some(wanted) => format!("overall progress: {back}{running} out of {wanted} tasks"),
            None => "overall progress: waiting for new tasks".to_owned(),
        };
        self.tasks.clear();
        let few = wanted.is_some_and(|wanted| wanted <= TASK_LINES_MAX);
        if seen.service.spec.mode.replicated.is_some() && few {
            let by_slot: BTreeMap<u64, &Task> =
                slots.values().map(|task| (task.slot, *task)).collect();
            let mut tasks = by_slot.into_values();
            for at in 1..=wanted.unwrap_or(0) {
                let line = format!("{at}/{}", wanted.unwrap_or(0));
                self.tasks.push(task_line(line, tasks.next(), seen));
            }
        } else if few {
            for (node, task) in &slots {
                self.tasks.push(task_line(short(node), Some(task), seen));
            }
        }
        (running, wanted)
    }

    /// Renders the progress lines. Bars appear only on a terminal that is wide enough.
    #[must_use]
    pub fn lines(&self, terminal: bool, columns: usize) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.rollback.clone());
        lines.push(self.overall.clone());
        lines.extend(self.active.clone());
        for (name, text, state) in &self.tasks {
            match state {
                None if terminal || !text.is_empty() => lines.push(format!("{name}: {text}")),
                Some(state) if terminal && columns >= BAR_COLUMNS => {
                    let done = if self.undo { STATES.len() - 1 - state } else { state + 1 };
                    let full = done * 100 / STATES.len() / 2;
                    let (full, empty) = ("=".repeat(full), " ".repeat(BAR - full));
                    lines.push(format!("{name}: {text:9} [{full}>{empty}]"));
                }
                Some(_) if terminal => lines.push(format!("{name}: {text}")),
                _ => {}
            }
        }
        lines.extend(self.verify.as_ref().map(|verify| format!("verify: {verify}")));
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
fn latest(seen: &Seen) -> BTreeMap<String, &Task> {
    let down: BTreeSet<&str> = seen
        .nodes
        .iter()
        .filter(|node| node.status.state == "down")
        .map(|node| node.id.as_str())
        .collect();
    let mut slots: BTreeMap<String, &Task> = BTreeMap::new();
    for task in &seen.tasks {
        let wanted = matches!(task.desired_state.as_str(), "running" | "ready" | "accepted");
        if !wanted || down.contains(task.node_id.as_str()) {
            continue;
        }
        let slot = if task.slot == 0 { task.node_id.clone() } else { task.slot.to_string() };
        let kept = slots.entry(slot).or_insert(task);
        if (rank(task), micros(&task.created_at)) > (rank(kept), micros(&kept.created_at)) {
            *kept = task;
        }
    }
    slots
}

fn is_unplaced(task: &Task) -> bool {
    task.status.state == "pending" && !task.status.err.is_empty()
}

/// Whether some tasks cannot be placed and all others run. An update of such a service can
/// complete before the first poll.
fn is_settled(seen: &Seen) -> bool {
    let slots = latest(seen);
    slots.values().any(|task| is_unplaced(task))
        && slots.values().all(|task| is_unplaced(task) || task.status.state == "running")
}

fn rank(task: &Task) -> Option<usize> {
    STATES.iter().position(|state| *state == task.status.state)
}

/// Renders a task's line. A task that is not running yet shows its predecessor's error.
fn task_line(name: String, task: Option<&Task>, seen: &Seen) -> (String, String, Option<usize>) {
    let Some(task) = task else { return (name, " ".to_owned(), None) };
    let running = task.status.state == "running";
    let error = if running { task.status.err.as_str() } else { latest_error(task, seen) };
    if !error.is_empty() {
        let mut text = cause::first(error).replace('\n', " ");
        if text.chars().count() > ERROR_CHARS_MAX {
            text = text.chars().take(ERROR_CHARS_MAX - 3).collect::<String>() + "...";
        }
        return (name, text, None);
    }
    (name, task.status.state.clone(), rank(task))
}

fn latest_error<'a>(task: &'a Task, seen: &'a Seen) -> &'a str {
    if !task.status.err.is_empty() {
        return &task.status.err;
    }
    let same = |other: &&Task| {
        let place = if task.slot == 0 { other.node_id == task.node_id } else { true };
        other.slot == task.slot && place && !other.status.err.is_empty()
    };
    let before = seen.tasks.iter().filter(same);
    before.max_by_key(|task| micros(&task.created_at)).map_or("", |task| &task.status.err)
}

#[cfg(test)]
#[path = "watch_tests.rs"]
mod tests;
