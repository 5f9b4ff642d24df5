//! An append-only file of postcard values, in frames with their own CRC-32.
//!
//! ```text
//! file     "skepsum1" frame…
//! frame    length 4 | crc 4 | value…
//! ```
//!
//! A reader stops at the first frame that is incomplete or damaged, so a power cut only shortens the
//! file.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::marker::PhantomData;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use skep_base::io_error::if_exists;

const MAGIC: &[u8; 8] = b"skepsum1";
const HEADER_BYTES: usize = 8;

/// A frame ends after the value that exceeds this size.
const FRAME_BYTES: usize = 64 << 10;

/// Opens its file only to write a frame, so it can be kept between rounds.
#[derive(Clone, Debug)]
pub(super) struct FrameWriter {
    path: PathBuf,
    /// Of the file, without `payload`.
    length: u64,
    payload: Vec<u8>,
}

impl FrameWriter {
    /// Replaces an existing file.
    pub(super) fn create(path: PathBuf) -> io::Result<Self> {
        let mut options = File::options();
        let mut file = options.write(true).create(true).truncate(true).mode(0o600).open(&path)?;
        file.write_all(MAGIC)?;
        file.sync_data()?;
        Ok(Self { path, length: MAGIC.len() as u64, payload: Vec::new() })
    }

    /// Continues a file at the end of a frame, and deletes the later frames.
    pub(super) fn resume(path: PathBuf, length: u64) -> io::Result<Self> {
        let file = File::options().write(true).open(&path)?;
        if file.metadata()?.len() != length {
            file.set_len(length)?;
            // A power cut must not put the deleted frames among the new ones.
            file.sync_data()?;
        }
        Ok(Self { path, length, payload: Vec::new() })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    pub(super) fn append(&mut self, value: &impl Serialize) -> io::Result<()> {
        self.payload.extend(postcard::to_vec(value).map_err(io::Error::other)?);
        if self.payload.len() < FRAME_BYTES { Ok(()) } else { self.end_frame() }
    }

    /// Writes the appended values, without a sync.
    pub(super) fn end_frame(&mut self) -> io::Result<()> {
        if self.payload.is_empty() {
            return Ok(());
        }
        let frame = frame(&std::mem::take(&mut self.payload))?;
        File::options().append(true).open(&self.path)?.write_all(&frame)?;
        self.length += frame.len() as u64;
        Ok(())
    }

    /// Makes the file durable, and then renames it to `path`.
    pub(super) fn install(&mut self, path: &Path) -> io::Result<()> {
        self.end_frame()?;
        File::open(&self.path)?.sync_data()?;
        std::fs::rename(&self.path, path)?;
        path.clone_into(&mut self.path);
        path.parent().map_or(Ok(()), skep_os::disk::sync_dir)
    }
}

fn frame(payload: &[u8]) -> io::Result<Vec<u8>> {
    let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
    Ok([&length.to_le_bytes(), &crc32fast::hash(payload).to_le_bytes(), payload].concat())
}

/// The content of a file with these values.
#[cfg(test)]
pub(super) fn encode(values: &[impl Serialize]) -> Vec<u8> {
    let payload = Vec::from_iter(values.iter().flat_map(|it| postcard::to_vec(it).unwrap()));
    [MAGIC.to_vec(), frame(&payload).unwrap()].concat()
}

pub(super) struct FrameReader<T> {
    input: BufReader<File>,
    /// Where the last frame has ended.
    pub(super) position: u64,
    values: PhantomData<T>,
}

impl<T: DeserializeOwned> FrameReader<T> {
    /// `None` if the file is missing, or has another format.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let Some(file) = if_exists(File::open(path))? else { return Ok(None) };
        let position = MAGIC.len() as u64;
        let mut reader = Self { input: BufReader::new(file), position, values: PhantomData };
        Ok((reader.read_up_to(position)? == MAGIC).then_some(reader))
    }

    /// The values of the next frame. `None` after the last intact frame.
    pub(super) fn next_frame(&mut self) -> io::Result<Option<Vec<T>>> {
        let header = self.read_up_to(HEADER_BYTES as u64)?;
        let (&[length, crc], _) = header.as_chunks::<4>() else { return Ok(None) };
        let payload = self.read_up_to(u32::from_le_bytes(length).into())?;
        // A power cut can leave zeros, which would pass as an empty frame.
        if payload.is_empty() || crc32fast::hash(&payload) != u32::from_le_bytes(crc) {
            return Ok(None);
        }
        let (mut values, mut rest) = (Vec::new(), payload.as_slice());
        while !rest.is_empty() {
            let Ok((value, after)) = postcard::take_from_bytes(rest) else { return Ok(None) };
            values.push(value);
            rest = after;
        }
        self.position += (HEADER_BYTES + payload.len()) as u64;
        Ok(Some(values))
    }

    fn read_up_to(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.input.by_ref().take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}
