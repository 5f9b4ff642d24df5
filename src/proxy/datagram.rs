//! UDP proxying. Each client of a listener or of a cluster network address gets a session, so that
//! its datagrams reach one task and responses come from the address that it sent to.
//!
//! A session expires when idle in both directions. At the session limit, the proxy evicts the
//! oldest session of a host that has a large share, or else the least recently used one. If a
//! session's task leaves the routing table, the client's next datagram starts a new session.
//! Datagrams that cannot be sent at once are dropped, never queued.

use std::collections::HashMap;
use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recv, recvmsg, send, sendmsg,
};

use crate::proxy::balance::{BackendSlot, Picked};
use crate::proxy::engine::Engine;
use crate::proxy::hosts::Hosts;
use crate::proxy::slab::{Key, Linked, Links, Queue, Slab};
use crate::proxy::socket;
use crate::proxy::tag::Tag;
use crate::proxy::target::Target;

/// Idle timeouts for: a one-off request to a remote task (it holds a tunnel link, and is usually a
/// DNS query), a one-off request to a local task, and an ongoing exchange.
const IDLE_US: [u64; 3] = [5_000_000, 30_000_000, 90_000_000];

/// Responses after which a session counts as an ongoing exchange.
const STREAM_ANSWERS: u8 = 2;

/// Datagrams handled before yielding to other events.
const DATAGRAMS_MAX: usize = 64;

const DATAGRAM_BYTES_MAX: usize = 65_536;

/// One client and the task that serves it.
#[derive(Debug)]
pub(super) struct Session {
    target: Target,
    place: BackendSlot,
    from: From,
    server: OwnedFd,
    /// The task is remote, and `server` is one end of a socket pair that feeds the tunnel.
    far: bool,
    links: Links,
    answers: u8,
}

/// The source of a datagram and the local address that it was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct From {
    client: SocketAddr,
    local: IpAddr,
    /// Interface index; set only for link-local addresses.
    interface: u32,
}

/// All sessions.
#[derive(Debug)]
pub(super) struct Sessions {
    all: Slab<Session>,
    by_client: HashMap<(Target, From), Key>,
    by_host: Hosts,
    /// One for each of [`IDLE_US`].
    idle: [Queue; 3],
    /// Receive buffer for one datagram, allocated on first use.
    buffer: Vec<u8>,
    control: Vec<u8>,
}

impl Linked for Session {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Sessions {
    pub(super) fn new() -> Self {
        Self {
            all: Slab::new(),
            by_client: HashMap::new(),
            by_host: Hosts::default(),
            idle: [const { Queue::new() }; 3],
            buffer: Vec::new(),
            control: Vec::new(),
        }
    }

    pub(super) const fn len(&self) -> usize {
        self.all.len()
    }

    /// The earliest idle deadline.
    pub(super) fn next_due(&mut self) -> Option<u64> {
        self.idle.iter().filter_map(|queue| queue.first(&mut self.all)).map(|(_, due)| due).min()
    }

    /// The least recently used session.
    fn oldest(&mut self) -> Option<Key> {
        let first = |(queue, idle): (&Queue, u64)| {
            queue.first(&mut self.all).map(|(key, due)| (due - idle, key))
        };
        let oldest = self.idle.iter().zip(IDLE_US).filter_map(first).min_by_key(|(used, _)| *used);
        oldest.map(|(_, key)| key)
    }

    fn unqueue(&mut self, key: Key) {
        let Some(session) = self.all.get(key) else { return };
        let kind = session.kind();
        self.idle[kind].remove(&mut self.all, key);
    }

    fn enqueue(&mut self, key: Key, now: u64) {
        let Some(session) = self.all.get(key) else { return };
        let kind = session.kind();
        self.idle[kind].push(&mut self.all, key, now + IDLE_US[kind]);
    }
}

impl Session {
    /// The session's index into [`IDLE_US`].
    const fn kind(&self) -> usize {
        match self.far {
            _ if self.answers >= STREAM_ANSWERS => 2,
            true => 0,
            false => 1,
        }
    }
}

impl Engine {
    /// Reads client datagrams from a listener.
    pub(super) fn datagrams_in(&mut self, port: Key) {
        let mut buffer = self.take_buffer();
        let mut control = std::mem::take(&mut self.sessions.control);
        for _ in 0..DATAGRAMS_MAX {
            let Some(fd) = self.port_socket(port) else { break };
            match receive(fd, &mut buffer, &mut control) {
                Ok(Some((length, from))) => {
                    let target = Target::Listener(port);
                    if !self.pass_to_task(target, from, &buffer[..length])
                        && let Some(port) = self.listener(target)
                    {
                        port.unserved += 1;
                    }
                }
                Ok(None) | Err(Errno::EINTR) => {}
                Err(_) => break,
            }
        }
        (self.sessions.buffer, self.sessions.control) = (buffer, control);
    }

    fn take_buffer(&mut self) -> Vec<u8> {
        let mut buffer = std::mem::take(&mut self.sessions.buffer);
        buffer.resize(DATAGRAM_BYTES_MAX, 0);
        if self.sessions.control.is_empty() {
            self.sessions.control = nix::cmsg_space!(libc::in6_pktinfo, libc::in_pktinfo);
        }
        buffer
    }

    fn port_socket(&self, port: Key) -> Option<RawFd> {
        Some(self.ports.get(port)?.socket.as_ref()?.as_raw_fd())
    }

    /// Forwards a datagram that a task sent to a cluster network address. Returns false if no task
    /// accepts it.
    pub(super) fn pass_redirected(
        &mut self,
        target: Target,
        from: SocketAddrV4,
        to: SocketAddrV4,
        datagram: &[u8],
    ) -> bool {
        let from = From { client: from.into(), local: IpAddr::V4(*to.ip()), interface: 0 };
        self.pass_to_task(target, from, datagram)
    }

    /// Returns false if no task is available.
    fn pass_to_task(&mut self, target: Target, from: From, datagram: &[u8]) -> bool {
        let Some(key) = self.session_for(target, from) else { return false };
        self.sessions.unqueue(key);
        self.sessions.enqueue(key, self.now);
        let Some(session) = self.sessions.all.get(key) else { return false };
        if session.far && datagram.is_empty() {
            // The tunnel would read an empty datagram as EOF.
            return true;
        }
        match send(session.server.as_raw_fd(), datagram, MsgFlags::MSG_NOSIGNAL) {
            Ok(_) => {
                if let Some(port) = self.listener(target) {
                    port.bytes_in += datagram.len() as u64;
                }
            }
            Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EMSGSIZE | Errno::EINTR) => {}
            Err(_) => {
                self.session_failed(key);
                return false;
            }
        }
        true
    }

    /// Returns the client's session, or creates one if there is none or its task has left.
    fn session_for(&mut self, target: Target, from: From) -> Option<Key> {
        if let Some(key) = self.sessions.by_client.get(&(target, from)).copied() {
            let place = self.sessions.all.get(key)?.place;
            if self.is_listed(target, place) {
                return Some(key);
            }
            self.end_session(key);
        }
        if self.sessions.len() >= self.limits.sessions
            && let host = from.client.ip()
            && let Some(oldest) = self
                .sessions
                .by_host
                .surplus(host, self.limits.sessions)
                .or_else(|| self.sessions.oldest())
        {
            self.end_session(oldest);
        }
        let mut tried = Vec::new();
        loop {
            let picked = self.pick(target, &tried)?;
            let Picked { place, addr, node, .. } = picked;
            let server = if node.is_some() {
                self.begin_datagrams(target, &picked, from.client)
            } else {
                let source = self.datagram_source(target, from.client.ip(), addr);
                socket::dial_datagram(addr, source).ok()
            };
            match server {
                Some(server) => {
                    return self.begin_session(target, place, from, server, node.is_some());
                }
                None => {
                    tried.push(place);
                    self.note_failure(target, place);
                }
            }
        }
    }

    fn begin_session(
        &mut self,
        target: Target,
        place: BackendSlot,
        from: From,
        server: OwnedFd,
        far: bool,
    ) -> Option<Key> {
        let links = Links::new();
        let session = Session { target, place, from, server, far, links, answers: 0 };
        let key = self.sessions.all.insert(session);
        self.sessions.by_client.insert((target, from), key);
        self.sessions.by_host.add(from.client.ip(), key);
        self.sessions.enqueue(key, self.now);
        if let Some(listener) = self.listener(target) {
            listener.active += 1;
            listener.total += 1;
        }
        let event = EpollEvent::new(EpollFlags::EPOLLIN, Tag::Session(key).into());
        if self.epoll.add(&self.sessions.all.get(key)?.server, event).is_err() {
            self.end_session(key);
            return None;
        }
        Some(key)
    }

    /// Reads a task's responses.
    pub(super) fn datagrams_out(&mut self, key: Key) {
        let mut buffer = self.take_buffer();
        for _ in 0..DATAGRAMS_MAX {
            let Some(session) = self.sessions.all.get(key) else { break };
            match recv(session.server.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                // The tunnel stream closed. Without any response, that means the remote task
                // refused.
                Ok(0) if session.far && session.answers == 0 => self.session_failed(key),
                Ok(0) if session.far => self.end_session(key),
                Ok(length) => self.pass_to_client(key, &buffer[..length]),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => break,
                Err(_) => self.session_failed(key),
            }
        }
        self.sessions.buffer = buffer;
    }

    fn pass_to_client(&mut self, key: Key, datagram: &[u8]) {
        self.sessions.unqueue(key);
        let Some(session) = self.sessions.all.get_mut(key) else { return };
        session.answers = session.answers.saturating_add(1);
        let (target, place, from) = (session.target, session.place, session.from);
        let first = session.answers == 1;
        self.sessions.enqueue(key, self.now);
        if first && let Some(balance) = self.balance(target) {
            balance.answered(place);
        }
        if let Target::Address { address, port, .. } = target
            && let SocketAddr::V4(client) = from.client
        {
            return self.redirect.send(SocketAddrV4::new(address, port), client, datagram);
        }
        let Some(port) = self.listener(target) else { return };
        let Some(socket) = &port.socket else { return };
        match answer(socket.as_raw_fd(), datagram, from) {
            Ok(_) => port.bytes_out += datagram.len() as u64,
            Err(errno) => {
                log::debug!("port {}: answer to {} dropped: {errno}", port.key, from.client)
            }
        }
    }

    /// Handles an unreachable task port.
    fn session_failed(&mut self, key: Key) {
        let Some(session) = self.remove_session(key) else { return };
        self.note_failure(session.target, session.place);
        if let Target::Address { address, port, .. } = session.target
            && let SocketAddr::V4(client) = session.from.client
        {
            self.redirect.refuse(client, SocketAddrV4::new(address, port));
        }
    }

    fn note_failure(&mut self, target: Target, place: BackendSlot) {
        let now = self.now;
        if let Some(port) = self.listener(target) {
            port.dial_failures += 1;
        }
        if let Some(balance) = self.balance(target) {
            balance.failed(place, now);
        }
    }

    fn end_session(&mut self, key: Key) {
        let Some(session) = self.remove_session(key) else { return };
        if let Some(balance) = self.balance(session.target) {
            balance.ended(session.place);
        }
    }

    fn remove_session(&mut self, key: Key) -> Option<Session> {
        self.sessions.unqueue(key);
        let session = self.sessions.all.remove(key)?;
        self.sessions.by_client.remove(&(session.target, session.from));
        self.sessions.by_host.remove(session.from.client.ip(), key);
        let draining = self.draining;
        if let Some(port) = self.listener(session.target) {
            port.active -= 1;
            if draining && port.active == 0 {
                port.socket = None;
            }
        }
        if self.sessions.len() == 0 {
            // Free the map's memory while idle.
            self.sessions.by_client = HashMap::new();
        }
        Some(session)
    }

    /// Expires idle sessions.
    pub(super) fn session_timers(&mut self) {
        loop {
            let sessions = &mut self.sessions;
            let mut due = sessions.idle.iter_mut();
            let Some(key) = due.find_map(|queue| queue.pop(&mut sessions.all, self.now)) else {
                return;
            };
            self.end_session(key);
        }
    }

    /// Closes all sessions of a listener.
    pub(super) fn forget_sessions(&mut self, port: Key) {
        if self.ports.get(port).is_none_or(|port| port.active == 0) {
            return;
        }
        for key in self.sessions.all.keys() {
            let target = Target::Listener(port);
            if self.sessions.all.get(key).is_some_and(|session| session.target == target) {
                self.end_session(key);
            }
        }
    }
}

/// Receives one datagram. Returns `None` if its source is unknown.
fn receive(fd: RawFd, buffer: &mut [u8], control: &mut [u8]) -> nix::Result<Option<(usize, From)>> {
    let mut iov = [IoSliceMut::new(buffer)];
    let got = recvmsg::<SockaddrStorage>(fd, &mut iov, Some(control), MsgFlags::empty())?;
    let Some(client) = got.address.as_ref().and_then(socket::socket_addr) else { return Ok(None) };
    let mut from = From { client, local: Ipv6Addr::UNSPECIFIED.into(), interface: 0 };
    for cmsg in got.cmsgs()? {
        match cmsg {
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                let local = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                from.local = local.into();
                if local.is_unicast_link_local() {
                    from.interface = info.ipi6_ifindex;
                }
            }
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                from.local = IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes());
            }
            _ => {}
        }
    }
    Ok(Some((got.bytes, from)))
}

/// Sends to the client from the address that it used.
fn answer(fd: RawFd, datagram: &[u8], from: From) -> nix::Result<usize> {
    let iov = [IoSlice::new(datagram)];
    let client = SockaddrStorage::from(from.client);
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    let send = |cmsgs: &[ControlMessage<'_>]| sendmsg(fd, &iov, cmsgs, flags, Some(&client));
    let sent = match from.local {
        local if local.is_unspecified() || is_multicast(local) => send(&[]),
        IpAddr::V4(local) => send(&[ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(local.octets()) },
            ipi_addr: libc::in_addr { s_addr: 0 },
        })]),
        IpAddr::V6(local) => send(&[ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr { s6_addr: local.octets() },
            ipi6_ifindex: from.interface,
        })]),
    };
    match sent {
        // A subnet broadcast address is not a valid source either, but looks like any other
        // address.
        Err(Errno::EINVAL | Errno::ENETUNREACH) => send(&[]),
        sent => sent,
    }
}

/// Whether `ip` is multicast or broadcast, and so not a valid source address.
fn is_multicast(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_multicast() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_multicast(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::protocol::route::ListenKey;
    use crate::model::service::Protocol;
    use crate::proxy::engine::Limits;

    #[test]
    fn draining_keeps_a_udp_port_until_its_last_session_ends() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let ports = [53, 54].map(|port| {
            let (socket, _) = socket::pair().unwrap();
            engine.add_port(ListenKey::any(port, Protocol::Udp), Some(socket))
        });
        let (server, _task) = socket::pair().unwrap();
        let client = SocketAddr::from(([127, 0, 0, 1], 9));
        let from = From { client, local: client.ip(), interface: 0 };
        let target = Target::Listener(ports[0]);
        let session = engine.begin_session(target, BackendSlot(0), from, server, false).unwrap();
        engine.drain();
        assert_eq!(ports.map(|port| engine.ports[port].socket.is_some()), [true, false]);
        engine.end_session(session);
        assert!(engine.ports[ports[0]].socket.is_none());
    }

    #[test]
    fn one_off_remote_sessions_expire_first() {
        let mut engine = Engine::new(Limits { flows: 4, sessions: 4 }).unwrap();
        let target = Target::Listener(Key { index: 0, generation: 0 });
        let mut users = Vec::new();
        for (port, far, answers) in [(1, true, 1), (2, false, 1), (3, true, STREAM_ANSWERS)] {
            let (server, user) = socket::pair().unwrap();
            let client = SocketAddr::from(([127, 0, 0, 1], port));
            let from = From { client, local: client.ip(), interface: 0 };
            let key = engine.begin_session(target, BackendSlot(0), from, server, far).unwrap();
            (0..answers).for_each(|_| engine.pass_to_client(key, b"answer"));
            users.push(user);
        }
        for (idle, left) in IDLE_US.into_iter().zip([2, 1, 0]) {
            assert_eq!(engine.sessions.next_due(), Some(idle));
            engine.now = idle;
            engine.session_timers();
            assert_eq!(engine.sessions.len(), left);
        }
    }
}
