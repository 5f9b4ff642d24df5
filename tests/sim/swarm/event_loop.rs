//! A daemon's event loop. It feeds the production state machines in the same order as
//! `daemon::event_loop` does.

use std::collections::VecDeque;

use skep::base::collections::BTreeMap;
use skep::base::id::{NodeId, RequestId};
use skep::base::time::{Span, Time};
use skep::logic::dispatcher::Dispatcher;
use skep::logic::dispatcher::io::{self as dio, SessionId};
use skep::logic::manager::io::{self as mio, Command, CommandError, Reply};
use skep::logic::security::autolock::AutolockReconciler;
use skep::logic::security::rotation::Rotation;
use skep::logic::security::trust::TrustRecord;
use skep::logic::worker::io as wio;
use skep::logic::worker_session::{self as sio, ShutdownReason, WorkerSession};
use skep::model::node::NodeDescription;
use skep::model::protocol::peer::ManagerAddress;

use super::autolock::Seal;
use super::connections::Side;
use super::joins::PendingJoin;
use super::sessions::RECONNECT_DELAY;
use super::{Event, MachineEvent, World};
use crate::faults::count;
use crate::trace::trace;

/// First request id for the daemons' own commands.
const DAEMON_REQUESTS: u128 = 1 << 101;

/// Maximum number of steps for one event.
const STEPS_MAX: usize = 100_000;

/// The state of a daemon process besides its manager and worker. A crash loses it.
pub(super) struct Daemon {
    pub manager_inputs: VecDeque<mio::Input>,
    pub worker_inputs: VecDeque<wio::Input>,
    /// The recipients of the manager's pending responses.
    pub waiting: BTreeMap<RequestId, Waiter>,
    pub session: WorkerSession,
    /// The number of the session's connection.
    pub connection: Option<u64>,
    /// This process has requested a session or has been the leader.
    pub has_registered: bool,
    /// The description that the leader last received.
    pub sent_description: Option<NodeDescription>,
    pub leadership: Option<Box<Leadership>>,
    pub trust: Option<TrustRecord>,
    /// The root CA of a new cluster, until the store has it.
    pub initial_root: Option<Vec<u8>>,
    pub autolock: AutolockReconciler,
    /// The re-encryption in progress.
    pub resealing: Option<Seal>,
    /// The last store index that was reconciled.
    pub reconciled_index: u64,
    /// How long the host stays down after the graceful shutdown in progress.
    downtime: Option<Span>,
}

/// The state that exists only on the leader.
pub(super) struct Leadership {
    pub dispatcher: Dispatcher,
    pub rotation: Rotation,
    /// The connection number of each accepted session.
    pub connections: BTreeMap<NodeId, u64>,
    /// The nodes that this leader considers ready.
    pub ready: Vec<NodeId>,
}

/// The recipient of a command's result.
pub(super) enum Waiter {
    Client(usize),
    Join(PendingJoin),
    Address(SessionId),
    Rotation,
    Autolock,
    Nobody,
}

impl Daemon {
    pub(super) fn new(node: NodeId, managers: Vec<ManagerAddress>) -> Self {
        Self {
            manager_inputs: VecDeque::new(),
            worker_inputs: VecDeque::new(),
            waiting: BTreeMap::new(),
            session: WorkerSession::new(node, managers),
            connection: None,
            has_registered: false,
            sent_description: None,
            leadership: None,
            trust: None,
            initial_root: None,
            autolock: AutolockReconciler::default(),
            resealing: None,
            reconciled_index: 0,
            downtime: None,
        }
    }

    /// Drops the state that belongs to the manager.
    pub(super) fn clear_manager_state(&mut self) {
        self.manager_inputs.clear();
        self.waiting.clear();
        (self.trust, self.resealing, self.reconciled_index) = (None, None, 0);
        self.autolock = AutolockReconciler::default();
    }

    pub(super) fn deadline(&self, now: Time) -> Option<Time> {
        let leadership = self.leadership.as_ref();
        let dispatcher = leadership.and_then(|it| it.dispatcher.deadline(now));
        let rotation = leadership.and_then(|it| it.rotation.deadline(now));
        let all = [dispatcher, rotation, self.autolock.deadline(), self.session.deadline(now)];
        all.into_iter().flatten().min()
    }
}

impl World {
    /// Fires the host's expired timers.
    pub(super) fn tick(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let now = it.clock.mono(self.now);
        let is_due = |at: Option<Time>| at.is_some_and(|at| at <= now);
        if is_due(it.manager.as_ref().and_then(|it| it.deadline())) {
            it.daemon.manager_inputs.push_back(mio::Input::Tick);
        }
        if is_due(it.worker.as_ref().and_then(|it| it.deadline())) {
            it.daemon.worker_inputs.push_back(wio::Input::Tick);
        }
        self.run_event_loop(machine);
    }

    /// Runs the event loop with one input for the manager.
    pub(super) fn step_manager(&mut self, machine: usize, input: mio::Input) {
        self.machines[machine].daemon.manager_inputs.push_back(input);
        self.run_event_loop(machine);
    }

    /// Runs the event loop with one input for the worker.
    pub(super) fn step_worker(&mut self, machine: usize, input: wio::Input) {
        self.machines[machine].daemon.worker_inputs.push_back(input);
        self.run_event_loop(machine);
    }

    /// Steps the state machines until no input is left or the daemon has stopped.
    pub(super) fn run_event_loop(&mut self, machine: usize) {
        for _ in 0..STEPS_MAX {
            let it = &mut self.machines[machine];
            if !it.is_up() {
                return;
            }
            if let Some(input) = it.daemon.manager_inputs.pop_front() {
                self.apply_manager_input(machine, input);
            } else if let Some(input) = it.daemon.worker_inputs.pop_front() {
                self.apply_worker_input(machine, input);
            } else {
                self.reconcile(machine);
                self.poll_shutdown(machine);
                let it = &mut self.machines[machine];
                if it.daemon.manager_inputs.is_empty() && it.daemon.worker_inputs.is_empty() {
                    return it.update_deadline(self.now);
                }
            }
        }
        panic!("liveness_no_livelock: the event loop of {machine}");
    }

    /// Passes the manager's current state to the other state machines.
    fn reconcile(&mut self, machine: usize) {
        let it = &self.machines[machine];
        let (Some(manager), Some(worker)) = (&it.manager, &it.worker) else { return };
        if it.daemon.session.must_discard_log(manager, worker) {
            self.count("logs of an old epoch discarded");
            self.remove_manager(machine);
            return self.machines[machine].start_manager(&mut self.rng, self.now);
        }
        let index = manager.store().index();
        match (manager.is_leader(), it.daemon.leadership.is_some()) {
            (true, false) => self.start_leading(machine),
            (false, true) => self.stop_leading(machine),
            (true, true) | (false, false) => {}
        }
        if std::mem::replace(&mut self.machines[machine].daemon.reconciled_index, index) != index {
            self.on_store_changed(machine);
        }
        self.step_rotation(machine);
        self.step_autolock(machine);
        self.step_dispatcher(machine, dio::Input::Tick);
        self.record_unready_nodes(machine);
    }

    fn on_store_changed(&mut self, machine: usize) {
        self.step_dispatcher(machine, dio::Input::StoreChanged);
        let it = &self.machines[machine];
        let address = it.address();
        if let Some(input) = it.manager.as_ref().and_then(sio::Input::stored_managers) {
            self.step_session(machine, input);
        }
        self.step_dispatcher(machine, dio::Input::LocalAddress(address));
        self.reload_trust(machine);
    }

    fn start_leading(&mut self, machine: usize) {
        self.step_session(machine, sio::Input::Reset);
        let it = &mut self.machines[machine];
        let (Some(manager), Some(worker)) = (&it.manager, &it.worker) else { return };
        let (node, description) = (it.id, it.description());
        it.daemon.leadership = Some(Box::new(Leadership {
            dispatcher: Dispatcher::new(node, manager),
            rotation: Rotation::default(),
            connections: BTreeMap::new(),
            ready: vec![node],
        }));
        (it.daemon.has_registered, it.daemon.reconciled_index) = (true, 0);
        it.daemon.trust = None;
        it.daemon.sent_description = Some(description.clone());
        it.daemon.manager_inputs.extend(manager.admit_own_worker(worker, description));
    }

    fn stop_leading(&mut self, machine: usize) {
        let daemon = &mut self.machines[machine].daemon;
        if daemon.leadership.take().is_some() {
            daemon.worker_inputs.push_back(wio::Input::SessionLost);
            self.close_ends_of(machine, Side::Leader, false);
            self.schedule_on(machine, RECONNECT_DELAY, MachineEvent::Connect);
        }
    }

    /// Marks the nodes that this host, if it is a leader, does not consider ready.
    fn record_unready_nodes(&mut self, leader: usize) {
        let Some(leadership) = self.machines[leader].daemon.leadership.take() else { return };
        for it in self.machines.iter_mut().filter(|it| !leadership.ready.contains(&it.id)) {
            it.last_not_ready = Some(self.now);
        }
        self.machines[leader].daemon.leadership = Some(leadership);
    }

    /// Stops a host's manager and erases its log.
    pub(super) fn remove_manager(&mut self, machine: usize) {
        trace!(self.now, "{machine} is no longer a manager");
        self.stop_leading(machine);
        self.machines[machine].drop_manager(self.fsync);
        self.clear_superseded(machine);
    }

    /// Submits a command of the daemon to its own manager.
    pub(super) fn propose(&mut self, machine: usize, command: Command, waiter: Waiter) {
        self.daemon_requests += 1;
        let request = RequestId::new(DAEMON_REQUESTS + self.daemon_requests);
        self.submit(machine, request, command, waiter);
    }

    /// Submits a command under the caller's request id.
    pub(super) fn submit(
        &mut self,
        machine: usize,
        request: RequestId,
        command: Command,
        waiter: Waiter,
    ) {
        let daemon = &mut self.machines[machine].daemon;
        daemon.waiting.insert(request, waiter);
        daemon.manager_inputs.push_back(mio::Input::Command { request, command });
    }

    /// Passes a command's result to its recipient.
    pub(super) fn route_reply(
        &mut self,
        machine: usize,
        request: RequestId,
        reply: Result<Reply, CommandError>,
    ) {
        let Some(waiter) = self.machines[machine].daemon.waiting.remove(&request) else { return };
        self.check_reply(machine, request, &reply);
        let it = &mut self.machines[machine];
        let now = it.clock.mono(self.now);
        match waiter {
            // Drop only successful responses. A rejected request is not in the log, so a retry
            // could be accepted.
            Waiter::Client(_)
                if self.faults_enabled && reply.is_ok() && self.extra_rng.one_in(20) =>
            {
                self.count("lost responses");
            }
            Waiter::Client(client) => {
                self.schedule(Span(200), Event::Response(client, request, Box::new(reply)));
            }
            Waiter::Join(join) => self.confirm_join(machine, join, request, &reply),
            Waiter::Address(id) => self.step_dispatcher(machine, dio::Input::AddressUpdated(id)),
            Waiter::Rotation => {
                if let Some(leadership) = &mut it.daemon.leadership {
                    leadership.rotation.proposal_ended(now, reply.is_ok());
                }
            }
            Waiter::Autolock => it.daemon.autolock.proposal_ended(now, reply.is_ok()),
            Waiter::Nobody => {}
        }
    }

    /// Shuts a daemon down gracefully. A leader first tries to transfer leadership.
    pub(super) fn stop_gracefully(&mut self, machine: usize, downtime: Span) {
        let it = &mut self.machines[machine];
        if !it.is_up() || it.frozen_until > self.now || it.daemon.downtime.is_some() {
            return self.crash(machine, false, downtime);
        }
        let (now, was_leader) = (it.clock.mono(self.now), it.daemon.leadership.is_some());
        it.daemon.session.start_shutdown(now, ShutdownReason::DaemonStop, was_leader);
        it.daemon.downtime = Some(downtime);
        count(&mut self.counts, "leaders stopped gracefully", u64::from(was_leader));
        self.step_manager(machine, mio::Input::Stopping);
    }

    fn poll_shutdown(&mut self, machine: usize) {
        let it = &mut self.machines[machine];
        let is_idle = it.daemon.manager_inputs.is_empty() && it.daemon.worker_inputs.is_empty();
        let Some(downtime) = it.daemon.downtime.filter(|_| is_idle) else { return };
        let leading = it.manager.as_ref().filter(|manager| manager.is_leader());
        let mut out = Vec::new();
        let is_done = it.daemon.session.poll_shutdown(it.clock.mono(self.now), leading, &mut out);
        self.session_outputs(machine, out);
        if is_done {
            self.crash(machine, false, downtime);
        }
    }
}
