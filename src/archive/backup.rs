//! Archives that hold an exact copy of a whole directory, and are either complete or refused.
//!
//! tar has no checksum of file contents, so a backup ends with one more block, which has the CRC-32
//! of the archive. Other programs stop at the end marker before it. Their archives have no such
//! block and are restored without the check.
//!
//! Damage can remove that block, and zeros read as an end marker. A backup therefore starts with a
//! mark, which makes the checksum mandatory. Release 0.6.0 wrote the checksum but no mark.
//!
//! Directories may be nested 256 levels deep. Beyond about 100,000 files with several hard links,
//! further links become copies.

use std::fs::File;
use std::io::{self, Chain, Cursor, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::error::{ArchiveError, Result};
use super::extract::{Extracted, extract_exactly};
use super::header;
use super::pack::Packer;
use super::reader::{BLOCK, Kind, Origin, TarStream};
use super::tree::{DEPTH_MAX, Symlinks, Tree};

const CHECKSUM_PREFIX: &str = "skep-crc32 ";

const END_MARKER_BLOCKS: u64 = 2;

/// The usual size of an entry's headers: one PAX header with one block of records, and its own.
const HEADER_BYTES: u64 = 3 * BLOCK as u64;

/// The entries of a backup. The caller appends [`Backup::trailer`] if it accepts the result.
#[derive(Debug)]
pub struct Backup(Checksummed<Chain<Cursor<Vec<u8>>, Packer>>);

impl Backup {
    /// `name` is `.` for a directory, or else the name of the single file. `skipped` has the paths of
    /// the entries to leave out, such as `./data`.
    pub fn new(root: File, name: &[u8], skipped: Vec<PathBuf>) -> Result<Self> {
        let packer = Packer::exact(root, name)?.without(skipped);
        Ok(Self(Checksummed::new(Cursor::new(header::backup_mark()).chain(packer))))
    }

    /// Estimates the size of the backup of `directory`, without these absolute paths and without what
    /// it cannot read.
    pub fn estimate(directory: &Path, skipped: &[PathBuf]) -> u64 {
        let file = directory.metadata().ok().filter(|it| it.is_file());
        estimate(directory, skipped, DEPTH_MAX) + file.map_or(0, |it| it.len())
    }

    /// The end marker and the checksum.
    pub fn trailer(mut self) -> Vec<u8> {
        // A reader stops after the first block of the marker.
        self.0.hasher.update(&[0; BLOCK]);
        [header::trailer(), checksum_block(self.0.hasher.finalize())].concat()
    }
}

impl Read for Backup {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

fn estimate(directory: &Path, skipped: &[PathBuf], depth: usize) -> u64 {
    let mut bytes = HEADER_BYTES;
    for entry in std::fs::read_dir(directory).into_iter().flatten().flatten() {
        let metadata = entry.metadata().ok().filter(|_| !skipped.contains(&entry.path()));
        let Some(metadata) = metadata else { continue };
        bytes = bytes.saturating_add(if metadata.is_dir() && depth > 0 {
            estimate(&entry.path(), skipped, depth - 1)
        } else {
            let stored = metadata.len().min(metadata.blocks().saturating_mul(512));
            HEADER_BYTES + stored / metadata.nlink().max(1)
        });
    }
    bytes
}

/// The directories below `root` with a matching name, relative to it. Follows no symbolic link, and
/// skips what it cannot read and the absolute paths in `skipped`.
pub fn find_directories(
    root: &Path,
    skipped: &[PathBuf],
    matches: fn(&str) -> bool,
) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(directory) = pending.pop() {
        for entry in std::fs::read_dir(root.join(&directory)).into_iter().flatten().flatten() {
            if !entry.file_type().is_ok_and(|kind| kind.is_dir()) || skipped.contains(&entry.path())
            {
                continue;
            }
            let path = directory.join(entry.file_name());
            if matches(&entry.file_name().to_string_lossy()) {
                found.push(path);
            } else if path.iter().count() < DEPTH_MAX {
                pending.push(path);
            }
        }
    }
    found.sort();
    found
}

fn checksum_block(checksum: u32) -> Vec<u8> {
    let mut block = format!("{CHECKSUM_PREFIX}{checksum:08x}\n").into_bytes();
    block.resize(BLOCK, 0);
    block
}

/// Extracts an uncompressed archive into the empty, private directory `root`.
///
/// # Errors
/// If the archive is empty, truncated or damaged. The caller must then discard the directory.
pub fn restore(source: &mut dyn Read, root: File) -> Result<Extracted> {
    let mut source = Checksummed::new(source);
    let mut tar = TarStream::new(&mut source as &mut dyn Read).with_sparse_files();
    let extracted = extract_exactly(&mut tar, &Tree::new(root, Symlinks::Refuse))?;
    let (origin, has_end_marker) = (tar.origin(), tar.has_end_marker());
    let is_empty = extracted.entries == 0;
    if has_end_marker || !is_empty {
        check_end(origin, has_end_marker, source)?;
    }
    if is_empty {
        return Err(ArchiveError::invalid(b"", "it is empty"));
    }
    Ok(Extracted { is_backup: matches!(origin, Origin::Backup), ..extracted })
}

/// Reads the rest of the stream, which may contain only zeros and the right checksum.
fn check_end(
    origin: Origin,
    has_end_marker: bool,
    source: Checksummed<&mut dyn Read>,
) -> Result<()> {
    if !has_end_marker {
        return Err(damaged("it is truncated: the end marker is missing"));
    }
    let (expected, mut block) = (checksum_block(source.hasher.finalize()), Vec::new());
    // The reader has consumed the first block of the end marker.
    let (mut blocks, mut has_checksum) = (1_u64, false);
    loop {
        block.clear();
        let read = (&mut *source.inner).take(BLOCK as u64).read_to_end(&mut block);
        if read.map_err(ArchiveError::from_stream)? == 0 {
            break;
        }
        if blocks == END_MARKER_BLOCKS && block == expected {
            has_checksum = true;
        } else if block.starts_with(CHECKSUM_PREFIX.as_bytes()) {
            return Err(damaged("it is damaged: its checksum does not match"));
        } else if block.iter().any(|byte| *byte != 0) {
            return Err(damaged(
                "data follows its end marker: it is damaged, or several archives were concatenated",
            ));
        }
        blocks += 1;
    }
    let needs_checksum = match origin {
        Origin::Backup => true,
        // skep never pads an archive, so further zeros have replaced something.
        Origin::Skep => blocks > END_MARKER_BLOCKS,
        Origin::Unknown => false,
    };
    if needs_checksum && !has_checksum {
        return Err(damaged("its checksum is missing: its end was cut off or overwritten"));
    }
    Ok(())
}

fn damaged(cause: &str) -> ArchiveError {
    ArchiveError::invalid(
        b"",
        format!("{cause}; use another copy, or extract what is left with tar"),
    )
}

/// Copies a backup and verifies it. If `source` fails after a whole block, the output ends inside
/// an entry, because tar programs accept an archive that ends between two entries.
///
/// # Errors
/// [`ArchiveError::Read`] if `source` or `output` fails.
pub fn copy_backup(source: &mut dyn Read, output: &mut dyn Write) -> Result<()> {
    let mut tee = Tee { source, output };
    let mut source = Checksummed::new(&mut tee as &mut dyn Read);
    let mut tar = TarStream::new(&mut source as &mut dyn Read).with_sparse_files();
    let copied = skip_entries(&mut tar);
    let (has_end_marker, is_inside_entry) = (tar.has_end_marker(), tar.has_unread_data());
    let copied = copied.and_then(|()| check_end(Origin::Backup, has_end_marker, source));
    if copied.is_err()
        && !is_inside_entry
        && let Err(error) = tee.output.write_all(&truncated_entry())
    {
        log::debug!("cannot mark the archive as incomplete: {error}");
    }
    copied
}

fn skip_entries(tar: &mut TarStream<&mut dyn Read>) -> Result<()> {
    while tar.next_entry()?.is_some() {
        io::copy(tar, &mut io::sink()).map_err(ArchiveError::from_stream)?;
    }
    Ok(())
}

/// The header of a file, without its data.
fn truncated_entry() -> Vec<u8> {
    header::root_owned(Kind::Regular, "./SKEP-EXPORT-FAILED", 0o600, BLOCK as u64)
}

#[derive(Debug)]
struct Checksummed<R> {
    inner: R,
    hasher: crc32fast::Hasher,
}

impl<R> Checksummed<R> {
    fn new(inner: R) -> Self {
        Self { inner, hasher: crc32fast::Hasher::new() }
    }
}

impl<R: Read> Read for Checksummed<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hasher.update(&buffer[..count]);
        Ok(count)
    }
}

/// Writes everything that is read to `output`.
struct Tee<'a> {
    source: &'a mut dyn Read,
    output: &'a mut dyn Write,
}

impl Read for Tee<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.source.read(buffer)?;
        self.output.write_all(&buffer[..count]).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write the archive: {error}"))
        })?;
        Ok(count)
    }
}
