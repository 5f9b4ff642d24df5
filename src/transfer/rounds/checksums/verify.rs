//! Compares the files of a copy with their checksums, as far as a deadline allows.
//!
//! The most recently modified files come first, because the services will probably write to those
//! soon. The small ones among them precede the large ones, which `deferred` can verify after a write.

use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::time::Instant;

use nix::libc::{EBADMSG, EIO, EUCLEAN};
use serde::{Deserialize, Serialize};
use skep_base::time::Wall;
use skep_model::data_name::DataName;

use super::{Checksums, FileChecksums, PointId, UNKNOWN, checksum, root_key};
use crate::PassError;
use crate::content::{BLOCK_BYTES, ChunkBuffer};
use crate::rounds::blocks::{self, Content, READ_BLOCKS};
use crate::rounds::hint::{BlockSet, CHANGING_BYTES_MIN, Watch};
use crate::rounds::{Tree, tree};

/// Services are likely to write to a file that was modified within this time before the last round.
const RECENT_WRITE_SECS: i64 = 24 * 3_600;

/// The progress of the verification of one copy.
#[derive(Debug, Default)]
pub struct Verification {
    /// The next file is the last one.
    pub(super) remaining: Vec<Remaining>,
    /// The path of each damaged file, and a sentence about it.
    damaged: Vec<(Vec<u8>, String)>,
    /// Of the restore point.
    pub(super) time: Wall,
}

/// The part of a file that has yet to be verified.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Remaining {
    pub(super) path: Vec<u8>,
    pub(super) file: FileChecksums,
    pub(super) next_block: u32,
}

/// What reading a file has shown.
pub(super) enum Verdict {
    Intact,
    /// The end of a sentence that begins with the file's name.
    Damaged(String),
    OutOfTime,
}

impl Verdict {
    fn of(has_difference: io::Result<bool>) -> io::Result<Self> {
        match has_difference {
            Ok(false) => Ok(Self::Intact),
            Ok(true) => Ok(Self::Damaged("does not match its checksums".to_owned())),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(Self::OutOfTime),
            // The disk or the file system reports the damage itself.
            Err(error) if matches!(error.raw_os_error(), Some(EIO | EBADMSG | EUCLEAN)) => {
                Ok(Self::Damaged(format!("cannot be read ({error})")))
            }
            Err(error) => Err(error),
        }
    }
}

impl Verification {
    pub(crate) fn new(checksums: Checksums, point: PointId) -> Self {
        let has_checksums = |file: &FileChecksums| {
            file.blocks.is_empty() || file.blocks.iter().any(|(_, sum)| *sum != UNKNOWN)
        };
        let files = checksums.files.into_iter().filter(|(_, file)| has_checksums(file));
        let mut remaining =
            Vec::from_iter(files.map(|(path, file)| Remaining { path, file, next_block: 0 }));
        remaining.sort_by_key(|it| (it.is_recent(point.time) && !it.is_large(), it.file.modified));
        Self { remaining, damaged: Vec::new(), time: point.time }
    }

    /// Reads files from the disk until all are verified, or the deadline has passed.
    pub fn run(&mut self, tree: &Tree, deadline: Option<Instant>) -> Result<(), PassError> {
        let mut buffer = ChunkBuffer::default();
        while let Some(next) = self.remaining.last_mut() {
            let verdict = match tree.open(&next.path)?.filter(|(_, stat)| stat.is_file()) {
                None => Verdict::Damaged("is missing".to_owned()),
                Some((file, stat)) => next
                    .verify(&file, stat.len(), &mut buffer, deadline)
                    .map_err(|error| tree.error("read", &next.path, &error))?,
            };
            match verdict {
                Verdict::Intact => {}
                Verdict::Damaged(fault) => {
                    let sentence = format!("{:?} {fault}", tree.display(&next.path));
                    self.damaged.push((std::mem::take(&mut next.path), sentence));
                }
                Verdict::OutOfTime => break,
            }
            self.remaining.pop();
        }
        self.damaged.sort();
        Ok(())
    }

    /// A sentence for each damaged file, such as `"data/db" does not match its checksums`.
    pub fn damaged_files(&self) -> Vec<String> {
        self.damaged.iter().map(|(_, sentence)| sentence.clone()).collect()
    }

    pub fn has_damage_in(&self, name: &DataName) -> bool {
        let key = Tree::key(name);
        self.damaged.iter().any(|(path, _)| root_key(path) == key.as_bytes())
    }

    pub fn has_remaining_files_in(&self, name: &DataName) -> bool {
        self.remaining_in(name).next().is_some()
    }

    /// In the order of their verification.
    pub(super) fn remaining_in(&self, name: &DataName) -> impl Iterator<Item = &Remaining> {
        let key = Tree::key(name);
        self.remaining.iter().rev().filter(move |file| root_key(&file.path) == key.as_bytes())
    }
}

impl Remaining {
    /// Whether the file was modified shortly before the round at this time.
    pub(super) const fn is_recent(&self, round: Wall) -> bool {
        self.file.modified.0 > (round.0 / 1_000_000).cast_signed() - RECENT_WRITE_SECS
    }

    /// Whether the write hint can watch the file.
    pub(super) const fn is_large(&self) -> bool {
        self.file.length >= CHANGING_BYTES_MIN
    }

    /// `file` is an `O_PATH` descriptor of a regular file with this length.
    pub(super) fn verify(
        &mut self,
        file: &File,
        length: u64,
        buffer: &mut ChunkBuffer,
        deadline: Option<Instant>,
    ) -> io::Result<Verdict> {
        let expected = self.file.length;
        if length != expected {
            return Ok(Verdict::Damaged(format!("has {length} bytes instead of {expected}")));
        }
        let compared = self.compare(file, buffer, deadline, &mut |_block| ControlFlow::Break(()));
        Verdict::of(compared.map(|flow| flow.is_break()))
    }

    /// Verifies the blocks that no service has written since `watch` began. Returns `None` if the watch
    /// has missed writes.
    pub(super) fn verify_unwritten(
        &mut self,
        file: &File,
        watch: &mut Watch,
        buffer: &mut ChunkBuffer,
    ) -> io::Result<Option<Verdict>> {
        let mut differing = BlockSet::default();
        let compared = self.compare(file, buffer, None, &mut |block| {
            differing.insert(block);
            ControlFlow::Continue(())
        });
        if let Err(error) = compared {
            return Verdict::of(Err(error)).map(Some);
        }
        let content = Content { file: tree::read(file)?, size: file.metadata()?.len() };
        // The watch needs only the numbers of the former blocks, and not their hashes.
        let former = Vec::from_iter((0..blocks::count(self.file.length)).map(|it| (it, [0; 8])));
        let is_damaged = watch.has_unwritten(&content, &former, differing)?;
        is_damaged.map(|is_damaged| Verdict::of(Ok(is_damaged))).transpose()
    }

    /// Passes each block that lacks its checksum to `on_difference`. Fails with `TimedOut` after the
    /// deadline.
    fn compare(
        &mut self,
        file: &File,
        buffer: &mut ChunkBuffer,
        deadline: Option<Instant>,
        on_difference: &mut dyn FnMut(u32) -> ControlFlow<()>,
    ) -> io::Result<ControlFlow<()>> {
        blocks::check(deadline)?;
        let content = Content { file: tree::read(file)?, size: self.file.length };
        let count = blocks::count(content.size);
        // The page cache may still have what the disk has lost.
        content.drop_cache(&(self.next_block..count))?;
        while self.next_block < count {
            blocks::check(deadline)?;
            // A hole needs no reading, unless the file should have content there.
            let expected = self.file.blocks.get(self.file.positions(0..self.next_block).end);
            let next_expected = expected.map_or(count, |(number, _)| *number);
            self.next_block = content.next_data(self.next_block)?.min(next_expected);
            for block in content.read(buffer, self.next_block, READ_BLOCKS)?.chunks(BLOCK_BYTES) {
                let is_intact = match self.file.get(self.next_block) {
                    None => blocks::is_zeros(block),
                    Some(stored) => stored == UNKNOWN || stored == checksum(block),
                };
                if !is_intact && on_difference(self.next_block).is_break() {
                    return Ok(ControlFlow::Break(()));
                }
                self.next_block += 1;
            }
        }
        Ok(ControlFlow::Continue(()))
    }
}
