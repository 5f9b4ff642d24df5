//! The pool of outgoing tunnels to each node, and the queue of streams that wait for one.
//!
//! The pool keeps one spare tunnel to each node that has tasks in the routes. A waiting stream
//! takes the first tunnel that becomes idle, subject to the rule in [`super::fairness`].
//!
//! # Dead tunnels
//!
//! A route update that changes a node's address closes the tunnels to the old one. If a tunnel
//! turns out to be dead before the response to OPEN, the proxy closes all idle tunnels to that node
//! and gives the client a new one.
//!
//! # After an outage
//!
//! TCP's retransmission backoff grows with the length of an outage, and a new stream must not wait
//! for it. The pool therefore assigns no tunnel that is stalled, and does not count on a connection
//! attempt that is.

use std::net::IpAddr;
use std::os::fd::AsFd;
use std::sync::Arc;

use skep_base::id::NodeId;
use skep_model::protocol::tunnel::{ControlFrame, Open};

use super::connection::{State, Tunnel};
use super::health::HEALTH_INTERVAL_US;
use super::paths::Path;
use super::stream::StreamStatus;
use super::tls::Tls;
use super::{IDLE_TIMEOUT_US, Peer, Tunnels};
use crate::context::Context;
use crate::limit_warning::Limit;
use crate::net::socket;
use crate::slab::{Key, earliest};

/// Maximum concurrent connection attempts per node, apart from those that replace stalled ones.
const CONNECTING_MAX: usize = 16;

/// Maximum tunnels to one node. Further streams wait for an idle tunnel, up to the dial timeout.
/// Linux has 28,232 ephemeral ports by default.
pub(super) const OUTGOING_MAX: usize = 28_000;

/// Deferred requests examined each time that a tunnel is idle.
const DEFERRED_SCAN_MAX: usize = 16;

/// Exponential backoff for reconnecting to an unreachable node while no stream is waiting.
const BACKOFF_US_MIN: u64 = 250_000;
const BACKOFF_US_MAX: u64 = 30_000_000;

/// The longest backoff while the node has open streams, whose health check needs a tunnel.
const BUSY_BACKOFF_US_MAX: u64 = 1_000_000;

/// An idle tunnel or a connection attempt is stalled after this long without a response.
pub(super) const STALLED_AFTER_US: u64 = 500_000;

/// A stream that waits for a tunnel. It may have been closed since.
#[derive(Debug)]
pub(super) struct QueuedRequest {
    pub(super) stream: Key,
    pub(super) open: Open,
    /// The client whose share the stream counts against, if the node is busy.
    pub(super) client: Option<IpAddr>,
}

impl Peer {
    /// Removes the oldest request whose client is within its share.
    fn next_request(&mut self) -> Option<QueuedRequest> {
        let is_permitted = |request: &QueuedRequest| self.shares.permits(request.client, self.busy);
        while let Some(request) = self.queue.pop_front() {
            if is_permitted(&request) {
                return Some(request);
            }
            self.deferred.push_back(request);
        }
        let scanned = self.deferred.len().min(DEFERRED_SCAN_MAX);
        if let Some(index) = self.deferred.iter().take(scanned).position(is_permitted) {
            return self.deferred.remove(index);
        }
        // A client over its share must not block those behind it.
        self.deferred.rotate_left(scanned);
        None
    }

    /// The limit that keeps a stream to this peer, which is `node`, waiting.
    fn reached_limit(&self, node: NodeId) -> Option<Limit> {
        let count = self.busy;
        let client = self.deferred.back().and_then(|request| request.client);
        let client = client.filter(|_| !self.shares.permits(client, count));
        let is_full = count >= OUTGOING_MAX && !self.queue.is_empty();
        (is_full || client.is_some()).then_some(Limit::Streams { node, count, client })
    }
}

impl Tunnels {
    /// Assigns idle tunnels to waiting streams, and sends their OPEN requests.
    pub(super) fn assign_tunnels(&mut self, cx: &Context, node: NodeId) {
        while let Some(peer) = self.peers.get_mut(&node)
            && let Some(key) = peer.idle.last().copied()
            && let Some(request) = peer.next_request()
        {
            let Some(stream) = self.streams.get_mut(request.stream) else { continue };
            peer.idle.pop();
            self.idle_timers.remove(&mut self.tunnels, key);
            let Some(tunnel) = self.tunnels.get_mut(key) else { continue };
            stream.tunnel = Some(key);
            tunnel.start_stream(request.stream, &request.open);
            (tunnel.counted_client, tunnel.sent_at) = (request.client, cx.now);
            if peer.busy == 0 {
                // No traffic was expected until now, so restart the timeout.
                peer.health.on_received(cx.now);
            }
            peer.busy += 1;
            peer.shares.add(request.client);
            tunnel.send_frame(ControlFrame::Open(Some(request.open)), &mut self.buffers);
            self.health_check_at.get_or_insert(cx.now + HEALTH_INTERVAL_US);
            if tunnel.failed {
                self.schedule(key);
            }
        }
        if let Some(limit) = self.peers.get(&node).and_then(|peer| peer.reached_limit(node)) {
            cx.report_limit(limit);
        }
    }

    /// Opens tunnels until there is one for each waiting stream, and a spare.
    pub(super) fn fill_pool(&mut self, cx: &Context, node: NodeId) {
        while let Some(peer) = self.peers.get_mut(&node)
            && let (Some(address), Some(credentials)) = (peer.address, &self.credentials)
        {
            let spare = usize::from(peer.needs_spare() && !cx.draining);
            let missing = (peer.queue.len() + spare).saturating_sub(peer.idle.len());
            let is_stalled = !peer.queue.is_empty() && cx.now - peer.dialed_at > STALLED_AFTER_US;
            if peer.paths.crosses_nat() {
                let missing = missing.min(OUTGOING_MAX.saturating_sub(peer.outgoing));
                return self.dial_paths(cx, node, missing, is_stalled);
            }
            let connecting = if is_stalled { 0 } else { peer.connecting };
            if connecting >= missing.min(CONNECTING_MAX) || peer.outgoing >= OUTGOING_MAX {
                return;
            }
            peer.dialed_at = cx.now;
            // A draining proxy freed the buffers with its last tunnel.
            self.buffers.allocate();
            let tunnel = Tls::client(Arc::clone(&credentials.client), node).ok().and_then(|tls| {
                let socket = socket::dial(address, None).ok()?;
                Some(Tunnel::new(socket, tls, Some(node), State::Connecting))
            });
            let Some(tunnel) = tunnel else { return self.on_connect_failed(cx, node) };
            peer.connecting += 1;
            peer.outgoing += 1;
            if !self.add_tunnel(cx, tunnel) {
                return;
            }
        }
    }

    /// Marks an outgoing tunnel as idle, and offers it to waiting streams.
    pub(super) fn add_to_pool(&mut self, cx: &Context, key: Key) {
        let Some(node) = self.tunnels.get(key).and_then(|tunnel| tunnel.node) else { return };
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        if !peer.paths.may_reuse(tunnel, cx.now) {
            return self.replace(cx, key);
        }
        tunnel.sent_at = cx.now;
        peer.idle.push(key);
        self.idle_timers.push(&mut self.tunnels, key, cx.now + IDLE_TIMEOUT_US);
        self.assign_tunnels(cx, node);
    }

    /// Removes stalled tunnels from the pool until the next one is usable, and returns whether
    /// there were any. They stay open until the idle timeout, because they may still have to deliver
    /// the end of their last stream.
    pub(super) fn retire_stalled(&mut self, cx: &Context, node: NodeId) -> bool {
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let is_stalled = |tunnel: &Tunnel| {
            cx.now - tunnel.sent_at > STALLED_AFTER_US
                && (tunnel.awaits_ping || socket::unacknowledged(tunnel.fd.as_fd()) > 0)
        };
        let count = peer.idle.len();
        while let Some(key) = peer.idle.pop_if(|key| self.tunnels.get(*key).is_some_and(is_stalled))
        {
            self.idle_timers.remove(&mut self.tunnels, key);
            self.idle_timers.push(&mut self.tunnels, key, cx.now + IDLE_TIMEOUT_US);
        }
        peer.idle.len() < count
    }

    /// Records that the peer has accepted this node, and resets the reconnect backoff.
    pub(super) fn confirm(&mut self, key: Key) {
        let Some(tunnel) = self.tunnels.get_mut(key).filter(|tunnel| !tunnel.confirmed) else {
            return;
        };
        tunnel.confirmed = true;
        if let Some(peer) = tunnel.node.and_then(|node| self.peers.get_mut(&node)) {
            peer.backoff_us = 0;
        }
    }

    /// Closes a tunnel without backing off from its node, so that it is replaced at once.
    pub(super) fn replace(&mut self, cx: &Context, key: Key) {
        self.confirm(key);
        self.close_tunnel(cx, key);
    }

    pub(super) fn replace_outgoing(&mut self, cx: &Context, is_stale: impl Fn(&Tunnel) -> bool) {
        let stale =
            self.tunnels.iter().filter(|(_, tunnel)| tunnel.is_outgoing() && is_stale(tunnel));
        for key in stale.map(|(key, _)| key).collect::<Vec<_>>() {
            self.replace(cx, key);
        }
    }

    /// Closes the idle tunnels to a node.
    pub(super) fn close_idle(&mut self, cx: &Context, node: NodeId) {
        let idle = self.peers.get_mut(&node).map(|peer| std::mem::take(&mut peer.idle));
        for key in idle.unwrap_or_default() {
            self.replace(cx, key);
        }
    }

    /// Closes the tunnels to a node's old address, where no peer is left to close them. Streams on
    /// other paths do not depend on that address.
    pub(super) fn follow_address_change(&mut self, cx: &Context, node: NodeId) {
        if let Some(peer) = self.peers.get_mut(&node)
            && let Some(address) = peer.address
            && let Some(previous) = peer.connected_address.replace(address)
            && previous != address
        {
            self.replace_outgoing(cx, |tunnel| {
                let uses_address = tunnel.path.is_none_or(|path| path == Path::Direct(previous));
                tunnel.node == Some(node) && (uses_address || tunnel.state == State::Idle)
            });
        }
    }

    /// Handles a failure to connect to `node`. If no other attempt is in progress, schedules a
    /// reconnect and fails the waiting streams.
    pub(super) fn on_connect_failed(&mut self, cx: &Context, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node).filter(|peer| peer.connecting == 0) else {
            return;
        };
        if peer.needs_spare() && peer.idle.is_empty() {
            let max = if peer.busy > 0 { BUSY_BACKOFF_US_MAX } else { BACKOFF_US_MAX };
            peer.reconnect_at = Some(cx.now + peer.backoff_us.clamp(BACKOFF_US_MIN, max));
            peer.backoff_us = (peer.backoff_us * 2).clamp(BACKOFF_US_MIN, BACKOFF_US_MAX);
            self.reconnect_at = earliest(self.reconnect_at, peer.reconnect_at);
        }
        let deferred = std::mem::take(&mut peer.deferred);
        for request in std::mem::take(&mut peer.queue).into_iter().chain(deferred) {
            self.report(request.stream, StreamStatus::Unavailable);
        }
    }

    /// Reconnects to the nodes whose backoff has expired, so that a tunnel is ready when needed.
    pub(super) fn reconnect(&mut self, cx: &Context) {
        let mut expired = Vec::new();
        for (node, peer) in &mut self.peers {
            if peer.reconnect_at.take_if(|deadline| *deadline <= cx.now).is_some() {
                expired.push(*node);
            }
            self.reconnect_at = earliest(self.reconnect_at, peer.reconnect_at);
        }
        for node in expired {
            self.fill_pool(cx, node);
        }
    }
}
