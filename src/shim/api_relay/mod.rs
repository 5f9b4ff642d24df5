//! Relays a container's API connections to the daemon.
//!
//! A bind mount refers to a socket's inode, and a restarted daemon creates a new one. The container
//! therefore mounts a socket that the shim owns, and the shim connects to the daemon's path for each
//! client. Open connections end with the daemon, as they do on its own socket.
//!
//! While the daemon is down, new connections stay in the listen backlog. The shim retries for
//! [`DAEMON_WAIT_MAX`], and then responds to them with 503.

mod connection;

use std::io::Write;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::fcntl::{AT_FDCWD, OFlag};
use nix::poll::{PollFd, PollFlags};
use nix::sys::socket::{
    AddressFamily, Backlog, SockFlag, SockType, UnixAddr, bind, connect, listen, socket,
};
use nix::sys::stat::{FchmodatFlags, Mode, fchmodat};
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::unistd::{Gid, Uid, chown};
use skep_base::api_access::{ApiAccess, DEFAULT_SOCKET_GROUP};

use self::connection::Connection;
use super::{KeyValueArgs, SetupError, context, parse_value};

/// Open connections per socket; further ones get a 503. Each takes two descriptors, and both sockets
/// together must stay below the shim's limit of 1024.
const CONNECTIONS_MAX: usize = 200;

/// Connections that wait to be accepted; `connect` blocks or fails for further ones.
const BACKLOG_MAX: i32 = 128;

/// How long new connections wait for the daemon before they get a 503.
const DAEMON_WAIT_MAX: Duration = Duration::from_secs(10);

/// The delay between two attempts to connect to the daemon.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A socket that the container mounts.
#[derive(Debug)]
pub(super) struct ApiSocket {
    access: ApiAccess,
    /// The daemon's socket to which it leads.
    daemon_socket: PathBuf,
    owner: (Uid, Gid),
}

/// The sockets that the shim's arguments ask for.
pub(super) fn parse_args(pairs: &KeyValueArgs) -> Result<Vec<ApiSocket>, SetupError> {
    let id = |key, default: u32| {
        pairs.find(key).map_or(Ok(default), |text| parse_value(Some(text), key))
    };
    let owner =
        (Uid::from_raw(id("api-uid", 0)?), Gid::from_raw(id("api-gid", DEFAULT_SOCKET_GROUP)?));
    let find = |access: ApiAccess| {
        Some(ApiSocket { access, daemon_socket: pairs.find(access.socket_name())?.into(), owner })
    };
    Ok(ApiAccess::ALL.into_iter().filter_map(find).collect())
}

/// The descriptors for which `poll` reported an event.
#[derive(Debug)]
pub(super) struct Ready(Vec<(RawFd, PollFlags)>);

impl Ready {
    pub(super) fn new<'fd>(polls: impl Iterator<Item = PollFd<'fd>>) -> Self {
        let events = |poll: PollFd<'_>| {
            let flags = poll.revents().unwrap_or(PollFlags::POLLERR);
            (!flags.is_empty()).then(|| (poll.as_fd().as_raw_fd(), flags))
        };
        Self(polls.filter_map(events).collect())
    }

    fn events(&self, fd: BorrowedFd<'_>) -> PollFlags {
        let found = self.0.iter().find(|(ready, _)| *ready == fd.as_raw_fd());
        found.map_or(PollFlags::empty(), |(_, flags)| *flags)
    }
}

/// One listening socket and its connections.
#[derive(Debug)]
pub(super) struct ApiRelay {
    listener: UnixListener,
    daemon_socket: PathBuf,
    connections: Vec<Connection>,
    retry_timer: TimerFd,
    /// When the first attempt to reach the daemon failed, while clients wait in the backlog.
    waiting_since: Option<Instant>,
}

impl ApiRelay {
    /// Creates the sockets in `dir`. They must exist before runc mounts them.
    pub(super) fn open_all(dir: &Path, sockets: &[ApiSocket]) -> Result<Vec<Self>, SetupError> {
        let open = |socket: &ApiSocket| {
            let flags = TimerFlags::TFD_CLOEXEC | TimerFlags::TFD_NONBLOCK;
            Ok(Self {
                listener: listen_in(dir, socket)?,
                daemon_socket: socket.daemon_socket.clone(),
                connections: Vec::new(),
                retry_timer: TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?,
                waiting_since: None,
            })
        };
        let relays = sockets.iter().map(open).collect::<nix::Result<_>>();
        relays.map_err(context("create the container's API socket"))
    }

    pub(super) fn poll_fds(&self) -> impl Iterator<Item = PollFd<'_>> {
        let connections = self.connections.iter().flat_map(Connection::poll_fds);
        std::iter::once(PollFd::new(self.accept_trigger(), PollFlags::POLLIN)).chain(connections)
    }

    /// Handles the events of [`Self::poll_fds`]. Never blocks.
    pub(super) fn handle(&mut self, ready: &Ready) {
        self.connections.retain_mut(|connection| {
            connection.transfer(ready);
            !connection.is_closed()
        });
        if !ready.events(self.accept_trigger()).is_empty() {
            self.accept();
        }
    }

    /// The descriptor that becomes readable when it is time to accept a connection.
    fn accept_trigger(&self) -> BorrowedFd<'_> {
        match self.waiting_since {
            Some(_) => self.retry_timer.as_fd(),
            None => self.listener.as_fd(),
        }
    }

    /// Accepts one connection, if the daemon is reachable.
    fn accept(&mut self) {
        if self.connections.len() >= CONNECTIONS_MAX {
            let message = format!("this container has {CONNECTIONS_MAX} open API connections");
            return self.reject_pending(&message);
        }
        let waiting_since = self.waiting_since.take().unwrap_or_else(Instant::now);
        match connect_to(&self.daemon_socket) {
            Ok(daemon) => {
                if let Ok((client, _)) = self.listener.accept() {
                    self.connections.push(Connection::new(client.into(), daemon));
                }
            }
            Err(_) if waiting_since.elapsed() < DAEMON_WAIT_MAX && self.schedule_retry() => {
                self.waiting_since = Some(waiting_since);
            }
            Err(errno) => {
                let reason = errno.desc();
                self.reject_pending(&format!(
                    "cannot connect to this node's skep daemon: {reason}"
                ));
            }
        }
    }

    /// Setting the timer also clears its previous expiration.
    fn schedule_retry(&self) -> bool {
        let expiration = Expiration::OneShot(RETRY_INTERVAL.into());
        self.retry_timer.set(expiration, TimerSetTimeFlags::empty()).is_ok()
    }

    /// Responds with 503 to the connections in the backlog. `message` needs no JSON escapes.
    fn reject_pending(&self, message: &str) {
        let body = format!("{{\"message\":\"{message}\"}}\n");
        let response = format!(
            "HTTP/1.1 503 Service Unavailable\r\nContent-Type: application/json\r\n\
             Content-Length: {}\r\nConnection: close\r\n\r\n{body}",
            body.len()
        );
        let pending = (0..BACKLOG_MAX).map_while(|_| self.listener.accept().ok());
        for (mut client, _) in pending {
            // A new socket's send buffer is empty, so this does not block.
            if client.write_all(response.as_bytes()).is_err() {
                // The client has disconnected.
            }
        }
    }
}

fn stream_socket() -> nix::Result<OwnedFd> {
    let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
    socket(AddressFamily::Unix, SockType::Stream, flags, None)
}

/// Creates a socket in `dir`. Every user in the container may connect to the read-only socket, but
/// only its owner and group to the full one. On the host, the directory admits only root.
fn listen_in(dir: &Path, socket: &ApiSocket) -> nix::Result<UnixListener> {
    let dir = nix::fcntl::open(dir, OFlag::O_PATH | OFlag::O_CLOEXEC, Mode::empty())?;
    let path = super::short_path(&dir, socket.access.socket_name());
    super::unlink_if_exists(path.as_str())?;
    let listener = stream_socket()?;
    bind(listener.as_raw_fd(), &UnixAddr::new(path.as_str())?)?;
    let mode = match socket.access {
        ApiAccess::ReadOnly => Mode::from_bits_truncate(0o666),
        ApiAccess::Full => {
            let (uid, gid) = socket.owner;
            chown(path.as_str(), Some(uid), Some(gid))?;
            Mode::from_bits_truncate(0o660)
        }
    };
    fchmodat(AT_FDCWD, path.as_str(), mode, FchmodatFlags::FollowSymlink)?;
    listen(&listener, Backlog::new(BACKLOG_MAX)?)?;
    Ok(listener.into())
}

/// Connects at once or fails, also if the daemon's backlog is full.
fn connect_to(path: &Path) -> nix::Result<OwnedFd> {
    let fd = stream_socket()?;
    connect(fd.as_raw_fd(), &UnixAddr::new(path)?)?;
    Ok(fd)
}
