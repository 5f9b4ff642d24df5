//! A snapshot of this node's containers, for the API.

use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::Wall;
use skep_model::container::ContainerStanding;
use skep_model::network::Network;
use skep_model::task::{Task, TaskState, TaskStatus};

use super::Worker;
use super::health::HealthReport;
use super::task_machine::{HostState, TaskMachine};

/// The containers of one node.
#[derive(Clone, Debug, Default)]
pub struct Containers {
    pub containers: Vec<Container>,
    /// The networks that the node's tasks are attached to.
    pub networks: Vec<Arc<Network>>,
}

/// A task's container. It is created but not started while it has neither a pid nor an exit.
#[derive(Clone, Debug)]
pub struct Container {
    /// The task with its current status.
    pub task: Arc<Task>,
    /// The host's id of its first process, while it runs.
    pub pid: Option<u32>,
    pub exit: Option<ContainerExit>,
    /// It has exited, and its next task waits for the restart delay.
    pub is_restarting: bool,
    /// `None` if it has no health check.
    pub health: Option<HealthReport>,
}

/// How and when a container exited.
#[derive(Clone, Copy, Debug)]
pub struct ContainerExit {
    pub code: i32,
    pub at: Wall,
}

impl ContainerExit {
    /// The code of a container whose exit was not seen, because its shim or its host died.
    pub(super) const UNKNOWN_CODE: i32 = 255;

    /// `None` if the task has not terminated, or has done so without a container.
    fn from_status(status: &TaskStatus) -> Option<Self> {
        let unknown = (status.state == TaskState::Failed).then_some(Self::UNKNOWN_CODE);
        Some(Self { code: status.exit_code.or(unknown)?, at: status.timestamp })
    }
}

impl Container {
    /// What a task's status reveals about its container, when its node is unreachable.
    #[must_use]
    pub fn from_status(task: Arc<Task>) -> Self {
        let (status, exit) = (&task.status, ContainerExit::from_status(&task.status));
        let is_running = matches!(status.state, TaskState::Starting | TaskState::Running);
        Self {
            pid: is_running.then_some(status.pid),
            exit,
            is_restarting: false,
            health: None,
            task,
        }
    }

    /// Whether lists show this one of `all`. A slot of a Compose service has one container.
    #[must_use]
    pub fn is_listed(&self, all: &[Self]) -> bool {
        let rank = |Self { task, pid, exit, .. }: &Self| {
            let order = (task.spec_version, task.meta.created, task.status.timestamp, task.id);
            (pid.is_some(), exit.is_some(), order)
        };
        let is_hidden_by = |it: &Self| it.task.shares_slot(&self.task) && rank(it) > rank(self);
        self.pid.is_some()
            || !self.task.kind().is_compose()
            || !(self.task.is_removed_container()
                || self.task.standing == ContainerStanding::Superseded
                || all.iter().any(is_hidden_by))
    }
}

impl Worker {
    /// The containers that exist on this node, and those that have exited but whose tasks remain.
    #[must_use]
    pub fn containers(&self) -> Containers {
        let waiting = self.tasks.values().filter(|TaskMachine { task, status, .. }| {
            task.should_run() && task.not_before.is_some() && status.state < TaskState::Starting
        });
        let restarting: Vec<_> = waiting.filter_map(|it| it.task.container).collect();
        Containers {
            containers: self.tasks.values().filter_map(|it| container(it, &restarting)).collect(),
            networks: self.networks.values().cloned().collect(),
        }
    }
}

fn container(state: &TaskMachine, restarting: &[TaskId]) -> Option<Container> {
    let (pid, exit) = match state.host {
        HostState::Running => (Some(state.pid), None),
        HostState::Created => (None, None),
        HostState::Exited => {
            (None, state.exit.as_ref().map(|exit| ContainerExit { code: exit.code, at: exit.at }))
        }
        HostState::Empty | HostState::Partial | HostState::Cleaned => {
            (None, Some(ContainerExit::from_status(&state.status)?))
        }
    };
    let task = Arc::new(Task { status: state.status.clone(), ..state.task.as_ref().clone() });
    let is_restarting = exit.is_some() && restarting.contains(&task.container_id());
    Some(Container { task, pid, exit, is_restarting, health: state.health_report() })
}
