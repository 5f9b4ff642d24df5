//! Hashes the blocks of a file.
//!
//! The hash is XXH3 with a random seed that containers do not know. It runs while the writers are
//! paused, where SHA-256 would be too slow. A block of zeros counts as a hole.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::time::Instant;

use rustix::fs::{Advice, SeekFrom, fadvise, seek};
use twox_hash::XxHash3_64;

use crate::content::{BLOCK_BYTES, ChunkBuffer};
use crate::metadata::Metadata;
use crate::protocol::FileKind;

/// The hash of a hole.
pub(super) const ZEROS: u64 = 0;

/// How many blocks one system call reads. They fit into a processor's cache.
pub(super) const READ_BLOCKS: usize = 8;

/// The unit in which an undo log can store a part of a block. A block has 32 of them.
pub(super) const SECTOR_BYTES: usize = BLOCK_BYTES / 32;

/// Fewer blocks are not worth another thread.
const THREAD_BLOCKS_MIN: usize = 256;

pub(super) fn offset(block: u32) -> u64 {
    u64::from(block) * BLOCK_BYTES as u64
}

/// The block that holds this byte.
pub(super) fn containing(offset: u64) -> u32 {
    u32::try_from(offset / BLOCK_BYTES as u64).unwrap_or(u32::MAX)
}

pub(super) fn count(size: u64) -> u32 {
    containing(size.saturating_add(BLOCK_BYTES as u64 - 1))
}

pub(super) fn is_zeros(block: &[u8]) -> bool {
    let (words, rest) = block.as_chunks::<16>();
    words.iter().all(|it| u128::from_ne_bytes(*it) == 0) && rest.iter().all(|it| *it == 0)
}

pub(super) fn hash(seed: u64, block: &[u8]) -> u64 {
    if is_zeros(block) { ZEROS } else { XxHash3_64::oneshot_with_seed(seed, block).max(1) }
}

/// The hash of a file's type, size and metadata. It is never 0.
pub(super) fn hash_header(seed: u64, kind: &FileKind, metadata: &Metadata) -> io::Result<u64> {
    let encoded = postcard::to_vec(&(kind, metadata)).map_err(io::Error::other)?;
    Ok(hash(seed, &encoded).max(1))
}

/// A regular file that is read as if it had exactly this size.
pub(crate) struct Content {
    pub(super) file: File,
    pub(super) size: u64,
}

impl Content {
    pub(super) fn read<'a>(
        &self,
        buffer: &'a mut ChunkBuffer,
        start: u32,
        blocks: usize,
    ) -> io::Result<&'a [u8]> {
        let length = self.size.saturating_sub(offset(start)).min((blocks * BLOCK_BYTES) as u64);
        buffer.read(&self.file, offset(start), u32::try_from(length).map_err(io::Error::other)?)
    }

    /// The first block from `start` on that is no hole, or else the number of blocks. Waits for a
    /// write in progress.
    pub(super) fn next_data(&self, start: u32) -> io::Result<u32> {
        match seek(&self.file, SeekFrom::Data(offset(start))) {
            Ok(found) => Ok(containing(found).min(count(self.size))),
            Err(rustix::io::Errno::NXIO) => Ok(count(self.size)),
            Err(error) => Err(error.into()),
        }
    }

    /// The blocks that are no holes. Reads no content.
    pub(super) fn data_blocks(&self) -> io::Result<Vec<u32>> {
        let mut found = Vec::new();
        let mut start = self.next_data(0)?;
        while start < count(self.size) {
            // A block may begin with a hole that is shorter than it.
            let hole = seek(&self.file, SeekFrom::Hole(offset(start)))?;
            let end = count(hole.min(self.size)).max(start + 1);
            found.extend(start..end);
            start = self.next_data(end)?;
        }
        Ok(found)
    }

    /// Makes the next read of these blocks come from the disk.
    pub(super) fn drop_cache(&self, range: &Range<u32>) -> io::Result<()> {
        let length = NonZeroU64::new(offset(range.end) - offset(range.start));
        Ok(fadvise(&self.file, offset(range.start), length, Advice::DontNeed)?)
    }

    /// Fails with `TimedOut` after the deadline.
    pub(super) fn hashes(
        &self,
        range: Range<u32>,
        seed: u64,
        threads: usize,
        deadline: Option<Instant>,
    ) -> io::Result<Vec<u64>> {
        let fill = |start: u32, hashes: &mut [u64]| -> io::Result<()> {
            let mut buffer = ChunkBuffer::default();
            for (hashes, start) in
                hashes.chunks_mut(READ_BLOCKS).zip((start..).step_by(READ_BLOCKS))
            {
                check(deadline)?;
                let blocks = self.read(&mut buffer, start, hashes.len())?.chunks(BLOCK_BYTES);
                hashes.iter_mut().zip(blocks).for_each(|(it, block)| *it = hash(seed, block));
            }
            Ok(())
        };
        let mut hashes = vec![ZEROS; range.len()];
        let share = range.len().div_ceil(threads).max(THREAD_BLOCKS_MIN);
        std::thread::scope(|scope| {
            let mut parts = range.step_by(share).zip(hashes.chunks_mut(share));
            let (own, mut others) = (parts.next(), Vec::new());
            for (start, part) in parts {
                let thread = std::thread::Builder::new().name("transfer".to_owned());
                others.push(thread.spawn_scoped(scope, move || fill(start, part))?);
            }
            own.map_or(Ok(()), |(start, part)| fill(start, part))?;
            others.into_iter().try_for_each(|thread| {
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        })?;
        Ok(hashes)
    }
}

pub(super) fn check(deadline: Option<Instant>) -> io::Result<()> {
    if deadline.is_some_and(|it| Instant::now() > it) {
        Err(io::ErrorKind::TimedOut.into())
    } else {
        Ok(())
    }
}
