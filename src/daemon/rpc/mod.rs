//! The connection thread. It serves other nodes' requests, connects to the managers, maintains the
//! worker's session with the leader and renews the certificate.
//!
//! The event loop holds a [`Rpc`] and never blocks on it: outgoing messages go into bounded
//! outboxes or the thread's command queue, and incoming ones arrive as [`RpcEvent`] events. This
//! module knows only about connections; the event loop supplies the leader, the managers and the
//! nodes. An unauthenticated host can reach the event loop only with a single join request, whose
//! response is awaited.
//!
//! **Invariant:** a session's events are delivered in order between its start and its end, and
//! carry its number. Events from an older session are ignored.

mod ask;
mod book;
mod changes;
mod exec;
mod images;
mod logs;
mod obey;
mod own_session;
mod peer;
mod serve;
mod volumes;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::{Builder, JoinHandle};

use async_channel::Sender;

pub(in crate::daemon) use self::book::Hints;
use self::book::ManagerDirectory;
pub(in crate::daemon) use self::volumes::VolumeQuery;
use crate::base::id::{NodeId, RequestId, TaskId};
use crate::base::time::Time;
use crate::daemon::event_loop::Events;
use crate::daemon::executor::execs::ExecServer;
use crate::daemon::executor::logs::LogMessage;
use crate::daemon::executor::stale_images::StaleImages;
use crate::daemon::handle::{Event, Runtime};
use crate::host::os::clock::Clock;
use crate::host::peers::{ConnectionLimits, Endpoint, Forwarder, Listener, Outbox, OutboxReceiver};
use crate::host::pki::{Credentials, PkiError, Root};
use crate::host::secrets::vault::Vault;
use crate::logic::manager::wire;
use crate::model::encoding::schema::BASE_LEVEL;
use crate::model::node::{NodeDescription, Role};
use crate::model::protocol::peer::{
    CertificateId, CloseReason, Join, Joined, LogsRequest, ManagerAddress, Message, Refusal,
    Registration, Renewed, SessionUpdate,
};

/// Capacity of the thread's command queue, which exceeds the event loop's limit on pending
/// commands. Overflow is dropped; forwards and probes are retried.
const ORDERS_MAX: usize = 2_048;

/// The response channel for a request from another host. Dropping it means that no response is
/// available now.
pub(in crate::daemon) type PeerResponder<T> = Sender<Result<T, Refusal>>;

/// An event from the connection thread.
#[derive(Debug)]
pub(in crate::daemon) enum RpcEvent {
    /// A Raft message from another manager.
    Raft { from: NodeId, bytes: Vec<u8> },
    /// The Raft connection to another manager is established.
    Reachable { peer: NodeId },
    /// A node opened a session with this leader. Dropping `outbox` closes it.
    SessionRequested {
        node: NodeId,
        number: u64,
        /// The role in the node's certificate.
        role: Role,
        certificate: CertificateId,
        registration: Box<Registration>,
        from: SocketAddr,
        outbox: Outbox,
    },
    /// A node sent a status report.
    Report { node: NodeId, number: u64, report: serve::Waiting },
    /// A node's description changed.
    Described { node: NodeId, number: u64, description: Vec<u8> },
    /// A node sent a heartbeat.
    Heartbeat { node: NodeId, number: u64, _permit: serve::Word },
    /// A node's session ended.
    SessionClosed { node: NodeId, number: u64, reason: CloseReason },
    /// A node joined but failed to start.
    Withdrawn { node: NodeId },
    /// This node opened a session with the leader. Dropping `outbox` closes it.
    Connected { number: u64, leader: NodeId, outbox: Outbox },
    /// The leader sent assignments.
    Assigned { number: u64, bytes: Vec<u8> },
    /// The leader sent a mesh update.
    Mesh { number: u64, bytes: Vec<u8> },
    /// The leader acknowledged the heartbeat that was sent at `at`.
    HeartbeatAck { number: u64, at: Time },
    /// The leader sent another kind of session update.
    SessionUpdate { number: u64, update: SessionUpdate },
    /// This node's session ended.
    Disconnected { number: u64 },
    /// The leader rejected this node's session, or a manager reported that it was removed.
    Refused { refusal: Refusal },
    /// Another manager forwarded a command.
    ForwardRequest { from: NodeId, bytes: Vec<u8>, responder: Sender<Vec<u8>> },
    /// The leader's response to a forwarded command, or `None` if it was unreachable.
    ForwardResponse { request: RequestId, response: Option<Vec<u8>> },
    /// A join request.
    JoinRequest { join: Box<Join>, from: SocketAddr, responder: PeerResponder<Joined> },
    /// A certificate renewal request.
    RenewRequest { node: NodeId, csr: Vec<u8>, responder: PeerResponder<Renewed> },
    /// An unresponsive node's host answered a probe.
    ProbeAnswered { node: NodeId },
    /// This host's addresses, routes, devices or volumes changed.
    HostChanged,
    /// The result of a hostname lookup.
    Resolved { addresses: Vec<IpAddr> },
    /// This node's certificate was renewed.
    Renewed { role: Role },
}

/// A command from the event loop to the connection thread.
#[derive(Debug)]
enum Order {
    /// Send the Raft messages from `drain` to another manager.
    Raft {
        node: NodeId,
        drain: OutboxReceiver,
    },
    /// Notify a former manager that still connects that its epoch has ended.
    GivenUp {
        node: NodeId,
        bytes: Vec<u8>,
    },
    Forward {
        request: RequestId,
        leader: NodeId,
        bytes: Vec<u8>,
    },
    Probe {
        node: NodeId,
        address: String,
    },
    Logs {
        node: NodeId,
        address: String,
        asked: LogsRequest,
        said: Sender<LogMessage>,
    },
    CheckImages {
        node: NodeId,
        address: String,
        tasks: Vec<TaskId>,
        reply: SyncSender<(NodeId, bool)>,
    },
    /// Run a process here, or on the node at this address.
    Exec {
        node: NodeId,
        address: String,
        work: Box<ExecServer>,
    },
    /// Connect to nodes without a session so that they learn this node's address.
    Knock {
        addresses: Vec<String>,
    },
    /// Resolve hostnames.
    Find {
        names: Vec<String>,
    },
    Renew,
    Volumes(VolumeQuery),
    /// Persist the certificate and the roots.
    Keep,
}

/// State shared between the event loop and the connection thread.
#[derive(Debug)]
struct Shared {
    node: NodeId,
    endpoint: Endpoint,
    events: Events,
    clock: Clock,
    vault: Vault,
    /// The base of the node description that is sent at the start of a session.
    description: NodeDescription,
    session_counter: AtomicU64,
    directory: Mutex<ManagerDirectory>,
    /// Wakes the session when the book changes.
    changed: Sender<()>,
    /// Wakes the calls that a change of the book makes obsolete.
    watch: watch::Watch,
    credentials: Mutex<Credentials>,
    /// Held while the credentials are written.
    writing: smol::lock::Mutex<()>,
    forwarder: Forwarder,
    runtime: Arc<Runtime>,
    stale_images: StaleImages,
    /// Total size of the reports queued for the event loop.
    reports: Arc<AtomicUsize>,
    /// Number of log streams being served.
    logs_served: AtomicUsize,
    /// Number of attached and of detached processes running for other managers.
    execs_served: AtomicUsize,
    execs_detached: AtomicUsize,
    /// Limits the volume queries that are served at once.
    volume_queries: smol::lock::Semaphore,
}

/// The inputs for starting the connection thread.
pub(in crate::daemon) struct RpcConfig {
    pub(in crate::daemon) endpoint: Endpoint,
    pub(in crate::daemon) credentials: Credentials,
    pub(in crate::daemon) listen: SocketAddr,
    pub(in crate::daemon) events: Events,
    pub(in crate::daemon) clock: Clock,
    /// Persists the credentials.
    pub(in crate::daemon) vault: Vault,
    pub(in crate::daemon) description: NodeDescription,
    /// The `host:port` that this node advertises.
    pub(in crate::daemon) advertise: String,
    pub(in crate::daemon) managers: Vec<ManagerAddress>,
    /// Serves other nodes' log and exec requests.
    pub(in crate::daemon) runtime: Arc<Runtime>,
    pub(in crate::daemon) stale_images: StaleImages,
}

/// Why roots cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub(in crate::daemon) enum TrustError {
    /// The roots are invalid.
    #[error(transparent)]
    Roots(#[from] PkiError),
}

/// The event loop's handle to the connection thread. Dropping it stops the thread.
#[derive(Debug)]
pub(in crate::daemon) struct Rpc {
    shared: Arc<Shared>,
    limits: ConnectionLimits,
    orders: Sender<Order>,
    /// The Raft message queue for each other manager.
    outboxes: BTreeMap<NodeId, Outbox>,
    thread: Option<JoinHandle<()>>,
}

impl Rpc {
    /// Binds the listener and starts the thread.
    ///
    /// # Errors
    /// If the address is in use or not local, or the thread cannot be spawned.
    pub(in crate::daemon) fn start(config: RpcConfig) -> io::Result<Self> {
        let RpcConfig {
            endpoint,
            credentials,
            listen,
            events,
            clock,
            vault,
            description,
            advertise,
            managers,
            runtime,
            stale_images,
        } = config;
        let node = endpoint.node();
        let listener = Listener::bind(listen, endpoint.clone())?;
        let limits = listener.limits();
        let (changed, changes) = async_channel::bounded(1);
        let managers = managers.into_iter().filter(|it| it.node != node);
        let managers = managers.map(|it| (it.node, it.address)).collect();
        let shared = Arc::new(Shared {
            node,
            forwarder: Forwarder::new(endpoint.clone()),
            endpoint,
            events,
            clock,
            vault,
            description,
            session_counter: AtomicU64::new(0),
            directory: Mutex::new(ManagerDirectory {
                managers,
                advertise,
                ..ManagerDirectory::default()
            }),
            changed,
            watch: watch::Watch::default(),
            credentials: Mutex::new(credentials),
            writing: smol::lock::Mutex::new(()),
            runtime,
            stale_images,
            reports: Arc::default(),
            logs_served: AtomicUsize::new(0),
            execs_served: AtomicUsize::new(0),
            execs_detached: AtomicUsize::new(0),
            volume_queries: smol::lock::Semaphore::new(volumes::SERVED_MAX),
        });
        let (orders, queue) = async_channel::bounded(ORDERS_MAX);
        let thread_shared = Arc::clone(&shared);
        let thread = Builder::new()
            .name("links".to_owned())
            .stack_size(1 << 20)
            .spawn(move || obey::run(&thread_shared, listener, &queue, changes))?;
        Ok(Self { shared, limits, orders, outboxes: BTreeMap::new(), thread: Some(thread) })
    }

    /// Tells the listener the addresses of the cluster's nodes.
    pub(in crate::daemon) fn set_node_addresses(&self, nodes: BTreeSet<IpAddr>) {
        self.limits.set_node_addresses(nodes);
    }

    /// Sets the manager addresses. If `is_manager`, this node is a manager and maintains Raft connections
    /// to them.
    pub(in crate::daemon) fn set_managers(
        &mut self,
        managers: &[ManagerAddress],
        is_manager: bool,
    ) {
        let others = managers.iter().filter(|it| it.node != self.shared.node);
        let managers: BTreeMap<NodeId, String> =
            others.map(|it| (it.node, it.address.clone())).collect();
        // Drop the connections to managers that moved or were removed.
        let before = self.shared.directory().managers.clone();
        self.outboxes.retain(|node, _| {
            is_manager && managers.contains_key(node) && managers.get(node) == before.get(node)
        });
        let mut added: Vec<NodeId> = managers.keys().copied().filter(|_| is_manager).collect();
        added.retain(|node| !self.outboxes.contains_key(node));
        // Update the book first, because the tasks started below read their addresses from it.
        self.update_directory(|directory| {
            (directory.managers, directory.is_manager) = (managers, is_manager)
        });
        for node in added {
            // The queue outlives connections. Raft entries are already at the cluster's level.
            let (outbox, drain) = Outbox::new(BASE_LEVEL);
            if self.order(Order::Raft { node, drain }) {
                self.outboxes.insert(node, outbox);
            }
        }
    }

    /// Sets the current leader, and whether it is this node.
    pub(in crate::daemon) fn set_leader(&self, leader: Option<NodeId>, is_leader: bool) {
        self.update_directory(|directory| {
            (directory.leader, directory.leads) = (leader, is_leader)
        });
    }

    /// Prevents new sessions because the daemon is stopping.
    pub(in crate::daemon) fn stop_reconnecting(&self) {
        self.update_directory(|directory| directory.parting = true);
    }

    /// Resets the connections after this node's address changed. `advertise` is the new advertise
    /// address, unless peers take it from the connection's source.
    pub(in crate::daemon) fn address_changed(&mut self, advertise: Option<String>) {
        self.outboxes.clear();
        self.update_directory(|directory| {
            directory.advertise =
                advertise.unwrap_or_else(|| std::mem::take(&mut directory.advertise));
            directory.renewals += 1;
        });
    }

    /// Sends the node's description to the leader if it has changed. A leader of the first release
    /// accepts one only at the start of a session, so the session restarts for it.
    pub(in crate::daemon) fn describe(
        &self,
        description: NodeDescription,
        session: Option<&Outbox>,
    ) {
        let directory = self.shared.directory().clone();
        if directory.told.is_none_or(|sent| *sent == description) {
            return;
        }
        let sent = session.filter(|outbox| outbox.level() > BASE_LEVEL).is_some_and(|outbox| {
            wire::encode_description(&description, outbox.level()).is_ok_and(|description| {
                let registration =
                    Registration { description, advertise: directory.advertise, restarted: false };
                outbox.push(&Message::Register(registration))
            })
        });
        if sent {
            self.shared.directory().told = Some(Arc::new(description));
        } else {
            self.update_directory(|directory| directory.renewals += 1);
        }
    }

    /// Sets the hints from gossip.
    pub(in crate::daemon) fn set_hints(&self, hints: Hints) {
        if self.shared.directory().hints != hints {
            self.update_directory(|directory| directory.hints = hints);
        }
    }

    /// The current leader and its address.
    pub(in crate::daemon) fn leader(&self) -> Option<ManagerAddress> {
        self.shared.directory().leader()
    }

    /// Forwards a command. The response arrives as [`RpcEvent::ForwardResponse`]. Returns false if it cannot
    /// be queued.
    pub(in crate::daemon) fn forward(
        &self,
        request: RequestId,
        leader: NodeId,
        bytes: Vec<u8>,
    ) -> bool {
        self.order(Order::Forward { request, leader, bytes })
    }

    /// Probes a node's host. A response arrives as [`RpcEvent::ProbeAnswered`].
    pub(in crate::daemon) fn probe(&self, node: NodeId, address: String) {
        self.order(Order::Probe { node, address });
    }

    /// Connects to these nodes without sending anything. A node without a session connects back.
    pub(in crate::daemon) fn announce(&self, addresses: Vec<String>) {
        self.order(Order::Knock { addresses });
    }

    /// Requests logs from a node. Responses go to `said`, which is dropped if the request cannot be
    /// queued.
    pub(in crate::daemon) fn ask_logs(
        &self,
        node: NodeId,
        address: String,
        asked: LogsRequest,
        said: Sender<LogMessage>,
    ) {
        self.order(Order::Logs { node, address, asked, said });
    }

    /// Asks a node whether `tasks` run a stale image. `reply` is dropped if the request fails.
    pub(in crate::daemon) fn check_images(
        &self,
        node: NodeId,
        address: String,
        tasks: Vec<TaskId>,
        reply: SyncSender<(NodeId, bool)>,
    ) {
        self.order(Order::CheckImages { node, address, tasks, reply });
    }

    /// Runs a process for a user of this node: here, or on the node at `address`.
    pub(in crate::daemon) fn exec(&self, node: NodeId, address: String, work: Box<ExecServer>) {
        self.order(Order::Exec { node, address, work });
    }

    /// Resolves hostnames. The result arrives as [`RpcEvent::Resolved`].
    pub(in crate::daemon) fn resolve(&self, names: Vec<String>) {
        self.order(Order::Find { names });
    }

    /// Renews the certificate. Success is reported as [`RpcEvent::Renewed`].
    pub(in crate::daemon) fn renew(&self) {
        self.order(Order::Renew);
    }

    /// Replaces the trusted roots and persists them in the background. A node that restarts before
    /// the write receives them again.
    pub(in crate::daemon) fn set_roots(&self, roots: Vec<Root>) -> Result<(), TrustError> {
        self.shared.endpoint.trust().set_roots(roots.clone())?;
        let mut credentials = self.shared.credentials();
        // If these roots did not issue the current certificate, they are persisted with the next
        // one.
        if credentials.roots() != roots
            && let Ok(next) = credentials.with_trusted_roots(roots)
        {
            self.shared.endpoint.replace_credentials(&next)?;
            *credentials = next;
            self.order(Order::Keep);
        }
        drop(credentials);
        Ok(())
    }

    /// The TLS endpoint, which holds this node's identity and trusted roots.
    pub(in crate::daemon) fn endpoint(&self) -> &Endpoint {
        &self.shared.endpoint
    }

    /// The root and issue time of the current certificate.
    pub(in crate::daemon) fn certificate_id(&self) -> CertificateId {
        let verified = self.shared.credentials().verified();
        CertificateId { root: verified.root, issued: verified.validity.not_before }
    }

    pub(in crate::daemon) fn credentials(&self) -> Credentials {
        self.shared.credentials().clone()
    }

    /// Closes all connections and joins the thread.
    pub(in crate::daemon) fn stop(mut self) {
        self.outboxes.clear();
        // Closing works even if the queue is full.
        self.orders.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the RPC thread panicked");
        }
        // Wait for a pending credentials write, which must not land after the caller's cleanup.
        self.shared.vault.wait_for_writes();
    }

    fn order(&self, order: Order) -> bool {
        let sent = self.orders.try_send(order);
        if let Err(err) = &sent {
            log::warn!("cannot send to the RPC thread: {err}");
        }
        sent.is_ok()
    }

    fn update_directory(&self, update: impl FnOnce(&mut ManagerDirectory)) {
        update(&mut self.shared.directory());
        self.shared.wake();
    }
}

impl Shared {
    fn directory(&self) -> MutexGuard<'_, ManagerDirectory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn credentials(&self) -> MutexGuard<'_, Credentials> {
        self.credentials.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work`, but gives `None` as soon as the book makes it obsolete. A call to a lost node
    /// would otherwise last until its timeout.
    async fn unless_obsolete<T>(
        &self,
        is_obsolete: impl Fn(&ManagerDirectory) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let obsolete = async {
            self.watch.until(|| is_obsolete(&self.directory())).await;
            None
        };
        smol::future::or(async { Some(work.await) }, obsolete).await
    }

    fn wake(&self) {
        self.watch.notify();
        // One pending notification is enough.
        if self.changed.try_send(()).is_err() {
            log::trace!("the session is awake");
        }
    }

    fn next_session_number(&self) -> u64 {
        self.session_counter.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends an event to the event loop, which stops this thread before it exits.
    async fn send_event(&self, event: RpcEvent) {
        if self.events.send(Event::Rpc(event)).await.is_err() {
            log::debug!("something was heard after the daemon stopped");
        }
    }

    /// Sends an event to the event loop without waiting. Returns false if that is not possible.
    fn try_send_event(&self, event: RpcEvent) -> bool {
        self.events.try_send(Event::Rpc(event)).is_ok()
    }

    /// A refusal that redirects to the leader.
    fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { leader: self.directory().leader() }
    }
}
