//! The proxy's control socket, which receives routing tables and returns responses and statistics.
//!
//! A malformed message closes the connection and changes nothing. Unread responses are queued up to
//! a limit, after which the connection is closed.

use std::collections::VecDeque;
use std::os::fd::{AsFd, OwnedFd};
use std::path::PathBuf;

use nix::sys::epoll::{EpollEvent, EpollFlags};

use crate::host::os::seqpacket::{Channel, ControlError, accept_at};
use crate::model::protocol::control::parts::{Reassembler, ReassemblyError, stats};
use crate::model::protocol::control::{
    Applied, Message, Peers, RefusalReason, Refused, Shutdown, Welcome,
};
use crate::proxy::engine::Engine;
use crate::proxy::slab::{Key, Slab};
use crate::proxy::tag::Tag;

/// Enough for the daemon, its restarted instance and inspection tools.
const CHANNELS_MAX: usize = 8;

/// Maximum queued responses per connection.
const OUTBOX_MAX: usize = 64;

/// Messages handled before yielding to other events.
const MESSAGES_MAX: usize = 64;

/// State of the control socket.
#[derive(Debug)]
pub(super) struct Control {
    pub(super) listener: Option<OwnedFd>,
    /// The socket path. Removed on exit unless another proxy took over.
    pub(super) path: Option<PathBuf>,
    /// The lock on the exec root.
    pub(super) lock: Option<OwnedFd>,
    pub(super) build: String,
    pub(super) channels: Slab<Talk>,
    /// Connections to the replaced proxies that are still draining.
    pub(super) predecessors: Vec<Channel>,
    refused: u64,
}

/// One control connection.
#[derive(Debug)]
pub(super) struct Talk {
    pub(super) channel: Channel,
    gather: Reassembler,
    outbox: VecDeque<Message>,
    /// The peer has received the listening sockets.
    pub(super) takes_over: bool,
}

impl Control {
    pub(super) const fn new() -> Self {
        Self {
            listener: None,
            path: None,
            lock: None,
            build: String::new(),
            channels: Slab::new(),
            predecessors: Vec::new(),
            refused: 0,
        }
    }

    pub(super) const fn refused(&self) -> u64 {
        self.refused
    }
}

impl Engine {
    /// Accepts pending control connections.
    pub(super) fn control_accept(&mut self) {
        while let Some(listener) = &self.control.listener {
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
            if self.control.channels.len() >= CHANNELS_MAX {
                self.control.refused += 1;
                let busy = Message::Refused(Refused {
                    reason: RefusalReason::Busy,
                    version: self.version,
                });
                if let Err(e) = channel.try_send(&busy, &[]) {
                    log::debug!("control connection: {e}");
                }
                continue;
            }
            let talk = Talk {
                channel,
                gather: Reassembler::default(),
                outbox: VecDeque::new(),
                takes_over: false,
            };
            let key = self.control.channels.insert(talk);
            let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
            let event = EpollEvent::new(flags, Tag::Channel(key).into());
            if let Some(talk) = self.control.channels.get(key)
                && self.epoll.add(&talk.channel, event).is_err()
            {
                self.control.channels.remove(key);
            }
        }
    }

    /// Handles a readable or writable control connection.
    pub(super) fn control_event(&mut self, key: Key) {
        let mut taken = 0;
        loop {
            if !self.flush_outbox(key) {
                return;
            }
            let Some(talk) = self.control.channels.get(key) else { return };
            let received = match talk.channel.try_recv() {
                Ok(Some(received)) => received,
                Ok(None) => return,
                Err(ControlError::Message(bad)) => {
                    log::warn!("control connection: {bad}");
                    self.refuse(key, RefusalReason::Malformed);
                    self.control.channels.remove(key);
                    return;
                }
                Err(_) => {
                    self.control.channels.remove(key);
                    return;
                }
            };
            self.control_message(key, received.message);
            taken += 1;
            if taken >= MESSAGES_MAX
                && let Some(talk) = self.control.channels.get(key)
            {
                // Yield to other events. Rearm, because an edge-triggered event fires only once.
                let flags = EpollFlags::EPOLLIN | EpollFlags::EPOLLOUT | EpollFlags::EPOLLET;
                let mut event = EpollEvent::new(flags, Tag::Channel(key).into());
                if self.epoll.modify(&talk.channel, &mut event).is_err() {
                    self.control.channels.remove(key);
                }
                return;
            }
        }
    }

    fn control_message(&mut self, key: Key, message: Message) {
        match message {
            Message::Hello(_) => {
                let welcome = Welcome {
                    build: self.control.build.clone(),
                    pid: std::process::id(),
                    version: self.version,
                };
                self.answer(key, Message::Welcome(welcome));
            }
            Message::Change(_) if self.draining => self.refuse(key, RefusalReason::Draining),
            Message::Change(change) => {
                let Some(talk) = self.control.channels.get_mut(key) else { return };
                match talk.gather.push(change, self.version, &self.table) {
                    Ok(None) => {}
                    Ok(Some((table, version))) => {
                        let applied = self.apply(table, version);
                        self.answer(key, Message::Applied(applied));
                    }
                    Err(bad) => {
                        log::warn!("routes refused: {bad}");
                        let other = matches!(bad, ReassemblyError::Base { .. });
                        let reason = if other {
                            RefusalReason::VersionMismatch
                        } else {
                            RefusalReason::Malformed
                        };
                        self.refuse(key, reason);
                    }
                }
            }
            Message::Query => {
                for part in stats(self.totals(), &self.route_stats()) {
                    self.answer(key, Message::Stats(part));
                }
            }
            Message::Shutdown(how) => {
                self.answer(key, Message::Exiting);
                self.shut_down(how);
            }
            Message::Identity(identity) => {
                if self.identify(identity) {
                    let (version, errors) = (self.version, Vec::new());
                    self.answer(key, Message::Applied(Applied { version, errors, omitted: 0 }));
                } else {
                    self.refuse(key, RefusalReason::Malformed);
                }
            }
            Message::PeersQuery => {
                let peers = self.hop.stats();
                self.answer(key, Message::Peers(Peers { peers }));
            }
            Message::TakeOver(_) => self.hand_over(key),
            Message::TakeOverDone => self.took_over(key),
            Message::Welcome(_)
            | Message::Applied(_)
            | Message::Refused(_)
            | Message::Stats(_)
            | Message::Exiting
            | Message::Peers(_)
            | Message::SocketHandover(_) => {
                self.refuse(key, RefusalReason::Malformed);
                self.control.channels.remove(key);
            }
        }
    }

    fn shut_down(&mut self, how: Shutdown) {
        for predecessor in &self.control.predecessors {
            if let Err(e) = predecessor.try_send(&Message::Shutdown(how), &[]) {
                log::debug!("the proxy before this one: {e}");
            }
        }
        if how.drain {
            self.drain();
        } else {
            self.over = true;
        }
    }

    pub(super) fn refuse(&mut self, key: Key, reason: RefusalReason) {
        self.control.refused += 1;
        let version = self.version;
        self.answer(key, Message::Refused(Refused { reason, version }));
    }

    /// Sends a response, or queues it if the socket is full.
    pub(super) fn answer(&mut self, key: Key, message: Message) {
        let Some(talk) = self.control.channels.get_mut(key) else { return };
        talk.outbox.push_back(message);
        self.flush_outbox(key);
    }

    /// Returns false if the connection is closed.
    fn flush_outbox(&mut self, key: Key) -> bool {
        let Some(talk) = self.control.channels.get_mut(key) else { return false };
        while let Some(message) = talk.outbox.front() {
            match talk.channel.try_send(message, &[]) {
                Ok(true) => {
                    talk.outbox.pop_front();
                }
                Ok(false) if talk.outbox.len() <= OUTBOX_MAX => return true,
                Ok(false) | Err(_) => {
                    self.control.channels.remove(key);
                    return false;
                }
            }
        }
        true
    }
}
