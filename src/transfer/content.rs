//! Reads and hashes file content, and finds its holes.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use aws_lc_rs::digest::{SHA256, digest};
use rustix::fs::{SeekFrom, seek};
use rustix::io::Errno;

/// The unit in which content is sent.
pub(super) const BLOCK_BYTES: usize = 16 << 10;

/// The unit in which content is compared first. The receiver refuses a longer chunk.
pub(super) const CHUNK_BYTES_MAX: u32 = 512 << 10;

/// A SHA-256 hash.
pub(super) type Hash = [u8; 32];

fn hash(bytes: &[u8]) -> Hash {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest(&SHA256, bytes).as_ref());
    hash
}

pub(super) fn block_hashes(chunk: &[u8]) -> Vec<Hash> {
    chunk.chunks(BLOCK_BYTES).map(hash).collect()
}

pub(super) fn chunk_hash(blocks: &[Hash]) -> Hash {
    hash(blocks.as_flattened())
}

/// A reusable buffer for one chunk.
#[derive(Default)]
pub(super) struct ChunkBuffer(Vec<u8>);

impl ChunkBuffer {
    /// Reads a range. Fills it with zeros beyond the end of a file that was truncated meanwhile.
    pub(super) fn read(&mut self, file: &File, offset: u64, length: u32) -> io::Result<&[u8]> {
        let length = length as usize;
        if self.0.len() < length {
            self.0 = vec![0; length];
        }
        let (chunk, mut filled) = (&mut self.0[..length], 0);
        while filled < length {
            match file.read_at(&mut chunk[filled..], offset + filled as u64) {
                Ok(0) => break,
                Ok(count) => filled += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        chunk[filled..].fill(0);
        Ok(chunk)
    }
}

/// The first range without holes within `range`. Empty, at the end of `range`, if there is none.
pub(super) fn next_extent(file: &File, range: Range<u64>) -> io::Result<Range<u64>> {
    let find = |position| match seek(file, position) {
        Ok(offset) => Ok(offset.min(range.end)),
        Err(Errno::NXIO) => Ok(range.end),
        Err(error) => Err(error),
    };
    let start = find(SeekFrom::Data(range.start))?;
    if start == range.end {
        return Ok(start..start);
    }
    // A writer may have punched a hole at `start` since. The caller must still make progress.
    Ok(start..find(SeekFrom::Hole(start))?.max(start + 1))
}
