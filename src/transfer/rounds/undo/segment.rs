//! A file of changes: their frames, the frame of `End`, and a little-endian CRC-32 of all that.
//! In an undo log, runs of frames are compressed.
//!
//! The file gets its name only once it is durable, so a wrong checksum is always damage.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Write};
use std::path::{Path, PathBuf};

use skep_os::disk::{Disk as _, HostDisk};

use super::failed;
use crate::rounds::change::{COMPRESSED_BYTES_MAX, Change, Sink, replay};
use crate::{Compressor, Message, PassError, write_frame};

const BUFFER_BYTES: usize = 64 << 10;

/// Frames are written once this many bytes have gathered.
const WRITE_BYTES: usize = 200 << 10;

/// The CRC-32 of any bytes that end with their own.
const RESIDUE: u32 = 0x2144_df1c;

pub struct SegmentWriter {
    path: PathBuf,
    file: File,
    checksum: crc32fast::Hasher,
    frames: Vec<u8>,
    compressor: Option<Compressor>,
}

impl_debug!(SegmentWriter);

impl SegmentWriter {
    pub fn create(path: PathBuf) -> Result<Self, PassError> {
        let file = File::create(temporary(&path)).map_err(|error| failed(&path, &error))?;
        Ok(Self { path, file, checksum: <_>::default(), frames: Vec::new(), compressor: None })
    }

    /// Compresses the frames from now on.
    pub(crate) fn enable_compression(&mut self) {
        self.compressor.get_or_insert_with(|| Compressor::new(2));
    }

    pub fn finish(mut self) -> Result<(), PassError> {
        let mut finish = || {
            self.compress()?;
            write_frame(&mut self.frames, &Message::End, &[])?;
            self.flush()?;
            self.file.write_all(&self.checksum.clone().finalize().to_le_bytes())?;
            self.file.sync_data()?;
            std::fs::rename(temporary(&self.path), &self.path)?;
            self.path.parent().map_or(Ok(()), |directory| HostDisk.sync_dir(directory))
        };
        finish().map_err(|error| failed(&self.path, &error))
    }

    fn append(&mut self, message: &Message, data: &[u8]) -> io::Result<()> {
        write_frame(&mut self.frames, message, data)?;
        if self.frames.len() < WRITE_BYTES {
            return Ok(());
        }
        self.compress()?;
        self.flush()
    }

    /// Replaces the frames with a compressed one, if that is shorter.
    fn compress(&mut self) -> io::Result<()> {
        if self.frames.len() <= COMPRESSED_BYTES_MAX
            && let Some(compressed) =
                self.compressor.as_mut().and_then(|it| it.compress(&self.frames))
        {
            self.frames.clear();
            write_frame(&mut self.frames, &Message::Compressed, &compressed)?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.checksum.update(&self.frames);
        self.file.write_all(self.frames.drain(..).as_slice())
    }
}

impl Drop for SegmentWriter {
    fn drop(&mut self) {
        let removed =
            skep_base::io_error::ignore_not_found(std::fs::remove_file(temporary(&self.path)));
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
pub fn is_intact(path: &Path) -> Result<bool, PassError> {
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
pub fn read_segment(path: &Path, sink: &mut dyn Sink) -> Result<(), PassError> {
    if !is_intact(path)? {
        return Err(PassError::Failed(
            format!("{path:?} is missing or damaged, so the states before it cannot be restored")
                .into(),
        ));
    }
    replay(&mut File::open(path).map_err(|error| failed(path, &error))?, sink)
}
