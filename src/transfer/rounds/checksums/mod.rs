//! The checksums of a standby copy: a CRC-32 for each block of each regular file.
//!
//! The standby computes a checksum from the bytes that a round has sent, before they reach its disk.
//! `log` stores the checksums, `verify` compares a copy with them, and `deferred` finishes that
//! comparison after the services have started.
//!
//! A block that the copy had before its log began has the checksum [`UNKNOWN`]. Such a block is not
//! verified until a round has read it from the disk.

pub mod deferred;
mod frames;
mod log;
mod verify;

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use skep_base::time::Wall;
use skep_model::restore_point::Point;

pub(crate) use self::log::{ChecksumLog, Checksummed};
pub use self::verify::Verification;
use super::{Change, Sink, blocks};
use crate::PassError;
use crate::content::BLOCK_BYTES;
use crate::protocol::FileKind;

/// Stands for the checksum of a block whose correct content is not known.
const UNKNOWN: u32 = 0;

/// The result is never [`UNKNOWN`].
fn checksum(block: &[u8]) -> u32 {
    crc32fast::hash(block).max(1)
}

/// Identifies a restore point. The number alone does not, because a repair starts again at 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PointId {
    number: u64,
    time: Wall,
}

impl PointId {
    pub(crate) const fn of(point: &Point) -> Self {
        Self { number: point.number, time: point.time }
    }
}

/// One entry of the log. The entries correspond to the [changes](Change) of the rounds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Record {
    /// A regular file. An existing one keeps its blocks up to the length.
    File { path: Vec<u8>, length: u64, modified: (i64, i64) },
    /// A block of the last `File`.
    Block { number: u32, checksum: [u8; 4] },
    /// These blocks of the last `File` hold only zeros.
    Zeros { start: u32, end: u32 },
    /// The path is a directory. An existing directory keeps its files.
    Directory { path: Vec<u8> },
    /// No regular file is at this path or below it.
    Remove { path: Vec<u8> },
    /// The records up to here describe this restore point.
    Commit(PointId),
}

impl Record {
    const fn block(number: u32, checksum: u32) -> Self {
        Self::Block { number, checksum: checksum.to_le_bytes() }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct FileChecksums {
    length: u64,
    /// The modification time, in seconds and nanoseconds.
    modified: (i64, i64),
    /// The number and the checksum of each block, sorted by number. The other blocks hold zeros.
    blocks: Vec<(u32, u32)>,
}

impl FileChecksums {
    /// The positions in [`Self::blocks`] of the blocks in this range.
    fn positions(&self, range: Range<u32>) -> Range<usize> {
        let position = |block| self.blocks.partition_point(|(number, _)| *number < block);
        position(range.start)..position(range.end.max(range.start))
    }

    /// `None` for a block of zeros.
    fn get(&self, number: u32) -> Option<u32> {
        let found = self.blocks.binary_search_by_key(&number, |(number, _)| *number);
        found.ok().map(|position| self.blocks[position].1)
    }

    fn set(&mut self, number: u32, checksum: u32) {
        match self.blocks.binary_search_by_key(&number, |(number, _)| *number) {
            Ok(position) => self.blocks[position].1 = checksum,
            Err(position) => self.blocks.insert(position, (number, checksum)),
        }
    }

    fn forget(&mut self, range: Range<u32>) {
        let positions = self.positions(range);
        self.blocks[positions].iter_mut().for_each(|(_, checksum)| *checksum = UNKNOWN);
    }

    fn set_length(&mut self, length: u64) {
        if length == self.length {
            return;
        }
        // The block in which the shorter version ends has a new length. A round normally sends it.
        let shorter = length.min(self.length);
        self.forget(blocks::containing(shorter)..blocks::count(shorter));
        self.blocks.truncate(self.positions(0..blocks::count(length)).end);
        self.length = length;
    }

    fn has_unknown_blocks(&self) -> bool {
        self.blocks.iter().any(|(_, checksum)| *checksum == UNKNOWN)
    }

    fn header(&self, path: &[u8]) -> Record {
        Record::File { path: path.to_vec(), length: self.length, modified: self.modified }
    }
}

/// The checksums of one restore point. They take 0.5 MiB of memory for each GiB of content, so a
/// node loads them only while it needs them.
#[derive(Debug, Default)]
pub(crate) struct Checksums {
    /// By the path in the [`Tree`](super::Tree).
    files: BTreeMap<Vec<u8>, FileChecksums>,
    /// The path of the last [`Record::File`].
    current: Vec<u8>,
}

impl Checksums {
    fn apply(&mut self, record: Record) {
        match record {
            Record::File { path, length, modified } => {
                self.remove_below(&path);
                let file = self.files.entry(path.clone()).or_default();
                file.set_length(length);
                file.modified = modified;
                self.current = path;
            }
            Record::Block { number, checksum } => {
                if let Some(file) = self.files.get_mut(&self.current) {
                    file.set(number, u32::from_le_bytes(checksum));
                }
            }
            Record::Zeros { start, end } => {
                if let Some(file) = self.files.get_mut(&self.current) {
                    file.blocks.drain(file.positions(start..end));
                }
            }
            Record::Directory { path } => drop(self.files.remove(&path)),
            Record::Remove { path } => {
                self.remove_below(&path);
                self.files.remove(&path);
            }
            Record::Commit(_) => {}
        }
    }

    fn remove_below(&mut self, directory: &[u8]) {
        // In ASCII, '0' follows '/'.
        let range = [directory, b"/"].concat()..[directory, b"0"].concat();
        for path in Vec::from_iter(self.files.range(range).map(|(path, _)| path.clone())) {
            self.files.remove(&path);
        }
    }

    fn has_unknown_blocks(&self) -> bool {
        self.files.values().any(FileChecksums::has_unknown_blocks)
    }

    /// Keeps only the files of the root with this key.
    pub(crate) fn retain_root(&mut self, key: &str) {
        self.files.retain(|path, _| root_key(path) == key.as_bytes());
    }

    /// Returns a sink for the changes that lead back to an earlier restore point. It drops the
    /// checksums of the content that these changes replace, because that point does not need it.
    pub(crate) fn forget_replaced(&mut self) -> impl Sink {
        ReplacedContent { checksums: self, length: 0 }
    }
}

fn root_key(path: &[u8]) -> &[u8] {
    path.split(|byte| *byte == b'/').next().unwrap_or(path)
}

struct ReplacedContent<'a> {
    checksums: &'a mut Checksums,
    /// The earlier length of the current file.
    length: u64,
}

impl Sink for ReplacedContent<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let checksums = &mut *self.checksums;
        let replaced = match change {
            Change::Put { path, kind: FileKind::Regular { size }, .. } => {
                checksums.remove_below(&path);
                checksums.current = path;
                self.length = size;
                blocks::count(size)..u32::MAX
            }
            Change::Put { path, kind: FileKind::Directory, .. } => {
                checksums.apply(Record::Directory { path });
                return Ok(());
            }
            Change::Put { path, .. } | Change::Remove { path } => {
                checksums.apply(Record::Remove { path });
                return Ok(());
            }
            Change::Zeros { start, end } => start..end,
            Change::Block(block) => block..block.saturating_add(1),
            Change::Part { block, sector: 0 } => {
                let rest = self.length.saturating_sub(blocks::offset(block));
                let is_whole_block = data.len() as u64 >= rest.min(BLOCK_BYTES as u64);
                block..block.saturating_add(is_whole_block.into())
            }
            Change::Part { .. } | Change::EndOfPass => return Ok(()),
        };
        if let Some(file) = checksums.files.get_mut(&checksums.current) {
            file.forget(replaced);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    #[test]
    fn a_new_length_keeps_the_checksums_of_whole_blocks_only() {
        const BLOCK: u64 = BLOCK_BYTES as u64;
        let table: [(u64, &[(u32, u32)]); 6] = [
            (2 * BLOCK + 9, &[(0, 7), (2, 8)]),
            (2 * BLOCK + 5, &[(0, 7), (2, UNKNOWN)]),
            (5 * BLOCK, &[(0, 7), (2, UNKNOWN)]),
            (2 * BLOCK, &[(0, 7)]),
            (BLOCK + 1, &[(0, 7)]),
            (0, &[]),
        ];
        for (length, expected) in table {
            let blocks = vec![(0, 7), (2, 8)];
            let mut file = FileChecksums { length: 2 * BLOCK + 9, modified: (0, 0), blocks };
            file.set_length(length);
            assert_eq!(file.blocks, expected, "length {length}");
        }
    }

    #[test]
    fn formats_are_stable() {
        let path = || b"key/db".to_vec();
        let records = [
            Record::File { path: path(), length: 20_000, modified: (1_700_000_000, 5) },
            Record::block(1, checksum(b"row")),
            Record::Zeros { start: 0, end: 1 },
            Record::Directory { path: path() },
            Record::Remove { path: path() },
            Record::Commit(PointId { number: 3, time: Wall(9) }),
        ];
        let file = FileChecksums { length: 3, modified: (7, 5), blocks: vec![(0, 300)] };
        let deferred = deferred::DeferredFile {
            remaining: verify::Remaining { path: path(), file, next_block: 1 },
            stamp: (12, 8, 6),
            boot_id: Some("boot".to_owned()),
        };
        let line = |frame: Vec<u8>| hex::encode(&frame) + "\n";
        let lines = [frames::encode(&records), frames::encode(&[deferred])].map(line);
        expect_test::expect_file!["../../../../tests/data/wire/checksums-level-14.txt"]
            .assert_eq(&lines.concat());
    }
}
