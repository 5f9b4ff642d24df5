//! Creates flows for the clients of published ports, for local tasks, for UDP sessions and for
//! streams from other nodes.
//!
//! At the flow limit, or when the kernel is short of resources, accepting pauses and clients wait
//! in the listen backlog.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};

use nix::errno::Errno;

use super::flow::Flow;
use super::held_syns::Endpoints;
use super::{Tcp, quota};
use crate::context::Context;
use crate::limit_warning::Limit;
use crate::net::socket;
use crate::routing::{Picked, Target};
use crate::slab::Key;
use crate::tunnel::{IncomingStream, Tunnels};

impl Tcp {
    /// Accepts the pending clients of a published port, and dials a task for each.
    pub(crate) fn on_port_event(&mut self, cx: &mut Context, tunnels: &mut Tunnels, key: Key) {
        let Some(batch) = cx.routes.ports.get(key).map(|port| port.accept_batch()) else { return };
        for count in 0..batch {
            if cx.admission.pause_if_full(cx.now) {
                return cx.report_limit(Limit::Node);
            }
            let Some(port) = cx.routes.ports.get_mut(key) else { return };
            // The port may have closed since this event was reported.
            let Some(listener) = port.socket().filter(|_| !port.is_refusing()) else { return };
            match socket::accept(listener) {
                Ok(client) => self.admit(cx, tunnels, key, client),
                Err(Errno::EAGAIN) => return port.set_accept_batch(count),
                Err(errno) if cx.admission.should_retry_accept(errno, cx.now) => {}
                Err(_) => return,
            }
        }
        if let Some(port) = cx.routes.ports.get_mut(key) {
            port.record_full_batch(cx.iteration);
        }
    }

    /// Starts a flow for a published port's client, unless that is a local task over its quota.
    fn admit(&mut self, cx: &mut Context, tunnels: &mut Tunnels, port: Key, client: OwnedFd) {
        let from = quota::applies_to_ports(cx).then(|| socket::peer_addr(client.as_fd())).flatten();
        let local_task = match from.map(|from| from.ip().to_canonical()) {
            Some(IpAddr::V4(from)) if cx.routes.local_tasks().contains(from) => Some(from),
            _ => None,
        };
        if local_task.is_some_and(|task| self.quotas.is_exhausted(cx, task)) {
            return socket::reset(client);
        }
        self.port_probes.on_client(cx, port);
        socket::reset_on_close(client.as_fd());
        let mut flow = Flow::new(Target::Port(port), Some(client));
        flow.local_task = local_task;
        self.start(cx, tunnels, flow);
    }

    /// Handles a local task's SYN, which the netfilter rules hold back until a backend accepts.
    pub(crate) fn on_syn(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        endpoints: Endpoints,
        packet: &[u8],
    ) {
        if self.held_syns.handle_retransmission(&cx.injector, endpoints) {
            return;
        }
        let (task, to) = (*endpoints.0.ip(), endpoints.1);
        if !cx.routes.local_tasks().contains(task) {
            // The task has just started and is not in the routes yet. It will retransmit.
            return;
        }
        let Some(target) = cx.routes.reachable(task, to) else {
            return cx.injector.reset_syn(packet);
        };
        if cx.is_full()
            || self.quotas.is_exhausted(cx, task)
            || !self.held_syns.has_capacity(task, cx.limits.flows)
        {
            return;
        }
        let Some(placeholder) = cx.injector.placeholder() else { return };
        self.held_syns.hold(endpoints, packet);
        let mut flow = Flow::new(target, Some(placeholder));
        (flow.local_task, flow.held_syn) = (Some(task), Some(endpoints));
        self.start(cx, tunnels, flow);
    }

    /// Attaches a local task's accepted connection to the flow that released its SYN. Starts a new
    /// flow if none is waiting any more.
    pub(crate) fn on_redirected(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        endpoints: Endpoints,
        client: OwnedFd,
    ) {
        socket::reset_on_close(client.as_fd());
        if let Some(key) = self.held_syns.complete(endpoints)
            && let Some(flow) = self.flows.get_mut(key)
        {
            (flow.client, flow.held_syn) = (Some(client), None);
            return self.on_connected(cx, tunnels, key);
        }
        let (task, to) = (*endpoints.0.ip(), endpoints.1);
        match cx.routes.reachable(task, to) {
            Some(target) if !self.quotas.is_exhausted(cx, task) => {
                let mut flow = Flow::new(target, Some(client));
                flow.local_task = Some(task);
                self.start(cx, tunnels, flow);
            }
            _ => socket::reset(client),
        }
    }

    /// Starts a flow that tunnels a UDP client's datagrams to the remote task `picked`. Returns the
    /// socket for requests and responses. Its other end is closed if the task is unreachable.
    pub(crate) fn tunnel_datagrams(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        target: Target,
        picked: &Picked,
        client: SocketAddr,
    ) -> Option<OwnedFd> {
        let node = picked.node.filter(|_| !cx.is_full())?;
        let (session_end, flow_end) = socket::datagram_pair().ok()?;
        let mut flow = Flow::new(target, Some(flow_end));
        (flow.udp_client, flow.slot) = (Some(Box::new(client)), Some(picked.slot));
        cx.routes.add_connection(target, picked.slot);
        let key = self.insert(cx, flow);
        if !self.dial_remote(cx, tunnels, key, picked, node) {
            self.abort(cx, tunnels, key);
            return None;
        }
        self.set_dial_timer(cx, key, true);
        self.handle_stream_events(cx, tunnels);
        Some(session_end)
    }

    /// Starts a flow for a stream that another node opened to a local task.
    pub(super) fn start_incoming(
        &mut self,
        cx: &mut Context,
        tunnels: &mut Tunnels,
        stream: Key,
        request: IncomingStream,
    ) {
        let mut flow = Flow::new(request.target, None);
        if request.datagrams {
            let (client, _) = tunnels.original_addresses(stream);
            flow.udp_client = Some(Box::new(client.unwrap_or(SocketAddr::from(([0; 4], 0)))));
        }
        (flow.stream, flow.slot) = (Some(stream), Some(request.backend.slot));
        let key = self.insert(cx, flow);
        tunnels.set_owner(stream, key);
        match self.dial_local(cx, tunnels, key, request.backend.addr) {
            Ok(()) => self.set_dial_timer(cx, key, true),
            Err(_) => self.dial_next(cx, tunnels, key),
        }
    }

    /// Resets the UDP streams from tasks that were missing from the routes, and so appear as the
    /// gateway. The sender's next datagram opens a stream that is checked against the new routes.
    pub(crate) fn reset_unverified_datagrams(&mut self, cx: &mut Context, tunnels: &mut Tunnels) {
        let unverified = self.flows.iter().filter(|(_, flow)| {
            matches!(flow.target, Target::Address { .. })
                && flow.udp_client.as_ref().is_some_and(|client| client.ip().is_unspecified())
        });
        for key in unverified.map(|(key, _)| key).collect::<Vec<_>>() {
            self.abort(cx, tunnels, key);
        }
    }

    /// Adds the flow of a TCP client on this node, and dials a task for it.
    pub(super) fn start(&mut self, cx: &mut Context, tunnels: &mut Tunnels, flow: Flow) {
        if let Some(counters) = cx.routes.counters(flow.target) {
            counters.active += 1;
            counters.total += 1;
        }
        if let Some(task) = flow.local_task {
            self.quotas.add(task);
        }
        let key = self.insert(cx, flow);
        self.dial(cx, tunnels, key);
        // If the node was unreachable at once, back it off before the next client picks a task.
        self.handle_stream_events(cx, tunnels);
    }

    pub(super) fn insert(&mut self, cx: &mut Context, flow: Flow) -> Key {
        cx.admission.add_flow();
        self.flows.insert(flow)
    }
}
