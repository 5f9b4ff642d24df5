//! Stops a container without ending its task, and starts it again as after a reboot. The task stays
//! `Running` meanwhile, without a pid, so no manager is needed and no restart policy applies.
//!
//! A *local stop* belongs to a Compose container, and so also holds that container's later tasks.
//! It ends with a local start, and when a manager restarts or recreates the container.

use std::collections::BTreeMap;

use skep_base::id::TaskId;
use skep_base::time::{Now, Wall};
use skep_model::problem::Problem;
use skep_model::status::Condition;
use skep_model::task::{Task, TaskState};

use super::Worker;
use super::containers::ContainerExit;
use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};

/// The containers that a user has stopped on this node, each with its `ForceUpdate` at that time.
pub(crate) type LocalStops = BTreeMap<TaskId, u64>;

/// A command of this node's user. The caller signals the container, and persists a stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCommand {
    Stop,
    Start,
    Restart,
}

/// Why a container exits although its task should run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Interruption {
    User,
    LostDisk,
    LostDevice,
}

pub(super) fn is_stopped(stops: &LocalStops, task: &Task) -> bool {
    stops.get(&task.container_id()) == Some(&task.spec.force_update)
}

impl TaskMachine {
    /// Has the worker itself stop the container, if it runs.
    pub(super) fn interrupt(&mut self, now: Now, cause: Interruption) {
        if self.host == HostState::Running {
            self.interruption = Some(cause);
            self.begin_stop(now);
        }
    }

    /// Keeps the task alive after an exit that has only interrupted it. Returns false for any other.
    pub(super) fn absorb_exit(&mut self, code: i32, at: Wall) -> bool {
        let may_repeat = !self.runs_once() || self.task.is_lasting_service();
        if self.interruption.is_none() || !may_repeat || self.desired() <= Desired::Stopped {
            return false;
        }
        if !self.is_terminal() {
            (self.status.pid, self.status.exit_code, self.status.timestamp) = (0, Some(code), at);
        }
        true
    }
}

impl Worker {
    pub(super) fn interrupt(&mut self, now: Now, task: TaskId, cause: Interruption) {
        if let Some(state) = self.tasks.get_mut(&task) {
            state.interrupt(now, cause);
        }
    }

    /// Makes the recovered containers of local stops stay down, whatever their restart policy.
    pub(super) fn restore_local_stops(&mut self, now: Now) {
        for state in self.tasks.values_mut().filter(|it| is_stopped(&self.local_stops, &it.task)) {
            state.interrupt(now, Interruption::User);
            if let Some(exit) = state.exit.clone() {
                state.interruption = Some(Interruption::User);
                state.absorb_exit(exit.code, exit.at);
            }
        }
    }

    pub(super) fn handle_local_command(&mut self, id: TaskId, command: LocalCommand) {
        let Some(task) = self.tasks.get(&id).map(|it| &it.task) else { return };
        let container = task.container_id();
        match command {
            LocalCommand::Stop => self.local_stops.insert(container, task.spec.force_update),
            LocalCommand::Start | LocalCommand::Restart => self.local_stops.remove(&container),
        };
        for state in self.tasks.values_mut().filter(|it| it.task.container_id() == container) {
            state.retry = None;
            if command != LocalCommand::Start && state.host == HostState::Running {
                state.interruption = Some(Interruption::User);
            }
        }
    }

    /// Shows in each task's status whether a local stop holds it.
    pub(super) fn report_local_stops(&mut self, now: Now) {
        let Self { tasks, local_stops, config, .. } = self;
        local_stops.retain(|id, _| tasks.values().any(|it| it.task.container_id() == *id));
        for state in tasks.values_mut().filter(|it| it.assigned && !it.is_terminal()) {
            let is_starting = state.current_action == Some(ActionKind::Start);
            let is_held = is_stopped(local_stops, &state.task);
            if is_held && state.host == HostState::Running && state.interruption.is_none() {
                // Its start was already in progress.
                state.interrupt(now, Interruption::User);
            } else if is_held && state.host != HostState::Running && !is_starting {
                let (name, host) = (state.task.display_name(), &config.description.hostname);
                let err = Problem::new(format!("stopped on {host}"))
                    .mention("", format!("skep start {name}"))
                    .advise(" starts it");
                let exit = state.status.exit_code.map(|_| state.status.timestamp);
                state.set_blocked(exit.unwrap_or(now.wall), Condition::StoppedLocally, err);
                if state.status.state >= TaskState::Starting {
                    state.status.exit_code.get_or_insert(ContainerExit::UNKNOWN_CODE);
                }
            } else if !is_held && state.status.is_stopped_locally() {
                state.set_state(state.status.state, now.wall, "starting", Problem::default());
            }
        }
    }
}
