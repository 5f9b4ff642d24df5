//! The RPC thread. It serves other nodes' requests, connects to the managers, maintains the
//! worker's session with the leader and renews the certificate.
//!
//! The event loop holds a [`Rpc`] and never blocks on it: outgoing messages go into bounded
//! outboxes or the thread's job queue, and incoming ones arrive as [`RpcEvent`] events. This
//! module knows only about connections; the event loop supplies the leader, the managers and the
//! nodes. An unauthenticated host can reach the event loop only with a single join request, whose
//! response is awaited.
//!
//! **Invariant:** a session's events are delivered in order between its start and its end, and
//! carry its number. Events from an older session are ignored.
//!
//! No call waits for its timeout once it is known to be obsolete. A leader change cancels session
//! dials and forwarded commands, and an incoming Raft connection from a manager that was lost
//! triggers a redial of the outgoing one.

mod calls;
mod directory;
mod event;
mod host_changes;
mod images;
mod join_names;
mod managers;
mod renewal;
mod requests;
mod server;
mod session;
mod thread;
mod watch;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread::{Builder, JoinHandle};

use async_channel::Sender;
use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::id::{NodeId, RequestId};
use skep_base::sync::Mutex;
use skep_base::time::{Span, Time};
use skep_host::data::DataStore;
use skep_host::peers::{ConnectionLimits, Endpoint, Forwarder, Listener, Outbox};
use skep_host::pki::{Credentials, PkiError, Root};
use skep_host::runtime::Runtime;
use skep_host::secrets::vault::Vault;
use skep_logic::dispatcher::io::SessionId;
use skep_logic::manager::{Manager, wire};
use skep_model::dispatcher::HEARTBEAT_MIN;
use skep_model::node::{NodeDescription, Role};
use skep_model::protocol::control::{Identity, REMOVED_MAX};
use skep_model::protocol::peer::{CertificateId, ManagerAddress, Message, Refusal, Registration};
use skep_os::clock::Clock;
use skep_raft::{codec, io as raft};

pub use self::calls::http::ContainerQuery;
pub(crate) use self::calls::reachability::dial_back;
pub(crate) use self::directory::Hints;
use self::directory::ManagerDirectory;
pub(crate) use self::event::{
    IncomingSession, LeaderEvent, NodeEvent, PeerResponder, RpcEvent, respond,
};
pub(crate) use self::images::standby::SlowFetches;
pub use self::thread::RpcClient;
use crate::images::Fetcher;
use crate::outage::Outage;
use crate::sink::Sink;
use crate::storage::provisional::Provisional;
use crate::storage::stale_images::StaleImages;

/// The epoch of a new cluster. No manager can have an older one.
const FIRST_EPOCH: u64 = 1;

/// State shared between the event loop and the RPC thread.
#[derive(Debug)]
struct Shared {
    node: NodeId,
    /// The address of the listener.
    listen: SocketAddr,
    endpoint: Endpoint,
    events: Sink<RpcEvent>,
    clock: Clock,
    vault: Vault,
    /// The base of the node description that is sent at the start of a session.
    description: NodeDescription,
    provisional: Arc<Provisional>,
    /// See [`Registration::instance`].
    instance: u64,
    outage: Arc<Outage>,
    /// The host names by which this node has joined.
    join_names: Vec<String>,
    session_counter: AtomicU64,
    directory: Mutex<ManagerDirectory>,
    /// Wakes the session when the directory changes.
    changed: Sender<()>,
    /// Wakes the calls that a change of the directory makes obsolete.
    watch: watch::Watch,
    credentials: Mutex<Credentials>,
    /// Held while the credentials are written.
    writing: smol::lock::Mutex<()>,
    forwarder: Forwarder,
    runtime: Arc<Runtime>,
    data_store: Arc<DataStore>,
    stale_images: StaleImages,
    awaited_states: calls::local_state::AwaitedStates,
    images: images::ImageState,
    api_socket: PathBuf,
    /// Later pings get no response, because another leader may have been elected.
    renews_leases_until: Mutex<Time>,
    /// Each node's last ping since [`Rpc::take_pings`].
    pings: Mutex<BTreeMap<NodeId, (SessionId, Time)>>,
    /// The worker's ping interval, and a queue with its latest change for the session.
    ping_interval: Mutex<Span>,
    ping_intervals: (Sender<Span>, async_channel::Receiver<Span>),
    /// Total size of the reports queued for the event loop.
    reports: Arc<AtomicUsize>,
    /// Limits the log streams that are served at once.
    logs_served: smol::lock::Semaphore,
    /// Limit the attached and the detached processes that run for other managers.
    execs_served: smol::lock::Semaphore,
    execs_detached: smol::lock::Semaphore,
    /// Limits the volume queries that are served at once.
    volume_queries: smol::lock::Semaphore,
    image_use_queries: smol::lock::Semaphore,
}

/// The inputs for starting the RPC thread.
pub(crate) struct RpcConfig {
    pub(crate) endpoint: Endpoint,
    pub(crate) credentials: Credentials,
    pub(crate) listen: SocketAddr,
    pub(crate) events: Sink<RpcEvent>,
    pub(crate) clock: Clock,
    /// Persists the credentials.
    pub(crate) vault: Vault,
    pub(crate) description: NodeDescription,
    pub(crate) provisional: Arc<Provisional>,
    /// The `host:port` that this node advertises.
    pub(crate) advertise: String,
    pub(crate) managers: Vec<ManagerAddress>,
    pub(crate) join_names: Vec<String>,
    pub(crate) outage: Arc<Outage>,
    /// Serves other nodes' log and exec requests.
    pub(crate) runtime: Arc<Runtime>,
    pub(crate) data_store: Arc<DataStore>,
    pub(crate) stale_images: StaleImages,
    pub(crate) fetcher: Arc<Fetcher>,
    /// Serves the API requests that managers forward.
    pub(crate) api_socket: PathBuf,
}

/// The event loop's handle to the RPC thread.
#[derive(Debug)]
pub struct Rpc {
    shared: Arc<Shared>,
    limits: ConnectionLimits,
    client: RpcClient,
    /// The Raft message queue for each other manager.
    outboxes: BTreeMap<NodeId, Outbox>,
    thread: Option<JoinHandle<()>>,
}

impl Rpc {
    /// Binds the listener and starts the thread.
    ///
    /// # Errors
    /// If the address is in use or not local, or the thread cannot be spawned.
    pub(crate) fn start(config: RpcConfig) -> io::Result<Self> {
        let RpcConfig { endpoint, listen, advertise, managers, .. } = config;
        let node = endpoint.node();
        let listener = Listener::bind(listen, endpoint.clone())?;
        let limits = listener.limits();
        let random = skep_os::entropy::bytes32().map_err(io::Error::other)?;
        let (changed, changes) = async_channel::bounded(1);
        let managers = managers.into_iter().filter(|it| it.node != node);
        let managers = managers.map(|it| (it.node, it.address)).collect();
        let shared = Arc::new(Shared {
            node,
            listen,
            awaited_states: Mutex::default(),
            forwarder: Forwarder::new(endpoint.clone()),
            endpoint,
            events: config.events,
            clock: config.clock,
            vault: config.vault,
            description: config.description,
            provisional: config.provisional,
            instance: u64::from_le_bytes(*random.first_chunk().unwrap_or(&[1; 8])),
            outage: config.outage,
            join_names: config.join_names,
            session_counter: AtomicU64::new(0),
            directory: Mutex::new(ManagerDirectory {
                managers,
                advertise,
                ..ManagerDirectory::default()
            }),
            changed,
            watch: watch::Watch::default(),
            credentials: Mutex::new(config.credentials),
            writing: smol::lock::Mutex::new(()),
            runtime: config.runtime,
            data_store: config.data_store,
            stale_images: config.stale_images,
            images: images::ImageState::new(config.fetcher),
            api_socket: config.api_socket,
            renews_leases_until: Mutex::default(),
            pings: Mutex::default(),
            ping_interval: Mutex::new(HEARTBEAT_MIN),
            ping_intervals: async_channel::bounded(1),
            reports: Arc::default(),
            logs_served: smol::lock::Semaphore::new(calls::LOGS_SERVED_MAX),
            execs_served: smol::lock::Semaphore::new(calls::EXECS_SERVED_MAX),
            execs_detached: smol::lock::Semaphore::new(calls::EXECS_DETACHED_MAX),
            volume_queries: smol::lock::Semaphore::new(calls::VOLUME_QUERIES_MAX),
            image_use_queries: smol::lock::Semaphore::new(calls::IMAGE_USE_QUERIES_MAX),
        });
        let (client, jobs) = RpcClient::new();
        let thread_shared = Arc::clone(&shared);
        let thread = Builder::new()
            .name("rpc".to_owned())
            .stack_size(1 << 20)
            .spawn(move || thread::run(&thread_shared, listener, &jobs, changes))?;
        shared.images.fetcher.set_cluster(Some(Arc::new(client.clone())));
        Ok(Self { shared, limits, client, outboxes: BTreeMap::new(), thread: Some(thread) })
    }

    /// A client with which other threads call nodes directly.
    pub(crate) fn client(&self) -> RpcClient {
        self.client.clone()
    }

    /// The sessions that have pinged since the last call, and when. A ping is no event, because an
    /// iteration of the leader's event loop visits every node, and one for each ping would cost
    /// quadratic time. The loop must call this before it handles an event or runs its timers.
    pub(crate) fn take_pings(&self) -> impl Iterator<Item = (SessionId, Time)> + use<> {
        std::mem::take(&mut *self.shared.pings.lock()).into_values()
    }

    /// Sets the interval at which this node's sessions ping the leader.
    pub(crate) fn set_ping_interval(&self, interval: Span) {
        if std::mem::replace(&mut *self.shared.ping_interval.lock(), interval) != interval {
            self.shared.announce_ping_interval();
        }
    }

    /// Updates the addresses and worker roles of the cluster's nodes, which only a manager knows.
    pub(crate) fn set_nodes(&self, manager: Option<&Manager>) {
        let mut workers = BTreeMap::new();
        if let Some(manager) = manager {
            let nodes = || manager.store().nodes();
            self.limits
                .set_node_addresses(nodes().filter_map(|it| it.address.parse().ok()).collect());
            // A demoted node counts as a manager until it has left the Raft group.
            let nodes = nodes()
                .filter(|it| it.spec.role == Role::Worker && !manager.raft().is_participant(it.id));
            workers.extend(nodes.map(|node| (node.id, node.meta.updated)));
        }
        self.shared.endpoint.trust().set_workers(workers);
    }

    /// Schedules a check that each image in use is on two nodes, if `manager` leads several nodes.
    pub(crate) fn check_standby_images(&self, manager: Option<&Manager>) {
        if manager.is_some_and(|it| it.is_leader() && it.store().nodes().nth(1).is_some()) {
            self.shared.images.standby.notify();
        }
    }

    /// Sends a Raft message to another manager. Delivery is not guaranteed.
    pub(crate) fn send_raft(&self, to: NodeId, message: &raft::Message) {
        let bytes = match codec::encode_message(message) {
            Ok(bytes) => bytes,
            Err(err) => {
                return log_chain!(error, err, "cannot send a message to node {to}");
            }
        };
        let sent = match self.outboxes.get(&to) {
            Some(outbox) => outbox.push(&Message::Raft(bytes)),
            None if message.body == raft::Body::StaleEpoch && message.epoch > FIRST_EPOCH => {
                self.client.spawn(move |shared| managers::send_stale_epoch(shared, to, bytes))
            }
            None => false,
        };
        if !sent {
            log::trace!("dropped a Raft message to node {to}");
        }
    }

    /// Sends a Raft message that has no effect within an epoch. A manager of an older epoch retires,
    /// and one of a newer epoch notifies this one.
    pub(crate) fn compare_epochs(&self, manager: &ManagerAddress, epoch: u64) {
        let (node, body) = (manager.node, raft::Body::HeartbeatReply { read: 0 });
        let bytes = codec::encode_message(&raft::Message { epoch, term: 0, body });
        if let (Ok(address), Ok(bytes)) = (manager.address.parse::<SocketAddr>(), bytes) {
            self.shared.directory.lock().callers.insert(node, address.ip());
            self.client.spawn(move |shared| managers::send_stale_epoch(shared, node, bytes));
        }
    }

    /// Opens a session with the manager that has retired this one, if no other manager is known.
    pub(crate) fn follow_retiring_manager(&self) {
        self.update_directory(|directory| {
            if directory.managers.is_empty() {
                let port = skep_model::address::port_of(&directory.advertise);
                let callers = directory.callers.iter();
                let address = |ip| SocketAddr::new(ip, port).to_string();
                directory.managers = callers.map(|(node, ip)| (*node, address(*ip))).collect();
            }
        });
    }

    /// Sets the manager addresses. If `is_manager`, this node is a manager and maintains Raft connections
    /// to them.
    pub(crate) fn set_managers(&mut self, managers: &[ManagerAddress], is_manager: bool) {
        let others = managers.iter().filter(|it| it.node != self.shared.node);
        let managers: BTreeMap<NodeId, String> =
            others.map(|it| (it.node, it.address.clone())).collect();
        // Drop the connections to managers that moved or were removed.
        let before = self.shared.directory.lock().managers.clone();
        self.outboxes.retain(|node, _| {
            is_manager && managers.contains_key(node) && managers.get(node) == before.get(node)
        });
        let mut added: Vec<NodeId> = managers.keys().copied().filter(|_| is_manager).collect();
        added.retain(|node| !self.outboxes.contains_key(node));
        // Update the directory first, because the tasks started below read their addresses from it.
        self.update_directory(|directory| {
            (directory.managers, directory.is_manager) = (managers, is_manager)
        });
        for node in added {
            // The queue outlives connections. Raft entries are already at the cluster's level.
            let (outbox, outbox_rx) = Outbox::new(BASE_LEVEL);
            if self
                .client
                .spawn(move |shared| managers::maintain_raft_connection(shared, node, outbox_rx))
            {
                self.outboxes.insert(node, outbox);
            }
        }
    }

    /// Sets the current leader, and whether it is this node.
    pub(crate) fn set_leader(&self, leader: Option<NodeId>, is_leader: bool) {
        self.update_directory(|directory| {
            (directory.leader, directory.is_leader) = (leader, is_leader)
        });
    }

    /// Prevents new sessions because the daemon is stopping.
    pub(crate) fn stop_reconnecting(&self) {
        self.update_directory(|directory| directory.shutting_down = true);
    }

    /// Resets the connections after this node's address changed. `advertise` is the new advertise
    /// address, unless peers take it from the connection's source.
    pub(crate) fn address_changed(&mut self, advertise: Option<String>) {
        self.outboxes.clear();
        self.update_directory(|directory| {
            directory.advertise =
                advertise.unwrap_or_else(|| std::mem::take(&mut directory.advertise));
            directory.renewals += 1;
        });
    }

    /// Sends the node's description to the leader if it has changed. If that fails, the session
    /// restarts, and so begins with the new description.
    pub(crate) fn describe(&self, description: NodeDescription, session: Option<&Outbox>) {
        let directory = self.shared.directory.lock().clone();
        let description = NodeDescription { outbound_only: directory.outbound_only, ..description };
        if directory.sent_description.is_none_or(|sent| *sent == description) {
            return;
        }
        let sent = session.is_some_and(|outbox| {
            wire::encode_description(&description, outbox.level()).is_ok_and(|description| {
                let (advertise, fence) = (directory.advertise, directory.fence);
                let registration = Registration {
                    description,
                    advertise,
                    restarted: false,
                    fence,
                    instance: self.shared.instance,
                };
                outbox.push(&Message::Register(registration))
            })
        });
        if sent {
            self.shared.directory.lock().sent_description = Some(Arc::new(description));
        } else {
            self.update_directory(|directory| directory.renewals += 1);
        }
    }

    /// Restores the last result of the reachability probe after a restart of the daemon.
    pub(crate) fn set_outbound_only(&self, lan_address: Option<SocketAddr>) {
        self.shared.directory.lock().outbound_only = lan_address;
    }

    /// Sets the fence that the next session reports.
    pub(crate) fn set_fence(&self, fence: skep_model::cluster::Fence) {
        self.shared.directory.lock().fence = fence;
    }

    /// Sets until when the pings of sessions get a response.
    pub(crate) fn renew_leases_until(&self, until: Time) {
        *self.shared.renews_leases_until.lock() = until;
    }

    /// Sets the hints from gossip.
    pub(crate) fn set_hints(&self, hints: Hints) {
        if self.shared.directory.lock().hints != hints {
            self.update_directory(|directory| directory.hints = hints);
        }
    }

    /// The current leader and its address.
    pub(crate) fn leader(&self) -> Option<ManagerAddress> {
        self.shared.directory.lock().leader()
    }

    /// Forwards a command. The response arrives as [`RpcEvent::ForwardResponse`]. Returns false if it cannot
    /// be queued.
    pub(crate) fn forward(&self, request: RequestId, leader: NodeId, bytes: Vec<u8>) -> bool {
        self.client.spawn(move |shared| requests::forward(shared, request, leader, bytes))
    }

    /// Probes a node's host. A response arrives as [`RpcEvent::ProbeAnswered`].
    pub(crate) fn probe(&self, node: NodeId, address: String) {
        self.client.spawn(move |shared| requests::probe(shared, node, address));
    }

    /// Connects to these nodes without sending anything. A node without a session connects back.
    pub(crate) fn announce(&self, addresses: Vec<String>) {
        self.client.spawn(|_| requests::announce(addresses));
    }

    /// Resolves hostnames. The result arrives as [`RpcEvent::Resolved`].
    pub(crate) fn resolve(&self, names: Vec<String>) {
        self.client.spawn(|shared| requests::resolve_hostnames(shared, names));
    }

    /// Renews the certificate. Success is reported as [`RpcEvent::Renewed`].
    pub(crate) fn renew(&self) {
        self.client.spawn(renewal::renew);
    }

    /// Replaces the trusted roots and persists them in the background. A node that restarts before
    /// the write receives them again.
    fn install_roots(&self, roots: Vec<Root>) -> Result<(), PkiError> {
        self.shared.endpoint.trust().set_roots(roots.clone())?;
        let mut credentials = self.shared.credentials.lock();
        // If these roots did not issue the current certificate, they are persisted with the next
        // one.
        if credentials.roots() != roots
            && let Ok(next) = credentials.with_trusted_roots(roots)
        {
            self.shared.endpoint.replace_credentials(&next)?;
            *credentials = next;
            self.client.spawn(renewal::persist_credentials);
        }
        drop(credentials);
        Ok(())
    }

    /// Parses and installs the roots (DER) from the leader or the store.
    pub(crate) fn set_roots(&self, roots: Vec<Vec<u8>>) {
        let roots: Result<Vec<Root>, _> = roots.into_iter().map(Root::parse).collect();
        let installed = roots.and_then(|roots| self.install_roots(roots));
        log_err_chain!(error, installed, "cannot use the swarm's root certificates");
    }

    /// What the proxy needs for its tunnels: credentials, trusted roots and removed nodes.
    pub(crate) fn proxy_identity(&self) -> Identity {
        let credentials = self.credentials();
        Identity {
            certificate: credentials.certificate().to_vec(),
            key: credentials.key().pkcs8().to_vec(),
            roots: credentials.roots().iter().map(|root| root.der().to_vec()).collect(),
            removed: self.shared.endpoint.trust().removed(REMOVED_MAX),
        }
    }

    /// The TLS endpoint, which holds this node's identity and trusted roots.
    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.shared.endpoint
    }

    /// The root and issue time of the current certificate.
    pub(crate) fn certificate_id(&self) -> CertificateId {
        let verified = self.shared.credentials.lock().verified();
        CertificateId { root: verified.root, issued: verified.validity.not_before }
    }

    pub(crate) fn credentials(&self) -> Credentials {
        self.shared.credentials.lock().clone()
    }

    /// Closes all connections and joins the thread.
    pub(crate) fn stop(mut self) {
        self.outboxes.clear();
        self.shared.images.fetcher.set_cluster(None);
        // Closing works even if the queue is full.
        self.client.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the RPC thread panicked");
        }
        // Wait for a pending credentials write, which must not land after the caller's cleanup.
        self.shared.vault.wait_for_writes();
    }

    fn update_directory(&self, update: impl FnOnce(&mut ManagerDirectory)) {
        update(&mut self.shared.directory.lock());
        self.shared.wake();
    }
}

impl Shared {
    /// Runs `work`, but gives `None` as soon as the directory makes it obsolete. A call to a lost node
    /// would otherwise last until its timeout.
    async fn unless_obsolete<T>(
        &self,
        is_obsolete: impl Fn(&ManagerDirectory) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let obsolete = async {
            self.watch.until(|| is_obsolete(&self.directory.lock())).await;
            None
        };
        smol::future::or(async { Some(work.await) }, obsolete).await
    }

    fn wake(&self) {
        self.watch.notify();
        // One pending notification is enough.
        log_unsent!(trace, self.changed.try_send(()), "the session task is already notified");
    }

    fn next_session_number(&self) -> u64 {
        self.session_counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends an event to the event loop, which stops this thread before it exits.
    async fn send_event(&self, event: RpcEvent) {
        if !self.events.send(event).await {
            log::debug!("an RPC event arrived after the daemon stopped");
        }
    }

    /// Sends a request to the event loop and waits for its response. Fails if the loop drops it.
    async fn ask<T>(
        &self,
        request: impl FnOnce(Sender<T>) -> RpcEvent,
    ) -> Result<T, async_channel::RecvError> {
        let (responder, response) = async_channel::bounded(1);
        self.send_event(request(responder)).await;
        response.recv().await
    }

    /// Sends an event to the event loop without waiting. Returns false if that is not possible.
    fn try_send_event(&self, event: RpcEvent) -> bool {
        self.events.try_send(event)
    }

    /// A refusal that redirects to the leader.
    fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { leader: self.directory.lock().leader() }
    }
}
