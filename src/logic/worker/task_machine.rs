//! The state machine of one task on this node: its desired state, its state on the host and its
//! reported status.
//!
//! It is independent of other tasks. The pure function `next_step` decides its next
//! action.
//!
//! **Invariant:** the reported state never moves backwards.

use std::sync::Arc;

use skep_base::time::{Now, Span, Time, Wall};
use skep_model::problem::Problem;
use skep_model::rollout::Gate;
use skep_model::service::OnDisconnect;
use skep_model::status::Condition;
use skep_model::task::{Address, Task, TaskState, TaskStatus};

use super::health::{Health, HealthCheck};
use super::interruptions::Interruption;
use super::io::{Exit, RecoveredContainer, RecoveredTask};

/// Initial delay before retrying a failed action; doubles up to [`RETRY_MAX`].
pub(crate) const RETRY_MIN: Span = Span::from_secs(1);

/// Maximum retry delay.
pub(crate) const RETRY_MAX: Span = Span::from_secs(60);

/// The same for missing data. `compose up` gives the task 15 s after the user has restored it.
pub(super) const DATA_RETRY_MAX: Span = Span::from_secs(8);

/// While connected, the worker gives up on a task that it could not create or start for this long.
/// The manager may have another node for it, and an update may be waiting for it. With doubling
/// delays, this is the sixth attempt.
pub(crate) const RETRY_TIMEOUT: Span = Span::from_secs(30);

/// Status message of a task that was restarted under the same id after a reboot.
pub(crate) const MESSAGE_RESTARTED: &str = "restarted after reboot";

/// Error of a task that was stopped because its lease expired.
pub(crate) const ERR_LEASE_EXPIRED: &str =
    "stopped: lost contact with the managers (on-disconnect=stop)";

/// The same for the extended lease of a task with a standby or with shared storage.
const ERR_STANDBY_LEASE_EXPIRED: &str =
    "stopped: lost contact with the managers, and another node may take over";

/// Error of a task whose shim died.
const ERR_SHIM_LOST: &str = "shim lost: the container's shim process died, so skep stopped the \
                             container (exit code unknown)";

/// The exit code of a program that SIGKILL has ended.
const KILLED: i32 = 137;

/// The exit code of a program that SIGTERM has ended.
const TERMINATED: i32 = 143;

/// What exists of a task on the host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostState {
    /// Nothing at all.
    Empty,
    /// Possibly a partly created container that never ran.
    Partial,
    /// A container, not started.
    Created,
    /// A running container.
    Running,
    /// An exited container.
    Exited,
    /// Only the log and exit record.
    Cleaned,
}

/// An action in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ActionKind {
    Prepare,
    Start,
    SetGate,
    CheckConnections,
    Stop,
    Kill,
    Clean,
    Remove,
    Persist,
}

/// The parts of a task's persisted record that matter after a reboot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PersistedState {
    /// The task should run and has not terminated.
    should_run: bool,
    chain_index: Option<u32>,
    /// The task is no longer desired, so it gets no successor after a reboot.
    retired: bool,
    /// The record has the task's final status.
    terminated: bool,
    /// The task was started and must never start again.
    started_once: bool,
    /// A scale-down changes this. The host adopts the volumes when it writes the record.
    keeps_image_volumes: bool,
    /// The task runs although it is unhealthy.
    unhealthy: bool,
    /// A task that starts from its record must be as closed, or as open, as it was.
    pub(super) closure: Option<u64>,
}

/// The simplified desired state of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Desired {
    Removed,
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
    /// When to check next whether the task's clients have left. `None` once the stop signal need
    /// not wait for them.
    pub(super) check_connections_at: Option<Time>,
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
pub(super) struct TaskMachine {
    pub(super) task: Arc<Task>,
    /// A manager assigned the task in this run, or the wait for one timed out. No action is taken
    /// before that.
    pub(super) assigned: bool,
    /// The task is no longer assigned to this node.
    pub(super) unassigned: bool,
    /// The task's number in its chain, if this worker created it and no manager has adopted it.
    pub(super) chain_index: Option<u32>,
    /// Set once the lease expires: the deadline by which the task must be dead. Never cleared.
    pub(super) kill_deadline: Option<Time>,
    /// The task was running under a short lease when this daemon started, and no manager has
    /// confirmed it yet. Its lease may have expired while no daemon was running.
    pub(super) lease_unconfirmed: bool,
    /// The content of the persisted record, if there is one.
    pub(super) persisted: Option<PersistedState>,
    /// The value of `persisted` before the most recent action started.
    pub(super) previously_persisted: Option<PersistedState>,
    /// The addresses that the task was prepared or found with. `task` loses them when the managers
    /// adopt a successor, but the record on disk has them until it is rewritten.
    pub(super) recorded_addresses: Vec<Address>,
    /// When this daemon last saw the task start.
    pub(super) started_at: Option<Time>,
    /// The task ended and its restart policy asks for a replacement. Cleared once it is counted.
    pub(super) has_uncounted_restart: bool,
    /// When this daemon saw the task terminate.
    pub(super) ended_at: Option<Time>,
    pub(super) status: TaskStatus,
    /// The status last reported to the manager.
    pub(super) reported_status: Option<TaskStatus>,
    /// The task's addresses were reported as free.
    pub(super) reported_cleaned: bool,
    /// Some manager was notified that the addresses are free. From then on, only the managers
    /// replace the task.
    pub(super) addresses_released: bool,
    pub(super) host: HostState,
    pub(super) current_action: Option<ActionKind>,
    /// `Output::CancelPrepare` was already sent for the current preparation.
    pub(super) cancel_sent: bool,
    pub(super) exit: Option<Exit>,
    pub(super) stopping: Option<Stopping>,
    /// Set until the container is cleaned up.
    pub(super) interruption: Option<Interruption>,
    pub(super) retry: Option<Retry>,
    /// It cannot be prepared until a file system is mounted or a device is plugged in.
    pub(super) awaits_hardware: bool,
    /// Generation and creation time of the first route table that contains the task's ports.
    pub(super) ports_generation: Option<(u64, Time)>,
    /// Since when the task has been waiting for the interface of one of its ports to get an
    /// address.
    pub(super) awaiting_interface_since: Option<Time>,
    /// Dynamically assigned host-mode port numbers, by index in `task.ports`.
    pub(super) dynamic_ports: Vec<(usize, u16)>,
    /// Why a port was refused while the task was starting or unhealthy.
    pub(super) port_err: Problem,
    /// How many dynamically assigned port numbers were refused.
    pub(super) dynamic_port_attempts: u32,
    /// The host rebooted, so a stopped container restarts under the same task id.
    pub(super) rebooted: bool,
    /// The container was found exited after a reboot.
    exited_by_reboot: bool,
    /// The health check, once the container is created.
    pub(super) check: Option<HealthCheck>,
    /// The health state, once the container runs.
    pub(super) health: Option<Health>,
    /// The container's process id.
    pub(super) pid: u32,
    /// A manager has sent the task to this daemon, so its gate is not merely that of an old record.
    pub(super) is_from_manager: bool,
    /// An earlier version of the task had a gate.
    pub(super) has_had_gate: bool,
    /// The gate that this daemon has last set, and that of the action in progress.
    pub(super) applied_gate: Option<Gate>,
    pub(super) requested_gate: Option<Gate>,
    /// When to reconcile the task next.
    pub(super) wake: Option<Time>,
}

impl TaskMachine {
    /// Creates the state for a task that a manager assigned.
    pub(super) fn assigned(task: &Arc<Task>) -> Self {
        let mut state = Self {
            task: Arc::clone(task),
            assigned: true,
            unassigned: false,
            chain_index: None,
            kill_deadline: None,
            lease_unconfirmed: false,
            persisted: None,
            previously_persisted: None,
            recorded_addresses: Vec::new(),
            started_at: None,
            has_uncounted_restart: false,
            ended_at: None,
            status: task.status.clone(),
            reported_status: Some(task.status.clone()),
            reported_cleaned: false,
            addresses_released: false,
            host: HostState::Empty,
            current_action: None,
            cancel_sent: false,
            exit: None,
            stopping: None,
            interruption: None,
            retry: None,
            awaits_hardware: false,
            ports_generation: None,
            awaiting_interface_since: None,
            dynamic_ports: Vec::new(),
            dynamic_port_attempts: 0,
            port_err: Problem::default(),
            rebooted: false,
            exited_by_reboot: false,
            check: None,
            health: None,
            pid: 0,
            is_from_manager: false,
            has_had_gate: false,
            applied_gate: None,
            requested_gate: None,
            wake: None,
        };
        state.restore_dynamic_ports();
        state
    }

    /// Creates the state for a task recovered at startup.
    pub(super) fn recovered(recovered_task: &RecoveredTask, now: Now) -> Self {
        let mut state = Self::assigned(&Arc::new(recovered_task.task.clone()));
        state.assigned = false;
        state.reported_status = None;
        state.chain_index = recovered_task.chain_index;
        let done = state.task.desired >= TaskState::Shutdown;
        state.persisted = Some(PersistedState { retired: done, ..state.state_to_persist() });
        state.recorded_addresses.clone_from(&recovered_task.task.addresses);
        state.rebooted = recovered_task.rebooted;
        state.check.clone_from(&recovered_task.check);
        state.host = match &recovered_task.container {
            RecoveredContainer::None => HostState::Partial,
            RecoveredContainer::Created => {
                // The daemon may have died before it reported this, and an update waits for it.
                state.set_state(TaskState::Ready, now.wall, "prepared", Problem::default());
                HostState::Created
            }
            RecoveredContainer::Running { pid } => {
                state.pid = *pid;
                state.lease_unconfirmed = state.is_leased() && !state.task.has_extended_lease();
                state.resume_health_checks(now.mono);
                HostState::Running
            }
            RecoveredContainer::Exited(exit) => {
                state.exited_by_reboot = recovered_task.rebooted;
                state.kill_deadline = exit.lease_expired.then_some(now.mono);
                state.exit = Some(exit.clone());
                HostState::Exited
            }
        };
        state
    }

    pub(super) fn desired(&self) -> Desired {
        match self.task.desired {
            TaskState::Remove => Desired::Removed,
            _ if self.unassigned => Desired::Removed,
            _ if self.kill_deadline.is_some() => Desired::Stopped,
            // Once it exits, it gets a successor like any other failed task.
            _ if self.must_stop_unhealthy() && !self.is_terminal() => Desired::Stopped,
            TaskState::Running | TaskState::Complete => Desired::Running,
            TaskState::Shutdown | TaskState::Failed | TaskState::Rejected | TaskState::Orphaned => {
                Desired::Stopped
            }
            TaskState::New
            | TaskState::Pending
            | TaskState::Assigned
            | TaskState::Accepted
            | TaskState::Preparing
            | TaskState::Ready
            | TaskState::Starting => Desired::Ready,
        }
    }

    /// The task has terminated and its addresses can be released.
    pub(super) fn is_cleaned(&self) -> bool {
        self.is_cleaned_up() && self.is_terminal() && !self.task.addresses.is_empty()
    }

    /// Nothing on the node holds its addresses.
    pub(super) fn is_cleaned_up(&self) -> bool {
        matches!(self.host, HostState::Empty | HostState::Cleaned) && self.current_action.is_none()
    }

    /// Whether the task must stop when the node loses contact with the managers.
    pub(super) fn is_leased(&self) -> bool {
        self.task.stops_on_disconnect()
    }

    /// Whether the task has a writable mount.
    pub(super) fn is_writer(&self) -> bool {
        self.task.spec.container.mounts.iter().any(|mount| !mount.read_only)
    }

    /// Whether the task is never restarted.
    pub(super) fn runs_once(&self) -> bool {
        !self.task.spec.restart.restarts_interrupted()
    }

    /// Whether the program has exited by itself, and its policy restarts only an interrupted task.
    pub(super) fn is_final_exit(&self, exit: &Exit) -> bool {
        let was_interrupted = self.stopping.is_some()
            || self.interruption.is_some()
            || exit.was_stopped
            || exit.lease_expired
            || exit.shim_lost;
        // If a host shuts down while no daemon runs, its init system signals the containers.
        let was_killed_with_host = self.exited_by_reboot
            && self.started_at.is_none()
            && !exit.oom
            && matches!(exit.code, KILLED | TERMINATED);
        // The kernel kills a sidecar when the owner of its PID namespace stops.
        let joins_pid_namespace = self.task.spec.sharing().pid.joined().is_some();
        let was_killed_with_owner = joins_pid_namespace && !exit.oom && exit.code == KILLED;
        self.task.spec.restart.on_interruption
            && !was_killed_with_owner
            && self.task.should_run()
            && !was_interrupted
            && !was_killed_with_host
    }

    /// Notes that the addresses were reported as free. This worker will not create the slot's next
    /// task, even after a reboot.
    pub(super) fn mark_released(&mut self) {
        self.addresses_released = true;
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
    pub(super) fn state_to_persist(&self) -> PersistedState {
        let is_running = self.desired() == Desired::Running && !self.is_terminal();
        // Once a manager stops the task or reclaims its addresses, it must not resume after a
        // reboot.
        let stopped_by_manager =
            self.addresses_released || self.task.desired >= TaskState::Shutdown;
        let done = stopped_by_manager || self.persisted.is_some_and(|persisted| persisted.retired);
        let started_once =
            is_running && self.runs_once() && self.status.state >= TaskState::Starting;
        PersistedState {
            should_run: is_running,
            chain_index: self.chain_index,
            retired: done,
            terminated: self.is_terminal(),
            started_once,
            keeps_image_volumes: self.task.keeps_image_volumes,
            unhealthy: self.status.is_unhealthy(),
            closure: self.task.closure(),
        }
    }

    /// Returns the task to persist if the record is stale, and marks the record as current.
    pub(super) fn take_record(&mut self) -> Option<Task> {
        let current = self.state_to_persist();
        if self.persisted.is_none_or(|persisted| persisted == current) {
            return None;
        }
        let is_removed = self.desired() == Desired::Removed;
        let desired = if is_removed { TaskState::Remove } else { self.task.desired };
        self.persisted =
            Some(PersistedState { retired: desired >= TaskState::Shutdown, ..current });
        let has_verdict = current.unhealthy || self.task.status.is_unhealthy();
        let use_local_status = self.is_terminal() || current.started_once || has_verdict;
        let status = if use_local_status { self.status.clone() } else { self.task.status.clone() };
        Some(Task { desired, status, ..self.task.as_ref().clone() })
    }

    /// Whether the record is stale and no other action will rewrite it soon. A leased task waits
    /// until it exits, because no write in progress may delay SIGKILL.
    pub(super) fn needs_persist(&self) -> bool {
        let is_stale = self.persisted.is_some_and(|persisted| persisted != self.state_to_persist());
        let is_running = self.host == HostState::Running && self.stopping.is_none();
        let can_write_now = is_running && !self.is_leased();
        is_stale
            && (can_write_now
                || (self.state_to_persist().retired && self.host == HostState::Cleaned))
    }

    /// The task is shut down or removed, but its record on disk may still say that it is wanted.
    pub(super) fn has_stale_record(&self) -> bool {
        let persisted =
            if self.current_action.is_some() { self.previously_persisted } else { self.persisted };
        let undesired = self.unassigned || self.task.desired >= TaskState::Shutdown;
        undesired && persisted.is_some_and(|record| !record.retired)
    }

    pub(super) fn is_terminal(&self) -> bool {
        self.status.state.is_terminal()
    }

    /// Whether the load balancer may send connections to the task.
    pub(super) fn in_rotation(&self) -> bool {
        self.can_serve() && self.is_healthy()
    }

    /// Whether the task receives connections only if its service has no healthy task.
    pub(super) fn is_fallback(&self) -> bool {
        self.can_serve() && !self.is_healthy() && self.task.may_be_fallback()
    }

    fn can_serve(&self) -> bool {
        let is_running = self.host == HostState::Running && self.desired() >= Desired::Ready;
        is_running && !self.is_terminal() && self.interruption.is_none()
    }

    /// Whether the route table can lead to the task.
    pub(super) fn is_routable(&self) -> bool {
        !self.task.ports.is_empty() || !self.task.spec.networks.is_empty()
    }

    /// Begins the stop sequence of a running container, unless it has begun.
    pub(super) fn begin_stop(&mut self, now: Now) {
        let is_planned = self.interruption.is_none_or(|cause| cause == Interruption::User);
        let new = Stopping {
            since: now.mono,
            generation: None,
            check_connections_at: (is_planned && self.is_routable()).then_some(now.mono),
            signalled: None,
            killed: None,
        };
        self.stopping.get_or_insert(new);
    }

    /// Moves to `state` unless the task is already past it. Returns whether it did.
    pub(super) fn set_state(
        &mut self,
        state: TaskState,
        at: Wall,
        message: &str,
        err: Problem,
    ) -> bool {
        if state < self.status.state || self.is_terminal() {
            return false;
        }
        self.status.state = state;
        self.status.timestamp = at;
        self.status.set_message(message);
        self.status.err = err;
        if state.is_terminal() {
            self.status.pid = 0;
            self.has_uncounted_restart =
                state != TaskState::Shutdown && self.task.may_start(&self.status);
        }
        true
    }

    /// Sets the reason for a retry, unless it is unchanged.
    pub(super) fn set_err(&mut self, state: TaskState, at: Wall, message: &str, err: Problem) {
        if self.status.state < state || self.status.err != err {
            self.set_state(state, at, message, err);
        }
    }

    /// Sets the condition that keeps the task from starting, unless it is unchanged.
    pub(super) fn set_blocked(&mut self, at: Wall, condition: Condition, err: Problem) {
        let state = self.status.state.max(TaskState::Preparing);
        let is_changed =
            self.status.condition.as_ref() != Some(&condition) || self.status.err != err;
        if is_changed && self.set_state(state, at, condition.message(), err) {
            self.status.condition = Some(condition);
        }
    }

    /// Sets the condition after which managers request the progress of the pull.
    pub(super) fn on_pulling(&mut self) {
        if self.status.state == TaskState::Preparing {
            self.status.set_condition(Condition::AwaitsImage);
        }
    }

    /// Handles the start of the container.
    pub(super) fn on_started(&mut self, now: Now, pid: u32) {
        self.host = HostState::Running;
        self.pid = pid;
        self.started_at = Some(now.mono);
        self.start_health_checks(now.mono);
        if self.is_healthy() {
            self.mark_running(now);
        }
    }

    /// Marks the task as running, once its container is started and its health check allows it.
    pub(super) fn mark_running(&mut self, now: Now) {
        let is_restart = self.status.state == TaskState::Running || self.exited_by_reboot;
        let message = if is_restart && self.rebooted { MESSAGE_RESTARTED } else { "started" };
        let err = std::mem::take(&mut self.port_err);
        if self.set_state(TaskState::Running, now.wall, message, err) {
            self.status.pid = self.pid;
            self.status.ports = self.host_ports();
        }
    }

    /// Handles the exit of the container.
    pub(super) fn on_exited(&mut self, exit: Exit) {
        let is_running = self.host == HostState::Running;
        let is_starting =
            matches!(self.current_action, Some(ActionKind::Prepare | ActionKind::Start));
        if self.exit.is_some() || !(is_running || is_starting || self.host == HostState::Created) {
            return;
        }
        self.kill_deadline = self.kill_deadline.or(exit.lease_expired.then(Time::default));
        self.exit = Some(exit);
        if is_running {
            self.host = HostState::Exited;
            if self.assigned {
                self.apply_exit();
            }
        }
    }

    /// Terminates a task whose container exited before it was started. Waits for the outcome of any
    /// action in progress.
    pub(super) fn finish_unstarted(&mut self) {
        if self.host == HostState::Created && self.current_action.is_none() && self.exit.is_some() {
            (self.host, self.retry) = (HostState::Exited, None);
            self.apply_exit();
        }
    }

    /// Sets the terminal state that corresponds to the exit record.
    pub(super) fn apply_exit(&mut self) {
        let Some(exit) = self.exit.clone() else { return };
        if self.absorb_exit(exit.code, exit.at) {
            return;
        }
        let is_final = self.is_final_exit(&exit);
        let is_stopping = self.stopping.is_some() || self.desired() <= Desired::Stopped;
        let was_stopped = exit.was_stopped && self.task.spec.restart.on_interruption;
        let stop_requested = (is_stopping || was_stopped) && !is_final;
        let failed = |text: String| (TaskState::Failed, "started", text);
        let unhealthy =
            self.must_stop_unhealthy() && !self.unassigned && self.kill_deadline.is_none();
        let (state, message, err) = if unhealthy && self.task.desired <= TaskState::Complete {
            failed(self.unhealthy_err(exit.code))
        } else if stop_requested {
            let mut err = self.stop_err();
            // The failed health check may be the only record of why an update was rolled back.
            if err.is_empty() && self.status.is_unhealthy() {
                err = self.status.err.to_string();
            }
            (TaskState::Shutdown, "shutdown", err)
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
        if self.set_state(state, exit.at, message, Problem::new(err)) {
            self.status.exit_code = (!exit.shim_lost).then_some(exit.code);
            self.status.is_final_exit = is_final;
            self.has_uncounted_restart &= !is_final;
        }
    }

    /// The error for a stop that no manager requested, otherwise empty.
    pub(super) fn stop_err(&self) -> String {
        let is_desired = self.task.desired <= TaskState::Complete;
        if is_desired && self.interruption == Some(Interruption::LostDisk) {
            "stopped: a disk that it uses is no longer mounted".to_owned()
        } else if is_desired && self.interruption == Some(Interruption::LostDevice) {
            "stopped: a device that it uses was unplugged or replaced".to_owned()
        } else if self.kill_deadline.is_none() || !is_desired {
            String::new()
        } else if self.task.has_extended_lease()
            && self.task.spec.on_disconnect == OnDisconnect::Keep
        {
            ERR_STANDBY_LEASE_EXPIRED.to_owned()
        } else {
            ERR_LEASE_EXPIRED.to_owned()
        }
    }

    /// Schedules a retry with exponential backoff.
    pub(super) fn schedule_retry(&mut self, now: Now) {
        self.schedule_retry_within(now, RETRY_MAX);
    }

    pub(super) fn schedule_retry_within(&mut self, now: Now, wait_max: Span) {
        let wait = self.retry.map_or(RETRY_MIN, |last| {
            Span(last.wait.0.saturating_mul(2)).clamp(RETRY_MIN, wait_max)
        });
        let since = self.retry.map_or(now.mono, |last| last.since);
        self.retry = Some(Retry { since, at: now.mono + wait, wait });
    }

    /// Forgets the failures of a task that has yet to start.
    pub(super) fn reset_start_backoff(&mut self) {
        let is_unstarted = matches!(self.host, HostState::Partial | HostState::Created);
        if is_unstarted && self.desired() > Desired::Stopped && !self.is_terminal() {
            self.retry = None;
        }
    }

    /// Whether the task is still desired and has been retried for so long that the manager should
    /// decide.
    pub(super) fn is_retry_timeout_reached(&self, now: Time) -> bool {
        let timed_out = self.retry.is_some_and(|last| now >= last.since + RETRY_TIMEOUT);
        timed_out && self.desired() > Desired::Stopped
    }
}
