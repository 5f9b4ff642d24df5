//! A snapshot of this node's containers, for the API.

use std::sync::Arc;

use super::Worker;
use super::health::HealthReport;
use super::io::Exit;
use super::task_machine::{HostState, TaskMachine};
use crate::model::network::Network;
use crate::model::task::{Task, TaskState};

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
    pub exit: Option<Exit>,
    /// `None` if it has no health check.
    pub health: Option<HealthReport>,
}

impl Container {
    /// What a task's status reveals about its container, when its node cannot be asked.
    #[must_use]
    pub fn from_status(task: Arc<Task>) -> Self {
        let status = &task.status;
        let exit = status.state.is_terminal().then(|| Exit {
            code: status.exit_code.unwrap_or(0),
            oom: false,
            shim_lost: false,
            lease_expired: false,
            at: status.timestamp,
        });
        let is_running = status.state >= TaskState::Starting && exit.is_none();
        Self { pid: is_running.then_some(status.pid), exit, health: None, task }
    }
}

impl Worker {
    /// The containers that exist on this node, and those that have exited but whose tasks remain.
    #[must_use]
    pub fn containers(&self) -> Containers {
        Containers {
            containers: self.tasks.values().filter_map(container).collect(),
            networks: self.networks.values().cloned().collect(),
        }
    }
}

fn container(state: &TaskMachine) -> Option<Container> {
    let (pid, exit) = match state.host {
        HostState::Running => (Some(state.pid), None),
        HostState::Created => (None, None),
        HostState::Empty | HostState::Partial | HostState::Exited | HostState::Cleaned => {
            (None, Some(state.exit.clone()?))
        }
    };
    let task = Arc::new(Task { status: state.status.clone(), ..state.task.as_ref().clone() });
    Some(Container { task, pid, exit, health: state.health_report() })
}
