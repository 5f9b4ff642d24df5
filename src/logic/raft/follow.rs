//! The follower's side of replication (paper 5.3): checks and writes entries, and acknowledges them
//! once they are durable.
//!
//! **Invariant:** `matched` is the in-memory prefix known to match the current leader's log.
//! Acknowledgements cover only its durable part, and only once the leader's term is durable too.

use super::io::{Body, Entry, Output};
use super::read::FollowerReads;
use super::snapshot::Restoring;
use super::{Doubt, INDEX_MAX, Raft};
use crate::base::id::NodeId;
use crate::base::time::Time;

/// Limit on bytes of entries that are not yet durable. Further appends are dropped; the leader
/// retries and applies backpressure to clients.
pub(super) const UNDURABLE_BYTES_MAX: u64 = 64 << 20;

/// Follower state.
#[derive(Debug, Default)]
pub(super) struct Follow {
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
    confirmed: u64,
    /// Term in which this member has voted since its start.
    voted: u64,
    /// Id of the read that requests this confirmation.
    pub(super) question: u64,
    /// This term's vote must be sent once it is durable.
    pub(super) vote_due: bool,
    pub(super) reads: FollowerReads,
    pub(super) restoring: Option<Restoring>,
}

impl Follow {
    /// Resets per-term state. A partly received snapshot is kept, because it is committed.
    pub(super) const fn new_term(&mut self) {
        (self.matched, self.acked) = (0, 0);
        (self.ack_due, self.vote_due) = (false, false);
    }

    /// A snapshot through `index` is durable.
    pub(super) fn restored(&mut self, index: u64) {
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
    pub(super) fn appended(
        &mut self,
        previous: (u64, u64),
        mut entries: Vec<Entry>,
        commit: u64,
        from: NodeId,
        out: &mut Vec<Output>,
    ) {
        self.follow.is_idle = false;
        if self.follow.is_restoring() || !is_sound(previous, &entries, self.term) {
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
            let (agreed, _term) = self.log.agree(index.min(self.log.last()), term);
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
        self.follow.matched = self.follow.matched.max(through);
        self.follow.ack_due = true;
        self.write_due |= self.follow.matched > self.writes.queued();
        if self.writes.queued_hard().term != self.term {
            self.write_due = true;
        }
        self.commit_told(commit);
    }

    /// Advances the commit index to the leader's, as far as the log matches.
    pub(super) fn commit_told(&mut self, commit: u64) {
        self.commit = self.commit.max(commit.min(self.follow.matched));
    }

    /// Handles a heartbeat.
    pub(super) fn heartbeat(
        &mut self,
        from: NodeId,
        commit: u64,
        last: u64,
        read: u64,
        out: &mut Vec<Output>,
    ) {
        self.measure(last);
        self.commit_told(commit);
        self.send(from, Body::HeartbeatReply { read }, out);
        // The leader may consider the lost entries acknowledged and would never resend them.
        let is_short = matches!(self.doubt, Doubt::Until(until) if until > self.agreed());
        if std::mem::replace(&mut self.follow.is_idle, true) && is_short {
            let hint_index = self.log.last().min(last.saturating_sub(1));
            let hint_term = self.log.term(hint_index).unwrap_or(0);
            self.send(from, Body::AppendRejected { rejected: last, hint_index, hint_term }, out);
        }
    }

    /// Bounds what a truncation may have lost: every later leader's log holds all relevant entries
    /// that this member acknowledged.
    fn measure(&mut self, last: u64) {
        self.doubt = match self.doubt {
            Doubt::None => Doubt::None,
            Doubt::Unmeasured => Doubt::Until(last),
            Doubt::Until(until) => Doubt::Until(until.min(last)),
        };
    }

    /// The last index known to match the leader's log. Later entries may be from an earlier leader.
    fn agreed(&self) -> u64 {
        if self.is_leader() { self.log.last() } else { self.follow.matched.max(self.commit) }
    }

    /// Whether the current leader may have been deposed by a vote that this member lost in a
    /// truncation. If so, the member ignores the leader and acts as if it were down, until a quorum
    /// without it confirms the leader or it has just voted for that leader.
    pub(super) fn is_misled(&self) -> bool {
        let Follow { confirmed, voted, .. } = self.follow;
        let is_mine = voted == self.term && self.vote == self.leader;
        self.doubt == Doubt::Unmeasured && !self.is_alone() && confirmed != self.term && !is_mine
    }

    /// Records that a vote was granted.
    pub(super) const fn note_vote(&mut self) {
        (self.follow.vote_due, self.follow.voted) = (true, self.term);
    }

    /// A quorum without this member confirmed the leader.
    pub(super) fn leader_confirmed(&mut self, leader: NodeId, out: &mut Vec<Output>) {
        self.follow.confirmed = self.term;
        self.send(leader, Body::HeartbeatReply { read: 0 }, out);
    }

    /// Whether the possibly lost entries are durable again and no write recording that is queued
    /// yet.
    pub(super) fn heals(&self) -> bool {
        let is_whole = match self.doubt {
            Doubt::None => false,
            Doubt::Unmeasured => self.is_alone(),
            Doubt::Until(index) => {
                self.is_alone() || self.writes.durable().min(self.agreed()) >= index
            }
        };
        is_whole && !self.writes.is_healing()
    }

    /// The highest index that may be acknowledged. A learner withholds the last entry of its
    /// recovery until the recovery is durable, so that a full acknowledgement also shows that it
    /// can vote. `None` if that entry is not known yet.
    fn acks_max(&self) -> Option<u64> {
        if self.log.members().voters.contains(&self.config.id) {
            return Some(u64::MAX);
        }
        match self.doubt {
            Doubt::None => Some(u64::MAX),
            Doubt::Unmeasured => None,
            Doubt::Until(until) => Some(until.saturating_sub(1)),
        }
    }

    /// Acknowledges durable entries to the leader.
    pub(super) fn settle_acks(&mut self, out: &mut Vec<Output>) {
        if !self.follow.ack_due || self.writes.hard().term != self.term {
            return;
        }
        let Some(leader) = self.leader.filter(|_| !self.is_leader()) else { return };
        let Some(most) = self.acks_max() else { return };
        let index = self.follow.matched.min(self.writes.durable()).min(most);
        let is_all = index == self.follow.matched;
        if is_all || index > self.follow.acked {
            self.follow.acked = index;
            self.follow.ack_due = !is_all;
            self.send(leader, Body::AppendOk { index }, out);
        }
    }

    /// A member can be reached (again).
    pub(super) fn reachable(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        if self.retired {
            return;
        }
        self.ask_again(peer, out);
        self.reach(peer, out);
    }

    /// Fails follower reads that have timed out.
    pub(super) fn expire_reads(&mut self, now: Time, out: &mut Vec<Output>) {
        self.follow.reads.expire(now, out);
    }
}

/// Whether a leader of `term` could have sent these entries: consecutive indexes and non-decreasing
/// terms.
fn is_sound(previous: (u64, u64), entries: &[Entry], term: u64) -> bool {
    let (mut index, mut last) = previous;
    for entry in entries {
        if index.checked_add(1) != Some(entry.index) || entry.term < last {
            return false;
        }
        (index, last) = (entry.index, entry.term);
    }
    last <= term && index <= INDEX_MAX
}
