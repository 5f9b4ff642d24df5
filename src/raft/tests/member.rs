//! A test member with a simulated disk: durable state, pending writes and applied entries.

use std::collections::VecDeque;
use std::sync::Arc;

use skep_base::encoding::wire::HardState;
use skep_base::id::NodeId;
use skep_base::time::Time;

use crate::Raft;
use crate::io::{
    Body, Config, Entry, Input, Message, Output, Payload, Recovered, Snapshot, Ticket, Timing,
    Write,
};

/// The durable state.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) entries: Vec<Entry>,
    pub(super) truncated_after: Option<u64>,
}

impl Disk {
    pub(super) fn base(&self) -> (u64, u64) {
        self.snapshot.as_ref().map_or((0, 0), |it| (it.index, it.term))
    }

    pub(super) fn last(&self) -> (u64, u64) {
        self.entries.last().map_or(self.base(), |last| (last.index, last.term))
    }

    pub(super) fn write(&mut self, write: Write) {
        match write {
            Write::Log { hard_state, entries, clears_truncation } => {
                self.hard_state = hard_state.unwrap_or(self.hard_state);
                if let Some(first) = entries.first() {
                    assert!(first.index <= self.last().0 + 1, "a gap on the disk");
                    assert!(first.index > self.base().0, "below the snapshot on the disk");
                    self.entries.retain(|entry| entry.index < first.index);
                }
                self.entries.extend(entries);
                if clears_truncation {
                    self.truncated_after = None;
                }
            }
            Write::Snapshot { snapshot, hard_state } => {
                self.hard_state = hard_state;
                self.save(snapshot);
            }
        }
    }

    /// Saves a snapshot. Drops the entries that it covers, or all entries if the log conflicts with
    /// it.
    pub(super) fn save(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.index, snapshot.term);
        let holds = self.base() == (index, term)
            || self.entries.iter().any(|it| (it.index, it.term) == (index, term));
        self.entries.retain(|entry| holds && entry.index > index);
        self.snapshot = Some(snapshot);
    }
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) raft: Option<Raft>,
    pub(super) disk: Disk,
    pub(super) pending_writes: VecDeque<(Ticket, Write)>,
    /// Applied through this index; the state is a fold over all that was applied.
    pub(super) applied: u64,
    pub(super) state: u64,
    /// Number of starts.
    incarnation: u8,
}

pub(super) fn id(number: u64) -> NodeId {
    NodeId::new(u128::from(number))
}

/// Folds an entry into the state hash.
pub(super) fn fold(state: u64, entry: &Entry) -> u64 {
    let bytes = match &entry.payload {
        Payload::Noop => 0,
        Payload::Members(members) => members.voters.len() as u64,
        Payload::Command(data) => {
            data.iter().fold(1u64, |sum, byte| sum.wrapping_mul(257).wrapping_add(u64::from(*byte)))
        }
    };
    let mixed = state.rotate_left(7) ^ bytes ^ (entry.term << 32) ^ entry.index;
    mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl Member {
    pub(super) fn new(number: u64) -> Self {
        Self {
            id: id(number),
            raft: None,
            disk: Disk::default(),
            pending_writes: VecDeque::new(),
            applied: 0,
            state: 0,
            incarnation: 0,
        }
    }

    pub(super) fn config(&self, timing: Timing) -> Config {
        let mut seed = [self.incarnation; 32];
        seed[0] = u8::try_from(self.id.0.0 & 0xff).unwrap_or(0);
        seed[8..16].fill(0);
        Config {
            id: self.id,
            seed,
            epoch: 1,
            timing,
            uncommitted_bytes_max: 1 << 20,
            in_flight_bytes_max: 1 << 20,
        }
    }

    /// Starts from the durable state.
    pub(super) fn start(&mut self, now: Time, timing: Timing) {
        self.incarnation = self.incarnation.wrapping_add(1);
        self.pending_writes.clear();
        let Disk { hard_state, snapshot, entries, truncated_after } = self.disk.clone();
        self.applied = 0;
        self.state = 0;
        if let Some(snapshot) = &snapshot {
            self.restore(snapshot);
        }
        let recovered = Recovered { hard_state, snapshot, entries, truncated_after };
        self.raft = Some(Raft::new(self.config(timing), recovered, now).expect("recovers"));
    }

    pub(super) fn raft(&mut self) -> &mut Raft {
        self.raft.as_mut().expect("the member is running")
    }

    pub(super) fn step(&mut self, now: Time, input: Input) -> Vec<Output> {
        let mut out = Vec::new();
        self.raft().step(now, input, &mut out);
        self.handle_outputs(&out);
        out
    }

    /// Performs the local outputs and checks each message's durability guarantee.
    pub(super) fn handle_outputs(&mut self, out: &[Output]) {
        for output in out {
            match output {
                Output::Persist { ticket, write } => {
                    self.pending_writes.push_back((*ticket, write.clone()));
                }
                Output::Send { to, message } => self.check_durability(*to, message),
                Output::Committed { entries } => {
                    for entry in entries {
                        assert_eq!(entry.index, self.applied + 1, "each once and in order");
                        self.applied = entry.index;
                        self.state = fold(self.state, entry);
                    }
                }
                Output::Restored { snapshot } => {
                    assert!(snapshot.index > self.applied, "the applied index must not decrease");
                    self.restore(snapshot);
                }
                Output::BecameLeader { .. }
                | Output::BecameFollower { .. }
                | Output::ReadReady { .. }
                | Output::ReadFailed { .. }
                | Output::SnapshotNeeded { .. }
                | Output::CaughtUp { .. }
                | Output::Removed => {}
            }
        }
    }

    fn restore(&mut self, snapshot: &Snapshot) {
        self.applied = snapshot.index;
        let bytes = snapshot.data.first_chunk().copied().unwrap_or_default();
        self.state = u64::from_le_bytes(bytes);
    }

    /// Asserts that a message depends on nothing that a crash could undo.
    fn check_durability(&self, to: NodeId, message: &Message) {
        let hard_state = self.disk.hard_state;
        match &message.body {
            Body::AppendOk { index } => {
                assert!(
                    hard_state.term >= message.term,
                    "acknowledged in a term that is not durable"
                );
                assert!(self.disk.last().0 >= *index, "acknowledged what is not durable");
            }
            Body::VoteReply { pre: false, granted: true, .. } => {
                assert_eq!(
                    (hard_state.term, hard_state.vote),
                    (message.term, Some(to)),
                    "vote not durable"
                );
            }
            Body::Append { .. } => {
                assert!(hard_state.term >= message.term, "the leader's term is not durable");
            }
            _ => {}
        }
    }

    /// A snapshot of what is applied, with `padding` bytes.
    pub(super) fn snapshot(&mut self, padding: usize) -> Option<Snapshot> {
        let (index, state) = (self.applied, self.state);
        let raft = self.raft();
        let term = raft.term_at(index).filter(|_| index > 0)?;
        let members = raft.members_at(index).clone();
        let mut data = state.to_le_bytes().to_vec();
        data.resize(8 + padding, 7);
        Some(Snapshot { index, term, members, data: Arc::from(data) })
    }

    /// Completes the oldest pending write.
    pub(super) fn persist(&mut self) -> Option<Ticket> {
        let (ticket, write) = self.pending_writes.pop_front()?;
        self.disk.write(write);
        Some(ticket)
    }
}
