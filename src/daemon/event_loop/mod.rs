//! The event loop of a node that is in a swarm, on the daemon's main thread.
//!
//! It only routes: each event goes to the component that owns its subject, and each component's
//! outputs go to the components that perform them. An iteration waits for an event, drains up to
//! [`BATCH_EVENTS_MAX`], then steps the state machines until their input queues are empty. The loop
//! never blocks on a disk, a container or a connection.

pub(crate) mod wait;

use std::net::SocketAddr;
use std::sync::Arc;

use async_channel::{Receiver, Sender};

use self::wait::Waiter;
use crate::base::collections::BTreeMap;
use crate::base::error_chain;
use crate::base::id::{NodeId, RequestId};
use crate::base::rng::Rng;
use crate::base::time::{Now, Span, Time};
use crate::daemon::discovery::{Discovery, KnownNodes, LeaderContact};
use crate::daemon::error::{RequestError, Responder, reply};
use crate::daemon::event::Event;
use crate::daemon::executor::local_worker::LocalWorker;
use crate::daemon::handle::{Shared, SwarmState};
use crate::daemon::host::Host;
use crate::daemon::manager::init::{self, PendingInit};
use crate::daemon::manager::proposals::{self, CommandResult, Proposals, Purpose};
use crate::daemon::manager::{LocalManager, quorum};
use crate::daemon::moves::MoveExecutor;
use crate::daemon::requests::{InitRequest, Request};
use crate::daemon::rpc::{LeaderEvent, Rpc, RpcEvent};
use crate::daemon::security::authority::ClusterCa;
use crate::daemon::security::autolock::{self, KeyStore};
use crate::daemon::sessions::leader::{Effect, LeaderSessions};
use crate::daemon::sessions::worker::WorkerConnection;
use crate::daemon::sink::Sink;
use crate::daemon::status::{ManagerStatus, NodeStatus, ProbeTargets, ProxyStatus};
use crate::daemon::storage::identity::{self, Identity};
use crate::daemon::storage::log_thread::LogEvent;
use crate::host::net::address;
use crate::host::pki::Authority;
use crate::host::secrets::vault::Vault;
use crate::logic::manager::io::{Command, Reply};
use crate::logic::manager::{self, Manager};
use crate::logic::mesh::{self, MeshRecord, NodeAccess};
use crate::logic::security::admission;
use crate::logic::security::rotation::Rotation;
use crate::logic::volume_moves::{self, Coordinator};
use crate::logic::worker_session::{self, ShutdownReason};
use crate::logic::{dispatcher, worker};
use crate::model::address::{RPC_PORT, port_of, stored_address};
use crate::model::cluster::BootstrapOptions;
use crate::model::node::Role;
use crate::model::protocol::peer::{ManagerAddress, Refusal};
use crate::model::security::unlock_key::UnlockKey;

/// Maximum number of events handled before the state machines are stepped.
const BATCH_EVENTS_MAX: usize = 256;

/// Why an event loop exited.
#[derive(Debug)]
pub(crate) enum Exit {
    /// The daemon is stopping. Containers and the proxy keep running.
    Stop,
    /// The host is shutting down. Respond once the containers are stopped.
    HostShutdown(Responder<()>),
    /// The node is leaving. Respond once its state is removed, and then stop if `then_stop`.
    Leave { reply_tx: Responder<()>, then_stop: bool },
    /// For example a log that this release cannot read. The daemon exits; containers keep running.
    Fatal(String),
}

/// The components of a node that have threads, and so must be stopped after its loop has exited.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) worker: LocalWorker,
    /// `None` on a worker.
    pub(crate) manager: Option<LocalManager>,
    pub(crate) rpc: Rpc,
}

/// The persisted state that the event loop starts from.
#[derive(Debug)]
pub(crate) struct NodeConfig {
    pub(crate) identity: Identity,
    pub(crate) request_ids: Rng,
    /// Last known manager addresses. Empty if this node created the cluster.
    pub(crate) managers: Vec<ManagerAddress>,
    /// The root CA of a new cluster, until the store has it.
    pub(crate) bootstrap_ca: Option<Authority>,
    pub(crate) vault: Vault,
}

/// The node's components. Each keeps its state private.
#[derive(Debug)]
pub(crate) struct EventLoop {
    host: Arc<Host>,
    shared: Arc<Shared>,
    identity: Identity,
    worker: LocalWorker,
    manager: Option<LocalManager>,
    rpc: Rpc,
    proposals: Proposals,
    /// Present while this node's manager is the leader.
    sessions: Option<LeaderSessions>,
    connection: WorkerConnection,
    discovery: Discovery,
    ca: ClusterCa,
    keys: KeyStore,
    moves: Coordinator,
    move_executor: MoveExecutor,
    init: Option<PendingInit>,
    /// The leader and the store index that the components last saw.
    leader: Option<NodeId>,
    store_index: u64,
    /// Set during a graceful shutdown.
    exit: Option<Exit>,
    fatal: Option<String>,
}

impl EventLoop {
    pub(crate) fn new(
        host: Arc<Host>,
        shared: Arc<Shared>,
        node: Node,
        config: NodeConfig,
    ) -> Self {
        let Node { worker, manager, rpc } = node;
        let NodeConfig { identity, request_ids, managers, bootstrap_ca, vault } = config;
        let id = identity.node;
        rpc.set_outbound_only(worker.state().mesh_records().outbound_only_address(id));
        rpc.set_fence(worker.state().fence());
        let event_loop = Self {
            proposals: Proposals::new(id, request_ids),
            sessions: None,
            connection: WorkerConnection::new(id, managers),
            discovery: Discovery::load(Arc::clone(&host), id),
            ca: ClusterCa::new(id, identity.cluster, bootstrap_ca),
            keys: KeyStore::new(vault),
            moves: Coordinator::default(),
            move_executor: MoveExecutor::new(
                Arc::clone(&host),
                &identity,
                rpc.client(),
                Sink::new(&shared.events),
            ),
            init: None,
            leader: None,
            store_index: 0,
            exit: None,
            fatal: None,
            host,
            shared,
            identity,
            worker,
            manager,
            rpc,
        };
        event_loop.publish_role();
        event_loop
    }

    /// Sets up the new cluster that [`Self::run`] creates, and responds once that is persisted.
    pub(crate) fn set_pending_init(
        &mut self,
        options: BootstrapOptions,
        certificate_lifetime: Option<Span>,
        unlock_key: Option<UnlockKey>,
        reply_tx: Responder<NodeId>,
    ) {
        if let Some(lifetime) = certificate_lifetime {
            self.ca.set_bootstrap_lifetime(lifetime);
        }
        if let Some(manager) = &mut self.manager {
            manager.set_bootstrap_options(options);
        }
        self.keys.reconciler().set_initial_key(unlock_key);
        self.init = Some(PendingInit::new(reply_tx, 1));
    }

    /// Responds to a restore once the loop has loaded the restored state.
    pub(crate) fn set_pending_restore(&mut self, reply_tx: Responder<NodeId>) {
        self.init = Some(PendingInit::new(reply_tx, 1));
    }

    /// Runs until the daemon stops or the node leaves.
    pub(crate) async fn run(mut self, events: &Receiver<Event>) -> (Node, Exit) {
        self.start();
        let mut waiter = Waiter::new(&self.host, events);
        let exit = 'running: loop {
            let first = waiter.next(self.deadline(), self.discovery.changes()).await;
            let queued = std::iter::from_fn(|| events.try_recv().ok());
            for event in first.into_iter().chain(queued).take(BATCH_EVENTS_MAX) {
                if let Some(exit) = self.handle(event) {
                    break 'running exit;
                }
            }
            self.step();
            if let Some(exit) = self.fatal.take().map(Exit::Fatal).or_else(|| self.poll_shutdown())
            {
                break exit;
            }
        };
        (Node { worker: self.worker, manager: self.manager, rpc: self.rpc }, exit)
    }

    fn start(&mut self) {
        // A manager that joined receives the cluster's state from the leader.
        if let Some(manager) = &mut self.manager
            && self.connection.session().managers().is_empty()
        {
            let outputs = manager.bootstrap(self.host.clock.now(), self.worker.description());
            self.route_manager_outputs(outputs);
        }
        self.rpc.set_managers(self.connection.session().managers(), self.manager.is_some());
        // Nothing has watched the addresses while the node was locked.
        self.worker.push(worker::io::Input::Interfaces(address::interface_addresses()));
        self.update_proxy_identity();
        self.refresh_address();
        self.step();
    }

    /// The earliest timer deadline of all components.
    fn deadline(&self) -> Option<Time> {
        let now = self.now();
        let deadlines = [
            self.manager().and_then(Manager::deadline),
            self.sessions.as_ref().and_then(|sessions| sessions.dispatcher().deadline(now)),
            self.worker.deadline(),
            self.proposals.deadline(),
            self.connection.session().deadline(now),
            self.discovery.deadline(),
            self.ca.deadline(now),
            self.keys.deadline(now),
            self.moves.deadline(),
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Routes an event. Returns `Some` if the loop must exit at once.
    fn handle(&mut self, event: Event) -> Option<Exit> {
        match event {
            Event::Request(request) => self.handle_request(*request),
            Event::Executor(event) => {
                self.shared.observe(&event);
                self.worker.handle(event);
            }
            Event::Log(event) => {
                if let LogEvent::PersistFailed { reason, .. } = &event
                    && let Some(init) = self.init.take()
                {
                    init.fail(reason);
                }
                self.send_to_manager(event.into());
            }
            Event::Rpc(event) => self.handle_rpc(event),
            Event::Move(input) => self.step_moves(*input),
            Event::Gossip => {
                let known = known_nodes(self.manager.as_ref(), &self.connection);
                self.discovery.apply_changes(known, &self.rpc);
            }
            Event::Stop => match &mut self.exit {
                None => self.start_shutdown(ShutdownReason::DaemonStop, Exit::Stop),
                // Let containers use their grace period.
                Some(Exit::HostShutdown(_)) => {}
                Some(Exit::Leave { then_stop, .. }) => *then_stop = true,
                // A second stop signal takes effect immediately.
                Some(Exit::Stop | Exit::Fatal(_)) => return Some(Exit::Stop),
            },
        }
        None
    }

    fn handle_request(&mut self, request: Request) {
        let store = self.manager().map(Manager::store).ok_or(RequestError::NotManager);
        match request {
            Request::Command { command, reply_tx } => self.submit(Ok(Some(command)), reply_tx),
            Request::LocalTasks { reply_tx } => reply(&reply_tx, Ok(self.worker.state().tasks())),
            Request::Containers { reply_tx } => {
                reply(&reply_tx, Ok(self.worker.state().containers()))
            }
            Request::Status { reply_tx } => {
                let states = self.connection.session().node_states();
                let manager = self.manager().map(|manager| ManagerStatus::new(manager, states));
                reply(&reply_tx, Ok(NodeStatus::new(self.worker.state(), manager)));
            }
            Request::ProxyStatus { reply_tx } => {
                reply(&reply_tx, Ok(ProxyStatus::new(self.worker.state())));
            }
            Request::ProbeTargets { reply_tx } => reply(&reply_tx, Ok(self.probe_targets())),
            Request::Init { request, reply_tx } => match self.force_new_cluster(&request) {
                Ok(epoch) => self.init = Some(PendingInit::new(reply_tx, epoch)),
                Err(error) => reply(&reply_tx, Err(error)),
            },
            Request::Join { .. } | Request::Restore { .. } => {
                request.fail(RequestError::AlreadySwarm)
            }
            Request::MoveProgress { reply_tx } => reply(&reply_tx, Ok(self.moves.progress())),
            Request::Store { reply_tx } => reply(&reply_tx, store.cloned()),
            Request::Tokens { reply_tx } => reply(&reply_tx, store.and_then(|_| self.ca.tokens())),
            Request::ChangeTrust { change, reply_tx } => {
                self.submit(
                    store.and_then(|store| self.ca.change(change, store)).map(Some),
                    reply_tx,
                );
            }
            Request::UnlockKey { reply_tx } => {
                reply(&reply_tx, store.and_then(autolock::unlock_key))
            }
            Request::ChangeLock { change, reply_tx } => {
                self.submit(store.and_then(|store| autolock::change(change, store)), reply_tx);
            }
            Request::Unlock { reply_tx, .. } => {
                reply(&reply_tx, store.and(Err(RequestError::NotLocked)))
            }
            Request::Leave { force, reply_tx } => {
                let states = self.connection.session().node_states();
                let manager = self.manager().filter(|_| !force);
                match manager.and_then(|it| quorum::leave_refusal(self.identity.node, it, states)) {
                    Some(refusal) => reply(&reply_tx, Err(refusal)),
                    None if self.exit.is_some() => reply(&reply_tx, Err(RequestError::Stopping)),
                    None => {
                        let exit = Exit::Leave { reply_tx, then_stop: false };
                        self.start_shutdown(ShutdownReason::Leave, exit);
                    }
                }
            }
            Request::HostShutdown { reply_tx } if self.exit.is_some() => {
                reply(&reply_tx, Err(RequestError::Stopping));
            }
            Request::HostShutdown { reply_tx } => {
                log::info!("the host is shutting down; notifying the swarm");
                self.start_shutdown(ShutdownReason::HostShutdown, Exit::HostShutdown(reply_tx));
            }
        }
    }

    fn handle_rpc(&mut self, event: RpcEvent) {
        match event {
            RpcEvent::Raft { from, bytes } => {
                self.manager.iter_mut().for_each(|it| it.receive(from, &bytes))
            }
            RpcEvent::Reachable { peer } => {
                self.send_to_manager(manager::io::Input::Reachable { peer })
            }
            RpcEvent::Node(id, event) => {
                if let Some(sessions) = &mut self.sessions {
                    sessions.receive(id, event);
                    self.step_dispatcher();
                }
            }
            RpcEvent::ProbeAnswered { node } => {
                self.dispatch(dispatcher::io::Input::ProbeAnswered(node))
            }
            // The session was opened just before this manager became the leader.
            RpcEvent::Leader(_, LeaderEvent::Connected { .. }) if self.sessions.is_some() => {}
            RpcEvent::Leader(number, event) => {
                let outputs =
                    self.connection.receive(self.now(), number, event, self.worker.state());
                self.route_session_outputs(outputs);
            }
            RpcEvent::SessionRefused(refusal) => self.handle_session_refusal(refusal),
            RpcEvent::ForwardRequest { from, bytes, responder } => {
                self.proposals.submit_forwarded(self.manager.as_mut(), from, &bytes, responder);
            }
            RpcEvent::ForwardResponse { request, response } => {
                self.complete_proposal(request, proposals::decode_forwarded(response.as_deref()));
            }
            RpcEvent::Submit { command, reply_tx } => self.submit(Ok(Some(*command)), reply_tx),
            RpcEvent::JoinRequest { join, from, responder } => {
                let admitted = self.ca.start_join(self.leading(), *join, from, responder);
                if let (Some((request, command, join)), Some(manager)) =
                    (admitted, &mut self.manager)
                {
                    let purpose = Purpose::Join(Box::new(join));
                    self.proposals.propose(manager, Some(request), command, purpose);
                }
            }
            RpcEvent::Withdrawn { node } => {
                let commands = self.leading().map(|it| admission::withdraw(it.store(), node));
                for command in commands.unwrap_or_default() {
                    self.propose(command, Purpose::BestEffort);
                }
            }
            RpcEvent::RenewRequest { node, csr, responder } => {
                self.ca.renew(self.leading(), node, &csr, &responder);
            }
            RpcEvent::Renewed { role } => self.apply_certificate(role),
            RpcEvent::NodeAddress { node, responder } => {
                if self.address_of(node).is_some_and(|it| responder.try_send(it).is_err()) {
                    log::debug!("a call to node {node} was cancelled");
                }
            }
            RpcEvent::RelayPaths { node, address, responder } => {
                self.send_relay_paths((node, address), &responder);
            }
            RpcEvent::LocalStateRequest { epoch, responder } => {
                self.connection.report_local_state(epoch, self.worker.state(), &responder);
            }
            RpcEvent::NodeReturned(node) => {
                self.send_to_manager(manager::io::Input::NodeReturned(node))
            }
            RpcEvent::HostChanged => self.apply_host_change(),
            RpcEvent::Resolved { addresses } => {
                let known = known_nodes(self.manager.as_ref(), &self.connection);
                self.discovery.set_resolved(addresses, known);
            }
        }
    }

    /// A removed node stops its tasks, because they now run elsewhere and must not run twice. Their
    /// data and logs remain until the user runs `leave`.
    fn handle_session_refusal(&mut self, refusal: Refusal) {
        let is_new = self.shared.set_session_rejection(Some(refusal.to_string()));
        if is_new && refusal == Refusal::Removed {
            log::error!("{refusal}; its tasks are stopped");
            self.worker.push(worker::io::Input::Removed);
        }
    }

    /// Steps the state machines until their input queues are empty, then submits the log writes.
    fn step(&mut self) {
        let now = self.host.clock.now();
        if let Some(manager) = &mut self.manager {
            self.proposals.retry(now.mono, manager);
            manager.run_timers(now.mono);
        }
        self.worker.run_timers(now.mono);
        let usage = self.discovery.sample_memory(now.mono).filter(|_| self.sessions.is_some());
        for (node, tenths) in usage.unwrap_or_default() {
            self.send_to_manager(manager::io::Input::Load { node, tenths });
        }
        loop {
            while let Some(outputs) = self.manager.as_mut().and_then(|manager| manager.step(now)) {
                self.route_manager_outputs(outputs);
            }
            // Before the worker steps, so that a change of a service precedes its container events.
            if let Some(manager) = &mut self.manager {
                let states = self.connection.session().node_states();
                let events = manager.poll_events(states);
                self.rpc.check_standby_images(Some(manager.state()).filter(|_| !events.is_empty()));
                self.host.event_log.publish(events);
            }
            if self.worker.has_inputs() {
                self.worker.step(now).into_iter().for_each(|report| self.send_report(report));
            } else {
                self.reconcile(now);
                self.step_moves(volume_moves::io::Input::Tick);
                if !self.worker.has_inputs()
                    && !self.manager.as_ref().is_some_and(LocalManager::has_inputs)
                {
                    break;
                }
            }
        }
        self.rpc.set_fence(self.worker.state().fence());
        let known = known_nodes(self.manager.as_ref(), &self.connection);
        self.discovery.reconcile(now.mono, &self.identity, known, &self.rpc);
        let contact = match (&self.sessions, self.connection.session().leader()) {
            (Some(_), _) => LeaderContact::IsLeader,
            (None, Some(_)) => LeaderContact::Connected,
            (None, None) => LeaderContact::Disconnected,
        };
        self.discovery.send_beacon(now.mono, contact, known);
        let Some(manager) = &mut self.manager else { return };
        manager.flush();
        if let Some(sessions) = &mut self.sessions {
            sessions.log_changes(now.mono, manager.state());
        }
        let (store, is_locking) = (manager.state().store(), self.keys.reconciler().is_pending());
        if let Some(init) = self.init.take_if(|init| init.is_persisted(store) && !is_locking) {
            init.complete(self.identity.node);
        }
    }

    /// Passes changes of the manager's leadership and store on to the other components.
    fn reconcile(&mut self, now: Now) {
        let session = self.connection.session();
        if self.manager().is_some_and(|it| session.must_discard_log(it, self.worker.state())) {
            log::info!(
                "a new cluster was forced while this manager was disconnected; discarding its Raft log"
            );
            self.demote();
            self.promote();
        }
        let Some(manager) = self.manager() else { return };
        let (is_leader, leader) = (manager.is_leader(), manager.raft().leader());
        let index = manager.store().index();
        let leadership_changed = is_leader != self.sessions.is_some();
        if leadership_changed {
            self.set_leading(is_leader);
        }
        if std::mem::replace(&mut self.leader, leader) != leader || leadership_changed {
            self.rpc.set_leader(leader, is_leader);
        }
        self.shared.set_leaderless(leader.is_none());
        if std::mem::replace(&mut self.store_index, index) != index || leadership_changed {
            self.apply_store_change();
        }
        if let Err(reason) = self.reconcile_security(now) {
            self.fatal = Some(reason);
        }
        self.dispatch(dispatcher::io::Input::Tick);
    }

    fn apply_store_change(&mut self) {
        self.dispatch(dispatcher::io::Input::StoreChanged);
        if let Some(input) = self.manager().and_then(worker_session::Input::stored_managers) {
            self.step_session(input);
        }
        self.discovery.update_peers(known_nodes(self.manager.as_ref(), &self.connection));
        self.rpc.set_nodes(self.manager());
        self.rpc.check_standby_images(self.manager());
        self.store_local_address();
    }

    fn step_moves(&mut self, input: volume_moves::io::Input) {
        use volume_moves::io::Output;
        let leader = self.manager.as_ref().map(LocalManager::state).filter(|it| it.is_leader());
        let mut outputs = Vec::new();
        self.moves.step(self.now(), input, leader, &mut outputs);
        for output in outputs {
            match output {
                Output::Submit(ticket, command) => self.propose(command, Purpose::Move(ticket)),
                Output::Start(operation) => {
                    if let Some(failed) = self.move_executor.start(operation) {
                        self.step_moves(failed);
                    }
                }
                Output::Cancel(id) => self.move_executor.cancel(id),
            }
        }
    }

    fn reconcile_security(&mut self, now: Now) -> Result<(), String> {
        let Some(manager) = &self.manager else { return Ok(()) };
        if self.ca.reload(manager.state(), &self.rpc)? {
            self.update_proxy_identity();
            let keys = self.ca.record().map(|record| record.trust().gossip_keys.clone());
            self.discovery.install_keys(now.mono, keys.unwrap_or_default());
            self.dispatch(dispatcher::io::Input::TrustChanged);
        }
        let Some(manager) = &mut self.manager else { return Ok(()) };
        if let Some(sessions) = &self.sessions {
            let leader = (manager.state().store(), sessions.dispatcher());
            if let Some(command) = self.ca.rotate(now, leader, &self.rpc, &self.discovery)? {
                self.proposals.propose(manager, None, command, Purpose::Rotation);
            }
        }
        let may_propose = self.sessions.is_some() && self.ca.record().is_some();
        let store = manager.state().store();
        if let Some(command) = self.keys.reconcile(now.mono, store, may_propose, &self.rpc)? {
            self.proposals.propose(manager, None, command, Purpose::Autolock);
        }
        Ok(())
    }

    fn route_manager_outputs(&mut self, outputs: Vec<manager::io::Output>) {
        use manager::io::Output;
        for output in outputs {
            match output {
                Output::Send { to, message } => self.rpc.send_raft(to, &message),
                Output::Reply { request, reply } => self.complete_proposal(request, reply),
                Output::Assign { node, assignments } if node == self.identity.node => {
                    self.worker.push(worker::io::Input::Assignments(assignments));
                }
                Output::Mesh { node, update } if node == self.identity.node => {
                    self.worker.push(worker::io::Input::Mesh(update));
                }
                Output::Assign { node, assignments } => {
                    self.sessions.iter_mut().for_each(|it| it.send_assignments(node, &assignments));
                }
                Output::Mesh { node, update } => {
                    self.sessions.iter_mut().for_each(|it| it.send_mesh_update(node, &update));
                }
                Output::Leader { term, leader } => log::debug!("term {term}: leader {leader:?}"),
                Output::Fatal { reason } => self.fatal = Some(reason),
                Output::Removed if self.manager().is_some_and(|it| it.raft().is_retired()) => {
                    self.rpc.follow_retiring_manager();
                }
                // Not authoritative: a re-added manager replays its earlier removal. The session
                // decides.
                Output::Removed => log::debug!("the Raft log has a removal of this manager"),
                // `LocalManager` has performed these.
                Output::Persist { .. } | Output::SaveSnapshot { .. } => {}
            }
        }
    }

    fn route_session_outputs(&mut self, outputs: Vec<worker_session::Output>) {
        use worker_session::Output;
        for output in outputs {
            match output {
                Output::Accept => self.refresh_address(),
                // `WorkerConnection` has performed these.
                Output::Close | Output::CloseGracefully(_) => {}
                Output::Worker(input) => {
                    if matches!(input, worker::io::Input::Assignments(_)) {
                        self.shared.set_session_rejection(None);
                    }
                    self.worker.push(input);
                }
                Output::ManagersChanged { persist } => {
                    let known = known_nodes(self.manager.as_ref(), &self.connection);
                    if persist {
                        self.host.state_writer.queue_managers(known.managers.to_vec());
                    }
                    self.discovery.update_peers(known);
                    self.discovery.apply_changes(known, &self.rpc);
                    self.rpc.set_managers(known.managers, known.store.is_some());
                    self.dispatch(dispatcher::io::Input::ManagersChanged);
                }
                Output::Roots(roots) => {
                    self.rpc.set_roots_from_leader(roots);
                    self.update_proxy_identity();
                }
                // A manager takes the keys from its store.
                Output::GossipKeys(_) if self.manager.is_some() => {}
                Output::GossipKeys(keys) => self.discovery.install_keys(self.now(), keys),
                Output::RenewCertificate => self.rpc.renew(),
                Output::Revoke(nodes) => {
                    nodes
                        .into_iter()
                        .for_each(|node| self.rpc.endpoint().trust().add_removed(node));
                    self.update_proxy_identity();
                }
            }
        }
    }

    fn step_session(&mut self, input: worker_session::Input) {
        let outputs = self.connection.step(self.now(), input, self.worker.state());
        self.route_session_outputs(outputs);
    }

    /// Passes an input to the dispatcher, if this node is the leader.
    fn dispatch(&mut self, input: dispatcher::io::Input) {
        if let Some(sessions) = &mut self.sessions {
            sessions.push(input);
            self.step_dispatcher();
        }
    }

    fn step_dispatcher(&mut self) {
        let now = self.now();
        let (Some(sessions), Some(manager)) = (&mut self.sessions, &mut self.manager) else {
            return;
        };
        let cx = dispatcher::io::Context {
            manager: manager.state(),
            trust: self.ca.record(),
            managers: self.connection.session().managers(),
            gossip_heartbeats: &|| self.discovery.last_seen(),
        };
        for effect in sessions.step(now, cx, &self.rpc) {
            match effect {
                Effect::Manager(input) => manager.push(input),
                Effect::Worker(input) => self.worker.push(input),
                Effect::UpdateAddress(id, command) => {
                    self.proposals.propose(manager, None, command, Purpose::NodeAddress(id));
                }
                Effect::NodeRemoved => self.ca.rotation().node_removed(),
            }
        }
    }

    /// Submits a user's command. `Ok(None)` means that there is nothing to change.
    fn submit(
        &mut self,
        command: Result<Option<Command>, RequestError>,
        reply_tx: Responder<Reply>,
    ) {
        match command {
            Ok(Some(command)) => {
                self.proposals.submit(self.now(), self.manager.as_mut(), command, reply_tx)
            }
            Ok(None) => reply(&reply_tx, Ok(Reply::Done)),
            Err(error) => reply(&reply_tx, Err(error)),
        }
    }

    fn propose(&mut self, command: Command, purpose: Purpose) {
        if let Some(manager) = &mut self.manager {
            self.proposals.propose(manager, None, command, purpose);
        }
    }

    fn complete_proposal(&mut self, request: RequestId, result: CommandResult) {
        let now = self.now();
        let Some(manager) = self.manager.as_ref().map(LocalManager::state) else { return };
        let (rpc, connection, discovery) = (&self.rpc, &self.connection, &self.discovery);
        let cx = proposals::Context { now, manager, rpc, connection, discovery };
        let Some((purpose, result)) = self.proposals.complete(request, result, cx) else { return };
        match purpose {
            Purpose::Join(join) => {
                let managers = connection.session().managers();
                if let Some(command) =
                    self.ca.finish_join(&join, &result, manager.store(), managers)
                {
                    self.propose(command, Purpose::BestEffort);
                }
            }
            Purpose::NodeAddress(id) => self.dispatch(dispatcher::io::Input::AddressUpdated(id)),
            Purpose::Rotation => self.ca.rotation().proposal_ended(now, result.is_ok()),
            Purpose::Autolock => self.keys.reconciler().proposal_ended(now, result.is_ok()),
            Purpose::Move(ticket) => {
                self.step_moves(volume_moves::io::Input::Reply(ticket, result))
            }
            Purpose::BestEffort => {
                if let Err(err) = result {
                    log::warn!("{err}");
                }
            }
        }
    }

    fn send_to_manager(&mut self, input: manager::io::Input) {
        if let Some(manager) = &mut self.manager {
            manager.push(input);
        }
    }

    fn send_report(&mut self, report: manager::io::Report) {
        if self.sessions.is_some() {
            self.send_to_manager(manager::io::Input::Report { node: self.identity.node, report });
        } else if !self.connection.send_report(&report) {
            self.step_session(worker_session::Input::Reset);
        }
    }

    /// Creates or drops the components that exist only on the leader.
    fn set_leading(&mut self, is_leader: bool) {
        let node = self.identity.node;
        *self.ca.rotation() = Rotation::default();
        let manager = self.manager.as_ref().map(LocalManager::state).filter(|_| is_leader);
        self.discovery.set_leader_term(manager.map(|manager| manager.raft().term()));
        self.sessions = manager.map(|manager| LeaderSessions::new(node, manager));
        if !is_leader {
            log::info!("this node is no longer the leader");
            return self.worker.push(worker::io::Input::SessionLost);
        }
        log::info!("this node leads the swarm");
        // Forces a reload, because a follower does not apply the stored roots.
        self.ca.unload();
        self.step_session(worker_session::Input::Reset);
        self.shared.set_session_rejection(None);
        self.refresh_address();
        let admit =
            |it: &Manager| it.admit_own_worker(self.worker.state(), self.worker.description());
        for input in self.manager().map(admit).unwrap_or_default() {
            self.send_to_manager(input);
        }
    }

    /// Handles a renewed certificate, which may carry a new role.
    fn apply_certificate(&mut self, role: Role) {
        if self.sessions.is_some() {
            self.ca.restore_roots(&self.rpc);
        }
        self.update_proxy_identity();
        match (role, self.manager.is_some()) {
            (Role::Manager, false) => self.promote(),
            (Role::Worker, true) => self.demote(),
            (Role::Manager, true) | (Role::Worker, false) => {}
        }
    }

    /// Starts a manager with an empty log. It receives the state from the leader.
    fn promote(&mut self) {
        let events = Sink::new(&self.shared.events);
        let open = |()| LocalManager::open(&self.host, &self.identity, self.keys.vault(), events);
        match self.host.clear_raft_log().and_then(open) {
            Ok(manager) => self.manager = Some(manager),
            Err(err) => return self.fatal = Some(error_chain::format(&err)),
        }
        log::info!("this node is a manager now");
        self.rpc.set_managers(self.connection.session().managers(), true);
        self.publish_role();
    }

    /// Stops the manager and deletes its log.
    fn demote(&mut self) {
        let Some(manager) = self.manager.take() else { return };
        if self.sessions.is_some() {
            self.set_leading(false);
        }
        manager.stop();
        if let Err(err) = self.host.clear_raft_log() {
            // Not fatal: the log is also cleared before the next promotion.
            log::warn!("{}", error_chain::format(&err));
        }
        self.keys.demote();
        log::info!("this node is a worker now");
        self.proposals.fail_all();
        self.ca.unload();
        (self.store_index, self.leader) = (0, None);
        self.rpc.set_nodes(None);
        self.rpc.set_managers(self.connection.session().managers(), false);
        self.rpc.set_leader(None, false);
        self.publish_role();
    }

    /// Handles `init` on a node that is already in a swarm. Returns the epoch to wait for.
    fn force_new_cluster(&mut self, request: &InitRequest) -> Result<u64, RequestError> {
        if !request.force_new_cluster || self.init.is_some() {
            return Err(RequestError::AlreadySwarm);
        }
        let (now, manager, mut outputs) =
            (self.host.clock.now(), self.manager.as_mut(), Vec::new());
        let forced =
            init::force_new_cluster(manager, &self.identity, &request.advertise, now, &mut outputs);
        self.route_manager_outputs(outputs);
        let forced = forced?;
        if let Some(address) = forced.advertise {
            self.identity.external_address = identity::is_external_address(&address);
            self.identity.set_advertise(address, &self.host.data);
            self.refresh_address();
        }
        Ok(forced.epoch)
    }

    /// Handles a change of this host's addresses, routes, devices or volumes. The leader needs the
    /// devices, and the routes so that swarm networks do not overlap them.
    fn apply_host_change(&mut self) {
        self.worker.push(worker::io::Input::Interfaces(address::interface_addresses()));
        self.refresh_address();
        let (node, description) = (self.identity.node, self.worker.description());
        if self.sessions.is_some() {
            // The store may have a change pending, so the manager does the comparison.
            self.send_to_manager(manager::io::Input::DescriptionChanged { node, description });
        } else {
            self.connection.send_description(description, &self.rpc);
        }
    }

    fn refresh_address(&mut self) {
        let known = known_nodes(self.manager.as_ref(), &self.connection);
        self.discovery.refresh_address(&mut self.identity, known, &mut self.rpc);
        self.store_local_address();
    }

    fn store_local_address(&mut self) {
        if let Some(address) = self.discovery.local_address() {
            self.dispatch(dispatcher::io::Input::LocalAddress(address));
        }
    }

    /// A node's best known address. A follower learns a worker's port only from gossip.
    fn address_of(&self, node: NodeId) -> Option<String> {
        let session = self.sessions.as_ref().and_then(|it| it.dispatcher().address_of(node));
        let stored = self.manager().and_then(|manager| manager.store().node(node));
        let address = session.map(str::to_owned).or_else(|| stored?.manager.clone());
        let address = address.or_else(|| self.discovery.address_of(node).map(|it| it.to_string()));
        address.or_else(|| stored.map(|node| stored_address(node)))
    }

    fn send_relay_paths(&self, to: (NodeId, String), responder: &Sender<mesh::RpcPaths>) {
        let paths = mesh::rpc_paths(self.identity.node, to, self.worker.state().mesh_records());
        if paths.is_some_and(|paths| responder.try_send(paths).is_err()) {
            log::debug!("a relayed call was cancelled");
        }
    }

    /// The other nodes, at the addresses that the leader announced. Without mesh records, as after
    /// a reboot without a quorum, the managers are still known.
    fn probe_targets(&self) -> ProbeTargets {
        let mut peers = BTreeMap::new();
        for record in self.worker.state().mesh_records().nodes() {
            // The address of an outbound-only worker is its router's.
            if let MeshRecord::Node { node, address, access } = record
                && !matches!(access, NodeAccess::OutboundOnly(_))
            {
                let port = self.address_of(*node).map_or(RPC_PORT, |it| port_of(&it));
                peers.insert(*node, SocketAddr::new(*address, port));
            }
        }
        for manager in self.connection.session().managers() {
            if let Ok(address) = manager.address.parse() {
                peers.insert(manager.node, address);
            }
        }
        peers.remove(&self.identity.node);
        let rpc_port = self.discovery.local_address().map_or(0, |address| address.port());
        ProbeTargets { rpc_port, peers, gossip_keys: self.discovery.keys() }
    }

    /// Must be called whenever the credentials, the roots or the removed nodes may have changed.
    fn update_proxy_identity(&self) {
        self.worker.set_proxy_identity(self.rpc.proxy_identity());
    }

    fn publish_role(&self) {
        let (node, cluster, manager) =
            (self.identity.node, self.identity.cluster, self.manager.is_some());
        self.shared.publish(SwarmState::Active { node, cluster, manager }, Some(self.rpc.client()));
    }

    fn start_shutdown(&mut self, reason: ShutdownReason, exit: Exit) {
        self.connection.start_shutdown(self.now(), reason, self.sessions.is_some());
        self.send_to_manager(manager::io::Input::Stopping);
        self.exit = Some(exit);
    }

    /// Returns the reason for a requested shutdown once it can complete.
    fn poll_shutdown(&mut self) -> Option<Exit> {
        self.exit.as_ref()?;
        let leading = self.manager.as_ref().filter(|_| self.sessions.is_some());
        let (now, leading) = (self.now(), leading.map(LocalManager::state));
        let (outputs, done) = self.connection.poll_shutdown(now, leading, &self.rpc);
        self.route_session_outputs(outputs);
        self.step();
        self.exit.take_if(|_| done)
    }

    fn manager(&self) -> Option<&Manager> {
        self.manager.as_ref().map(LocalManager::state)
    }

    /// This node's manager if it is the leader, or else a redirect to the leader.
    fn leading(&self) -> Result<&Manager, Refusal> {
        let manager = self.manager().filter(|_| self.sessions.is_some());
        manager.ok_or_else(|| Refusal::NotLeader { leader: self.rpc.leader() })
    }

    fn now(&self) -> Time {
        self.host.clock.mono()
    }
}

fn known_nodes<'a>(
    manager: Option<&'a LocalManager>,
    connection: &'a WorkerConnection,
) -> KnownNodes<'a> {
    let store = manager.map(|manager| manager.state().store());
    KnownNodes { store, managers: connection.session().managers() }
}
