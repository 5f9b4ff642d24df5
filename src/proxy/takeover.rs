//! Hands over from a running proxy to a new one without refusing any client.
//!
//! On request, the old proxy sends its table, the exec root lock and its listening sockets, and
//! keeps accepting. Once the new proxy confirms that it is listening, the old one stops accepting
//! and exits after its last connection. If either dies midway, the other carries on.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use crate::host::os::seqpacket::{Channel, ControlError, Deadline};
use crate::model::protocol::control::parts::{Reassembler, changes};
use crate::model::protocol::control::{
    HANDOVER_SOCKETS_MAX, Hello, Identity, Message, RefusalReason, SocketHandover,
};
use crate::model::protocol::route::{ListenKey, RouteTable};
use crate::proxy::engine::Engine;
use crate::proxy::slab::Key;

/// How long the old proxy blocks while the new one reads the handover.
const HANDING: Duration = Duration::from_secs(2);

/// Maximum draining proxies whose control connections are handed over, so that they can still be
/// shut down.
const PREDECESSORS_MAX: usize = 32;

/// What the old proxy hands over.
#[derive(Debug)]
pub(super) struct Inheritance {
    pub(super) channel: Channel,
    /// Connections to older proxies that are still draining.
    pub(super) predecessors: Vec<Channel>,
    pub(super) lock: OwnedFd,
    pub(super) sockets: BTreeMap<ListenKey, OwnedFd>,
    pub(super) table: RouteTable,
    pub(super) version: u64,
    pub(super) identity: Option<Identity>,
}

/// Requests a handover from the proxy at `path`.
pub(super) fn ask(path: &Path, build: &str, until: Deadline) -> Result<Inheritance, ControlError> {
    let unexpected = |what: &str| ControlError::Unexpected(what.to_owned());
    let channel = Channel::connect(path)?;
    channel.send(&Message::TakeOver(Hello { build: build.to_owned() }), until)?;
    let mut gather = Reassembler::default();
    let mut routes = None;
    let mut lock = None;
    let mut sockets = BTreeMap::new();
    let mut predecessors = Vec::new();
    let mut identity = None;
    loop {
        let received = channel.recv(until)?;
        match received.message {
            Message::Change(change) => {
                let empty = RouteTable::new();
                routes = gather.push(change, 0, &empty).map_err(|e| unexpected(&e.to_string()))?;
            }
            Message::SocketHandover(handed) => {
                let mut descriptors = received.descriptors.into_iter();
                if handed.part == 0 {
                    lock = descriptors.next();
                }
                if descriptors.len() < handed.keys.len() {
                    return Err(unexpected("sockets are missing"));
                }
                sockets.extend(handed.keys.into_iter().zip(descriptors.by_ref()));
                predecessors.extend(descriptors.map(Channel::from));
                if handed.part + 1 == handed.parts {
                    break;
                }
            }
            Message::Identity(told) => identity = Some(told),
            Message::Refused(refused) => return Err(unexpected(&refused.reason.to_string())),
            other => return Err(unexpected(&format!("{other:?}"))),
        }
    }
    let (table, version) = routes.ok_or_else(|| unexpected("the routes are missing"))?;
    let lock = lock.ok_or_else(|| unexpected("the lock is missing"))?;
    Ok(Inheritance { channel, predecessors, lock, sockets, table, version, identity })
}

impl Engine {
    /// In the new proxy: adopts the old one's state.
    pub(super) fn inherit(&mut self, inheritance: Inheritance) -> Channel {
        for (key, socket) in inheritance.sockets {
            if let Some(socket) = self.redirect.adopt(key, socket) {
                self.add_port(key, Some(socket));
            }
        }
        self.control.lock = Some(inheritance.lock);
        self.control.predecessors = inheritance.predecessors;
        for error in self.apply(inheritance.table, inheritance.version).errors {
            log::warn!("{error}");
        }
        if let Some(identity) = inheritance.identity {
            self.identify(identity);
        }
        inheritance.channel
    }

    /// In the old proxy: sends its state and keeps serving. Only one handover may run at a time, or
    /// there would be two successors.
    pub(super) fn hand_over(&mut self, key: Key) {
        let being_taken = self.control.channels.iter().any(|(_, talk)| talk.takes_over);
        if self.draining || self.control.lock.is_none() || being_taken {
            self.refuse(key, RefusalReason::Draining);
            return;
        }
        match self.send_all(key) {
            Ok(()) => {
                if let Some(talk) = self.control.channels.get_mut(key) {
                    talk.takes_over = true;
                }
            }
            Err(e) => {
                log::warn!("handing over: {e}");
                self.control.channels.remove(key);
            }
        }
    }

    fn send_all(&self, key: Key) -> Result<(), ControlError> {
        let Some(talk) = self.control.channels.get(key) else {
            return Err(ControlError::Disconnected);
        };
        let Some(lock) = &self.control.lock else { return Err(ControlError::Disconnected) };
        // Block, because a large table exceeds the socket buffer.
        let until = Deadline::after(HANDING);
        let send = |message: &Message, beside: &[BorrowedFd<'_>]| {
            talk.channel.send_with_fds(message, beside, until)
        };
        let delta = self.table.delta_from(&RouteTable::new());
        for change in changes(true, 0, self.version, delta) {
            send(&Message::Change(change), &[])?;
        }
        if let Some(identity) = self.hop.identity() {
            send(&Message::Identity(identity.clone()), &[])?;
        }
        let open: Vec<(ListenKey, BorrowedFd<'_>)> = self
            .ports
            .iter()
            .filter_map(|(_, port)| Some((port.key, port.socket.as_ref()?.as_fd())))
            .chain(self.redirect.handed().map(|(key, socket)| (key, socket.as_fd())))
            .collect();
        let parts =
            u32::try_from(open.len().div_ceil(HANDOVER_SOCKETS_MAX).max(1)).unwrap_or(u32::MAX);
        let mut chunks = open.chunks(HANDOVER_SOCKETS_MAX);
        for part in 0..parts {
            let chunk = chunks.next().unwrap_or_default();
            let keys = chunk.iter().map(|(key, _)| *key).collect();
            let mut beside: Vec<BorrowedFd<'_>> = Vec::new();
            if part == 0 {
                beside.push(lock.as_fd());
            }
            beside.extend(chunk.iter().map(|(_, fd)| *fd));
            if part + 1 == parts {
                let newest = self.control.predecessors.iter().rev().take(PREDECESSORS_MAX);
                beside.extend(newest.map(AsFd::as_fd));
            }
            send(&Message::SocketHandover(SocketHandover { part, parts, keys }), &beside)?;
        }
        Ok(())
    }

    /// In the old proxy: starts draining once the new one is listening.
    pub(super) fn took_over(&mut self, key: Key) {
        if !self.control.channels.get(key).is_some_and(|talk| talk.takes_over) {
            self.refuse(key, RefusalReason::Malformed);
            return;
        }
        self.answer(key, Message::Exiting);
        (self.control.listener, self.control.path, self.control.lock) = (None, None, None);
        for other in self.control.channels.keys() {
            if other != key {
                self.control.channels.remove(other);
            }
        }
        self.drain();
    }
}
