//! Socket options and checks for connections that cross NAT, where a router may drop a connection's
//! mapping without notifying either end.

use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{setsockopt, sockopt};

/// TCP keepalive settings, short enough for routers that expire idle mappings early.
const KEEPALIVE_IDLE_S: u32 = 15;
const KEEPALIVE_INTERVAL_S: u32 = 3;
const KEEPALIVE_PROBES: u32 = 4;

/// A peer that has acknowledged nothing for this long is dead. A live peer acknowledges at least
/// the keepalive probes.
const ACK_TIMEOUT_MS: u32 = (KEEPALIVE_IDLE_S + KEEPALIVE_INTERVAL_S * KEEPALIVE_PROBES) * 1_000;

/// Maximum bytes that wait in a socket's send buffer before their first transmission.
const UNSENT_BYTES_MAX: libc::c_int = 128 * 1024;

/// Enables keepalive, which holds the NAT mapping of an idle connection and detects its loss.
pub(crate) fn enable_keepalive(fd: BorrowedFd<'_>) {
    let enabled = setsockopt(&fd, sockopt::KeepAlive, &true)
        .and_then(|()| setsockopt(&fd, sockopt::TcpKeepIdle, &KEEPALIVE_IDLE_S))
        .and_then(|()| setsockopt(&fd, sockopt::TcpKeepInterval, &KEEPALIVE_INTERVAL_S))
        .and_then(|()| setsockopt(&fd, sockopt::TcpKeepCount, &KEEPALIVE_PROBES));
    log_err!(debug, enabled, "cannot enable keepalive");
}

/// Limits the unsent data of a socket, so that a slow link applies backpressure in small steps.
pub(crate) fn limit_unsent(fd: BorrowedFd<'_>) {
    let bytes = UNSENT_BYTES_MAX;
    let length = libc::socklen_t::try_from(size_of_val(&bytes)).unwrap_or(0);
    let (level, name) = (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT);
    // SAFETY: the kernel reads `length` bytes from `bytes`, which lives through the call.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const bytes).cast(), length) };
    log_err!(debug, Errno::result(result), "cannot set TCP_NOTSENT_LOWAT");
}

/// Whether the peer has stopped acknowledging data. Keepalive does not run while data is in flight,
/// and `TCP_USER_TIMEOUT` would also close a connection whose reader has merely paused.
pub(crate) fn is_dead(fd: BorrowedFd<'_>) -> bool {
    // SAFETY: `tcp_info` has only integer fields, for which zero is valid.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut length = libc::socklen_t::try_from(size_of_val(&info)).unwrap_or(0);
    let (level, name) = (libc::IPPROTO_TCP, libc::TCP_INFO);
    // SAFETY: the kernel writes at most `length` bytes to `info`. Both live through the call.
    let result = unsafe {
        libc::getsockopt(fd.as_raw_fd(), level, name, (&raw mut info).cast(), &raw mut length)
    };
    result == 0 && info.tcpi_retransmits > 0 && info.tcpi_last_ack_recv > ACK_TIMEOUT_MS
}
