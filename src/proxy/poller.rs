//! Wraps epoll. Each socket is registered with a [`Tag`] that identifies its owner.

use std::os::fd::AsFd;

use nix::sys::epoll::{Epoll, EpollCreateFlags, EpollEvent, EpollFlags, EpollTimeout};

use crate::slab::Key;

/// Edge-triggered interest in reading and writing.
pub(super) const READ_WRITE: EpollFlags =
    EpollFlags::EPOLLIN.union(EpollFlags::EPOLLOUT).union(EpollFlags::EPOLLET);

/// The events that report a failed or fully closed socket.
pub(super) const FAILED: EpollFlags = EpollFlags::EPOLLHUP.union(EpollFlags::EPOLLERR);

#[derive(Debug)]
pub(super) struct Poller(Epoll);

impl Poller {
    pub(super) fn new() -> nix::Result<Self> {
        Epoll::new(EpollCreateFlags::EPOLL_CLOEXEC).map(Self)
    }

    pub(super) fn add(&self, fd: impl AsFd, flags: EpollFlags, tag: Tag) -> nix::Result<()> {
        self.0.add(fd, EpollEvent::new(flags, tag.into()))
    }

    /// Changes the flags. This also rearms an edge-triggered socket that is still ready.
    pub(super) fn modify(&self, fd: impl AsFd, flags: EpollFlags, tag: Tag) -> nix::Result<()> {
        self.0.modify(fd, &mut EpollEvent::new(flags, tag.into()))
    }

    /// Required before closing a listener: epoll keeps reporting a socket that another process also
    /// holds.
    pub(super) fn remove(&self, fd: impl AsFd) {
        log_err!(debug, self.0.delete(fd), "cannot remove a listener from epoll");
    }

    pub(super) fn wait(
        &self,
        events: &mut [EpollEvent],
        timeout: impl Into<EpollTimeout>,
    ) -> nix::Result<usize> {
        self.0.wait(events, timeout)
    }
}

/// Identifies one of the sockets that receive redirected task traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RedirectSocket {
    Tcp,
    Udp,
    /// The netfilter log group for datagrams of flows without a response yet, and for ICMP.
    DatagramLog,
    /// The netfilter log group for TCP SYNs.
    SynLog,
}

impl RedirectSocket {
    pub(super) const ALL: [Self; 4] = [Self::Tcp, Self::Udp, Self::DatagramLog, Self::SynLog];
}

/// The socket that an event belongs to, packed into epoll's 64 bits of user data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tag {
    /// The listener of a published port.
    Port(Key),
    /// The client socket of a flow.
    Client(Key),
    /// The socket from a flow to its task.
    Server(Key),
    /// The socket from a UDP session to its task.
    Session(Key),
    ControlListener,
    /// A control connection.
    Control(Key),
    /// The control connection to any replaced proxy.
    Predecessor,
    /// The ARP socket of the floating IP.
    FloatingIp,
    /// A socket for redirected task traffic.
    Redirect(RedirectSocket),
    /// A task's DNS connection over TCP.
    DnsConnection(Key),
    /// An upstream DNS query.
    DnsUpstream(Key),
    Tunnel(Key),
    TunnelListener,
    /// An uplink, or a connection of the relay protocol during its setup.
    Relay(Key),
    /// Either socket of a relayed connection.
    Splice(Key),
}

const SHIFT: u32 = 60;
const INDEX_MAX: u32 = (1 << 28) - 1;

impl From<Tag> for u64 {
    fn from(tag: Tag) -> Self {
        let none = Key { index: 0, generation: 0 };
        let (kind, key) = match tag {
            Tag::Port(key) => (0, key),
            Tag::Client(key) => (1, key),
            Tag::Server(key) => (2, key),
            Tag::Session(key) => (3, key),
            Tag::ControlListener => (4, none),
            Tag::Control(key) => (5, key),
            Tag::FloatingIp => (11, none),
            Tag::Predecessor => (12, none),
            Tag::Tunnel(key) => (6, key),
            Tag::TunnelListener => (7, none),
            Tag::Relay(key) => (14, key),
            Tag::Splice(key) => (15, key),
            Tag::Redirect(socket) => (8, Key { index: socket as u32, generation: 0 }),
            Tag::DnsConnection(key) => (9, key),
            Tag::DnsUpstream(key) => (10, key),
        };
        kind << SHIFT | Self::from(key.index & INDEX_MAX) << 32 | Self::from(key.generation)
    }
}

impl From<u64> for Tag {
    #[allow(clippy::cast_possible_truncation, reason = "splits the value into 32-bit halves")]
    fn from(data: u64) -> Self {
        let key = Key { index: (data >> 32) as u32 & INDEX_MAX, generation: data as u32 };
        match data >> SHIFT {
            0 => Self::Port(key),
            1 => Self::Client(key),
            2 => Self::Server(key),
            3 => Self::Session(key),
            4 => Self::ControlListener,
            5 => Self::Control(key),
            11 => Self::FloatingIp,
            12 => Self::Predecessor,
            6 => Self::Tunnel(key),
            7 => Self::TunnelListener,
            14 => Self::Relay(key),
            15 => Self::Splice(key),
            8 => {
                Self::Redirect(RedirectSocket::ALL[key.index as usize % RedirectSocket::ALL.len()])
            }
            9 => Self::DnsConnection(key),
            _ => Self::DnsUpstream(key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_round_trip() {
        let key = Key { index: INDEX_MAX, generation: u32::MAX };
        let tags = [
            Tag::Port(key),
            Tag::Client(key),
            Tag::Server(key),
            Tag::Session(key),
            Tag::ControlListener,
            Tag::Control(key),
            Tag::FloatingIp,
            Tag::Tunnel(key),
            Tag::TunnelListener,
            Tag::Relay(key),
            Tag::Splice(key),
            Tag::DnsConnection(key),
            Tag::DnsUpstream(key),
        ];
        for tag in tags.into_iter().chain(RedirectSocket::ALL.map(Tag::Redirect)) {
            assert_eq!(Tag::from(u64::from(tag)), tag);
        }
    }
}
