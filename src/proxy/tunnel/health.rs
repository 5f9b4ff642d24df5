//! The health check of nodes with open streams, and of their tunnels.
//!
//! If such a node sends nothing, the proxy pings it over an idle tunnel. What happens without a
//! response depends on what a reset costs:
//!
//! | Without a response for | The proxy resets |
//! |---|---|
//! | 2 s | datagram streams, which the next datagram reopens; all streams of a removed node |
//! | 6 s | streams whose task has a replacement that accepts connections (`tcp::replaced`) |
//! | 5 minutes | all streams |
//!
//! When the node responds again, the proxy probes each of its tunnels, so that a node that has
//! rebooted resets them at once. A draining proxy has no idle tunnel and relies on TCP keepalive.
//!
//! A tunnel whose OPEN is unacknowledged for 2 to 4 s is dead. A relay acknowledges data that may
//! never arrive, so a relayed tunnel is dead if OPEN has no response for that long.

use std::os::fd::AsFd;

use skep_base::id::{NodeId, TaskId};
use skep_model::protocol::tunnel::ControlFrame;

use super::connection::{State, Tunnel};
use super::pool::OUTGOING_MAX;
use super::{Peer, Tunnels, relay};
use crate::context::Context;
use crate::net::{liveness, socket};
use crate::slab::Key;

/// Interval of the health check. It pings a node that has sent nothing for this long.
pub(super) const HEALTH_INTERVAL_US: u64 = 2_000_000;

/// A shorter outage resets no connection, however quickly a replacement starts.
const LOST_AFTER_US: u64 = 6_000_000;

/// Timeout after which an unresponsive node's streams are reset. The margin is the time that the
/// pool needs to reconnect after an outage.
pub(super) const PEER_TIMEOUT_US: u64 = liveness::OUTAGE_US_MAX + 10_000_000;

/// Whether a node responds.
#[derive(Debug, Default)]
pub(super) struct Health {
    last_received_at: u64,
    /// The first check that found the node quiet, unless it has sent something since.
    quiet_since: Option<u64>,
    /// The last check at which the node was not known to respond.
    responsive_since: u64,
    /// The node has missed a ping, and its tunnels were not probed since.
    needs_probes: bool,
}

impl Health {
    pub(super) const fn on_received(&mut self, now: u64) {
        (self.last_received_at, self.quiet_since) = (now, None);
    }

    /// How long the node has not responded to pings. The outage has lasted at least as long.
    fn unresponsive_us(&self, now: u64) -> u64 {
        self.quiet_since.map_or(0, |since| now - since)
    }

    fn is_lost(&self, now: u64) -> bool {
        self.unresponsive_us(now) >= LOST_AFTER_US
    }
}

impl Tunnels {
    /// Whether the last health check found a node that has been unresponsive for several seconds.
    pub(crate) const fn has_lost_node(&self) -> bool {
        self.has_lost_node
    }

    /// The task of an outgoing stream, if its node has been unresponsive for several seconds.
    pub(crate) fn lost_task(&self, stream: Key, now: u64) -> Option<TaskId> {
        let tunnel = self.tunnels.get(self.tunnel_key(stream)?).filter(|it| it.is_outgoing())?;
        tunnel.task.filter(|_| self.peer_of(tunnel).is_some_and(|peer| peer.health.is_lost(now)))
    }

    fn peer_of(&self, tunnel: &Tunnel) -> Option<&Peer> {
        self.peers.get(&tunnel.node?)
    }

    pub(super) fn check_health(&mut self, cx: &Context) {
        self.has_lost_node = false;
        let busy = self.peers.iter().filter(|(_, peer)| peer.busy > 0);
        for node in busy.map(|(node, _)| *node).collect::<Vec<_>>() {
            self.health_check_at = Some(cx.now + HEALTH_INTERVAL_US);
            self.check_node(cx, node);
        }
        let dead = self.tunnels.iter().filter(|(_, tunnel)| self.is_dead(cx, tunnel));
        for key in dead.map(|(key, _)| key).collect::<Vec<_>>() {
            self.replace(cx, key);
        }
    }

    fn check_node(&mut self, cx: &Context, node: NodeId) {
        let Some(peer) = self.peers.get_mut(&node) else { return };
        let health = &mut peer.health;
        if peer.idle.is_empty() && (cx.draining || peer.outgoing >= OUTGOING_MAX) {
            // A ping needs an idle tunnel and none can be opened.
            (health.quiet_since, health.responsive_since) = (None, cx.now);
            return;
        }
        if health.quiet_since.is_some() {
            (health.responsive_since, health.needs_probes) = (cx.now, true);
            self.has_lost_node |= health.is_lost(cx.now);
            if peer.address.is_none() || health.unresponsive_us(cx.now) >= PEER_TIMEOUT_US {
                log::warn!("node {node} does not respond: resetting its streams");
                return self.close_where(cx, |tunnel| tunnel.node == Some(node));
            }
            // Later datagrams must not wait for the retransmission of earlier ones.
            self.replace_outgoing(cx, |tunnel| {
                tunnel.node == Some(node) && tunnel.stream.is_some() && tunnel.datagrams
            });
            return self.ping(cx, node);
        }
        if std::mem::take(&mut health.needs_probes) {
            let tunnels = self.tunnels.iter().filter(|(_, tunnel)| tunnel.node == Some(node));
            tunnels.for_each(|(_, tunnel)| liveness::probe(tunnel.fd.as_fd()));
        }
        if cx.now - health.last_received_at
            >= peer.metered_interval_us.unwrap_or(HEALTH_INTERVAL_US)
        {
            health.quiet_since = Some(cx.now);
            self.ping(cx, node);
        }
    }

    /// Pings a node. Without an idle tunnel, the handshake of the next one is the response.
    fn ping(&mut self, cx: &Context, node: NodeId) {
        if self.retire_stalled(cx, node) {
            self.fill_pool(cx, node);
        }
        let idle = self.peers.get(&node).and_then(|peer| peer.idle.last());
        if let Some(tunnel) = idle.and_then(|key| self.tunnels.get_mut(*key)) {
            (tunnel.sent_at, tunnel.awaits_ping) = (cx.now, true);
            tunnel.send_frame(ControlFrame::Ping, &mut self.buffers);
        }
    }

    /// Whether an outgoing tunnel is dead, even if its node responds on others.
    fn is_dead(&self, cx: &Context, tunnel: &Tunnel) -> bool {
        let now = cx.now;
        match tunnel.state {
            // This happens, for example, after this node's address has changed.
            State::Opening if tunnel.is_outgoing() => {
                now - tunnel.sent_at > HEALTH_INTERVAL_US
                    && (tunnel.is_relayed() || socket::unacknowledged(tunnel.fd.as_fd()) > 0)
            }
            // NAT can drop the mapping of one tunnel.
            State::Open if tunnel.path.is_some() => self.peer_of(tunnel).is_some_and(|peer| {
                let doubt_us = tunnel.node.map_or(0, |node| relay::metered_timeout_us(cx, node));
                liveness::is_dead(tunnel.fd.as_fd(), now - peer.health.responsive_since, doubt_us)
            }),
            _ => false,
        }
    }
}
