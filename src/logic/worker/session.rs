//! Tracks the session with the leader and handles its absence: recovered tasks resume and leases
//! expire.
//!
//! **Leases.** A task with a lease must be dead before the managers start a replacement or promote
//! a standby. [`skep_model::lease`] has the times. The managers count from their last contact
//! with the node. The worker counts from when it *sent* the last request that the leader responded
//! to, which is never later. The managers' margin covers the kill itself and clock drift. A newly
//! started daemon has had no contact, so it counts from its start.
//!
//! **If the daemon is dead, stalled or newly started**, the containers' shims enforce the last lease
//! that the worker published ([`Output::Lease`]), each with its task's extension. The worker
//! publishes none until it has reached a leader.
//!
//! Shims of earlier releases do not enforce leases. A task with a short lease that a daemon finds
//! running, and that the first manager to respond does not want, may therefore already have a
//! replacement. It is killed after its grace period, capped at [`LEASE_GRACE_MAX`].
//!
//! A start that is delayed until the lease expires is skipped
//! ([`Action::Start`](super::io::Action)).
//!
//! **A metered worker** pings often enough for its shortest lease. Its last contact may be too old
//! for a newly assigned task, which therefore waits for the response to the next ping.

use skep_base::time::{Now, Span, Time};
use skep_model::dispatcher::HEARTBEAT_MIN;
use skep_model::lease::Lease;
use skep_model::task::{LEASE, LEASE_GRACE_MAX};

use super::Worker;
use super::io::Output;
use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};

/// How long after startup to wait for a manager before resuming recovered tasks.
pub(crate) const STARTUP_HOLD: Span = Span::from_secs(2);

/// After this long without a session the worker restarts tasks by itself.
pub(crate) const LOCAL_RESTART_DELAY: Span = Span::from_secs(5);

/// How many times a metered worker pings before a lease would stop its task.
const PINGS_PER_LEASE: u64 = 8;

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
    lease: Option<Expiry>,
    ping_interval: Span,
    /// When the ping interval was shortened, until the leader has responded to a later ping.
    renewing_since: Option<Time>,
}

/// The time until which tasks with a short lease may run; `None` means no limit.
type Expiry = Option<Time>;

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
            ping_interval: HEARTBEAT_MIN,
            renewing_since: None,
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
        self.has_reached_leader = true;
        self.start_without_leader();
    }

    /// Ends the wait for a session once the node is removed. This renews no lease, because the
    /// leader still counts from its last contact.
    pub(super) const fn start_without_leader(&mut self) {
        (self.open, self.needs_first_report, self.hold_until) = (true, true, None);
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
            self.renewing_since = None;
        }
    }

    /// Records a response from the leader. Returns whether tasks have waited for it.
    pub(super) fn record_response(&mut self, at: Time, single_manager: bool) -> bool {
        self.last_contact = self.last_contact.max(at);
        (self.has_reached_leader, self.single_manager) = (true, single_manager);
        self.renewing_since.take_if(|since| at >= *since).is_some()
    }

    /// Whether a task must wait for a newer response before its lease begins.
    pub(super) fn awaits_renewal(&self, state: &TaskMachine) -> bool {
        self.renewing_since.is_some()
            && state.is_leased()
            && state.host != HostState::Running
            && state.current_action != Some(ActionKind::Start)
    }

    /// The time from which the worker restarts tasks itself; `None` during a session.
    pub(super) fn autonomous_from(&self) -> Option<Time> {
        (!self.open).then(|| self.lost_at + LOCAL_RESTART_DELAY)
    }

    /// The lease to publish to the shims, if it changed.
    fn changed_lease(&mut self) -> Option<Expiry> {
        let lease = (!self.single_manager).then(|| self.last_contact + LEASE);
        let changed = self.has_reached_leader && self.lease != Some(lease);
        changed.then(|| *self.lease.insert(lease))
    }

    /// The task's lease, if it can expire.
    fn lease_of(&self, state: &TaskMachine) -> Option<Lease> {
        state.task.lease().filter(|_| !self.single_manager)
    }

    /// The time from which the task's shim would refuse to start it.
    pub(super) fn start_deadline(&self, state: &TaskMachine) -> Option<Time> {
        Some(self.last_contact + LEASE + self.lease_of(state)?.for_shim().extension)
    }

    /// When to send the stop signal and SIGKILL to a task, unless its lease is renewed.
    fn stop_times(&self, state: &TaskMachine) -> Option<(Time, Time)> {
        let is_starting = state.current_action == Some(ActionKind::Start);
        let is_running = state.host == HostState::Running || is_starting;
        let is_waiting = state.assigned && !state.is_terminal() && !self.awaits_renewal(state);
        let live = is_running || is_waiting;
        let lease = self.lease_of(state).filter(|_| state.kill_deadline.is_none() && live)?;
        Some((self.last_contact + lease.stop_after(), self.last_contact + lease.kill_after()))
    }

    /// The next hold or lease deadline.
    pub(super) fn deadline<'a>(
        &self,
        tasks: impl Iterator<Item = &'a TaskMachine>,
    ) -> Option<Time> {
        let (mut has_unassigned, mut next) = (false, None);
        for state in tasks {
            has_unassigned |= !state.assigned;
            next = self.stop_times(state).map(|(stop, _)| stop).into_iter().chain(next).min();
        }
        self.hold_until.filter(|_| has_unassigned).into_iter().chain(next).min()
    }
}

impl Worker {
    /// Whether a leader has responded since the daemon started.
    pub(crate) const fn has_reached_leader(&self) -> bool {
        self.session.has_reached_leader
    }

    /// The interval at which this node's session must ping the leader.
    #[must_use]
    pub const fn ping_interval(&self) -> Span {
        self.session.ping_interval
    }

    pub(super) fn update_ping_interval(&mut self, now: Time) {
        let interval = self.mesh_records().ping_interval(self.config.node).map(|longest| {
            let live = self.tasks.values().filter(|it| !(it.is_terminal() && it.is_cleaned_up()));
            let leases = live.filter_map(|state| state.task.lease());
            leases.map(|it| Span(it.stop_after().0 / PINGS_PER_LEASE)).fold(longest, Span::min)
        });
        let interval = interval.unwrap_or(HEARTBEAT_MIN).max(HEARTBEAT_MIN);
        if interval < self.session.ping_interval && self.session.open {
            self.session.renewing_since = Some(now);
        }
        self.session.ping_interval = interval;
    }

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
            if let Some((stop, kill)) = self.session.stop_times(state)
                && now.mono >= stop
            {
                state.resume(now);
                state.kill_deadline = Some(kill);
            }
        }
        if hold_expired {
            self.session.hold_until = None;
        }
    }
}
