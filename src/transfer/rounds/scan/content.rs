//! Compares the content of a regular file with the index: all of it, or the blocks of the hint.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::time::Instant;

use nix::sys::stat::fstat;
use rustix::fs::{Advice, fadvise};
use skep_model::standby::Method;

use super::{Scanner, Stop};
use crate::content::{BLOCK_BYTES, ChunkBuffer};
use crate::rounds::Change;
use crate::rounds::blocks::{self, Content, READ_BLOCKS, ZEROS};
use crate::rounds::hint::{BlockSet, Watch};
use crate::rounds::index::{Block, UNKNOWN};
use crate::rounds::query::{Query, positions};
use crate::rounds::stamp::Status;

/// How many blocks are hashed before those that differ are sent.
const WINDOW_BLOCKS: u32 = if cfg!(test) { 8 } else { 2_048 };

impl Scanner<'_> {
    /// Sends the blocks that differ from `known`, and updates it. Drops a watch that has failed.
    pub(super) fn compare(
        &mut self,
        content: &Content,
        known: &mut Vec<Block>,
        slot: &mut Option<Box<Watch>>,
        must_match: bool,
    ) -> Result<(), Stop> {
        let Some(watch) = slot else { return self.compare_all(content, known, must_match, None) };
        let hinted = match watch.changes(content, known, self.deadline.is_some()) {
            Ok(hinted) => hinted,
            Err(error) => {
                log::debug!(
                    "cannot use the write hint for {:?}: {error}",
                    self.tree.display(&self.path)
                );
                let is_unsupported = error.kind() == io::ErrorKind::Unsupported;
                self.hints.record(if is_unsupported {
                    Method::UnknownLayout
                } else {
                    Method::LostEvents
                });
                *slot = None;
                return self.compare_all(content, known, must_match, None);
            }
        };
        self.hints.record(watch.method);
        self.avoidable_time += watch.avoidable_time;
        if let Some(hinted) = hinted.as_ref().filter(|_| !watch.must_verify) {
            watch.is_unverified = true;
            self.compare_hinted(content, known, hinted)?;
            watch.finish();
            return Ok(());
        }
        let mut differing = BlockSet::default();
        self.compare_all(content, known, must_match, Some(&mut differing))?;
        watch.finish();
        watch.is_unverified = false;
        let hinted = hinted.filter(|_| self.deadline.is_none());
        match hinted.map_or(Ok(false), |it| watch.has_missed(content, known, &it, differing)) {
            Ok(false) => return Ok(()),
            Ok(true) => self.hints.report_miss(&self.tree.display(&self.path)),
            Err(error) => log::debug!("cannot check the write hint: {error}"),
        }
        *slot = None;
        Ok(())
    }

    /// Starts to watch a file that the copy has, so that its first change is not a reason to read it.
    pub(super) fn watch_unread(
        &mut self,
        directory: &File,
        content: &Content,
        status: &Status,
    ) -> Option<Box<Watch>> {
        let mut watch = self.hints.watch(directory, content, false)?;
        watch.changes(content, &[], false).ok()?;
        watch.finish();
        // The watch knows nothing of a write that began before it.
        (Status::of(&fstat(&content.file).ok()?) == *status).then_some(watch)
    }

    /// Hashes a range of blocks. Meanwhile, the copy's node hashes those that `known` lacks. During a
    /// pause it cannot be asked, and such blocks are sent.
    fn hash_window(
        &mut self,
        content: &Content,
        known: &mut Vec<Block>,
        range: Range<u32>,
    ) -> Result<Vec<u64>, Stop> {
        let window = positions(known, &range);
        let has_unknown = known[window.clone()].iter().any(|(_, hash)| *hash == UNKNOWN);
        // Without listed files, only the last block of an interrupted file is unknown. Sending
        // that block costs less than a round trip.
        let should_ask = has_unknown && self.index.listed_clock > 0;
        let peer = if should_ask { self.sink.peer() } else { None };
        let Some(peer) = peer else {
            return Ok(content.hashes(range, self.index.seed, self.threads, self.deadline)?);
        };
        let query = Query { path: self.path.clone(), blocks: range.clone() };
        peer.ask(&query)?;
        let hashes = content.hashes(range, self.index.seed, self.threads, self.deadline);
        let start = Instant::now();
        known.splice(window, peer.response(&query)?.blocks);
        self.avoidable_time += start.elapsed();
        Ok(hashes?)
    }

    fn compare_hinted(
        &mut self,
        content: &Content,
        known: &mut Vec<Block>,
        hinted: &BlockSet,
    ) -> Result<(), Stop> {
        // Readahead would fetch the unchanged blocks in between.
        fadvise(&content.file, 0, None, Advice::Random).map_err(io::Error::from)?;
        let (count, mut next, mut buffer) =
            (blocks::count(content.size), 0, ChunkBuffer::default());
        while let Some(start) = hinted.next(next).filter(|it| *it < count) {
            blocks::check(self.deadline)?;
            let length =
                (start..count).take(READ_BLOCKS).take_while(|it| hinted.contains(*it)).count();
            next = start;
            for block in content.read(&mut buffer, start, length)?.chunks(BLOCK_BYTES) {
                self.send_block(known, next, block)?;
                next += 1;
            }
        }
        Ok(())
    }

    fn compare_all(
        &mut self,
        content: &Content,
        known: &mut Vec<Block>,
        must_match: bool,
        mut differing: Option<&mut BlockSet>,
    ) -> Result<(), Stop> {
        let count = blocks::count(content.size);
        let (mut start, mut buffer) = (0, ChunkBuffer::default());
        while start < count {
            let next_known = known.get(find(known, start).0).map_or(count, |it| it.0);
            start = content.next_data(start)?.min(next_known);
            let end = count.min(start + WINDOW_BLOCKS);
            for (number, hash) in (start..).zip(self.hash_window(content, known, start..end)?) {
                if find(known, number).1.unwrap_or(ZEROS) == hash {
                    continue;
                }
                // A write may have begun since the file's status was read.
                if must_match
                    && Status::of(&fstat(&content.file).map_err(io::Error::from)?)
                        .is_older_than(self.index.source_clock)
                {
                    return Err(Stop::Corrupt);
                }
                blocks::check(self.deadline)?;
                if self.send_block(known, number, content.read(&mut buffer, number, 1)?)? {
                    differing.iter_mut().for_each(|it| it.insert(number));
                }
            }
            start = end;
        }
        Ok(())
    }

    /// Sends a block if it differs from `known`. Returns whether it does.
    fn send_block(
        &mut self,
        known: &mut Vec<Block>,
        number: u32,
        block: &[u8],
    ) -> Result<bool, Stop> {
        let ((at, old), hash) = (find(known, number), blocks::hash(self.index.seed, block));
        if old.unwrap_or(ZEROS) == hash {
            return Ok(false);
        }
        self.send_header()?;
        let new = (hash != ZEROS).then_some((number, hash.to_le_bytes()));
        if new.is_some() {
            self.pass.sent_bytes += block.len() as u64;
            self.send(Change::Block(number), block)?;
        } else {
            self.send(Change::Zeros { start: number, end: number + 1 }, &[])?;
        }
        known.splice(at..at + usize::from(old.is_some()), new);
        Ok(true)
    }
}

/// Where a block belongs in `known`, and its hash if it is there.
fn find(known: &[Block], number: u32) -> (usize, Option<u64>) {
    let at = known.partition_point(|it| it.0 < number);
    (at, known.get(at).filter(|it| it.0 == number).map(|it| u64::from_le_bytes(it.1)))
}
