//! Sends raw IP packets to local tasks, so that responses come from the address that the task used.

use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsRawFd, OwnedFd};

use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockProtocol, SockType, SockaddrIn, sendto, setsockopt, socket,
    sockopt,
};

use super::packet;
use super::socket::FLAGS;

/// The raw sockets. Packets are dropped until they are open, and on any error.
#[derive(Debug, Default)]
pub(crate) struct Injector {
    to_tasks: Option<OwnedFd>,
    /// Reinjects packets into this host.
    to_host: Option<OwnedFd>,
    /// The IP identification for fragmented packets.
    packet_id: u16,
}

impl Injector {
    /// `mark` is the packet mark that routes reinjected packets to the proxy.
    pub(crate) fn open(&mut self, mark: u32) -> nix::Result<()> {
        let raw = || socket(AddressFamily::Inet, SockType::Raw, FLAGS, SockProtocol::Raw);
        let to_host = raw()?;
        setsockopt(&to_host, sockopt::Mark, &mark)?;
        self.to_host = Some(to_host);
        self.to_tasks = Some(raw()?);
        Ok(())
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.to_tasks.is_some()
    }

    /// A placeholder descriptor for a client that is not accepted yet.
    pub(crate) fn placeholder(&self) -> Option<OwnedFd> {
        self.to_tasks.as_ref()?.try_clone().ok()
    }

    /// Reinjects a held SYN, so that the proxy accepts the connection.
    pub(crate) fn release_syn(&self, packet: &[u8]) {
        let (Some(syn), Some(rebuilt), Some(socket)) =
            (packet::parse_syn(packet), packet::rebuild_syn(packet), &self.to_host)
        else {
            return;
        };
        let to = SockaddrIn::from(syn.to);
        let result = sendto(socket.as_raw_fd(), &rebuilt, &to, MsgFlags::MSG_DONTWAIT);
        log_err!(debug, result, "cannot reinject a SYN to {to}");
    }

    /// Responds to a SYN with a reset.
    pub(crate) fn reset_syn(&mut self, packet: &[u8]) {
        if let (Some(syn), Some(reset)) = (packet::parse_syn(packet), packet::reset_for_syn(packet))
        {
            self.send(*syn.from.ip(), &reset);
        }
    }

    /// Sends a datagram from any source address.
    pub(crate) fn send_udp(&mut self, from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) {
        self.send(*to.ip(), &packet::udp(from, to, data));
    }

    /// Responds to a datagram from `from` to `to` with ICMP port unreachable.
    pub(crate) fn reject_udp(&mut self, from: SocketAddrV4, to: SocketAddrV4) {
        self.send(*from.ip(), &packet::port_unreachable(from, to));
    }

    /// Sends an IP packet, in fragments if necessary.
    pub(crate) fn send(&mut self, to: Ipv4Addr, packet: &[u8]) {
        let Some(fd) = self.to_tasks.as_ref().map(AsRawFd::as_raw_fd) else { return };
        let to = SockaddrIn::from(SocketAddrV4::new(to, 0));
        let send = |packet: &[u8]| sendto(fd, packet, &to, MsgFlags::MSG_DONTWAIT).map(drop);
        let mut sent = send(packet);
        if sent == Err(Errno::EMSGSIZE) {
            self.packet_id = self.packet_id.wrapping_add(1);
            sent = packet::fragments(packet, self.packet_id).iter().try_for_each(|part| send(part));
        }
        log_err!(debug, sent, "cannot send a packet to {to}");
    }
}
