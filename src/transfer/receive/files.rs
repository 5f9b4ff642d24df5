//! Compares and writes the content of regular files.
//!
//! A file stays open until its last chunk is complete, which may be after later entries have
//! arrived. Its metadata is applied then, because a write would change it.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;
use skep_archive::descriptor_path;

use crate::PassError;
use crate::content::{
    BLOCK_BYTES, CHUNK_BYTES_MAX, ChunkBuffer, Hash, block_hashes, chunk_hash, next_extent,
};
use crate::metadata::Metadata;
use crate::protocol::{Message, WINDOW_CHUNKS_MAX};

/// The usual block size of a file system.
const PAGE_BYTES: u64 = 4 << 10;

/// The regular files that are incomplete.
pub(super) struct Files {
    /// The file that `Hole` and `Chunk` messages refer to.
    current: Option<Cursor>,
    /// The chunks that wait for their blocks, oldest first.
    differing: VecDeque<Chunk>,
    buffer: ChunkBuffer,
    verify: bool,
}

/// A regular file that is open for writing.
pub(crate) struct Target {
    pub(crate) file: File,
    pub(crate) path: String,
    pub(crate) size: u64,
    pub(crate) metadata: Metadata,
}

struct Cursor {
    target: Rc<Target>,
    offset: u64,
    /// The first range with existing data that ends after `offset`. Cached, because some file
    /// systems scan the whole file for it.
    extent: Range<u64>,
}

struct Chunk {
    target: Rc<Target>,
    offset: u64,
    length: u32,
    hash: Hash,
}

impl Files {
    pub(super) fn new(verify: bool) -> Self {
        Self { current: None, differing: VecDeque::new(), buffer: ChunkBuffer::default(), verify }
    }

    pub(super) const fn expects_content(&self) -> bool {
        self.current.is_some()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.current.is_none() && self.differing.is_empty()
    }

    /// Starts a regular file, given as an `O_PATH` descriptor.
    pub(super) fn open(
        &mut self,
        file: &File,
        path: String,
        size: u64,
        metadata: Metadata,
    ) -> Result<(), PassError> {
        let open = || -> io::Result<File> {
            let file = File::options().read(true).write(true).open(descriptor_path(file))?;
            if file.metadata()?.len() != size {
                file.set_len(size)?;
            }
            Ok(file)
        };
        let file = open().map_err(|error| PassError::file("write", &path, &error))?;
        let target = Rc::new(Target { file, path, size, metadata });
        if self.verify {
            // Compare what is on the disk, not what an earlier pass left in the page cache.
            target.release_cache(0..size);
        }
        self.advance(Cursor { target, offset: 0, extent: 0..0 }, 0)
    }

    pub(super) fn hole(&mut self, length: u64) -> Result<(), PassError> {
        let cursor = self.take_cursor(length)?;
        let target = &cursor.target;
        target.punch(cursor.offset..cursor.offset + length).map_err(|it| target.error(&it))?;
        self.advance(cursor, length)
    }

    /// Compares the next chunk, and returns the response.
    pub(super) fn compare(&mut self, length: u32, hash: Hash) -> Result<Message, PassError> {
        if length > CHUNK_BYTES_MAX || self.differing.len() >= WINDOW_CHUNKS_MAX {
            return Err(PassError::protocol("too much data at once"));
        }
        let mut cursor = self.take_cursor(length.into())?;
        let (target, offset) = (&cursor.target, cursor.offset);
        if cursor.extent.end <= offset {
            let extent = next_extent(&target.file, offset..target.size);
            cursor.extent = extent.map_err(|error| target.error(&error))?;
        }
        // A hole counts as missing even if the sender has zeros there, so that they get allocated.
        let present = if cursor.extent.start <= offset { cursor.extent.end - offset } else { 0 };
        let present = u32::try_from(present).unwrap_or(u32::MAX).min(length);
        let bytes = self.buffer.read(&target.file, offset, present);
        let blocks = block_hashes(bytes.map_err(|error| target.error(&error))?);
        let response = if present == length && chunk_hash(&blocks) == hash {
            Message::Same
        } else {
            self.differing.push_back(Chunk { target: Rc::clone(target), offset, length, hash });
            Message::Differs(blocks)
        };
        self.advance(cursor, length.into())?;
        Ok(response)
    }

    pub(super) fn write_block(&self, index: u32, block: &[u8]) -> Result<(), PassError> {
        let start = u64::from(index) * BLOCK_BYTES as u64;
        let fits = |chunk: &&Chunk| start + block.len() as u64 <= u64::from(chunk.length);
        let Some(Chunk { target, offset, .. }) = self.differing.front().filter(fits) else {
            return Err(PassError::protocol("a block outside its chunk"));
        };
        target.file.write_all_at(block, offset + start).map_err(|error| target.error(&error))
    }

    pub(super) fn end_chunk(&mut self) -> Result<(), PassError> {
        let Some(Chunk { target, offset, length, hash }) = self.differing.pop_front() else {
            return Err(PassError::protocol("the end of an unknown chunk"));
        };
        if self.verify {
            let bytes = self.buffer.read(&target.file, offset, length);
            if chunk_hash(&block_hashes(bytes.map_err(|error| target.error(&error))?)) != hash {
                return Err(PassError::Failed(
                    format!(
                        "the copy of {:?} differs from the original: a process is still writing to \
                     the volume, or a disk is faulty",
                        target.path
                    )
                    .into(),
                ));
            }
        }
        target.release_cache(offset..offset + u64::from(length));
        self.release(target)
    }

    /// Takes the current file, if it has room for `length` more bytes.
    fn take_cursor(&mut self, length: u64) -> Result<Cursor, PassError> {
        let cursor = self.current.take();
        let cursor = cursor.filter(|it| (1..=it.target.size - it.offset).contains(&length));
        cursor.ok_or_else(|| PassError::protocol("content outside a file"))
    }

    fn advance(&mut self, mut cursor: Cursor, length: u64) -> Result<(), PassError> {
        cursor.offset += length;
        if cursor.offset == cursor.target.size {
            return self.release(cursor.target);
        }
        self.current = Some(cursor);
        Ok(())
    }

    /// Applies the file's metadata if this is the last reference to it.
    fn release(&self, target: Rc<Target>) -> Result<(), PassError> {
        let Some(target) = Rc::into_inner(target) else { return Ok(()) };
        target.metadata.apply(&target.file, self.verify).map_err(|error| target.error(&error))
    }
}

impl Target {
    pub(crate) fn error(&self, error: &io::Error) -> PassError {
        PassError::file("write", &self.path, error)
    }

    /// Starts writing a range of a large file to the disk, and drops its clean pages. Otherwise
    /// dirty pages would pile up and delay the syncs of the Raft log.
    fn release_cache(&self, range: Range<u64>) {
        let length = (range.end - range.start).try_into().ok();
        if self.size >= u64::from(CHUNK_BYTES_MAX)
            && let Err(error) = fadvise(&self.file, range.start, length, Advice::DontNeed)
        {
            log::debug!("cannot release the cache of {:?}: {error}", self.path);
        }
    }

    /// Turns a range into a hole, or into zeros if the file system has no holes.
    pub(crate) fn punch(&self, range: Range<u64>) -> io::Result<()> {
        let start = next_extent(&self.file, range.clone())?.start;
        if start == range.end {
            return Ok(());
        }
        // The last block of a file is freed only if the hole covers all of it.
        let is_last = range.end == self.size;
        let end = if is_last { range.end.next_multiple_of(PAGE_BYTES) } else { range.end };
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        match fallocate(&self.file, flags, start, end - start) {
            Err(Errno::OPNOTSUPP) => self.zero(start..range.end),
            result => Ok(result?),
        }
    }

    /// Overwrites the data within a range with zeros.
    fn zero(&self, mut range: Range<u64>) -> io::Result<()> {
        let zeros = vec![0; BLOCK_BYTES];
        while !range.is_empty() {
            let extent = next_extent(&self.file, range.clone())?;
            let length = usize::try_from(extent.end - extent.start).unwrap_or(usize::MAX);
            let block = &zeros[..length.min(BLOCK_BYTES)];
            self.file.write_all_at(block, extent.start)?;
            range.start = extent.start + block.len() as u64;
        }
        Ok(())
    }
}
