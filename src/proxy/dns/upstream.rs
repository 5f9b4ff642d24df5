//! Forwards queries to upstream DNS servers. Each query has its own socket, so that the kernel
//! picks an unpredictable port and accepts packets only from that server.
//!
//! On a timeout or an error response, the resolver tries the next server. After the last try,
//! clients get a failure before their own timeout.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::epoll::{EpollEvent, EpollFlags};
use nix::sys::socket::{MsgFlags, recv, send};

use super::cache::Asked;
use super::message::{self, Answer, Query, Received};
use super::{Asker, LENGTH_BYTES, network_of, room, whole_message};
use crate::host::os::entropy;
use crate::proxy::engine::Engine;
use crate::proxy::slab::{Key, Linked, Links};
use crate::proxy::socket;
use crate::proxy::tag::Tag;

/// Maximum in-flight queries. Further ones fail at once.
const ASKS_MAX: usize = 256;

/// Maximum in-flight queries per task.
pub(super) const ASKS_OF_ONE_MAX: usize = 64;

/// Maximum clients waiting for one reply. Further ones must retry.
const WAITERS_MAX: usize = 64;

/// Timeout per server and number of tries. The total is below the C library's five-second timeout.
const TRY_US: u64 = 1_500_000;
const TRIES_MAX: usize = 3;

const REPLY_BYTES_MAX: usize = 65_536;

/// An in-flight upstream query.
#[derive(Debug)]
pub(super) struct Ask {
    asked: Asked,
    by_tcp: bool,
    /// The task that asked first.
    from: Ipv4Addr,
    waiters: Vec<(Asker, u16)>,
    server: SocketAddr,
    socket: Option<OwnedFd>,
    id: u16,
    tries: usize,
    /// For TCP: the bytes received so far, and whether the query was sent.
    input: Vec<u8>,
    sent: bool,
    links: Links,
}

impl Linked for Ask {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Engine {
    /// Answers from the cache or forwards the query.
    pub(super) fn dns_forward(
        &mut self,
        asker: Asker,
        from: Ipv4Addr,
        query: &Query<'_>,
        packet: &[u8],
    ) {
        let by_tcp = matches!(asker, Asker::Caller(_));
        let mut servers = self.locals.servers(&self.table, from);
        servers.retain(|server| *server != self.redirect.gateway());
        let has_chosen = !servers.is_empty();
        // Never forward to cluster network addresses, which may belong to other networks.
        servers.retain(|server| network_of(&self.table, *server).is_none());
        let failed = || query.answer(&Answer::Failed(message::FAILED), 0, query.room());
        if has_chosen && servers.is_empty() {
            return self.dns_reply(asker, &failed());
        }
        let asked = Asked { servers, query: packet[2..].to_vec() };
        // A reply received over TCP may be too long for UDP.
        if let Some(reply) = self.dns.cache.get(&asked, query.id, self.now)
            && reply.len() <= room(asker, query)
        {
            return self.dns_reply(asker, &reply);
        }
        let waiter = (asker, query.id);
        let key = (by_tcp, asked);
        if let Some(ask) = self.dns.asked.get(&key).and_then(|key| self.dns.asks.get_mut(*key)) {
            if ask.waiters.len() < WAITERS_MAX && !ask.waiters.contains(&waiter) {
                ask.waiters.push(waiter);
            }
            return;
        }
        let own =
            self.dns.asks.iter().filter(|(_, ask)| self.locals.are_one(ask.from, from)).count();
        if self.dns.asks.len() >= ASKS_MAX || own >= ASKS_OF_ONE_MAX {
            return self.dns_reply(asker, &failed());
        }
        let ask = self.dns.asks.insert(Ask {
            asked: key.1.clone(),
            by_tcp,
            from,
            waiters: vec![waiter],
            server: SocketAddr::from(([0, 0, 0, 0], 0)),
            socket: None,
            id: 0,
            tries: 0,
            input: Vec::new(),
            sent: false,
            links: Links::new(),
        });
        self.dns.asked.insert(key, ask);
        self.dns_try(ask);
    }

    /// Tries the next server, or fails the query if no tries are left.
    pub(super) fn dns_try(&mut self, key: Key) {
        self.dns.trying.remove(&mut self.dns.asks, key);
        loop {
            let (now, own) = (self.now, self.redirect.gateway());
            let Some(ask) = self.dns.asks.get_mut(key) else { return };
            if ask.tries >= TRIES_MAX {
                return self.dns_end(key, None);
            }
            let failed = (ask.tries > 0).then_some(ask.server);
            ask.server = self.dns.servers.get(&ask.asked.servers, failed, own, now);
            ask.tries += 1;
            (ask.input, ask.sent, ask.socket) = (Vec::new(), false, None);
            match begin(ask) {
                Ok(socket) => {
                    let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
                    let event = EpollEvent::new(flags, Tag::DnsAsk(key).into());
                    if self.epoll.add(&socket, event).is_ok() {
                        ask.socket = Some(socket);
                        self.dns.trying.push(&mut self.dns.asks, key, now + TRY_US);
                        return;
                    }
                }
                Err(errno) => log::debug!("name server {}: {errno}", ask.server),
            }
        }
    }

    /// Handles an event on an upstream socket.
    pub(in crate::proxy) fn dns_ask_event(&mut self, key: Key) {
        let mut buffer = vec![0; REPLY_BYTES_MAX];
        loop {
            let Some(ask) = self.dns.asks.get_mut(key) else { return };
            let Some(fd) = ask.socket.as_ref().map(AsRawFd::as_raw_fd) else { return };
            if ask.by_tcp && !ask.sent {
                match send(fd, &framed(ask), MsgFlags::MSG_NOSIGNAL) {
                    Ok(_) => ask.sent = true,
                    Err(Errno::EAGAIN | Errno::ENOTCONN) => return,
                    Err(_) => return self.dns_try(key),
                }
            }
            let count = match recv(fd, &mut buffer, MsgFlags::empty()) {
                Ok(0) if ask.by_tcp => return self.dns_try(key),
                Ok(count) => count,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return,
                Err(_) => return self.dns_try(key),
            };
            let reply = if ask.by_tcp {
                ask.input.extend(&buffer[..count]);
                let Some(reply) = whole_message(&ask.input) else { continue };
                reply.to_vec()
            } else {
                buffer[..count].to_vec()
            };
            if !message::is_reply(&reply, ask.id, &ask.asked.query) {
                if ask.by_tcp {
                    return self.dns_try(key);
                }
                // The real reply may still follow.
                continue;
            }
            let outcome = message::outcome(&reply);
            if matches!(outcome, 0 | message::NO_SUCH_NAME) {
                self.dns.servers.answered(&ask.asked.servers, ask.server, self.now);
            } else if ask.tries < TRIES_MAX {
                return self.dns_try(key);
            }
            return self.dns_end(key, Some(reply));
        }
    }

    /// Completes a query and responds to all waiting clients.
    fn dns_end(&mut self, key: Key, reply: Option<Vec<u8>>) {
        self.dns.trying.remove(&mut self.dns.asks, key);
        let Some(ask) = self.dns.asks.remove(key) else { return };
        if let Some(reply) = &reply {
            self.dns.cache.put(&ask.asked, reply, self.now);
        }
        let mut query = [&[0, 0], &ask.asked.query[..]].concat();
        self.dns.asked.remove(&(ask.by_tcp, ask.asked));
        for (asker, id) in ask.waiters {
            query[..2].copy_from_slice(&id.to_be_bytes());
            match (&reply, message::read(&query)) {
                (Some(reply), _) => {
                    let mut reply = reply.clone();
                    reply[..2].copy_from_slice(&id.to_be_bytes());
                    self.dns_reply(asker, &reply);
                }
                (None, Received::Query(asked)) => {
                    let failed = asked.answer(&Answer::Failed(message::FAILED), 0, asked.room());
                    self.dns_reply(asker, &failed);
                }
                (None, _) => {}
            }
        }
    }
}

/// Opens the upstream socket. A UDP query is sent now, a TCP query once connected.
fn begin(ask: &mut Ask) -> nix::Result<OwnedFd> {
    ask.id = entropy::bytes().map(u16::from_ne_bytes).map_err(|_none| Errno::EAGAIN)?;
    if ask.by_tcp {
        return socket::dial(ask.server, None);
    }
    let socket = socket::dial_datagram(ask.server, None)?;
    send(socket.as_raw_fd(), &framed(ask)[LENGTH_BYTES..], MsgFlags::MSG_NOSIGNAL)?;
    Ok(socket)
}

/// The query with its TCP length prefix.
fn framed(ask: &Ask) -> Vec<u8> {
    let query = &ask.asked.query;
    let length = u16::try_from(query.len() + 2).unwrap_or(u16::MAX);
    [&length.to_be_bytes()[..], &ask.id.to_be_bytes(), query].concat()
}
