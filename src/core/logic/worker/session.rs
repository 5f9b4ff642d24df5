//! Tracks the session with the leader and handles its absence: recovered tasks resume and leases
//! expire.
//!
//! **Leases.** A task with on-disconnect=stop must be dead before the managers start a replacement,
//! which they do [`LEASE`] + [`LEASE_MARGIN`](crate::model::task::LEASE_MARGIN) after their last
//! contact with the node. The worker counts from when it *sent* the last request that the leader
//! responded to, which is never later than the leader's starting point. Below, `acked` is that time
//! and `stop_grace` is the task's grace period, capped at [`LEASE_GRACE_MAX`]:
//!
//! ```text
//! acked + LEASE − grace   stop signal, without waiting for the proxy
//! acked + LEASE           SIGKILL
//! acked + LEASE + MARGIN  the managers may start another
//! ```
//!
//! The margin covers the kill itself and clock drift. A newly started daemon has had no contact, so
//! it counts from its start.
//!
//! **If the daemon is dead or stalled**, the containers' shims enforce the last lease that the
//! worker published ([`Output::Lease`]). The worker publishes none until it has reached a leader.
//!
//! ```text
//! acked + LEASE                      stop signal by the shim
//! acked + LEASE + LEASE_GRACE_SHIM   SIGKILL by the shim
//! ```
//!
//! Shims of earlier releases do not enforce leases. A task that a daemon finds running, and that
//! the first manager to respond does not want, may therefore already have a replacement. It is
//! killed after its grace period, capped at [`LEASE_GRACE_MAX`].
//!
//! A start that is delayed until the lease expires is skipped
//! ([`Action::Start`](super::io::Action)).

use super::Worker;
use super::io::Output;
use super::next_step::stop_grace;
use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};
use crate::base::time::{Now, Span, Time};
use crate::model::task::{LEASE, LEASE_GRACE_SHIM, Task};

/// How long after startup to wait for a manager before resuming recovered tasks.
pub(crate) const STARTUP_HOLD: Span = Span::from_secs(2);

/// After this long without a session the worker restarts tasks by itself.
pub(crate) const LOCAL_RESTART_DELAY: Span = Span::from_secs(5);

/// Maximum time between the stop signal and SIGKILL when a lease expires.
pub(crate) const LEASE_GRACE_MAX: Span = Span::from_secs(2);

/// The session with the leader.
#[derive(Debug)]
pub(super) struct Session {
    open: bool,
    /// No report has been sent in this session yet.
    needs_first_report: bool,
    /// When the session was lost, or the daemon's start time.
    lost_at: Time,
    /// Recovered tasks are left alone until this time.
    hold_until: Option<Time>,
    /// Send time of the last request that the leader responded to.
    last_contact: Time,
    /// This run of the daemon has reached a leader, so `last_contact` is valid for the shims' lease.
    has_reached_leader: bool,
    single_manager: bool,
    /// The lease last published to the shims by this run of the daemon.
    lease: Option<Lease>,
}

/// The time until which leased tasks may run; `None` means no limit.
type Lease = Option<Time>;

impl Session {
    /// Creates the initial, disconnected state.
    pub(super) fn new(now: Time, single_manager: bool) -> Self {
        Self {
            open: false,
            needs_first_report: false,
            lost_at: now,
            hold_until: Some(now + STARTUP_HOLD),
            last_contact: now,
            has_reached_leader: false,
            single_manager,
            lease: None,
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        self.open
    }

    /// Whether this node is the only manager, so that no other can reassign its tasks.
    pub(super) const fn is_single_manager(&self) -> bool {
        self.single_manager
    }

    /// Opens a session.
    pub(super) const fn start(&mut self) {
        (self.open, self.needs_first_report, self.has_reached_leader) = (true, true, true);
        self.hold_until = None;
    }

    /// True once for each session.
    pub(super) const fn take_first_report(&mut self) -> bool {
        std::mem::replace(&mut self.needs_first_report, false)
    }

    /// Closes the session.
    pub(super) const fn close(&mut self, now: Time) {
        if self.open {
            self.open = false;
            self.lost_at = now;
        }
    }

    /// Records a response from the leader.
    pub(super) fn record_response(&mut self, at: Time, single_manager: bool) {
        self.last_contact = self.last_contact.max(at);
        (self.has_reached_leader, self.single_manager) = (true, single_manager);
    }

    /// The time from which the worker restarts tasks itself; `None` during a session.
    pub(super) fn autonomous_from(&self) -> Option<Time> {
        (!self.open).then(|| self.lost_at + LOCAL_RESTART_DELAY)
    }

    /// The lease to publish to the shims, if it changed.
    fn changed_lease(&mut self) -> Option<Lease> {
        let lease = (!self.single_manager).then(|| self.last_contact + LEASE);
        let changed = self.has_reached_leader && self.lease != Some(lease);
        changed.then(|| *self.lease.insert(lease))
    }

    /// When the task's current lease expires, or `None` if it does not.
    pub(super) fn lease_expiry(&self, state: &TaskMachine) -> Option<Time> {
        (!self.single_manager && state.is_leased()).then(|| self.last_contact + LEASE)
    }

    /// When to start stopping a task so that it is dead when its lease expires.
    fn stop_at(&self, state: &TaskMachine) -> Option<Time> {
        let is_starting = state.current_action == Some(ActionKind::Start);
        let is_running = state.host == HostState::Running || is_starting;
        let live = is_running || (state.assigned && !state.is_terminal());
        let expiry = self.lease_expiry(state).filter(|_| state.kill_deadline.is_none() && live)?;
        Some(expiry - stop_grace(&state.task).min(LEASE_GRACE_MAX))
    }

    /// The next hold or lease deadline.
    pub(super) fn deadline<'a>(
        &self,
        tasks: impl Iterator<Item = &'a TaskMachine>,
    ) -> Option<Time> {
        let (mut has_unassigned, mut next) = (false, None);
        for state in tasks {
            has_unassigned |= !state.assigned;
            next = self.stop_at(state).into_iter().chain(next).min();
        }
        self.hold_until.filter(|_| has_unassigned).into_iter().chain(next).min()
    }
}

/// The grace period that the shim of a leased task allows between the stop signal and SIGKILL.
#[must_use]
pub fn shim_grace(task: &Task) -> Option<Span> {
    task.stops_on_disconnect().then(|| stop_grace(task).min(LEASE_GRACE_SHIM))
}

impl Worker {
    /// Publishes the lease to the shims if any leased task exists.
    pub(super) fn publish_lease(&mut self, out: &mut Vec<Output>) {
        if self.tasks.values().any(|state| state.is_leased() && !state.is_cleaned_up())
            && let Some(until) = self.session.changed_lease()
        {
            out.push(Output::Lease { until });
        }
    }

    /// Applies a manager's decision to leased tasks that kept running while no daemon tracked their
    /// lease.
    pub(super) fn confirm_leases(&mut self, now: Now) {
        let single_manager = self.session.is_single_manager();
        for state in self.tasks.values_mut().filter(|state| state.lease_unconfirmed) {
            if state.desired() > Desired::Stopped {
                // A task that the worker started itself still needs a manager's decision.
                state.lease_unconfirmed = !state.assigned || state.chain_index.is_some();
                continue;
            }
            state.lease_unconfirmed = false;
            if state.host == HostState::Running && !single_manager {
                state.kill_deadline = state.kill_deadline.or(Some(now.mono + LEASE_GRACE_MAX));
            }
        }
    }

    /// Handles the expiry of the startup hold and of leases.
    pub(super) fn expire_deadlines(&mut self, now: Now) {
        let hold_expired = self.session.hold_until.is_some_and(|hold| now.mono >= hold);
        for state in self.tasks.values_mut() {
            // A leased task that is not running stays held until a manager confirms that it runs
            // nowhere else.
            if hold_expired && (!state.is_leased() || state.host == HostState::Running) {
                state.resume(now);
            }
            if self.session.stop_at(state).is_some_and(|end| now.mono >= end) {
                state.resume(now);
                state.kill_deadline = Some(self.session.last_contact + LEASE);
            }
        }
        if hold_expired {
            self.session.hold_until = None;
        }
    }
}
