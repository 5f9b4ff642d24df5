//! A simulated manager disk, with durable state, pending writes and faults.
//!
//! Writes complete in ticket order. All writes queued when the disk becomes idle form one batch
//! (group commit). A crash keeps an arbitrary prefix of the pending writes. A full disk rejects
//! writes and a slow one delays them. A truncated tail or a lost disk loses acknowledged writes.

use std::collections::VecDeque;

use skep_base::encoding::wire::HardState;
use skep_base::id::NodeId;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_raft::io::{Entry, Payload, Recovered, Snapshot, Ticket, Write};

/// A queued disk operation.
#[derive(Clone, Debug)]
pub(crate) enum Job {
    Write(Ticket, Write),
    /// A write that frees space. It uses the reserve, so it succeeds on a full disk.
    Urgent(Ticket, Write),
    /// A local snapshot of the store, which compacts the log up to its index.
    Save(Snapshot),
}

/// A completion to report to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Completion {
    Persisted(Ticket),
    Rejected(Ticket),
    Saved(u64),
    SaveRejected(u64),
}

/// The durable state.
#[derive(Clone, Debug, Default)]
struct DurableState {
    hard_state: HardState,
    snapshot: Option<Snapshot>,
    /// Consecutive entries after the snapshot.
    log: Vec<Entry>,
    /// The index at which the tail was truncated, until the log is known to be complete again.
    truncated_at: Option<u64>,
}

#[derive(Debug, Default)]
pub(crate) struct Disk {
    durable: DurableState,
    /// Term and vote before the last change. Losing the tail can restore them.
    previous_hard_state: HardState,
    queue: VecDeque<Job>,
    /// Number of queued jobs in the current batch.
    batch_len: usize,
    /// A write was rejected. No job is accepted until the state machine has been notified.
    rejecting: bool,
    pub full: bool,
    /// Median time of one fdatasync.
    pub fsync: Span,
    /// No job completes before this time.
    pub stalled_until: Time,
    pub writes: u64,
    pub bytes: u64,
}

impl Disk {
    pub(crate) fn new(fsync: Span) -> Self {
        Self { fsync, ..Self::default() }
    }

    /// Initializes the disk with a new member's first snapshot.
    pub(crate) fn format(&mut self, snapshot: Snapshot) {
        let term = snapshot.term;
        self.durable.hard_state = HardState { term, vote: None, commit: snapshot.index };
        self.previous_hard_state = self.durable.hard_state;
        self.durable.snapshot = Some(snapshot);
    }

    /// Erases all data but keeps the full and stalled faults.
    pub(crate) fn wipe(&mut self, fsync: Span) {
        let (full, stalled_until) = (self.full, self.stalled_until);
        *self = Self { full, stalled_until, ..Self::new(fsync) };
    }

    /// A copy of the durable state.
    pub(crate) fn image(&self) -> Self {
        let (durable, previous_hard_state) = (self.durable.clone(), self.previous_hard_state);
        Self { durable, previous_hard_state, ..Self::default() }
    }

    /// Replaces the durable state with that of an image.
    pub(crate) fn roll_back(&mut self, image: Self) {
        (self.durable, self.previous_hard_state) = (image.durable, image.previous_hard_state);
    }

    /// Queues a job. Returns true if the disk was idle and must be started.
    pub(crate) fn push(&mut self, job: Job) -> bool {
        if self.rejecting {
            return false;
        }
        self.queue.push_back(job);
        self.batch_len == 0
    }

    /// Starts the next batch and returns its duration.
    pub(crate) fn start(&mut self, rng: &mut Rng, now: Time) -> Option<Span> {
        if self.rejecting || self.queue.is_empty() {
            return None;
        }
        let writes = self.queue.iter().take_while(|job| !matches!(job, Job::Save(_))).count();
        self.batch_len = writes.max(1);
        let half = self.fsync.0 / 2 + 1;
        let duration = Span(half + rng.below(2 * half));
        Some(duration + self.stalled_until.since(now))
    }

    /// Completes the current batch, persisting or rejecting each job.
    pub(crate) fn finish(&mut self) -> Vec<Completion> {
        let mut completions = Vec::new();
        let mut last = None;
        for job in self.queue.drain(..self.batch_len).collect::<Vec<_>>() {
            match job {
                Job::Urgent(ticket, write) => {
                    self.apply_write(&write, usize::MAX);
                    last = Some(ticket);
                }
                Job::Write(ticket, write) => {
                    if self.full {
                        completions.extend(last.map(Completion::Persisted));
                        completions.push(Completion::Rejected(ticket));
                        self.queue.clear();
                        self.rejecting = true;
                        self.batch_len = 0;
                        return completions;
                    }
                    self.apply_write(&write, usize::MAX);
                    last = Some(ticket);
                }
                Job::Save(snapshot) if self.full => {
                    completions.push(Completion::SaveRejected(snapshot.index))
                }
                Job::Save(snapshot) => {
                    completions.push(Completion::Saved(snapshot.index));
                    self.save(snapshot);
                }
            }
        }
        self.writes += 1;
        self.batch_len = 0;
        completions.extend(last.map(Completion::Persisted));
        completions
    }

    /// Accepts jobs again after a rejection. Later writes continue from the durable state.
    pub(crate) fn resume(&mut self) {
        self.rejecting = false;
    }

    pub(crate) const fn is_idle(&self) -> bool {
        self.batch_len == 0
    }

    fn snapshot_index(&self) -> u64 {
        self.durable.snapshot.as_ref().map_or(0, |snapshot| snapshot.index)
    }

    /// Last durable index.
    pub(crate) fn last_index(&self) -> u64 {
        self.durable.log.last().map_or_else(|| self.snapshot_index(), |entry| entry.index)
    }

    /// Whether this exact entry is durable, in the log or in the snapshot.
    pub(crate) fn contains(&self, index: u64, term: u64) -> bool {
        let snapshot_index = self.snapshot_index();
        if index <= snapshot_index {
            return true;
        }
        let offset = usize::try_from(index - snapshot_index - 1).unwrap();
        self.durable.log.get(offset).is_some_and(|entry| entry.term == term)
    }

    /// The durable term and vote.
    pub(crate) const fn vote(&self) -> (u64, Option<NodeId>) {
        (self.durable.hard_state.term, self.durable.hard_state.vote)
    }

    /// Whether nothing has been written since the disk was created or wiped.
    pub(crate) fn is_new(&self) -> bool {
        let DurableState { hard_state, snapshot, log, truncated_at } = &self.durable;
        *hard_state == HardState::default()
            && snapshot.is_none()
            && log.is_empty()
            && truncated_at.is_none()
    }

    /// Persists a write, limited to its first `entries` entries.
    fn apply_write(&mut self, write: &Write, entries: usize) {
        if self.is_new() {
            self.mark_truncated();
        }
        match write {
            Write::Log { hard_state, entries: all, clears_truncation: healed } => {
                // The hard state comes first in a batch, so after a torn write its term is at least
                // that of the entries. Its commit index must therefore refer to entries written
                // earlier.
                if let Some(hard) = hard_state {
                    let is_in_log = hard.commit <= self.last_index();
                    assert!(
                        is_in_log,
                        "invariant_commit_is_in_the_log: {hard:?} of {}",
                        self.last_index()
                    );
                    self.set_hard_state(*hard);
                }
                for entry in all.iter().take(entries) {
                    self.append(entry);
                }
                if *healed && entries == usize::MAX {
                    self.durable.truncated_at = None;
                }
            }
            Write::Snapshot { snapshot, hard_state } => {
                // Same order as the WAL thread. Power may fail between the two steps.
                if entries > 0 {
                    let is_in_log = hard_state.commit <= self.last_index();
                    assert!(is_in_log, "invariant_commit_is_in_the_log: {hard_state:?}");
                    self.set_hard_state(*hard_state);
                }
                if entries > 1 {
                    self.install(snapshot.clone());
                }
            }
        }
    }

    fn set_hard_state(&mut self, hard_state: HardState) {
        let old = self.durable.hard_state;
        assert!(hard_state.term >= old.term, "invariant_terms_only_grow: {old:?} {hard_state:?}");
        let vote_changed =
            hard_state.term == old.term && old.vote.is_some() && hard_state.vote != old.vote;
        assert!(!vote_changed, "invariant_one_vote_in_a_term: {old:?} {hard_state:?}");
        if (old.term, old.vote) != (hard_state.term, hard_state.vote) {
            self.previous_hard_state = old;
        }
        self.durable.hard_state = hard_state;
    }

    fn append(&mut self, entry: &Entry) {
        let snapshot_index = self.snapshot_index();
        if entry.index <= snapshot_index {
            return;
        }
        let offset = usize::try_from(entry.index - snapshot_index - 1).unwrap();
        assert!(offset <= self.durable.log.len(), "entries are written without a gap");
        self.durable.log.truncate(offset);
        self.bytes += 32;
        self.durable.log.push(entry.clone());
    }

    fn install(&mut self, snapshot: Snapshot) {
        let (index, term) = (snapshot.index, snapshot.term);
        let contains = self.durable.log.iter().any(|e| (e.index, e.term) == (index, term));
        self.durable.log.retain(|entry| contains && entry.index > index);
        self.durable.snapshot = Some(snapshot);
    }

    fn save(&mut self, snapshot: Snapshot) {
        if snapshot.index > self.snapshot_index() {
            self.durable.log.retain(|entry| entry.index > snapshot.index);
            self.durable.snapshot = Some(snapshot);
        }
    }

    /// Simulates a kill or power loss, which persists a prefix of the pending writes. Returns true
    /// if the log's tail is torn and will be truncated, which requires `may_tear`.
    pub(crate) fn crash(&mut self, rng: &mut Rng, may_tear: bool) -> bool {
        let jobs = std::mem::take(&mut self.queue);
        let full = self.full;
        (self.batch_len, self.rejecting) = (0, false);
        let completed = usize::try_from(rng.below(jobs.len() as u64 + 1)).unwrap();
        for (n, job) in jobs.into_iter().enumerate() {
            match job {
                Job::Write(_, write) | Job::Urgent(_, write) if n < completed && !full => {
                    self.apply_write(&write, usize::MAX);
                }
                Job::Write(_, write) | Job::Urgent(_, write) if n == completed && !full => {
                    let Write::Log { entries, .. } = &write else {
                        self.apply_write(&write, usize::from(rng.one_in(2)));
                        return false;
                    };
                    let written = rng.below(entries.len() as u64 + 1);
                    self.apply_write(&write, usize::try_from(written).unwrap());
                    let torn = rng.one_in(2) && may_tear;
                    if torn {
                        self.mark_truncated();
                    }
                    return torn;
                }
                Job::Save(snapshot) if n < completed && !full => self.save(snapshot),
                Job::Write(..) | Job::Urgent(..) | Job::Save(_) => return false,
            }
        }
        false
    }

    fn mark_truncated(&mut self) {
        self.durable.truncated_at = Some(self.last_index());
    }

    /// Loses acknowledged writes: the last `entries` entries and, if `vote` is set, the last change
    /// of term and vote.
    pub(crate) fn lose_tail(&mut self, entries: u64, vote: bool) {
        let keep = self.durable.log.len().saturating_sub(usize::try_from(entries).unwrap());
        // Keep membership entries. A member that forgot its peers would lead alone, which the log
        // cannot detect.
        let members = |entry: &Entry| matches!(entry.payload, Payload::Members(_));
        let keep =
            keep.max(self.durable.log.iter().rposition(members).map_or(0, |offset| offset + 1));
        self.durable.log.truncate(keep);
        if vote {
            self.durable.hard_state = self.previous_hard_state;
        }
        self.durable.hard_state.commit =
            self.durable.hard_state.commit.min(self.last_index()).max(self.snapshot_index());
        self.mark_truncated();
    }

    /// Whether the tail was truncated and the log is not yet known to be complete again.
    pub(crate) const fn is_truncated(&self) -> bool {
        self.durable.truncated_at.is_some()
    }

    pub(crate) fn recover(&self) -> Recovered {
        Recovered {
            hard_state: self.durable.hard_state,
            snapshot: self.durable.snapshot.clone(),
            entries: self.durable.log.clone(),
            truncated_after: self.durable.truncated_at.or(self.is_new().then_some(0)),
        }
    }
}
