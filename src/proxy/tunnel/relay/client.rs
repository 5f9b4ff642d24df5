//! Connections to a relay: the uplinks and dial-backs of an outbound-only worker, and the CONNECT
//! requests of any node.

use std::io::{self, Write};

use skep_base::id::NodeId;
use skep_model::node::Role;
use skep_model::protocol::relay::{DIAL_BACK_PREFIX, Frame, Service, TARGET_TIMEOUT_US, Token};
use skep_model::protocol::route::RelayRole;

use super::connection::Connection;
use super::{
    Purpose, Relay, RelayEvent, SETUP_TIMEOUT_US, metered_interval, metered_timeout_us,
    peer_address, route,
};
use crate::context::Context;
use crate::net::socket;
use crate::slab::Key;
use crate::tunnel::credentials::TunnelCredentials;
use crate::tunnel::paths::Path;

/// Interval of the pings that keep an uplink's NAT mapping alive, unless the worker is metered.
const PING_INTERVAL_US: u64 = 2_000_000;

/// A worker redials an uplink on which it has received nothing for this long.
const UPLINK_TIMEOUT_US: u64 = 5_000_000;

/// Exponential backoff for redialling an uplink.
const BACKOFF_US_MIN: u64 = 100_000;
const BACKOFF_US_MAX: u64 = 1_000_000;

/// When to dial the uplink to one relay.
#[derive(Debug)]
pub(super) struct Redial {
    /// `None` while the uplink is open or connecting.
    at: Option<u64>,
    backoff_us: u64,
}

impl Relay {
    /// Updates the set of relays to which this node keeps an uplink.
    pub(super) fn update_uplinks(&mut self, cx: &Context, removed: &[NodeId]) {
        let route = route(cx)
            .filter(|route| !cx.draining && matches!(route.role, RelayRole::OutboundOnly { .. }));
        let relays = route.map_or(&[][..], |route| &route.relays);
        self.redials.retain(|relay, _| relays.contains(relay) && !removed.contains(relay));
        for relay in relays.iter().filter(|relay| !removed.contains(relay)) {
            let redial = Redial { at: Some(cx.now), backoff_us: BACKOFF_US_MIN };
            self.redials.entry(*relay).or_insert(redial);
        }
    }

    /// Dials the uplinks whose backoff has expired.
    pub(super) fn dial_uplinks(&mut self, cx: &Context, credentials: &TunnelCredentials) {
        for relay in self.redials.keys().copied().collect::<Vec<_>>() {
            let Some(redial) = self.redials.get_mut(&relay) else { continue };
            if redial.at.take_if(|at| *at <= cx.now).is_some() {
                let purpose = Purpose::Uplink { relay, accepted: false };
                if self.dial_relay(cx, credentials, purpose, Frame::Uplink).is_none() {
                    self.schedule_redial(cx, relay);
                }
            } else if let Some(at) = redial.at {
                self.wake_at(at);
            }
        }
    }

    pub(super) fn schedule_redial(&mut self, cx: &Context, relay: NodeId) {
        let Some(redial) = self.redials.get_mut(&relay) else { return };
        let at = *redial.at.insert(cx.now + redial.backoff_us);
        redial.backoff_us = (redial.backoff_us * 2).min(BACKOFF_US_MAX);
        self.wake_at(at);
    }

    /// Asks `relay` for a connection to the proxy of `target`. If this returns true,
    /// [`RelayEvent::Dialed`] reports the result.
    pub(in crate::tunnel) fn request(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        relay: NodeId,
        target: NodeId,
    ) -> bool {
        let request = Frame::Connect(target, Service::Tunnel);
        self.dial_relay(cx, credentials, Purpose::Request { relay, target }, request).is_some()
    }

    fn dial_relay(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        purpose: Purpose,
        request: Frame,
    ) -> Option<Key> {
        let relay = purpose.node()?;
        let socket = socket::dial(peer_address(cx, relay)?, None).ok()?;
        let mut connection = Connection::new(socket, purpose, cx.now + SETUP_TIMEOUT_US);
        connection.start_client(credentials, relay, request).ok()?;
        self.add(cx, connection)
    }

    /// Handles a frame from a relay.
    pub(super) fn on_relay_frame(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        key: Key,
        frame: Frame,
    ) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        if let Purpose::Uplink { relay, accepted: true } = connection.purpose {
            connection.deadline = cx.now + UPLINK_TIMEOUT_US.max(metered_timeout_us(cx, relay));
            if let Frame::DialBack(token, service) = frame {
                self.dial_back(cx, relay, token, service);
            } else if let Some(redial) = self.redials.get_mut(&relay) {
                // The uplink has lasted until the response to a ping.
                redial.backoff_us = BACKOFF_US_MIN;
            }
            return Ok(());
        }
        let peer = connection.peer(credentials).map(|peer| peer.identity);
        let manager = peer.filter(|peer| peer.role == Role::Manager).map(|peer| peer.node);
        if manager != connection.purpose.node() {
            return Err(io::Error::other("the peer is not the expected manager"));
        }
        match (connection.purpose, frame) {
            (Purpose::Uplink { relay, .. }, Frame::Accepted) => {
                log::info!("connected to relay {relay}");
                connection.purpose = Purpose::Uplink { relay, accepted: true };
                connection.accepted_at = Some(cx.now);
                connection.deadline = cx.now + UPLINK_TIMEOUT_US.max(metered_timeout_us(cx, relay));
                connection.ping_at = Some(cx.now + PING_INTERVAL_US);
                self.wake_at(cx.now + PING_INTERVAL_US);
                self.events.push_back(RelayEvent::UplinkOpened(relay));
            }
            (Purpose::Request { relay, target }, Frame::Accepted) => {
                let socket = self.detach(cx, key);
                self.events.push_back(RelayEvent::Dialed(target, Path::Relayed(relay), socket));
            }
            (_, Frame::Refused(reason)) => {
                return Err(io::Error::other(format!("the relay refused: {reason}")));
            }
            _ => return Err(io::Error::other("unexpected response")),
        }
        Ok(())
    }

    pub(super) fn ping_if_due(&mut self, cx: &Context, key: Key) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        let Some(mut at) = connection.ping_at else { return };
        if at <= cx.now {
            let metered = connection.purpose.node().and_then(|relay| metered_interval(cx, relay));
            at = *connection.ping_at.insert(cx.now + metered.map_or(PING_INTERVAL_US, |it| it.0));
            if connection.send(Frame::Ping).is_err() {
                return self.close(cx, key);
            }
        }
        self.wake_at(at);
    }

    /// Starts a dial-back. If that fails, the relay's request times out.
    fn dial_back(&mut self, cx: &Context, relay: NodeId, token: Token, service: Service) {
        if let Some(Ok(socket)) = peer_address(cx, relay).map(|at| socket::dial(at, None)) {
            let purpose = Purpose::DialBack { relay, token, service };
            self.add(cx, Connection::new(socket, purpose, cx.now + TARGET_TIMEOUT_US));
        }
    }

    /// Sends the token on a connected dial-back, and passes the socket to the requested service.
    pub(super) fn finish_dial_back(
        &mut self,
        cx: &Context,
        key: Key,
        relay: NodeId,
        token: Token,
        service: Service,
    ) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        connection.socket.write_all(&[&[DIAL_BACK_PREFIX][..], &token].concat())?;
        let Some(socket) = self.detach(cx, key) else { return Ok(()) };
        match (service, route(cx).map(|route| route.role)) {
            (Service::Tunnel, _) => self.events.push_back(RelayEvent::Incoming(socket)),
            (Service::Rpc, Some(RelayRole::OutboundOnly { rpc_address })) => {
                self.splices.add(cx, [socket, socket::dial(rpc_address, None)?], [relay; 2]);
            }
            (Service::Rpc, _) => {}
        }
        Ok(())
    }
}
