//! Sends the queries of an isolated task from its own network namespace. They then reach only what
//! the task reaches: its VPN's tunnel, or nothing on an internal network.

use std::fs::File;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::thread;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns};
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, connect, setsockopt, socket, sockopt,
};
use skep_host::net::RESOLVER_MARK;

/// Starts a connection from the namespace that is pinned at `netns`.
pub(super) fn dial(netns: &Path, server: SocketAddr, uses_tcp: bool) -> nix::Result<OwnedFd> {
    // The host's loopback is not the task's.
    if server.ip().is_loopback() || server.ip().is_unspecified() {
        return Err(Errno::ENETUNREACH);
    }
    let netns = File::open(netns).or(Err(Errno::ENOENT))?;
    let open = || {
        setns(&netns, CloneFlags::CLONE_NEWNET)?;
        let kind = if uses_tcp { SockType::Stream } else { SockType::Datagram };
        socket(AddressFamily::Inet, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)
    };
    let opened =
        thread::scope(|scope| thread::Builder::new().spawn_scoped(scope, open).ok()?.join().ok());
    let fd = opened.ok_or(Errno::EAGAIN)??;
    setsockopt(&fd, sockopt::Mark, &RESOLVER_MARK)?;
    match connect(fd.as_raw_fd(), &SockaddrStorage::from(server)) {
        Ok(()) | Err(Errno::EINPROGRESS) => Ok(fd),
        Err(errno) => Err(errno),
    }
}
