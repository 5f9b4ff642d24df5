//! Connections to and from outbound-only workers, such as those behind NAT.
//! [`skep_model::protocol::relay`] defines the protocol.
//!
//! An outbound-only worker keeps an *uplink* to each *relay* (manager). When a relay needs a
//! connection to the worker, it requests a *dial-back* over the uplink. The relay uses that
//! connection for its own tunnel, or *splices* it to the connection of the node that asked.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`client`] | connections to a relay: uplinks, dial-backs and CONNECT requests |
//! | [`server`] | the relay: authorizes requests and finds a connection to their target |
//! | [`splice`] | forwards bytes between two sockets |
//! | [`connection`] | TLS and framing of one connection |
//!
//! [`Relay`] never calls the tunnels. It queues events, which [`Relay::next_event`] returns.
//!
//! **Invariant:** a relay only connects to nodes in its routes, and a worker only dials back to a
//! manager. A removed node has no uplink and no splice.

mod client;
mod connection;
mod server;
mod splice;

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use nix::sys::epoll::EpollFlags;
use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::dispatcher::ping_timeout;
use skep_model::protocol::relay::{RelayRefusal, Service, Token};
use skep_model::protocol::route::{OverlayKey, OverlayRoute, RelayRole, RelayRoute};

use self::client::Redial;
use self::connection::Connection;
use self::server::PendingDialBack;
use self::splice::Splices;
use super::credentials::TunnelCredentials;
use super::paths::Path;
use crate::context::Context;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, Slab, earliest};

/// Timeout for connecting to a relay, authenticating and receiving the response. A request takes
/// five round trips, and a lost SYN adds a second.
const SETUP_TIMEOUT_US: u64 = 4_000_000;

/// Maximum uplinks and connections in setup together.
const CONNECTIONS_MAX: usize = 4_096;

/// The shortest interval between two scans for expired timers.
const TIMER_RESOLUTION_US: u64 = 100_000;

/// This node's part in relaying. It holds no memory or timer without a relay route.
#[derive(Debug, Default)]
pub(super) struct Relay {
    connections: Slab<Connection>,
    splices: Splices,
    /// On a relay: the uplink of each worker.
    uplinks: BTreeMap<NodeId, Key>,
    /// On a relay: the dial-backs that it has requested.
    pending: BTreeMap<Token, PendingDialBack>,
    /// On an outbound-only worker: the state of its uplink to each relay.
    redials: BTreeMap<NodeId, Redial>,
    events: VecDeque<RelayEvent>,
    /// When to scan for expired timers.
    timer_at: Option<u64>,
}

/// A result for the tunnels.
#[derive(Debug)]
pub(super) enum RelayEvent {
    /// A connection attempt has ended. The socket, if any, leads to the node's proxy.
    Dialed(NodeId, Path, Option<OwnedFd>),
    /// Another node opens a tunnel to this one on the socket.
    Incoming(OwnedFd),
    /// A new uplink to or from the node is open. Older connections over that route may be dead.
    UplinkOpened(NodeId),
}

/// What a connection is for, and how far it has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    /// Outgoing: this worker's uplink.
    Uplink { relay: NodeId, accepted: bool },
    /// Outgoing: a CONNECT request for a tunnel.
    Request { relay: NodeId, target: NodeId },
    /// Outgoing: a dial-back that is still connecting.
    DialBack { relay: NodeId, token: Token, service: Service },
    /// Outgoing: the relay's connection to a reachable target, for the request on `caller`.
    Target { caller: Key, target: NodeId },
    /// Incoming: the token or the authenticated request has not arrived yet.
    Unauthenticated,
    /// Incoming: a worker's uplink.
    WorkerUplink { worker: NodeId },
    /// Incoming: a CONNECT request that waits for its target.
    Waiting { caller: NodeId },
}

impl Purpose {
    /// The node at the other end.
    const fn node(self) -> Option<NodeId> {
        match self {
            Self::Uplink { relay: node, .. }
            | Self::Request { relay: node, .. }
            | Self::DialBack { relay: node, .. }
            | Self::Target { target: node, .. }
            | Self::WorkerUplink { worker: node }
            | Self::Waiting { caller: node } => Some(node),
            Self::Unauthenticated => None,
        }
    }
}

/// The relay route, which exists while the cluster has an outbound-only worker.
pub(super) fn route(cx: &Context) -> Option<&RelayRoute> {
    match cx.routes.table().overlay(&OverlayKey::Relay(()))? {
        OverlayRoute::Relay(route) => Some(route),
        _ => None,
    }
}

/// The interval of the pings between this node and `peer`, if either is a metered worker.
pub(super) fn metered_interval(cx: &Context, peer: NodeId) -> Option<Span> {
    route(cx)?.metered.ping_interval(peer)
}

/// How long a connection with `peer` may be silent if either end is metered. Otherwise 0.
pub(super) fn metered_timeout_us(cx: &Context, peer: NodeId) -> u64 {
    metered_interval(cx, peer).map_or(0, |interval| ping_timeout(interval).0)
}

/// Whether this node accepts uplinks and requests.
pub(super) fn is_relay(cx: &Context) -> bool {
    !cx.draining && route(cx).is_some_and(|route| route.role == RelayRole::Relay)
}

/// The address of a node's tunnel port.
fn peer_address(cx: &Context, node: NodeId) -> Option<SocketAddr> {
    match cx.routes.table().overlay(&OverlayKey::Peer(node))? {
        OverlayRoute::Peer { address, .. } => Some(*address),
        _ => None,
    }
}

impl Relay {
    pub(super) const fn is_empty(&self) -> bool {
        self.connections.len() == 0 && self.splices.is_empty()
    }

    pub(super) fn next_event(&mut self) -> Option<RelayEvent> {
        self.events.pop_front()
    }

    /// Opens and closes connections after the routes or credentials have changed, or draining has
    /// begun. Only the removal of a node closes a splice.
    pub(super) fn reconcile(&mut self, cx: &Context, credentials: &TunnelCredentials) {
        let removed = &credentials.identity.removed;
        self.splices.close_where(|splice| splice.nodes.iter().any(|node| removed.contains(node)));
        self.update_uplinks(cx, removed);
        for key in self.connections.keys() {
            let Some(purpose) = self.connections.get(key).map(|it| it.purpose) else { continue };
            let is_wanted = match purpose {
                Purpose::Uplink { relay, .. } => self.redials.contains_key(&relay),
                Purpose::WorkerUplink { worker } => {
                    is_relay(cx) && peer_address(cx, worker).is_some()
                }
                Purpose::Request { .. } | Purpose::DialBack { .. } => true,
                Purpose::Target { .. } | Purpose::Unauthenticated | Purpose::Waiting { .. } => {
                    is_relay(cx)
                }
            };
            if !is_wanted || purpose.node().is_some_and(|node| removed.contains(&node)) {
                self.close(cx, key);
            }
        }
        self.fail_dial_backs(cx, |it| !is_relay(cx) || removed.contains(&it.target));
        self.dial_uplinks(cx, credentials);
    }

    /// Closes the uplinks whose certificates the new credentials do not accept.
    pub(super) fn verify_uplinks(&mut self, cx: &Context, credentials: &TunnelCredentials) {
        for key in self.connections.keys() {
            if let Some(connection) = self.connections.get(key)
                && let Purpose::WorkerUplink { .. } | Purpose::Uplink { accepted: true, .. } =
                    connection.purpose
                && connection.peer(credentials).is_none()
            {
                self.close(cx, key);
            }
        }
    }

    /// Handles an event on a connection's socket.
    pub(super) fn on_event(&mut self, cx: &Context, credentials: &TunnelCredentials, key: Key) {
        let Some(purpose) = self.connections.get(key).map(|it| it.purpose) else { return };
        if let Err(err) = self.run(cx, credentials, key) {
            match purpose {
                Purpose::Uplink { relay, accepted: true } => {
                    log::info!("lost the connection to relay {relay}: {err}");
                }
                _ => log::debug!("relay connection with node {:?}: {err}", purpose.node()),
            }
            self.close(cx, key);
        }
    }

    fn run(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        key: Key,
    ) -> std::io::Result<()> {
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        if !connection.is_connected()? {
            return Ok(());
        }
        match connection.purpose {
            Purpose::DialBack { relay, token, service } => {
                return self.finish_dial_back(cx, key, relay, token, service);
            }
            Purpose::Target { caller, target } => {
                if let Some(socket) = self.detach(cx, key) {
                    self.join(cx, caller, target, socket);
                }
                return Ok(());
            }
            Purpose::Unauthenticated if !connection.has_tls() => {
                self.read_prefix(cx, credentials, key)?;
            }
            _ => {}
        }
        let mut budget = connection::READS_MAX;
        while let Some(connection) = self.connections.get_mut(key) {
            let Some(frame) = connection.receive(&mut budget)? else {
                if budget == 0 {
                    // Yield. Epoll reports the socket again if it has more input.
                    cx.poller.modify(&connection.socket, READ_WRITE, Tag::Relay(key))?;
                }
                break;
            };
            match connection.purpose {
                Purpose::Uplink { .. } | Purpose::Request { .. } => {
                    self.on_relay_frame(cx, credentials, key, frame)?;
                }
                _ => self.on_client_frame(cx, credentials, key, frame)?,
            }
        }
        Ok(())
    }

    /// Handles an event on either socket of a splice.
    pub(super) fn on_splice_event(&mut self, cx: &Context, key: Key, events: EpollFlags) {
        self.splices.on_event(cx, key, events);
    }

    /// Registers a connection. Returns `None` at the limit or if epoll fails.
    fn add(&mut self, cx: &Context, connection: Connection) -> Option<Key> {
        if self.connections.len() >= CONNECTIONS_MAX {
            return None;
        }
        self.wake_at(connection.deadline);
        let key = self.connections.insert(connection);
        if cx.poller.add(&self.connections.get(key)?.socket, READ_WRITE, Tag::Relay(key)).is_err() {
            self.connections.remove(key);
            return None;
        }
        Some(key)
    }

    /// Removes a connection whose setup has succeeded, and returns its socket.
    fn detach(&mut self, cx: &Context, key: Key) -> Option<OwnedFd> {
        let connection = self.connections.remove(key)?;
        cx.poller.remove(&connection.socket);
        Some(connection.socket.into())
    }

    /// Closes a connection, and fails or retries what depends on it.
    fn close(&mut self, cx: &Context, key: Key) {
        let Some(connection) = self.connections.remove(key) else { return };
        match connection.purpose {
            Purpose::Uplink { relay, .. } => self.schedule_redial(cx, relay),
            Purpose::Request { relay, target } => {
                self.events.push_back(RelayEvent::Dialed(target, Path::Relayed(relay), None));
            }
            Purpose::Target { caller, .. } => self.refuse(cx, caller, RelayRefusal::Unreachable),
            Purpose::WorkerUplink { worker } => {
                self.uplinks.remove(&worker);
            }
            Purpose::DialBack { .. } | Purpose::Unauthenticated | Purpose::Waiting { .. } => {}
        }
    }

    fn wake_at(&mut self, deadline: u64) {
        self.timer_at = earliest(self.timer_at, Some(deadline));
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        earliest(self.timer_at, self.splices.next_deadline())
    }

    /// Handles timeouts, pings and redials.
    pub(super) fn on_timers(&mut self, cx: &Context, credentials: &TunnelCredentials) {
        if self.splices.next_deadline().is_some_and(|at| at <= cx.now) {
            let uplinks = (self.connections.iter())
                .filter_map(|(_, it)| Some((it.purpose.node()?, it.accepted_at?)));
            self.splices.scan(cx, &uplinks.collect());
        }
        if self.timer_at.take_if(|deadline| *deadline <= cx.now).is_none() {
            return;
        }
        for key in self.connections.keys() {
            let Some(connection) = self.connections.get(key) else { continue };
            if connection.deadline <= cx.now {
                if let Purpose::Uplink { relay, accepted: true } = connection.purpose {
                    log::info!("lost the connection to relay {relay}: it does not respond");
                }
                self.close(cx, key);
            } else {
                self.wake_at(connection.deadline);
                self.ping_if_due(cx, key);
            }
        }
        self.fail_dial_backs(cx, |pending| pending.deadline <= cx.now);
        let pending = self.pending.values().map(|pending| pending.deadline).min();
        self.dial_uplinks(cx, credentials);
        self.timer_at =
            earliest(self.timer_at, pending).map(|at| at.max(cx.now + TIMER_RESOLUTION_US));
    }
}
