//! Socket options for connections that may cross a slow link.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use nix::errno::Errno;
use nix::libc;

/// Maximum bytes that wait in a socket's send buffer before their first transmission.
const UNSENT_BYTES_MAX: libc::c_int = 128 * 1024;

/// Limits the unsent data of a socket, so that a slow link applies backpressure in small steps.
pub fn limit_unsent(fd: BorrowedFd<'_>) {
    let bytes = UNSENT_BYTES_MAX;
    let length = libc::socklen_t::try_from(size_of_val(&bytes)).unwrap_or(0);
    let (level, name) = (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT);
    // SAFETY: the kernel reads `length` bytes from `bytes`, which lives through the call.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, (&raw const bytes).cast(), length) };
    log_err!(debug, Errno::result(result), "cannot set TCP_NOTSENT_LOWAT");
}

/// The bytes written to a TCP socket that the peer has not acknowledged yet.
pub fn unacknowledged(fd: BorrowedFd<'_>) -> io::Result<usize> {
    let mut bytes: libc::c_int = 0;
    // SAFETY: TIOCOUTQ writes one int to the address given, which lives through the call.
    Errno::result(unsafe { libc::ioctl(fd.as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) })?;
    usize::try_from(bytes).map_err(io::Error::other)
}
