//! Decides whether the tasks that replace those of a running service have started or failed.
//!
//! A deploy gives a crashing program time to recover (see [`super::progress`]). The rules here are
//! for commands that restart a service that has worked, and so give up sooner.

use std::collections::BTreeSet;

use skep_model::engine::service::Service;
use skep_model::problem::Problem;
use skep_model::service::UpdateState;
use skep_model::verdict::Verdict;

use super::snapshot::{Snapshot, is_periodic};
use crate::tasks::{ObservedTask, describe, start_obstacle};

/// A new image fails once this many tasks have failed without an exit status. A power cut may have
/// caused one such failure.
const START_FAILURES_MAX: usize = 3;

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
    /// The service's tasks from before the change, oldest first.
    pub earlier: Vec<ObservedTask>,
    /// The IDs of the new tasks that have failed. The manager may delete these tasks.
    failed: BTreeSet<String>,
}

impl NewTasks {
    pub(crate) const fn after(earlier: Vec<ObservedTask>) -> Self {
        Self { earlier, failed: BTreeSet::new() }
    }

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

    /// Evaluates one poll of an image update, which tolerates no crash and no failed health check.
    /// Returns why the service has failed.
    pub(crate) fn first_failure(
        &mut self,
        service: &Service,
        snapshot: &Snapshot,
    ) -> Option<Problem> {
        let is_server = self.is_server(service);
        let is_new = |task: &&ObservedTask| self.earlier.iter().all(|old| old.id != task.id);
        let tasks: Vec<&ObservedTask> = snapshot.tasks_of(&service.id).filter(is_new).collect();
        // A paused update may start no further task.
        let is_last_attempt =
            service.update_status.iter().any(|update| update.state == UpdateState::Paused)
                && tasks.iter().all(|task| task.has_ended());
        for task in tasks {
            match task.verdict {
                Verdict::Unhealthy => return Some("its health check fails".into()),
                Verdict::Completed if is_server => {
                    return Some("it has exited with status 0".into());
                }
                Verdict::Failed => {
                    self.failed.insert(task.id.clone());
                    if task.exit_code().is_some()
                        || is_last_attempt
                        || self.failed.len() >= START_FAILURES_MAX
                    {
                        return Some(describe(task, service));
                    }
                }
                _ => {}
            }
        }
        None
    }

    /// Whether the service's earlier tasks show that its program is meant to keep running.
    fn is_server(&self, service: &Service) -> bool {
        let was_running = self.earlier.iter().any(|task| task.verdict.has_process());
        let was_stopped = self.earlier.last().is_some_and(|task| task.verdict == Verdict::Stopped);
        service.job_status.is_none() && !is_periodic(service) && (was_running || was_stopped)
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

    #[test]
    fn an_update_fails_after_three_new_tasks_were_rejected() {
        let mut new_tasks = NewTasks::after(vec![task("old", TaskState::Rejected)]);
        let has_failed = ["old", "a", "b", "c"].map(|id| {
            let tasks = vec![task(id, TaskState::Rejected)];
            let snapshot = Snapshot { tasks, ..Snapshot::default() };
            new_tasks.first_failure(&Service::default(), &snapshot).is_some()
        });
        assert_eq!(has_failed, [false, false, false, true]);
    }
}
