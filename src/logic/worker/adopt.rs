//! What a manager's word makes of a task that is here, and what the silence of all managers does.

use std::sync::Arc;

use super::health::state_found;
use super::machine::{Host, Machine, Wanted};
use crate::base::time::Now;
use crate::model::task::{Task, TaskState, TaskStatus};

/// Error of a task that was running when its node went down, and is not to be started twice.
const ERR_WENT_DOWN: &str = "its node went down";

impl Machine {
    /// A new assignment of the same task; `whole` when it is one of all that there are.
    pub(super) fn assign(&mut self, now: Now, task: &Arc<Task>, whole: bool) {
        if task.desired != self.task.desired {
            self.retry = None;
        }
        let first = !std::mem::replace(&mut self.assigned, true);
        let adopted = self.own.take().is_some();
        // All that there is is exact, also on what this worker let run by itself and does not yet.
        let exact = (first || whole) && self.host != Host::Running;
        let known = if exact { task.desired } else { self.task.desired };
        let most = task.desired.max(known);
        // What a lost majority had removed ends like any other, and its slot gets another task.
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

    /// No manager came in time, or none has adopted it yet: it goes on as it was found.
    pub(super) fn release(&mut self, now: Now) {
        if !std::mem::replace(&mut self.assigned, true) {
            let told = self.status.clone();
            self.adopt(now, &told);
        }
    }

    /// A successor of it is there: it has ended, and how is known or is not.
    pub(super) fn supersede(&mut self, now: Now) {
        self.end_as_recorded();
        let err = "its end was not recorded".to_owned();
        self.set(TaskState::Failed, now.wall, "started", err);
    }

    /// What the manager knows of a task, when the worker may know less or the manager may.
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
                    // A shim that was too busy to tell says it to nobody later.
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

    /// What went down with the machine starts again, if it is still wanted.
    fn starts_again(&self) -> bool {
        let wanted = self.wanted() == Wanted::Running && !self.runs_once();
        self.rebooted && self.host == Host::Ended && wanted
    }

    /// It was started and never is to be again; what became of it nobody has seen.
    fn has_run_once(&self) -> bool {
        let began = self.status.state >= TaskState::Starting;
        self.runs_once() && began && self.wanted() == Wanted::Running
    }
}
