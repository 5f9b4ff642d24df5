//! Simulates worker sessions with the leader: setup, message delivery, teardown and the leader's
//! failure detection.

use skep::base::id::NodeId;
use skep::base::time::{Span, Time};
use skep::logic::failure_detector::{FailureDetector, PING_INTERVAL, SESSION_TIMEOUT};
use skep::logic::manager::io as mio;
use skep::logic::worker::io as wio;
use skep::model::node::Role;
use skep::model::protocol::peer::CloseReason;

use super::session::{RETRANSMIT_DELAY, Session, SessionMessage};
use super::{Event, World};
use crate::trace::trace;

/// Interval of the leader's liveness checks.
const LIVENESS_CHECK_INTERVAL: Span = Span::from_millis(200);

/// Interval between a worker's attempts to find the leader.
const RECONNECT_INTERVAL: Span = Span::from_millis(300);

impl World {
    fn machine_index(&self, id: NodeId) -> Option<usize> {
        self.machines.iter().position(|it| it.id == id)
    }

    /// Whether two hosts can reach each other in both directions.
    pub(super) fn are_connected(&self, a: usize, b: usize) -> bool {
        self.net.can_reach(a, b) && self.net.can_reach(b, a)
    }

    fn is_daemon_running(&self, machine: usize) -> bool {
        self.machines[machine].is_up() && self.machines[machine].frozen_until <= self.now
    }

    /// Tries to connect a worker to the leader.
    pub(super) fn connect(&mut self, machine: usize, incarnation: u64) {
        let it = &self.machines[machine];
        if it.incarnation != incarnation || !it.is_up() || it.session.is_some() {
            return;
        }
        let try_again = Event::Connect(machine, incarnation);
        if it.frozen_until > self.now {
            return self.queue.push(it.frozen_until, try_again);
        }
        // The worker asks its local manager, or a random one, for the current leader.
        let managers: Vec<usize> =
            (0..self.machines.len()).filter(|n| self.machines[*n].manager.is_some()).collect();
        if managers.is_empty() || !it.joined {
            return self.schedule(RECONNECT_INTERVAL, try_again);
        }
        let any = managers[usize::try_from(self.rng.below(managers.len() as u64)).unwrap()];
        let contacted = if it.leader.is_some() { machine } else { any };
        let reached = self.are_connected(machine, contacted) && self.is_daemon_running(contacted);
        let leader = self.machines[contacted]
            .leader
            .filter(|_| reached)
            .and_then(|id| self.machine_index(id));
        let Some(leader) = leader else { return self.schedule(RECONNECT_INTERVAL, try_again) };
        let can_connect = self.are_connected(machine, leader)
            && self.is_daemon_running(leader)
            && self.machines[leader].is_leader();
        if can_connect {
            self.open_session(machine, leader);
        } else {
            self.schedule(RECONNECT_INTERVAL, try_again);
        }
    }

    fn open_session(&mut self, machine: usize, manager: usize) {
        self.sessions += 1;
        let number = self.sessions;
        let now = self.now;
        trace!(now, "{machine} has session {number} with {manager}");
        self.machines[machine].session = Some(Session {
            number,
            manager,
            incarnation: self.machines[manager].incarnation,
            leadership_generation: self.machines[manager].leadership_generation,
            to_worker: std::collections::VecDeque::new(),
            to_manager: std::collections::VecDeque::new(),
            worker_received_at: now,
            manager_received_at: now,
        });
        let node = self.machines[machine].id;
        let description = self.machines[machine].description();
        self.machines[manager].membership.session_opened(now, node);
        self.machines[machine].last_not_ready = Some(now);
        self.schedule(PING_INTERVAL, Event::Ping(machine, number));
        self.step_manager(
            manager,
            mio::Input::WorkerJoined { node, description, feature_level: self.feature_level() },
        );
    }

    /// Sends a message to a worker over its session with this manager.
    pub(super) fn send_to_worker(
        &mut self,
        manager: usize,
        machine: usize,
        message: SessionMessage,
    ) {
        self.send_on_session(machine, Some(manager), message);
    }

    /// Sends a message to the leader over the worker's session.
    pub(super) fn send_to_leader(&mut self, machine: usize, message: SessionMessage) {
        self.send_on_session(machine, None, message);
    }

    fn send_on_session(&mut self, machine: usize, from: Option<usize>, message: SessionMessage) {
        let Some(session) = &mut self.machines[machine].session else { return };
        if from.is_some_and(|manager| manager != session.manager) {
            return;
        }
        let to_manager = from.is_none();
        let (number, manager) = (session.number, session.manager);
        let stream = if to_manager { &mut session.to_manager } else { &mut session.to_worker };
        stream.push_back(message);
        assert!(stream.len() < 10_000, "invariant_queues_are_bounded: a session");
        if stream.len() == 1 {
            let wait = if machine == manager { Span(20) } else { self.net.delay(&mut self.rng) };
            self.schedule(wait, Event::Stream(machine, number, to_manager));
        }
    }

    /// Delivers the next message of a stream, or schedules its retransmission.
    pub(super) fn deliver_next(&mut self, machine: usize, number: u64, to_manager: bool) {
        let now = self.now;
        let Some(session) = &self.machines[machine].session else { return };
        if session.number != number {
            return;
        }
        let manager = session.manager;
        // The manager was elected again, so messages of the old session are dropped.
        if self.machines[manager].is_leader() && !self.is_leader_unchanged(session) {
            return;
        }
        let (from, to) = if to_manager { (machine, manager) } else { (manager, machine) };
        let retry = Event::Stream(machine, number, to_manager);
        let frozen_until = self.machines[to].frozen_until;
        if frozen_until > now {
            return self.queue.push(frozen_until, retry);
        }
        let lost = self.rng.below(1_000) < self.net.quality.loss;
        if !self.net.can_reach(from, to) || (lost && from != to) {
            return self.schedule(RETRANSMIT_DELAY, retry);
        }
        let delay = if from == to { Span(20) } else { self.net.delay(&mut self.rng) };
        let Some(session) = &mut self.machines[machine].session else { return };
        let stream = if to_manager { &mut session.to_manager } else { &mut session.to_worker };
        let Some(message) = stream.pop_front() else { return };
        if !stream.is_empty() {
            self.schedule(delay, retry);
        }
        if to_manager {
            self.leader_receive(machine, manager, message)
        } else {
            self.worker_receive(machine, message)
        }
    }

    fn leader_receive(&mut self, machine: usize, manager: usize, message: SessionMessage) {
        let now = self.now;
        let node = self.machines[machine].id;
        if let Some(session) = &mut self.machines[machine].session {
            session.manager_received_at = now;
        }
        self.machines[manager].membership.record_message(now, node);
        match message {
            SessionMessage::Report(report) => {
                trace!(now, "{manager} receives from {machine} {}", format_report(&report));
                self.step_manager(manager, mio::Input::Report { node, report });
            }
            SessionMessage::Ping(sent) => {
                self.send_to_worker(manager, machine, SessionMessage::Pong(sent));
                self.step_manager(manager, mio::Input::WorkerResponded { node });
            }
            SessionMessage::Assign(_) | SessionMessage::Mesh(_) | SessionMessage::Pong(_) => {}
        }
    }

    fn worker_receive(&mut self, machine: usize, message: SessionMessage) {
        let now = self.now;
        if let Some(session) = &mut self.machines[machine].session {
            session.worker_received_at = now;
        }
        match message {
            SessionMessage::Assign(assignments) => {
                trace!(now, "{machine} is assigned {}", format_assignments(&assignments));
                if assignments.complete {
                    self.machines[machine].synced_since = Some(now);
                }
                self.step_worker(machine, wio::Input::Assignments(assignments));
            }
            SessionMessage::Mesh(update) => {
                trace!(now, "{machine} receives {update:?}");
                self.step_worker(machine, wio::Input::Mesh(update));
            }
            SessionMessage::Pong(sent) => {
                let single_manager = self.machines[machine].is_sole_manager();
                self.step_worker(machine, wio::Input::LeaderResponded { at: sent, single_manager });
            }
            SessionMessage::Report(_) | SessionMessage::Ping(_) => {}
        }
    }

    /// Sends a worker's ping and checks whether the leader has timed out.
    pub(super) fn ping(&mut self, machine: usize, number: u64) {
        let Some(session) = &self.machines[machine].session else { return };
        if session.number != number {
            return;
        }
        let frozen_until = self.machines[machine].frozen_until;
        if frozen_until > self.now {
            return self.queue.push(frozen_until, Event::Ping(machine, number));
        }
        let gone = !self.is_leader_unchanged(session);
        if gone || self.now.since(session.worker_received_at) > SESSION_TIMEOUT {
            return self.close_session(machine);
        }
        let manager = session.manager;
        self.apply_role(machine, manager);
        let sent = self.machines[machine].clock.mono(self.now);
        self.send_to_leader(machine, SessionMessage::Ping(sent));
        self.schedule(PING_INTERVAL, Event::Ping(machine, number));
    }

    /// Applies the role, manager or worker, that the session reports for the node.
    fn apply_role(&mut self, machine: usize, manager: usize) {
        let Some(leader) = &self.machines[manager].manager else { return };
        let it = &self.machines[machine];
        let Some(node) = leader.store().node(it.id) else { return };
        let member = leader.raft().is_participant(it.id);
        if node.spec.role == Role::Worker && !member && it.manager.is_some() {
            self.remove_manager(machine);
        } else if node.spec.role == Role::Manager && it.manager.is_none() && it.can_manage {
            trace!(self.now, "{machine} is a manager again");
            let now = self.now;
            self.machines[machine].start_manager(&mut self.rng, now);
            self.machines[machine].update_deadline(now);
        } else if node.spec.role == Role::Manager && it.manager.is_some() && node.manager.is_none()
        {
            self.report_address(machine, manager);
        } else if node.spec.role == Role::Manager
            && it.manager.as_ref().is_some_and(|it| it.raft().is_retired())
        {
            trace!(self.now, "{machine} is a manager of the new epoch");
            self.remove_manager(machine);
            let now = self.now;
            self.machines[machine].start_manager(&mut self.rng, now);
            self.machines[machine].update_deadline(now);
        }
    }

    /// Whether the manager has been the leader continuously since the session started.
    fn is_leader_unchanged(&self, session: &Session) -> bool {
        let it = &self.machines[session.manager];
        it.incarnation == session.incarnation
            && it.leadership_generation == session.leadership_generation
            && it.is_leader()
    }

    /// Stops a host's manager and erases its log.
    pub(super) fn remove_manager(&mut self, machine: usize) {
        trace!(self.now, "{machine} is no longer a manager");
        let fsync = self.fsync;
        let was_leader = self.machines[machine].is_leader();
        self.machines[machine].drop_manager(fsync);
        self.clear_superseded(machine);
        if was_leader {
            self.close_sessions_of(machine);
        }
        let now = self.now;
        self.machines[machine].update_deadline(now);
    }

    /// Closes the worker's side of a session.
    pub(super) fn close_session(&mut self, machine: usize) {
        let Some(session) = self.machines[machine].session.take() else { return };
        trace!(self.now, "{machine} loses session {}", session.number);
        self.machines[machine].synced_since = None;
        let incarnation = self.machines[machine].incarnation;
        self.schedule(Span::from_millis(50), Event::Connect(machine, incarnation));
        self.step_worker(machine, wio::Input::SessionLost);
        let manager = session.manager;
        if self.is_leader_unchanged(&session) {
            let node = self.machines[machine].id;
            self.step_manager(manager, mio::Input::WorkerLeft { node });
        }
    }

    /// Closes the sessions of a manager that lost leadership.
    pub(super) fn close_sessions_of(&mut self, manager: usize) {
        self.machines[manager].leadership_generation += 1;
        self.machines[manager].membership = FailureDetector::default();
        for machine in 0..self.machines.len() {
            let session = self.machines[machine].session.as_ref();
            if let Some(session) = session.filter(|session| session.manager == manager) {
                // The worker detects the closure at its next ping.
                self.schedule(Span::from_millis(5), Event::Ping(machine, session.number));
            }
        }
    }

    /// Starts a new leader's liveness checks. Its gossip state is available immediately.
    pub(super) fn start_liveness_checks(&mut self, manager: usize) {
        for machine in 0..self.machines.len() {
            self.feed_liveness(manager, machine);
        }
        let incarnation = self.machines[manager].incarnation;
        self.schedule(LIVENESS_CHECK_INTERVAL, Event::LivenessCheck(manager, incarnation));
    }

    /// Feeds a host's kernel and gossip liveness signals to a manager. A host is watched once it
    /// has joined.
    fn feed_liveness(&mut self, manager: usize, machine: usize) {
        let now = self.now;
        let (node, joined) = (self.machines[machine].id, self.machines[machine].joined);
        let alive = self.machines[machine].powered_on && self.are_connected(manager, machine);
        let membership = &mut self.machines[manager].membership;
        if joined {
            membership.track(now, node, if alive { now } else { Time(0) });
        }
        if alive {
            membership.record_probe_response(now, node);
            membership.record_gossip(now, node);
        }
    }

    /// Runs one of the leader's liveness checks.
    pub(super) fn check_liveness(&mut self, manager: usize, incarnation: u64) {
        let it = &self.machines[manager];
        if it.incarnation != incarnation || !it.is_leader() {
            return;
        }
        let retry = Event::LivenessCheck(manager, incarnation);
        if it.frozen_until > self.now {
            return self.queue.push(it.frozen_until, retry);
        }
        let now = self.now;
        for machine in 0..self.machines.len() {
            self.feed_liveness(manager, machine);
            let session = self.machines[machine].session.as_ref();
            if session.is_none_or(|it| it.manager != manager || !self.is_leader_unchanged(it)) {
                let node = self.machines[machine].id;
                self.machines[manager].membership.session_closed(node, CloseReason::Silent);
            }
        }
        let transitions = self.machines[manager].membership.evaluate(now);
        // Record this before the leader acts on the result.
        for machine in 0..self.machines.len() {
            if !self.machines[manager].membership.is_ready(self.machines[machine].id) {
                self.machines[machine].last_not_ready = Some(now);
            }
        }
        for (node, state) in transitions {
            let Some(machine) = self.machine_index(node) else {
                // The host was replaced by a node with a new id.
                self.machines[manager].membership.untrack(node);
                continue;
            };
            trace!(now, "{manager} marks {machine} as {state:?}");
            self.step_manager(manager, mio::Input::Health { node, state });
            if self.machines[manager].incarnation != incarnation {
                return;
            }
        }
        self.schedule(LIVENESS_CHECK_INTERVAL, retry);
    }

    /// How long this host has had a session without being considered not ready. `None` without a
    /// session.
    pub(super) fn session_stable_for(&self, machine: usize) -> Option<Span> {
        self.machines[machine].stable_for(self.now)
    }
}

fn format_assignments(assignments: &mio::Assignments) -> String {
    let tasks: Vec<String> =
        assignments.tasks.iter().map(|task| format!("{}:{:?}", task.id, task.desired)).collect();
    let fence = assignments.fence;
    format!(
        "({},{},{}) complete {} {tasks:?} removed {:?}",
        fence.epoch, fence.term, fence.index, assignments.complete, assignments.removed
    )
}

fn format_report(report: &mio::Report) -> String {
    let statuses: Vec<String> =
        report.statuses.iter().map(|(id, status)| format!("{id}:{:?}", status.state)).collect();
    let adopted: Vec<String> = report
        .adopted
        .iter()
        .map(|it| {
            let base = it.status.as_ref().map(|status| status.state);
            format!("{} ({base:?}) -> {} {:?}", it.base, it.task.id, it.task.status.state)
        })
        .collect();
    let (cleaned, removed) = (&report.cleaned, &report.removed);
    format!("{statuses:?} cleaned {cleaned:?} removed {removed:?} adopted {adopted:?}")
}
