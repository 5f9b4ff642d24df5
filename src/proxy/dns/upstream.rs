//! Forwards queries to upstream DNS servers: the service's own, or else the host's. Each query has
//! its own socket, so that the kernel picks an unpredictable port and accepts packets only from
//! that server.
//!
//! Identical in-flight queries are merged, so a forwarding loop through a DNS server in a task
//! times out once instead of flooding. On a timeout or an error response, the resolver tries the
//! next server. After the last try, clients get a failure before their own timeout.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;

use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, recv, send};
use simple_dns::RCODE;
use skep_os::entropy;

use super::cache::QueryKey;
use super::connections::{LENGTH_BYTES, first_message};
use super::message::{self, Parsed, Query, forwarded};
use super::{Client, Dns, isolated, names};
use crate::context::Context;
use crate::net::socket;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, QueueNode, Queued};

/// Maximum in-flight queries in total and per task. Further ones fail at once.
const QUERIES_MAX: usize = 256;
pub(super) const QUERIES_PER_TASK_MAX: usize = 64;

/// Maximum clients waiting for one response. Further ones must retry.
const WAITERS_MAX: usize = 64;

/// Timeout per server and number of tries. The total is below the C library's five-second timeout.
const SERVER_TIMEOUT_US: u64 = 1_500_000;
const TRIES_MAX: usize = 3;

const RESPONSE_BYTES_MAX: usize = 65_536;

/// An in-flight query to an upstream server.
#[derive(Debug)]
pub(super) struct UpstreamQuery {
    content: QueryKey,
    uses_tcp: bool,
    /// The task that sent the query first.
    task: Ipv4Addr,
    /// The waiting clients, each with the id of its query.
    waiters: Vec<(Client, u16)>,
    tries: usize,
    /// The server, socket and query id of the current try.
    server: SocketAddr,
    socket: Option<OwnedFd>,
    id: u16,
    /// For TCP: the bytes received so far, and whether the query was sent.
    input: Vec<u8>,
    sent: bool,
    queue_node: QueueNode,
}

impl Queued for UpstreamQuery {
    fn queue_node(&mut self) -> &mut QueueNode {
        &mut self.queue_node
    }
}

impl UpstreamQuery {
    /// Opens the socket. A UDP query is sent now, and a TCP query once connected.
    fn connect(&mut self, netns_dir: &Path) -> nix::Result<OwnedFd> {
        self.id = entropy::bytes().map(u16::from_ne_bytes).map_err(|_unavailable| Errno::EAGAIN)?;
        let socket = match self.content.origin.filter(|_| self.server.ip() != self.task) {
            Some(task) => {
                isolated::dial(&netns_dir.join(task.to_string()), self.server, self.uses_tcp)
            }
            None if self.uses_tcp => socket::dial(self.server, None),
            None => socket::dial_udp(self.server, None),
        }?;
        if !self.uses_tcp {
            send(socket.as_raw_fd(), &self.encode()[LENGTH_BYTES..], MsgFlags::MSG_NOSIGNAL)?;
        }
        Ok(socket)
    }

    /// The query with its TCP length prefix.
    fn encode(&self) -> Vec<u8> {
        let query = &self.content.query;
        let length = u16::try_from(query.len() + 2).unwrap_or(u16::MAX);
        [&length.to_be_bytes()[..], &self.id.to_be_bytes(), query].concat()
    }
}

impl Dns {
    /// Answers from the cache or forwards the query, whose raw bytes are `packet`.
    pub(super) fn forward(
        &mut self,
        cx: &mut Context,
        client: Client,
        task: Ipv4Addr,
        query: &Query,
        packet: &[u8],
    ) {
        let mut servers = names::custom_servers(&cx.routes, task);
        servers.retain(|server| *server != cx.gateway);
        let has_custom_servers = !servers.is_empty();
        let is_isolated = names::is_isolated(&cx.routes, task);
        let origin = is_isolated.then(|| names::task_at(&cx.routes, task)).flatten();
        // Never forward to other cluster network addresses, which may belong to other networks.
        servers.retain(|it| *it == task || cx.routes.network_of(*it).is_none());
        if (has_custom_servers && servers.is_empty()) || (is_isolated && origin.is_none()) {
            return self.respond_servfail(cx, client, query);
        }
        let content = QueryKey { servers, origin, query: packet[2..].to_vec() };
        // A response received over TCP may be too long for UDP.
        if let Some(response) = self.cache.get(&content, query.id, cx.now)
            && response.len() <= client.response_bytes_max(query)
        {
            return self.respond(cx, client, &response);
        }
        let (waiter, uses_tcp) = ((client, query.id), matches!(client, Client::Tcp(_)));
        let index_key = (uses_tcp, content);
        if let Some(identical) =
            self.upstream_index.get(&index_key).and_then(|key| self.upstream.get_mut(*key))
        {
            if identical.waiters.len() < WAITERS_MAX && !identical.waiters.contains(&waiter) {
                identical.waiters.push(waiter);
            }
            return;
        }
        let local_tasks = cx.routes.local_tasks();
        let of_task = self
            .upstream
            .iter()
            .filter(|(_, other)| local_tasks.is_same_task(other.task, task))
            .count();
        if self.upstream.len() >= QUERIES_MAX || of_task >= QUERIES_PER_TASK_MAX {
            return self.respond_servfail(cx, client, query);
        }
        let key = self.upstream.insert(UpstreamQuery {
            content: index_key.1.clone(),
            uses_tcp,
            task,
            waiters: vec![waiter],
            tries: 0,
            server: SocketAddr::from(([0, 0, 0, 0], 0)),
            socket: None,
            id: 0,
            input: Vec::new(),
            sent: false,
            queue_node: QueueNode::new(),
        });
        self.upstream_index.insert(index_key, key);
        self.try_next_server(cx, key);
    }

    /// Tries the next server, or fails the query if no tries are left.
    pub(super) fn try_next_server(&mut self, cx: &mut Context, key: Key) {
        self.retry_timers.remove(&mut self.upstream, key);
        while let Some(query) = self.upstream.get_mut(key) {
            if query.tries >= TRIES_MAX {
                return self.complete(cx, key, None);
            }
            let failed = (query.tries > 0).then_some(query.server);
            query.server = self.servers.get(&query.content.servers, failed, cx.gateway, cx.now);
            query.tries += 1;
            (query.input, query.sent, query.socket) = (Vec::new(), false, None);
            match query.connect(&self.netns_dir) {
                Ok(socket) if cx.poller.add(&socket, READ_WRITE, Tag::DnsUpstream(key)).is_ok() => {
                    query.socket = Some(socket);
                    return self.retry_timers.push(
                        &mut self.upstream,
                        key,
                        cx.now + SERVER_TIMEOUT_US,
                    );
                }
                Ok(_) => {}
                Err(errno) => log::debug!("cannot query the DNS server {}: {errno}", query.server),
            }
        }
    }

    /// Handles an event on an upstream socket.
    pub(crate) fn on_upstream_event(&mut self, cx: &mut Context, key: Key) {
        let mut buffer = vec![0; RESPONSE_BYTES_MAX];
        while let Some(query) = self.upstream.get_mut(key) {
            let Some(fd) = query.socket.as_ref().map(AsRawFd::as_raw_fd) else { return };
            if query.uses_tcp && !query.sent {
                match send(fd, &query.encode(), MsgFlags::MSG_NOSIGNAL) {
                    Ok(_) => query.sent = true,
                    Err(Errno::EAGAIN | Errno::ENOTCONN) => return,
                    Err(_) => return self.try_next_server(cx, key),
                }
            }
            let count = match recv(fd, &mut buffer, MsgFlags::empty()) {
                Ok(0) if query.uses_tcp => return self.try_next_server(cx, key),
                Ok(count) => count,
                Err(Errno::EINTR) => continue,
                Err(Errno::EAGAIN) => return,
                Err(_) => return self.try_next_server(cx, key),
            };
            let response = if query.uses_tcp {
                query.input.extend(&buffer[..count]);
                let Some(response) = first_message(&query.input) else { continue };
                response.to_vec()
            } else {
                buffer[..count].to_vec()
            };
            if !forwarded::is_response_to(&response, query.id, &query.content.query) {
                if query.uses_tcp {
                    return self.try_next_server(cx, key);
                }
                // The real response may still follow.
                continue;
            }
            if matches!(forwarded::rcode(&response), RCODE::NoError | RCODE::NameError) {
                self.servers.record_response(&query.content.servers, query.server, cx.now);
            } else if query.tries < TRIES_MAX {
                return self.try_next_server(cx, key);
            }
            return self.complete(cx, key, Some(response));
        }
    }

    /// Removes a query and sends `response`, or else a failure, to all waiting clients.
    fn complete(&mut self, cx: &mut Context, key: Key, mut response: Option<Vec<u8>>) {
        self.retry_timers.remove(&mut self.upstream, key);
        let Some(query) = self.upstream.remove(key) else { return };
        if let Some(response) = &response {
            self.cache.put(&query.content, response, cx.now);
        }
        let mut request = [&[0, 0], &query.content.query[..]].concat();
        self.upstream_index.remove(&(query.uses_tcp, query.content));
        for (client, id) in query.waiters {
            if let Some(response) = &mut response {
                response[..2].copy_from_slice(&id.to_be_bytes());
                self.respond(cx, client, response);
            } else {
                request[..2].copy_from_slice(&id.to_be_bytes());
                if let Parsed::Query(request) = message::parse(&request) {
                    self.respond_servfail(cx, client, &request);
                }
            }
        }
    }
}
