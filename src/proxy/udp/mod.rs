//! UDP proxying. Each client of a published port or of a cluster network address gets a session, so
//! that its datagrams reach one task and responses come from the address that it sent to.
//!
//! A session expires when idle in both directions. At the session limit, the proxy evicts the
//! oldest session of a host that has a large share, or else the least recently used one. If a
//! session's task leaves the routing table, the client's next datagram starts a new session.
//! Datagrams that cannot be sent at once are dropped, never queued. A local task whose datagram is
//! undeliverable gets ICMP port unreachable.
//!
//! [`between_tasks`] describes how datagrams between tasks keep their source address and port.

mod between_tasks;
mod hosts;
mod listener;
mod session;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, recv, send};

use self::hosts::SessionsByHost;
use self::listener::Origin;
use self::session::{Endpoints, IDLE_TIMEOUTS_US, Session, Transport};
use crate::context::Context;
use crate::net::socket;
use crate::poller::Tag;
use crate::routing::Target;
use crate::slab::{Key, Slab, TimerQueue};
use crate::tcp::Tcp;
use crate::tunnel::Tunnels;

/// Datagrams handled before yielding to other events.
const BATCH_MAX: usize = 64;

const DATAGRAM_BYTES_MAX: usize = 65_536;

/// All UDP sessions.
#[derive(Debug, Default)]
pub(super) struct Udp {
    sessions: Slab<Session>,
    by_client: HashMap<(Target, Origin), Key>,
    /// The session that last injected a packet with these endpoints. One entry per session at most.
    by_endpoints: HashMap<Endpoints, Key>,
    by_host: SessionsByHost,
    /// One queue for each of [`IDLE_TIMEOUTS_US`].
    idle_timers: [TimerQueue; 3],
    /// Receive buffers for one datagram and its control messages, allocated on first use.
    buffer: Vec<u8>,
    cmsg_buffer: Vec<u8>,
}

impl Udp {
    /// The number of sessions.
    pub(super) const fn len(&self) -> usize {
        self.sessions.len()
    }

    /// Forwards the datagrams that clients sent to a published port.
    pub(super) fn on_port_event(
        &mut self,
        cx: &mut Context,
        tcp: &mut Tcp,
        tunnels: &mut Tunnels,
        port: Key,
    ) {
        let (target, mut buffer) = (Target::Port(port), self.take_buffer());
        if self.cmsg_buffer.is_empty() {
            self.cmsg_buffer = nix::cmsg_space!(libc::in6_pktinfo, libc::in_pktinfo);
        }
        for _ in 0..BATCH_MAX {
            let Some(socket) = cx.routes.ports.get(port).and_then(|port| port.socket()) else {
                break;
            };
            match listener::receive(socket.as_raw_fd(), &mut buffer, &mut self.cmsg_buffer) {
                Ok(Some((length, origin))) => {
                    let session = self.session_for(cx, tcp, tunnels, target, origin);
                    if !session.is_some_and(|key| self.send_to_task(cx, key, &buffer[..length]))
                        && let Some(counters) = cx.routes.counters(target)
                    {
                        counters.unserved += 1;
                    }
                }
                Ok(None) | Err(Errno::EINTR) => {}
                Err(_) => break,
            }
        }
        self.buffer = buffer;
    }

    /// Forwards a task's responses, or the datagrams of a client on another node.
    pub(super) fn on_session_event(&mut self, cx: &mut Context, key: Key) {
        let mut buffer = self.take_buffer();
        for _ in 0..BATCH_MAX {
            let Some(session) = self.sessions.get(key) else { break };
            let Some(fd) = session.socket().map(AsFd::as_fd) else { break };
            let is_incoming = matches!(session.transport, Transport::Incoming { .. });
            match recv(fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(0) if socket::is_closed(fd) && session.may_be_refused(cx.now) => {
                    self.fail(cx, key)
                }
                Ok(0) if socket::is_closed(fd) => self.close(cx, key),
                Ok(_) if session.is_stale(&cx.routes) => self.close(cx, key),
                Ok(length) if is_incoming => {
                    self.send_to_task(cx, key, &buffer[..length]);
                }
                Ok(length) => self.send_to_client(cx, key, &buffer[..length]),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(_) => self.fail(cx, key),
            }
        }
        self.buffer = buffer;
    }

    pub(super) fn next_deadline(&mut self) -> Option<u64> {
        self.idle_timers.iter().filter_map(|queue| queue.next_deadline(&mut self.sessions)).min()
    }

    /// Closes the sessions that were idle for too long.
    pub(super) fn on_timers(&mut self, cx: &mut Context) {
        for class in 0..IDLE_TIMEOUTS_US.len() {
            while let Some(key) = self.idle_timers[class].pop_expired(&mut self.sessions, cx.now) {
                self.close(cx, key);
            }
        }
    }

    /// Closes all sessions of a published port.
    pub(super) fn close_sessions(&mut self, cx: &mut Context, port: Key) {
        let target = Target::Port(port);
        if cx.routes.counters(target).is_none_or(|counters| counters.active == 0) {
            return;
        }
        for key in self.sessions.keys() {
            if self.sessions.get(key).is_some_and(|session| session.target == target) {
                self.close(cx, key);
            }
        }
    }

    /// The caller returns the buffer to `self.buffer`.
    fn take_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.buffer);
        buffer.resize(DATAGRAM_BYTES_MAX, 0);
        buffer
    }

    /// Returns the client's session, or creates one if there is none or its task has left.
    fn session_for(
        &mut self,
        cx: &mut Context,
        tcp: &mut Tcp,
        tunnels: &mut Tunnels,
        target: Target,
        origin: Origin,
    ) -> Option<Key> {
        if let Some(key) = self.by_client.get(&(target, origin)).copied() {
            let session = self.sessions.get(key)?;
            if cx.routes.is_listed(target, session.slot) && !session.is_stale(&cx.routes) {
                return Some(key);
            }
            self.close(cx, key);
        }
        self.evict_if_full(cx, origin.client.ip());
        let mut tried = Vec::new();
        loop {
            let picked = cx.routes.pick(target, &tried, cx.now)?;
            let (client, task) = (origin.client, picked.addr);
            let transport = if picked.node.is_some() {
                tcp.tunnel_datagrams(cx, tunnels, target, &picked, client).map(Transport::Outgoing)
            } else if let Some(endpoints) = between_tasks::local_endpoints(cx, target, client, task)
            {
                Some(Transport::Local(endpoints))
            } else {
                let source = source_address(cx, target, client.ip(), task);
                socket::dial_udp(task, source).ok().map(Transport::Socket)
            };
            if let Some(transport) = transport {
                return self.insert(cx, Session::new(target, picked.slot, origin, transport));
            }
            tried.push(picked.slot);
            cx.routes.record_failure(target, picked.slot, cx.now);
        }
    }

    /// Makes room for a new session of `host`.
    fn evict_if_full(&mut self, cx: &mut Context, host: IpAddr) {
        if self.len() >= cx.limits.sessions {
            let over_share = self.by_host.oldest_over_share(host, cx.limits.sessions);
            if let Some(evicted) = over_share.or_else(|| self.least_recently_used()) {
                self.close(cx, evicted);
            }
        }
    }

    fn least_recently_used(&mut self) -> Option<Key> {
        let first = |(queue, timeout): (&TimerQueue, u64)| {
            queue.first(&mut self.sessions).map(|(key, deadline)| (deadline - timeout, key))
        };
        let candidates = self.idle_timers.iter().zip(IDLE_TIMEOUTS_US).filter_map(first);
        candidates.min_by_key(|(used_at, _)| *used_at).map(|(_, key)| key)
    }

    fn insert(&mut self, cx: &mut Context, mut session: Session) -> Option<Key> {
        session.opened_at = cx.now;
        let (target, origin) = (session.target, session.origin);
        let is_incoming = matches!(session.transport, Transport::Incoming { .. });
        let key = self.sessions.insert(session);
        if !is_incoming {
            self.by_client.insert((target, origin), key);
        }
        self.by_host.add(origin.client.ip(), key);
        self.start_timer(key, cx.now);
        if let Some(counters) = cx.routes.counters(target) {
            counters.active += 1;
            counters.total += 1;
        }
        if let Some(socket) = self.sessions.get(key)?.socket()
            && cx.poller.add(socket, EpollFlags::EPOLLIN, Tag::Session(key)).is_err()
        {
            self.close(cx, key);
            return None;
        }
        Some(key)
    }

    /// Returns false if the task is unreachable.
    fn send_to_task(&mut self, cx: &mut Context, key: Key, datagram: &[u8]) -> bool {
        self.cancel_timer(key);
        self.start_timer(key, cx.now);
        let Some(session) = self.sessions.get(key) else { return false };
        let socket = match &session.transport {
            Transport::Socket(socket) | Transport::Outgoing(socket) => socket,
            Transport::Local(endpoints) | Transport::Incoming { endpoints, .. } => {
                self.by_endpoints.insert(*endpoints, key);
                cx.injector.send_udp(endpoints.client, endpoints.task, datagram);
                return true;
            }
        };
        match send(socket.as_raw_fd(), datagram, MsgFlags::MSG_NOSIGNAL) {
            Ok(_) => {
                if let Some(counters) = cx.routes.counters(session.target) {
                    counters.bytes_in += datagram.len() as u64;
                }
            }
            Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EMSGSIZE | Errno::EINTR) => {}
            Err(_) => {
                self.fail(cx, key);
                return false;
            }
        }
        true
    }

    fn send_to_client(&mut self, cx: &mut Context, key: Key, datagram: &[u8]) {
        // A response may move the session to another timer queue.
        self.cancel_timer(key);
        let Some(session) = self.sessions.get_mut(key) else { return };
        session.responses = session.responses.saturating_add(1);
        if session.responses == 1 {
            cx.routes.record_success(session.target, session.slot);
        }
        if let Transport::Incoming { socket, .. } = &session.transport {
            let result = send(socket.as_raw_fd(), datagram, MsgFlags::MSG_NOSIGNAL);
            log_err!(debug, result, "cannot respond to {}", session.origin.client);
        } else if let Some((client, destination)) = session.redirected_endpoints() {
            // The peer has now written to this task's own address, so the task's next datagram must
            // not return through a session for a virtual IP.
            self.by_endpoints.remove(&Endpoints { client: destination, task: client });
            cx.injector.send_udp(destination, client, datagram);
        } else if let Some(port) = cx.routes.port(session.target)
            && let Some(socket) = port.socket()
        {
            match listener::respond(socket.as_raw_fd(), datagram, session.origin) {
                Ok(_) => port.counters.bytes_out += datagram.len() as u64,
                Err(errno) => log::debug!(
                    "port {}: cannot respond to {}: {errno}",
                    port.address,
                    session.origin.client
                ),
            }
        }
        self.start_timer(key, cx.now);
    }

    /// Closes a session whose task is unreachable, and backs off that task.
    fn fail(&mut self, cx: &mut Context, key: Key) {
        let Some(session) = self.remove(cx, key) else { return };
        cx.routes.record_failure(session.target, session.slot, cx.now);
        if let Some((client, destination)) = session.redirected_endpoints() {
            cx.injector.reject_udp(client, destination);
        }
    }

    fn close(&mut self, cx: &mut Context, key: Key) {
        if let Some(session) = self.remove(cx, key) {
            cx.routes.release(session.target, session.slot);
        }
    }

    fn remove(&mut self, cx: &mut Context, key: Key) -> Option<Session> {
        self.cancel_timer(key);
        let session = self.sessions.remove(key)?;
        if self.by_client.get(&(session.target, session.origin)) == Some(&key) {
            self.by_client.remove(&(session.target, session.origin));
        }
        if let Some(endpoints) = session.injected_endpoints()
            && self.by_endpoints.get(&endpoints) == Some(&key)
        {
            self.by_endpoints.remove(&endpoints);
        }
        self.by_host.remove(session.origin.client.ip(), key);
        if let Some(port) = cx.routes.port(session.target) {
            port.counters.active -= 1;
            if cx.draining {
                port.close_if_unused();
            }
        }
        if self.len() == 0 {
            // Free the maps' memory while idle.
            (self.by_client, self.by_endpoints) = (HashMap::new(), HashMap::new());
        }
        Some(session)
    }

    fn start_timer(&mut self, key: Key, now: u64) {
        let Some(class) = self.sessions.get(key).map(Session::timeout_class) else { return };
        self.idle_timers[class].push(&mut self.sessions, key, now + IDLE_TIMEOUTS_US[class]);
    }

    fn cancel_timer(&mut self, key: Key) {
        let Some(class) = self.sessions.get(key).map(Session::timeout_class) else { return };
        self.idle_timers[class].remove(&mut self.sessions, key);
    }
}

/// The source address of a session with a local task; `None` means the gateway's.
///
/// A task on several networks that reaches itself through a virtual IP sees that IP as the client.
/// It would respond to the gateway from its address on its last network, which need not be the
/// address that the session is connected to.
fn source_address(
    cx: &Context,
    target: Target,
    client: IpAddr,
    task: SocketAddr,
) -> Option<Ipv4Addr> {
    cx.source_address(target, client, task).or_else(|| match (target, client) {
        (Target::Address { address, .. }, IpAddr::V4(client)) => {
            (cx.routes.local_tasks().networks(client).len() > 1).then_some(address)
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use skep_model::protocol::route::ListenKey;
    use skep_model::service::Protocol;

    use super::session::ONGOING_RESPONSES;
    use super::*;
    use crate::context::Limits;
    use crate::routing::BackendSlot;

    fn context() -> Context {
        Context::new(Limits { flows: 4, sessions: 4 }).unwrap()
    }

    /// A session for a client with this port, and the task's socket.
    fn session(target: Target, client_port: u16, is_remote: bool) -> (Session, OwnedFd) {
        let (server, task) = socket::pair().unwrap();
        let client = SocketAddr::from(([127, 0, 0, 1], client_port));
        let origin = Origin { client, local: client.ip(), interface: 0 };
        let transport = if is_remote { Transport::Outgoing } else { Transport::Socket };
        (Session::new(target, BackendSlot(0), origin, transport(server)), task)
    }

    #[test]
    fn draining_keeps_a_udp_port_until_its_last_session_ends() {
        let (mut cx, mut udp) = (context(), Udp::default());
        let ports = [53, 54].map(|port| {
            let (socket, _) = socket::pair().unwrap();
            cx.routes.ports.adopt(&cx.poller, ListenKey::any(port, Protocol::Udp), socket)
        });
        let are_open =
            |cx: &Context| ports.map(|port| cx.routes.ports.get(port).unwrap().socket().is_some());
        let (session, _task) = session(Target::Port(ports[0]), 9, false);
        let key = udp.insert(&mut cx, session).unwrap();
        cx.draining = true;
        cx.routes.ports.drain(&cx.poller);
        assert_eq!(are_open(&cx), [true, false]);
        udp.close(&mut cx, key);
        assert_eq!(are_open(&cx), [false, false]);
    }

    #[test]
    fn only_a_new_session_without_responses_counts_as_refused() {
        let (mut session, _task) = session(Target::Port(Key { index: 0, generation: 0 }), 1, true);
        assert!(session.may_be_refused(1_000_000));
        assert!(!session.may_be_refused(60_000_000));
        session.responses = 1;
        assert!(!session.may_be_refused(1_000_000));
    }

    #[test]
    fn one_off_remote_sessions_expire_first() {
        let (mut cx, mut udp) = (context(), Udp::default());
        let target = Target::Port(Key { index: 0, generation: 0 });
        let mut tasks = Vec::new();
        for (port, is_remote, responses) in
            [(1, true, 1), (2, false, 1), (3, true, ONGOING_RESPONSES)]
        {
            let (session, task) = session(target, port, is_remote);
            let key = udp.insert(&mut cx, session).unwrap();
            (0..responses).for_each(|_| udp.send_to_client(&mut cx, key, b"response"));
            tasks.push(task);
        }
        for (timeout, remaining) in IDLE_TIMEOUTS_US.into_iter().zip([2, 1, 0]) {
            assert_eq!(udp.next_deadline(), Some(timeout));
            cx.now = timeout;
            udp.on_timers(&mut cx);
            assert_eq!(udp.len(), remaining);
        }
    }
}
