//! The proxy's control socket, which receives routing tables and returns responses and statistics.
//! `model::protocol::control` defines the messages.
//!
//! A malformed message closes the connection and changes nothing. Unread responses are queued up to
//! a limit, after which the connection is closed.

mod takeover;

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::sys::epoll::EpollFlags;
use skep_model::protocol::control::parts::{Reassembler, ReassemblyError};
use skep_model::protocol::control::{Identity, Message, RefusalReason, Refused, Welcome};
use skep_model::protocol::route::RouteTable;
use skep_os::seqpacket::{Channel, ControlError, Deadline, accept_at};

pub(super) use self::takeover::Inherited;
use crate::context::Context;
use crate::poller::{READ_WRITE, Tag};
use crate::slab::{Key, Slab};

/// Enough for the daemon, its restarted instance and inspection tools.
const CONNECTIONS_MAX: usize = 8;

/// Maximum queued responses per connection.
const OUTBOX_MAX: usize = 64;

/// Messages handled before yielding to other events.
pub(super) const MESSAGES_MAX: usize = 64;

/// A request that involves other components.
#[derive(Debug)]
pub(super) enum Command {
    /// A complete table and its version.
    ApplyRoutes(RouteTable, u64),
    SetIdentity(Identity),
    SendStats,
    SendPeers,
    /// Call [`Control::hand_over`].
    HandOver,
    /// Stop accepting, and exit after the last connection.
    Drain,
    Stop,
}

/// The control socket and its connections.
#[derive(Debug)]
pub(super) struct Control {
    /// The socket and its path, which is removed on exit unless another proxy took over.
    listener: Option<(OwnedFd, PathBuf)>,
    /// The lock on the exec root.
    lock: Option<OwnedFd>,
    build: String,
    connections: Slab<Connection>,
    /// Connections to the replaced proxies that are still draining.
    predecessors: Vec<Channel>,
    /// Connections to the replaced proxies that are shutting down. This proxy exits after them, so
    /// that the daemon can still stop them through it.
    awaited: Vec<Channel>,
    /// The connection to the previous proxy, until the takeover is confirmed.
    previous: Option<Channel>,
    refused: u64,
}

#[derive(Debug)]
struct Connection {
    channel: Channel,
    /// The parts of a table received so far.
    table_parts: Reassembler,
    outbox: VecDeque<Message>,
    /// The peer has received the listening sockets.
    is_successor: bool,
}

impl Control {
    pub(super) fn new(build: &str, lock: OwnedFd) -> Self {
        Self {
            listener: None,
            lock: Some(lock),
            build: build.to_owned(),
            connections: Slab::default(),
            predecessors: Vec::new(),
            awaited: Vec::new(),
            previous: None,
            refused: 0,
        }
    }

    /// The number of refused requests and connections.
    pub(super) const fn refused(&self) -> u64 {
        self.refused
    }

    /// Whether a control connection is open. A running daemon always has one.
    pub(super) fn is_connected(&self) -> bool {
        self.connections.len() > 0
    }

    /// Whether another proxy has taken over.
    pub(super) const fn is_replaced(&self) -> bool {
        self.lock.is_none()
    }

    /// Starts accepting on `listener`, which is bound to `path`. After [`Self::take_over`], also
    /// lets the previous proxy drain, waiting until `deadline` for its response.
    pub(super) fn listen(
        &mut self,
        cx: &Context,
        listener: OwnedFd,
        path: &Path,
        deadline: Deadline,
    ) -> nix::Result<()> {
        cx.poller.add(&listener, EpollFlags::EPOLLIN, Tag::ControlListener)?;
        self.listener = Some((listener, path.to_owned()));
        if let Some(previous) = self.previous.take() {
            takeover::confirm(&previous, deadline);
            self.predecessors.push(previous);
        }
        Ok(())
    }

    /// Accepts pending connections.
    pub(super) fn accept(&mut self, cx: &Context) {
        while let Some((listener, _)) = &self.listener {
            let channel = match accept_at(listener.as_fd()) {
                Ok(Some(channel)) => channel,
                Ok(None) => return,
                Err(e) => {
                    log::warn!("control connection: {e}");
                    if matches!(e, ControlError::WrongUser { .. }) {
                        continue;
                    }
                    return;
                }
            };
            if self.connections.len() >= CONNECTIONS_MAX {
                self.refused += 1;
                let busy = Refused { reason: RefusalReason::Busy, version: cx.routes.version() };
                let result = channel.try_send(&Message::Refused(busy), &[]);
                log_err!(debug, result, "control connection");
                continue;
            }
            let (table_parts, outbox) = (Reassembler::default(), VecDeque::new());
            let key = self.connections.insert(Connection {
                channel,
                table_parts,
                outbox,
                is_successor: false,
            });
            if let Some(connection) = self.connections.get(key)
                && cx.poller.add(&connection.channel, READ_WRITE, Tag::Control(key)).is_err()
            {
                self.connections.remove(key);
            }
        }
    }

    /// Sends queued responses and reads the next message, if there is one.
    pub(super) fn receive(&mut self, cx: &Context, key: Key) -> Option<Message> {
        self.flush(key);
        match self.connections.get(key)?.channel.try_recv() {
            Ok(received) => return received.map(|received| received.message),
            Err(ControlError::Message(e)) => {
                log::warn!("control connection: {e}");
                self.refuse(cx, key, RefusalReason::Malformed);
            }
            Err(_) => {}
        }
        self.connections.remove(key);
        None
    }

    /// Requests another event for a connection that yields with messages unread.
    pub(super) fn rearm(&mut self, cx: &Context, key: Key) {
        if let Some(connection) = self.connections.get(key)
            && cx.poller.modify(&connection.channel, READ_WRITE, Tag::Control(key)).is_err()
        {
            self.connections.remove(key);
        }
    }

    /// Handles a message. Returns the work that is left for other components.
    pub(super) fn handle(&mut self, cx: &Context, key: Key, message: Message) -> Option<Command> {
        let version = cx.routes.version();
        match message {
            Message::Hello(_) => {
                let welcome =
                    Welcome { build: self.build.clone(), pid: std::process::id(), version };
                self.respond(key, Message::Welcome(welcome));
            }
            Message::Change(_) if cx.draining => self.refuse(cx, key, RefusalReason::Draining),
            Message::Change(change) => {
                match self.connections.get_mut(key)?.table_parts.push(
                    change,
                    version,
                    cx.routes.table(),
                ) {
                    Ok(complete) => {
                        return complete
                            .map(|(table, version)| Command::ApplyRoutes(table, version));
                    }
                    Err(e) => {
                        log::warn!("routes refused: {e}");
                        let wrong_base = matches!(e, ReassemblyError::Base { .. });
                        self.refuse(
                            cx,
                            key,
                            if wrong_base {
                                RefusalReason::VersionMismatch
                            } else {
                                RefusalReason::Malformed
                            },
                        );
                    }
                }
            }
            Message::Shutdown(shutdown) => {
                self.respond(key, Message::Exiting);
                self.shut_down_predecessors(cx, shutdown);
                return Some(if shutdown.drain { Command::Drain } else { Command::Stop });
            }
            Message::Query => return Some(Command::SendStats),
            Message::Identity(identity) => return Some(Command::SetIdentity(identity)),
            Message::PeersQuery => return Some(Command::SendPeers),
            Message::TakeOver(_) => return Some(Command::HandOver),
            Message::TakeOverDone => return self.on_takeover_confirmed(cx, key),
            Message::Welcome(_)
            | Message::Applied(_)
            | Message::Refused(_)
            | Message::Stats(_)
            | Message::Exiting
            | Message::Peers(_)
            | Message::SocketHandover(_) => {
                self.refuse(cx, key, RefusalReason::Malformed);
                self.connections.remove(key);
            }
        }
        None
    }

    pub(super) fn refuse(&mut self, cx: &Context, key: Key, reason: RefusalReason) {
        self.refused += 1;
        self.respond(key, Message::Refused(Refused { reason, version: cx.routes.version() }));
    }

    /// Sends a response, or queues it if the socket is full.
    pub(super) fn respond(&mut self, key: Key, message: Message) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        connection.outbox.push_back(message);
        self.flush(key);
    }

    /// Sends queued responses. Closes the connection on an error, or if too many remain.
    fn flush(&mut self, key: Key) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        while let Some(message) = connection.outbox.front() {
            match connection.channel.try_send(message, &[]) {
                Ok(true) => drop(connection.outbox.pop_front()),
                Ok(false) if connection.outbox.len() <= OUTBOX_MAX => return,
                Ok(false) | Err(_) => return drop(self.connections.remove(key)),
            }
        }
    }
}

impl Drop for Control {
    fn drop(&mut self) {
        if let Some((_, path)) = &self.listener
            && let Err(e) = std::fs::remove_file(path)
        {
            log::warn!("cannot remove {}: {e}", path.display());
        }
    }
}
