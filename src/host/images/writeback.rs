//! Starts writing files to disk while a pull is still running, so that its final sync is short.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::thread::{self, JoinHandle};

use nix::errno::Errno;
use nix::libc;
use nix::unistd::syncfs;

/// Writeback of a growing file starts each time this many bytes were added.
const INTERVAL_BYTES: usize = 4 << 20;

/// A finished file with fewer pending bytes is left to the final sync, which merges small writes.
const FINISHED_BYTES_MIN: usize = 128 << 10;

/// A layer's file system is synced in the background each time this many bytes were added.
const SYNC_INTERVAL_BYTES: u64 = 32 << 20;

/// Writes a layer's small files and their metadata to disk while later ones are unpacked.
pub(super) struct EarlySync<'a> {
    directory: &'a Path,
    /// The size of the layer when the last sync started.
    synced: u64,
    running: Option<JoinHandle<nix::Result<()>>>,
}

impl<'a> EarlySync<'a> {
    pub(super) const fn new(directory: &'a Path) -> Self {
        Self { directory, synced: 0, running: None }
    }

    /// Records that the layer has grown to `total` bytes. At most one sync runs at a time.
    pub(super) fn wrote(&mut self, total: u64) -> io::Result<()> {
        let is_idle = || self.running.as_ref().is_none_or(JoinHandle::is_finished);
        if total < self.synced + SYNC_INTERVAL_BYTES || !is_idle() {
            return Ok(());
        }
        self.wait()?;
        self.synced = total;
        let directory = File::open(self.directory)?;
        let thread = thread::Builder::new().name("sync".to_owned());
        self.running = Some(thread.spawn(move || syncfs(directory))?);
        Ok(())
    }

    /// Waits for the running sync. The final sync would not report its error again.
    pub(super) fn wait(&mut self) -> io::Result<()> {
        let Some(running) = self.running.take() else { return Ok(()) };
        Ok(running.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?)
    }
}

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
    log_err!(debug, Errno::result(result), "cannot start writeback");
}
