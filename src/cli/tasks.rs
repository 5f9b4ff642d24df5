//! Fetches tasks with their verdicts, groups them by slot, and describes them.

use std::collections::BTreeMap;

use skep_model::engine::node::Node;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::service::UpdateState;
use skep_model::task::TaskState;
use skep_model::verdict::Verdict;

use crate::client::query::Filters;
use crate::client::{Client, encode};
use crate::error::CliError;
use crate::output::age::parse_micros;
use crate::output::cause;

/// The route that lists the tasks of the daemon's own node.
pub(crate) const LOCAL_PATH: &str = "/skep/tasks";

/// A task with its verdict. `status.state` is the state that the manager has reported, which can
/// mislead: decisions use the verdict, and output uses [`Self::display_state`]. The error of a lost
/// task names its node.
#[derive(Clone, Debug, Default)]
pub(crate) struct ObservedTask {
    task: Task,
    pub verdict: Verdict,
    pub is_node_down: bool,
    /// Its node is down or not connected.
    pub is_node_absent: bool,
}

impl std::ops::Deref for ObservedTask {
    type Target = Task;

    fn deref(&self) -> &Task {
        &self.task
    }
}

impl ObservedTask {
    /// `down` is the task's node, if that is down.
    pub(crate) fn new(mut task: Task, down: Option<&Node>) -> Self {
        let verdict = task.verdict(down.is_some());
        if let Some(node) = down.filter(|_| verdict == Verdict::Lost) {
            task.status.err = format!("node {} is down", node.description.hostname).into();
        }
        Self { task, verdict, is_node_down: down.is_some(), is_node_absent: down.is_some() }
    }

    /// Unlike [`Task::has_ended`], this includes a task that a user has stopped on its node.
    pub(crate) const fn has_ended(&self) -> bool {
        matches!(self.verdict, Verdict::Completed | Verdict::Stopped | Verdict::Failed)
    }

    /// Unlike [`Task::exit_code`], this includes status 0 after a stop on the task's node.
    pub(crate) fn exit_code(&self) -> Option<u8> {
        if self.is_stopped_locally() {
            return u8::try_from(self.status.container_status.as_ref()?.exit_code).ok();
        }
        self.task.exit_code()
    }

    /// Whether the task lacks a node or its data, or cannot resume after a reboot. An error during
    /// its preparation, such as a failed pull, does not count.
    pub(crate) fn is_stalled(&self) -> bool {
        match self.verdict {
            Verdict::Lost => true,
            Verdict::Blocked => {
                self.status.awaits_data()
                    || matches!(self.status.state, TaskState::Pending | TaskState::Running)
            }
            _ => false,
        }
    }

    /// The state to show to the user. It is `pending` if the reported one hides that the task does
    /// not run, and `shutdown` after a stop on the task's node.
    pub(crate) fn display_state(&self) -> TaskState {
        let reported = self.status.state;
        if self.is_stopped_locally() {
            TaskState::Shutdown
        } else if self.is_stalled() || (reported == TaskState::Running && !self.verdict.is_up()) {
            TaskState::Pending
        } else {
            reported
        }
    }

    fn is_stopped_locally(&self) -> bool {
        self.verdict == Verdict::Stopped && !self.task.has_ended()
    }
}

/// The tasks that `filters` selects, oldest first.
pub(crate) fn fetch(client: &Client, filters: &Filters) -> Result<Vec<ObservedTask>, CliError> {
    let tasks = client.get(&filters.append_to("/tasks")?)?;
    Ok(observe(tasks, &client.get::<Vec<Node>>("/nodes")?))
}

/// Returns the oldest task first.
pub(crate) fn observe(mut tasks: Vec<Task>, nodes: &[Node]) -> Vec<ObservedTask> {
    tasks.sort_by_cached_key(|task| parse_micros(&task.created_at));
    let down = |task: &Task| {
        nodes.iter().find(|it| it.id == task.node_id && it.status.state == NodeState::Down)
    };
    let has_successor = |task: &Task| {
        let mut slot =
            tasks.iter().filter(|it| (&it.service_id, it.slot) == (&task.service_id, task.slot));
        slot.any(|it| !it.has_ended() && down(it).is_none())
    };
    let observe = |task: &Task| {
        let mut observed = ObservedTask::new(task.clone(), down(task));
        observed.is_node_absent =
            nodes.iter().any(|it| it.id == task.node_id && it.status.state != NodeState::Ready);
        if let Some(node) = down(task).filter(|_| observed.verdict == Verdict::Lost)
            && task.slot > 0
            && task.desired_state == TaskState::Running
            && !has_successor(task)
        {
            let drain =
                format!("skep node update --availability drain {}", node.description.hostname);
            let status = &mut observed.task.status;
            let cause = format!("{}, and the manager still waits for it", status.err);
            status.err = Problem::new(cause).run("if it is dead, run", drain);
        }
        observed
    };
    tasks.iter().map(observe).collect()
}

/// The service's tasks among `tasks`, by slot. A global service has one slot for each node.
pub(crate) fn by_slot<'a>(
    service: &Service,
    tasks: impl IntoIterator<Item = &'a ObservedTask>,
) -> BTreeMap<(u64, &'a str), Vec<&'a ObservedTask>> {
    let mut slots: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for task in tasks.into_iter().filter(|task| task.service_id == service.id) {
        let node = if service.spec.mode.is_global() { task.node_id.as_str() } else { "" };
        slots.entry((task.slot, node)).or_default().push(task);
    }
    slots
}

/// Why the service has not started on the nodes that `is_accepted` selects: the error of a task that
/// has yet to start there, or of its predecessor. The text may be empty. Health does not count.
pub(crate) fn start_obstacle(
    service: &Service,
    tasks: &[ObservedTask],
    is_accepted: &dyn Fn(&str) -> bool,
) -> Option<Problem> {
    by_slot(service, tasks).into_values().find_map(|slot| {
        let task = slot.iter().find(|it| {
            matches!(it.desired_state, TaskState::Ready | TaskState::Running)
                && !(it.verdict.has_started() && is_accepted(&it.node_id))
        })?;
        let last = slot.iter().rfind(|it| !it.should_run());
        // The loss of a node explains why the task exists, and not why it has yet to start.
        let last = last.filter(|last| task.status.err.is_empty() && !last.is_node_down);
        Some(error_of(last.unwrap_or(task)))
    })
}

/// The task's error, with its cause first.
pub(crate) fn explain(task: &Task) -> Problem {
    let mut problem = error_of(task);
    let error = cause::lead_with_cause(&problem.cause);
    // runc's last clause says all about a program that cannot run.
    let error = error.find("exec: \"").map_or(&*error, |at| &error[at..]);
    error.trim_prefix("task: ").clone_into(&mut problem.cause);
    problem.single_line()
}

/// The task's error as its node or a manager has reported it. It is empty if there is none.
pub(crate) fn error_of(task: &Task) -> Problem {
    task.status.err.clone()
}

/// For example `task web.1 failed: exit status 1`.
pub(crate) fn describe(task: &ObservedTask, service: &Service) -> Problem {
    describe_in_state(task, task.display_state(), service)
}

/// Like [`describe`], for a task without a verdict, such as the result of [`failed_task`].
pub(crate) fn describe_reported(task: &Task, service: &Service) -> Problem {
    describe_in_state(task, task.status.state, service)
}

fn describe_in_state(task: &Task, state: TaskState, service: &Service) -> Problem {
    let slot = match task.slot {
        0 if service.spec.mode.is_global() => format!(".{}", task.node_id),
        0 => String::new(),
        slot => format!(".{slot}"),
    };
    let name = &service.spec.name;
    let verb = match state {
        TaskState::Failed => "",
        TaskState::Rejected => "was ",
        _ => "is ",
    };
    let mut error = error_of(task);
    error.cause = cause::lead_with_cause(&error.cause);
    let colon = if error.is_empty() { "" } else { ": " };
    error.single_line().prefixed(format!("task {name}{slot} {verb}{state}{colon}")).about(name)
}

/// The task whose failure paused the service's update or rolled it back.
pub(crate) fn failed_task(client: &Client, service: &Service) -> Option<Task> {
    if let Some(id) = service.failed_task() {
        return client.get(&format!("/tasks/{}", encode(id))).ok().filter(|_| !id.is_empty());
    }
    service
        .update_status
        .as_ref()
        .filter(|update| update.state == UpdateState::RollbackCompleted)?;
    let path = Filters::default().with("service", &service.id).append_to("/tasks").ok()?;
    let tasks: Vec<Task> = client.get(&path).ok()?;
    rollback_cause(service, &Vec::from_iter(&tasks)).cloned()
}

/// The newest of the service's `tasks` that failed with the spec that a completed rollback has
/// replaced. Docker's status message names that task only until the rollback completes.
pub(crate) fn rollback_cause<'a>(service: &Service, tasks: &[&'a Task]) -> Option<&'a Task> {
    let update = service
        .update_status
        .as_ref()
        .filter(|update| update.state == UpdateState::RollbackCompleted)?;
    let started = parse_micros(update.started_at.as_deref()?);
    let created = |task: &&Task| parse_micros(&task.created_at);
    let earlier = tasks.iter().copied().filter(|task| created(task) < started);
    let replaced = &earlier.clone().max_by_key(created)?.spec;
    let has_failed =
        |task: &Task| !task.status.err.is_empty() || task.status.state == TaskState::Complete;
    earlier.filter(|task| task.spec == *replaced && has_failed(task)).max_by_key(created)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_loss_of_a_node_is_no_obstacle_to_the_replacement() {
        let task = |desired: &str, status: &str| -> Task {
            let json = format!(r#"{{"Slot": 1, "DesiredState": "{desired}", "Status": {status}}}"#);
            serde_json::from_str(&json).unwrap()
        };
        let obstacle = |predecessor: ObservedTask| {
            let next = ObservedTask::new(task("running", r#"{"State": "preparing"}"#), None);
            start_obstacle(&Service::default(), &[predecessor, next], &|_| true)
                .unwrap()
                .to_string()
        };
        let lost = task("shutdown", r#"{"State": "running"}"#);
        assert_eq!(obstacle(ObservedTask::new(lost, Some(&Node::default()))), "");
        let failed = task("shutdown", r#"{"State": "failed", "Err": "exit 3"}"#);
        assert_eq!(obstacle(ObservedTask::new(failed, None)), "exit 3");
    }

    #[test]
    fn an_observed_task_keeps_its_reported_state() {
        let json = r#"{"Status": {"State": "running", "ContainerStatus": {"PID": 0}}}"#;
        let task: Task = serde_json::from_str(json).unwrap();
        let rebooted = ObservedTask::new(task.clone(), None);
        let lost = ObservedTask::new(task.clone(), Some(&Node::default()));
        let stopped = ObservedTask { verdict: Verdict::Stopped, task, ..ObservedTask::default() };
        for task in [&rebooted, &lost] {
            assert_eq!(task.status.state, TaskState::Running);
            assert_eq!(task.display_state(), TaskState::Pending);
            assert!(!task.has_ended());
        }
        assert!(lost.is_stalled() && !rebooted.is_stalled());
        assert_eq!(stopped.display_state(), TaskState::Shutdown);
        assert!(stopped.has_ended());
        assert_eq!(stopped.exit_code(), Some(0));
    }
}
