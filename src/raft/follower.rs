//! The follower's side of replication (paper 5.3): checks and writes entries, and acknowledges them
//! once they are durable.
//!
//! **Invariant:** `matched` is the in-memory prefix known to match the current leader's log.
//! Acknowledgements cover only its durable part, and only once the leader's term is durable too.

use skep_base::id::NodeId;
use skep_base::time::Time;

use super::io::{Body, Entry, Output};
use super::read::FollowerReads;
use super::snapshot::IncomingSnapshot;
use super::{INDEX_MAX, Raft, Truncation};

/// Limit on bytes of entries that are not yet durable. Further appends are dropped; the leader
/// retries and applies backpressure to clients.
pub(super) const UNDURABLE_BYTES_MAX: u64 = 64 << 20;

/// Follower state.
#[derive(Debug, Default)]
pub(super) struct FollowerState {
    /// The log matches the leader's through this index.
    matched: u64,
    /// The highest index acknowledged to the leader.
    acked: u64,
    /// An acknowledgement is pending.
    pub(super) ack_due: bool,
    /// No append came since the last heartbeat.
    is_idle: bool,
    /// The term whose leader was confirmed by a quorum without this member, whose log is possibly
    /// truncated.
    confirmed_term: u64,
    /// Term in which this member has voted since its start.
    voted_term: u64,
    /// Id of the read that requests this confirmation.
    pub(super) confirmation_read_id: u64,
    /// This term's vote must be sent once it is durable.
    pub(super) vote_due: bool,
    pub(super) reads: FollowerReads,
    pub(super) restoring: Option<IncomingSnapshot>,
}

impl FollowerState {
    /// Resets per-term state. A partly received snapshot is kept, because it is committed.
    pub(super) const fn new_term(&mut self) {
        (self.matched, self.acked) = (0, 0);
        (self.ack_due, self.vote_due) = (false, false);
    }

    /// A snapshot through `index` is durable.
    pub(super) fn on_snapshot_restored(&mut self, index: u64) {
        (self.matched, self.acked) = (self.matched.max(index), self.acked.max(index));
    }

    /// The log was truncated after `through`.
    pub(super) fn truncate(&mut self, through: u64) {
        self.matched = self.matched.min(through);
        self.acked = self.acked.min(through);
    }
}

impl Raft {
    /// Handles an append from the leader.
    pub(super) fn handle_append(
        &mut self,
        previous: (u64, u64),
        mut entries: Vec<Entry>,
        commit: u64,
        from: NodeId,
        out: &mut Vec<Output>,
    ) {
        self.follower.is_idle = false;
        if self.follower.is_restoring() || !is_well_formed(previous, &entries, self.term) {
            return;
        }
        let (mut index, mut term) = previous;
        if index < self.commit {
            // Committed entries are identical in every leader's log, so skip them.
            entries.retain(|entry| entry.index > self.commit);
            (index, term) = (self.commit, self.log.term(self.commit).unwrap_or(0));
        }
        if self.log.term(index) != Some(term) {
            if index == self.commit {
                return;
            }
            let (agreed, _term) = self.log.find_match(index.min(self.log.last()), term);
            let hint_index = agreed.max(self.commit);
            let hint_term = self.log.term(hint_index).unwrap_or(0);
            let rejected = previous.0;
            return self.send(from, Body::AppendRejected { rejected, hint_index, hint_term }, out);
        }
        if self.undurable_bytes() > UNDURABLE_BYTES_MAX && !entries.is_empty() {
            return;
        }
        if entries.first().is_some_and(|first| first.term < term) {
            return;
        }
        let through = entries.last().map_or(index, |last| last.index);
        for entry in entries {
            let old = self.log.term(entry.index);
            if old == Some(entry.term) {
                continue;
            }
            if old.is_some() {
                self.truncate(entry.index - 1);
            }
            self.log.push(entry);
        }
        self.follower.matched = self.follower.matched.max(through);
        self.follower.ack_due = true;
        self.write_due |= self.follower.matched > self.writes.queued();
        if self.writes.queued_hard_state().term != self.term {
            self.write_due = true;
        }
        self.advance_commit(commit);
    }

    /// Advances the commit index to the leader's, as far as the log matches.
    pub(super) fn advance_commit(&mut self, commit: u64) {
        self.commit = self.commit.max(commit.min(self.follower.matched));
    }

    /// Handles a heartbeat.
    pub(super) fn handle_heartbeat(
        &mut self,
        from: NodeId,
        commit: u64,
        last: u64,
        read: u64,
        out: &mut Vec<Output>,
    ) {
        self.bound_truncation(last);
        self.advance_commit(commit);
        self.send(from, Body::HeartbeatReply { read }, out);
        // The leader may consider the lost entries acknowledged and would never resend them.
        let lacks_entries = matches!(self.truncation, Truncation::Until(until) if until > self.last_matching_index());
        if std::mem::replace(&mut self.follower.is_idle, true) && lacks_entries {
            let hint_index = self.log.last().min(last.saturating_sub(1));
            let hint_term = self.log.term(hint_index).unwrap_or(0);
            self.send(from, Body::AppendRejected { rejected: last, hint_index, hint_term }, out);
        }
    }

    /// Bounds what a truncation may have lost: every later leader's log holds all relevant entries
    /// that this member acknowledged.
    fn bound_truncation(&mut self, last: u64) {
        self.truncation = match self.truncation {
            Truncation::None => Truncation::None,
            Truncation::Unbounded => Truncation::Until(last),
            Truncation::Until(until) => Truncation::Until(until.min(last)),
        };
    }

    /// The last index known to match the leader's log. Later entries may be from an earlier leader.
    fn last_matching_index(&self) -> u64 {
        if self.is_leader() { self.log.last() } else { self.follower.matched.max(self.commit) }
    }

    /// Whether the current leader may have been deposed by a vote that this member lost in a
    /// truncation. If so, the member ignores the leader and acts as if it were down, until a quorum
    /// without it confirms the leader or it has just voted for that leader.
    pub(super) fn is_leader_unconfirmed(&self) -> bool {
        let FollowerState { confirmed_term, voted_term, .. } = self.follower;
        let voted_for_leader = voted_term == self.term && self.vote == self.leader;
        self.truncation == Truncation::Unbounded
            && !self.is_only_voter()
            && confirmed_term != self.term
            && !voted_for_leader
    }

    /// Records that a vote was granted.
    pub(super) const fn record_vote(&mut self) {
        (self.follower.vote_due, self.follower.voted_term) = (true, self.term);
    }

    /// A quorum without this member confirmed the leader.
    pub(super) fn leader_confirmed(&mut self, leader: NodeId, out: &mut Vec<Output>) {
        self.follower.confirmed_term = self.term;
        self.send(leader, Body::HeartbeatReply { read: 0 }, out);
    }

    /// Whether the possibly lost entries are durable again and no write recording that is queued
    /// yet.
    pub(super) fn should_clear_truncation(&self) -> bool {
        let is_recovered = match self.truncation {
            Truncation::None => false,
            Truncation::Unbounded => self.is_only_voter(),
            Truncation::Until(index) => {
                self.is_only_voter()
                    || self.writes.durable().min(self.last_matching_index()) >= index
            }
        };
        is_recovered && !self.writes.is_clearing_truncation()
    }

    /// The highest index that may be acknowledged. A learner withholds the last entry of its
    /// recovery until the recovery is durable, so that a full acknowledgement also shows that it
    /// can vote. `None` if that entry is not known yet.
    fn max_ack_index(&self) -> Option<u64> {
        if self.log.members().voters.contains(&self.config.id) {
            return Some(u64::MAX);
        }
        match self.truncation {
            Truncation::None => Some(u64::MAX),
            Truncation::Unbounded => None,
            Truncation::Until(until) => Some(until.saturating_sub(1)),
        }
    }

    /// Acknowledges durable entries to the leader.
    pub(super) fn flush_acks(&mut self, out: &mut Vec<Output>) {
        if !self.follower.ack_due || self.writes.hard_state().term != self.term {
            return;
        }
        let Some(leader) = self.leader.filter(|_| !self.is_leader()) else { return };
        let Some(max_index) = self.max_ack_index() else { return };
        let index = self.follower.matched.min(self.writes.durable()).min(max_index);
        let is_all = index == self.follower.matched;
        if is_all || index > self.follower.acked {
            self.follower.acked = index;
            self.follower.ack_due = !is_all;
            self.send(leader, Body::AppendOk { index }, out);
        }
    }

    /// A member can be reached (again).
    pub(super) fn handle_reachable(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        if self.retired {
            return;
        }
        self.resend_vote_request(peer, out);
        self.resume_peer(peer, out);
    }

    /// Fails follower reads that have timed out.
    pub(super) fn expire_reads(&mut self, now: Time, out: &mut Vec<Output>) {
        self.follower.reads.expire(now, out);
    }
}

/// Whether a leader of `term` could have sent these entries: consecutive indexes and non-decreasing
/// terms.
fn is_well_formed(previous: (u64, u64), entries: &[Entry], term: u64) -> bool {
    let (mut index, mut last) = previous;
    for entry in entries {
        if index.checked_add(1) != Some(entry.index) || entry.term < last {
            return false;
        }
        (index, last) = (entry.index, entry.term);
    }
    last <= term && index <= INDEX_MAX
}
