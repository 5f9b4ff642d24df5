//! Chooses the path of new tunnels when this node or its peer is outbound-only. Between two
//! reachable nodes there are no candidates, and tunnels always go to the peer's address.
//!
//! While no path is known to work, the pool tries all candidates at once, so a dead one delays no
//! client. It then uses the first path that completes a handshake, and switches if a shorter one
//! completes later. A failure on the chosen path starts a new race. Open streams keep their tunnel.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use nix::sys::epoll::EpollFlags;
use skep_base::id::NodeId;
use skep_model::protocol::relay::Service;
use skep_model::protocol::route::{RelayRole, RelayRoute};
use skep_model::protocol::tunnel::PORT;

use super::Tunnels;
use super::connection::{State, Tunnel};
use super::relay::{self, RelayEvent};
use super::tls::Tls;
use crate::context::Context;
use crate::net::socket;
use crate::slab::Key;

/// Maximum concurrent connection attempts on the chosen path. Each takes up to seven round trips.
const ATTEMPTS_MAX: usize = 32;

/// Minimum interval between attempts on paths that are shorter than the chosen one.
const PROBE_INTERVAL_US: u64 = 30_000_000;

/// Age after which a relayed tunnel is not reused, so that a draining relay can exit.
const RELAYED_AGE_US_MAX: u64 = 300_000_000;

/// How a tunnel reaches its peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Path {
    Direct(SocketAddr),
    /// This node is a relay, and asks the peer to connect to it.
    DialBack,
    /// Through this relay.
    Relayed(NodeId),
}

impl Path {
    /// Lower is better.
    const fn cost(self) -> u8 {
        match self {
            Self::Direct(_) => 0,
            Self::DialBack => 1,
            Self::Relayed(_) => 2,
        }
    }
}

/// The paths to one peer.
#[derive(Debug, Default)]
pub(super) struct Paths {
    candidates: Vec<Path>,
    /// The best candidate that is known to work.
    chosen: Option<Path>,
    /// The path of each connection attempt in progress.
    attempts: Vec<Path>,
    /// When shorter paths may be tried again.
    probe_at: u64,
}

impl Paths {
    /// Whether this node or the peer is outbound-only.
    pub(super) const fn crosses_nat(&self) -> bool {
        !self.candidates.is_empty()
    }

    /// Derives the candidates for `node`, whose tunnel port is at `address`.
    pub(super) fn update(
        &mut self,
        route: Option<&RelayRoute>,
        node: NodeId,
        address: Option<SocketAddr>,
    ) {
        self.candidates = Vec::new();
        if let (Some(route), Some(address)) = (route, address) {
            if let Some(peer) = route.outbound_only.iter().find(|peer| peer.node == node) {
                self.candidates.extend(peer.lan_address.map(|ip| Path::Direct((ip, PORT).into())));
                self.candidates.extend((route.role == RelayRole::Relay).then_some(Path::DialBack));
                self.add_relays(route, node);
            } else if matches!(route.role, RelayRole::OutboundOnly { .. }) {
                self.candidates.push(Path::Direct(address));
                self.add_relays(route, node);
            }
        }
        self.chosen = self.chosen.filter(|path| self.candidates.contains(path));
    }

    fn add_relays(&mut self, route: &RelayRoute, node: NodeId) {
        let relays = route.relays.iter().filter(|relay| **relay != node);
        self.candidates.extend(relays.map(|relay| Path::Relayed(*relay)));
    }

    /// The attempts to start when the pool lacks `missing` tunnels. If those in progress are
    /// `stalled`, each path in use gets another one.
    fn plan(&mut self, missing: usize, stalled: bool, now: u64) -> Vec<Path> {
        let attempts = if stalled { &[] } else { self.attempts.as_slice() };
        let untried = self.candidates.iter().copied().filter(|path| !attempts.contains(path));
        let Some(chosen) = self.chosen else {
            self.probe_at = now + PROBE_INTERVAL_US;
            return untried.filter(|_| missing > 0).collect();
        };
        let started = self.attempts.iter().filter(|path| **path == chosen).count();
        let count = missing.min(ATTEMPTS_MAX).saturating_sub(started);
        let mut plan = vec![chosen; count.max(usize::from(stalled && missing > 0))];
        if self.probe_at <= now {
            self.probe_at = now + PROBE_INTERVAL_US;
            plan.extend(untried.filter(|path| path.cost() < chosen.cost()));
        }
        plan
    }

    fn end_attempt(&mut self, path: Path) {
        if let Some(index) = self.attempts.iter().position(|attempt| *attempt == path) {
            self.attempts.swap_remove(index);
        }
    }

    /// Records a completed handshake. Returns true if `path` becomes the chosen one.
    pub(super) fn on_connected(&mut self, path: Path) -> bool {
        self.end_attempt(path);
        let is_better = self.chosen.is_none_or(|chosen| path.cost() < chosen.cost())
            && self.candidates.contains(&path);
        if is_better {
            self.chosen = Some(path);
        }
        is_better
    }

    /// Makes the next attempt a race between all candidates.
    pub(super) const fn reset(&mut self) {
        self.chosen = None;
    }

    /// Whether a tunnel may carry another stream.
    pub(super) fn may_reuse(&self, tunnel: &Tunnel, now: u64) -> bool {
        let is_old = tunnel.is_relayed() && now - tunnel.verified_at > RELAYED_AGE_US_MAX;
        !is_old && self.chosen.is_none_or(|chosen| tunnel.path == Some(chosen))
    }
}

impl Tunnels {
    /// Starts the connection attempts for `missing` tunnels to a peer that has candidates.
    pub(super) fn dial_paths(&mut self, cx: &Context, node: NodeId, missing: usize, stalled: bool) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let (plan, mut failed) = (peer.paths.plan(missing, stalled, cx.now), Vec::new());
        if !plan.is_empty() {
            peer.dialed_at = cx.now;
        }
        // Count all attempts first, so that an early failure does not look like the last one.
        peer.paths.attempts.extend(&plan);
        peer.connecting += plan.len();
        peer.outgoing += plan.len();
        for path in plan {
            let started = match path {
                Path::Direct(address) => socket::dial(address, None)
                    .is_ok_and(|socket| self.start_outgoing(cx, node, path, socket)),
                Path::DialBack => {
                    self.relay.request_dial_back(cx, None, node, Service::Tunnel).is_ok()
                }
                Path::Relayed(relay) => self
                    .credentials
                    .as_ref()
                    .is_some_and(|credentials| self.relay.request(cx, credentials, relay, node)),
            };
            if !started {
                failed.push(path);
            }
        }
        for path in failed {
            self.abandon_attempt(cx, node, path);
        }
    }

    /// Starts the TLS handshake of a counted attempt. Returns false if the attempt has no tunnel.
    fn start_outgoing(&mut self, cx: &Context, node: NodeId, path: Path, socket: OwnedFd) -> bool {
        let Some(credentials) = &self.credentials else { return false };
        let Ok(tls) = Tls::client(Arc::clone(&credentials.client), node) else { return false };
        let mut tunnel = Tunnel::new(socket, tls, Some(node), State::Connecting);
        tunnel.path = Some(path);
        self.buffers.allocate();
        self.add_tunnel(cx, tunnel);
        true
    }

    /// Handles the failure of an attempt that has no tunnel.
    fn abandon_attempt(&mut self, cx: &Context, node: NodeId, path: Path) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.connecting -= 1;
            peer.outgoing -= 1;
        }
        self.on_path_failed(cx, node, path);
    }

    /// Handles a failed attempt. Waiting streams only fail once all candidates have.
    pub(super) fn on_path_failed(&mut self, cx: &Context, node: NodeId, path: Path) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        peer.paths.end_attempt(path);
        if peer.paths.chosen.take_if(|chosen| *chosen == path).is_some() {
            self.fill_pool(cx, node);
        } else if peer.paths.chosen.is_some() {
            return;
        }
        self.on_connect_failed(cx, node);
    }

    /// Handles an event on a connection of the relay protocol.
    pub(crate) fn on_relay_event(&mut self, cx: &Context, key: Key) {
        if let Some(credentials) = &self.credentials {
            self.relay.on_event(cx, credentials, key);
        }
        self.handle_relay_events(cx);
    }

    pub(crate) fn on_splice_event(&mut self, cx: &Context, key: Key, events: EpollFlags) {
        self.relay.on_splice_event(cx, key, events);
    }

    /// Updates the candidates and the relay's connections from the routes.
    pub(super) fn reconcile_relay(&mut self, cx: &Context) {
        let mut newly_metered = Vec::new();
        for (node, peer) in &mut self.peers {
            peer.paths.update(relay::route(cx), *node, peer.address);
            let interval = relay::metered_interval(cx, *node).map(|it| it.0);
            if interval.is_some() && peer.metered_interval_us.is_none() {
                newly_metered.push(*node);
            }
            peer.metered_interval_us = interval;
        }
        // A spare tunnel has no idle timeout.
        newly_metered.into_iter().for_each(|node| self.close_idle(cx, node));
        if let Some(credentials) = &self.credentials {
            self.relay.reconcile(cx, credentials);
        }
        self.handle_relay_events(cx);
    }

    pub(super) fn handle_relay_events(&mut self, cx: &Context) {
        while let Some(event) = self.relay.next_event() {
            match event {
                RelayEvent::Dialed(node, path, socket) => {
                    if !socket.is_some_and(|socket| self.start_outgoing(cx, node, path, socket)) {
                        self.abandon_attempt(cx, node, path);
                    }
                }
                RelayEvent::Incoming(socket) => {
                    self.buffers.allocate();
                    self.start_incoming(cx, socket, false);
                }
                RelayEvent::UplinkOpened(node) => self.on_uplink_opened(cx, node),
            }
        }
    }

    /// Replaces the idle tunnels to and through `other`, which a new NAT mapping has broken if it
    /// broke the previous uplink.
    fn on_uplink_opened(&mut self, cx: &Context, other: NodeId) {
        for node in self.peers.keys().copied().collect::<Vec<_>>() {
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            let is_affected = node == other || peer.paths.chosen == Some(Path::Relayed(other));
            if is_affected && peer.paths.crosses_nat() {
                self.close_idle(cx, node);
                self.fill_pool(cx, node);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use skep_model::protocol::route::OutboundOnlyPeer;

    use super::*;

    const RELAY: NodeId = NodeId::new(1);
    const PEER: NodeId = NodeId::new(2);

    fn lan_peer() -> (Paths, Path) {
        let lan_address = Some([192, 168, 1, 2].into());
        let outbound_only = vec![OutboundOnlyPeer { node: PEER, lan_address }];
        let route = RelayRoute {
            role: RelayRole::Reachable,
            relays: vec![RELAY],
            outbound_only,
            metered: Default::default(),
        };
        let mut paths = Paths::default();
        paths.update(Some(&route), PEER, Some(([203, 0, 113, 1], PORT).into()));
        (paths, Path::Direct(([192, 168, 1, 2], PORT).into()))
    }

    #[test]
    fn dead_direct_path_delays_no_attempt_and_is_probed_later() {
        let ((mut paths, direct), relayed) = (lan_peer(), Path::Relayed(RELAY));
        paths.attempts = paths.plan(50, false, 0);
        assert_eq!(paths.attempts, [direct, relayed]);
        assert_eq!(paths.plan(50, false, 0), []);
        assert_eq!(paths.plan(50, true, 0), [direct, relayed]);
        assert!(paths.on_connected(relayed));
        assert_eq!(paths.plan(50, false, 1), [relayed; ATTEMPTS_MAX]);
        paths.end_attempt(direct);
        assert_eq!(paths.plan(1, false, PROBE_INTERVAL_US - 1), [relayed]);
        assert_eq!(paths.plan(1, false, PROBE_INTERVAL_US), [relayed, direct]);
        assert!(paths.on_connected(direct) && !paths.on_connected(relayed));
        assert_eq!(paths.plan(1, false, 3 * PROBE_INTERVAL_US), [direct]);
    }
}
