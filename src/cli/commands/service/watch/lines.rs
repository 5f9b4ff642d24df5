//! Renders the progress lines of a service. Decides nothing.

use skep_base::escape;
use skep_model::engine::task::PullStatus;

use super::ServiceSnapshot;
use super::slots::{latest_error, state_rank};
use crate::output::{cause, task_pull};
use crate::tasks::ObservedTask;
use crate::text::ellipsis;

/// Maximum length of the error on a task's line, in characters.
const ERROR_CHARS_MAX: usize = 75;

/// Terminal width needed for a progress bar.
const BAR_COLUMNS: usize = 76;

const BAR_WIDTH: usize = 50;

/// The steps of a progress bar: the task states up to `running`, and Docker's `allocated`.
const STEPS: usize = 9;

/// What the progress lines show, from top to bottom.
#[derive(Clone, Debug, Default)]
pub(super) struct ProgressLines {
    /// The manager's message about a rollback.
    pub(super) rollback: Option<String>,
    pub(super) overall: String,
    /// For a job: the number of active tasks.
    pub(super) active: Option<String>,
    /// The sum of the image pulls that tasks wait for.
    pub(super) pull: Option<PullStatus>,
    pub(super) tasks: Vec<TaskLine>,
    pub(super) verify: Option<String>,
    pub(super) is_job_complete: bool,
    /// The bars then shrink instead of growing.
    pub(super) is_rolling_back: bool,
}

/// The progress line of one slot.
#[derive(Clone, Debug)]
pub(super) struct TaskLine {
    name: String,
    content: Content,
    /// Replaces the content on a terminal.
    pull: Option<PullStatus>,
}

#[derive(Clone, Debug)]
enum Content {
    /// The slot has no task yet.
    Empty,
    Error(String),
    /// The state of a task that has ended without an error.
    Ended(String),
    /// The name of a task's state, and its position among the [`STEPS`].
    Step(String, usize),
}

impl TaskLine {
    /// A task that is not running yet shows its predecessor's error.
    pub(super) fn new(
        name: String,
        task: Option<&ObservedTask>,
        snapshot: &ServiceSnapshot,
    ) -> Self {
        let Some(task) = task else { return Self { name, content: Content::Empty, pull: None } };
        let error = if task.verdict.is_up() {
            task.status.err.to_string()
        } else {
            latest_error(task, snapshot)
        };
        let state = task.display_state().to_string();
        let content = match state_rank(task) {
            _ if !error.is_empty() => Content::Error(shorten(&error)),
            Some(step) => Content::Step(state, step),
            None => Content::Ended(state),
        };
        Self { name, content, pull: task.status.pull.clone() }
    }

    /// The line of a job's task that has completed. Its bar is full.
    pub(super) fn completed(name: String, task: &ObservedTask) -> Self {
        let content = Content::Step(task.display_state().to_string(), STEPS - 1);
        Self { name, content, pull: task.status.pull.clone() }
    }
}

impl ProgressLines {
    pub(super) fn shows_task_errors(&self) -> bool {
        self.tasks.iter().any(|line| matches!(line.content, Content::Error(_)))
    }

    /// Bars appear only on a terminal that is wide enough.
    pub(super) fn render(&self, terminal: bool, columns: usize) -> Vec<String> {
        let mut lines = Vec::new();
        lines.extend(self.rollback.iter().map(|message| format!("rollback: {message}")));
        lines.push(self.overall.clone());
        lines.extend(self.active.clone());
        // On a terminal, each task's line shows its own pull.
        if let Some(pull) = &self.pull
            && (!terminal || self.tasks.is_empty())
        {
            lines.push(format!("image: {}", task_pull::format(pull, terminal)));
        }
        for task in &self.tasks {
            let text = self.render_task(task, terminal, columns);
            lines.extend(text.map(|text| format!("{}: {text}", task.name)));
        }
        lines.extend(self.verify.iter().map(|text| format!("verify: {text}")));
        if self.is_job_complete {
            lines.push("job complete".to_owned());
        }
        for line in &mut lines {
            *line = escape::single_line(line).into_owned();
            if terminal {
                // A wrapped line could not be redrawn in place.
                *line = ellipsis(line, columns.max(2) - 1);
            }
        }
        lines
    }

    /// `None` for a step in a pipe, where each step would be another line of output.
    fn render_task(&self, task: &TaskLine, terminal: bool, columns: usize) -> Option<String> {
        if terminal && let Some(pull) = &task.pull {
            return Some(task_pull::format(pull, true));
        }
        match &task.content {
            Content::Empty => Some(" ".to_owned()),
            Content::Error(text) | Content::Ended(text) => Some(text.clone()),
            Content::Step(..) if !terminal => None,
            Content::Step(state, _) if columns < BAR_COLUMNS => Some(state.clone()),
            Content::Step(state, step) => {
                let done = if self.is_rolling_back { STEPS - 1 - step } else { step + 1 };
                let filled = done * BAR_WIDTH / STEPS;
                let (filled, empty) = ("=".repeat(filled), " ".repeat(BAR_WIDTH - filled));
                Some(format!("{state:9} [{filled}>{empty}]"))
            }
        }
    }
}

/// The error as a part of one line.
fn shorten(error: &str) -> String {
    let text = cause::lead_with_cause(error).replace('\n', " ");
    if text.chars().count() <= ERROR_CHARS_MAX {
        return text;
    }
    text.chars().take(ERROR_CHARS_MAX - 3).collect::<String>() + "..."
}
