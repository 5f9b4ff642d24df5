//! The relay: accepts uplinks, authorizes CONNECT requests and finds a connection to their target.
//!
//! Any node in the relay's routes, and the relay's own daemon, may connect to any node in those
//! routes. The target authenticates the caller itself.

use std::io::{self, ErrorKind, Read};
use std::os::fd::OwnedFd;

use skep_base::id::NodeId;
use skep_model::address::RPC_PORT;
use skep_model::protocol::relay::{
    DIAL_BACK_PREFIX, Frame, REQUEST_PREFIX, RelayRefusal, Service, TARGET_TIMEOUT_US, Token,
};

use super::connection::{Connection, unless_blocked};
use super::splice::Splices;
use super::{
    CONNECTIONS_MAX, Purpose, Relay, RelayEvent, SETUP_TIMEOUT_US, metered_timeout_us,
    peer_address, route,
};
use crate::context::Context;
use crate::net::socket;
use crate::slab::Key;
use crate::tunnel::credentials::TunnelCredentials;
use crate::tunnel::paths::Path;

/// A relay closes an uplink on which it has received nothing for this long.
const UPLINK_TIMEOUT_US: u64 = 10_000_000;

/// Maximum unauthenticated connections. A further one evicts the oldest.
const UNAUTHENTICATED_MAX: usize = 512;

/// Maximum dial-backs that are requested and have not arrived.
const PENDING_MAX: usize = CONNECTIONS_MAX / 4;

/// A requested dial-back.
#[derive(Debug)]
pub(super) struct PendingDialBack {
    pub(super) target: NodeId,
    service: Service,
    /// The connection with the CONNECT request; `None` for a tunnel of the relay itself.
    caller: Option<Key>,
    pub(super) deadline: u64,
}

impl Relay {
    /// Takes over a connection to the tunnel port that starts with a prefix of the relay protocol.
    pub(in crate::tunnel) fn accept(&mut self, cx: &Context, socket: OwnedFd) {
        if self.connections.len() >= UNAUTHENTICATED_MAX {
            let unauthenticated =
                || self.connections.iter().filter(|(_, it)| it.purpose == Purpose::Unauthenticated);
            if unauthenticated().count() >= UNAUTHENTICATED_MAX
                && let Some((oldest, _)) = unauthenticated().min_by_key(|(_, it)| it.deadline)
            {
                self.close(cx, oldest);
            }
        }
        self.add(cx, Connection::new(socket, Purpose::Unauthenticated, cx.now + SETUP_TIMEOUT_US));
    }

    /// Reads the plaintext start of a connection: starts TLS, or completes a dial-back.
    pub(super) fn read_prefix(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        key: Key,
    ) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        let mut start = [0; 1 + size_of::<Token>()];
        let Some(bytes) = unless_blocked(connection.socket.peek(&mut start))? else {
            return Ok(());
        };
        match start {
            [REQUEST_PREFIX, ..] => {
                connection.socket.read_exact(&mut [0])?;
                connection.start_server(credentials)
            }
            [DIAL_BACK_PREFIX, ..] if bytes < start.len() => Ok(()),
            [DIAL_BACK_PREFIX, token @ ..] => {
                connection.socket.read_exact(&mut start)?;
                let pending = self.pending.remove(&token);
                let pending = pending.ok_or_else(|| io::Error::other("unknown token"))?;
                let socket = self.detach(cx, key);
                self.end_dial_back(cx, &pending, socket);
                Ok(())
            }
            _ => Err(ErrorKind::InvalidData.into()),
        }
    }

    /// Handles a frame from a worker or a caller.
    pub(super) fn on_client_frame(
        &mut self,
        cx: &Context,
        credentials: &TunnelCredentials,
        key: Key,
        frame: Frame,
    ) -> io::Result<()> {
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        match connection.purpose {
            Purpose::Unauthenticated => {}
            Purpose::WorkerUplink { worker } => {
                connection.deadline =
                    cx.now + UPLINK_TIMEOUT_US.max(metered_timeout_us(cx, worker));
                return if frame == Frame::Ping { connection.send(frame) } else { Ok(()) };
            }
            _ => return Err(io::Error::other("unexpected frame before the response")),
        }
        let peer = connection.peer(credentials);
        let caller = peer.ok_or_else(|| io::Error::other("not a cluster member"))?.identity.node;
        // The timeout of the target's connection expires first, and sends a refusal.
        connection.deadline = cx.now + TARGET_TIMEOUT_US + SETUP_TIMEOUT_US;
        connection.purpose = Purpose::Waiting { caller };
        let is_known = peer_address(cx, caller).is_some();
        let started = match frame {
            Frame::Uplink if is_known => return self.accept_uplink(cx, key, caller),
            Frame::Connect(target, service) if is_known || caller == credentials.node() => {
                self.connect(cx, key, target, service)
            }
            Frame::Uplink | Frame::Connect(..) => Err(RelayRefusal::UnknownCaller),
            _ => Err(RelayRefusal::Unsupported),
        };
        if let Err(reason) = started {
            self.refuse(cx, key, reason);
        }
        Ok(())
    }

    /// Replaces the worker's uplink, and repeats the requests that the old one may have lost.
    fn accept_uplink(&mut self, cx: &Context, key: Key, worker: NodeId) -> io::Result<()> {
        if let Some(old) = self.uplinks.get(&worker) {
            self.close(cx, *old);
        }
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        connection.purpose = Purpose::WorkerUplink { worker };
        connection.accepted_at = Some(cx.now);
        connection.deadline = cx.now + UPLINK_TIMEOUT_US;
        self.uplinks.insert(worker, key);
        connection.send(Frame::Accepted)?;
        for (token, pending) in self.pending.iter().filter(|(_, it)| it.target == worker) {
            connection.send(Frame::DialBack(*token, pending.service))?;
        }
        self.events.push_back(RelayEvent::UplinkOpened(worker));
        Ok(())
    }

    /// Starts to get a connection to `target` for the request on `caller`.
    fn connect(
        &mut self,
        cx: &Context,
        caller: Key,
        target: NodeId,
        service: Service,
    ) -> Result<(), RelayRefusal> {
        let mut address = peer_address(cx, target).ok_or(RelayRefusal::UnknownTarget)?;
        if self.splices.len() >= Splices::limit(cx) {
            return Err(RelayRefusal::Full);
        }
        let is_outbound_only =
            route(cx).is_some_and(|route| route.outbound_only.iter().any(|it| it.node == target));
        if is_outbound_only || self.uplinks.contains_key(&target) {
            return self.request_dial_back(cx, Some(caller), target, service);
        }
        if service == Service::Rpc {
            address.set_port(RPC_PORT);
        }
        let socket = socket::dial(address, None).ok().ok_or(RelayRefusal::Unreachable)?;
        let purpose = Purpose::Target { caller, target };
        let added = self.add(cx, Connection::new(socket, purpose, cx.now + TARGET_TIMEOUT_US));
        added.map(drop).ok_or(RelayRefusal::Full)
    }

    /// Asks a worker to dial back. Without a `caller`, [`RelayEvent::Dialed`] reports the result.
    pub(in crate::tunnel) fn request_dial_back(
        &mut self,
        cx: &Context,
        caller: Option<Key>,
        target: NodeId,
        service: Service,
    ) -> Result<(), RelayRefusal> {
        let uplink = *self.uplinks.get(&target).ok_or(RelayRefusal::NoUplink)?;
        let mut token = Token::default();
        if self.pending.len() >= PENDING_MAX || getrandom::fill(&mut token).is_err() {
            return Err(RelayRefusal::Full);
        }
        let connection = self.connections.get_mut(uplink).ok_or(RelayRefusal::NoUplink)?;
        if connection.send(Frame::DialBack(token, service)).is_err() {
            self.close(cx, uplink);
            return Err(RelayRefusal::NoUplink);
        }
        let deadline = cx.now + TARGET_TIMEOUT_US;
        self.pending.insert(token, PendingDialBack { target, service, caller, deadline });
        self.wake_at(deadline);
        Ok(())
    }

    pub(super) fn fail_dial_backs(
        &mut self,
        cx: &Context,
        matches: impl Fn(&PendingDialBack) -> bool,
    ) {
        let failed = self.pending.iter().filter(|(_, pending)| matches(pending));
        for token in failed.map(|(token, _)| *token).collect::<Vec<_>>() {
            if let Some(pending) = self.pending.remove(&token) {
                self.end_dial_back(cx, &pending, None);
            }
        }
    }

    /// Delivers the result of a dial-back: its socket, or `None` if it failed.
    fn end_dial_back(&mut self, cx: &Context, pending: &PendingDialBack, socket: Option<OwnedFd>) {
        match (pending.caller, socket) {
            (Some(caller), Some(socket)) => self.join(cx, caller, pending.target, socket),
            (Some(caller), None) => self.refuse(cx, caller, RelayRefusal::Unreachable),
            (None, socket) => {
                self.events.push_back(RelayEvent::Dialed(pending.target, Path::DialBack, socket));
            }
        }
    }

    /// Accepts the request on `key`, and splices its connection to the target's `socket`.
    pub(super) fn join(&mut self, cx: &Context, key: Key, target: NodeId, socket: OwnedFd) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        let Purpose::Waiting { caller } = connection.purpose else { return };
        if connection.send(Frame::Accepted).is_err() || !connection.is_flushed() {
            return self.close(cx, key);
        }
        if let Some(caller_socket) = self.detach(cx, key) {
            self.splices.add(cx, [caller_socket, socket], [caller, target]);
        }
    }

    /// Refuses the request on `key` and closes its connection.
    pub(super) fn refuse(&mut self, cx: &Context, key: Key, reason: RelayRefusal) {
        if let Some(connection) = self.connections.get_mut(key)
            && let Err(err) = connection.send(Frame::Refused(reason))
        {
            log::debug!("cannot send the refusal of a relay request: {err}");
        }
        self.close(cx, key);
    }
}
