//! The control socket: messages and file descriptors over a Unix seqpacket socket.
//!
//! Calls either block with a deadline (the daemon) or do not block (the proxy's event loop). Peers
//! must run as the same user or as root. No threads.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::cmsg_space;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, Backlog, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockType,
    UnixAddr, accept4, bind, connect, getsockopt, listen, recvmsg, sendmsg, setsockopt, socket,
    sockopt,
};
use skep_base::io_error::ignore_not_found;
use skep_model::protocol::control::{Message, MessageError, PACKET_BYTES_MAX};

/// The kernel's limit on descriptors per packet (`SCM_MAX_FD`). A buffer of this size never
/// truncates any.
const DESCRIPTORS_MAX: usize = 253;

/// Connections that wait to be accepted.
const BACKLOG: i32 = 64;

/// Large enough for several packets of the maximum size.
const SEND_BUFFER_BYTES: usize = 8 * PACKET_BYTES_MAX;

/// What failed on a control socket.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The path does not fit into a socket address or is not reachable.
    #[error("cannot use the control socket {path}")]
    Path { path: PathBuf, source: Errno },
    /// Nothing is listening on the socket.
    #[error("no process is listening on the control socket {path}")]
    NotListening { path: PathBuf, source: Errno },
    /// The peer runs as another user.
    #[error("rejected a control socket peer that runs as user {uid}")]
    WrongUser { uid: u32 },
    /// A system call failed.
    #[error("cannot {operation} on the control socket")]
    Io { operation: &'static str, source: Errno },
    /// The peer disconnected.
    #[error("the control socket peer disconnected")]
    Disconnected,
    /// The peer did not respond in time.
    #[error("no response on the control socket within {0:?}")]
    Timeout(Duration),
    /// The peer sent a malformed message.
    #[error("the control socket peer sent a malformed message")]
    Message(#[source] MessageError),
    /// The response does not match the request.
    #[error("unexpected response on the control socket: {0}")]
    Unexpected(String),
}

/// One end of a connection.
#[derive(Debug)]
pub struct Channel {
    fd: OwnedFd,
}

/// A message and the descriptors passed with it.
#[derive(Debug)]
pub struct Received {
    pub message: Message,
    /// The descriptors, in order.
    pub descriptors: Vec<OwnedFd>,
}

/// Listens at `path`, atomically replacing any existing socket. The holder of the exec root's lock
/// owns the path.
pub fn listen_at(path: &Path) -> Result<OwnedFd, ControlError> {
    let path_error = |source: Errno| ControlError::Path { path: path.to_owned(), source };
    let temp_path = path.with_extension(format!("sock.{}", std::process::id()));
    remove(&temp_path).map_err(path_error)?;
    let fd = seqpacket(SockFlag::SOCK_NONBLOCK).map_err(path_error)?;
    bind(fd.as_raw_fd(), &UnixAddr::new(&temp_path).map_err(path_error)?).map_err(path_error)?;
    let mode = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    let result = std::fs::set_permissions(&temp_path, mode)
        .map_err(|e| errno_of(&e))
        .and_then(|()| listen(&fd, Backlog::new(BACKLOG)?))
        .and_then(|()| std::fs::rename(&temp_path, path).map_err(|e| errno_of(&e)));
    if let Err(errno) = result {
        remove(&temp_path).map_err(path_error)?;
        return Err(path_error(errno));
    }
    Ok(fd)
}

/// Accepts one pending connection, if any.
///
/// # Errors
/// If accept fails, or the peer runs as another user. The connection is then closed.
pub fn accept_at(listener: BorrowedFd<'_>) -> Result<Option<Channel>, ControlError> {
    let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
    match accept4(listener, flags) {
        Ok(fd) => Channel::verify_peer(fd).map(Some),
        Err(Errno::EAGAIN | Errno::ECONNABORTED | Errno::EINTR) => Ok(None),
        Err(source) => Err(ControlError::Io { operation: "accept a connection", source }),
    }
}

impl Channel {
    /// Connects to the socket at `path`.
    ///
    /// # Errors
    /// [`ControlError::NotListening`] if nothing is listening.
    pub fn connect(path: &Path) -> Result<Self, ControlError> {
        let path_error = |source: Errno| ControlError::Path { path: path.to_owned(), source };
        let fd = seqpacket(SockFlag::SOCK_NONBLOCK).map_err(path_error)?;
        let addr = UnixAddr::new(path).map_err(path_error)?;
        match connect(fd.as_raw_fd(), &addr) {
            Ok(()) => Self::verify_peer(fd),
            Err(source @ (Errno::ENOENT | Errno::ECONNREFUSED)) => {
                Err(ControlError::NotListening { path: path.to_owned(), source })
            }
            Err(source) => Err(path_error(source)),
        }
    }

    fn verify_peer(fd: OwnedFd) -> Result<Self, ControlError> {
        let failed = |operation| move |source| ControlError::Io { operation, source };
        let peer = getsockopt(&fd, sockopt::PeerCredentials)
            .map_err(failed("get the peer credentials"))?;
        let own_uid = nix::unistd::geteuid().as_raw();
        if peer.uid() != 0 && peer.uid() != own_uid {
            return Err(ControlError::WrongUser { uid: peer.uid() });
        }
        let buffer_error = failed("set the send buffer size");
        setsockopt(&fd, sockopt::SndBuf, &SEND_BUFFER_BYTES).map_err(buffer_error)?;
        Ok(Self { fd })
    }

    /// Sends without blocking. Returns false if the send would block.
    ///
    /// # Errors
    /// [`ControlError::Disconnected`] if the peer disconnected.
    pub fn try_send(
        &self,
        message: &Message,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<bool, ControlError> {
        let packet = message.encode().map_err(ControlError::Message)?;
        let raw: Vec<RawFd> = descriptors.iter().map(AsRawFd::as_raw_fd).collect();
        let rights = [ControlMessage::ScmRights(&raw)];
        let cmsgs = if raw.is_empty() { &rights[..0] } else { &rights[..] };
        let iov = [IoSlice::new(&packet)];
        match sendmsg::<()>(self.fd.as_raw_fd(), &iov, cmsgs, MsgFlags::MSG_NOSIGNAL, None) {
            Ok(_) => Ok(true),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(false),
            Err(Errno::EPIPE | Errno::ECONNRESET | Errno::ENOTCONN) => {
                Err(ControlError::Disconnected)
            }
            Err(source) => Err(ControlError::Io { operation: "send", source }),
        }
    }

    /// Receives without waiting; `None` when nothing is there.
    ///
    /// # Errors
    /// [`ControlError::Disconnected`] at EOF, or [`ControlError::Message`] for a malformed message.
    pub fn try_recv(&self) -> Result<Option<Received>, ControlError> {
        let mut packet = vec![0u8; PACKET_BYTES_MAX + 1];
        let mut space = cmsg_space!([RawFd; DESCRIPTORS_MAX]);
        let (length, flags, descriptors) = {
            let mut iov = [IoSliceMut::new(&mut packet)];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC;
            match recvmsg::<()>(self.fd.as_raw_fd(), &mut iov, Some(&mut space), flags) {
                Ok(received) => (received.bytes, received.flags, take_descriptors(&received)?),
                Err(Errno::EAGAIN | Errno::EINTR) => return Ok(None),
                Err(Errno::ECONNRESET | Errno::ENOTCONN) => return Err(ControlError::Disconnected),
                Err(source) => return Err(ControlError::Io { operation: "receive", source }),
            }
        };
        if length == 0 {
            return Err(ControlError::Disconnected);
        }
        if flags.intersects(MsgFlags::MSG_TRUNC | MsgFlags::MSG_CTRUNC) {
            return Err(ControlError::Message(MessageError::Long(length)));
        }
        let message = Message::decode(&packet[..length]).map_err(ControlError::Message)?;
        Ok(Some(Received { message, descriptors }))
    }

    /// Sends, blocking until the deadline if necessary.
    ///
    /// # Errors
    /// [`ControlError::Timeout`] at `deadline`.
    pub fn send(&self, message: &Message, deadline: Deadline) -> Result<(), ControlError> {
        self.send_with_fds(message, &[], deadline)
    }

    /// Like `send`, and also passes descriptors.
    ///
    /// # Errors
    /// [`ControlError::Timeout`] at `deadline`.
    pub fn send_with_fds(
        &self,
        message: &Message,
        descriptors: &[BorrowedFd<'_>],
        deadline: Deadline,
    ) -> Result<(), ControlError> {
        while !self.try_send(message, descriptors)? {
            self.wait(PollFlags::POLLOUT, deadline)?;
        }
        Ok(())
    }

    /// Waits for a message.
    ///
    /// # Errors
    /// [`ControlError::Timeout`] at `deadline`.
    pub fn recv(&self, deadline: Deadline) -> Result<Received, ControlError> {
        loop {
            if let Some(received) = self.try_recv()? {
                return Ok(received);
            }
            self.wait(PollFlags::POLLIN, deadline)?;
        }
    }

    fn wait(&self, flags: PollFlags, deadline: Deadline) -> Result<(), ControlError> {
        let remaining = deadline.at.saturating_duration_since(Instant::now());
        // Round up to avoid spinning during the last millisecond.
        let millis = u16::try_from(remaining.as_micros().div_ceil(1_000)).unwrap_or(u16::MAX);
        match poll(&mut [PollFd::new(self.fd.as_fd(), flags)], PollTimeout::from(millis)) {
            Ok(0) if remaining.is_zero() => Err(ControlError::Timeout(deadline.span)),
            Ok(_) | Err(Errno::EINTR) => Ok(()),
            Err(source) => Err(ControlError::Io { operation: "wait", source }),
        }
    }
}

/// Wraps a connection passed from another process.
impl From<OwnedFd> for Channel {
    fn from(fd: OwnedFd) -> Self {
        Self { fd }
    }
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// A deadline, with its original duration for error messages.
#[derive(Clone, Copy, Debug)]
pub struct Deadline {
    at: Instant,
    span: Duration,
}

impl Deadline {
    /// The deadline `span` from now.
    #[must_use]
    pub fn after(span: Duration) -> Self {
        Self { at: Instant::now() + span, span }
    }

    /// Whether the deadline has passed.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        Instant::now() >= self.at
    }

    /// The remaining time, or zero.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.at.saturating_duration_since(Instant::now())
    }

    /// The timeout error for this deadline.
    #[must_use]
    pub const fn timeout_error(&self) -> ControlError {
        ControlError::Timeout(self.span)
    }
}

fn take_descriptors(
    received: &nix::sys::socket::RecvMsg<'_, '_, ()>,
) -> Result<Vec<OwnedFd>, ControlError> {
    let mut descriptors = Vec::new();
    let failed = |source| ControlError::Io { operation: "receive descriptors", source };
    for cmsg in received.cmsgs().map_err(failed)? {
        if let ControlMessageOwned::ScmRights(raw) = cmsg {
            // SAFETY: the kernel has just made these descriptors for this process.
            descriptors.extend(raw.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    Ok(descriptors)
}

fn seqpacket(extra: SockFlag) -> nix::Result<OwnedFd> {
    socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC | extra, None)
}

fn remove(path: &Path) -> nix::Result<()> {
    ignore_not_found(std::fs::remove_file(path)).map_err(|e| errno_of(&e))
}

fn errno_of(error: &io::Error) -> Errno {
    Errno::from_raw(error.raw_os_error().unwrap_or(nix::libc::EIO))
}
