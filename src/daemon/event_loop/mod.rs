//! The event loop of a node that is in a swarm, on the daemon's main thread.
//!
//! It passes events to the [`Node`], which decides, and performs the node's outputs. An iteration
//! waits for an event, drains up to [`BATCH_EVENTS_MAX`], then advances the node until it has no work
//! left. The loop never waits for a disk, a container or a connection.

mod environment;
mod last_rounds;
mod outputs;
mod requests;
mod rpc_events;
pub(crate) mod wait;

use std::collections::VecDeque;
use std::sync::Arc;

use async_channel::Receiver;
use skep_base::id::NodeId;
use skep_base::time::{Now, Span};
use skep_host::install::notify;
use skep_host::net::address;
use skep_host::pki::Authority;
use skep_logic::manager::{self, Manager};
use skep_logic::node::io::{Environment, Input, Output};
use skep_logic::node::{self, Node};
use skep_logic::worker::{self, queue};
use skep_logic::worker_session::ShutdownReason;
use skep_model::cluster::BootstrapOptions;
use skep_model::protocol::peer::{ManagerAddress, Refusal};
use skep_model::security::unlock_key::UnlockKey;
use smol::future::or;

use self::environment::HostEnvironment;
use self::wait::Waiter;
use crate::discovery::{Discovery, KnownNodes, LeaderContact};
use crate::error::Responder;
use crate::event::Event;
use crate::executor::local_worker::{Executor, LocalWorker};
use crate::handle::{Shared, SwarmState};
use crate::host::Host;
use crate::manager::ManagerStorage;
use crate::manager::callers::Callers;
use crate::manager::init::PendingInit;
use crate::moves::MoveExecutor;
use crate::requests::RestoreRequest;
use crate::rpc::Rpc;
use crate::security::authority::ClusterCa;
use crate::sessions::leader::LeaderSessions;
use crate::sessions::worker::WorkerConnection;
use crate::sink::Sink;
use crate::storage::identity::Identity;
use crate::storage::log_thread::LogEvent;
use crate::storage::node_files;

/// Maximum number of events handled before the node advances.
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
    /// This worker takes over with a backup. Its containers keep running.
    Restore(Box<RestoreRequest>, Responder<NodeId>),
    /// For example a log that this release cannot read. The daemon exits; containers keep running.
    Fatal(String),
}

/// The components that have threads, and so must be stopped after the loop has exited.
pub(crate) struct Threads {
    pub(crate) worker: LocalWorker,
    pub(crate) storage: ManagerStorage,
    pub(crate) rpc: Rpc,
}

/// The persisted state that the event loop starts from.
pub(crate) struct NodeConfig {
    pub(crate) identity: Identity,
    /// For the request IDs of the node and of its users.
    pub(crate) seeds: [[u8; 32]; 2],
    /// `None` on a worker.
    pub(crate) manager: Option<Manager>,
    /// Last known manager addresses. Empty if this node created the cluster.
    pub(crate) managers: Vec<ManagerAddress>,
    /// The root CA of a new cluster.
    pub(crate) bootstrap_ca: Option<Authority>,
}

/// The node, and the components that perform its outputs.
pub(crate) struct EventLoop {
    node: Node,
    /// Inputs that arose while outputs were performed.
    feedback: VecDeque<Input>,
    host: Arc<Host>,
    shared: Arc<Shared>,
    identity: Identity,
    executor: Executor,
    storage: ManagerStorage,
    rpc: Rpc,
    callers: Callers,
    sessions: LeaderSessions,
    /// The cluster's highest feature level that this node has seen, or 0.
    feature_level: u32,
    connection: WorkerConnection,
    discovery: Discovery,
    ca: ClusterCa,
    leader_state: Option<Box<requests::LeaderState>>,
    moves: MoveExecutor,
    init: Option<PendingInit>,
    /// The graceful shutdown in progress.
    stopping: Option<Exit>,
    exit: Option<Exit>,
}

impl EventLoop {
    pub(crate) fn new(
        host: Arc<Host>,
        shared: Arc<Shared>,
        threads: Threads,
        config: NodeConfig,
    ) -> Self {
        let Threads { worker: LocalWorker { queue: worker, executor }, storage, rpc } = threads;
        let NodeConfig { identity, seeds: [seed, user_seed], manager, managers, bootstrap_ca } =
            config;
        let node = identity.node;
        rpc.set_outbound_only(worker.state().mesh_records().outbound_only_address(node));
        rpc.set_fence(worker.state().fence());
        let mut event_loop = Self {
            node: Node::new(node::Config { node, worker, manager, managers, seed }),
            feedback: VecDeque::new(),
            callers: Callers::new(user_seed),
            sessions: LeaderSessions::default(),
            feature_level: 0,
            connection: WorkerConnection::default(),
            discovery: Discovery::load(Arc::clone(&host), node, Sink::new(&shared.events)),
            ca: ClusterCa::new(identity.cluster, bootstrap_ca),
            moves: MoveExecutor::new(
                Arc::clone(&host),
                &identity,
                rpc.client(),
                Sink::new(&shared.events),
            ),
            leader_state: None,
            init: None,
            stopping: None,
            exit: None,
            host,
            shared,
            identity,
            executor,
            storage,
            rpc,
        };
        event_loop.publish_role();
        event_loop
    }

    /// Sets up the new cluster that [`Self::run`] creates.
    pub(crate) fn configure_cluster(
        &mut self,
        options: BootstrapOptions,
        certificate_lifetime: Option<Span>,
        unlock_key: Option<UnlockKey>,
    ) {
        if let Some(lifetime) = certificate_lifetime {
            self.ca.set_bootstrap_lifetime(lifetime);
        }
        self.node.configure_cluster(options, unlock_key);
    }

    /// Responds to an `init` or a restore once the store has the cluster.
    pub(crate) fn set_pending_init(&mut self, reply_tx: Responder<NodeId>) {
        self.init = Some(PendingInit { reply_tx, epoch: 1 });
    }

    /// Runs until the daemon stops or the node leaves.
    pub(crate) async fn run(mut self, events: &Receiver<Event>) -> (Threads, Exit) {
        self.call(Node::start);
        if node_files::is_log_retired(&self.host.data) {
            self.step(Input::SessionRefused(Refusal::Removed));
        }
        self.update_proxy_identity();
        // Nothing has watched the addresses while the node was locked.
        self.refresh_interfaces();
        let mut waiter = Waiter::new(&self.host, events);
        let exit = loop {
            self.advance();
            if let Some(exit) = self.exit.take() {
                break exit;
            }
            waiter.follow_wall_clock(self.node.follows_wall_clock());
            let node = self.node.deadline(self.host.clock.mono());
            let deadlines = [node, self.executor.deadline(), self.discovery.deadline()];
            let event =
                waiter.next(deadlines.into_iter().flatten().min(), self.discovery.changes());
            // The queue comes first, so that the results of a log's writes precede its deletion.
            let (first, finished) = or(async { (event.await, None) }, async {
                (None, Some(self.storage.finished().await))
            })
            .await;
            let queued = std::iter::from_fn(|| events.try_recv().ok());
            first.into_iter().chain(queued).take(BATCH_EVENTS_MAX).for_each(|it| self.handle(it));
            self.feedback.extend(finished.map(Input::Storage));
        };
        let worker = LocalWorker { queue: self.node.into_worker(), executor: self.executor };
        (Threads { worker, storage: self.storage, rpc: self.rpc }, exit)
    }

    fn handle(&mut self, event: Event) {
        self.handle_pings();
        match event {
            Event::Request(request) => self.handle_request(*request),
            Event::Executor(event) => {
                self.shared.observe(&event);
                self.executor.handle(event).into_iter().for_each(|it| self.step(Input::Worker(it)));
            }
            Event::Log(event) => {
                if let LogEvent::PersistFailed { reason, .. } = &event
                    && let Some(init) = self.init.take()
                {
                    init.fail(reason);
                }
                self.step(Input::Manager(event.into()));
            }
            Event::Rpc(event) => self.handle_rpc(event),
            Event::Move(input) => self.step(*input),
            Event::Gossip => {
                self.discovery.apply_changes(known_nodes(&self.node), &self.rpc);
                self.refresh_loads();
            }
            Event::Load(load) => {
                self.discovery.publish_load(load);
                self.refresh_loads();
            }
            Event::LastRoundsEnded => self.step(Input::Stop(ShutdownReason::HostShutdown)),
            Event::Stop => match &mut self.stopping {
                None => self.start_shutdown(ShutdownReason::DaemonStop, Exit::Stop),
                // Let containers use their grace period.
                Some(Exit::HostShutdown(_)) => {}
                Some(Exit::Leave { then_stop, .. }) => *then_stop = true,
                // A second stop signal takes effect immediately.
                Some(Exit::Stop | Exit::Restore(..) | Exit::Fatal(_)) => {
                    self.exit = Some(Exit::Stop)
                }
            },
        }
    }

    /// The level never falls while a node is in its cluster, but a manager's store may lag behind.
    fn set_feature_level(&mut self, level: u32) {
        if level > self.feature_level {
            self.feature_level = level;
            crate::images::set_feature_level(&self.host.images, level);
        }
    }

    /// Runs the timers and the node's queued work, then submits the log writes as one batch.
    fn advance(&mut self) {
        let now = self.host.clock.mono();
        self.handle_pings();
        self.step(Input::Tick);
        self.executor.run_timers(now, self.node.worker());
        self.discovery.sample_load(now, self.node.worker());
        while self.call(Node::advance) || !self.feedback.is_empty() {
            self.step_feedback();
        }
        self.storage.flush(self.node.manager());
        let cluster = self.node.manager().and_then(|manager| manager.store().cluster());
        if let Some(level) = cluster.map(|cluster| cluster.feature_level) {
            self.sessions.set_feature_level(level);
            self.set_feature_level(level);
        }
        self.rpc.set_fence(self.node.worker().fence());
        self.rpc.renew_leases_until(self.node.renews_leases_until());
        self.shared
            .set_leaderless(self.node.manager().is_some_and(|it| it.raft().leader().is_none()));
        let known = known_nodes(&self.node);
        self.rpc.set_ping_interval(self.node.worker().ping_interval());
        self.discovery.set_metered(self.node.worker().mesh_records(), self.connection.outbox());
        self.discovery.reconcile(now, &self.identity, known, &self.rpc);
        let contact = match self.node.session().leader() {
            _ if self.node.is_leader() => LeaderContact::IsLeader,
            Some(_) => LeaderContact::Connected,
            None => LeaderContact::Disconnected,
        };
        self.discovery.send_beacon(now, contact, known);
        if let Some(init) = self.init.take_if(|it| self.node.has_persisted_epoch(it.epoch)) {
            init.complete(self.identity.node, self.host.state_writer.clone());
        }
    }

    fn step(&mut self, input: Input) {
        self.feedback.push_back(input);
        self.step_feedback();
    }

    fn step_feedback(&mut self) {
        while let Some(input) = self.feedback.pop_front() {
            self.call(|node, now, env, out| node.step(now, input, env, out));
        }
    }

    /// Calls a method of the node and performs its outputs.
    fn call<T>(
        &mut self,
        method: impl FnOnce(&mut Node, Now, &dyn Environment, &mut Vec<Output>) -> T,
    ) -> T {
        let Self { node, host, rpc, discovery, ca, .. } = self;
        let (env, mut outputs) = (HostEnvironment { host, rpc, discovery, ca }, Vec::new());
        let result = method(node, host.clock.now(), &env, &mut outputs);
        self.perform_all(outputs);
        result
    }

    /// Passes the nodes' loads to the manager, if it is the leader.
    fn refresh_loads(&mut self) {
        let Some(manager) = self.node.manager() else { return };
        let loads = self.discovery.refresh_loads(manager.store());
        if self.node.is_leader() {
            self.feedback.push_back(Input::Manager(manager::io::Input::Loads(loads.clone())));
        }
    }

    fn refresh_interfaces(&mut self) {
        let interfaces = worker::io::Input::Interfaces(address::interface_addresses());
        self.feedback.push_back(Input::Worker(queue::Input::Worker(interfaces)));
        self.refresh_address();
        // The RPC listener, gossip and the proxy all bind their addresses at the start.
        if let Some(address) = self.identity.new_listen_address()
            && notify::is_supervised()
        {
            let reason =
                format!("restarting to listen on {address}, because the old address is gone");
            self.exit.get_or_insert(Exit::Fatal(reason));
        }
    }

    fn refresh_address(&mut self) {
        self.discovery.refresh_address(&mut self.identity, known_nodes(&self.node), &mut self.rpc);
        self.feedback.extend(self.discovery.local_address().cloned().map(Input::LocalAddress));
    }

    /// Must be called whenever the credentials, the roots or the removed nodes may have changed.
    fn update_proxy_identity(&self) {
        self.executor.set_proxy_identity(self.rpc.proxy_identity());
    }

    fn publish_role(&mut self) {
        let Identity { node, cluster, .. } = self.identity;
        let manager = self.node.manager().is_some();
        self.rpc.set_managers(self.node.session().managers(), manager);
        self.shared.publish(SwarmState::Active { node, cluster, manager }, Some(self.rpc.client()));
    }

    fn start_shutdown(&mut self, reason: ShutdownReason, exit: Exit) {
        self.stopping = Some(exit);
        self.step(Input::Stop(reason));
    }
}

fn known_nodes(node: &Node) -> KnownNodes<'_> {
    KnownNodes { store: node.manager().map(Manager::store), managers: node.session().managers() }
}
