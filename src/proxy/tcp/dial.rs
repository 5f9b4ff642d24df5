//! Connects a flow to a task. A remote task is dialled by its own node's proxy, over a tunnel
//! stream.
//!
//! The proxy reads nothing from the client until a task has accepted, so it can still fail over to
//! another task. A flow that fails after that is reset, never replayed.
//!
//! Dials are hedged: after 250 ms the proxy also dials the next task, and the first to accept wins.
//! If all nodes respond that the task is gone, the local routes are stale, and the client waits a
//! few seconds for new ones. It waits for minutes while a rollout has paused the project.

use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::os::fd::{AsFd, AsRawFd};

use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, send};
use skep_base::id::NodeId;
use skep_model::protocol::route::Source;
use skep_model::protocol::tunnel::{Open, StreamTarget};
use skep_model::service::Protocol;

use super::flow::{Dial, Flow, Phase, interest};
use super::held_syns::Endpoints;
use super::{IncomingDatagrams, Tcp, proxy_protocol};
use crate::context::{Context, is_resource_shortage};
use crate::limit_warning::Limit;
use crate::net::socket;
use crate::poller::{FAILED, Tag};
use crate::routing::{Picked, Routes, Target};
use crate::slab::Key;
use crate::tunnel::Tunnels;

/// Delay before a hedged dial to the next task.
pub(super) const HEDGE_DELAY_US: u64 = 250_000;

/// Timeout for the last candidate. The kernel retransmits a SYN after 1, 3 and 7 seconds.
const DIAL_TIMEOUT_US: u64 = 10_000_000;

/// Maximum tasks tried for one client before it is reset.
const DIALS_MAX: usize = 16;

/// Maximum retries (a few seconds) while the host lacks descriptors or memory, or its routes are
/// stale.
const RETRIES_MAX: u8 = 20;

/// How long a client waits for a project that a rollout has paused. It is then reset.
const HOLD_SECS_MAX: u32 = 120;

/// Tunnels that one client may lose before its task accepts.
const LOST_TUNNELS_MAX: u8 = 3;

/// Age at which the server socket gets keepalive. Most connections close earlier.
const KEEPALIVE_AFTER_US: u64 = 10_000_000;

impl Tcp {
    /// Tries tasks in turn until one dial is in progress.
    pub(super) fn dial(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        while let Some(flow) = self.flows.get_mut(key) {
            if flow.udp_client.is_some() {
                // The client's next datagram picks another task.
                return self.abort(cx, tunnels, key);
            }
            let may_dial = flow.tried.len() < DIALS_MAX;
            let picked = may_dial.then(|| cx.routes.pick(flow.target, &flow.tried, cx.now));
            let Some(picked) = picked.flatten() else {
                return self.on_no_candidate(cx, tunnels, key);
            };
            flow.slot = Some(picked.slot);
            let started = match picked.node {
                Some(node) if self.dial_remote(cx, tunnels, key, &picked, node) => Ok(()),
                Some(_) => Err(Errno::EHOSTUNREACH),
                None => self.dial_local(cx, tunnels, key, picked.addr),
            };
            match started {
                Ok(()) => return self.set_dial_timer(cx, key, picked.last),
                Err(errno) if is_resource_shortage(errno) => {
                    return self.wait_for_resources(cx, tunnels, key);
                }
                // This host is out of ephemeral ports, so do not penalize the task.
                Err(Errno::EADDRNOTAVAIL) => {
                    self.cancel_dial(cx, tunnels, key);
                    let Some(flow) = self.flows.get_mut(key) else { return };
                    flow.tried.push(picked.slot);
                    if let Some(counters) = cx.routes.counters(flow.target) {
                        counters.dial_failures += 1;
                    }
                }
                Err(_) => self.fail_dial(cx, tunnels, key),
            }
        }
    }

    /// Starts a connection to a local task.
    pub(super) fn dial_local(
        &mut self,
        cx: &Context,
        tunnels: &Tunnels,
        key: Key,
        task: SocketAddr,
    ) -> nix::Result<()> {
        let Some(flow) = self.flows.get_mut(key) else { return Ok(()) };
        let preserves_source = cx.routes.source(flow.target) == Source::Client;
        let client = preserves_source.then(|| original_client(flow, tunnels)).flatten();
        let source = client.and_then(|client| cx.source_address(flow.target, client.ip(), task));
        let server = match (&flow.udp_client, flow.target, client.filter(|_| source.is_some())) {
            (None, ..) => {
                let server = socket::dial(task, source).inspect_err(|errno| {
                    if *errno == Errno::EADDRNOTAVAIL {
                        cx.report_limit(Limit::SourcePorts(task));
                    }
                })?;
                socket::reset_on_close(server.as_fd());
                server
            }
            (Some(_), Target::Address { .. }, Some(SocketAddr::V4(client))) => {
                let (socket, flow_end) = socket::datagram_pair()?;
                let target = flow.target;
                self.incoming_datagrams.push(IncomingDatagrams { socket, target, client });
                flow_end
            }
            (Some(_), ..) => socket::dial_udp(task, source)?,
        };
        cx.poller.add(&server, interest(true), Tag::Server(key))?;
        flow.server = Some(server);
        Ok(())
    }

    /// Requests a stream to a task on `node`. Returns false if there is no route to that node.
    pub(super) fn dial_remote(
        &mut self,
        cx: &Context,
        tunnels: &mut Tunnels,
        key: Key,
        picked: &Picked,
        node: NodeId,
    ) -> bool {
        let Some(flow) = self.flows.get_mut(key) else { return false };
        let Some(request) = open_request(flow, &cx.routes, picked) else { return false };
        flow.stream = tunnels.open_stream(cx, Some(key), node, request, || flow.client_address());
        flow.stream.is_some()
    }

    pub(super) fn set_dial_timer(&mut self, cx: &Context, key: Key, last_candidate: bool) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.last_candidate = last_candidate;
        if last_candidate {
            self.dial_timers.push(&mut self.flows, key, cx.now + DIAL_TIMEOUT_US);
        } else {
            self.hedge_timers.push(&mut self.flows, key, cx.now + HEDGE_DELAY_US);
        }
    }

    /// Handles running out of candidates. An earlier dial may still succeed, or new routes may
    /// arrive.
    fn on_no_candidate(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if let Some(earlier) = flow.earlier_dial.take() {
            flow.set_dial(*earlier);
            return self.set_dial_timer(cx, key, true);
        }
        if std::mem::take(&mut flow.stale_routes) && flow.retries < RETRIES_MAX {
            flow.retries += 1;
            flow.tried.clear();
            return self.set_dial_timer(cx, key, false);
        }
        // When the project opens, all waiting clients dial at once, and some of those dials fail.
        if flow.held_since.is_some() || cx.routes.holds_client(flow.target, flow.local_task) {
            let now = NonZeroU32::MIN.saturating_add((cx.now / 1_000_000).try_into().unwrap_or(0));
            if now.get().saturating_sub(flow.held_since.get_or_insert(now).get()) < HOLD_SECS_MAX {
                (flow.retries, flow.tried) = (0, Vec::new());
                return self.set_dial_timer(cx, key, false);
            }
        }
        if let Some(counters) = cx.routes.counters(flow.target) {
            counters.unserved += 1;
        }
        self.abort(cx, tunnels, key);
    }

    /// Retries later and pauses accepting, because this host is short of resources.
    fn wait_for_resources(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        self.cancel_dial(cx, tunnels, key);
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.retries += 1;
        if flow.retries > RETRIES_MAX {
            return self.abort(cx, tunnels, key);
        }
        self.set_dial_timer(cx, key, false);
        cx.admission.pause_briefly(cx.now);
    }

    /// Tries the next task after a refusal or a timeout.
    pub(super) fn dial_next(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        self.cancel_timer(key);
        let Some(flow) = self.flows.get(key) else { return };
        if flow.held_syn.and_then(|endpoints| self.held_syns.is_released(endpoints)) == Some(true) {
            // A task had accepted, but it failed or the client never completed its handshake.
            return self.abort(cx, tunnels, key);
        }
        let is_incoming = flow.client.is_none();
        self.fail_dial(cx, tunnels, key);
        if is_incoming {
            // The requesting node does the failover.
            self.abort(cx, tunnels, key);
        } else {
            self.dial(cx, tunnels, key);
        }
    }

    /// Dials again without penalizing the task, because the tunnel closed before the response.
    pub(super) fn redial(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.retries += 1;
        if flow.retries > LOST_TUNNELS_MAX {
            // If no other task is left, retry on new tunnels.
            flow.stale_routes = true;
            return self.dial_next(cx, tunnels, key);
        }
        self.cancel_timer(key);
        self.cancel_dial(cx, tunnels, key);
        self.dial(cx, tunnels, key);
    }

    /// Dials another task because the current dial has stalled, and keeps that one running.
    pub(super) fn hedge(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        if flow.server.is_none() && !flow.stream.is_some_and(|stream| tunnels.has_tunnel(stream)) {
            // There is no dial to keep: the flow is waiting for a tunnel, resources or routes.
            flow.stale_routes |= flow.slot.is_some();
            self.fail_dial(cx, tunnels, key);
        } else {
            let Some(stalled) = flow.take_dial() else { return };
            flow.tried.push(stalled.slot);
            if let Some(oldest) = flow.earlier_dial.replace(Box::new(stalled)) {
                close_failed(cx, tunnels, flow.target, *oldest);
            }
        }
        self.dial(cx, tunnels, key);
    }

    /// Abandons the current dial and backs off its task.
    fn fail_dial(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let Some(dial) = flow.take_dial() else { return };
        flow.tried.push(dial.slot);
        (flow.to_client.readable, flow.to_client.hung_up) = (false, false);
        close_failed(cx, tunnels, flow.target, dial);
    }

    /// Abandons the current dial without penalizing its task.
    fn cancel_dial(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(flow) = self.flows.get_mut(key) else { return };
        let Some(dial) = flow.take_dial() else { return };
        cx.routes.release(flow.target, dial.slot);
        close(cx, tunnels, dial);
    }

    /// Abandons the earlier dial and backs off its task.
    pub(super) fn fail_earlier_dial(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        if let Some(flow) = self.flows.get_mut(key)
            && let Some(earlier) = flow.earlier_dial.take()
        {
            close_failed(cx, tunnels, flow.target, *earlier);
        }
    }

    /// Replaces the current dial with the earlier one, which has succeeded.
    pub(super) fn switch_to_earlier_dial(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
    ) {
        let Some(earlier) = self.flows.get_mut(key).and_then(|flow| flow.earlier_dial.take())
        else {
            return;
        };
        self.cancel_dial(cx, tunnels, key);
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.set_dial(*earlier);
        // Its socket's events were not tracked meanwhile.
        (flow.to_client.readable, flow.to_client.hung_up) = (true, true);
    }

    /// Handles an event on a socket that is still connecting.
    pub(super) fn on_dial_event(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        events: EpollFlags,
    ) {
        let Some(flow) = self.flows.get(key) else { return };
        let earlier = flow.earlier_dial.as_ref().and_then(|dial| dial.server.as_ref());
        let (connected, failed) = match earlier.map(|server| socket::dial_result(server.as_fd())) {
            None => (events.contains(EpollFlags::EPOLLOUT), events.intersects(FAILED)),
            Some(Some(true)) => {
                self.switch_to_earlier_dial(cx, tunnels, key);
                (true, false)
            }
            // Both sockets have the same epoll tag, so the event may be for either.
            Some(earlier) => {
                let current =
                    flow.server.as_ref().and_then(|server| socket::dial_result(server.as_fd()));
                if earlier == Some(false) {
                    self.fail_earlier_dial(cx, tunnels, key);
                }
                (current == Some(true), current == Some(false))
            }
        };
        if failed {
            self.dial_next(cx, tunnels, key);
        } else if connected {
            self.on_connected(cx, tunnels, key);
        }
    }

    /// Starts forwarding after the task has accepted, or first releases the client's held SYN.
    pub(super) fn on_connected(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        if let Some(endpoints) = self.flows.get(key).and_then(|flow| flow.held_syn) {
            return self.release_syn(cx, tunnels, key, endpoints);
        }
        self.cancel_timer(key);
        self.fail_earlier_dial(cx, tunnels, key);
        let Some(flow) = self.flows.get_mut(key) else { return };
        if let Some(slot) = flow.slot {
            cx.routes.record_success(flow.target, slot);
        }
        if !send_proxy_header(flow, &cx.routes, tunnels) {
            return self.abort(cx, tunnels, key);
        }
        (flow.phase, flow.retries, flow.tried) = (Phase::Open, 0, Vec::new());
        // The request has usually arrived already, and the task may have sent first.
        flow.to_server.readable = true;
        if let (None, Some(stream)) = (&flow.client, flow.stream) {
            tunnels.accept_stream(stream);
        }
        self.forward(cx, tunnels, key, None);
        let Some(flow) = self.flows.get_mut(key) else { return };
        flow.polls_writable = flow.to_client.blocked;
        if let Some(client) = &flow.client
            && cx.poller.add(client, interest(flow.polls_writable), Tag::Client(key)).is_err()
        {
            return self.abort(cx, tunnels, key);
        }
        // A flow whose client failed at once already has a reset timer.
        if flow.phase == Phase::Open {
            self.keepalive_timers.push(&mut self.flows, key, cx.now + KEEPALIVE_AFTER_US);
        }
    }

    /// Lets the client's handshake proceed. The flow then waits for [`Self::on_redirected`].
    fn release_syn(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        key: Key,
        endpoints: Endpoints,
    ) {
        match self.held_syns.is_released(endpoints) {
            // The previous proxy released the SYN, and this one accepted the client for another
            // flow.
            None => self.abort(cx, tunnels, key),
            Some(true) => {}
            Some(false) => {
                self.held_syns.release(&cx.injector, endpoints, key);
                self.cancel_timer(key);
                self.fail_earlier_dial(cx, tunnels, key);
                self.set_dial_timer(cx, key, true);
            }
        }
    }
}

/// Closes a dial and backs off its task.
fn close_failed(cx: &mut Context, tunnels: &mut Tunnels, target: Target, dial: Dial) {
    cx.routes.record_failure(target, dial.slot, cx.now);
    close(cx, tunnels, dial);
}

fn close(cx: &Context, tunnels: &mut Tunnels, dial: Dial) {
    // Closing the socket resets its connection.
    drop(dial.server);
    if let Some(stream) = dial.stream {
        tunnels.close_stream(cx, stream);
    }
}

/// Builds the request for a stream to `picked`. It has the client's addresses only if the task
/// needs them.
pub(super) fn open_request(flow: &Flow, routes: &Routes, picked: &Picked) -> Option<Open> {
    let protocol = if flow.udp_client.is_some() { Protocol::Udp } else { Protocol::Tcp };
    let target = match flow.target {
        Target::Port(key) => {
            StreamTarget::Port { port: routes.ports.get(key)?.address.port, protocol }
        }
        Target::Address { network, port, .. } => {
            let IpAddr::V4(address) = picked.addr.ip() else { return None };
            StreamTarget::Network { network, address, port, protocol }
        }
    };
    let (client, destination) = match (routes.source(flow.target), flow.target) {
        (Source::Gateway, _) => (None, None),
        (Source::Client, Target::Address { address, port, .. }) => {
            let client = flow.client_address().map(|client| {
                SocketAddr::new(routes.visible_address(flow.target, client.ip()), client.port())
            });
            (client, Some((address, port).into()))
        }
        (Source::Client, Target::Port(_)) => (flow.client_address(), None),
        (Source::ProxyV1 | Source::ProxyV2, _) => (flow.client_address(), flow.destination(routes)),
    };
    Some(Open { task: picked.task, target, client, destination })
}

/// The client's address, on whichever node it connected.
fn original_client(flow: &Flow, tunnels: &Tunnels) -> Option<SocketAddr> {
    flow.client_address().or_else(|| tunnels.original_addresses(flow.stream?).0)
}

/// Sends the PROXY header to a local task if its service is configured for one. Returns false on
/// failure.
fn send_proxy_header(flow: &Flow, routes: &Routes, tunnels: &Tunnels) -> bool {
    let encode = match routes.source(flow.target) {
        Source::Gateway | Source::Client => return true,
        Source::ProxyV1 => proxy_protocol::version_1,
        Source::ProxyV2 => proxy_protocol::version_2,
    };
    // A remote task gets the header from its own proxy, and UDP has none.
    let (Some(server), None) = (&flow.server, &flow.udp_client) else { return true };
    let addresses = match flow.stream {
        Some(stream) => tunnels.original_addresses(stream),
        None => (flow.client_address(), flow.destination(routes)),
    };
    let (Some(from), Some(to)) = addresses else { return false };
    // This is the first write, so the send buffer has space.
    let header = encode(from, to);
    send(server.as_raw_fd(), &header, MsgFlags::MSG_NOSIGNAL) == Ok(header.len())
}
