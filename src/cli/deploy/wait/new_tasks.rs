//! Decides whether the tasks that replace those of a running service have started or failed.
//!
//! A deploy gives a crashing program time to recover (see [`super::progress`]). The rules here are
//! for commands that restart a service that has worked, and so give up sooner.

use std::collections::BTreeSet;

use skep_model::engine::service::Service;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use crate::tasks::{ObservedTask, start_obstacle};

/// A restart fails once the manager has replaced this many failed tasks.
const REPLACEMENTS_MAX: usize = 2;

/// How far the restart of a service has come.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Restart {
    /// With what keeps it from starting, which is empty if that is unknown.
    Waiting(Problem),
    /// Its programs run or have completed, whatever their health.
    Started,
    /// Its tasks keep failing, last with this error.
    Failed(Problem),
}

/// Follows the tasks that one service gets after a change.
#[derive(Debug, Default)]
pub(crate) struct NewTasks {
    /// The IDs of the new tasks that have failed. The manager may delete these tasks.
    failed: BTreeSet<String>,
}

impl NewTasks {
    /// Evaluates one poll of a restart. `tasks` are those that the restart has created.
    pub(crate) fn restart(&mut self, service: &Service, tasks: &[ObservedTask]) -> Restart {
        let replaced =
            tasks.iter().filter(|task| task.verdict == Verdict::Failed && !task.should_run());
        self.failed.extend(replaced.map(|task| task.id.clone()));
        let is_assigned = tasks.iter().any(|task| !task.node_id.is_empty());
        match start_obstacle(service, tasks, &|_node| true) {
            None if is_assigned => Restart::Started,
            Some(error) if !error.is_empty() && self.failed.len() >= REPLACEMENTS_MAX => {
                Restart::Failed(error)
            }
            obstacle => Restart::Waiting(obstacle.unwrap_or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::engine::task::Task;
    use skep_model::task::TaskState;

    use super::*;

    fn task(id: &str, state: TaskState) -> ObservedTask {
        let mut task = Task { id: id.to_owned(), slot: 1, ..Task::default() };
        task.node_id = "node".to_owned();
        task.status.state = state;
        task.desired_state =
            if state.is_terminal() { TaskState::Shutdown } else { TaskState::Running };
        if state == TaskState::Rejected {
            task.status.err = format!("error of {id}").into();
        }
        ObservedTask::new(task, None)
    }

    #[test]
    fn a_restart_counts_failed_tasks_even_if_the_manager_deletes_them() {
        let service = Service::default();
        let mut new_tasks = NewTasks::default();
        assert_eq!(new_tasks.restart(&service, &[]), Restart::Waiting("".into()));
        let first = [task("a", TaskState::Rejected), task("b", TaskState::Preparing)];
        assert_eq!(new_tasks.restart(&service, &first), Restart::Waiting("error of a".into()));
        assert_eq!(new_tasks.restart(&service, &first), Restart::Waiting("error of a".into()));
        let second = [task("b", TaskState::Rejected), task("c", TaskState::Preparing)];
        assert_eq!(new_tasks.restart(&service, &second), Restart::Failed("error of b".into()));
        let third = [task("b", TaskState::Rejected), task("c", TaskState::Starting)];
        assert_eq!(new_tasks.restart(&service, &third), Restart::Started);
    }
}
