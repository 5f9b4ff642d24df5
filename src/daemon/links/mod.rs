//! The thread that keeps this node in touch with the others: it answers their calls, calls the
//! managers, keeps the worker's session with the leader, and renews the certificate.
//!
//! The brain has a [`Links`] and never waits for it: what it says goes into bounded outboxes or is a
//! few words to the thread; what is heard comes back as [`Heard`]. Who leads, who is a manager and
//! which nodes there are, the brain says; here only connections are known. What a machine that
//! proved nothing says reaches the brain only as one join, with its answer awaited.
//!
//! **Invariant:** of one session all is heard in order, between its begin and its end, and has its
//! number: what comes of an older one is for nobody.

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

use self::book::Book;
pub(in crate::daemon) use self::book::Hints;
pub(in crate::daemon) use self::volumes::VolumeQuery;
use super::brain::Events;
use super::execs::ExecWork;
use super::handle::{Event, Runtime};
use super::logs::Said;
use super::stale_images::StaleImages;
use crate::base::id::{NodeId, RequestId, TaskId};
use crate::base::time::Time;
use crate::host::clock::Clock;
use crate::host::peers::{Drain, Endpoint, Forwarder, Listener, Outbox, Seats};
use crate::host::pki::{Credentials, PkiError, Root};
use crate::host::vault::Vault;
use crate::logic::manager::wire;
use crate::model::node::{NodeDescription, Role};
use crate::model::peer::{
    AskedLogs, Certified, Join, Joined, ManagerAddress, Message, Parting, Present, Refusal,
    Renewed, Told,
};
use crate::model::schema::BASE_LEVEL;

/// Words to the thread that wait; the brain's commands in flight are fewer. What does not fit is
/// dropped: forwards are repeated, probes too.
const ORDERS_MAX: usize = 2_048;

/// Where the answer to a machine or a node goes. Dropping it tells that there is none now.
pub(in crate::daemon) type AnswerTo<T> = Sender<Result<T, Refusal>>;

/// What is heard from other nodes.
#[derive(Debug)]
pub(in crate::daemon) enum Heard {
    /// Another manager's consensus says something.
    Peer { from: NodeId, bytes: Vec<u8> },
    /// The way to another manager's consensus is there (again).
    Reachable { peer: NodeId },
    /// A node began a session with this leader. It ends when `outbox` is dropped.
    Began {
        node: NodeId,
        number: u64,
        /// What its certificate lets it be.
        role: Role,
        certified: Certified,
        present: Box<Present>,
        from: SocketAddr,
        outbox: Outbox,
    },
    /// It reports.
    Report { node: NodeId, number: u64, report: serve::Waiting },
    /// Its description has changed.
    Described { node: NodeId, number: u64, description: Vec<u8> },
    /// It has nothing else to say.
    Alive { node: NodeId, number: u64, _word: serve::Word },
    /// Its session is over.
    Ended { node: NodeId, number: u64, parting: Parting },
    /// It has joined and could not begin to run.
    Withdrawn { node: NodeId },
    /// This node's session with the leader began. It ends when `outbox` is dropped.
    Opened { number: u64, leader: NodeId, outbox: Outbox },
    /// Its assignments.
    Assigned { number: u64, bytes: Vec<u8> },
    /// What it is told of the cluster's services.
    Mesh { number: u64, bytes: Vec<u8> },
    /// The leader has answered what was sent to it at this time.
    Leader { number: u64, at: Time },
    /// What else the leader tells.
    Told { number: u64, told: Told },
    /// The session is over.
    Lost { number: u64 },
    /// The leader wants no session with this node, or a manager says that it is none of the cluster's.
    Refused { refusal: Refusal },
    /// Another manager passes a command on.
    ForwardAsked { from: NodeId, bytes: Vec<u8>, answer: Sender<Vec<u8>> },
    /// The leader's answer to a command; none when it cannot be reached.
    Forwarded { request: RequestId, answer: Option<Vec<u8>> },
    /// A machine wants to become a node.
    JoinAsked { join: Box<Join>, from: SocketAddr, answer: AnswerTo<Joined> },
    /// A node wants its next certificate.
    RenewAsked { node: NodeId, csr: Vec<u8>, answer: AnswerTo<Renewed> },
    /// The kernel of a silent node answers.
    Host { node: NodeId },
    /// Addresses, routes or devices of this machine have come or gone.
    Machine,
    /// Machines of names that were looked up are here.
    Found { addresses: Vec<IpAddr> },
    /// This node has another certificate.
    Renewed { role: Role },
}

/// What the brain wants of the thread.
#[derive(Debug)]
enum Order {
    /// Carry what this drain gives to another manager's consensus.
    Peer {
        node: NodeId,
        drain: Drain,
    },
    /// Tell a manager that has called, and that is none any more, that its epoch is over.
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
    /// Let silent nodes know where this one is.
    Knock {
        addresses: Vec<String>,
    },
    /// Look names of machines up.
    Find {
        names: Vec<String>,
    },
    Renew,
    Volumes(VolumeQuery),
    /// Write the certificate and the roots.
    Keep,
}

/// What brain and thread both know.
#[derive(Debug)]
struct Shared {
    node: NodeId,
    endpoint: Endpoint,
    events: Events,
    clock: Clock,
    vault: Vault,
    /// What the node says of itself at the start of a session.
    description: NodeDescription,
    numbers: AtomicU64,
    book: Mutex<Book>,
    /// Wakes the session when the book changes.
    changed: Sender<()>,
    /// Wakes the calls that a change of the book makes obsolete.
    watch: watch::Watch,
    credentials: Mutex<Credentials>,
    /// Held while they are written.
    writing: smol::lock::Mutex<()>,
    forwarder: Forwarder,
    runtime: Arc<Runtime>,
    stale_images: StaleImages,
    /// Bytes of reports that wait for the brain.
    reports: Arc<AtomicUsize>,
    /// Streams that logs are read for.
    logs_served: AtomicUsize,
    /// Processes that run for users of other managers, and those that have no user any more.
    execs_served: AtomicUsize,
    execs_left: AtomicUsize,
    /// Limits the volume queries that are served at once.
    volume_queries: smol::lock::Semaphore,
}

/// What the thread is made with.
pub(in crate::daemon) struct Setup {
    pub(in crate::daemon) endpoint: Endpoint,
    pub(in crate::daemon) credentials: Credentials,
    pub(in crate::daemon) listen: SocketAddr,
    pub(in crate::daemon) events: Events,
    pub(in crate::daemon) clock: Clock,
    /// Keeps the certificate.
    pub(in crate::daemon) vault: Vault,
    pub(in crate::daemon) description: NodeDescription,
    /// `host:port` that others reach this node at.
    pub(in crate::daemon) advertise: String,
    pub(in crate::daemon) managers: Vec<ManagerAddress>,
    /// Has the logs that other nodes may ask for.
    pub(in crate::daemon) runtime: Arc<Runtime>,
    pub(in crate::daemon) stale_images: StaleImages,
}

/// Why roots cannot be trusted.
#[derive(Debug, thiserror::Error)]
pub(in crate::daemon) enum TrustError {
    /// They are of no use.
    #[error(transparent)]
    Roots(#[from] PkiError),
}

/// The thread's end in the brain. Dropping it ends the thread.
#[derive(Debug)]
pub(in crate::daemon) struct Links {
    shared: Arc<Shared>,
    seats: Seats,
    orders: Sender<Order>,
    /// Towards each other manager's consensus.
    outboxes: BTreeMap<NodeId, Outbox>,
    thread: Option<JoinHandle<()>>,
}

impl Links {
    /// Listens, and starts the thread.
    ///
    /// # Errors
    /// When the address is taken or not of this machine, or there is no thread to be had.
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
            book: Mutex::new(Book { managers, advertise, ..Book::default() }),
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

    /// Other nodes are at these addresses.
    pub(in crate::daemon) fn expect(&self, nodes: BTreeSet<IpAddr>) {
        self.seats.expect(nodes);
    }

    /// Where the other managers are; `talk`: this node has a manager that talks with theirs.
    pub(in crate::daemon) fn set_managers(&mut self, managers: &[ManagerAddress], talk: bool) {
        let others = managers.iter().filter(|it| it.node != self.shared.node);
        let managers: BTreeMap<NodeId, String> =
            others.map(|it| (it.node, it.address.clone())).collect();
        // What is connected to where one was is of no use any more.
        let before = self.shared.book().managers.clone();
        self.outboxes.retain(|node, _| {
            talk && managers.contains_key(node) && managers.get(node) == before.get(node)
        });
        let mut new: Vec<NodeId> = managers.keys().copied().filter(|_| talk).collect();
        new.retain(|node| !self.outboxes.contains_key(node));
        // First, so that who is to call them finds where they are.
        self.change(|book| (book.managers, book.is_manager) = (managers, talk));
        for node in new {
            // The queue outlives connections. Raft entries are already at the cluster's level.
            let (outbox, drain) = Outbox::new(BASE_LEVEL);
            if self.order(Order::Peer { node, drain }) {
                self.outboxes.insert(node, outbox);
            }
        }
    }

    /// Who leads, as far as this node's manager or the session says.
    pub(in crate::daemon) fn set_leader(&self, leader: Option<NodeId>, leads: bool) {
        self.change(|book| (book.leader, book.leads) = (leader, leads));
    }

    /// After the session that there is, no other one is begun: the daemon ends.
    pub(in crate::daemon) fn part(&self) {
        self.change(|book| book.parting = true);
    }

    /// This node has another address: what it has connected from the last one is over. `advertise` is
    /// where others are told to reach it, where they do not see that themselves.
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

    /// What gossip says of managers.
    pub(in crate::daemon) fn set_hints(&self, hints: Hints) {
        if self.shared.book().hints != hints {
            self.change(|book| book.hints = hints);
        }
    }

    /// Who leads, and where.
    pub(in crate::daemon) fn leader(&self) -> Option<ManagerAddress> {
        self.shared.book().leader()
    }

    /// Passes a command on; answered by [`Heard::Forwarded`]. False when it cannot be now.
    pub(in crate::daemon) fn forward(
        &self,
        request: RequestId,
        leader: NodeId,
        bytes: Vec<u8>,
    ) -> bool {
        self.order(Order::Forward { request, leader, bytes })
    }

    /// Looks whether a node's kernel answers; [`Heard::Host`] if so.
    pub(in crate::daemon) fn probe(&self, node: NodeId, address: String) {
        self.order(Order::Probe { node, address });
    }

    /// Connects to these silent nodes, and says nothing: who hears no manager calls back.
    pub(in crate::daemon) fn knock(&self, addresses: Vec<String>) {
        self.order(Order::Knock { addresses });
    }

    /// Asks a node for logs; what it says goes to `said`. Its end is dropped when it cannot be asked.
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

    /// Looks names of machines up; [`Heard::Found`] tells what is known of them.
    pub(in crate::daemon) fn find(&self, names: Vec<String>) {
        self.order(Order::Find { names });
    }

    /// Gets another certificate; [`Heard::Renewed`] when it is there.
    pub(in crate::daemon) fn renew(&self) {
        self.order(Order::Renew);
    }

    /// Trusts these roots and no others. They are written beside: a start before that is told them again.
    pub(in crate::daemon) fn trust_roots(&self, roots: Vec<Root>) -> Result<(), TrustError> {
        self.shared.endpoint.trust().set_roots(roots.clone())?;
        let mut credentials = self.shared.credentials();
        // Where the own certificate is not of them, the next one comes with them.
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

    /// Whom the node proves itself with and trusts.
    pub(in crate::daemon) fn endpoint(&self) -> &Endpoint {
        &self.shared.endpoint
    }

    /// Which certificate that is.
    pub(in crate::daemon) fn certified(&self) -> Certified {
        let verified = self.shared.credentials().verified();
        Certified { root: verified.root, issued: verified.validity.not_before }
    }

    /// What the node proves itself with.
    pub(in crate::daemon) fn credentials(&self) -> Credentials {
        self.shared.credentials().clone()
    }

    /// Ends all connections and the thread.
    pub(in crate::daemon) fn finish(mut self) {
        self.outboxes.clear();
        // Also where the queue has no room for a word more.
        self.orders.close();
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            log::error!("the thread of the connections ended badly");
        }
        // A certificate on its way to the disk would come after the end of what it was for.
        self.shared.vault.settled();
    }

    fn order(&self, order: Order) -> bool {
        let sent = self.orders.try_send(order);
        if let Err(err) = &sent {
            log::warn!("the thread of the connections takes nothing more: {err}");
        }
        sent.is_ok()
    }

    fn change(&self, change: impl FnOnce(&mut Book)) {
        change(&mut self.shared.book());
        self.shared.wake();
    }
}

impl Shared {
    fn book(&self) -> MutexGuard<'_, Book> {
        self.book.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn credentials(&self) -> MutexGuard<'_, Credentials> {
        self.credentials.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `work`, but gives `None` as soon as the book makes it obsolete. A call to a lost node
    /// would otherwise last until its timeout.
    async fn unless<T>(
        &self,
        is_obsolete: impl Fn(&Book) -> bool,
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
        // One that waits stands for all.
        if self.changed.try_send(()).is_err() {
            log::trace!("the session is awake");
        }
    }

    fn number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Tells the brain, which ends this thread before it ends itself.
    async fn tell(&self, heard: Heard) {
        if self.events.send(Event::Link(heard)).await.is_err() {
            log::debug!("something was heard after the daemon stopped");
        }
    }

    /// Tells the brain if it can take it now.
    fn try_tell(&self, heard: Heard) -> bool {
        self.events.try_send(Event::Link(heard)).is_ok()
    }

    /// Why only the leader can do this, and who that is.
    fn not_leader(&self) -> Refusal {
        Refusal::NotLeader { leader: self.book().leader() }
    }
}
