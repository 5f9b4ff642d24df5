//! Netlink notifications of address and route changes on the host, such as DHCP or a cable being
//! plugged in.
//!
//! The caller re-reads the current addresses. Renewals of the floating IP are not reported.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};

use async_io::Async;
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, socket,
};

use super::floating_ip::is_floating_notification;

/// `RTMGRP_IPV4_IFADDR | RTMGRP_IPV4_ROUTE | RTMGRP_IPV6_IFADDR | RTMGRP_IPV6_ROUTE`. Routes are
/// included because they can appear long after their address.
const GROUPS: u32 = 0x10 | 0x40 | 0x100 | 0x400;

/// `RTMGRP_LINK`.
const LINK_GROUP: u32 = 0x1;

/// A subscription to these changes in the namespace of the thread that opened it.
#[derive(Debug)]
pub struct AddressEvents {
    socket: Async<OwnedFd>,
}

impl AddressEvents {
    /// Subscribes to changes.
    pub fn open() -> io::Result<Self> {
        Ok(Self { socket: Async::new(subscribe(GROUPS)?)? })
    }

    /// Also subscribes to changes of interfaces, such as their MTU.
    pub fn open_with_links() -> io::Result<Self> {
        Ok(Self { socket: Async::new(subscribe(GROUPS | LINK_GROUP)?)? })
    }

    /// Waits until something has changed.
    pub async fn changed(&self) -> io::Result<()> {
        loop {
            self.socket.readable().await?;
            if drain(self.socket.get_ref(), MsgFlags::MSG_DONTWAIT)? {
                return Ok(());
            }
        }
    }
}

/// A blocking subscription to changes of routes, addresses and interfaces.
pub(crate) struct RouteEvents(OwnedFd);

impl RouteEvents {
    pub(crate) fn open() -> io::Result<Self> {
        subscribe(GROUPS | LINK_GROUP).map(Self)
    }

    /// Waits for a notification.
    pub(crate) fn wait(&self) -> io::Result<()> {
        drain(&self.0, MsgFlags::empty()).map(drop)
    }
}

fn subscribe(groups: u32) -> io::Result<OwnedFd> {
    let (flags, protocol) = (SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute);
    let socket = socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(0, groups))?;
    Ok(socket)
}

/// Reads all notifications, the first one with `flags`, and returns whether one is a change. Long
/// messages are truncated.
fn drain(socket: &OwnedFd, mut flags: MsgFlags) -> io::Result<bool> {
    let (mut buffer, mut changed) = ([0; 4096], false);
    loop {
        match recv(socket.as_raw_fd(), &mut buffer, flags) {
            Ok(length) => changed |= !is_floating_notification(&buffer[..length]),
            // The kernel dropped messages.
            Err(Errno::ENOBUFS) => changed = true,
            Err(Errno::EINTR) => {}
            Err(Errno::EAGAIN) => return Ok(changed),
            Err(errno) => return Err(errno.into()),
        }
        flags = MsgFlags::MSG_DONTWAIT;
    }
}
