//! The connection thread. It serves other nodes' requests, connects to the managers, maintains the
//! worker's session with the leader and renews the certificate.
//!
//! The event loop holds a [`Links`] and never blocks on it: outgoing messages go into bounded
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
use crate::daemon::executor::execs::ExecWork;
use crate::daemon::executor::logs::Said;
use crate::daemon::executor::stale_images::StaleImages;
use crate::daemon::handle::{Event, Runtime};
use crate::host::os::clock::Clock;
use crate::host::peers::{ConnectionLimits, Drain, Endpoint, Forwarder, Listener, Outbox};
use crate::host::pki::{Credentials, PkiError, Root};
use crate::host::vault::Vault;
use crate::logic::manager::wire;
use crate::model::node::{NodeDescription, Role};
use crate::model::peer::{
    AskedLogs, Certified, CloseReason, Join, Joined, ManagerAddress, Message, Present, Refusal,
    Renewed, SessionUpdate,
};
use crate::model::schema::BASE_LEVEL;

/// Capacity of the thread's command queue, which exceeds the event loop's limit on pending
/// commands. Overflow is dropped; forwards and probes are retried.
const ORDERS_MAX: usize = 2_048;

/// The response channel for a request from another host. Dropping it means that no response is
/// available now.
pub(in crate::daemon) type AnswerTo<T> = Sender<Result<T, Refusal>>;

/// An event from the connection thread.
#[derive(Debug)]
pub(in crate::daemon) enum RpcEvent {
    /// A Raft message from another manager.
    Peer { from: NodeId, bytes: Vec<u8> },
    /// The Raft connection to another manager is established.
    Reachable { peer: NodeId },
    /// A node opened a session with this leader. Dropping `outbox` closes it.
    Began {
        node: NodeId,
        number: u64,
        /// The role in the node's certificate.
        role: Role,
        certified: Certified,
        present: Box<Present>,
        from: SocketAddr,
        outbox: Outbox,
    },
    /// A node sent a status report.
    Report { node: NodeId, number: u64, report: serve::Waiting },
    /// A node's description changed.
    Described { node: NodeId, number: u64, description: Vec<u8> },
    /// A node sent a heartbeat.
    Alive { node: NodeId, number: u64, _word: serve::Word },
    /// A node's session ended.
    Ended { node: NodeId, number: u64, parting: CloseReason },
    /// A node joined but failed to start.
    Withdrawn { node: NodeId },
    /// This node opened a session with the leader. Dropping `outbox` closes it.
    Opened { number: u64, leader: NodeId, outbox: Outbox },
    /// The leader sent assignments.
    Assigned { number: u64, bytes: Vec<u8> },
    /// The leader sent a mesh update.
    Mesh { number: u64, bytes: Vec<u8> },
    /// The leader acknowledged the heartbeat that was sent at `at`.
    Leader { number: u64, at: Time },
    /// The leader sent another kind of session update.
    SessionUpdate { number: u64, told: SessionUpdate },
    /// This node's session ended.
    Lost { number: u64 },
    /// The leader rejected this node's session, or a manager reported that it was removed.
    Refused { refusal: Refusal },
    /// Another manager forwarded a command.
    ForwardAsked { from: NodeId, bytes: Vec<u8>, answer: Sender<Vec<u8>> },
    /// The leader's response to a forwarded command, or `None` if it was unreachable.
    Forwarded { request: RequestId, answer: Option<Vec<u8>> },
    /// A join request.
    JoinAsked { join: Box<Join>, from: SocketAddr, answer: AnswerTo<Joined> },
    /// A certificate renewal request.
    RenewAsked { node: NodeId, csr: Vec<u8>, answer: AnswerTo<Renewed> },
    /// An unresponsive node's host answered a probe.
    Host { node: NodeId },
    /// This host's addresses, routes, devices or volumes changed.
    Machine,
    /// The result of a hostname lookup.
    Found { addresses: Vec<IpAddr> },
    /// This node's certificate was renewed.
    Renewed { role: Role },
}

/// A command from the event loop to the connection thread.
#[derive(Debug)]
enum Order {
    /// Send the Raft messages from `drain` to another manager.
    Peer {
        node: NodeId,
        drain: Drain,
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
        asked: AskedLogs,
        said: Sender<Said>,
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
        work: Box<ExecWork>,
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
    numbers: AtomicU64,
    book: Mutex<ManagerDirectory>,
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
    execs_left: AtomicUsize,
    /// Limits the volume queries that are served at once.
    volume_queries: smol::lock::Semaphore,
}

/// The inputs for starting the connection thread.
pub(in crate::daemon) struct Setup {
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
pub(in crate::daemon) struct Links {
    shared: Arc<Shared>,
    seats: ConnectionLimits,
    orders: Sender<Order>,
    /// The Raft message queue for each other manager.
    outboxes: BTreeMap<NodeId, Outbox>,
    thread: Option<JoinHandle<()>>,
}

impl Links {
    /// Binds the listener and starts the thread.
    ///
    /// # Errors
    /// If the address is in use or not local, or the thread cannot be spawned.
    pub(in crate::daemon) fn start(setup: Setup) -> io::Result<Self> {
        let Setup {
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
        } = setup;
        let node = endpoint.node();
        let listener = Listener::bind(listen, endpoint.clone())?;
        let seats = listener.seats();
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
            numbers: AtomicU64::new(0),
            book: Mutex::new(ManagerDirectory {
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
            execs_left: AtomicUsize::new(0),
            volume_queries: smol::lock::Semaphore::new(volumes::SERVED_MAX),
        });
        let (orders, queue) = async_channel::bounded(ORDERS_MAX);
        let own = Arc::clone(&shared);
        let thread = Builder::new()
            .name("links".to_owned())
            .stack_size(1 << 20)
            .spawn(move || obey::run(&own, listener, &queue, changes))?;
        Ok(Self { shared, seats, orders, outboxes: BTreeMap::new(), thread: Some(thread) })
    }

    /// Tells the listener the addresses of the cluster's nodes.
    pub(in crate::daemon) fn expect(&self, nodes: BTreeSet<IpAddr>) {
        self.seats.expect(nodes);
    }

    /// Sets the manager addresses. If `talk`, this node is a manager and maintains Raft connections
    /// to them.
    pub(in crate::daemon) fn set_managers(&mut self, managers: &[ManagerAddress], talk: bool) {
        let others = managers.iter().filter(|it| it.node != self.shared.node);
        let managers: BTreeMap<NodeId, String> =
            others.map(|it| (it.node, it.address.clone())).collect();
        // Drop the connections to managers that moved or were removed.
        let before = self.shared.book().managers.clone();
        self.outboxes.retain(|node, _| {
            talk && managers.contains_key(node) && managers.get(node) == before.get(node)
        });
        let mut new: Vec<NodeId> = managers.keys().copied().filter(|_| talk).collect();
        new.retain(|node| !self.outboxes.contains_key(node));
        // Update the book first, because the tasks started below read their addresses from it.
        self.change(|book| (book.managers, book.is_manager) = (managers, talk));
        for node in new {
            // The queue outlives connections. Raft entries are already at the cluster's level.
            let (outbox, drain) = Outbox::new(BASE_LEVEL);
            if self.order(Order::Peer { node, drain }) {
                self.outboxes.insert(node, outbox);
            }
        }
    }

    /// Sets the current leader, and whether it is this node.
    pub(in crate::daemon) fn set_leader(&self, leader: Option<NodeId>, leads: bool) {
        self.change(|book| (book.leader, book.leads) = (leader, leads));
    }

    /// Prevents new sessions because the daemon is stopping.
    pub(in crate::daemon) fn part(&self) {
        self.change(|book| book.parting = true);
    }

    /// Resets the connections after this node's address changed. `advertise` is the new advertise
    /// address, unless peers take it from the connection's source.
    pub(in crate::daemon) fn moved(&mut self, advertise: Option<String>) {
        self.outboxes.clear();
        self.change(|book| {
            book.advertise = advertise.unwrap_or_else(|| std::mem::take(&mut book.advertise));
            book.renewals += 1;
        });
    }

    /// Sends the node's description to the leader if it has changed. A leader of the first release
    /// accepts one only at the start of a session, so the session restarts for it.
    pub(in crate::daemon) fn describe(
        &self,
        description: NodeDescription,
        session: Option<&Outbox>,
    ) {
        let book = self.shared.book().clone();
        if book.told.is_none_or(|sent| *sent == description) {
            return;
        }
        let sent = session.filter(|outbox| outbox.level() > BASE_LEVEL).is_some_and(|outbox| {
            wire::encode_description(&description, outbox.level()).is_ok_and(|description| {
                let present = Present { description, advertise: book.advertise, restarted: false };
                outbox.push(&Message::Present(present))
            })
        });
        if sent {
            self.shared.book().told = Some(Arc::new(description));
        } else {
            self.change(|book| book.renewals += 1);
        }
    }

    /// Sets the hints from gossip.
    pub(in crate::daemon) fn set_hints(&self, hints: Hints) {
        if self.shared.book().hints != hints {
            self.change(|book| book.hints = hints);
        }
    }

    /// The current leader and its address.
    pub(in crate::daemon) fn leader(&self) -> Option<ManagerAddress> {
        self.shared.book().leader()
    }

    /// Forwards a command. The response arrives as [`RpcEvent::Forwarded`]. Returns false if it cannot
    /// be queued.
    pub(in crate::daemon) fn forward(
        &self,
        request: RequestId,
        leader: NodeId,
        bytes: Vec<u8>,
    ) -> bool {
        self.order(Order::Forward { request, leader, bytes })
    }

    /// Probes a node's host. A response arrives as [`RpcEvent::Host`].
    pub(in crate::daemon) fn probe(&self, node: NodeId, address: String) {
        self.order(Order::Probe { node, address });
    }

    /// Connects to these nodes without sending anything. A node without a session connects back.
    pub(in crate::daemon) fn knock(&self, addresses: Vec<String>) {
        self.order(Order::Knock { addresses });
    }

    /// Requests logs from a node. Responses go to `said`, which is dropped if the request cannot be
    /// queued.
    pub(in crate::daemon) fn ask_logs(
        &self,
        node: NodeId,
        address: String,
        asked: AskedLogs,
        said: Sender<Said>,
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
    pub(in crate::daemon) fn exec(&self, node: NodeId, address: String, work: Box<ExecWork>) {
        self.order(Order::Exec { node, address, work });
    }

    /// Resolves hostnames. The result arrives as [`RpcEvent::Found`].
    pub(in crate::daemon) fn find(&self, names: Vec<String>) {
        self.order(Order::Find { names });
    }

    /// Renews the certificate. Success is reported as [`RpcEvent::Renewed`].
    pub(in crate::daemon) fn renew(&self) {
        self.order(Order::Renew);
    }

    /// Replaces the trusted roots and persists them in the background. A node that restarts before
    /// the write receives them again.
    pub(in crate::daemon) fn trust_roots(&self, roots: Vec<Root>) -> Result<(), TrustError> {
        self.shared.endpoint.trust().set_roots(roots.clone())?;
        let mut credentials = self.shared.credentials();
        // If these roots did not issue the current certificate, they are persisted with the next
        // one.
        if credentials.roots() != roots
            && let Ok(next) = credentials.trusting(roots)
        {
            self.shared.endpoint.replace(&next)?;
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
    pub(in crate::daemon) fn certified(&self) -> Certified {
        let verified = self.shared.credentials().verified();
        Certified { root: verified.root, issued: verified.validity.not_before }
    }

    pub(in crate::daemon) fn credentials(&self) -> Credentials {
        self.shared.credentials().clone()
    }

    /// Closes all connections and joins the thread.
    pub(in crate::daemon) fn finish(mut self) {
        self.outboxes.clear();
        // Closing works even if the queue is full.
        self.orders.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the RPC thread panicked");
        }
        // Wait for a pending credentials write, which must not land after the caller's cleanup.
        self.shared.vault.settled();
    }

    fn order(&self, order: Order) -> bool {
        let sent = self.orders.try_send(order);
        if let Err(err) = &sent {
            log::warn!("cannot send to the RPC thread: {err}");
        }
        sent.is_ok()
    }

    fn change(&self, change: impl FnOnce(&mut ManagerDirectory)) {
        change(&mut self.shared.book());
        self.shared.wake();
    }
}

impl Shared {
    fn book(&self) -> MutexGuard<'_, ManagerDirectory> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn credentials(&self) -> MutexGuard<'_, Credentials> {
        self.credentials.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work`, but gives `None` as soon as the book makes it obsolete. A call to a lost node
    /// would otherwise last until its timeout.
    async fn unless<T>(
        &self,
        is_obsolete: impl Fn(&ManagerDirectory) -> bool,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let obsolete = async {
            self.watch.until(|| is_obsolete(&self.book())).await;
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

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Sends an event to the event loop, which stops this thread before it exits.
    async fn tell(&self, heard: RpcEvent) {
        if self.events.send(Event::Link(heard)).await.is_err() {
            log::debug!("something was heard after the daemon stopped");
        }
    }

    /// Sends an event to the event loop without waiting. Returns false if that is not possible.
    fn try_tell(&self, heard: RpcEvent) -> bool {
        self.events.try_send(Event::Link(heard)).is_ok()
    }

    /// A refusal that redirects to the leader.
    fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { leader: self.book().leader() }
    }
}
