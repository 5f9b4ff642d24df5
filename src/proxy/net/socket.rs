//! Non-blocking socket helpers for the proxy.
//!
//! Accepted sockets inherit their listener's options. The only exception is [`reset_on_close`].

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, SocketAddrV6};
use std::ops::RangeInclusive;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicU16, Ordering};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, Backlog, Shutdown, SockFlag, SockType, SockaddrStorage, accept4, bind, connect,
    getpeername, getsockname, getsockopt, listen, setsockopt, shutdown, socket, socketpair,
    sockopt,
};
use skep_logic::allocator::DYNAMIC_PORTS;
use skep_model::protocol::control::PortFault;
use skep_model::protocol::route::ListenKey;
use skep_model::service::Protocol;

use super::liveness::Keepalive;

pub(super) const FLAGS: SockFlag = SockFlag::SOCK_NONBLOCK.union(SockFlag::SOCK_CLOEXEC);

/// The kernel's maximum backlog (`net.core.somaxconn`). An explicit number would not work: `nix`
/// rejects values above the C library's constant, which is 128 in musl.
const BACKLOG: Backlog = Backlog::MAXALLOWABLE;

/// Source ports for dialling from a client's address, and the tries per connection. The range lies
/// below the dynamically published and ephemeral ports.
const TRANSPARENT_PORTS: RangeInclusive<u16> = 16_384..=*DYNAMIC_PORTS.start() - 1;
const BIND_TRIES_MAX: usize = 32;

/// A dial takes an ephemeral port after finding this many of those ports connected to its task. A
/// load balancer, which is a single client, can use them all.
const DIAL_TRIES_MAX: usize = 8;

/// Buffer size of the sockets that receive bursts of datagrams. Any excess is lost.
const DATAGRAM_BUFFER_BYTES: usize = 1 << 20;

/// Opens a listener's socket. The wildcard address uses one dual-stack socket, or an IPv4 socket if
/// the kernel lacks IPv6.
pub(crate) fn open(key: &ListenKey, floating_ip: Option<IpAddr>) -> Result<OwnedFd, PortFault> {
    let open_at = |addr: SocketAddr, protocol, v6_only| {
        open_at(addr, protocol, v6_only, Some(addr.ip()) == floating_ip)
    };
    let result = match key.ip {
        Some(ip) => open_at(scoped_addr(ip.to_canonical(), key.port), key.protocol, true),
        None => {
            let wildcard = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), key.port);
            match open_at(wildcard, key.protocol, false) {
                Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
                    let wildcard = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), key.port);
                    open_at(wildcard, key.protocol, true)
                }
                result => result,
            }
        }
    };
    result.map_err(|errno| match errno {
        Errno::EADDRINUSE => PortFault::InUse,
        Errno::EADDRNOTAVAIL | Errno::EAFNOSUPPORT => PortFault::NoSuchAddress,
        Errno::EACCES | Errno::EPERM => PortFault::Forbidden,
        other => PortFault::Errno(other as i32),
    })
}

/// A link-local IPv6 address can be bound only together with the index of its interface.
fn scoped_addr(ip: IpAddr, port: u16) -> SocketAddr {
    match ip {
        IpAddr::V6(ip) if ip.is_unicast_link_local() => {
            let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
            let mut addresses = interfaces.filter_map(|it| it.address?.as_sockaddr_in6().copied());
            let scope = addresses.find(|it| it.ip() == ip).map_or(0, |it| it.scope_id());
            SocketAddrV6::new(ip, port, 0, scope).into()
        }
        IpAddr::V4(_) | IpAddr::V6(_) => SocketAddr::new(ip, port),
    }
}

/// Opens the tunnel port on `ip` or else on all addresses, with `SO_REUSEPORT` because both proxies
/// hold it during a takeover.
pub(crate) fn open_shared(ip: Option<IpAddr>, port: u16) -> nix::Result<OwnedFd> {
    if let Some(ip) = ip {
        return listen_shared(scoped_addr(ip, port));
    }
    let wildcard = SocketAddr::new(IpAddr::V6(Ipv6Addr::UNSPECIFIED), port);
    match listen_shared(wildcard) {
        Err(Errno::EAFNOSUPPORT | Errno::EADDRNOTAVAIL) => {
            listen_shared(SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port))
        }
        result => result,
    }
}

fn listen_shared(addr: SocketAddr) -> nix::Result<OwnedFd> {
    let fd = socket(family_of(addr), SockType::Stream, FLAGS, None)?;
    if addr.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &false)?;
    }
    setsockopt(&fd, sockopt::ReuseAddr, &true)?;
    setsockopt(&fd, sockopt::ReusePort, &true)?;
    // The interface may be down for a moment.
    setsockopt(&fd, sockopt::IpFreebind, &true)?;
    prepare_stream(fd.as_fd())?;
    bind(fd.as_raw_fd(), &SockaddrStorage::from(addr))?;
    listen(&fd, BACKLOG)?;
    Ok(fd)
}

/// The peer address.
pub(crate) fn peer_addr(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    socket_addr(&getpeername::<SockaddrStorage>(fd.as_raw_fd()).ok()?)
}

/// The local address.
pub(crate) fn local_addr(fd: BorrowedFd<'_>) -> Option<SocketAddr> {
    socket_addr(&getsockname::<SockaddrStorage>(fd.as_raw_fd()).ok()?)
}

pub(crate) fn socket_addr(storage: &SockaddrStorage) -> Option<SocketAddr> {
    if let Some(v4) = storage.as_sockaddr_in() {
        return Some(SocketAddrV4::from(*v4).into());
    }
    storage.as_sockaddr_in6().map(|v6| SocketAddrV6::from(*v6).into())
}

/// With `free_bind`, the host need not have the address.
fn open_at(
    addr: SocketAddr,
    protocol: Protocol,
    v6_only: bool,
    free_bind: bool,
) -> nix::Result<OwnedFd> {
    let fd = socket(family_of(addr), type_of(protocol), FLAGS, None)?;
    if free_bind {
        setsockopt(&fd, sockopt::IpFreebind, &true)?;
    }
    if addr.is_ipv6() {
        setsockopt(&fd, sockopt::Ipv6V6Only, &v6_only)?;
    }
    match protocol {
        Protocol::Tcp => {
            // Only allows binding over `TIME_WAIT` sockets. Two listeners still conflict.
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            prepare_stream(fd.as_fd())?;
            Keepalive::DEFAULT.enable(fd.as_fd())?;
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

fn type_of(protocol: Protocol) -> SockType {
    match protocol {
        Protocol::Tcp => SockType::Stream,
        Protocol::Udp => SockType::Datagram,
    }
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

/// Makes a listener refuse connections. It stays bound, and without `SO_REUSEADDR` no other socket
/// can bind its port.
pub(crate) fn stop_listening(listener: BorrowedFd<'_>) -> nix::Result<()> {
    setsockopt(&listener, sockopt::ReuseAddr, &false)?;
    shutdown(listener.as_raw_fd(), Shutdown::Read)
}

/// Undoes [`stop_listening`].
pub(crate) fn resume_listening(listener: BorrowedFd<'_>) -> nix::Result<()> {
    setsockopt(&listener, sockopt::ReuseAddr, &true)?;
    listen(&listener, BACKLOG)
}

/// Accepts one connection.
pub(crate) fn accept(listener: BorrowedFd<'_>) -> nix::Result<OwnedFd> {
    accept4(listener, FLAGS)
}

/// Starts a connection, from `source` if given. The socket becomes writable when the attempt
/// completes.
pub(crate) fn dial(addr: SocketAddr, source: Option<Ipv4Addr>) -> nix::Result<OwnedFd> {
    let mut tries = 0;
    loop {
        let fd = socket(family_of(addr), SockType::Stream, FLAGS, None)?;
        prepare_stream(fd.as_fd())?;
        if let Some(source) = source {
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            if tries < DIAL_TRIES_MAX {
                bind_transparent(fd.as_fd(), source)?;
            } else {
                bind_transparent_ephemeral(fd.as_fd(), source)?;
            }
        }
        match connect(fd.as_raw_fd(), &SockaddrStorage::from(addr)) {
            Ok(()) | Err(Errno::EINPROGRESS) => return Ok(fd),
            // A connection from that port to this task already exists.
            Err(Errno::EADDRNOTAVAIL) if source.is_some() && tries < DIAL_TRIES_MAX => tries += 1,
            Err(errno) => return Err(errno),
        }
    }
}

/// Whether a dial has succeeded or failed; `None` while it is in progress.
pub(crate) fn dial_result(fd: BorrowedFd<'_>) -> Option<bool> {
    match getsockopt(&fd, sockopt::SocketError) {
        Ok(0) => getpeername::<SockaddrStorage>(fd.as_raw_fd()).is_ok().then_some(true),
        Ok(_) | Err(_) => Some(false),
    }
}

/// A socket pair that preserves message boundaries and reports when one end closes.
pub(crate) fn pair() -> nix::Result<(OwnedFd, OwnedFd)> {
    socketpair(AddressFamily::Unix, SockType::SeqPacket, None, FLAGS)
}

/// A socket pair between a UDP session and a flow, in that order. The flow's end can buffer all the
/// datagrams that a tunnel delivers before it yields.
pub(crate) fn datagram_pair() -> nix::Result<(OwnedFd, OwnedFd)> {
    let (session_end, flow_end) = pair()?;
    let result = setsockopt(&flow_end, sockopt::SndBufForce, &DATAGRAM_BUFFER_BYTES);
    log_err!(debug, result, "cannot enlarge the buffer of a UDP session");
    Ok((session_end, flow_end))
}

/// Whether the other end of a socket pair is closed. This distinguishes EOF from an empty datagram.
pub(crate) fn is_closed(fd: BorrowedFd<'_>) -> bool {
    let mut fds = [PollFd::new(fd, PollFlags::empty())];
    poll(&mut fds, PollTimeout::ZERO).is_ok()
        && fds[0].revents().is_some_and(|events| events.contains(PollFlags::POLLHUP))
}

/// A UDP socket connected to `addr`, from `source` if given.
pub(crate) fn dial_udp(addr: SocketAddr, source: Option<Ipv4Addr>) -> nix::Result<OwnedFd> {
    let fd = socket(family_of(addr), SockType::Datagram, FLAGS, None)?;
    if let Some(source) = source {
        bind_transparent(fd.as_fd(), source)?;
    }
    connect(fd.as_raw_fd(), &SockaddrStorage::from(addr))?;
    Ok(fd)
}

/// Binds a socket to a client's address. The port is outside the ephemeral range, because the
/// client may also connect to the same task directly.
fn bind_transparent(fd: BorrowedFd<'_>, address: Ipv4Addr) -> nix::Result<()> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    setsockopt(&fd, sockopt::IpTransparent, &true)?;
    for _ in 0..BIND_TRIES_MAX {
        let count = TRANSPARENT_PORTS.end() - TRANSPARENT_PORTS.start() + 1;
        let port = TRANSPARENT_PORTS.start() + NEXT.fetch_add(1, Ordering::Relaxed) % count;
        let addr = SocketAddr::from((address, port));
        match bind(fd.as_raw_fd(), &SockaddrStorage::from(addr)) {
            // Another program holds that port on every address.
            Err(Errno::EADDRINUSE) => {}
            result => return result,
        }
    }
    Err(Errno::EADDRNOTAVAIL)
}

/// Binds a socket to a client's address, and lets `connect` choose the port.
fn bind_transparent_ephemeral(fd: BorrowedFd<'_>, address: Ipv4Addr) -> nix::Result<()> {
    setsockopt(&fd, sockopt::IpTransparent, &true)?;
    setsockopt(&fd, sockopt::IpBindAddressNoPort, &true)?;
    bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::from((address, 0))))
}

/// Closes a connection so that the peer sees a reset.
pub(crate) fn reset(fd: OwnedFd) {
    reset_on_close(fd.as_fd());
}

/// Sets a zero linger time, so that the peer sees a reset when the socket closes. The kernel also
/// applies that setting when the proxy is killed.
///
/// Accepted sockets must not inherit this setting from their listener. A rollback hands the listener
/// to a proxy that never clears the setting, and that proxy would reset every connection.
pub(crate) fn reset_on_close(fd: BorrowedFd<'_>) {
    let result = setsockopt(&fd, sockopt::Linger, &libc::linger { l_onoff: 1, l_linger: 0 });
    log_err!(debug, result, "cannot set SO_LINGER to reset a connection");
}

/// Undoes [`reset_on_close`]. The kernel then delivers the queued data after the socket has closed.
pub(crate) fn flush_on_close(fd: BorrowedFd<'_>) {
    let result = setsockopt(&fd, sockopt::Linger, &libc::linger { l_onoff: 0, l_linger: 0 });
    log_err!(debug, result, "cannot clear SO_LINGER to close a connection in order");
}

/// Bytes that the peer has not yet acknowledged.
pub(crate) fn unacknowledged(fd: BorrowedFd<'_>) -> usize {
    let mut bytes: libc::c_int = 0;
    // SAFETY: TIOCOUTQ writes one int to the address given, which lives through the call.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 { usize::try_from(bytes).unwrap_or(0) } else { 0 }
}

/// Opens a TPROXY socket, which receives redirected traffic for any destination.
pub(crate) fn open_transparent(addr: SocketAddrV4, protocol: Protocol) -> nix::Result<OwnedFd> {
    let fd = socket(AddressFamily::Inet, type_of(protocol), FLAGS, None)?;
    setsockopt(&fd, sockopt::IpTransparent, &true)?;
    match protocol {
        Protocol::Tcp => {
            setsockopt(&fd, sockopt::ReuseAddr, &true)?;
            prepare_stream(fd.as_fd())?;
            Keepalive::DEFAULT.enable(fd.as_fd())?;
        }
        Protocol::Udp => {
            setsockopt(&fd, sockopt::Ipv4OrigDstAddr, &true)?;
            setsockopt(&fd, sockopt::RcvBufForce, &DATAGRAM_BUFFER_BYTES)?;
        }
    }
    bind(fd.as_raw_fd(), &SockaddrStorage::from(SocketAddr::V4(addr)))?;
    if protocol == Protocol::Tcp {
        listen(&fd, BACKLOG)?;
    }
    Ok(fd)
}
