//! The state machine of one task on this node: its desired state, its state on the host and its
//! reported status.
//!
//! It is independent of other tasks. The pure function `next_step` decides its next
//! action.
//!
//! **Invariant:** the reported state never moves backwards.

use std::sync::Arc;

use super::health::{Check, Health};
use super::io::{Exit, Found, FoundContainer};
use crate::base::time::{Now, Span, Time, Wall};
use crate::model::service::{OnDisconnect, RestartCondition};
use crate::model::task::{Address, Task, TaskState, TaskStatus};

/// Initial delay before retrying a failed action; doubles up to [`RETRY_MAX`].
pub const RETRY_MIN: Span = Span::from_secs(1);

/// Maximum retry delay.
pub const RETRY_MAX: Span = Span::from_secs(60);

/// While connected, the worker gives up on a task that it could not create or start for this long.
/// The manager may have another node for it, and an update may be waiting for it. With doubling
/// delays, this is the sixth attempt.
pub const GIVE_UP_AFTER: Span = Span::from_secs(30);

/// Status message of a task that was restarted under the same id after a reboot.
pub const MESSAGE_RESTARTED: &str = "restarted after reboot";

/// Error of a task that was stopped because its lease expired.
pub const ERR_CUT_OFF: &str = "stopped: no manager was heard (on-disconnect=stop)";

/// Error of a task whose shim died.
const ERR_SHIM_LOST: &str = "shim lost: the container's shim process died, so skep stopped the container (exit code unknown)";

/// What exists of a task on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    /// Nothing at all.
    Empty,
    /// Possibly a partly created container that never ran.
    Parts,
    /// A container, not started.
    Made,
    /// A running container.
    Running,
    /// An exited container.
    Ended,
    /// Only the log and exit record.
    Cleaned,
}

/// An action in progress.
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

/// The parts of a task's persisted record that matter after a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Kept {
    /// The task should run and has not terminated.
    runs: bool,
    own: Option<u32>,
    /// The task is no longer desired, so it gets no successor after a reboot.
    done: bool,
    /// The task was started and must never start again.
    begun: bool,
}

/// The simplified desired state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Wanted {
    Gone,
    Stopped,
    Ready,
    Running,
}

/// Progress of stopping a running container.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Stopping {
    /// When the stop was decided.
    pub(super) since: Time,
    /// Generation of the first route table without the task; `None` until it is built.
    pub(super) generation: Option<u64>,
    /// When the stop signal was sent.
    pub(super) signalled: Option<Time>,
    /// When SIGKILL was last sent, and how many times.
    pub(super) killed: Option<(Time, u32)>,
}

/// Backoff state of a failed action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Retry {
    /// Time of the first failure.
    since: Time,
    pub(super) at: Time,
    pub(super) wait: Span,
}

/// The state machine of one task on this node.
#[derive(Clone, Debug)]
pub(super) struct Machine {
    pub(super) task: Arc<Task>,
    /// A manager assigned the task in this run, or the wait for one timed out. No action is taken
    /// before that.
    pub(super) assigned: bool,
    /// The task is no longer assigned to this node.
    pub(super) gone: bool,
    /// The task's number in its chain, if this worker created it and no manager has adopted it.
    pub(super) own: Option<u32>,
    /// Set once the lease expires: the deadline by which the task must be dead. Never cleared.
    pub(super) cut_off: Option<Time>,
    /// The task was running under a lease when this daemon started, and no manager has confirmed it
    /// yet. Its lease may have expired while no daemon was running.
    pub(super) uncovered: bool,
    /// The content of the persisted record, if there is one.
    pub(super) kept: Option<Kept>,
    /// The value of `kept` before the most recent action started.
    pub(super) kept_before: Option<Kept>,
    /// The addresses that the task was prepared or found with. `task` loses them when the managers
    /// adopt a successor, but the record on disk has them until it is rewritten.
    pub(super) recorded_addresses: Vec<Address>,
    /// When this daemon last saw the task start.
    pub(super) started_at: Option<Time>,
    /// When this daemon saw the task terminate.
    pub(super) ended_at: Option<Time>,
    pub(super) status: TaskStatus,
    /// The status last reported to the manager.
    pub(super) told: Option<TaskStatus>,
    /// The task's addresses were reported as free.
    pub(super) told_cleaned: bool,
    /// Some manager was notified that the addresses are free. From then on, only the managers
    /// replace the task.
    pub(super) freed: bool,
    pub(super) host: Host,
    pub(super) doing: Option<Doing>,
    /// `Output::Unwanted` was already sent for the current preparation.
    pub(super) told_unwanted: bool,
    pub(super) exit: Option<Exit>,
    pub(super) stopping: Option<Stopping>,
    pub(super) retry: Option<Retry>,
    /// It cannot be prepared until a file system is mounted.
    pub(super) awaits_mount: bool,
    /// Generation and creation time of the first route table that contains the task's ports.
    pub(super) ports_in: Option<(u64, Time)>,
    /// Since when the task has been waiting for the interface of one of its ports to get an
    /// address.
    pub(super) no_link: Option<Time>,
    /// Dynamically assigned host-mode port numbers, by index in `task.ports`.
    pub(super) open_ports: Vec<(usize, u16)>,
    /// Why a port was refused while the task was starting.
    pub(super) port_err: String,
    /// How many dynamically assigned port numbers were refused.
    pub(super) open_ports_tried: u32,
    /// The host rebooted, so a stopped container restarts under the same task id.
    pub(super) rebooted: bool,
    /// The container was found exited after a reboot.
    went_down: bool,
    /// The health check, once the container is created.
    pub(super) check: Option<Check>,
    /// The health state, once the container runs.
    pub(super) health: Option<Health>,
    /// The container's process id.
    pub(super) pid: u32,
    /// When to reconcile the task next.
    pub(super) wake: Option<Time>,
}

impl Machine {
    /// Creates the state for a task that a manager assigned.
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

    /// Creates the state for a task recovered at startup.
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
            // Once it exits, it gets a successor like any other failed task.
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

    /// The task has terminated and its addresses can be released.
    pub(super) fn is_cleaned(&self) -> bool {
        self.is_out() && self.is_over() && !self.task.addresses.is_empty()
    }

    /// Nothing on the node holds its addresses.
    pub(super) fn is_out(&self) -> bool {
        matches!(self.host, Host::Empty | Host::Cleaned) && self.doing.is_none()
    }

    /// Whether the task must stop when the node loses contact with the managers.
    pub(super) fn is_leased(&self) -> bool {
        self.task.spec.on_disconnect == OnDisconnect::Stop
    }

    /// Whether the task is never restarted.
    pub(super) fn runs_once(&self) -> bool {
        self.task.spec.restart.condition == RestartCondition::None
    }

    /// Notes that the addresses were reported as free. This worker will not create the slot's next
    /// task, even after a reboot.
    pub(super) fn free(&mut self) {
        self.freed = true;
        self.retire();
    }

    /// Sets the desired state to shutdown, whether a manager or this worker created the task.
    pub(super) fn retire(&mut self) {
        self.assigned = true;
        if self.task.desired < TaskState::Shutdown {
            let desired = TaskState::Shutdown;
            self.task = Arc::new(Task { desired, ..self.task.as_ref().clone() });
        }
    }

    /// What the persisted record should contain.
    pub(super) fn keeps(&self) -> Kept {
        let runs = self.wanted() == Wanted::Running && !self.is_over();
        // Once a manager stops the task or reclaims its addresses, it must not resume after a
        // reboot.
        let told = self.freed || self.task.desired >= TaskState::Shutdown;
        let done = told || self.kept.is_some_and(|kept| kept.done);
        let begun = runs && self.runs_once() && self.status.state >= TaskState::Starting;
        Kept { runs, own: self.own, done, begun }
    }

    /// Returns the task to persist if the record is stale, and marks the record as current.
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

    /// Whether the record is stale and no other action will rewrite it soon. A leased task waits
    /// until it exits, because no write in progress may delay SIGKILL.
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

    /// Whether the load balancer may send connections to the task.
    pub(super) fn in_rotation(&self) -> bool {
        let runs = self.host == Host::Running && self.wanted() >= Wanted::Ready;
        runs && !self.is_over() && self.is_good()
    }

    /// Moves to `state` unless the task is already past it. Returns whether it did.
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

    /// Sets the reason for a retry, unless it is unchanged.
    pub(super) fn set_err(&mut self, state: TaskState, at: Wall, message: &str, err: String) {
        if self.status.state < state || self.status.err != err {
            self.set(state, at, message, err);
        }
    }

    /// Handles the start of the container.
    pub(super) fn started(&mut self, now: Now, pid: u32) {
        self.host = Host::Running;
        self.pid = pid;
        self.started_at = Some(now.mono);
        self.watch_from_start(now.mono);
        if self.is_good() {
            self.serves(now);
        }
    }

    /// Marks the task as running, once its container is started and healthy.
    pub(super) fn serves(&mut self, now: Now) {
        let again = self.status.state == TaskState::Running || self.went_down;
        let message = if again { MESSAGE_RESTARTED } else { "started" };
        let err = std::mem::take(&mut self.port_err);
        if self.set(TaskState::Running, now.wall, message, err) {
            self.status.pid = self.pid;
            self.status.ports = self.host_ports();
        }
    }

    /// Handles the exit of the container.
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

    /// Terminates a task whose container exited before it was started. Waits for the outcome of any
    /// action in progress.
    pub(super) fn end_unstarted(&mut self) {
        if self.host == Host::Made && self.doing.is_none() && self.exit.is_some() {
            (self.host, self.retry) = (Host::Ended, None);
            self.end_as_recorded();
        }
    }

    /// Sets the terminal state that corresponds to the exit record.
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
            // Even after an OOM kill: the container survived the loss of that process.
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

    /// The error for a stop that no manager requested, otherwise empty.
    pub(super) fn stop_err(&self) -> String {
        let lease = self.cut_off.is_some() && self.task.desired <= TaskState::Complete;
        if lease { ERR_CUT_OFF.to_owned() } else { String::new() }
    }

    /// Schedules a retry with exponential backoff.
    pub(super) fn try_again(&mut self, now: Now) {
        let wait = self.retry.map_or(RETRY_MIN, |last| {
            Span(last.wait.0.saturating_mul(2)).clamp(RETRY_MIN, RETRY_MAX)
        });
        let since = self.retry.map_or(now.mono, |last| last.since);
        self.retry = Some(Retry { since, at: now.mono + wait, wait });
    }

    /// Whether the task is still desired and has been retried for so long that the manager should
    /// decide.
    pub(super) fn is_tried_enough(&self, now: Time) -> bool {
        let long = self.retry.is_some_and(|last| now >= last.since + GIVE_UP_AFTER);
        long && self.wanted() > Wanted::Stopped
    }
}
