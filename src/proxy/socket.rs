//! Non-blocking socket helpers for the proxy.
//!
//! Accepted sockets inherit their listener's options, so a new client costs only the `accept` call.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, accept4, bind, connect,
    getpeername, getsockname, getsockopt, listen, setsockopt, socket, socketpair, sockopt,
};

use crate::logic::allocator::DYNAMIC_PORTS;
use crate::model::protocol::control::PortFault;
use crate::model::protocol::route::ListenKey;
use crate::model::service::Protocol;

/// The kernel's maximum backlog (`net.core.somaxconn`). An explicit number would not work: `nix`
/// rejects values above the C library's constant, which is 128 in musl.
const BACKLOG: Backlog = Backlog::MAXALLOWABLE;

/// Source ports for dialling from a client's address, and the tries per connection. The range lies
/// below the dynamically published and ephemeral ports.
const BORROWED_PORTS: RangeInclusive<u16> = 16_384..=*DYNAMIC_PORTS.start() - 1;
const BORROW_TRIES: usize = 32;

/// TCP keepalive settings.
const KEEPALIVE_IDLE_S: u32 = 60;
const KEEPALIVE_INTERVAL_S: u32 = 15;
const KEEPALIVE_PROBES: u32 = 4;

/// Opens a listener's socket. The wildcard address uses one dual-stack socket, or an IPv4 socket if
/// the kernel lacks IPv6.
pub(super) fn open(key: &ListenKey) -> Result<OwnedFd, PortFault> {
    let opened = match key.ip {
        Some(ip) => open_at(SocketAddr::new(ip, key.port), key.protocol, true),
        None => {
            let all = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), key.port);
            match open_at(all, key.protocol, false) {
                Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
                    let all = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), key.port);
                    open_at(all, key.protocol, true)
                }
                opened => opened,
            }
        }
    };
    opened.map_err(|errno| match errno {
        Errno::EADDRINUSE => PortFault::InUse,
        Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT => PortFault::NoSuchAddress,
        Errno::EACCES | Errno::EPERM => PortFault::Forbidden,
        other => PortFault::Errno(other as i32),
    })
}

/// Opens the tunnel port on all addresses, with `SO_REUSEPORT` because both proxies hold it during
/// a handover.
pub(super) fn open_shared(port: u16) -> nix::Result<OwnedFd> {
    let all = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port);
    match listen_shared(all) {
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
            listen_shared(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port))
        }
        opened => opened,
    }
}

fn listen_shared(addr: SocketAddr) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let fd = socket(family_of(addr), SockType::Stream, flags, None)?;
    if addr.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &false)?;
    }
    setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    setsockopt(&fd, sockopt::ReusePort, &true)?;
    prepare_stream(fd.as_fd())?;
    bind(fd.as_raw_fd(), &SockaddrStorage::from(addr))?;
    listen(&fd, BACKLOG)?;
    Ok(fd)
}

/// The peer address.
pub(super) fn peer(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    socket_addr(&getpeername::<SockaddrStorage>(fd.as_raw_fd()).ok()?)
}

/// The local address.
pub(super) fn own(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    socket_addr(&getsockname::<SockaddrStorage>(fd.as_raw_fd()).ok()?)
}

pub(super) fn socket_addr(storage: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(v4) = storage.as_sockaddr_in() {
        return Some(SocketAddrV4::from(*v4).into());
    }
    storage.as_sockaddr_in6().map(|v6| SocketAddrV6::from(*v6).into())
}

fn open_at(addr: SocketAddr, protocol: Protocol, only: bool) -> nix::Result<OwnedFd> {
    let (kind, family) = match protocol {
        Protocol::Tcp => (SockType::Stream, family_of(addr)),
        Protocol::Udp => (SockType::Datagram, family_of(addr)),
    };
    let fd = socket(family, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    if addr.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &only)?;
    }
    match protocol {
        Protocol::Tcp => {
            // Only allows binding over `TIME_WAIT` sockets. Two listeners still conflict.
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            prepare_stream(fd.as_fd())?;
            keep_alive(fd.as_fd())?;
        }
        Protocol::Udp if addr.is_ipv6() => setsockopt(&fd, sockopt::Ipv6RecvPacketInfo, &true)?,
        Protocol::Udp => setsockopt(&fd, sockopt::Ipv4PacketInfo, &true)?,
    }
    bind(fd.as_raw_fd(), &SockaddrStorage::from(addr))?;
    if protocol == Protocol::Tcp {
        listen(&fd, BACKLOG)?;
    }
    Ok(fd)
}

fn family_of(addr: SocketAddr) -> AddressFamily {
    if addr.is_ipv6() { AddressFamily::Inet6 } else { AddressFamily::Inet }
}

/// Disables Nagle's algorithm, since the sender has already batched its data, and keeps urgent data
/// inline.
fn prepare_stream(fd: BorrowedFd<'_>) -> nix::Result<()> {
    setsockopt(&fd, sockopt::OobInline, &true)?;
    setsockopt(&fd, sockopt::TcpNoDelay, &true)
}

/// Enables TCP keepalive.
pub(super) fn keep_alive(fd: BorrowedFd<'_>) -> nix::Result<()> {
    setsockopt(&fd, sockopt::KeepAlive, &true)?;
    setsockopt(&fd, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S)?;
    setsockopt(&fd, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_S)?;
    setsockopt(&fd, sockopt::TcpKeepCount, &KEEPALIVE_PROBES)
}

/// Accepts one connection.
pub(super) fn accept(listener: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    let raw = accept4(listener.as_raw_fd(), SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC)?;
    // SAFETY: the kernel has just created this descriptor, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(raw) })
}

/// Starts a connection, from `source` if given. The socket becomes writable when the attempt
/// completes.
pub(super) fn dial(addr: SocketAddr, source: Option<Ipv4Addr>) -> nix::Result<OwnedFd> {
    let mut tries = 0;
    loop {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let fd = socket(family_of(addr), SockType::Stream, flags, None)?;
        prepare_stream(fd.as_fd())?;
        if let Some(source) = source {
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            borrow(fd.as_fd(), source)?;
        }
        match connect(fd.as_raw_fd(), &SockaddrStorage::from(addr)) {
            Ok(()) | Err(Errno::EINPROGRESS) => return Ok(fd),
            // A connection from that port to this task already exists.
            Err(Errno::EADDRNOTAVAIL) if source.is_some() && tries < BORROW_TRIES => tries += 1,
            Err(errno) => return Err(errno),
        }
    }
}

/// Whether a dial has succeeded or failed; `None` while it is under way.
pub(super) fn has_answered(fd: BorrowedFd<'_>) -> Option<bool> {
    match getsockopt(&fd, sockopt::SocketError) {
        Ok(0) => getpeername::<SockaddrStorage>(fd.as_raw_fd()).is_ok().then_some(true),
        Ok(_) | Err(_) => Some(false),
    }
}

/// A socket pair that preserves message boundaries and reports when one end closes.
pub(super) fn pair() -> nix::Result<(OwnedFd, OwnedFd)> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags)
}

/// A UDP socket connected to `addr`, from `source` if given.
pub(super) fn dial_datagram(addr: SocketAddr, source: Option<Ipv4Addr>) -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let fd = socket(family_of(addr), SockType::Datagram, flags, None)?;
    if let Some(source) = source {
        borrow(fd.as_fd(), source)?;
    }
    connect(fd.as_raw_fd(), &SockaddrStorage::from(addr))?;
    Ok(fd)
}

/// Binds a socket to a client's address. The port is outside the ephemeral range, because the
/// client may also connect to the same task directly.
fn borrow(fd: BorrowedFd<'_>, address: Ipv4Addr) -> nix::Result<()> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    setsockopt(&fd, sockopt::IpTransparent, &true)?;
    for _ in 0..BORROW_TRIES {
        let count = BORROWED_PORTS.end() - BORROWED_PORTS.start() + 1;
        let port = BORROWED_PORTS.start() + NEXT.fetch_add(1, Ordering::Relaxed) % count;
        let at = SocketAddr::from((address, port));
        match bind(fd.as_raw_fd(), &SockaddrStorage::from(at)) {
            // Another program holds that port on every address.
            Err(Errno::EADDRINUSE) => {}
            done => return done,
        }
    }
    Err(Errno::EADDRNOTAVAIL)
}

/// Closes a connection so that the peer sees a reset.
pub(super) fn reset(fd: OwnedFd) {
    let linger = libc::linger { l_onoff: 1, l_linger: 0 };
    if let Err(errno) = setsockopt(&fd, sockopt::Linger, &linger) {
        log::debug!("a connection is closed instead of reset: {errno}");
    }
}

/// Bytes that the peer has not yet acknowledged.
pub(super) fn unacknowledged(fd: BorrowedFd<'_>) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: TIOCOUTQ writes one int to the address given, which lives through the call.
    let done = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if done == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
}

/// Opens a TPROXY socket, which receives redirected traffic for any destination.
pub(super) fn open_transparent(at: SocketAddrV4, protocol: Protocol) -> nix::Result<OwnedFd> {
    let kind = match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    };
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    let fd = socket(AddressFamily::Inet, kind, flags, None)?;
    setsockopt(&fd, sockopt::IpTransparent, &true)?;
    match protocol {
        Protocol::Tcp => {
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            prepare_stream(fd.as_fd())?;
            keep_alive(fd.as_fd())?;
        }
        Protocol::Udp => setsockopt(&fd, sockopt::Ipv4OrigDstAddr, &true)?,
    }
    bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::V4(at)))?;
    if protocol == Protocol::Tcp {
        listen(&fd, BACKLOG)?;
    }
    Ok(fd)
}
