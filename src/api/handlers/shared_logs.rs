//! Keeps a log stream from repeating the log that several tasks of one container share.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_model::protocol::peer::TaskLine;
use skep_model::task::Task;

/// The progress of one stream, by the task through which it reads each container's log.
#[derive(Default)]
pub(super) struct SharedLogs(BTreeMap<TaskId, Progress>);

struct Progress {
    container: TaskId,
    /// The time of the last line that was sent, or else of the task's first known status.
    time_ns: i128,
    /// An earlier task's lines have been sent.
    is_continued: bool,
}

impl SharedLogs {
    /// Keeps the newest task of each container, or of each slot. A container waits while the log of
    /// its previous task `is_open`.
    pub(super) fn select(
        &mut self,
        tasks: &mut Vec<&Arc<Task>>,
        per_slot: bool,
        is_open: &dyn Fn(TaskId) -> bool,
    ) {
        let rank = |it: &Task| {
            // After a power cut, a task that waits for its data does not know that it has run.
            let is_current = it.is_active() && (it.has_run() || it.status.awaits_data());
            let state = (is_current, it.has_used_container(), it.has_run());
            (state, it.spec_version, it.meta.created, it.status.timestamp, it.id)
        };
        let mut lasting = tasks.clone();
        lasting.retain(|it| it.container.is_some());
        self.0.retain(|_, log| tasks.iter().any(|task| task.container_id() == log.container));
        tasks.retain(|task| {
            let container = task.container_id();
            let is_rival =
                |it: &Task| it.container == Some(container) || (per_slot && it.shares_slot(task));
            if lasting.iter().any(|it| is_rival(it) && rank(it) > rank(task)) {
                return false;
            }
            if !task.kind().is_compose() || self.0.contains_key(&task.id) {
                return true;
            }
            let previous = self.0.iter().find(|it| it.1.container == container).map(|it| *it.0);
            if previous.is_some_and(is_open) {
                return false;
            }
            let sent = previous.and_then(|id| self.0.remove(&id)).map(|it| it.time_ns);
            let time_ns = sent.unwrap_or(i128::from(task.status.timestamp.0) * 1_000);
            self.0.insert(task.id, Progress { container, time_ns, is_continued: sent.is_some() });
            true
        });
    }

    pub(super) fn record(&mut self, line: &TaskLine) {
        if let Some(progress) = self.0.get_mut(&line.task) {
            progress.time_ns = line.time_ns;
        }
    }

    /// The time of the first line to send, if the task continues the log of another.
    pub(super) fn resume_at(&self, task: TaskId) -> Option<i128> {
        self.0.get(&task).filter(|it| it.is_continued).map(|it| it.time_ns + 1)
    }
}
