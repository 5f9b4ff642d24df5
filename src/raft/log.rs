//! The in-memory Raft log: the entries after the last compaction, and the membership as of each.
//!
//! Durability is tracked separately, by [`Writes`](super::writes::Writes).
//!
//! **Invariants:** indexes are consecutive and start after `base`; terms never decrease. The first
//! of `members` is the membership at `base`; the rest come from log entries, in order.

use std::collections::VecDeque;

use super::io::{Entry, Members, Payload, RecoverError, Snapshot};

/// Per-entry overhead in a message: index, term, kind and length.
pub(super) const ENTRY_OVERHEAD: u64 = 32;

/// Bytes per member in a membership entry.
const MEMBER_BYTES: u64 = 20;

/// An entry and the cumulative size of the log through it.
#[derive(Debug)]
struct SizedEntry {
    entry: Entry,
    end: u64,
}

/// The log in memory.
#[derive(Debug)]
pub(super) struct Log {
    base: u64,
    base_term: u64,
    base_end: u64,
    entries: VecDeque<SizedEntry>,
    members: VecDeque<(u64, Members)>,
}

/// The accounted size of an entry.
pub(super) fn entry_size(payload: &Payload) -> u64 {
    let bytes = match payload {
        Payload::Noop => 0,
        Payload::Members(members) => {
            let count = members.voters.len() + members.learners.len();
            MEMBER_BYTES.saturating_mul(u64::try_from(count).unwrap_or(u64::MAX))
        }
        Payload::Command(data) => u64::try_from(data.len()).unwrap_or(u64::MAX),
    };
    bytes.saturating_add(ENTRY_OVERHEAD)
}

impl Log {
    /// Builds the log from recovered state.
    pub(super) fn new(
        snapshot: Option<Snapshot>,
        entries: Vec<Entry>,
        term: u64,
    ) -> Result<Self, RecoverError> {
        let (base, base_term, members) =
            snapshot.map_or_else(Default::default, |it| (it.index, it.term, it.members));
        let mut log = Self {
            base,
            base_term,
            base_end: 0,
            entries: VecDeque::new(),
            members: VecDeque::from([(base, members)]),
        };
        for entry in entries {
            let (expected, found) = (log.last() + 1, entry.index);
            if found != expected {
                return Err(RecoverError::Gap { expected, found });
            }
            if entry.term < log.last_term() || entry.term > term {
                return Err(RecoverError::Term { index: found, term: entry.term });
            }
            log.push(entry);
        }
        Ok(log)
    }

    /// The index just before the first retained entry.
    pub(super) const fn base(&self) -> u64 {
        self.base
    }

    /// Index of the last entry.
    pub(super) fn last(&self) -> u64 {
        self.entries.back().map_or(self.base, |last| last.entry.index)
    }

    /// Term of the last entry.
    pub(super) fn last_term(&self) -> u64 {
        self.entries.back().map_or(self.base_term, |last| last.entry.term)
    }

    /// The entry's position in `entries`; `None` at or before `base`.
    fn position(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.base + 1)?).ok()
    }

    /// Term of a retained entry, or of `base`.
    pub(super) fn term(&self, index: u64) -> Option<u64> {
        if index == self.base {
            return Some(self.base_term);
        }
        self.entries.get(self.position(index)?).map(|stored| stored.entry.term)
    }

    /// Cumulative bytes through `index`, clamped to the retained range.
    fn cumulative_bytes(&self, index: u64) -> u64 {
        match self.position(index.min(self.last())) {
            Some(position) => self.entries.get(position).map_or(self.base_end, |stored| stored.end),
            None => self.base_end,
        }
    }

    /// Size of the entries in `(after, through]`.
    pub(super) fn bytes(&self, after: u64, through: u64) -> u64 {
        self.cumulative_bytes(through).saturating_sub(self.cumulative_bytes(after))
    }

    /// The retained entries in `(after, through]`.
    pub(super) fn entries(&self, after: u64, through: u64) -> Vec<Entry> {
        let position = |index: u64| self.position(index + 1).unwrap_or(0).min(self.entries.len());
        let (from, to) = (position(after), position(through));
        self.entries.range(from..to.max(from)).map(|stored| stored.entry.clone()).collect()
    }

    /// The entries after `after` that fit in `bytes`, but at least one if any exists.
    pub(super) fn batch(&self, after: u64, bytes: u64) -> Vec<Entry> {
        let limit = self.cumulative_bytes(after).saturating_add(bytes);
        let fit = self.entries.partition_point(|stored| stored.end <= limit);
        let through = self.base + u64::try_from(fit).unwrap_or(u64::MAX);
        self.entries(after, through.max(after + 1))
    }

    /// Appends the next entry.
    pub(super) fn push(&mut self, entry: Entry) {
        debug_assert_eq!(entry.index, self.last() + 1, "indexes are consecutive");
        debug_assert!(entry.term >= self.last_term(), "terms never go down");
        if let Payload::Members(members) = &entry.payload {
            self.members.push_back((entry.index, members.clone()));
        }
        let end = self
            .cumulative_bytes(entry.index.saturating_sub(1))
            .saturating_add(entry_size(&entry.payload));
        self.entries.push_back(SizedEntry { entry, end });
    }

    /// Drops the entries after `through`.
    pub(super) fn truncate(&mut self, through: u64) {
        let keep = self.position(through + 1).unwrap_or(0);
        self.entries.truncate(keep);
        while self.members.len() > 1 && self.members.back().is_some_and(|(at, _)| *at > through) {
            self.members.pop_back();
        }
    }

    /// Drops the entries at or before `through`.
    pub(super) fn compact(&mut self, through: u64) {
        while let Some(stored) = self.entries.pop_front_if(|stored| stored.entry.index <= through) {
            (self.base, self.base_term, self.base_end) =
                (stored.entry.index, stored.entry.term, stored.end);
        }
        while self.members.get(1).is_some_and(|(at, _)| *at <= self.base) {
            self.members.pop_front();
        }
    }

    /// The compaction point that retains at most `bytes` of entries up to `through`.
    pub(super) fn compaction_point(&self, through: u64, bytes: u64) -> u64 {
        let limit = self.cumulative_bytes(through).saturating_sub(bytes);
        if self.base_end >= limit {
            return self.base;
        }
        let dropped = self.entries.partition_point(|stored| stored.end < limit);
        (self.base + u64::try_from(dropped).unwrap_or(u64::MAX) + 1).min(through)
    }

    /// Empties the log and restarts it after a snapshot.
    pub(super) fn reset(&mut self, index: u64, term: u64, members: Members) {
        (self.base, self.base_term) = (index, term);
        self.entries.clear();
        self.members = VecDeque::from([(index, members)]);
    }

    /// The latest membership.
    pub(super) fn members(&self) -> &Members {
        self.members.back().map_or(&NO_MEMBERS, |(_, members)| members)
    }

    /// Index of the entry that [`Log::members`] is from, or `base`.
    pub(super) fn members_index(&self) -> u64 {
        self.members.back().map_or(self.base, |(at, _)| *at)
    }

    /// The membership as of `index`, or as of `base` for earlier indexes.
    pub(super) fn members_at(&self, index: u64) -> &Members {
        let found = self.members.iter().rev().find(|(at, _)| *at <= index);
        found.or_else(|| self.members.front()).map_or(&NO_MEMBERS, |(_, members)| members)
    }

    /// The last entry at or before `index` with a term of at most `term`, and its term. This is
    /// where two logs may still match (end of paper 5.3: skips a whole term per round trip).
    pub(super) fn find_match(&self, index: u64, term: u64) -> (u64, u64) {
        let fit = self.entries.partition_point(|stored| stored.entry.term <= term);
        let found = (self.base + u64::try_from(fit).unwrap_or(u64::MAX)).min(index).max(self.base);
        (found, self.term(found).unwrap_or(self.base_term))
    }
}

static NO_MEMBERS: Members = Members {
    voters: std::collections::BTreeSet::new(),
    learners: std::collections::BTreeSet::new(),
};

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use skep_base::id::NodeId;

    use super::*;

    /// A reference model that keeps all entries in a plain list.
    #[derive(Debug, Default)]
    struct Model {
        base: u64,
        all: Vec<Entry>,
    }

    #[derive(Clone, Debug)]
    enum Step {
        Push { term: u64, kind: u8, bytes: u16 },
        Truncate(u64),
        Compact(u64),
        Reset(u64),
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            6 => (0..2u64, 0..4u8, 0..500u16)
                .prop_map(|(term, kind, bytes)| Step::Push { term, kind, bytes }),
            1 => (0..8u64).prop_map(Step::Truncate),
            1 => (0..8u64).prop_map(Step::Compact),
            1 => (0..3u64).prop_map(Step::Reset),
        ]
    }

    fn single_voter(number: u64) -> Members {
        Members { voters: [NodeId::new(u128::from(number))].into(), learners: [].into() }
    }

    impl Model {
        fn last(&self) -> u64 {
            self.all.last().map_or(0, |last| last.index)
        }

        fn term(&self, index: u64) -> u64 {
            self.all.iter().find(|it| it.index == index).map_or(0, |it| it.term)
        }

        fn members(&self, through: u64) -> Members {
            let named = self.all.iter().rev().filter(|it| it.index <= through);
            let mut named = named.filter_map(|it| match &it.payload {
                Payload::Members(members) => Some(members.clone()),
                Payload::Noop | Payload::Command(_) => None,
            });
            named.next().unwrap_or_default()
        }

        fn check(&self, log: &Log) {
            assert_eq!((log.base(), log.last()), (self.base, self.last()));
            assert_eq!(log.last_term(), self.term(self.last()));
            assert_eq!(*log.members(), self.members(self.last()));
            for index in 0..self.last() + 3 {
                let is_known = index >= self.base && index <= self.last();
                assert_eq!(log.term(index), is_known.then(|| self.term(index)), "{index}");
                if is_known {
                    assert_eq!(*log.members_at(index), self.members(index));
                }
                let behind = |it: &&Entry| it.index > index.max(self.base);
                let entries: Vec<Entry> = self.all.iter().filter(behind).cloned().collect();
                assert_eq!(log.entries(index, u64::MAX - 1), entries);
                let bytes: u64 = entries.iter().map(|it| entry_size(&it.payload)).sum();
                assert_eq!(log.bytes(index, log.last()), bytes);
                let batch = log.batch(index, 300);
                assert_eq!(batch, entries[..batch.len()]);
                let used: u64 = batch.iter().map(|it| entry_size(&it.payload)).sum();
                let next = entries.get(batch.len()).map(|it| used + entry_size(&it.payload));
                assert!(used <= 300 || batch.len() == 1, "{used} bytes");
                assert!(next.is_none_or(|next| next > 300), "more would fit");
                let compaction_point = log.compaction_point(index.min(self.last()), 300);
                assert!(compaction_point >= self.base && log.bytes(compaction_point, index) <= 300);
                assert!(
                    compaction_point == self.base || log.bytes(compaction_point - 1, index) > 300,
                    "more entries could be retained"
                );
                for term in 0..4 {
                    let expected = (self.base..=index.min(self.last()))
                        .rev()
                        .find(|it| self.term(*it) <= term)
                        .unwrap_or(self.base);
                    assert_eq!(log.find_match(index.min(self.last()), term).0, expected);
                }
            }
        }
    }

    proptest! {
        #[test]
        fn log_matches_reference_model(steps in proptest::collection::vec(step(), 0..30)) {
            let mut model = Model::default();
            let mut log = Log::new(None, Vec::new(), 0).expect("an empty log");
            for step in steps {
                let span = model.last() - model.base + 1;
                match step {
                    Step::Push { term, kind, bytes } => {
                        let index = model.last() + 1;
                        let term = model.term(model.last()) + term;
                        let payload = match kind {
                            0 => Payload::Noop,
                            1 => Payload::Members(single_voter(index)),
                            _ => Payload::Command(vec![0; usize::from(bytes)].into()),
                        };
                        let entry = Entry { index, term, payload };
                        model.all.push(entry.clone());
                        log.push(entry);
                    }
                    Step::Truncate(by) => {
                        let through = model.base + by % span;
                        model.all.retain(|it| it.index <= through);
                        log.truncate(through);
                    }
                    Step::Compact(by) => {
                        model.base += by % span;
                        log.compact(model.base);
                    }
                    Step::Reset(by) => {
                        let (index, term) = (model.last() + by, model.term(model.last()) + 1);
                        let payload = Payload::Members(single_voter(index));
                        model.all.retain(|it| it.index < index);
                        model.all.push(Entry { index, term, payload });
                        model.base = index;
                        log.reset(index, term, single_voter(index));
                    }
                }
                model.check(&log);
            }
        }
    }

    #[test]
    fn index_gaps_and_invalid_terms_are_errors() {
        let entry = |index, term| Entry { index, term, payload: Payload::Noop };
        let found = |entries| Log::new(None, entries, 5).map(|log| log.last());
        assert_eq!(found(vec![entry(1, 1), entry(2, 5)]), Ok(2));
        let gap = RecoverError::Gap { expected: 2, found: 3 };
        assert_eq!(found(vec![entry(1, 1), entry(3, 1)]), Err(gap));
        let term = RecoverError::Term { index: 2, term: 1 };
        assert_eq!(found(vec![entry(1, 2), entry(2, 1)]), Err(term));
        let term = RecoverError::Term { index: 1, term: 6 };
        assert_eq!(found(vec![entry(1, 6)]), Err(term));
    }
}
