//! Holds the changes of a pass until the writers run again.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use super::change::{Change, Sink, replay};
use crate::{Message, PassError, write_frame};

/// More goes to an unnamed file, which is usually deleted before the kernel writes it to the disk.
const MEMORY_BYTES_MAX: usize = if cfg!(test) { 20 << 10 } else { 500 << 10 };

pub(super) struct Spool<'a> {
    directory: &'a Path,
    file: Option<File>,
    /// What follows the content of the file.
    buffer: Vec<u8>,
}

impl<'a> Spool<'a> {
    pub(super) const fn new(directory: &'a Path) -> Self {
        Self { directory, file: None, buffer: Vec::new() }
    }

    pub(super) fn drain(mut self, sink: &mut dyn Sink) -> Result<(), PassError> {
        self.append(&Message::End, &[]).map_err(failed)?;
        let Some(mut file) = self.file else { return replay(&mut self.buffer.as_slice(), sink) };
        file.rewind().map_err(failed)?;
        replay(&mut file.chain(self.buffer.as_slice()), sink)
    }

    fn append(&mut self, message: &Message, data: &[u8]) -> io::Result<()> {
        if self.buffer.len() > MEMORY_BYTES_MAX {
            let mut options = File::options();
            options.read(true).write(true).mode(0o600).custom_flags(nix::libc::O_TMPFILE);
            let file = self.file.take().map_or_else(|| options.open(self.directory), Ok)?;
            self.file.insert(file).write_all(&self.buffer)?;
            self.buffer.clear();
        }
        write_frame(&mut self.buffer, message, data)
    }
}

impl Sink for Spool<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        self.append(&Message::Change(change), data).map_err(failed)
    }
}

fn failed(error: io::Error) -> PassError {
    let text = format!("cannot buffer the latest changes in the data root: {error}");
    PassError::of_disk(skep_os::disk::is_full(&error), text)
}
