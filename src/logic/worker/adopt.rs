//! Reconciles a local task with a manager's assignment, or resumes it if no manager responds.

use std::sync::Arc;

use skep_base::time::Now;
use skep_model::problem::Problem;
use skep_model::task::{Task, TaskState, TaskStatus};

use super::health::recovered_state;
use super::task_machine::{Desired, HostState, TaskMachine};

/// Error for a task that was running when its node went down and must not start twice.
const ERR_WENT_DOWN: &str = "its node went down";

impl TaskMachine {
    /// Applies a new assignment of this task. `complete` is true if it is part of a complete
    /// assignment set.
    pub(super) fn assign(&mut self, now: Now, task: &Arc<Task>, complete: bool) {
        if task.desired != self.task.desired {
            self.retry = None;
        }
        let is_first = !std::mem::replace(&mut self.assigned, true);
        let adopted = self.chain_index.take().is_some();
        // A complete set is authoritative, also for a task that this worker decided to run on its
        // own and has not started yet.
        let authoritative = (is_first || complete) && self.host != HostState::Running;
        let previous = if authoritative { task.desired } else { self.task.desired };
        let highest = task.desired.max(previous);
        // A task removed by a since-lost quorum shuts down normally, and its slot gets a new task.
        let desired =
            if highest > task.desired { highest.min(TaskState::Shutdown) } else { highest };
        (self.unassigned, self.is_from_manager) = (false, true);
        self.has_had_gate |= self.task.gate.is_some();
        self.task = if task.desired == desired {
            Arc::clone(task)
        } else {
            Arc::new(Task { desired, ..task.as_ref().clone() })
        };
        if is_first || complete || adopted || task.status == self.status {
            self.reported_status = Some(task.status.clone());
            self.reported_cleaned = false;
        }
        if is_first && task.status.state.max(self.status.state) < TaskState::Running {
            self.stop_assuming_healthy();
        }
        if is_first || complete {
            let hooks = self.status.progress.hooks.take();
            self.merge_status(now, &task.status);
            if hooks.is_some() && !is_first {
                self.status.progress.hooks = hooks;
            } else {
                self.restore_hooks(&task.status.progress);
            }
        } else if task.status.state.is_terminal() && !self.is_terminal() {
            self.status = task.status.clone();
            self.reported_status = Some(task.status.clone());
        }
    }

    /// Resumes the task from its recovered state, because no manager responded in time or none has
    /// adopted it yet.
    pub(super) fn resume(&mut self, now: Now) {
        if !std::mem::replace(&mut self.assigned, true) {
            let manager_status = self.status.clone();
            self.merge_status(now, &manager_status);
        }
    }

    /// Marks the task as terminated because a successor exists. Uses the recorded exit, if any.
    pub(super) fn supersede(&mut self, now: Now) {
        self.apply_exit();
        let err = Problem::new("exit status was not recorded");
        self.set_state(TaskState::Failed, now.wall, "started", err);
    }

    /// Merges the manager's status with the local one. Either may be out of date.
    fn merge_status(&mut self, now: Now, manager_status: &TaskStatus) {
        let terminated = manager_status.state.is_terminal() && !self.is_terminal();
        if terminated || manager_status.state > self.status.state {
            self.status = manager_status.clone();
            self.restore_dynamic_ports();
        }
        if self.is_terminal() {
            return;
        }
        match self.host {
            HostState::Running => {
                self.restore_unhealthy();
                let state = recovered_state(self.is_healthy());
                if self.status.state < state {
                    let message = if self.is_healthy() { "started" } else { "starting" };
                    self.set_state(state, now.wall, message, Problem::default());
                }
                if self.status.state == TaskState::Running {
                    self.status.ports = self.host_ports();
                    // A shim that was too busy to report its pid does not report it later.
                    if self.pid == 0 {
                        self.pid = self.status.pid;
                    }
                    self.status.pid = self.pid;
                }
            }
            HostState::Partial if self.has_run_once() => {
                self.host = HostState::Exited;
                self.set_state(TaskState::Failed, now.wall, "started", ERR_WENT_DOWN.into());
            }
            HostState::Exited if !self.restarts_after_reboot() => self.apply_exit(),
            // The state cannot go back, so a pid of 0 reports that the container is not running.
            HostState::Empty
            | HostState::Partial
            | HostState::Created
            | HostState::Exited
            | HostState::Cleaned => self.status.pid = 0,
        }
    }

    /// Whether the task was stopped by a reboot and should restart.
    fn restarts_after_reboot(&self) -> bool {
        let should_run = self.desired() == Desired::Running && !self.runs_once();
        let has_ended = self.exit.as_ref().is_some_and(|exit| self.is_final_exit(exit));
        self.rebooted && self.host == HostState::Exited && should_run && !has_ended
    }

    /// Whether a run-once task was started and its outcome is unknown.
    fn has_run_once(&self) -> bool {
        let was_started = self.status.state >= TaskState::Starting;
        self.runs_once() && was_started && self.desired() == Desired::Running
    }
}
