//! Reconciles a local task with a manager's assignment, or resumes it if no manager responds.

use std::sync::Arc;

use super::health::state_found;
use super::machine::{Host, Machine, Wanted};
use crate::base::time::Now;
use crate::model::task::{Task, TaskState, TaskStatus};

/// Error for a task that was running when its node went down and must not start twice.
const ERR_WENT_DOWN: &str = "its node went down";

impl Machine {
    /// Applies a new assignment of this task. `whole` is true if it is part of a complete
    /// assignment set.
    pub(super) fn assign(&mut self, now: Now, task: &Arc<Task>, whole: bool) {
        if task.desired != self.task.desired {
            self.retry = None;
        }
        let first = !std::mem::replace(&mut self.assigned, true);
        let adopted = self.own.take().is_some();
        // A complete set is authoritative, also for a task that this worker decided to run on its
        // own and has not started yet.
        let exact = (first || whole) && self.host != Host::Running;
        let known = if exact { task.desired } else { self.task.desired };
        let most = task.desired.max(known);
        // A task removed by a since-lost quorum shuts down normally, and its slot gets a new task.
        let desired = if most > task.desired { most.min(TaskState::Shutdown) } else { most };
        self.gone = false;
        self.task = if task.desired == desired {
            Arc::clone(task)
        } else {
            Arc::new(Task { desired, ..task.as_ref().clone() })
        };
        if first || whole || adopted || task.status == self.status {
            self.told = Some(task.status.clone());
            self.told_cleaned = false;
        }
        if first && task.status.state.max(self.status.state) < TaskState::Running {
            self.distrust();
        }
        if first || whole {
            self.adopt(now, &task.status);
        } else if task.status.state.is_terminal() && !self.is_over() {
            self.status = task.status.clone();
            self.told = Some(task.status.clone());
        }
    }

    /// Resumes the task from its recovered state, because no manager responded in time or none has
    /// adopted it yet.
    pub(super) fn release(&mut self, now: Now) {
        if !std::mem::replace(&mut self.assigned, true) {
            let told = self.status.clone();
            self.adopt(now, &told);
        }
    }

    /// Marks the task as terminated because a successor exists. Uses the recorded exit, if any.
    pub(super) fn supersede(&mut self, now: Now) {
        self.end_as_recorded();
        let err = "exit status was not recorded".to_owned();
        self.set(TaskState::Failed, now.wall, "started", err);
    }

    /// Merges the manager's status with the local one. Either may be out of date.
    fn adopt(&mut self, now: Now, told: &TaskStatus) {
        let ended = told.state.is_terminal() && !self.is_over();
        if ended || told.state > self.status.state {
            self.status = told.clone();
            self.keep_open_ports();
        }
        if self.is_over() {
            return;
        }
        match self.host {
            Host::Running => {
                let state = state_found(self.is_good());
                if self.status.state < state {
                    let message = if self.is_good() { "started" } else { "starting" };
                    self.set(state, now.wall, message, String::new());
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
            Host::Parts if self.rebooted && self.has_run_once() => {
                self.host = Host::Ended;
                self.set(TaskState::Failed, now.wall, "started", ERR_WENT_DOWN.to_owned());
            }
            Host::Ended if !self.starts_again() => self.end_as_recorded(),
            Host::Empty | Host::Parts | Host::Made | Host::Ended | Host::Cleaned => {}
        }
    }

    /// Whether the task was stopped by a reboot and should restart.
    fn starts_again(&self) -> bool {
        let wanted = self.wanted() == Wanted::Running && !self.runs_once();
        self.rebooted && self.host == Host::Ended && wanted
    }

    /// Whether a run-once task was started and its outcome is unknown.
    fn has_run_once(&self) -> bool {
        let began = self.status.state >= TaskState::Starting;
        self.runs_once() && began && self.wanted() == Wanted::Running
    }
}
