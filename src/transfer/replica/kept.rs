//! Keeps the history on a node whose copy is promoted without a last round.
//!
//! Before the promotion takes any file, the node makes a second, complete replica in the directory
//! `kept` of the first. It copies the files, and makes hard links to the segments of the undo logs,
//! which never change. The promotion itself does not touch that directory.
//!
//! **Invariant:** `kept/state` is written last and deleted first, so a kept history is either
//! complete or absent after a power cut. It counts only once the outer replica is promoted. Until
//! then it is the leftover of an aborted promotion, and the next round deletes it.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use skep_base::io_error::ignore_not_found;
use skep_base::time::Span;
use skep_base::units::human_size_3;
use skep_model::data_name::DataName;
use skep_model::lease::format_span;
use skep_model::standby::Round;
use skep_os::tree::remove_tree;

use super::{Replica, checksums, create_dir, damage};
use crate::receive::ENTRY_BYTES;
use crate::rounds::{self, Applier, Change, Sink, Tree};
use crate::{PassError, Space, Usage};

const DIRECTORY: &str = "kept";

/// The copy is synced after this many bytes. Otherwise the page cache would hide the disk's speed,
/// and the last sync could take longer than the time limit.
const UNSYNCED_BYTES_MAX: u64 = 32 << 20;

impl Replica {
    /// Makes the kept history from a complete copy. Fails, and leaves nothing behind, if that would
    /// take longer than `delay_max` or leave less than `reserve` bytes free.
    pub fn copy_history(&self, reserve: u64, delay_max: Span) -> Result<(), PassError> {
        let start = Instant::now();
        if Self::open(self.directory.join(DIRECTORY))?.state == self.state {
            return Ok(());
        }
        self.delete_kept_history()?;
        let copied = self.write_kept_history(reserve, start, delay_max);
        if copied.is_ok() {
            let (name, duration) = (&self.state.name, start.elapsed());
            log::info!("keeping the restore points of {name:?} has taken {duration:.1?}");
        } else {
            log_err!(warn, self.delete_kept_history(), "cannot delete an unfinished history");
        }
        copied
    }

    /// The history that the promotion of this replica has kept.
    pub fn kept_history(&self) -> Result<Option<Self>, PassError> {
        if self.state.promotion.is_none() {
            return Ok(None);
        }
        Ok(Some(Self::open(self.directory.join(DIRECTORY))?).filter(Self::is_complete))
    }

    /// The replica with the restore points: the kept history if there is one, and otherwise this one.
    pub fn into_history(self) -> Result<Self, PassError> {
        Ok(self.kept_history()?.unwrap_or(self))
    }

    pub fn delete_kept_history(&self) -> Result<(), PassError> {
        let directory = self.directory.join(DIRECTORY);
        if !directory.exists() {
            return Ok(());
        }
        ignore_not_found(fs::remove_file(directory.join("state")))
            .and_then(|()| File::open(&directory)?.sync_all())
            .and_then(|()| remove_tree(&directory))
            .map_err(self.failed())
    }

    /// Applies the limits of `round` to a history that gets no rounds.
    pub fn thin_history(&mut self, round: &Round, reserve: u64) {
        self.limit_history(round, &self.state.clone(), reserve);
    }

    /// The members of all points whose files exist.
    pub(super) fn stored_members(&self) -> Vec<DataName> {
        let mut names = self.state.all_members();
        names.retain(|name| self.member_dir(name).join("_data").exists());
        names
    }

    fn write_kept_history(
        &self,
        reserve: u64,
        start: Instant,
        delay_max: Span,
    ) -> Result<(), PassError> {
        let disk = File::open(&self.directory).map_err(self.failed())?;
        let files = File::open(self.directory.join("data")).map_err(self.failed())?;
        let usage = Usage::measure(&files)?;
        let space = Space::unsized_copy(&disk, reserve);
        check_room(usage.disk_bytes, space.available()?)?;

        let kept = Self { directory: self.directory.join(DIRECTORY), state: self.state.clone() };
        for point in &self.state.points {
            let (log, link) = (self.log(point), kept.log(point));
            create_dir(&link.directory).map_err(self.failed())?;
            for (from, to) in log.paths().zip(link.paths()) {
                // A lost segment costs only the points that need it.
                ignore_not_found(fs::hard_link(from, to)).map_err(self.failed())?;
            }
        }
        // Rounds append to these files, so a link would not do. An older release has not written them.
        for name in [checksums::FILE, damage::FILE_LIST] {
            let copied = fs::copy(self.directory.join(name), kept.directory.join(name));
            ignore_not_found(copied.map(drop)).map_err(self.failed())?;
        }
        let names = self.stored_members();
        for name in &names {
            create_dir(&kept.member_dir(name)).map_err(self.failed())?;
        }
        let tree = kept.tree(&names);
        let mut copy = TimedCopy {
            applier: Applier::new(&tree, space),
            tree: &tree,
            start,
            delay_max,
            progress: Progress { remaining_bytes: usage.content_bytes, ..Progress::default() },
            last_block_end: None,
            unsynced_bytes: 0,
        };
        rounds::copy(&self.tree(&names), &mut copy)?;
        tree.sync()?;
        kept.save()
    }
}

/// The services are about to write to this disk, so a quarter of their data's size has to stay free.
fn check_room(copy_bytes: u64, available_bytes: u64) -> Result<(), PassError> {
    let needed_bytes = copy_bytes.saturating_add(copy_bytes / 4);
    if needed_bytes <= available_bytes {
        return Ok(());
    }
    let [needed, available] = [needed_bytes, available_bytes].map(human_size_3);
    Err(PassError::of_disk(
        true,
        format!(
            "a second copy of the data needs {needed}, but the disk has only {available} of space"
        ),
    ))
}

/// Writes a copy, and fails as soon as it is clear that the copy will take too long.
struct TimedCopy<'a> {
    applier: Applier<'a>,
    tree: &'a Tree,
    start: Instant,
    delay_max: Span,
    progress: Progress,
    /// Set if the last change was a block of a file.
    last_block_end: Option<Instant>,
    unsynced_bytes: u64,
}

impl Sink for TimedCopy<'_> {
    fn write(&mut self, change: Change, data: &[u8]) -> Result<(), PassError> {
        let is_block = matches!(change, Change::Block(_));
        let bytes = data.len() as u64;
        self.applier.write(change, data)?;
        self.unsynced_bytes += bytes.max(ENTRY_BYTES);
        if self.unsynced_bytes > UNSYNCED_BYTES_MAX {
            self.unsynced_bytes = 0;
            self.tree.sync()?;
        }

        let now = Instant::now();
        if let Some(previous) = self.last_block_end.filter(|_| is_block) {
            self.progress.sequential_time += now - previous;
            self.progress.sequential_bytes += bytes;
        }
        self.last_block_end = is_block.then_some(now);
        self.progress.remaining_bytes = self.progress.remaining_bytes.saturating_sub(bytes);
        if self.progress.is_too_slow(now - self.start, self.delay_max.as_std()) {
            let limit = format_span(self.delay_max);
            let cause = format!("a second copy of the data would take more than {limit}");
            return Err(PassError::Failed(cause.into()));
        }
        Ok(())
    }
}

#[derive(Debug, Default)]
struct Progress {
    remaining_bytes: u64,
    /// The time and the size of the blocks that have followed another block of their file. They show
    /// the disk's best speed, without the cost of creating files.
    sequential_time: Duration,
    sequential_bytes: u64,
}

impl Progress {
    /// The estimate counts once it rests on a tenth of the limit. It has to exceed the limit by half,
    /// because a wrong one would cost the history.
    fn is_too_slow(&self, elapsed: Duration, limit: Duration) -> bool {
        if elapsed > limit {
            return true;
        }
        if self.sequential_time < limit / 10 || self.sequential_bytes == 0 {
            return false;
        }
        let remaining_micros = self.sequential_time.as_micros() * u128::from(self.remaining_bytes)
            / u128::from(self.sequential_bytes);
        elapsed.as_micros() + remaining_micros > (limit * 3 / 2).as_micros()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_given_up_at_the_limit_or_once_its_speed_rules_the_limit_out() {
        // Seconds in all, seconds and megabytes of sequential blocks, and megabytes that remain.
        let table = [
            (2, 2, 20, 100_000, false),
            (3, 3, 30, 400, false),
            (3, 3, 30, 500, true),
            (29, 0, 0, 100_000, false),
            (29, 29, 290, 1, false),
            (31, 0, 0, 0, true),
        ];
        for (elapsed, sequential_seconds, sequential, remaining, expected) in table {
            let progress = Progress {
                remaining_bytes: remaining << 20,
                sequential_time: Duration::from_secs(sequential_seconds),
                sequential_bytes: sequential << 20,
            };
            let found = progress.is_too_slow(Duration::from_secs(elapsed), Duration::from_secs(30));
            assert_eq!(found, expected, "{progress:?} after {elapsed} s");
        }
    }

    #[test]
    fn a_copy_leaves_room_for_the_data_to_grow() {
        check_room(400, 500).unwrap();
        check_room(400, 499).unwrap_err();
    }
}
