//! Tracks the session with the leader and handles its absence: recovered tasks resume and leases
//! expire.
//!
//! **Leases.** A task with on-disconnect=stop must be dead before the managers start a replacement,
//! which they do [`LEASE`] + [`LEASE_MARGIN`](crate::model::task::LEASE_MARGIN) after their last
//! contact with the node. The worker counts from when it *sent* the last request that the leader
//! responded to, which is never later than the leader's starting point. Below, `acked` is that time
//! and `grace` is the task's grace period, capped at [`LEASE_GRACE_MAX`]:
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
use super::machine::{Doing, Host, Machine, Wanted};
use super::next::grace;
use crate::base::time::{Now, Span, Time};
use crate::model::service::OnDisconnect;
use crate::model::task::{LEASE, LEASE_GRACE_SHIM, Task};

/// How long after startup to wait for a manager before resuming recovered tasks.
pub const START_HOLD: Span = Span::from_secs(2);

/// After this long without a session the worker restarts tasks by itself.
pub const AUTONOMY_AFTER: Span = Span::from_secs(5);

/// Maximum time between the stop signal and SIGKILL when a lease expires.
pub const LEASE_GRACE_MAX: Span = Span::from_secs(2);

/// The session with the leader.
#[derive(Debug)]
pub(super) struct Session {
    open: bool,
    /// No report has been sent in this session yet.
    fresh: bool,
    /// When the session was lost, or the daemon's start time.
    lost: Time,
    /// Recovered tasks are left alone until this time.
    hold: Option<Time>,
    /// Send time of the last request that the leader responded to.
    heard: Time,
    /// This run of the daemon has reached a leader, so `heard` is valid for the shims' lease.
    known: bool,
    alone: bool,
    /// The lease last published to the shims by this run of the daemon.
    lease: Option<Lease>,
}

/// The time until which leased tasks may run; `None` means no limit.
type Lease = Option<Time>;

impl Session {
    /// Creates the initial, disconnected state.
    pub(super) fn new(now: Time, alone: bool) -> Self {
        Self {
            open: false,
            fresh: false,
            lost: now,
            hold: Some(now + START_HOLD),
            heard: now,
            known: false,
            alone,
            lease: None,
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        self.open
    }

    /// Whether this node is the only manager, so that no other can reassign its tasks.
    pub(super) const fn is_alone(&self) -> bool {
        self.alone
    }

    /// Opens a session.
    pub(super) const fn begin(&mut self) {
        (self.open, self.fresh, self.known) = (true, true, true);
        self.hold = None;
    }

    /// True once for each session.
    pub(super) const fn take_fresh(&mut self) -> bool {
        std::mem::replace(&mut self.fresh, false)
    }

    /// Closes the session.
    pub(super) const fn lose(&mut self, now: Time) {
        if self.open {
            self.open = false;
            self.lost = now;
        }
    }

    /// Records a response from the leader.
    pub(super) fn hear(&mut self, at: Time, alone: bool) {
        self.heard = self.heard.max(at);
        (self.known, self.alone) = (true, alone);
    }

    /// The time from which the worker restarts tasks itself; `None` during a session.
    pub(super) fn autonomous_from(&self) -> Option<Time> {
        (!self.open).then(|| self.lost + AUTONOMY_AFTER)
    }

    /// The lease to publish to the shims, if it changed.
    fn renew(&mut self) -> Option<Lease> {
        let lease = (!self.alone).then(|| self.heard + LEASE);
        let news = self.known && self.lease != Some(lease);
        news.then(|| *self.lease.insert(lease))
    }

    /// When the task's current lease expires, or `None` if it does not.
    pub(super) fn lease_over(&self, machine: &Machine) -> Option<Time> {
        (!self.alone && machine.is_leased()).then(|| self.heard + LEASE)
    }

    /// When to start stopping a task so that it is dead when its lease expires.
    fn lease_end(&self, machine: &Machine) -> Option<Time> {
        let starts = machine.doing == Some(Doing::Start);
        let runs = machine.host == Host::Running || starts;
        let live = runs || (machine.assigned && !machine.is_over());
        let over = self.lease_over(machine).filter(|_| machine.cut_off.is_none() && live)?;
        Some(over - grace(&machine.task).min(LEASE_GRACE_MAX))
    }

    /// The next hold or lease deadline.
    pub(super) fn deadline<'a>(&self, tasks: impl Iterator<Item = &'a Machine>) -> Option<Time> {
        let (mut held, mut next) = (false, None);
        for machine in tasks {
            held |= !machine.assigned;
            next = self.lease_end(machine).into_iter().chain(next).min();
        }
        self.hold.filter(|_| held).into_iter().chain(next).min()
    }
}

/// The grace period that the shim of a leased task allows between the stop signal and SIGKILL.
#[must_use]
pub fn shim_grace(task: &Task) -> Option<Span> {
    (task.spec.on_disconnect == OnDisconnect::Stop).then(|| grace(task).min(LEASE_GRACE_SHIM))
}

impl Worker {
    /// Publishes the lease to the shims if any leased task exists.
    pub(super) fn renew(&mut self, out: &mut Vec<Output>) {
        if self.tasks.values().any(|machine| machine.is_leased() && !machine.is_out())
            && let Some(until) = self.session.renew()
        {
            out.push(Output::Lease { until });
        }
    }

    /// Applies a manager's decision to leased tasks that kept running while no daemon tracked their
    /// lease.
    pub(super) fn cover(&mut self, now: Now) {
        let alone = self.session.is_alone();
        for machine in self.tasks.values_mut().filter(|machine| machine.uncovered) {
            if machine.wanted() > Wanted::Stopped {
                // A task that the worker started itself still needs a manager's decision.
                machine.uncovered = !machine.assigned || machine.own.is_some();
                continue;
            }
            machine.uncovered = false;
            if machine.host == Host::Running && !alone {
                machine.cut_off = machine.cut_off.or(Some(now.mono + LEASE_GRACE_MAX));
            }
        }
    }

    /// Handles the expiry of the startup hold and of leases.
    pub(super) fn attend(&mut self, now: Now) {
        let released = self.session.hold.is_some_and(|hold| now.mono >= hold);
        for machine in self.tasks.values_mut() {
            // A leased task that is not running stays held until a manager confirms that it runs
            // nowhere else.
            if released && (!machine.is_leased() || machine.host == Host::Running) {
                machine.release(now);
            }
            if self.session.lease_end(machine).is_some_and(|end| now.mono >= end) {
                machine.release(now);
                machine.cut_off = Some(self.session.heard + LEASE);
            }
        }
        if released {
            self.session.hold = None;
        }
    }
}
