//! A file of changes: their frames, the frame of `End`, and a little-endian CRC-32 of all that.
//!
//! The file gets its name only once it is durable, so a wrong checksum is always damage.

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};

use super::failed;
use crate::host::disk::{Disk as _, HostDisk};
use crate::host::transfer::rounds::change::{Change, Sink, replay};
use crate::host::transfer::{Message, PassError, write_frame};

const BUFFER_BYTES: usize = 64 << 10;

/// The CRC-32 of any bytes that end with their own.
const RESIDUE: u32 = 0x2144_df1c;

pub(crate) struct SegmentWriter {
    path: PathBuf,
    file: BufWriter<File>,
    checksum: crc32fast::Hasher,
    frame: Vec<u8>,
}

impl SegmentWriter {
    pub(crate) fn create(path: PathBuf) -> Result<Self, PassError> {
        let file = File::create(temporary(&path)).map_err(|error| failed(&path, &error))?;
        Ok(Self {
            path,
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            checksum: <_>::default(),
            frame: Vec::new(),
        })
    }

    pub(crate) fn finish(mut self) -> Result<(), PassError> {
        let mut finish = || {
            self.append(&Message::End, &[])?;
            self.file.write_all(&self.checksum.clone().finalize().to_le_bytes())?;
            self.file.flush()?;
            self.file.get_ref().sync_data()?;
            std::fs::rename(temporary(&self.path), &self.path)?;
            self.path.parent().map_or(Ok(()), |directory| HostDisk.sync_dir(directory))
        };
        finish().map_err(|error| failed(&self.path, &error))
    }

    fn append(&mut self, message: &Message, data: &[u8]) -> io::Result<()> {
        self.frame.clear();
        write_frame(&mut self.frame, message, data)?;
        self.checksum.update(&self.frame);
        self.file.write_all(&self.frame)
    }
}

impl Drop for SegmentWriter {
    fn drop(&mut self) {
        let removed =
            crate::base::io_error::ignore_not_found(std::fs::remove_file(temporary(&self.path)));
        log_err!(debug, removed, "cannot remove an unfinished segment");
    }
}

impl Sink for SegmentWriter {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        self.append(&Message::Change(change), data).map_err(|error| failed(&self.path, &error))
    }
}

fn temporary(path: &Path) -> PathBuf {
    path.with_file_name("unfinished")
}

/// An error says nothing about the file, because its cause may pass.
pub(crate) fn is_intact(path: &Path) -> Result<bool, PassError> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        result => result.map_err(|error| failed(path, &error))?,
    };
    let (mut reader, mut checksum) =
        (BufReader::with_capacity(BUFFER_BYTES, file), crc32fast::Hasher::new());
    while let bytes @ [_, ..] = reader.fill_buf().map_err(|error| failed(path, &error))? {
        checksum.update(bytes);
        let length = bytes.len();
        reader.consume(length);
    }
    Ok(checksum.finalize() == RESIDUE)
}

/// Emits nothing of a damaged file.
pub(crate) fn read_segment(path: &Path, sink: &mut dyn Sink) -> Result<(), PassError> {
    if !is_intact(path)? {
        return Err(PassError::Failed(format!(
            "{path:?} is missing or damaged, so the states before it cannot be restored"
        )));
    }
    replay(&mut File::open(path).map_err(|error| failed(path, &error))?, sink)
}
