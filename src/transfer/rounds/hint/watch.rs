//! Finds the blocks of one file that may differ from what the last pass has read.
//!
//! A read returns a dirty page, the sectors of a written extent, or zeros. So a block is unchanged
//! unless one of the following applies. The checks run in the order in which a write proceeds, so
//! that no write can slip between them.
//!
//! 1. It has a dirty page. A pass writes those to the disk first, which also makes the next store
//!    through a mapping visible. A pause only lists them if that is quicker, and so does a pass on
//!    a slow disk.
//! 2. Its extents have changed, as in a truncation or the first write to an unwritten extent.
//! 3. A request to its sectors has completed. This also covers sectors that were freed and reused.
//! 4. The copy has data where the file has a hole. The last pass may have read a dirty page that
//!    was then dropped.
//!
//! An asynchronous write that is in flight during a pause has not been acknowledged, so the copy
//! may have any part of it, as after a power cut. The next round gets its event.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use skep_model::standby::Method;

use super::trace::{SETTLE_TIME, Trace};
use super::{BlockSet, layout};
use crate::rounds::blocks::{self, Content};
use crate::rounds::index::Block;
use crate::rounds::stamp;

/// A pause always hashes this much dirty data instead of waiting for a disk that may stall.
const CHEAP_DIRTY_BYTES: u64 = 16 << 20;

#[derive(Debug)]
pub(crate) struct Watch {
    trace: Arc<Trace>,
    key: u64,
    pub(crate) inode: (u64, u64),
    /// The changes that no pass has finished reading. `None` stands for the whole file.
    pending: Option<BlockSet>,
    /// The trace's last loss of events that `pending` accounts for.
    last_loss: Option<Instant>,
    /// How long the last pass waited for the disk to take the dirty pages.
    flush_time: Duration,
    /// As in [`Hints`](super::Hints).
    slow_flush: Duration,
    /// The part of `flush_time` that a pause would not have taken.
    pub(crate) avoidable_time: Duration,
    pub(crate) method: Method,
    /// A pass has relied on the hint since the whole file was last read.
    pub(crate) is_unverified: bool,
    /// The next pass belongs to a full comparison.
    pub(crate) must_verify: bool,
}

impl Watch {
    pub(super) fn new(trace: Arc<Trace>, stat: &Metadata, slow_flush: Duration) -> Self {
        Self {
            key: trace.add(),
            trace,
            inode: (stat.dev(), stat.ino()),
            pending: None,
            last_loss: None,
            flush_time: Duration::ZERO,
            slow_flush,
            avoidable_time: Duration::ZERO,
            method: Method::Hint,
            is_unverified: false,
            must_verify: false,
        }
    }

    /// Whether the file needs a pass even if its status is unchanged, as after a slow direct write.
    pub(crate) fn has_writes(&self) -> bool {
        self.pending.as_ref().is_none_or(|it| it.count() > 0) || self.trace.has_writes(self.key)
    }

    /// Whether the file has a few dirty pages that a pass should read instead of waiting for the disk.
    pub(crate) fn leaves_dirty(&self, content: &Content) -> bool {
        self.flush_time > self.slow_flush
            && layout::dirty_bytes(&content.file, 0..blocks::count(content.size))
                .is_ok_and(|bytes| (1..=CHEAP_DIRTY_BYTES).contains(&bytes))
    }

    /// The blocks to read, or `None` for all. `known` are those that the copy has. After an error,
    /// the watch must be dropped.
    pub(crate) fn changes(
        &mut self,
        content: &Content,
        known: &[Block],
        is_paused: bool,
    ) -> io::Result<Option<BlockSet>> {
        let dirty = self.flush_or_list(content, is_paused)?;
        let (mut set, mut start) = (BlockSet::default(), 0);
        let extents = layout::extents(content, self.trace.device.start)?;
        for (end, next) in extents.iter().map(|it| (it.start, it.end)).chain([(content.size, 0)]) {
            if start < end {
                let rest =
                    known[known.partition_point(|it| it.0 < blocks::containing(start))..].iter();
                rest.take_while(|it| it.0 < blocks::count(end)).for_each(|it| set.insert(it.0));
            }
            start = next;
        }
        // The hash of the last block depends on the file's size.
        known.last().inspect(|it| set.insert(it.0));
        let last_loss = self.trace.update()?;
        let written = self.trace.take(self.key, extents)?;
        self.method = Method::Hint;
        if *self.last_loss.get_or_insert(last_loss) != last_loss {
            (self.pending, self.method) = (None, Method::LostEvents);
            // The lost events may be recent. A pause cannot wait, so the next pass reads all again.
            if !is_paused {
                std::thread::sleep(SETTLE_TIME.saturating_sub(last_loss.elapsed()));
                self.last_loss = Some(last_loss);
            }
        }
        let Some(pending) = &mut self.pending else { return Ok(None) };
        pending.insert_all(&written);
        set.insert_all(pending);
        Ok(dirty.map(|dirty| {
            set.insert_all(&dirty);
            set
        }))
    }

    /// Returns the blocks that stay dirty, or `None` if any may.
    fn flush_or_list(
        &mut self,
        content: &Content,
        is_paused: bool,
    ) -> io::Result<Option<BlockSet>> {
        let (all, mut set) = (0..blocks::count(content.size), BlockSet::default());
        let dirty = layout::dirty_bytes(&content.file, all.clone()).ok();
        // A board hashes about one cached byte in a nanosecond.
        let hash_time = Duration::from_nanos(
            dirty.map_or(content.size, |it| it.saturating_sub(CHEAP_DIRTY_BYTES)),
        );
        let is_slow = self.flush_time > self.slow_flush && dirty.is_some() && hash_time.is_zero();
        if is_slow || (is_paused && hash_time <= self.flush_time) {
            self.avoidable_time = Duration::ZERO;
            if dirty > Some(0) {
                layout::insert_dirty(&content.file, all, &mut set)?;
            }
            return Ok(dirty.map(|_| set));
        }
        let start = Instant::now();
        if !stamp::clean_source(&content.file)? {
            return Ok(None);
        }
        self.flush_time = start.elapsed();
        self.avoidable_time = self.flush_time.saturating_sub(hash_time);
        Ok(Some(set))
    }

    /// Records that a pass has read all the changes.
    pub(crate) fn finish(&mut self) {
        (self.pending, self.must_verify) = (Some(BlockSet::default()), false);
    }

    /// Whether a block in `differing` has not been written since [`Self::finish`]. `None` if events
    /// were lost, so that any block may have been written.
    pub(crate) fn has_unwritten(
        &mut self,
        content: &Content,
        known: &[Block],
        mut differing: BlockSet,
    ) -> io::Result<Option<bool>> {
        // The data of a direct write can be visible before its event.
        for delay in [Duration::ZERO, SETTLE_TIME] {
            if differing.count() == 0 {
                break;
            }
            std::thread::sleep(delay);
            let Some(written) = self.changes(content, known, false)? else { return Ok(None) };
            differing.remove_all(&written);
        }
        Ok(Some(differing.count() > 0))
    }

    /// Whether a full comparison found a block to differ that was neither `hinted` before it nor
    /// written during it. The next pass still gets those writes.
    pub(crate) fn has_missed(
        &mut self,
        content: &Content,
        known: &[Block],
        hinted: &BlockSet,
        mut differing: BlockSet,
    ) -> io::Result<bool> {
        differing.remove_all(hinted);
        Ok(self.has_unwritten(content, known, differing)? == Some(true))
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.trace.remove(self.key);
    }
}
