//! Finds the files that a new layer has in common with a stored one. They become hard links, so that
//! a rebuilt layer costs only the writes of its changed files.
//!
//! A link shares the file's owner, mode and time, so those must be equal too. Its content is compared
//! byte for byte, so damage does not spread.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Cursor, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use skep_archive::Entry;
use skep_archive::metadata::{is_portable_xattr, mtime_of, read_xattrs};
use skep_layer::ContentHasher;

use super::blobs::COPY_BYTES;
use super::recipes::LayerFiles;

/// A file of this size is always looked for in all stored layers.
const LARGE_FILE_BYTES: u64 = 1 << 20;

/// cron, logrotate and the decompressors refuse a file that has several links.
const UNSHARED_DIRECTORIES: [&[u8]; 3] = [b"etc/", b"var/spool/", b"var/log/"];
const UNSHARED_SUFFIXES: [&[u8]; 3] = [b".gz", b".bz2", b".xz"];

pub(super) struct Siblings {
    /// The directories of the stored layers, the most likely one first.
    directories: Vec<PathBuf>,
    /// The layer that had the last match.
    current: Option<LayerFiles>,
    misses: u64,
    /// Two separate files of the new layer must not become links to each other.
    used_inodes: BTreeSet<u64>,
}

/// The result of comparing an entry's content with a stored file.
pub(super) struct Comparison {
    /// The hash of the content, if it is equal.
    pub(super) hash: Option<u64>,
    /// The start of the content, which the comparison has read.
    pub(super) consumed: io::Chain<io::Take<File>, Cursor<Vec<u8>>>,
}

impl Siblings {
    pub(super) const fn new(directories: Vec<PathBuf>) -> Self {
        Self { directories, current: None, misses: 0, used_inodes: BTreeSet::new() }
    }

    /// A stored file at `path` with the entry's size and metadata.
    pub(super) fn find(&mut self, path: &[u8], entry: &Entry) -> Option<File> {
        let is_unshared = UNSHARED_DIRECTORIES.iter().any(|it| path.starts_with(it))
            || UNSHARED_SUFFIXES.iter().any(|it| path.ends_with(it));
        if is_unshared || !entry.xattrs.is_empty() {
            return None;
        }
        let matching = |layer: &LayerFiles| {
            let file = layer.regular_file(path).ok()?;
            let stat = file.metadata().ok()?;
            let is_equal = (stat.len(), mtime_of(&stat)) == (entry.size, entry.mtime)
                && (stat.uid(), stat.gid(), stat.mode() & 0o7777)
                    == (entry.uid, entry.gid, entry.mode)
                && read_xattrs(&file, is_portable_xattr).is_ok_and(|it| it.is_empty());
            is_equal.then(|| (file, stat.ino()))
        };
        let mut found = self.current.as_ref().and_then(matching);
        if found.is_none() {
            // Most layers have no sibling, so the search becomes rarer with each failure.
            self.misses += 1;
            if !self.misses.is_power_of_two() && entry.size < LARGE_FILE_BYTES {
                return None;
            }
            let mut layers = self.directories.iter().filter_map(|it| LayerFiles::open_in(it).ok());
            let (file, layer) = layers.find_map(|layer| Some((matching(&layer)?, layer)))?;
            (found, self.current) = (Some(file), Some(layer));
        }
        let (file, inode) = found?;
        self.used_inodes.insert(inode).then_some(file)
    }
}

/// Reads `content` up to its first difference from `stored`. A stored file that cannot be read differs.
pub(super) fn compare(stored: File, content: &mut dyn Read, bytes: u64) -> io::Result<Comparison> {
    let capacity = usize::try_from(bytes).map_or(COPY_BYTES, |bytes| bytes.min(COPY_BYTES));
    let (mut expected, mut actual) = (vec![0; capacity], vec![0; capacity]);
    let (mut equal_bytes, mut hasher) = (0, ContentHasher::default());
    let count = loop {
        let count = content.read(&mut expected)?;
        let is_read = stored.read_exact_at(&mut actual[..count], equal_bytes).is_ok();
        if count == 0 || !is_read || expected[..count] != actual[..count] {
            break count;
        }
        hasher.update(&expected[..count]);
        equal_bytes += count as u64;
    };
    expected.truncate(count);
    let consumed = stored.take(equal_bytes).chain(Cursor::new(expected));
    Ok(Comparison { hash: (count == 0).then(|| hasher.finish()), consumed })
}
