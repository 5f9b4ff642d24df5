//! Elections: pre-votes, votes, timeouts (paper 5.2, 5.4.1; thesis 4.2.3, 9.6).
//!
//! **A possibly truncated log** may lack entries that its member acknowledged. That member's vote
//! is flagged as such and counts only in a unanimous election, where the longest log wins and no
//! entry that survives on any disk is lost. A cluster therefore recovers from a full power loss
//! without an operator, and such a member cannot help a shorter log win while another member is
//! down.
//!
//! That member may also have forgotten a newer term, so it trusts a leader only when a quorum that
//! excludes the member follows that leader. A new log counts as possibly truncated, because its
//! node may have been a manager before.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

use super::io::{Body, Message, Output};
use super::{Raft, Role, Truncation, quorum};

/// The votes received.
#[derive(Debug, Default)]
pub(super) struct VoteTally {
    /// Voters with intact logs.
    intact: BTreeSet<NodeId>,
    /// Voters with possibly truncated logs.
    maybe_truncated: BTreeSet<NodeId>,
}

impl VoteTally {
    fn insert(&mut self, voter: NodeId, maybe_truncated: bool) {
        if maybe_truncated { &mut self.maybe_truncated } else { &mut self.intact }.insert(voter);
    }

    fn contains(&self, voter: NodeId) -> bool {
        self.intact.contains(&voter) || self.maybe_truncated.contains(&voter)
    }

    /// A win needs a quorum of intact logs, or every voter.
    fn has_won(&self, voters: &BTreeSet<NodeId>) -> bool {
        quorum::reached(voters, |voter| self.intact.contains(&voter))
            || (!voters.is_empty() && voters.iter().all(|voter| self.contains(*voter)))
    }
}

impl Raft {
    /// A deadline has passed.
    pub(super) fn tick(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.retired {
            return;
        }
        if self.is_leader() {
            return self.tick_leader(now, out);
        }
        self.expire_reads(now, out);
        if self.election_at.is_some_and(|at| at <= now) {
            self.election_timed_out(now, out);
        }
    }

    /// Handles an election timeout: the leader is silent, or the election was undecided.
    fn election_timed_out(&mut self, now: Time, out: &mut Vec<Output>) {
        if !self.may_campaign() {
            self.become_follower(now, self.term, None, out);
            // A non-voter waits for a leader; a member restoring a snapshot retries.
            if !self.follower.is_restoring() {
                self.election_at = None;
            }
            return;
        }
        if self.is_saving_vote() {
            self.election_at = Some(self.election_timeout(now));
            return;
        }
        if matches!(self.role, Role::Candidate { .. }) {
            // The voters' disks may be slow, so the next campaign waits longer.
            let waited = self.config.timing.election_max + self.delays.votes.get(now);
            self.delays.votes.record(now, waited);
        }
        if !matches!(self.role, Role::PreCandidate { .. }) {
            // Forget the current leader.
            self.become_follower(now, self.term, None, out);
            let mut granted = VoteTally::default();
            granted.insert(self.config.id, self.is_log_maybe_truncated());
            self.role = Role::PreCandidate { granted };
        }
        let half = Span(self.config.timing.election_min.0 / 2);
        self.election_at = Some(now + self.random_span(half, self.config.timing.election_min));
        self.request_votes(true, false, None, out);
    }

    /// Whether this member may campaign. A member demoted by an uncommitted entry may still be
    /// needed to commit it (thesis 4.2.2); its own vote does not count then.
    fn may_campaign(&self) -> bool {
        let (id, at) = (self.config.id, self.log.members_index());
        let was_voter = || self.log.members_at(at.saturating_sub(1)).voters.contains(&id);
        (self.log.members().voters.contains(&id) || (at > self.commit && was_voter()))
            && !self.follower.is_restoring()
            && !self.is_replaying_sole_voter()
    }

    /// Whether entries acknowledged before a restart may be missing.
    fn is_log_maybe_truncated(&self) -> bool {
        self.truncation != Truncation::None && !self.is_only_voter()
    }

    /// Starts a new term and votes for itself.
    fn campaign(&mut self, now: Time, transfer: bool, out: &mut Vec<Output>) {
        self.become_follower(now, self.term + 1, None, out);
        self.role = Role::Candidate { granted: VoteTally::default() };
        self.vote = Some(self.config.id);
        self.request_hard_state_write();
        self.request_votes(false, transfer, None, out);
    }

    /// Requests votes from all voters, or from `only`. The request carries the last durable index.
    fn request_votes(
        &self,
        pre: bool,
        transfer: bool,
        only: Option<NodeId>,
        out: &mut Vec<Output>,
    ) {
        let last_index = self.writes.durable();
        let last_term = self.log.term(last_index).unwrap_or(0);
        let term = if pre { self.term + 1 } else { self.term };
        for to in &self.log.members().voters {
            if *to != self.config.id && only.is_none_or(|only| only == *to) {
                let body = Body::Vote { pre, transfer, last_index, last_term };
                let message = Message { epoch: self.config.epoch, term, body };
                out.push(Output::Send { to: *to, message });
            }
        }
    }

    /// Resends the pending vote request to a peer.
    pub(super) fn resend_vote_request(&self, peer: NodeId, out: &mut Vec<Output>) {
        match &self.role {
            Role::PreCandidate { granted } if !granted.contains(peer) => {
                self.request_votes(true, false, Some(peer), out);
            }
            Role::Candidate { granted } if !granted.contains(peer) => {
                self.request_votes(false, false, Some(peer), out);
            }
            Role::PreCandidate { .. }
            | Role::Candidate { .. }
            | Role::Follower
            | Role::Leader(_) => {}
        }
    }

    /// Whether the leader lease forbids voting for another candidate (thesis 4.2.3): this member is
    /// the leader, or had contact with it within the minimum election timeout.
    pub(super) fn has_lease(&self, now: Time) -> bool {
        let fresh = |at: Time| now.since(at) < self.election_min(now);
        self.is_leader() || (self.leader.is_some() && self.last_leader_contact.is_some_and(fresh))
    }

    /// Whether the candidate's log is at least as up to date as this one (paper 5.4.1).
    fn is_up_to_date(&self, last: (u64, u64)) -> bool {
        last >= (self.log.last_term(), self.log.last())
    }

    /// Handles a pre-vote request for `term`.
    pub(super) fn handle_pre_vote(
        &mut self,
        now: Time,
        from: NodeId,
        term: u64,
        last: (u64, u64),
        out: &mut Vec<Output>,
    ) {
        // A leader that asks for the next term has stepped down. Its delayed heartbeats may have
        // renewed the lease since, for seconds on a slow link.
        if self.leader == Some(from) && term > self.term {
            self.last_leader_contact = None;
        }
        if self.has_lease(now) {
            return self.notify_removed_member(now, from);
        }
        // Break the tie between two simultaneous pre-candidates.
        let durable = self.writes.durable();
        let local = (self.log.term(durable).unwrap_or(0), durable, self.config.id);
        let is_pre_candidate = matches!(self.role, Role::PreCandidate { .. });
        let yields = !is_pre_candidate || (last.0, last.1, from) > local;
        let granted =
            term > self.term && self.is_up_to_date(last) && yields && !self.is_saving_vote();
        if granted {
            if is_pre_candidate {
                self.role = Role::Follower;
            }
            self.delay_campaign(now);
        }
        let term = if granted { term } else { self.term };
        let maybe_truncated = self.is_log_maybe_truncated();
        let body = Body::VoteReply { pre: true, granted, maybe_truncated };
        out.push(Output::Send {
            to: from,
            message: Message { epoch: self.config.epoch, term, body },
        });
    }

    /// Handles a vote request. A grant is sent only once it is durable.
    pub(super) fn handle_vote(
        &mut self,
        now: Time,
        from: NodeId,
        transfer: bool,
        last: (u64, u64),
        out: &mut Vec<Output>,
    ) {
        if !transfer && self.has_lease(now) {
            return;
        }
        let can_vote = self.vote.map_or(self.leader.is_none(), |vote| vote == from);
        if !can_vote || !self.is_up_to_date(last) {
            let body = Body::VoteReply { pre: false, granted: false, maybe_truncated: false };
            return self.send(from, body, out);
        }
        if matches!(self.role, Role::PreCandidate { .. }) {
            self.role = Role::Follower;
        }
        self.vote = Some(from);
        self.record_vote();
        self.request_hard_state_write();
        self.delay_campaign(now);
    }

    /// Delays this member's own campaign.
    fn delay_campaign(&mut self, now: Time) {
        let timing = self.config.timing;
        let at = now + self.random_span(timing.grant_min, timing.grant_max);
        self.election_at = self.election_at.map(|current| current.max(at));
    }

    /// Handles a vote response. `grant` is `None` if refused, otherwise whether the voter's log is
    /// possibly truncated.
    pub(super) fn handle_vote_response(
        &mut self,
        now: Time,
        from: NodeId,
        pre: bool,
        grant: Option<bool>,
        term: u64,
        out: &mut Vec<Output>,
    ) {
        let Some(maybe_truncated) = grant else { return };
        let (current_term, voters) = (self.term, &self.log.members().voters);
        match &mut self.role {
            Role::PreCandidate { granted } if pre && term == current_term + 1 => {
                granted.insert(from, maybe_truncated);
                if granted.has_won(voters) {
                    self.campaign(now, false, out);
                }
            }
            Role::Candidate { granted } if !pre && term == current_term => {
                granted.insert(from, maybe_truncated);
            }
            Role::PreCandidate { .. }
            | Role::Candidate { .. }
            | Role::Follower
            | Role::Leader(_) => {}
        }
    }

    /// Once the vote is durable, sends it or counts this candidate's own.
    pub(super) fn flush_votes(&mut self, now: Time, out: &mut Vec<Output>) {
        if !self.is_hard_state_durable() {
            return;
        }
        let (id, maybe_truncated) = (self.config.id, self.is_log_maybe_truncated());
        if std::mem::take(&mut self.follower.vote_due)
            && let Some(candidate) = self.vote.filter(|vote| *vote != id)
        {
            self.send(
                candidate,
                Body::VoteReply { pre: false, granted: true, maybe_truncated },
                out,
            );
        }
        let may_campaign = self.may_campaign();
        let Role::Candidate { granted } = &mut self.role else { return };
        granted.insert(id, maybe_truncated);
        if may_campaign && granted.has_won(&self.log.members().voters) {
            if maybe_truncated {
                // Every voter has compared this log, and none has a longer one.
                self.truncation = Truncation::Until(self.log.last());
            }
            self.become_leader(now, out);
        }
    }

    /// The leader hands over to this member (thesis 3.10).
    pub(super) fn handle_timeout_now(&mut self, now: Time, from: NodeId, out: &mut Vec<Output>) {
        let is_eligible =
            self.may_campaign() && !self.is_log_maybe_truncated() && !self.is_only_voter();
        if self.leader == Some(from) && is_eligible {
            self.campaign(now, true, out);
        }
    }
}
