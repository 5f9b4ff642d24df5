//! Election timeouts that adapt to slow links and disks ([`skep_base::jitter`]).
//!
//! Gaps between heartbeats, and between the responses to them, lengthen the election timeout, the
//! refusal of other candidates and check-quorum. Slow syncs lengthen only the wait for votes, since
//! heartbeats need no disk. Raft's safety depends on none of these timeouts.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::jitter::{Gaps, Margin};
use skep_base::time::{Span, Time};

use super::io::{Body, Message};
use super::{Raft, Role, quorum};

/// What a member has measured of its links and its disk.
#[derive(Debug, Default)]
pub(super) struct Delays {
    /// By sender and term. A leader that restarts never leads that term again, so its downtime is
    /// no gap, whereas a deposed leader's late heartbeat ends one.
    pub(super) links: Gaps<(NodeId, u64)>,
    /// From this member's syncs, and from campaigns that ended before the votes arrived.
    pub(super) votes: Margin,
    /// When each voter last sent any message.
    last_heard: BTreeMap<NodeId, Time>,
}

impl Raft {
    /// Measures the gap that a message ends.
    pub(super) fn record_message(&mut self, now: Time, from: NodeId, message: &Message) {
        let voters = &self.log.members().voters;
        self.delays.last_heard.insert(from, now);
        self.delays.last_heard.retain(|id, _| voters.contains(id));
        match message.body {
            Body::Heartbeat { .. }
            | Body::HeartbeatReply { .. }
            | Body::Append { .. }
            | Body::AppendOk { .. }
            | Body::AppendRejected { .. }
            | Body::Snapshot { .. }
            | Body::SnapshotReply { .. } => {
                self.delays.links.received(now, (from, message.term));
                self.delays.links.expect(now, (from, message.term));
            }
            Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::Read { .. }
            | Body::ReadReply { .. }
            | Body::TimeoutNow
            | Body::StaleEpoch => {}
        }
    }

    /// Whether a missing leader means an election and not a lost quorum: this member has received
    /// messages from a quorum within `span`, or waits for votes, which slow disks delay.
    #[must_use]
    pub fn is_electing(&self, now: Time, span: Span) -> bool {
        let waits_for_votes = match self.role {
            Role::Candidate { .. } => true,
            Role::Follower => self.vote.is_some_and(|vote| vote != self.config.id),
            Role::PreCandidate { .. } | Role::Leader(_) => false,
        };
        let is_heard = |id| self.delays.last_heard.get(&id).is_some_and(|at| now.since(*at) < span);
        waits_for_votes
            || quorum::reached(&self.log.members().voters, |id| {
                id == self.config.id || is_heard(id)
            })
    }

    /// The minimum election timeout on the current links.
    pub(super) fn election_min(&self, now: Time) -> Span {
        self.config.timing.election_min + self.delays.links.margin(now)
    }

    /// The maximum election timeout on the current links.
    pub(super) fn election_max(&self, now: Time) -> Span {
        self.config.timing.election_max + self.delays.links.margin(now)
    }

    /// Draws an election deadline.
    pub(super) fn election_timeout(&mut self, now: Time) -> Time {
        now + self.random_span(self.election_min(now), self.election_max(now))
    }

    /// Postpones the election deadline, so that slow disks can sync their votes.
    pub(super) fn wait_for_votes(&mut self, now: Time) {
        let margin = self.delays.votes.get(now);
        self.election_at = self.election_at.map(|at| at.max(now) + margin);
    }

    /// Whether this member's vote in an undecided election is on its way to the disk. A vote in a
    /// later term could not be durable any sooner.
    pub(super) fn is_saving_vote(&self) -> bool {
        let queued = self.writes.queued_hard_state();
        self.leader.is_none()
            && self.vote.is_some()
            && (queued.term, queued.vote) == (self.term, self.vote)
            && !self.is_hard_state_durable()
    }
}
