//! Decides the next action for one task. Pure.

use skep_base::time::{Span, Time};

use super::task_machine::{ActionKind, Desired, HostState, Stopping, TaskMachine};

/// How long to wait for the proxy to remove a task from the rotation before sending the stop
/// signal.
pub(crate) const ROTATION_LEAVE_TIMEOUT: Span = Span::from_secs(1);

/// How long after the decision to stop a task its open connections may delay the stop signal. Swarm
/// always waits this long.
pub const DRAIN_TIMEOUT: Span = Span::from_secs(2);

/// The interval at which those connections are checked.
pub const DRAIN_POLL_INTERVAL: Span = Span::from_millis(50);

/// How long to wait for the proxy to confirm a task's ports before starting the task anyway.
pub(crate) const PORT_BIND_TIMEOUT: Span = Span::from_secs(5);

/// How long to wait for an interface to get an address before rejecting a task with a port on it.
/// After a boot, an interface has no address until it is configured.
pub(crate) const INTERFACE_TIMEOUT: Span = Span::from_secs(60);

/// SIGKILL is sent again after this long; the wait doubles.
pub(crate) const KILL_RETRY_INTERVAL: Span = Span::from_secs(10);

/// The longest wait between two SIGKILLs, in doublings of [`KILL_RETRY_INTERVAL`].
const KILL_DOUBLINGS_MAX: u32 = 6;

/// The next step for a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Wait for an input.
    Idle,
    /// Wait until this time.
    Wait(Time),
    /// Perform this action.
    Act(ActionKind),
    /// The task is fully removed and no longer desired.
    Done,
}

/// Decides a task's next step. `applied` is the newest route table generation that the proxy
/// applied.
pub(super) fn next_step(state: &TaskMachine, now: Time, applied: u64) -> Step {
    if !state.assigned || state.current_action.is_some() {
        return Step::Idle;
    }
    let desired = desired_step(state, now, applied);
    let should_persist = desired == Step::Idle && state.needs_persist();
    let step = if should_persist { Step::Act(ActionKind::Persist) } else { desired };
    match (step, state.retry) {
        // The backoff after a failed record write must not delay a signal.
        (Step::Act(ActionKind::CheckConnections | ActionKind::Stop | ActionKind::Kill), _) => step,
        (Step::Act(ActionKind::Prepare), _) if state.awaits_hardware => Step::Idle,
        (Step::Act(_), Some(retry)) if now < retry.at => Step::Wait(retry.at),
        (step, _) => step,
    }
}

fn desired_step(state: &TaskMachine, now: Time, applied: u64) -> Step {
    let desired =
        if state.is_terminal() { state.desired().min(Desired::Stopped) } else { state.desired() };
    match (state.host, desired) {
        (HostState::Empty, Desired::Removed) => Step::Done,
        (HostState::Running, _)
            if let Some(stopping) = state.stopping.filter(|_| state.interruption.is_some()) =>
        {
            stop(state, stopping, now, applied)
        }
        (HostState::Running, Desired::Ready | Desired::Running) if state.needs_gate() => {
            Step::Act(ActionKind::SetGate)
        }
        (HostState::Created | HostState::Running, Desired::Ready | Desired::Running)
            if state.has_open_record() =>
        {
            Step::Act(ActionKind::Persist)
        }
        (HostState::Empty | HostState::Cleaned, Desired::Stopped)
        | (HostState::Created, Desired::Ready)
        | (HostState::Running, Desired::Ready | Desired::Running)
        | (HostState::Cleaned, Desired::Ready) => Step::Idle,
        (HostState::Empty | HostState::Partial, Desired::Ready | Desired::Running)
        | (HostState::Cleaned, Desired::Running) => Step::Act(ActionKind::Prepare),
        // It may have run until the reboot, so keep its log and volumes as history.
        (HostState::Partial | HostState::Created, Desired::Stopped)
            if state.rebooted || state.status.exit_code.is_some() =>
        {
            Step::Act(ActionKind::Clean)
        }
        // A task that never ran has no log to keep.
        (HostState::Partial | HostState::Created, Desired::Stopped)
        | (
            HostState::Partial | HostState::Created | HostState::Exited | HostState::Cleaned,
            Desired::Removed,
        ) => Step::Act(ActionKind::Remove),
        (HostState::Created, Desired::Running) => start(state, now, applied),
        (HostState::Running, Desired::Stopped | Desired::Removed) => {
            state.stopping.map_or(Step::Idle, |stopping| stop(state, stopping, now, applied))
        }
        (HostState::Exited, Desired::Stopped | Desired::Ready | Desired::Running) => {
            Step::Act(ActionKind::Clean)
        }
    }
}

/// Starts once the proxy holds the task's ports.
fn start(state: &TaskMachine, now: Time, applied: u64) -> Step {
    if let Some(since) = state.awaiting_interface_since {
        return Step::Wait(since + INTERFACE_TIMEOUT);
    }
    match state.ports_generation {
        Some((generation, since)) if applied < generation && now < since + PORT_BIND_TIMEOUT => {
            Step::Wait(since + PORT_BIND_TIMEOUT)
        }
        Some(_) | None => Step::Act(ActionKind::Start),
    }
}

/// The stop sequence: leave the rotation, drain, stop signal, grace period, SIGKILL.
///
/// A writer's record is rewritten once during the grace period, so that a power cut in that period
/// does not restart it on data that the managers have given up. A leased task cannot restart anyway.
fn stop(state: &TaskMachine, stopping: Stopping, now: Time, applied: u64) -> Step {
    let out_of_rotation = stopping.generation.is_some_and(|generation| applied >= generation);
    let leave_deadline = stopping.since + ROTATION_LEAVE_TIMEOUT;
    let kill_at = |at: Time| {
        let grace_end = at + state.task.spec.stop_grace();
        state.kill_deadline.map_or(grace_end, |dead_by| grace_end.min(dead_by))
    };
    let should_persist = state.has_stale_record()
        && state.is_writer()
        && !state.is_leased()
        && state.retry.is_none();
    match (stopping.signalled, stopping.killed) {
        // An expiring lease leaves no time to wait for the proxy or for clients.
        (None, _) if state.kill_deadline.is_some() => Step::Act(ActionKind::Stop),
        (None, _) if out_of_rotation || now >= leave_deadline => drain(stopping, now),
        (None, _) => Step::Wait(leave_deadline),
        (Some(at), None) if now >= kill_at(at) => Step::Act(ActionKind::Kill),
        (Some(_), None) if should_persist => Step::Act(ActionKind::Persist),
        (Some(at), None) => Step::Wait(kill_at(at)),
        (Some(_), Some((at, times))) => {
            let doublings = times.saturating_sub(1).min(KILL_DOUBLINGS_MAX);
            let retry_at = at + Span(KILL_RETRY_INTERVAL.0.saturating_mul(1 << doublings));
            if now >= retry_at { Step::Act(ActionKind::Kill) } else { Step::Wait(retry_at) }
        }
    }
}

/// Sends the stop signal once the task's clients have left, or after [`DRAIN_TIMEOUT`].
fn drain(stopping: Stopping, now: Time) -> Step {
    let deadline = stopping.since + DRAIN_TIMEOUT;
    match stopping.check_connections_at.filter(|_| now < deadline) {
        Some(at) if now < at => Step::Wait(at.min(deadline)),
        Some(_) => Step::Act(ActionKind::CheckConnections),
        None => Step::Act(ActionKind::Stop),
    }
}
