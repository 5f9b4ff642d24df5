//! The HTTP front end: a reverse proxy that owns the API's sockets and shields tiny_http from
//! clients.
//!
//! It runs on one thread and never blocks on a client: each connection is an async task with
//! timeouts for the head, the body and response writes. Each request gets its own upstream
//! connection, so the upstream server sees only complete heads, at most [`Limits::connections`] at
//! once, and never a slow client.
//!
//! **At the connection limit**, the connection that has been idle longest is evicted. If none has
//! been idle for [`Limits::evict_after`], the new connection gets a 503. Long-running requests have
//! their own, lower limit, [`Limits::streams`]. Restricted clients get only a share of both limits, and
//! cannot evict clients with more rights.

mod body;
mod chunk;
mod connection;
mod duplex;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod head;
mod masked_response;
mod transfer;
mod upstream;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use async_io::{Async, Timer};
pub(super) use connection::timeout_at;
pub(crate) use head::{CLUSTER_VIEW_HEADER, CONNECTION_HEADER, FORWARDED_HEADER};
use nix::sys::socket::{getsockopt, sockopt::PeerCredentials};
use skep_base::api_access::ApiView;
use skep_base::sync::Mutex;
use smol::{LocalExecutor, Task};

use super::Api;
use super::access::Access;
use super::errors::ApiError;

/// Pause after `accept` failed, usually because descriptors ran out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long shutdown waits for in-flight responses.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// Poll interval during that wait.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Resource limits and timeouts for clients.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum concurrent connections.
    pub connections: usize,
    /// Maximum long-running requests (followed logs, events, pulls), which leaves capacity for short
    /// ones. `docker stats` makes one per container.
    pub streams: usize,
    /// Bytes of a request's head.
    pub head_bytes: usize,
    /// Bytes of a request's body.
    pub body_bytes: u64,
    /// Bytes of an archive; the image store has a quota of its own.
    pub load_bytes: u64,
    /// From the first byte of a head to its last.
    pub head_timeout: Duration,
    /// From the first byte of a body to its last; for an archive between two reads.
    pub body_timeout: Duration,
    /// Between two requests, and before the first.
    pub idle_timeout: Duration,
    /// How long a connection must be idle before it may be evicted.
    pub evict_after: Duration,
    /// A client that reads nothing of its response for this long is disconnected.
    pub write_timeout: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            connections: 256,
            streams: 192,
            head_bytes: 64 << 10,
            body_bytes: 4 << 20,
            load_bytes: 32 << 30,
            head_timeout: Duration::from_secs(10),
            body_timeout: Duration::from_secs(60),
            idle_timeout: Duration::from_secs(120),
            evict_after: Duration::from_secs(1),
            write_timeout: Duration::from_secs(300),
        }
    }
}

/// Connections with a request in progress. Lets handlers detect a client disconnect.
#[derive(Clone, Debug, Default)]
pub(crate) struct Clients {
    disconnected: Arc<Mutex<BTreeMap<u64, Arc<AtomicBool>>>>,
}

impl Clients {
    /// A flag that is set when this connection's client disconnects, or is already set if it has.
    #[must_use]
    pub(crate) fn disconnected(&self, connection: u64) -> Arc<AtomicBool> {
        let table = self.disconnected.lock();
        table.get(&connection).map_or_else(|| Arc::new(AtomicBool::new(true)), Arc::clone)
    }

    fn register(&self, connection: u64) {
        let mut table = self.disconnected.lock();
        table.insert(connection, Arc::default());
    }

    fn unregister(&self, connection: u64) {
        let mut table = self.disconnected.lock();
        if let Some(flag) = table.remove(&connection) {
            flag.store(true, Ordering::Release);
        }
    }
}

/// What the clients of one socket may do and see.
#[derive(Clone, Copy)]
pub(super) struct SocketKind {
    pub(super) access: Access,
    pub(super) view: ApiView,
}

/// What all connections share.
struct Shared {
    limits: Limits,
    upstream: PathBuf,
    api: Arc<Api>,
    table: RefCell<BTreeMap<u64, ConnectionEntry>>,
    /// Number of long-running requests in progress.
    streams: Cell<usize>,
    /// Number of rejected connections that are still lingering.
    lingering: Cell<usize>,
}

/// A permit for one long-running request, released on drop.
struct Permit<'a>(&'a Cell<usize>);

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Shared {
    /// Acquires one of the [`Limits::streams`] permits; fails if the client's share is taken.
    fn acquire_stream(&self, access: Access) -> Result<Permit<'_>, ApiError> {
        let streams = self.streams.get();
        if streams >= access.share_of(self.limits.streams) {
            let text = format!(
                "too many streams: {streams} followed logs, pulls and loads, or other long \
                 requests, are in progress; stop one, or try again later"
            );
            return Err(ApiError::new(503, text));
        }
        self.streams.set(streams + 1);
        Ok(Permit(&self.streams))
    }
}

/// One connection.
struct ConnectionEntry {
    access: Access,
    /// When the connection became idle; `None` during a request.
    idle_since: Rc<Cell<Option<Instant>>>,
    /// Dropping it ends the connection.
    task: Task<()>,
}

/// Serves the listeners until `stop` is closed.
///
/// # Errors
/// If a listener cannot be registered with the reactor.
pub(super) fn run(
    listeners: Vec<(UnixListener, SocketKind)>,
    upstream: PathBuf,
    limits: Limits,
    api: Arc<Api>,
    stop: &async_channel::Receiver<()>,
) -> io::Result<()> {
    let register = |(listener, kind)| Ok((Async::new(listener)?, kind));
    let listeners: Vec<_> = listeners.into_iter().map(register).collect::<io::Result<_>>()?;
    let shared = Rc::new(Shared {
        limits,
        upstream,
        api,
        table: RefCell::default(),
        streams: Cell::new(0),
        lingering: Cell::new(0),
    });
    let executor = LocalExecutor::new();
    let work = smol::future::or(accept(&listeners, &shared, &executor), async {
        // Nothing is ever sent: this ends when the other side is dropped.
        while stop.recv().await.is_ok() {}
    });
    smol::future::block_on(executor.run(work));
    // Give in-flight requests a short time to finish.
    smol::future::block_on(executor.run(smol::future::or(wait_for_idle(&shared), async {
        Timer::after(DRAIN_TIMEOUT).await;
    })));
    // Break the reference cycle between the tasks and the shared state.
    shared.table.take();
    Ok(())
}

/// Waits until no request is in progress.
async fn wait_for_idle(shared: &Shared) {
    while shared.table.borrow().values().any(|entry| entry.idle_since.get().is_none()) {
        Timer::after(DRAIN_POLL_INTERVAL).await;
    }
}

async fn accept<'a>(
    listeners: &[(Async<UnixListener>, SocketKind)],
    shared: &Rc<Shared>,
    executor: &LocalExecutor<'a>,
) {
    let mut next = 0u64;
    loop {
        match poll_fn(|cx| poll_accept(listeners, cx)).await {
            Ok((stream, kind)) => {
                next += 1;
                admit(stream, next, kind, shared, executor);
            }
            Err(error) => {
                log::warn!("accepting an API connection: {error}");
                Timer::after(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Accepts a connection from the first listener that has one.
fn poll_accept(
    listeners: &[(Async<UnixListener>, SocketKind)],
    cx: &mut Context<'_>,
) -> Poll<io::Result<(Async<UnixStream>, SocketKind)>> {
    for (listener, kind) in listeners {
        loop {
            match listener.get_ref().accept() {
                Ok((stream, _)) => return Poll::Ready(Async::new(stream).map(|it| (it, *kind))),
                Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                    return Poll::Ready(Err(error));
                }
                Err(_) if listener.poll_readable(cx)?.is_pending() => break,
                Err(_) => {}
            }
        }
    }
    Poll::Pending
}

/// Spawns a task for a new connection, or rejects it.
fn admit(
    stream: Async<UnixStream>,
    id: u64,
    kind: SocketKind,
    shared: &Rc<Shared>,
    executor: &LocalExecutor<'_>,
) {
    match getsockopt(stream.get_ref(), PeerCredentials) {
        Ok(peer) => log::debug!("API connection {id}: pid {} uid {}", peer.pid(), peer.uid()),
        Err(error) => log::warn!("API connection {id}: cannot identify the client: {error}"),
    }
    let access = kind.access;
    let limit = access.share_of(shared.limits.connections);
    if shared.table.borrow().len() >= limit && !evict(shared, access) {
        log::warn!("API connection {id}: refused, {limit} are open");
        reject(stream, shared, executor);
        return;
    }
    let idle_since = Rc::new(Cell::new(Some(Instant::now())));
    let (task_idle_since, task_shared) = (Rc::clone(&idle_since), Rc::clone(shared));
    let task = executor.spawn(async move {
        connection::serve(stream, id, kind, &task_idle_since, &task_shared).await;
        let entry = task_shared.table.borrow_mut().remove(&id);
        if let Some(entry) = entry {
            entry.task.detach();
        }
    });
    shared.table.borrow_mut().insert(id, ConnectionEntry { access, idle_since, task });
}

/// Rejects a connection over the limit with a 503.
fn reject(stream: Async<UnixStream>, shared: &Rc<Shared>, executor: &LocalExecutor<'_>) {
    let sent = connection::send_too_many_connections(&stream, shared.limits.connections);
    if !sent || shared.lingering.get() >= shared.limits.connections {
        return;
    }
    shared.lingering.set(shared.lingering.get() + 1);
    let task_shared = Rc::clone(shared);
    let work = async move {
        connection::linger(&stream).await;
        task_shared.lingering.set(task_shared.lingering.get() - 1);
    };
    executor.spawn(work).detach();
}

/// Closes the longest-idle connection with at most these rights, if it has been idle for at least
/// `evict_after`.
fn evict(shared: &Shared, access: Access) -> bool {
    let oldest = shared
        .table
        .borrow()
        .iter()
        .filter(|(_, entry)| entry.access <= access)
        .filter_map(|(id, entry)| Some((entry.idle_since.get()?, *id)))
        .min()
        .filter(|(since, _)| since.elapsed() >= shared.limits.evict_after);
    let Some((_, id)) = oldest else {
        return false;
    };
    log::debug!("API connection {id}: evicted at the connection limit");
    let entry = shared.table.borrow_mut().remove(&id);
    entry.is_some()
}
