//! Raft invariants, checked after every event.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_raft::io::{Body, Entry, MESSAGE_BYTES_MAX, Members, Message, Payload, Snapshot};

use crate::disk::Disk;

/// A generous allowance for a message's size excluding its entries.
const HEADER_BYTES: usize = 16 << 10;

/// A member's applied state.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedState {
    pub index: u64,
    pub term: u64,
    /// Hash of all applied entries, in order.
    pub hash: u64,
    pub members: Members,
    /// Entries since the last snapshot.
    pub since_snapshot: u64,
}

/// FNV-1a, 64 bits.
fn fnv1a(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}

fn hash_of(before: u64, entry: &Entry) -> u64 {
    let hash = fnv1a(fnv1a(before, &entry.index.to_le_bytes()), &entry.term.to_le_bytes());
    match &entry.payload {
        Payload::Noop => fnv1a(hash, b"nothing"),
        Payload::Members(members) => fnv1a(hash, format!("{members:?}").as_bytes()),
        // A command is a unique number followed by padding.
        Payload::Command(data) => fnv1a(fnv1a(hash, &data[..8]), &data.len().to_le_bytes()),
    }
}

impl AppliedState {
    /// Applies the next committed entry.
    fn apply(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.index + 1, "invariant_committed_in_order: {entry:?}");
        assert!(entry.term >= self.term, "invariant_committed_in_order: terms: {entry:?}");
        self.hash = hash_of(self.hash, entry);
        (self.index, self.term) = (entry.index, entry.term);
        if let Payload::Members(members) = &entry.payload {
            self.members.clone_from(members);
        }
        self.since_snapshot += 1;
    }

    pub(crate) fn snapshot(&mut self, padding: usize) -> Snapshot {
        self.since_snapshot = 0;
        let mut data = self.hash.to_le_bytes().to_vec();
        data.resize(8 + padding, 7);
        let members = self.members.clone();
        Snapshot { index: self.index, term: self.term, members, data: data.into() }
    }

    pub(crate) fn restore(snapshot: &Snapshot) -> Self {
        Self {
            index: snapshot.index,
            term: snapshot.term,
            hash: u64::from_le_bytes(*snapshot.data.first_chunk().unwrap()),
            members: snapshot.members.clone(),
            since_snapshot: 0,
        }
    }
}

/// Cluster-wide history against which the invariants are checked.
#[derive(Default)]
pub(crate) struct InvariantChecker {
    leaders: BTreeMap<u64, NodeId>,
    /// Term and state hash after each committed index.
    committed: Vec<(u64, u64)>,
    members: BTreeMap<u64, Members>,
    /// Hash of every entry ever sent or persisted, and of the term before it, by term and index.
    entries: BTreeMap<(u64, u64), u64>,
    /// Highest index acknowledged to a client.
    pub acknowledged: u64,
    /// A disk lost acknowledged writes, so replica counts prove nothing.
    pub writes_lost: bool,
}

impl InvariantChecker {
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.len() as u64
    }

    /// Records the initial state of every disk.
    pub(crate) fn record_initial(&mut self, state: &AppliedState) {
        self.record(state);
    }

    fn record(&mut self, state: &AppliedState) {
        let at = usize::try_from(state.index).unwrap();
        match self.committed.get(at - 1) {
            Some(recorded) => {
                let same = *recorded == (state.term, state.hash);
                assert!(same, "invariant_committed_entries_never_change: {state:?} {recorded:?}");
            }
            None => {
                assert_eq!(at, self.committed.len() + 1, "invariant_committed_in_order: {state:?}");
                self.committed.push((state.term, state.hash));
                let last = self.members.last_key_value().map(|(_, members)| members);
                if last != Some(&state.members) {
                    if let Some(last) = last {
                        invariant_members_change_one_at_a_time(last, &state.members);
                    }
                    self.members.insert(state.index, state.members.clone());
                }
            }
        }
    }

    /// Checks entries that a member reports as committed.
    pub(crate) fn invariant_committed_entries_never_change(
        &mut self,
        state: &mut AppliedState,
        entries: &[Entry],
    ) {
        for entry in entries {
            state.apply(entry);
            self.record(state);
        }
    }

    /// Checks a restored snapshot against the committed history.
    pub(crate) fn invariant_snapshot_matches_history(&mut self, state: &AppliedState) {
        assert!(state.index <= self.committed_index(), "invariant_snapshots: {state:?}");
        self.record(state);
        let members = self.members.range(..=state.index).next_back().map(|(_, members)| members);
        assert_eq!(
            members,
            Some(&state.members),
            "invariant_snapshots_hold_the_members: {state:?}"
        );
    }

    /// A leader commits an entry only when a quorum has persisted it.
    pub(crate) fn invariant_committed_on_quorum<'a>(
        &self,
        entries: &[Entry],
        voters: &Members,
        disks: impl Fn(NodeId) -> Option<&'a Disk>,
    ) {
        let Some(last) = entries.last().filter(|last| last.index > self.committed_index()) else {
            return;
        };
        let has_entry =
            |id: &&NodeId| disks(**id).is_some_and(|d| d.contains(last.index, last.term));
        let copies = voters.voters.iter().filter(has_entry).count();
        let enough = self.writes_lost || 2 * copies > voters.voters.len();
        assert!(enough, "invariant_committed_on_quorum: {copies} copies of {last:?}");
    }

    /// Newly committed entries end with one from the leader's own term. Older entries are committed
    /// indirectly, never by counting replicas (paper 5.4.2, figure 8).
    pub(crate) fn invariant_commit_only_current_term(&self, entries: &[Entry], term: u64) {
        if let Some(last) = entries.last().filter(|last| last.index > self.committed_index()) {
            assert_eq!(last.term, term, "invariant_commit_only_current_term: {last:?}");
        }
    }

    /// Records that `id` is the leader of `term`.
    pub(crate) fn invariant_one_leader_per_term(&mut self, term: u64, id: NodeId) {
        let other = *self.leaders.entry(term).or_insert(id);
        assert_eq!(other, id, "invariant_one_leader_per_term: term {term}");
    }

    /// A new leader's log holds what was committed in the terms before (paper 5.4).
    pub(crate) fn invariant_leader_completeness(&self, term: u64, last: u64) {
        let below = self.committed.partition_point(|(entry_term, _)| *entry_term < term);
        let is_ok = last >= below as u64;
        assert!(is_ok, "invariant_leader_completeness: {last} of {below}");
    }

    /// Two logs with an entry of the same index and term agree up to that entry (paper 5.3).
    pub(crate) fn invariant_log_matching(&mut self, mut previous_term: u64, entries: &[Entry]) {
        for pair in entries.windows(2) {
            let next = pair[1].index == pair[0].index + 1 && pair[1].term >= pair[0].term;
            assert!(next, "invariant_entries_are_consecutive: {pair:?}");
        }
        for entry in entries {
            let hash = hash_of(previous_term, entry);
            previous_term = entry.term;
            let recorded = *self.entries.entry((entry.term, entry.index)).or_insert(hash);
            assert_eq!(recorded, hash, "invariant_log_matching: {entry:?}");
        }
    }

    /// A read sees every entry committed before the read was requested.
    pub(crate) fn invariant_reads_are_linearizable(index: u64, min_index: u64) {
        assert!(index >= min_index, "invariant_reads_are_linearizable: {index} of {min_index}");
    }

    /// A client's proposal was committed at `index`.
    pub(crate) fn acknowledge(&mut self, index: u64) {
        self.acknowledged = self.acknowledged.max(index);
    }
}

fn invariant_members_change_one_at_a_time(old: &Members, new: &Members) {
    let changed = old.voters.symmetric_difference(&new.voters).count();
    assert!(changed <= 1, "invariant_members_change_one_at_a_time: {old:?} {new:?}");
}

/// No response is sent before the write it depends on is durable (paper 5: "updated on stable
/// storage before responding").
pub(crate) fn invariant_persist_before_responding(to: NodeId, message: &Message, disk: &Disk) {
    match &message.body {
        Body::VoteReply { pre: false, granted: true, .. } => {
            let is_ok = disk.vote() == (message.term, Some(to)) || disk.vote().0 > message.term;
            assert!(is_ok, "invariant_persist_before_responding: {message:?}");
        }
        Body::AppendOk { index } => {
            let is_ok = disk.last_index() >= *index || disk.vote().0 > message.term;
            assert!(is_ok, "invariant_persist_before_responding: {message:?}");
        }
        Body::SnapshotReply { .. }
        | Body::Vote { .. }
        | Body::VoteReply { .. }
        | Body::Append { .. }
        | Body::AppendRejected { .. }
        | Body::Heartbeat { .. }
        | Body::HeartbeatReply { .. }
        | Body::Snapshot { .. }
        | Body::Read { .. }
        | Body::ReadReply { .. }
        | Body::TimeoutNow
        | Body::StaleEpoch => {}
    }
}

/// A member neither sends nor acknowledges entries in a term that a crash could undo.
pub(crate) fn invariant_term_is_durable(message: &Message, disk: &Disk) {
    if matches!(message.body, Body::Append { .. } | Body::AppendOk { .. }) {
        assert!(disk.vote().0 >= message.term, "invariant_term_is_durable: {message:?}");
    }
}

/// No message exceeds the size limit, unless it carries a single entry.
pub(crate) fn invariant_messages_are_bounded(message: &Message) {
    let bytes = match &message.body {
        Body::Append { entries, .. } if entries.len() > 1 => entries
            .iter()
            .map(|entry| match &entry.payload {
                Payload::Command(data) => data.len(),
                Payload::Noop | Payload::Members(_) => 0,
            })
            .sum(),
        Body::Snapshot { chunk, .. } => chunk.len(),
        _ => 0,
    };
    assert!(bytes <= MESSAGE_BYTES_MAX + HEADER_BYTES, "invariant_messages_are_bounded: {bytes}");
}
