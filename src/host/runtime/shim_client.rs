//! The daemon's side of a shim's socket: blocking calls with time limits.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockType, UnixAddr, connect, recv, send, socket,
};
use nix::sys::stat::Mode;
use skep_base::shim_wire::{PACKET_BYTES_MAX, Phase, Reply, Request, State, VERSION};

use super::error::RuntimeError;

/// A connection to one shim.
#[derive(Debug)]
pub(super) struct ShimClient {
    fd: OwnedFd,
}

fn failed(operation: &str, err: impl std::fmt::Display) -> RuntimeError {
    RuntimeError::Shim(format!("does not respond ({operation}: {err})"))
}

impl ShimClient {
    /// Connects to the shim in `dir` without blocking. Returns `None` if nothing is listening or
    /// the listen backlog is full.
    pub(super) fn connect(dir: &Path) -> Result<Option<Self>, RuntimeError> {
        let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
        let dir = match nix::fcntl::open(dir, flags, Mode::empty()) {
            Err(Errno::ENOENT) => return Ok(None),
            other => other.map_err(|err| failed("open its directory", err))?,
        };
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket(AddressFamily::Unix, SockType::SeqPacket, flags, None)
            .map_err(|err| failed("create a socket", err))?;
        // A socket address is limited to 107 bytes, so avoid including the exec root.
        let path = format!("/proc/self/fd/{}/shim.sock", dir.as_raw_fd());
        let address =
            UnixAddr::new(path.as_str()).map_err(|err| failed("create the socket address", err))?;
        match connect(fd.as_raw_fd(), &address) {
            Ok(()) => Ok(Some(Self { fd })),
            Err(Errno::ENOENT | Errno::ECONNREFUSED | Errno::EAGAIN) => Ok(None),
            Err(err) => Err(failed("connect", err)),
        }
    }

    /// Sends the handshake. The shim responds with its state and then reports every change.
    pub(super) fn hello(&self) -> Result<(), RuntimeError> {
        self.send(Request::Hello { version: VERSION })
    }

    /// Succeeds even if the shim has exited. The next `receive` reports that.
    pub(super) fn send(&self, request: Request) -> Result<(), RuntimeError> {
        let packet = request.encode();
        match send(self.fd.as_raw_fd(), packet.as_bytes(), MsgFlags::MSG_NOSIGNAL) {
            Ok(_) | Err(Errno::EPIPE | Errno::ECONNRESET) => Ok(()),
            Err(err) => Err(failed("send", err)),
        }
    }

    /// Waits for the next message, a disconnect or the deadline.
    pub(super) fn receive(&self, deadline: Instant) -> Result<Received, RuntimeError> {
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
            let mut polls = [PollFd::new(self.fd.as_fd(), PollFlags::POLLIN)];
            match poll(&mut polls, timeout) {
                Ok(0) if remaining.is_zero() => return Ok(Received::TimedOut),
                Ok(0) | Err(Errno::EINTR) => continue,
                Ok(_) => {}
                Err(err) => return Err(failed("poll", err)),
            }
            let mut buf = [0; PACKET_BYTES_MAX];
            return match recv(self.fd.as_raw_fd(), &mut buf, MsgFlags::MSG_DONTWAIT) {
                Ok(0) | Err(Errno::ECONNRESET | Errno::EPIPE) => Ok(Received::Disconnected),
                Ok(n) => {
                    Reply::decode(&buf[..n]).map(Received::Reply).map_err(|err| failed("read", err))
                }
                Err(Errno::EAGAIN | Errno::EINTR) => continue,
                Err(err) => Err(failed("read", err)),
            };
        }
    }

    /// Waits until the shim's state satisfies `done`. Returns `None` if the shim exits first.
    pub(super) fn wait_state(
        &self,
        timeout: Duration,
        done: impl Fn(&State) -> bool,
    ) -> Result<Option<State>, RuntimeError> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.receive(deadline)? {
                Received::Reply(Reply::State(state)) if done(&state) => return Ok(Some(state)),
                Received::Reply(_) => {}
                Received::Disconnected => return Ok(None),
                Received::TimedOut => {
                    return Err(RuntimeError::Shim(format!(
                        "made no progress within {} s",
                        timeout.as_secs()
                    )));
                }
            }
        }
    }

    /// Sends a request and waits for its response.
    pub(super) fn call(
        &self,
        request: Request,
        timeout: Duration,
    ) -> Result<ShimResponse, RuntimeError> {
        self.send(request)?;
        let deadline = Instant::now() + timeout;
        loop {
            match self.receive(deadline)? {
                Received::Reply(Reply::Done { errno: 0, .. }) => return Ok(ShimResponse::Done),
                Received::Reply(Reply::Done { errno, text, .. }) => {
                    return Ok(ShimResponse::Refused {
                        errno: Errno::from_raw(i32::from(errno)),
                        text: text.as_str().to_owned(),
                    });
                }
                Received::Reply(Reply::State(_)) => {}
                Received::Disconnected => return Ok(ShimResponse::Disconnected),
                Received::TimedOut => return Err(failed("wait", io::ErrorKind::TimedOut)),
            }
        }
    }
}

/// The result of `receive`.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "short-lived value on the stack")]
pub(super) enum Received {
    Reply(Reply),
    Disconnected,
    TimedOut,
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ShimResponse {
    Done,
    Refused {
        errno: Errno,
        text: String,
    },
    /// There is no shim any more.
    Disconnected,
}

impl AsFd for ShimClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// Whether the state is terminal.
pub(super) fn is_final(state: &State) -> bool {
    matches!(state.phase, Phase::Exited | Phase::Failed)
}

#[cfg(test)]
mod tests {
    use nix::sys::socket::socketpair;

    use super::*;

    /// A short-lived container and its shim can exit before the daemon checks on the start.
    #[test]
    fn exited_shim_is_not_an_error() {
        let flags = SockFlag::SOCK_CLOEXEC;
        let (fd, shim) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).expect("socketpair");
        let client = ShimClient { fd };
        drop(shim);
        client.hello().expect("not an error");
        let state = client.wait_state(Duration::from_secs(5), |_| true).expect("not an error");
        assert_eq!(state, None);
        assert_eq!(
            client.call(Request::Start, Duration::from_secs(5)).expect("not an error"),
            ShimResponse::Disconnected
        );
    }
}
