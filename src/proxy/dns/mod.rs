//! The embedded DNS resolver for tasks. It answers names on the task's networks from the routing
//! table, and forwards others to the host's or the service's DNS servers.
//!
//! The source address, which the netfilter rules validate, determines which names a task sees. A
//! query from a new task that is not in the table yet waits until it is. Identical in-flight
//! queries are merged, so a forwarding loop through a DNS server in a task times out once instead
//! of flooding.

mod cache;
mod message;
mod servers;
#[cfg(test)]
mod tests;
mod upstream;
mod view;

use std::collections::{BTreeMap, VecDeque};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{MsgFlags, recv, send};

use self::cache::{Asked, Cache};
use self::message::{Answer, Query, Received};
use self::servers::Servers;
use self::upstream::Ask;
pub(super) use self::view::{Locals, network_of};
use crate::proxy::engine::Engine;
use crate::proxy::slab::{Key, Linked, Links, Queue, Slab};
use crate::proxy::tag::Tag;

pub(super) const PORT: u16 = 53;

/// TTL of local answers. It is short so that clients find a moved task at once.
const TTL_S: u32 = 1;

/// Limits on the number and size of queued queries from tasks that are not in the table yet. The
/// oldest is dropped on overflow.
const EARLY_MAX: usize = 64;
const EARLY_BYTES_MAX: usize = 512;

/// Maximum TCP connections in total and per task. Further ones are closed at once.
const CALLERS_MAX: usize = 64;
const CALLERS_OF_ONE_MAX: usize = 16;

/// Idle timeout of a TCP connection.
const CALLER_IDLE_US: u64 = 10_000_000;

/// Unsent response bytes above which a connection is closed.
const CALLER_BYTES_MAX: usize = 256 * 1024;

/// Reads from one connection before yielding to other events.
const READS_MAX: usize = 16;

const CALLER_EVENTS: EpollFlags =
    EpollFlags::EPOLLIN.union(EpollFlags::EPOLLOUT).union(EpollFlags::EPOLLET);

/// Size of the length prefix on TCP.
const LENGTH_BYTES: usize = 2;

/// The resolver's state.
#[derive(Debug)]
pub(super) struct Dns {
    cache: Cache,
    servers: Servers,
    asks: Slab<Ask>,
    /// In-flight upstream queries, keyed by whether they use TCP and by content.
    asked: BTreeMap<(bool, Asked), Key>,
    /// Deadlines for trying the next server.
    trying: Queue,
    early: VecDeque<(Asker, Ipv4Addr, Vec<u8>)>,
    callers: Slab<Caller>,
    idle: Queue,
    /// Rotates a name's addresses, to spread clients that use the first one.
    turn: usize,
}

/// The client that waits for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Asker {
    /// A UDP client.
    Datagram { from: SocketAddrV4, to: SocketAddrV4 },
    /// A TCP client.
    Caller(Key),
}

/// A task's TCP connection to the resolver.
#[derive(Debug)]
struct Caller {
    socket: OwnedFd,
    from: Ipv4Addr,
    input: Vec<u8>,
    output: Vec<u8>,
    links: Links,
}

impl Linked for Caller {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Dns {
    /// `resolv_conf` names the host's servers.
    pub(super) fn new(resolv_conf: PathBuf) -> Self {
        Self {
            cache: Cache::default(),
            servers: Servers::new(resolv_conf),
            asks: Slab::new(),
            asked: BTreeMap::new(),
            trying: Queue::new(),
            early: VecDeque::new(),
            callers: Slab::new(),
            idle: Queue::new(),
            turn: 0,
        }
    }

    /// Whether any upstream query is in flight.
    pub(super) const fn is_asking(&self) -> bool {
        self.asks.len() > 0
    }

    /// The earliest timer deadline.
    pub(super) fn next_due(&mut self) -> Option<u64> {
        let ask = self.trying.first(&mut self.asks).map(|(_, due)| due);
        let caller = self.idle.first(&mut self.callers).map(|(_, due)| due);
        ask.into_iter().chain(caller).min()
    }
}

impl Engine {
    /// Handles a task's UDP query.
    pub(super) fn dns_datagram(&mut self, from: SocketAddrV4, to: SocketAddrV4, packet: &[u8]) {
        self.dns_question(Asker::Datagram { from, to }, *from.ip(), packet);
    }

    fn dns_question(&mut self, asker: Asker, from: Ipv4Addr, packet: &[u8]) {
        if self.locals.networks(from).is_empty() {
            if packet.len() <= EARLY_BYTES_MAX {
                self.dns.early.truncate(EARLY_MAX - 1);
                self.dns.early.push_front((asker, from, packet.to_owned()));
            }
            return;
        }
        let query = match message::read(packet) {
            Received::Noise => return,
            Received::Refused(answer) => return self.dns_reply(asker, &answer),
            Received::Query(query) => query,
        };
        match self.locals.look_up(&self.table, from, &query.name, query.kind) {
            // Like Docker, fail on internal networks: a forwarded query could leak data.
            None if self.locals.is_shut(&self.table, from) => {
                let failed = Answer::Failed(message::FAILED);
                self.dns_reply(asker, &query.answer(&failed, 0, room(asker, &query)));
            }
            None => self.dns_forward(asker, from, &query, packet),
            Some(mut answer) => {
                if let Answer::Addresses(all) = &mut answer
                    && !all.is_empty()
                {
                    self.dns.turn = self.dns.turn.wrapping_add(1);
                    let first = self.dns.turn % all.len();
                    all.rotate_left(first);
                }
                self.dns_reply(asker, &query.answer(&answer, TTL_S, room(asker, &query)));
            }
        }
    }

    /// Retries queued queries after a table update, which may have added their tasks.
    pub(super) fn dns_ask_again(&mut self) {
        let early = std::mem::take(&mut self.dns.early);
        for (asker, from, packet) in early.into_iter().rev() {
            self.dns_question(asker, from, &packet);
        }
    }

    fn dns_reply(&mut self, asker: Asker, reply: &[u8]) {
        match asker {
            Asker::Datagram { from, to } => self.redirect.send(to, from, reply),
            Asker::Caller(key) => {
                let Some(caller) = self.dns.callers.get_mut(key) else { return };
                let Ok(length) = u16::try_from(reply.len()) else { return };
                caller.output.extend(length.to_be_bytes());
                caller.output.extend(reply);
                self.dns_flush(key);
            }
        }
    }

    /// Registers a task's TCP connection.
    pub(super) fn dns_accept(&mut self, socket: OwnedFd, from: Ipv4Addr) {
        let is_own = |caller: &Caller| self.locals.are_one(caller.from, from);
        let own = self.dns.callers.iter().filter(|(_, caller)| is_own(caller)).count();
        if self.dns.callers.len() >= CALLERS_MAX || own >= CALLERS_OF_ONE_MAX {
            return;
        }
        let (input, output) = (Vec::new(), Vec::new());
        let key =
            self.dns.callers.insert(Caller { socket, from, input, output, links: Links::new() });
        self.dns.idle.push(&mut self.dns.callers, key, self.now + CALLER_IDLE_US);
        let event = EpollEvent::new(CALLER_EVENTS, Tag::DnsCaller(key).into());
        if let Some(caller) = self.dns.callers.get(key)
            && self.epoll.add(&caller.socket, event).is_err()
        {
            self.dns_hang_up(key);
        }
    }

    /// Handles a readable or writable TCP connection.
    pub(super) fn dns_caller_event(&mut self, key: Key) {
        self.dns_flush(key);
        let mut buffer = [0; 4_096];
        for _ in 0..READS_MAX {
            let Some(caller) = self.dns.callers.get_mut(key) else { return };
            match recv(caller.socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Ok(count @ 1..) => caller.input.extend(&buffer[..count]),
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return,
                Ok(_) | Err(_) => return self.dns_hang_up(key),
            }
            self.dns.idle.remove(&mut self.dns.callers, key);
            self.dns.idle.push(&mut self.dns.callers, key, self.now + CALLER_IDLE_US);
            let Some(caller) = self.dns.callers.get_mut(key) else { return };
            let from = caller.from;
            for packet in whole_messages(&mut caller.input) {
                self.dns_question(Asker::Caller(key), from, &packet);
            }
        }
        // Yield to other events. Rearm, because an edge-triggered event fires only once.
        let mut event = EpollEvent::new(CALLER_EVENTS, Tag::DnsCaller(key).into());
        if let Some(caller) = self.dns.callers.get(key)
            && self.epoll.modify(&caller.socket, &mut event).is_err()
        {
            self.dns_hang_up(key);
        }
    }

    fn dns_flush(&mut self, key: Key) {
        let Some(caller) = self.dns.callers.get_mut(key) else { return };
        while !caller.output.is_empty() {
            match send(caller.socket.as_raw_fd(), &caller.output, MsgFlags::MSG_NOSIGNAL) {
                Ok(sent) => drop(caller.output.drain(..sent)),
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) if caller.output.len() <= CALLER_BYTES_MAX => return,
                Err(_) => return self.dns_hang_up(key),
            }
        }
    }

    fn dns_hang_up(&mut self, key: Key) {
        self.dns.idle.remove(&mut self.dns.callers, key);
        self.dns.callers.remove(key);
    }

    /// Handles upstream timeouts and closes idle connections.
    pub(super) fn dns_timers(&mut self) {
        while let Some(key) = self.dns.trying.pop(&mut self.dns.asks, self.now) {
            self.dns_try(key);
        }
        while let Some(key) = self.dns.idle.pop(&mut self.dns.callers, self.now) {
            self.dns.callers.remove(key);
        }
    }
}

/// The maximum response size for this client.
fn room(asker: Asker, query: &Query<'_>) -> usize {
    match asker {
        Asker::Datagram { .. } => query.room(),
        Asker::Caller(_) => usize::from(u16::MAX),
    }
}

/// Removes and returns the complete messages in `input`.
fn whole_messages(input: &mut Vec<u8>) -> Vec<Vec<u8>> {
    let (mut messages, mut used) = (Vec::new(), 0);
    while let Some(message) = whole_message(&input[used..]) {
        used += LENGTH_BYTES + message.len();
        messages.push(message.to_vec());
    }
    input.drain(..used);
    messages
}

/// The first message of a stream, if it is complete.
fn whole_message(input: &[u8]) -> Option<&[u8]> {
    let (length, rest) = input.split_first_chunk::<LENGTH_BYTES>()?;
    rest.get(..usize::from(u16::from_be_bytes(*length)))
}
