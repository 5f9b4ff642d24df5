//! Runs one ssh process whose standard streams carry an API connection.
//!
//! **Invariant:** the process ends when the connection is dropped or this command dies. ssh alone
//! would take either for a half-close, and keep a quiet stream open on the node. macOS reports
//! neither event, so a quiet stream ends there when the command closes its shared connection.

use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::sync_channel;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::error::error_line;
use crate::platform::kill_with_parent;

/// Longer messages of ssh are split.
const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// Starts `ssh` and returns the connection. Drops `slot` when the process has exited.
pub(super) fn spawn(mut ssh: Command, slot: impl Send + 'static) -> io::Result<UnixStream> {
    let (ours, theirs) = UnixStream::pair()?;
    let theirs = OwnedFd::from(theirs);
    // ssh makes its streams non-blocking, so it must not share this process's standard error.
    ssh.stdin(theirs.try_clone()?).stdout(theirs.try_clone()?).stderr(Stdio::piped());
    kill_with_parent(&mut ssh);
    let (report, started) = sync_channel(1);
    // The kernel sends the signal when the spawning thread exits, so that thread must be this one.
    std::thread::Builder::new().name("ssh".to_owned()).spawn(move || {
        let (child, result) = match ssh.spawn() {
            Ok(child) => (Some(child), Ok(())),
            Err(error) => (None, Err(error)),
        };
        if let (Ok(()), Some(child)) = (report.send(result), child) {
            supervise(child, &theirs);
        }
        drop(slot);
    })?;
    started.recv().map_err(io::Error::other)?.map(|()| ours)
}

/// Prints the error messages of ssh until it exits, or until the peer of `socket` is closed.
fn supervise(mut child: Child, socket: &OwnedFd) {
    let mut errors = child.stderr.take();
    while let Some(errors) = &mut errors {
        let mut polls = [
            PollFd::new(errors.as_fd(), PollFlags::POLLIN),
            PollFd::new(socket.as_fd(), PollFlags::empty()),
        ];
        let has_message = match poll(&mut polls, PollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            result => result.is_ok() && polls[0].any() == Some(true),
        };
        let mut message = [0; MESSAGE_BYTES_MAX];
        let length = if has_message { errors.read(&mut message).unwrap_or(0) } else { 0 };
        if length == 0 {
            break;
        }
        let text = String::from_utf8_lossy(&message[..length]);
        if text.lines().try_for_each(error_line).is_err() {
            // The session works without standard error.
        }
    }
    if child.kill().and_then(|()| child.wait()).is_err() {
        // The request reports the failure.
    }
}
