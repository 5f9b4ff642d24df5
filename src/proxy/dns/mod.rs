//! The embedded DNS resolver for tasks. It answers names on the task's networks from the routing
//! table, and forwards others to the host's or the service's DNS servers.
//!
//! The source address, which the netfilter rules validate, determines which names a task sees. A
//! query from a new task that is not in the table yet waits until it is.

mod cache;
mod connections;
#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod isolated;
mod message;
mod names;
mod servers;
#[cfg(test)]
mod tests;
mod upstream;

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;

use simple_dns::RCODE;

use self::cache::{Cache, QueryKey};
use self::connections::Connection;
use self::message::{Answer, Parsed, Query};
use self::names::Names;
use self::servers::Servers;
use self::upstream::UpstreamQuery;
use crate::context::Context;
use crate::slab::{Key, Slab, TimerQueue, earliest};

pub(super) const PORT: u16 = 53;

/// TTL of local answers. It is short so that clients find a moved task at once.
const TTL_S: u32 = 1;

/// Limits on the number and size of queued queries from tasks that are not in the table yet. The
/// oldest is dropped on overflow.
const DEFERRED_MAX: usize = 64;
const DEFERRED_BYTES_MAX: usize = 512;

/// The resolver's state.
#[derive(Debug)]
pub(super) struct Dns {
    names: Names,
    /// Rotates a name's addresses, to spread clients that use the first one.
    rotation: usize,
    /// Queries from unknown source addresses, newest first.
    deferred: VecDeque<(Client, Ipv4Addr, Vec<u8>)>,
    /// Queries for a server in the cluster: client, server and packet. The engine passes them on.
    pub(super) relayed: Vec<(SocketAddrV4, SocketAddrV4, Vec<u8>)>,
    /// The directory with the tasks' network namespaces.
    pub(super) netns_dir: PathBuf,
    cache: Cache,
    servers: Servers,
    upstream: Slab<UpstreamQuery>,
    /// The keys of `upstream`, by whether the query uses TCP and by its content.
    upstream_index: BTreeMap<(bool, QueryKey), Key>,
    /// Deadlines for trying the next server.
    retry_timers: TimerQueue,
    connections: Slab<Connection>,
    idle_timers: TimerQueue,
}

/// Where to send a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    /// The source and destination of the query.
    Udp { from: SocketAddrV4, to: SocketAddrV4 },
    /// The key of the connection.
    Tcp(Key),
}

impl Client {
    fn response_bytes_max(self, query: &Query) -> usize {
        match self {
            Self::Udp { .. } => query.udp_size_max(),
            Self::Tcp(_) => usize::from(u16::MAX),
        }
    }
}

impl Dns {
    /// `resolv_conf` lists the host's servers.
    pub(super) fn new(resolv_conf: PathBuf) -> Self {
        Self {
            names: Names::default(),
            rotation: 0,
            deferred: VecDeque::new(),
            relayed: Vec::new(),
            netns_dir: PathBuf::new(),
            cache: Cache::default(),
            servers: Servers::new(resolv_conf),
            upstream: Slab::default(),
            upstream_index: BTreeMap::new(),
            retry_timers: TimerQueue::default(),
            connections: Slab::default(),
            idle_timers: TimerQueue::default(),
        }
    }

    /// Whether any upstream query is in flight.
    pub(super) const fn is_forwarding(&self) -> bool {
        self.upstream.len() > 0
    }

    /// Handles a task's UDP query.
    pub(super) fn on_datagram(
        &mut self,
        cx: &mut Context,
        from: SocketAddrV4,
        to: SocketAddrV4,
        packet: &[u8],
    ) {
        self.on_query(cx, Client::Udp { from, to }, *from.ip(), packet);
    }

    /// Retries the deferred queries, because the new table may have added their tasks.
    pub(super) fn on_routes_changed(&mut self, cx: &mut Context) {
        self.names = Names::default();
        for (client, task, packet) in std::mem::take(&mut self.deferred).into_iter().rev() {
            self.on_query(cx, client, task, &packet);
        }
    }

    pub(super) fn next_deadline(&mut self) -> Option<u64> {
        let retry = self.retry_timers.next_deadline(&mut self.upstream);
        earliest(retry, self.idle_timers.next_deadline(&mut self.connections))
    }

    /// Handles upstream timeouts and closes idle connections.
    pub(super) fn on_timers(&mut self, cx: &mut Context) {
        while let Some(key) = self.retry_timers.pop_expired(&mut self.upstream, cx.now) {
            self.try_next_server(cx, key);
        }
        while let Some(key) = self.idle_timers.pop_expired(&mut self.connections, cx.now) {
            self.connections.remove(key);
        }
    }

    /// Answers, forwards or defers a query from the address `task`.
    fn on_query(&mut self, cx: &mut Context, client: Client, task: Ipv4Addr, packet: &[u8]) {
        if !cx.routes.local_tasks().contains(task) {
            if packet.len() <= DEFERRED_BYTES_MAX {
                self.deferred.truncate(DEFERRED_MAX - 1);
                self.deferred.push_front((client, task, packet.to_owned()));
            }
            return;
        }
        let query = match message::parse(packet) {
            Parsed::Ignored => return,
            Parsed::Invalid(response) => return self.respond(cx, client, &response),
            Parsed::Query(query) => query,
        };
        match self.names.resolve(&cx.routes, task, &query.name, query.question.qtype) {
            None => match (client, names::cluster_server(&cx.routes, task)) {
                (Client::Udp { from, .. }, Some(server)) => {
                    self.relayed.push((from, server, packet.to_vec()))
                }
                _ => self.forward(cx, client, task, &query, packet),
            },
            Some(mut answer) => {
                if let Answer::Addresses(addresses) = &mut answer
                    && !addresses.is_empty()
                {
                    self.rotation = self.rotation.wrapping_add(1);
                    let first = self.rotation % addresses.len();
                    addresses.rotate_left(first);
                }
                self.respond(
                    cx,
                    client,
                    &query.response(&answer, TTL_S, client.response_bytes_max(&query)),
                );
            }
        }
    }

    fn respond(&mut self, cx: &mut Context, client: Client, response: &[u8]) {
        match client {
            Client::Udp { from, to } => cx.injector.send_udp(to, from, response),
            Client::Tcp(key) => self.send_on_connection(key, response),
        }
    }

    fn respond_servfail(&mut self, cx: &mut Context, client: Client, query: &Query) {
        let failure = Answer::Error(RCODE::ServerFailure);
        self.respond(cx, client, &query.response(&failure, 0, query.udp_size_max()));
    }
}
