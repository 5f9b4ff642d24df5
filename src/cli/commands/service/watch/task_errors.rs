//! Reports the task errors that the progress lines do not show, each one once.

use std::collections::{BTreeMap, BTreeSet};

use skep_model::problem::Problem;
use skep_model::task::TaskState;

use super::ServiceSnapshot;
use super::slots::has_error;
use crate::tasks::describe;

/// Distinct errors that one wait tracks. Further ones are not reported.
const ERRORS_MAX: usize = 20;

/// Milliseconds that a task may wait with an error before it is reported. During an update, a task
/// often waits briefly for the resources of the one that it replaces.
const GRACE_MILLIS: u64 = 2_000;

/// The errors seen during one wait.
#[derive(Clone, Debug, Default)]
pub(super) struct TaskErrors {
    /// Tasks that had already ended at the first poll. Their errors predate the command.
    preexisting: Option<BTreeSet<String>>,
    /// When each error was first seen; `None` once it is reported.
    errors: BTreeMap<Problem, Option<u64>>,
}

impl TaskErrors {
    /// The errors that are due at `now`, in milliseconds.
    pub(super) fn take_due(&mut self, now: u64, snapshot: &ServiceSnapshot) -> Vec<Problem> {
        let preexisting = self.preexisting.get_or_insert_with(|| {
            let ended = snapshot.tasks.iter().filter(|it| it.has_ended());
            ended
                .filter(|it| it.desired_state == TaskState::Shutdown)
                .map(|it| it.id.clone())
                .collect()
        });
        let mut due = Vec::new();
        for task in &snapshot.tasks {
            let error = &task.status.err;
            let is_full = self.errors.len() >= ERRORS_MAX && !self.errors.contains_key(error);
            if !has_error(task) || preexisting.contains(&task.id) || is_full {
                continue;
            }
            let since = self.errors.entry(error.clone()).or_insert(Some(now));
            if since.take_if(|since| task.has_ended() || now >= *since + GRACE_MILLIS).is_some() {
                due.push(describe(task, &snapshot.service));
            }
        }
        due
    }
}
