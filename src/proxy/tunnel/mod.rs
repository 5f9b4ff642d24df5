//! Tunnels between the proxies of two nodes. A proxy forwards a connection for a remote task to the
//! proxy of that task's node, over mutual TLS 1.3 on port 7947. [`skep_model::protocol::tunnel`]
//! defines the protocol.
//!
//! A *tunnel* is one TLS connection. A *stream* is one client's connection inside a tunnel. A
//! *flow* is the proxy's state for one forwarded connection; it owns the stream. A *draining* proxy
//! is shutting down and only finishes its existing flows.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`stream`] | the interface for flows: opens, uses and closes streams, and reports events |
//! | [`pool`] | outgoing tunnels: assigns them to streams, and reconnects |
//! | [`health`] | pings nodes with open streams, and resets the streams of dead ones |
//! | [`paths`] | chooses between direct and relayed tunnels if a node is outbound-only |
//! | [`relay`] | connections to and from outbound-only workers |
//! | [`incoming`] | authorizes the streams that other nodes request |
//! | [`members`] | which nodes may open streams into which network |
//! | [`handshake`] | accepts connections and authenticates peers |
//! | [`frames`] | the state machine of one tunnel |
//! | [`connection`] | the buffering of one tunnel |
//! | [`tls`] | its TLS handshake and encryption |
//!
//! **Invariant:** no request or response is sent before the peer is authenticated, and a removed
//! node has no tunnels.
//!
//! **Invariant:** a tunnel carries one stream at a time, and is reusable once both sides have
//! closed that stream.

mod connection;
mod credentials;
mod fairness;
mod frames;
mod handshake;
mod health;
mod incoming;
mod members;
mod paths;
mod pool;
mod relay;
mod stream;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use skep_base::id::NodeId;
use skep_model::protocol::control::{Identity, PEERS_MAX, PeerStats};
use skep_model::protocol::route::{OverlayRoute, RouteTable};
use skep_model::protocol::tunnel::PORT;

use self::connection::{Buffers, State, Tunnel};
use self::credentials::TunnelCredentials;
use self::fairness::ClientShares;
use self::handshake::Handshakes;
use self::health::Health;
use self::members::NetworkMembers;
use self::paths::Paths;
use self::pool::QueuedRequest;
use self::relay::Relay;
use self::stream::Stream;
pub(super) use self::stream::{IncomingStream, StreamEvent, StreamStatus};
use crate::context::Context;
use crate::net::socket;
use crate::poller::Tag;
use crate::slab::{Key, Slab, TimerQueue};

/// Idle timeout of a tunnel. The last tunnel to a peer stays open.
const IDLE_TIMEOUT_US: u64 = 60_000_000;

/// How often a tunnel without an open stream is read before it yields to other events.
const READS_MAX: usize = 8;

/// All tunnels, their streams, and the state of the other nodes.
#[derive(Debug, Default)]
pub(super) struct Tunnels {
    /// Without credentials there are no tunnels.
    credentials: Option<TunnelCredentials>,
    listener: Option<OwnedFd>,
    tunnels: Slab<Tunnel>,
    streams: Slab<Stream>,
    buffers: Buffers,
    peers: BTreeMap<NodeId, Peer>,
    network_members: NetworkMembers,
    handshakes: Handshakes,
    relay: Relay,
    /// The idle timeouts of the tunnels without a stream.
    idle_timers: TimerQueue,
    /// Tunnels that yielded to other events with work remaining.
    yielded: VecDeque<Key>,
    /// Streams and their undelivered events.
    events: VecDeque<(Key, StreamEvent)>,
    /// The tunnel that continues once `events` is empty, and the reads that it has used.
    paused: Option<(Key, usize)>,
    health_check_at: Option<u64>,
    has_lost_node: bool,
    /// The earliest `reconnect_at` of all peers.
    reconnect_at: Option<u64>,
}

/// Another node.
#[derive(Debug, Default)]
struct Peer {
    /// `None` if the routes do not list the node.
    address: Option<SocketAddr>,
    /// The address of its existing tunnels. Retained while `address` is `None`.
    connected_address: Option<SocketAddr>,
    paths: Paths,
    /// The routes contain tasks on this node.
    has_tasks: bool,
    /// The interval of its health pings, if it or this node is a metered worker.
    metered_interval_us: Option<u64>,
    /// Idle outgoing tunnels, most recently used last.
    idle: Vec<Key>,
    /// Streams that wait for a tunnel.
    queue: VecDeque<QueuedRequest>,
    /// Waiting streams whose client has reached its [`fairness`] limit. They are served last.
    deferred: VecDeque<QueuedRequest>,
    /// The numbers of outgoing tunnels: in total, in their handshake, and with a stream.
    outgoing: usize,
    connecting: usize,
    busy: usize,
    /// The number of incoming tunnels.
    incoming: usize,
    shares: ClientShares,
    health: Health,
    /// When the newest connection attempt started.
    dialed_at: u64,
    backoff_us: u64,
    reconnect_at: Option<u64>,
    /// Streams that the node has accepted since this process started.
    accepted: u64,
}

impl Peer {
    /// Whether the pool keeps an idle tunnel to this node, for the next stream and for pings.
    const fn needs_spare(&self) -> bool {
        (self.has_tasks && self.metered_interval_us.is_none()) || self.busy > 0
    }
}

impl Tunnels {
    pub(super) const fn is_empty(&self) -> bool {
        self.tunnels.len() == 0 && self.relay.is_empty()
    }

    pub(super) fn identity(&self) -> Option<&Identity> {
        self.credentials.as_ref().map(|credentials| &credentials.identity)
    }

    /// Installs new credentials and trust roots, and closes the tunnels of removed nodes. Returns
    /// false if the credentials are invalid.
    pub(super) fn set_identity(&mut self, cx: &Context, identity: Identity) -> bool {
        if self.identity() == Some(&identity) {
            return true;
        }
        let removed = identity.removed.clone();
        match TunnelCredentials::new(identity) {
            Ok(credentials) => self.relay.verify_uplinks(cx, self.credentials.insert(credentials)),
            Err(e) => {
                log::warn!("cannot load the credentials for tunnels: {e}");
                return false;
            }
        }
        self.close_where(cx, |tunnel| tunnel.node.is_some_and(|node| removed.contains(&node)));
        self.reconcile(cx);
        true
    }

    /// Opens or closes the listener and the tunnels after the routes or credentials have changed.
    pub(super) fn reconcile(&mut self, cx: &Context) {
        self.update_peers(cx.routes.table(), cx.now);
        self.reconcile_relay(cx);
        let has_peers = self.peers.values().any(|peer| peer.address.is_some());
        if !has_peers || self.credentials.is_none() || cx.draining {
            self.close_unused(cx);
        } else if self.listener.is_none() {
            self.buffers.allocate();
            self.listen(cx);
        }
        for node in self.peers.keys().copied().collect::<Vec<_>>() {
            self.follow_address_change(cx, node);
            self.fill_pool(cx, node);
        }
    }

    fn update_peers(&mut self, table: &RouteTable, now: u64) {
        for peer in self.peers.values_mut() {
            (peer.address, peer.has_tasks) = (None, false);
        }
        let mut members = BTreeSet::new();
        let port_backends = table.listeners().flat_map(|listener| &listener.backends);
        let mut with_tasks: BTreeSet<NodeId> =
            port_backends.filter_map(|backend| backend.node).collect();
        for route in table.overlays() {
            match route {
                OverlayRoute::Peer { node, address } => {
                    self.peers.entry(*node).or_default().address = Some(*address);
                }
                OverlayRoute::Task { network, node: Some(node), .. } => {
                    with_tasks.insert(*node);
                    members.insert((*network, *node));
                }
                OverlayRoute::Service { backends, .. } => {
                    with_tasks.extend(backends.iter().filter_map(|backend| backend.node));
                }
                OverlayRoute::Task { .. }
                | OverlayRoute::Name { .. }
                | OverlayRoute::Relay(_)
                | OverlayRoute::FloatingIp(_)
                | OverlayRoute::Held(_) => {}
            }
        }
        self.network_members.update(members, now);
        for node in with_tasks {
            if let Some(peer) = self.peers.get_mut(&node) {
                peer.has_tasks = peer.address.is_some();
            }
        }
        if self.peers.len() > PEERS_MAX {
            self.peers
                .retain(|_, peer| peer.address.is_some() || peer.outgoing + peer.incoming > 0);
        }
    }

    fn listen(&mut self, cx: &Context) {
        let listener = socket::open_shared(cx.tunnel_ip, PORT).and_then(|listener| {
            cx.poller.add(&listener, cx.admission.tunnel_interest(), Tag::TunnelListener)?;
            Ok(listener)
        });
        match listener {
            Ok(listener) => self.listener = Some(listener),
            Err(e) => log::error!("port {PORT} cannot be opened for other nodes: {e}"),
        }
    }

    /// Pauses or resumes accepting tunnels, as admission control requires.
    pub(super) fn update_interest(&self, cx: &Context) {
        if let Some(listener) = &self.listener
            && let Err(errno) =
                cx.poller.modify(listener, cx.admission.tunnel_interest(), Tag::TunnelListener)
        {
            log::error!("cannot poll the tunnel listener: {errno}");
        }
    }

    /// Stops accepting, and closes everything that carries no traffic.
    pub(super) fn drain(&mut self, cx: &Context) {
        self.reconcile_relay(cx);
        self.close_unused(cx);
    }

    /// Closes the listener and all tunnels without a stream.
    fn close_unused(&mut self, cx: &Context) {
        if let Some(listener) = self.listener.take() {
            cx.poller.remove(listener);
        }
        self.close_where(cx, |tunnel| tunnel.stream.is_none());
        if self.is_empty() {
            self.buffers.free();
        }
    }

    fn close_where(&mut self, cx: &Context, matches: impl Fn(&Tunnel) -> bool) {
        for key in self.tunnels.keys() {
            if self.tunnels.get(key).is_some_and(&matches) {
                self.close_tunnel(cx, key);
            }
        }
    }

    /// Closes a tunnel, reports the loss to its stream, and replaces it if the pool needs one.
    fn close_tunnel(&mut self, cx: &Context, key: Key) {
        let Some(state) = self.tunnels.get(key).map(|tunnel| tunnel.state) else { return };
        let in_handshake = matches!(state, State::Connecting | State::Handshaking);
        if in_handshake {
            self.handshakes.finish(&mut self.tunnels, key);
        } else {
            self.idle_timers.remove(&mut self.tunnels, key);
        }
        let Some(tunnel) = self.tunnels.remove(key) else { return };
        let awaited_response = tunnel.is_outgoing() && state == State::Opening;
        if let Some(node) = tunnel.node
            && let Some(peer) = self.peers.get_mut(&node)
        {
            if tunnel.is_outgoing() {
                peer.outgoing -= 1;
                peer.connecting -= usize::from(in_handshake);
                peer.busy -= usize::from(tunnel.stream.is_some());
                peer.shares.remove(tunnel.counted_client);
                // The search is short for the oldest tunnels, which time out first.
                if state == State::Idle
                    && let Some(index) = peer.idle.iter().position(|idle| *idle == key)
                {
                    peer.idle.remove(index);
                }
            } else {
                peer.incoming -= 1;
            }
            if awaited_response {
                // The tunnel broke while it was idle, for example because the peer lost power. The
                // older idle tunnels to that peer are then broken too.
                peer.paths.reset();
                self.close_idle(cx, node);
            }
            if let Some(path) = tunnel.path.filter(|_| in_handshake) {
                self.on_path_failed(cx, node, path);
            } else if tunnel.is_outgoing() && !tunnel.confirmed {
                self.on_connect_failed(cx, node);
            } else if tunnel.is_outgoing() && !cx.draining {
                self.fill_pool(cx, node);
            }
        }
        if let Some(key) = tunnel.stream
            && let Some(stream) = self.streams.get_mut(key)
        {
            stream.tunnel = None;
            self.report(
                key,
                if awaited_response { StreamStatus::Interrupted } else { StreamStatus::Aborted },
            );
        }
    }

    pub(super) fn next_deadline(&mut self) -> Option<u64> {
        let handshake = self.handshakes.next_deadline(&mut self.tunnels);
        let idle = self.idle_timers.next_deadline(&mut self.tunnels);
        [handshake, idle, self.health_check_at, self.reconnect_at, self.relay.next_deadline()]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles handshake and idle timeouts, health checks and reconnects.
    pub(super) fn on_timers(&mut self, cx: &Context) {
        while let Some(key) = self.handshakes.pop_expired(&mut self.tunnels, cx.now) {
            self.close_tunnel(cx, key);
        }
        while let Some(key) = self.idle_timers.pop_expired(&mut self.tunnels, cx.now) {
            let Some(tunnel) = self.tunnels.get(key) else { continue };
            let peer = tunnel.node.and_then(|node| self.peers.get(&node));
            let is_spare = peer.is_some_and(|peer| peer.idle == [key] && peer.needs_spare());
            if tunnel.state == State::Idle && tunnel.is_relayed() {
                // Renew even the spare, which would keep a draining relay alive.
                self.replace(cx, key);
            } else if tunnel.state == State::Idle && is_spare {
                self.confirm(key);
            } else {
                self.close_tunnel(cx, key);
            }
        }
        if self.health_check_at.take_if(|deadline| *deadline <= cx.now).is_some() {
            self.check_health(cx);
        }
        if self.reconnect_at.take_if(|deadline| *deadline <= cx.now).is_some() {
            self.reconnect(cx);
        }
        if let Some(credentials) = &self.credentials {
            self.relay.on_timers(cx, credentials);
            self.handle_relay_events(cx);
        }
    }

    pub(super) fn stats(&self) -> Vec<PeerStats> {
        let stats = |(node, peer): (&NodeId, &Peer)| PeerStats {
            node: *node,
            accepted: peer.accepted,
            streams: peer.busy as u64,
            outgoing: peer.outgoing as u64,
            incoming: peer.incoming as u64,
        };
        self.peers.iter().take(PEERS_MAX).map(stats).collect()
    }
}
