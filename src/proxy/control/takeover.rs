//! Takeover: replaces a running proxy with a new one without refusing any client.
//!
//! On request, the old proxy sends its table, its credentials, the exec root lock and its listening
//! sockets, and keeps accepting. Once the new proxy confirms that it is listening, the old one
//! stops accepting and exits after its last connection. If either dies midway, the other carries
//! on.

use std::collections::BTreeMap;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use nix::sys::epoll::EpollFlags;
use skep_model::protocol::control::parts::{Reassembler, changes};
use skep_model::protocol::control::{
    HANDOVER_SOCKETS_MAX, Hello, Identity, Message, RefusalReason, Shutdown, SocketHandover,
};
use skep_model::protocol::route::{ListenKey, OverlayRoute, RouteTable};
use skep_os::seqpacket::{Channel, ControlError, Deadline};

use super::{Command, Control};
use crate::context::Context;
use crate::poller::Tag;
use crate::slab::Key;

/// How long the old proxy blocks while the new one reads its state.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum draining proxies whose control connections are handed over, so that they can still be
/// shut down.
const PREDECESSORS_MAX: usize = 32;

/// The state from the old proxy that other components need.
#[derive(Debug)]
pub(crate) struct Inherited {
    pub(crate) sockets: BTreeMap<ListenKey, OwnedFd>,
    pub(crate) table: RouteTable,
    pub(crate) version: u64,
    pub(crate) identity: Option<Identity>,
}

impl Control {
    /// In the new proxy: requests the state of the proxy at `path`.
    pub(crate) fn take_over(
        path: &Path,
        build: &str,
        deadline: Deadline,
    ) -> Result<(Self, Inherited), ControlError> {
        let unexpected = |what: &str| ControlError::Unexpected(what.to_owned());
        let channel = Channel::connect(path)?;
        channel.send(&Message::TakeOver(Hello { build: build.to_owned() }), deadline)?;
        let mut table_parts = Reassembler::default();
        let (mut routes, mut lock, mut identity) = (None, None, None);
        let mut sockets = BTreeMap::new();
        let mut predecessors = Vec::new();
        loop {
            let received = channel.recv(deadline)?;
            match received.message {
                Message::Change(change) => {
                    let complete = table_parts.push(change, 0, &RouteTable::new());
                    routes = complete.map_err(|e| unexpected(&e.to_string()))?;
                }
                Message::SocketHandover(handover) => {
                    let mut descriptors = received.descriptors.into_iter();
                    if handover.part == 0 {
                        lock = descriptors.next();
                    }
                    if descriptors.len() < handover.keys.len() {
                        return Err(unexpected("sockets are missing"));
                    }
                    sockets.extend(handover.keys.into_iter().zip(descriptors.by_ref()));
                    predecessors.extend(descriptors.map(Channel::from));
                    if handover.part + 1 == handover.parts {
                        break;
                    }
                }
                Message::Identity(received) => identity = Some(received),
                Message::Refused(refused) => return Err(unexpected(&refused.reason.to_string())),
                other => return Err(unexpected(&format!("{other:?}"))),
            }
        }
        let (table, version) = routes.ok_or_else(|| unexpected("the routes are missing"))?;
        let mut control = Self::new(build, lock.ok_or_else(|| unexpected("the lock is missing"))?);
        (control.predecessors, control.previous) = (predecessors, Some(channel));
        Ok((control, Inherited { sockets, table, version, identity }))
    }

    /// In the old proxy: sends its state and keeps serving. Only one takeover may run at a time, or
    /// there would be two successors.
    pub(crate) fn hand_over(
        &mut self,
        cx: &Context,
        key: Key,
        identity: Option<&Identity>,
        sockets: &[(ListenKey, BorrowedFd<'_>)],
    ) {
        if cx.draining || self.lock.is_none() || self.has_successor() {
            return self.refuse(cx, key, RefusalReason::Draining);
        }
        if let Err(e) = self.send_state(cx, key, identity, sockets) {
            log::warn!("cannot hand over to the new proxy: {e}");
            self.connections.remove(key);
        } else if let Some(connection) = self.connections.get_mut(key) {
            connection.is_successor = true;
        }
    }

    /// Whether a takeover by another proxy is in progress.
    pub(crate) fn has_successor(&self) -> bool {
        self.connections.iter().any(|(_, connection)| connection.is_successor)
    }

    /// Passes a shutdown on to the replaced proxies, and starts to wait for their exit.
    pub(super) fn shut_down_predecessors(&mut self, cx: &Context, shutdown: Shutdown) {
        for channel in std::mem::take(&mut self.predecessors) {
            let result = cx.poller.add(&channel, EpollFlags::EPOLLIN, Tag::Predecessor);
            log_err!(debug, result, "cannot watch a previous proxy");
            self.awaited.push(channel);
        }
        for channel in &self.awaited {
            let result = channel.try_send(&Message::Shutdown(shutdown), &[]);
            log_err!(debug, result, "cannot shut down a previous proxy");
        }
    }

    pub(crate) const fn awaits_predecessors(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Discards the responses of the awaited proxies, and forgets those that have exited.
    pub(crate) fn on_predecessor_event(&mut self, cx: &Context) {
        for channel in self.awaited.extract_if(.., |channel| channel.try_recv().is_err()) {
            cx.poller.remove(channel);
        }
    }

    fn send_state(
        &self,
        cx: &Context,
        key: Key,
        identity: Option<&Identity>,
        sockets: &[(ListenKey, BorrowedFd<'_>)],
    ) -> Result<(), ControlError> {
        let (Some(connection), Some(lock)) = (self.connections.get(key), &self.lock) else {
            return Err(ControlError::Disconnected);
        };
        // Block, because a large table exceeds the socket buffer.
        let deadline = Deadline::after(SEND_TIMEOUT);
        let send = |message: &Message, descriptors: &[BorrowedFd<'_>]| {
            connection.channel.send_with_fds(message, descriptors, deadline)
        };
        let mut delta = cx.routes.table().delta_from(&RouteTable::new());
        // This proxy holds the floating IP until the takeover is confirmed. The daemon then sends the
        // route to the new one.
        delta.overlay_set.retain(|route| !matches!(route, OverlayRoute::FloatingIp(_)));
        for change in changes(true, 0, cx.routes.version(), delta) {
            send(&Message::Change(change), &[])?;
        }
        if let Some(identity) = identity {
            send(&Message::Identity(identity.clone()), &[])?;
        }
        let parts =
            u32::try_from(sockets.len().div_ceil(HANDOVER_SOCKETS_MAX).max(1)).unwrap_or(u32::MAX);
        let mut chunks = sockets.chunks(HANDOVER_SOCKETS_MAX);
        for part in 0..parts {
            let chunk = chunks.next().unwrap_or_default();
            let keys = chunk.iter().map(|(key, _)| *key).collect();
            let mut descriptors: Vec<BorrowedFd<'_>> = Vec::new();
            if part == 0 {
                descriptors.push(lock.as_fd());
            }
            descriptors.extend(chunk.iter().map(|(_, fd)| *fd));
            if part + 1 == parts {
                let newest = self.predecessors.iter().rev().take(PREDECESSORS_MAX);
                descriptors.extend(newest.map(AsFd::as_fd));
            }
            send(&Message::SocketHandover(SocketHandover { part, parts, keys }), &descriptors)?;
        }
        Ok(())
    }

    /// In the old proxy: gives up the control socket and the lock once the new one is listening.
    pub(super) fn on_takeover_confirmed(&mut self, cx: &Context, key: Key) -> Option<Command> {
        if !self.connections.get(key).is_some_and(|connection| connection.is_successor) {
            self.refuse(cx, key, RefusalReason::Malformed);
            return None;
        }
        self.respond(key, Message::Exiting);
        (self.listener, self.lock) = (None, None);
        for other in self.connections.keys() {
            if other != key {
                self.connections.remove(other);
            }
        }
        Some(Command::Drain)
    }
}

/// In the new proxy: notifies the old one that this one is listening. Without a response, the old
/// proxy has exited or will read the message later. Both accept meanwhile, so no client is lost.
pub(super) fn confirm(previous: &Channel, deadline: Deadline) {
    let response =
        previous.send(&Message::TakeOverDone, deadline).and_then(|()| previous.recv(deadline));
    match response.map(|received| received.message) {
        Ok(Message::Exiting) => {}
        Ok(other) => log::warn!("the previous proxy responded with {other:?}"),
        Err(e) => log::warn!("cannot take over from the previous proxy: {e}"),
    }
}
