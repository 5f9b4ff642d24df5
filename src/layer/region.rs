//! Access to the files of a layer, which are in a directory or in a tar file.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The regular files of one layer.
pub trait Files {
    /// # Errors
    /// The layer has no regular file at this path.
    fn open(&self, path: &[u8]) -> io::Result<Region>;
}

impl<F: Files + ?Sized> Files for &F {
    fn open(&self, path: &[u8]) -> io::Result<Region> {
        F::open(self, path)
    }
}

/// `None` is the base of a patch that has none.
impl<F: Files> Files for Option<F> {
    fn open(&self, path: &[u8]) -> io::Result<Region> {
        self.as_ref().ok_or(io::ErrorKind::NotFound)?.open(path)
    }
}

/// A range of a file. Each clone reads at its own position.
#[derive(Clone, Debug)]
pub struct Region {
    file: Arc<File>,
    start: u64,
    bytes: u64,
    position: u64,
}

impl Region {
    pub fn whole(file: File) -> io::Result<Self> {
        let bytes = file.metadata()?.len();
        Ok(Self { file: Arc::new(file), start: 0, bytes, position: 0 })
    }

    #[must_use]
    pub const fn size(&self) -> u64 {
        self.bytes
    }

    /// # Errors
    /// The part is not within this region.
    pub fn part(&self, offset: u64, bytes: u64) -> io::Result<Self> {
        if offset.checked_add(bytes).is_none_or(|end| end > self.bytes) {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file is too short"));
        }
        Ok(Self { file: Arc::clone(&self.file), start: self.start + offset, bytes, position: 0 })
    }

    pub fn to_vec(&self) -> io::Result<Vec<u8>> {
        let mut content = vec![0; usize::try_from(self.bytes).map_err(io::Error::other)?];
        self.file.read_exact_at(&mut content, self.start).map(|()| content)
    }
}

impl Read for Region {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let remaining = self.bytes.saturating_sub(self.position);
        let wanted = buffer.len().min(usize::try_from(remaining).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.file.read_at(&mut buffer[..wanted], self.start + self.position)?;
        if count == 0 {
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the file has shrunk"));
        }
        self.position += count as u64;
        Ok(count)
    }
}

impl Seek for Region {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let position = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(distance) => self.position.checked_add_signed(distance),
            SeekFrom::End(distance) => self.bytes.checked_add_signed(distance),
        };
        self.position = position.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position)
    }
}
