//! Receives and sends datagrams on a published UDP port. A wildcard socket must respond from the
//! address that the client sent to, which `IP_PKTINFO` provides.

use std::io::{IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::os::fd::RawFd;

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg,
};

use crate::net::socket;

/// The source of a datagram and the local address that it was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Origin {
    pub(super) client: SocketAddr,
    pub(super) local: IpAddr,
    /// Interface index; set only for link-local addresses.
    pub(super) interface: u32,
}

/// Receives one datagram. Returns `None` if its source is unknown.
pub(super) fn receive(
    fd: RawFd,
    buffer: &mut [u8],
    control: &mut [u8],
) -> nix::Result<Option<(usize, Origin)>> {
    let mut iov = [IoSliceMut::new(buffer)];
    let message = recvmsg::<SockaddrStorage>(fd, &mut iov, Some(control), MsgFlags::empty())?;
    let Some(client) = message.address.as_ref().and_then(socket::socket_addr) else {
        return Ok(None);
    };
    let mut origin = Origin { client, local: Ipv6Addr::UNSPECIFIED.into(), interface: 0 };
    for cmsg in message.cmsgs()? {
        match cmsg {
            ControlMessageOwned::Ipv6PacketInfo(info) => {
                let local = Ipv6Addr::from(info.ipi6_addr.s6_addr);
                origin.local = local.into();
                if local.is_unicast_link_local() {
                    origin.interface = info.ipi6_ifindex;
                }
            }
            ControlMessageOwned::Ipv4PacketInfo(info) => {
                origin.local = IpAddr::from(info.ipi_addr.s_addr.to_ne_bytes());
            }
            _ => {}
        }
    }
    Ok(Some((message.bytes, origin)))
}

/// Sends to the client from the address that it used.
pub(super) fn respond(fd: RawFd, datagram: &[u8], origin: Origin) -> nix::Result<usize> {
    let iov = [IoSlice::new(datagram)];
    let client = SockaddrStorage::from(origin.client);
    let flags = MsgFlags::MSG_NOSIGNAL | MsgFlags::MSG_DONTWAIT;
    let send = |cmsgs: &[ControlMessage<'_>]| sendmsg(fd, &iov, cmsgs, flags, Some(&client));
    let sent = match origin.local {
        local if local.is_unspecified() || is_multicast(local) => send(&[]),
        IpAddr::V4(local) => send(&[ControlMessage::Ipv4PacketInfo(&libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr { s_addr: u32::from_ne_bytes(local.octets()) },
            ipi_addr: libc::in_addr { s_addr: 0 },
        })]),
        IpAddr::V6(local) => send(&[ControlMessage::Ipv6PacketInfo(&libc::in6_pktinfo {
            ipi6_addr: libc::in6_addr { s6_addr: local.octets() },
            ipi6_ifindex: origin.interface,
        })]),
    };
    match sent {
        // A subnet broadcast address is not a valid source either, but looks like any other
        // address.
        Err(Errno::EINVAL | Errno::ENETUNREACH) => send(&[]),
        sent => sent,
    }
}

/// Whether `ip` is multicast or broadcast, and so not a valid source address.
fn is_multicast(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_multicast() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_multicast(),
    }
}
