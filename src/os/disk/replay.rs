//! Computes the log's state from its records, without I/O. The same rules validate appends.
//!
//! Invariants: `floor` ≤ `last`; the log holds exactly the entries `floor+1 ..= last`; terms never
//! decrease; nothing at or below `floor` is overwritten, except that the oldest segment on disk may
//! overwrite entries of a removed segment (a snapshot covers them).

use skep_base::encoding::wire::{Entry, HardState, LogRecord};

/// An entry's index and term.
pub(super) type LogPosition = (u64, u64);

/// The log's indexes and terms, without entry data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct LogState {
    /// The position before the first entry.
    pub(super) floor: LogPosition,
    /// The position of the last entry, or `floor`.
    pub(super) last: LogPosition,
    /// The floor is the end of a removed segment, whose last entries may since have been
    /// overwritten.
    floor_overwritable: bool,
    /// For each term in the log its first index, ascending.
    term_starts: Vec<LogPosition>,
    pub(super) hard_state: HardState,
    /// The index after which recovery truncated the log, until `TruncationRepaired`.
    pub(super) truncated_after: Option<u64>,
}

/// What a record did to the entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RecordEffect {
    None,
    /// Entries from this index on were replaced by the new entry.
    Push(u64),
    /// All entries are gone.
    Clear,
}

/// The record is inconsistent with the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct OutOfOrder;

impl LogState {
    /// An empty log that starts after `floor`.
    pub(super) fn from_floor(floor: LogPosition) -> Self {
        Self { floor, last: floor, ..Self::default() }
    }

    /// The term at `index`, from the floor to the last entry.
    pub(super) fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.floor.0 {
            return Some(self.floor.1);
        }
        if index < self.floor.0 || index > self.last.0 {
            return None;
        }
        let run = self.term_starts.iter().rev().find(|(first, _)| *first <= index);
        run.map(|(_, term)| *term)
    }

    /// Whether the log contains this entry or starts right after it.
    pub(super) fn contains(&self, position: LogPosition) -> bool {
        self.term_at(position.0) == Some(position.1)
    }

    /// Discards all entries; the log continues after `position`.
    pub(super) fn reset(&mut self, position: LogPosition) {
        self.term_starts.clear();
        self.floor_overwritable = false;
        (self.floor, self.last) = (position, position);
    }

    /// Applies one record. On error, the state is unchanged.
    pub(super) fn apply(&mut self, record: &LogRecord) -> Result<RecordEffect, OutOfOrder> {
        match record {
            LogRecord::Entry(entry) => self.push(entry.index, entry.term),
            LogRecord::HardState(state) => {
                if state.term < self.hard_state.term {
                    return Err(OutOfOrder);
                }
                self.hard_state = *state;
                Ok(RecordEffect::None)
            }
            LogRecord::SnapshotMark { index, term } => {
                if *index < self.floor.0 || self.contains((*index, *term)) {
                    return Ok(RecordEffect::None);
                }
                self.reset((*index, *term));
                Ok(RecordEffect::Clear)
            }
            LogRecord::Truncated { index } => {
                self.truncated_after = Some(*index);
                Ok(RecordEffect::None)
            }
            LogRecord::TruncationRepaired => {
                self.truncated_after = None;
                Ok(RecordEffect::None)
            }
        }
    }

    fn push(&mut self, index: u64, term: u64) -> Result<RecordEffect, OutOfOrder> {
        if self.floor_overwritable && index > 0 && index <= self.floor.0 {
            self.reset((index - 1, 0));
            self.floor_overwritable = true;
        }
        if index <= self.floor.0 || index > self.last.0.saturating_add(1) {
            return Err(OutOfOrder);
        }
        if self.term_at(index - 1).is_none_or(|before| term < before) {
            return Err(OutOfOrder);
        }
        self.term_starts.retain(|(first, _)| *first < index);
        if self.term_starts.last().is_none_or(|(_, newest)| *newest != term) {
            self.term_starts.push((index, term));
        }
        self.last = (index, term);
        Ok(RecordEffect::Push(index))
    }
}

/// The log state during recovery.
#[derive(Debug, Default)]
pub(super) struct Replay {
    pub(super) tail: LogState,
    entries: Vec<Entry>,
    /// The highest index that the segment being read has touched.
    pub(super) index_max: u64,
}

impl Replay {
    /// A log whose first segment on disk starts after `floor`.
    pub(super) fn from_floor(floor: LogPosition) -> Self {
        let tail = LogState { floor_overwritable: true, ..LogState::from_floor(floor) };
        Self { tail, ..Self::default() }
    }

    /// Adds one record.
    pub(super) fn apply(&mut self, record: LogRecord) -> Result<(), OutOfOrder> {
        match self.tail.apply(&record)? {
            RecordEffect::None => {}
            RecordEffect::Clear => self.entries.clear(),
            RecordEffect::Push(index) => {
                let keep = index.saturating_sub(self.tail.floor.0).saturating_sub(1);
                self.entries.truncate(usize::try_from(keep).unwrap_or(usize::MAX));
                if let LogRecord::Entry(entry) = record {
                    self.entries.push(entry);
                }
                self.index_max = self.index_max.max(index);
            }
        }
        Ok(())
    }

    /// Whether there is no gap between a snapshot at `position` and this log.
    pub(super) fn connects_to(&self, position: LogPosition) -> bool {
        position.0 > self.tail.floor.0 || position == self.tail.floor
    }

    /// Returns the log after a snapshot at `position` ((0, 0) for none). The flag is true if the log
    /// did not contain that position: its entries are then discarded, and the caller must write a
    /// snapshot mark.
    pub(super) fn finish(mut self, position: LogPosition) -> (LogState, Vec<Entry>, bool) {
        let contained = self.tail.contains(position);
        self.tail.floor_overwritable = false;
        if contained {
            self.entries.retain(|entry| entry.index > position.0);
        } else {
            self.entries.clear();
            self.tail.reset(position);
        }
        (self.tail, self.entries, !contained)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(index: u64, term: u64) -> LogRecord {
        LogRecord::Entry(Entry { term, index, data: vec![] })
    }

    #[test]
    fn rejects_gaps_decreasing_terms_and_writes_below_floor() {
        let mut tail = LogState::from_floor((10, 2));
        for bad in [(10, 2), (12, 2), (11, 1)] {
            assert_eq!(tail.apply(&entry(bad.0, bad.1)), Err(OutOfOrder), "{bad:?}");
        }
        assert_eq!(tail.apply(&entry(11, 2)), Ok(RecordEffect::Push(11)));
        assert_eq!(tail.apply(&entry(12, 4)), Ok(RecordEffect::Push(12)));
        assert_eq!(
            tail.apply(&entry(11, 3)),
            Ok(RecordEffect::Push(11)),
            "a newer leader rewrites"
        );
        assert_eq!((tail.last, tail.term_at(12)), ((11, 3), None));
        let newer = HardState { term: 3, ..HardState::default() };
        assert_eq!(tail.apply(&LogRecord::HardState(newer)), Ok(RecordEffect::None));
        let older = HardState { term: 2, ..HardState::default() };
        assert_eq!(tail.apply(&LogRecord::HardState(older)), Err(OutOfOrder));
    }

    #[test]
    fn oldest_segment_may_overwrite_compacted_entries() {
        let mut replay = Replay::from_floor((4, 2));
        replay.apply(entry(5, 2)).unwrap();
        replay.apply(entry(3, 5)).unwrap();
        assert_eq!((replay.tail.floor, replay.tail.last), ((2, 0), (3, 5)));
        assert!(replay.connects_to((4, 5)) && replay.connects_to((3, 5)));
        assert!(!replay.connects_to((2, 1)), "the term of a removed entry is unknown");
        let (mut tail, entries, discarded) = replay.finish((3, 5));
        assert!(!discarded && entries.is_empty());
        assert_eq!(tail.apply(&entry(2, 6)), Err(OutOfOrder));
    }

    #[test]
    fn snapshot_mark_clears_only_a_conflicting_log() {
        let mut replay = Replay::default();
        for index in 1..=5 {
            replay.apply(entry(index, 1)).unwrap();
        }
        replay.apply(LogRecord::SnapshotMark { index: 3, term: 1 }).unwrap();
        assert_eq!(replay.tail.floor, (0, 0));
        replay.apply(LogRecord::SnapshotMark { index: 4, term: 2 }).unwrap();
        assert_eq!((replay.tail.floor, replay.tail.last), ((4, 2), (4, 2)));
        assert!(replay.entries.is_empty());
        assert!(replay.connects_to((4, 2)) && !replay.connects_to((3, 1)));
    }

    #[test]
    fn newer_or_conflicting_snapshot_discards_the_log() {
        for position in [(9, 3), (4, 2)] {
            let mut replay = Replay::default();
            for index in 1..=5 {
                replay.apply(entry(index, 1)).unwrap();
            }
            let (tail, entries, discarded) = replay.finish(position);
            assert!(discarded && entries.is_empty());
            assert_eq!((tail.floor, tail.last), (position, position));
        }
    }

    proptest! {
        /// Against a plain vector of terms.
        #[test]
        fn tail_matches_a_reference_model(
            steps in proptest::collection::vec((1u64..12, 1u64..4), 0..60)
        ) {
            let mut replay = Replay::default();
            let mut model: Vec<u64> = vec![0];
            for (index, term) in steps {
                let at = usize::try_from(index).unwrap();
                let fits = at <= model.len() && term >= model[at - 1];
                prop_assert_eq!(replay.apply(entry(index, term)).is_ok(), fits);
                if fits {
                    model.truncate(at);
                    model.push(term);
                }
                for index in 0..14u64 {
                    let expected = model.get(usize::try_from(index).unwrap()).copied();
                    prop_assert_eq!(replay.tail.term_at(index), expected);
                }
                let terms: Vec<u64> = replay.entries.iter().map(|entry| entry.term).collect();
                prop_assert_eq!(&terms[..], &model[1..]);
            }
        }
    }
}
