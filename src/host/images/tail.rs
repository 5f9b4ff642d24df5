//! Reads a blob while it is being downloaded.
//!
//! The file is the only buffer, so the download never waits for the reader. The reader reaches the
//! end of the file only after the blob has been verified.

use std::fs::File;
use std::io::{self, Read};
use std::sync::{Condvar, PoisonError};

use skep_base::sync::Mutex;

/// The state of a download.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Written {
    /// The file has this many unverified bytes.
    Partial(u64),
    /// The blob is complete and verified. Final.
    Verified,
    /// The download has failed or has discarded its bytes. Final.
    Discarded,
}

/// The state that a download shares with its reader.
pub(super) struct Tail {
    written: Mutex<Written>,
    changed: Condvar,
}

impl Tail {
    pub(super) fn new(written: Written) -> Self {
        Self { written: Mutex::new(written), changed: Condvar::new() }
    }

    /// Updates the state unless it is final.
    pub(super) fn set(&self, new: Written) {
        let mut written = self.written.lock();
        if matches!(*written, Written::Partial(_)) {
            *written = new;
            drop(written);
            self.changed.notify_one();
        }
    }

    /// Blocks until the state is final or the file is longer than `position`.
    fn wait(&self, position: u64) -> Written {
        let mut written = self.written.lock();
        while matches!(*written, Written::Partial(bytes) if bytes <= position) {
            written = self.changed.wait(written).unwrap_or_else(PoisonError::into_inner);
        }
        *written
    }
}

/// Reads the file from its start, and blocks until more is written.
pub(super) struct TailReader<'a> {
    file: File,
    tail: &'a Tail,
    position: u64,
    /// Receives the position after each read, once the blob is verified.
    progress: &'a mut dyn FnMut(u64),
}

impl<'a> TailReader<'a> {
    pub(super) fn new(file: File, tail: &'a Tail, progress: &'a mut dyn FnMut(u64)) -> Self {
        Self { file, tail, position: 0, progress }
    }
}

impl Read for TailReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let written = self.tail.wait(self.position);
        let count = if written == Written::Discarded { 0 } else { self.file.read(buffer)? };
        self.position += count as u64;
        if written == Written::Verified {
            (self.progress)(self.position);
        } else if count == 0 && !buffer.is_empty() {
            return Err(io::Error::other("the download was discarded"));
        }
        Ok(count)
    }
}
