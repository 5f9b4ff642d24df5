//! Starts writing files to disk while a pull is still running, so that its final sync is short.

use std::os::fd::{AsFd, AsRawFd};

use log::debug;
use nix::errno::Errno;
use nix::libc;

/// Writeback of a growing file starts each time this many bytes were added.
const INTERVAL_BYTES: usize = 4 << 20;

/// A finished file with fewer pending bytes is left to the final sync, which merges small writes.
const FINISHED_BYTES_MIN: usize = 128 << 10;

/// Counts the bytes of one file whose writeback has not been started.
#[derive(Default)]
pub(super) struct Writeback {
    pending: usize,
}

impl Writeback {
    /// Records that `bytes` were written to `file`.
    pub(super) fn wrote(&mut self, file: &dyn AsFd, bytes: usize) {
        self.pending += bytes;
        if self.pending >= INTERVAL_BYTES {
            self.pending = 0;
            start(file);
        }
    }

    /// Records that `file` is complete.
    pub(super) fn finish(self, file: &dyn AsFd) {
        if self.pending >= FINISHED_BYTES_MIN {
            start(file);
        }
    }
}

/// Does not wait for the disk and guarantees nothing. The final sync reports any write error.
fn start(file: &dyn AsFd) {
    let fd = file.as_fd().as_raw_fd();
    // SAFETY: the call takes no pointers, and the descriptor is open.
    let result = unsafe { libc::sync_file_range(fd, 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
    if let Err(e) = Errno::result(result) {
        debug!("cannot start writeback: {e}");
    }
}
