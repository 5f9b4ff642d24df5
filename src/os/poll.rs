//! Waits for file descriptors.

use nix::errno::Errno;
use nix::poll::{PollFd, PollTimeout, poll};

/// Returns when a descriptor is ready, the timeout expires or a signal arrives.
pub fn wait(fds: &mut [PollFd<'_>], timeout: PollTimeout) -> nix::Result<()> {
    match poll(fds, timeout) {
        Ok(_) | Err(Errno::EINTR) => Ok(()),
        Err(errno) => Err(errno),
    }
}
