//! Accepts tunnels, and tracks them during their TCP and TLS handshakes.
//!
//! Unauthenticated peers must not block other handshakes. Outgoing handshakes therefore have their
//! own queue, and at [`INCOMING_HANDSHAKES_MAX`] a new incoming handshake evicts the oldest.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;

use nix::errno::Errno;
use nix::sys::epoll::EpollFlags;
use nix::sys::socket::{MsgFlags, recv};
use skep_model::protocol::relay::{DIAL_BACK_PREFIX, REQUEST_PREFIX};

use super::connection::{State, Tunnel};
use super::pool::OUTGOING_MAX;
use super::tls::Tls;
use super::{Tunnels, relay};
use crate::context::Context;
use crate::net::liveness::Keepalive;
use crate::net::socket;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, Slab, TimerQueue, earliest};

/// Timeout for the TCP and TLS handshakes together.
const HANDSHAKE_TIMEOUT_US: u64 = 3_000_000;

/// Maximum incoming handshakes in progress.
pub(super) const INCOMING_HANDSHAKES_MAX: usize = 512;

/// Maximum tunnels from one node. Further ones are closed.
pub(super) const INCOMING_MAX: usize = OUTGOING_MAX + 128;

/// Connections accepted before yielding to other events.
const ACCEPT_BATCH_MAX: usize = 16;

/// The timeouts of the handshakes in progress.
#[derive(Debug, Default)]
pub(super) struct Handshakes {
    outgoing: TimerQueue,
    incoming: TimerQueue,
    pub(super) incoming_count: usize,
}

impl Handshakes {
    pub(super) fn next_deadline(&self, tunnels: &mut Slab<Tunnel>) -> Option<u64> {
        earliest(self.outgoing.next_deadline(tunnels), self.incoming.next_deadline(tunnels))
    }

    fn start(&mut self, tunnels: &mut Slab<Tunnel>, key: Key, now: u64) {
        let Some(tunnel) = tunnels.get(key) else { return };
        if tunnel.is_outgoing() {
            self.outgoing.push(tunnels, key, now + HANDSHAKE_TIMEOUT_US);
        } else {
            self.incoming.push(tunnels, key, now + HANDSHAKE_TIMEOUT_US);
            self.incoming_count += 1;
        }
    }

    /// Cancels a tunnel's handshake timeout. Must be called exactly once for each tunnel, when its
    /// handshake succeeds or fails.
    pub(super) fn finish(&mut self, tunnels: &mut Slab<Tunnel>, key: Key) {
        let Some(tunnel) = tunnels.get(key) else { return };
        if tunnel.is_outgoing() {
            self.outgoing.remove(tunnels, key);
        } else {
            self.incoming.remove(tunnels, key);
            self.incoming_count -= 1;
        }
    }

    /// Pops a timed-out tunnel. The caller must still close it.
    pub(super) fn pop_expired(&mut self, tunnels: &mut Slab<Tunnel>, now: u64) -> Option<Key> {
        self.outgoing.pop_expired(tunnels, now).or_else(|| self.incoming.pop_expired(tunnels, now))
    }
}

impl Tunnels {
    /// Accepts connections from other proxies.
    pub(crate) fn accept(&mut self, cx: &mut Context) {
        for _ in 0..ACCEPT_BATCH_MAX {
            let Some(listener) = &self.listener else { return };
            let socket = match socket::accept(listener.as_fd()) {
                Ok(socket) => socket,
                Err(errno) if cx.admission.should_retry_accept(errno, cx.now) => continue,
                Err(_) => return,
            };
            self.start_incoming(cx, socket, relay::is_relay(cx));
        }
    }

    /// Starts the handshake of an incoming tunnel. If `undetermined`, the peer may speak the relay
    /// protocol instead.
    pub(super) fn start_incoming(&mut self, cx: &Context, socket: OwnedFd, undetermined: bool) {
        let Some(credentials) = &self.credentials else { return };
        let Ok(tls) = Tls::server(Arc::clone(&credentials.server)) else { return };
        if self.handshakes.incoming_count >= INCOMING_HANDSHAKES_MAX
            && let Some((oldest, _)) = self.handshakes.incoming.first(&mut self.tunnels)
        {
            self.close_tunnel(cx, oldest);
        }
        let mut tunnel = Tunnel::new(socket, tls, None, State::Handshaking);
        tunnel.undetermined = undetermined;
        self.add_tunnel(cx, tunnel);
    }

    /// Peeks at the first byte of an incoming connection, and passes the connection to the relay or
    /// continues its handshake.
    pub(super) fn detect_protocol(&mut self, cx: &mut Context, key: Key) {
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        let mut first = [0];
        if recv(tunnel.fd.as_raw_fd(), &mut first, MsgFlags::MSG_PEEK) == Err(Errno::EAGAIN) {
            return;
        }
        if !matches!(first, [REQUEST_PREFIX | DIAL_BACK_PREFIX]) {
            tunnel.undetermined = false;
            return self.run(cx, key, 0);
        }
        self.handshakes.finish(&mut self.tunnels, key);
        if let Some(tunnel) = self.tunnels.remove(key) {
            cx.poller.remove(&tunnel.fd);
            self.relay.accept(cx, tunnel.fd);
        }
    }

    /// Adds a new tunnel and registers it with epoll. On failure, closes it and returns false.
    pub(super) fn add_tunnel(&mut self, cx: &Context, tunnel: Tunnel) -> bool {
        let key = self.tunnels.insert(tunnel);
        self.handshakes.start(&mut self.tunnels, key, cx.now);
        let Some(tunnel) = self.tunnels.get(key) else { return false };
        let added =
            cx.poller.add(&tunnel.fd, READ_WRITE | EpollFlags::EPOLLRDHUP, Tag::Tunnel(key));
        if added.is_err() {
            self.close_tunnel(cx, key);
        }
        added.is_ok()
    }

    /// Completes a handshake: checks that the peer is the expected node and still a cluster member.
    pub(super) fn finish_handshake(&mut self, cx: &Context, key: Key) {
        let Some(tunnel) = self.tunnels.get_mut(key) else { return };
        let is_outgoing = tunnel.is_outgoing();
        let node =
            self.credentials.as_ref().and_then(|credentials| credentials.authenticate(&tunnel.tls));
        let Some(node) = node.filter(|node| tunnel.node.is_none_or(|expected| expected == *node))
        else {
            // Log incoming failures at debug level: any host can cause them repeatedly, and could
            // otherwise flood the limited log.
            let level = if is_outgoing { log::Level::Warn } else { log::Level::Debug };
            log::log!(level, "tunnel: the peer is not a cluster member, or not the expected node");
            return self.close_tunnel(cx, key);
        };
        let peer = self.peers.entry(node).or_default();
        if !is_outgoing && peer.incoming >= INCOMING_MAX {
            log::debug!("node {node} has too many tunnels to this node");
            return self.close_tunnel(cx, key);
        }
        peer.health.on_received(cx.now);
        (tunnel.node, tunnel.verified_at, tunnel.state) = (Some(node), cx.now, State::Idle);
        let path = tunnel.path;
        let keepalive = if peer.paths.crosses_nat() { Keepalive::NAT } else { Keepalive::DEFAULT };
        log_err!(debug, keepalive.enable(tunnel.fd.as_fd()), "cannot enable keepalive on a tunnel");
        self.handshakes.finish(&mut self.tunnels, key);
        if is_outgoing {
            peer.connecting -= 1;
            peer.reconnect_at = None;
            let has_new_path = path.is_some_and(|path| peer.paths.on_connected(path));
            let superseded = if has_new_path { peer.idle.clone() } else { Vec::new() };
            self.add_to_pool(cx, key);
            for idle in superseded {
                if self.tunnels.get(idle).is_some_and(|it| it.stream.is_none() && it.path != path) {
                    self.replace(cx, idle);
                }
            }
            // The pool limits concurrent connection attempts, and this one has finished, so start
            // the next.
            self.fill_pool(cx, node);
        } else {
            peer.incoming += 1;
        }
    }
}
