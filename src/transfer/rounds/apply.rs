//! Writes changes to a tree. Their sender is not trusted, and nothing else writes to the tree.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

use skep_archive::descriptor_path;

use super::blocks::{SECTOR_BYTES, offset};
use super::{Change, Sink, Tree, links, stamp};
use crate::metadata::{Metadata, kind_of};
use crate::protocol::FileKind;
use crate::receive::{ENTRY_BYTES, Target, create, remove};
use crate::{PassError, Space};

/// Writeback starts after this many bytes, so that dirty pages do not delay the Raft log's syncs.
const DIRTY_BYTES_MAX: usize = 4 << 20;

pub struct Applier<'a> {
    pub(super) tree: &'a Tree,
    /// `None` while stored changes are replayed.
    pub(super) space: Option<Space<'a>>,
    /// The regular file of the last `Put`. It gets its metadata after its blocks.
    current: Option<Target>,
    dirty_bytes: usize,
}

impl_debug!(Applier<'_> { .. });

impl<'a> Applier<'a> {
    pub const fn new(tree: &'a Tree, space: Space<'a>) -> Self {
        Self { tree, space: Some(space), current: None, dirty_bytes: 0 }
    }

    /// An applier that may use the disk's reserve. It skips a path outside the tree's roots, and
    /// one whose directory an interrupted replay has already removed.
    pub const fn for_replay(tree: &'a Tree) -> Self {
        Self { tree, space: None, current: None, dirty_bytes: 0 }
    }

    fn put(&mut self, path: &[u8], kind: &FileKind, metadata: Metadata) -> io::Result<()> {
        let Some(location) = self.tree.locate(path)? else {
            return self.space.as_ref().map_or(Ok(()), |_| Err(io::ErrorKind::NotFound.into()));
        };
        // Later code follows the path of a root.
        if location.is_root && !matches!(kind, FileKind::Directory | FileKind::Regular { .. }) {
            return Err(io::Error::other("it is neither a directory nor a regular file"));
        }
        let (file, stat) = match location.open()? {
            Some((file, stat)) if is_kept(&file, &stat, kind)? => {
                if stat.is_file() && stat.nlink() > 1 {
                    links::detach(&location, &file)?;
                    location.open()?.ok_or(io::ErrorKind::NotFound)?
                } else {
                    (file, stat)
                }
            }
            existing => {
                location.change(&|directory, name| {
                    existing.iter().try_for_each(|_| remove(directory, name))?;
                    create(directory, name, kind).map(drop)
                })?;
                location.open()?.ok_or(io::ErrorKind::NotFound)?
            }
        };
        let FileKind::Regular { size } = *kind else { return metadata.apply(&file, true) };
        let file = File::options().read(true).write(true).open(descriptor_path(&file))?;
        if stat.len() != size {
            file.set_len(size)?;
        }
        self.current = Some(Target { file, path: self.tree.display(path), size, metadata });
        Ok(())
    }

    fn write_content(&mut self, start: u64, end: u64, data: &[u8]) -> Result<(), PassError> {
        let target = match &self.current {
            Some(it) if start < end.min(it.size) && (data.is_empty() || end <= it.size) => it,
            None if self.space.is_none() => return Ok(()),
            _ => return Err(PassError::protocol("content outside a file")),
        };
        if data.is_empty() {
            return target.punch(start..end.min(target.size)).map_err(|it| target.error(&it));
        }
        target.file.write_all_at(data, start).map_err(|it| target.error(&it))?;
        self.dirty_bytes += data.len();
        if self.dirty_bytes > DIRTY_BYTES_MAX {
            self.dirty_bytes = 0;
            stamp::write_back(&target.file, false).map_err(|it| target.error(&it))?;
        }
        Ok(())
    }

    fn close_file(&mut self) -> Result<(), PassError> {
        let Some(target) = self.current.take() else { return Ok(()) };
        target.metadata.apply(&target.file, true).map_err(|error| target.error(&error))
    }
}

impl Sink for Applier<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        if let (Some(space), Change::Put { .. } | Change::Block(_) | Change::Part { .. }) =
            (&mut self.space, &change)
        {
            space.take(ENTRY_BYTES.max(data.len() as u64))?;
        }
        match change {
            Change::Put { path, kind, metadata } => {
                self.close_file()?;
                self.put(&path, &kind, metadata).map_err(|it| self.tree.error("write", &path, &it))
            }
            Change::Block(at) => {
                self.write_content(offset(at), offset(at) + data.len() as u64, data)
            }
            Change::Part { block, sector } => {
                let start = offset(block) + u64::from(sector) * SECTOR_BYTES as u64;
                self.write_content(start, start + data.len() as u64, data)
            }
            Change::Zeros { start, end } => self.write_content(offset(start), offset(end), &[]),
            Change::Remove { path } => {
                self.close_file()?;
                let removed = self
                    .tree
                    .locate(&path)
                    .and_then(|found| found.map_or(Ok(()), |entry| entry.change(&remove)));
                removed.map_err(|error| self.tree.error("remove", &path, &error))
            }
            Change::EndOfPass => self.close_file(),
        }
    }
}

/// Whether a `Put` of this kind changes an existing file in place.
pub(super) fn is_kept(file: &File, stat: &fs::Metadata, kind: &FileKind) -> io::Result<bool> {
    Ok(matches!(kind, FileKind::Regular { .. } if stat.is_file()) || kind_of(file, stat)? == *kind)
}
