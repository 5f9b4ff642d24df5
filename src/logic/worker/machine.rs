//! One task on this node: what is wanted, what the host has of it, what was told of it.
//!
//! It knows no other task. What it does next is [`next`](super::next::next), a pure function of it.
//!
//! **Invariant:** the state that is told only grows.

use std::sync::Arc;

use super::health::{Check, Health};
use super::io::{Exit, Found, FoundContainer};
use crate::base::time::{Now, Span, Time, Wall};
use crate::model::service::{OnDisconnect, RestartCondition};
use crate::model::task::{Address, Task, TaskState, TaskStatus};

/// First wait before an action that failed is tried again; doubles up to [`RETRY_MAX`].
pub const RETRY_MIN: Span = Span::from_secs(1);

/// Longest such wait.
pub const RETRY_MAX: Span = Span::from_secs(60);

/// A task that could not be made or started for this long is given up while a manager is heard: that may
/// have another node for it, and an update waits for it. At waits that double that is the sixth try.
pub const GIVE_UP_AFTER: Span = Span::from_secs(30);

/// Message of a task that was started again under its own id after the machine went down.
pub const MESSAGE_RESTARTED: &str = "restarted after reboot";

/// Error of a task that was stopped because its lease ran out.
pub const ERR_CUT_OFF: &str = "stopped: no manager was heard (on-disconnect=stop)";

/// Error of a task whose shim died.
const ERR_SHIM_LOST: &str = "shim lost: the container's shim process died, so skep stopped the container (exit code unknown)";

/// What the host has of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    /// Nothing at all.
    Empty,
    /// Perhaps parts of a container, nothing that ran.
    Parts,
    /// A container, not started.
    Made,
    /// A running container.
    Running,
    /// A container that has ended.
    Ended,
    /// Log and exit record.
    Cleaned,
}

/// An action under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Doing {
    Prepare,
    Start,
    Stop,
    Kill,
    Clean,
    Remove,
    Remember,
}

/// What the record of a task says, as far as it matters after a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kept {
    /// It is to run and has not ended.
    runs: bool,
    own: Option<u32>,
    /// It is not wanted: after a reboot nobody makes a successor of it.
    done: bool,
    /// It was started, and never is to be again.
    begun: bool,
}

/// How far a task is to go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wanted {
    Gone,
    Stopped,
    Ready,
    Running,
}

/// A running container that is to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stopping {
    /// When that was known.
    pub(super) since: Time,
    /// Table of routes without the task; none yet made.
    pub(super) generation: Option<u64>,
    /// When the stop signal was sent.
    pub(super) signalled: Option<Time>,
    /// When SIGKILL was last sent, and how often it was.
    pub(super) killed: Option<(Time, u32)>,
}

/// An action failed and is tried again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Retry {
    /// When it failed first.
    since: Time,
    pub(super) at: Time,
    pub(super) wait: Span,
}

/// One task on this node.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) task: Arc<Task>,
    /// A manager named it in this run, or none came in time. Before that nothing is done to it.
    pub(super) assigned: bool,
    /// No manager names it any more.
    pub(super) gone: bool,
    /// This worker made it itself and no manager has adopted it: its number in its chain.
    pub(super) own: Option<u32>,
    /// Its lease ran out: it has to be dead by then, and stays so.
    pub(super) cut_off: Option<Time>,
    /// It ran under a lease when this daemon started, and no manager has said yet that it still is to:
    /// its lease may have run out while no daemon counted.
    pub(super) uncovered: bool,
    /// What its record says; none where there is none.
    pub(super) kept: Option<Kept>,
    /// What it said before the action that was begun last.
    pub(super) kept_before: Option<Kept>,
    /// The addresses that the task was prepared or found with. `task` loses them when the managers
    /// adopt a successor, but the record on disk has them until it is rewritten.
    pub(super) recorded_addresses: Vec<Address>,
    /// When it was last seen to start, in this run.
    pub(super) started_at: Option<Time>,
    /// When it was seen to have ended, in this run.
    pub(super) ended_at: Option<Time>,
    pub(super) status: TaskStatus,
    /// What the manager was told last.
    pub(super) told: Option<TaskStatus>,
    /// The manager was told that its addresses are free.
    pub(super) told_cleaned: bool,
    /// A manager was told that its addresses are free: it is the manager's to replace from then on.
    pub(super) freed: bool,
    pub(super) host: Host,
    pub(super) doing: Option<Doing>,
    /// It was told that what it is prepared for is not wanted any more.
    pub(super) told_unwanted: bool,
    pub(super) exit: Option<Exit>,
    pub(super) stopping: Option<Stopping>,
    pub(super) retry: Option<Retry>,
    /// It cannot be prepared until a file system is mounted.
    pub(super) awaits_mount: bool,
    /// The first table of routes that holds its ports, and when that was made.
    pub(super) ports_in: Option<(u64, Time)>,
    /// Since when a link that one of its ports is to be on has no address; it waits for one.
    pub(super) no_link: Option<Time>,
    /// Number taken for each host-mode port that the user left open, by place in `task.ports`.
    pub(super) open_ports: Vec<(usize, u16)>,
    /// Why a port was refused while it was being started.
    pub(super) port_err: String,
    /// Numbers that were refused for them.
    pub(super) open_ports_tried: u32,
    /// What ended, ended with the machine: it starts again under its own id.
    pub(super) rebooted: bool,
    /// It had ended with the machine.
    went_down: bool,
    /// Its health check, once the container is made.
    pub(super) check: Option<Check>,
    /// What that has told, once the container runs.
    pub(super) health: Option<Health>,
    /// Process id as found.
    pub(super) pid: u32,
    /// When to look again.
    pub(super) wake: Option<Time>,
}

impl Machine {
    /// As a manager assigned it.
    pub(super) fn assigned(task: &Arc<Task>) -> Self {
        let mut machine = Self {
            task: Arc::clone(task),
            assigned: true,
            gone: false,
            own: None,
            cut_off: None,
            uncovered: false,
            kept: None,
            kept_before: None,
            recorded_addresses: Vec::new(),
            started_at: None,
            ended_at: None,
            status: task.status.clone(),
            told: Some(task.status.clone()),
            told_cleaned: false,
            freed: false,
            host: Host::Empty,
            doing: None,
            told_unwanted: false,
            exit: None,
            stopping: None,
            retry: None,
            awaits_mount: false,
            ports_in: None,
            no_link: None,
            open_ports: Vec::new(),
            open_ports_tried: 0,
            port_err: String::new(),
            rebooted: false,
            went_down: false,
            check: None,
            health: None,
            pid: 0,
            wake: None,
        };
        machine.keep_open_ports();
        machine
    }

    /// As it was found at start.
    pub(super) fn found(found: &Found, now: Time) -> Self {
        let mut machine = Self::assigned(&Arc::new(found.task.clone()));
        machine.assigned = false;
        machine.told = None;
        machine.own = found.own;
        let done = machine.task.desired >= TaskState::Shutdown;
        machine.kept = Some(Kept { done, ..machine.keeps() });
        machine.recorded_addresses.clone_from(&found.task.addresses);
        machine.rebooted = found.rebooted;
        machine.check.clone_from(&found.check);
        machine.host = match &found.container {
            FoundContainer::None => Host::Parts,
            FoundContainer::Created => Host::Made,
            FoundContainer::Running { pid } => {
                machine.pid = *pid;
                machine.uncovered = machine.is_leased();
                machine.watch_from_now(now);
                Host::Running
            }
            FoundContainer::Exited(exit) => {
                machine.went_down = found.rebooted;
                machine.cut_off = exit.cut_off.then_some(now);
                machine.exit = Some(exit.clone());
                Host::Ended
            }
        };
        machine
    }

    pub(super) fn wanted(&self) -> Wanted {
        match self.task.desired {
            TaskState::Remove => Wanted::Gone,
            _ if self.gone => Wanted::Gone,
            _ if self.cut_off.is_some() => Wanted::Stopped,
            // Once it has ended it has a successor like any other that failed.
            _ if self.is_unhealthy() && !self.is_over() => Wanted::Stopped,
            TaskState::Running | TaskState::Complete => Wanted::Running,
            TaskState::Shutdown | TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => {
                Wanted::Stopped
            }
            TaskState::New
            | TaskState::Pending
            | TaskState::Assigned
            | TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Ready
            | TaskState::Starting => Wanted::Ready,
        }
    }

    /// It has ended, and nothing on the node holds its addresses.
    pub(super) fn is_cleaned(&self) -> bool {
        self.is_out() && self.is_over() && !self.task.addresses.is_empty()
    }

    /// Nothing on the node holds its addresses.
    pub(super) fn is_out(&self) -> bool {
        matches!(self.host, Host::Empty | Host::Cleaned) && self.doing.is_none()
    }

    /// It must not run while no manager is heard.
    pub(super) fn is_leased(&self) -> bool {
        self.task.spec.on_disconnect == OnDisconnect::Stop
    }

    /// It is started once, whatever becomes of it.
    pub(super) fn runs_once(&self) -> bool {
        self.task.spec.restart.condition == RestartCondition::None
    }

    /// A manager was told that its addresses are free. Whatever runs in its slot next is not made
    /// here, nor after a reboot.
    pub(super) fn free(&mut self) {
        self.freed = true;
        self.retire();
    }

    /// It is not to run any more, whoever made it.
    pub(super) fn retire(&mut self) {
        self.assigned = true;
        if self.task.desired < TaskState::Shutdown {
            let desired = TaskState::Shutdown;
            self.task = Arc::new(Task { desired, ..self.task.as_ref().clone() });
        }
    }

    /// What its record is to say.
    pub(super) fn keeps(&self) -> Kept {
        let runs = self.wanted() == Wanted::Running && !self.is_over();
        // A manager wants it no more, or has its addresses: nobody takes it up after a reboot.
        let told = self.freed || self.task.desired >= TaskState::Shutdown;
        let done = told || self.kept.is_some_and(|kept| kept.done);
        let begun = runs && self.runs_once() && self.status.state >= TaskState::Starting;
        Kept { runs, own: self.own, done, begun }
    }

    /// The task for its record, when that says something else; from then on it does not.
    pub(super) fn record(&mut self) -> Option<Task> {
        let keeps = self.keeps();
        if self.kept.is_none_or(|kept| kept == keeps) {
            return None;
        }
        let gone = self.wanted() == Wanted::Gone;
        let desired = if gone { TaskState::Remove } else { self.task.desired };
        self.kept = Some(Kept { done: desired >= TaskState::Shutdown, ..keeps });
        let own = self.is_over() || keeps.begun;
        let status = if own { self.status.clone() } else { self.task.status.clone() };
        Some(Task { desired, status, ..self.task.as_ref().clone() })
    }

    /// Its record is old, and nothing else will bring it up to date soon. That of a leased task waits
    /// until it has ended: nothing may be under way that keeps SIGKILL from following.
    pub(super) fn is_to_remember(&self) -> bool {
        let old = self.kept.is_some_and(|kept| kept != self.keeps());
        let runs = self.host == Host::Running && self.stopping.is_none();
        let lives = runs && !self.is_leased();
        old && (lives || (self.keeps().done && self.host == Host::Cleaned))
    }

    /// The task is shut down or removed, but its record on disk may still say that it is wanted.
    pub(super) fn has_stale_record(&self) -> bool {
        let persisted = if self.doing.is_some() { self.kept_before } else { self.kept };
        let unwanted = self.gone || self.task.desired >= TaskState::Shutdown;
        unwanted && persisted.is_some_and(|record| !record.done)
    }

    pub(super) fn is_over(&self) -> bool {
        self.status.state.is_terminal()
    }

    /// Connections may go to it.
    pub(super) fn in_rotation(&self) -> bool {
        let runs = self.host == Host::Running && self.wanted() >= Wanted::Ready;
        runs && !self.is_over() && self.is_good()
    }

    /// Goes to a state, unless it is already further; whether it did.
    pub(super) fn set(&mut self, state: TaskState, at: Wall, message: &str, err: String) -> bool {
        if state < self.status.state || self.is_over() {
            return false;
        }
        self.status.state = state;
        self.status.timestamp = at;
        message.clone_into(&mut self.status.message);
        self.status.err = err;
        if state.is_terminal() {
            self.status.pid = 0;
        }
        true
    }

    /// Says why it is tried again, once for each reason.
    pub(super) fn set_err(&mut self, state: TaskState, at: Wall, message: &str, err: String) {
        if self.status.state < state || self.status.err != err {
            self.set(state, at, message, err);
        }
    }

    /// Its container runs.
    pub(super) fn started(&mut self, now: Now, pid: u32) {
        self.host = Host::Running;
        self.pid = pid;
        self.started_at = Some(now.mono);
        self.watch_from_start(now.mono);
        if self.is_good() {
            self.serves(now);
        }
    }

    /// Its container runs and is well.
    pub(super) fn serves(&mut self, now: Now) {
        let again = self.status.state == TaskState::Running || self.went_down;
        let message = if again { MESSAGE_RESTARTED } else { "started" };
        let err = std::mem::take(&mut self.port_err);
        if self.set(TaskState::Running, now.wall, message, err) {
            self.status.pid = self.pid;
            self.status.ports = self.host_ports();
        }
    }

    /// Its container ended.
    pub(super) fn exited(&mut self, exit: Exit) {
        let runs = self.host == Host::Running;
        let begins = matches!(self.doing, Some(Doing::Prepare | Doing::Start));
        if self.exit.is_some() || !(runs || begins || self.host == Host::Made) {
            return;
        }
        self.cut_off = self.cut_off.or(exit.cut_off.then(Time::default));
        self.exit = Some(exit);
        if runs {
            self.host = Host::Ended;
            if self.assigned {
                self.end_as_recorded();
            }
        }
    }

    /// What has ended before its start is not started. An action that is under way tells first how far
    /// that came.
    pub(super) fn end_unstarted(&mut self) {
        if self.host == Host::Made && self.doing.is_none() && self.exit.is_some() {
            (self.host, self.retry) = (Host::Ended, None);
            self.end_as_recorded();
        }
    }

    /// The state that the exit record stands for.
    pub(super) fn end_as_recorded(&mut self) {
        let Some(exit) = self.exit.clone() else { return };
        let asked = self.stopping.is_some() || self.wanted() <= Wanted::Stopped;
        let failed = |text: String| (TaskState::Failed, "started", text);
        let sick = self.is_unhealthy() && !self.gone && self.cut_off.is_none();
        let (state, message, err) = if sick && self.task.desired <= TaskState::Complete {
            failed(self.unhealthy_err(exit.code))
        } else if asked {
            (TaskState::Shutdown, "shutdown", self.stop_err())
        } else if exit.shim_lost {
            failed(ERR_SHIM_LOST.to_owned())
        } else if exit.code == 0 {
            // It coped with the loss of one of its processes.
            (TaskState::Complete, "finished", String::new())
        } else if exit.oom {
            failed(format!("task: non-zero exit ({}): OOM killed", exit.code))
        } else {
            failed(format!("task: non-zero exit ({})", exit.code))
        };
        if self.set(state, exit.at, message, err) {
            self.status.exit_code = (!exit.shim_lost).then_some(exit.code);
        }
    }

    /// Why it was stopped, where nobody asked for that.
    pub(super) fn stop_err(&self) -> String {
        let lease = self.cut_off.is_some() && self.task.desired <= TaskState::Complete;
        if lease { ERR_CUT_OFF.to_owned() } else { String::new() }
    }

    /// The next try of what failed.
    pub(super) fn try_again(&mut self, now: Now) {
        let wait = self.retry.map_or(RETRY_MIN, |last| {
            Span(last.wait.0.saturating_mul(2)).clamp(RETRY_MIN, RETRY_MAX)
        });
        let since = self.retry.map_or(now.mono, |last| last.since);
        self.retry = Some(Retry { since, at: now.mono + wait, wait });
    }

    /// It is still wanted, and was tried for so long that somebody else should decide.
    pub(super) fn is_tried_enough(&self, now: Time) -> bool {
        let long = self.retry.is_some_and(|last| now >= last.since + GIVE_UP_AFTER);
        long && self.wanted() > Wanted::Stopped
    }
}
