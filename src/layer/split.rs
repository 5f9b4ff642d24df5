//! Separates a layer's tar stream into the contents of its files and the bytes between them.

use std::io::{self, Read, Write};

use serde::{Deserialize, Serialize};
use skep_archive::{ArchiveError, Entry, Kind, TarStream};

use crate::ContentHasher;

/// The block size of most file systems.
const BLOCK_BYTES: u64 = 4096;

/// Bounds the memory of a list of files. A patch has the content of all further files.
pub(crate) const LISTED_FILES_MAX: usize = 200_000;

/// The compression of a layer's blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Compression {
    None,
    Gzip,
    Zstd,
}

impl Compression {
    /// How many bytes [`Self::of_layer`] looks at.
    pub const START_BYTES: u64 = 512;

    /// Distinguishes a layer from a JSON document of an image archive by its first bytes.
    #[must_use]
    pub fn of_layer(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            [0x28, 0xb5, 0x2f, 0xfd, ..] => Some(Self::Zstd),
            _ if start.is_empty() || start.contains(&0) => Some(Self::None),
            _ => None,
        }
    }

    #[must_use]
    pub const fn media_type(self) -> &'static str {
        match self {
            Self::None => "application/vnd.oci.image.layer.v1.tar",
            Self::Gzip => "application/vnd.oci.image.layer.v1.tar+gzip",
            Self::Zstd => "application/vnd.oci.image.layer.v1.tar+zstd",
        }
    }
}

/// The size of a layer, or of several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    pub tar_bytes: u64,
    /// What the unpacked files need, in whole blocks.
    pub disk_bytes: u64,
    pub inodes: u64,
}

impl Totals {
    /// The disk space of one unpacked entry.
    #[must_use]
    pub const fn disk_bytes_of(entry: &Entry) -> u64 {
        match entry.kind {
            Kind::Regular => entry.size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES),
            Kind::Directory => BLOCK_BYTES,
            _ => 0,
        }
    }

    #[must_use]
    pub const fn plus(self, other: Self) -> Self {
        Self {
            tar_bytes: self.tar_bytes.saturating_add(other.tar_bytes),
            disk_bytes: self.disk_bytes.saturating_add(other.disk_bytes),
            inodes: self.inodes.saturating_add(other.inodes),
        }
    }
}

/// A regular file of a layer that is not empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileInfo {
    /// As [`stored_path`] returns it.
    pub path: Vec<u8>,
    pub bytes: u64,
    pub hash: u64,
    /// Where the content starts in the tar stream.
    pub offset: u64,
}

/// The path at which an unpacked layer has the entry's content. `None` if it has none.
#[must_use]
pub fn stored_path(entry: &Entry) -> Option<Vec<u8>> {
    let parts = entry.path.split(|byte| *byte == b'/');
    let parts = Vec::from_iter(parts.filter(|part| !matches!(*part, b"" | b".")));
    let is_whiteout = parts.last()?.starts_with(b".wh.");
    (entry.size > 0 && !is_whiteout).then(|| parts.join(&b'/'))
}

/// Keeps a copy of what is read while `is_recording` is set.
#[derive(Debug)]
struct Recorder<R> {
    inner: R,
    is_recording: bool,
    recorded: Vec<u8>,
    position: u64,
}

impl<R: Read> Read for Recorder<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.position += count as u64;
        if self.is_recording {
            self.recorded.extend_from_slice(&buffer[..count]);
        }
        Ok(count)
    }
}

/// Reads a tar stream entry by entry. Reading from it reads the current entry's content.
#[derive(Debug)]
pub struct Splitter<R> {
    tar: TarStream<Recorder<R>>,
    totals: Totals,
}

impl<R: Read> Splitter<R> {
    pub fn new(inner: R) -> Self {
        let recorder = Recorder { inner, is_recording: false, recorded: Vec::new(), position: 0 };
        Self { tar: TarStream::new(recorder), totals: Totals::default() }
    }

    /// Skips the unread content of the previous entry.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, ArchiveError> {
        io::copy(&mut self.tar, &mut io::sink()).map_err(ArchiveError::from_stream)?;
        let recorder = self.tar.get_mut();
        recorder.recorded.clear();
        recorder.is_recording = true;
        let entry = self.tar.next_entry();
        self.tar.get_mut().is_recording = false;
        if let Ok(Some(entry)) = &entry {
            let disk_bytes = Totals::disk_bytes_of(entry);
            self.totals = self.totals.plus(Totals { tar_bytes: 0, disk_bytes, inodes: 1 });
        }
        entry
    }

    /// The padding and the headers that the last call of [`Self::next_entry`] has read.
    pub fn framing(&mut self) -> &[u8] {
        &self.tar.get_mut().recorded
    }

    /// The number of bytes read so far.
    pub fn position(&mut self) -> u64 {
        self.tar.get_mut().position
    }

    /// After the last entry: copies all bytes that follow its content.
    pub fn finish(mut self, rest: &mut dyn Write) -> io::Result<Totals> {
        let recorder = self.tar.get_mut();
        rest.write_all(&recorder.recorded)?;
        io::copy(recorder, rest)?;
        Ok(Totals { tar_bytes: recorder.position, ..self.totals })
    }
}

impl<R: Read> Read for Splitter<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.tar.read(buffer)
    }
}

/// The files of a layer, in the order of its tar stream.
#[derive(Debug, Default)]
pub struct Listing {
    pub files: Vec<FileInfo>,
    pub totals: Totals,
}

impl Listing {
    /// Reads an uncompressed tar stream to its end.
    pub fn scan(tar: &mut dyn Read) -> Result<Self, ArchiveError> {
        let (mut splitter, mut files) = (Splitter::new(tar), Vec::new());
        let mut buffer = vec![0; 64 << 10];
        while let Some(entry) = splitter.next_entry()? {
            let Some(path) = stored_path(&entry) else { continue };
            let (offset, mut hasher) = (splitter.position(), ContentHasher::default());
            while let count @ 1.. = splitter.read(&mut buffer).map_err(ArchiveError::from_stream)? {
                hasher.update(&buffer[..count]);
            }
            if files.len() < LISTED_FILES_MAX {
                files.push(FileInfo { path, bytes: entry.size, hash: hasher.finish(), offset });
            }
        }
        let totals = splitter.finish(&mut io::sink()).map_err(ArchiveError::from_stream)?;
        Ok(Self { files, totals })
    }
}
