//! The leader role: taking office, heartbeats and leadership transfer.

use std::collections::BTreeMap;

use super::io::{Body, Output, Payload, ProposeError};
use super::progress::{Flow, Progress};
use super::read::LeaderReads;
use super::snapshot::Sending;
use super::{Raft, Role, quorum};
use crate::base::id::NodeId;
use crate::base::time::Time;

/// Leader state.
#[derive(Debug)]
pub(super) struct Leader {
    /// Index of this term's first entry. For a sole voter, the last existing entry.
    pub(super) first: u64,
    pub(super) peers: BTreeMap<NodeId, Progress>,
    pub(super) reads: LeaderReads,
    /// The snapshot being sent to followers.
    pub(super) sending: Option<Sending>,
    /// Time and commit index of the last heartbeat broadcast.
    beaten: (Time, u64),
    handing: Option<Handing>,
    /// Earliest time of the next transfer attempt caused by a stalled disk.
    offer_at: Time,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
struct Handing {
    to: NodeId,
    until: Time,
}

impl Raft {
    /// When the next heartbeat is due. An idle cluster uses the longer interval; after a lost
    /// heartbeat the shorter one applies.
    pub(super) fn beat_due(&self, leader: &Leader) -> Option<Time> {
        let (timing, voters) = (self.config.timing, &self.log.members().voters);
        let (at, commit) = leader.beaten;
        let is_settled = |(id, peer): (&NodeId, &Progress)| {
            let is_gone = peer.silent_for(at) >= timing.election_max;
            let is_done = peer.has_settled(at) && (voters.contains(id) || peer.is_sure());
            is_gone || is_done
        };
        let is_idle = commit == self.commit && leader.peers.iter().all(is_settled);
        let wait = if is_idle { timing.heartbeat_idle } else { timing.heartbeat };
        (!leader.peers.is_empty()).then(|| at + wait)
    }

    /// A sole voter becomes leader immediately in a new term, in which no one else can have a vote.
    /// Everything durable is committed.
    pub(super) fn lead_alone(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.is_leader() || !self.is_alone() {
            return;
        }
        self.fail_reads(out);
        self.follow.new_term();
        (self.term, self.vote) = (self.term + 1, Some(self.config.id));
        self.become_leader(now, out);
    }

    /// Becomes leader in the current term (paper 5.2) and appends a no-op entry (paper 8).
    pub(super) fn become_leader(&mut self, now: Time, out: &mut Vec<Output>) {
        let last = self.log.last();
        let is_alone = self.is_alone();
        self.role = Role::Leader(Box::new(Leader {
            first: if is_alone { last } else { last + 1 },
            peers: BTreeMap::new(),
            reads: LeaderReads::default(),
            sending: None,
            beaten: (now, 0),
            handing: None,
            offer_at: now,
        }));
        (self.leader, self.heard, self.election_at) = (Some(self.config.id), None, None);
        self.sync_peers(now);
        if !is_alone {
            self.append(now, Payload::Nothing);
        }
        self.announce(out);
        self.commit_by_count(out);
    }

    /// A heartbeat is due.
    pub(super) fn lead_on(&mut self, now: Time, out: &mut Vec<Output>) {
        let timing = self.config.timing;
        let Role::Leader(leader) = &self.role else { return };
        if self.beat_due(leader).is_none_or(|due| now < due) {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        leader.beaten = (now, self.commit);
        leader.handing = leader.handing.filter(|handing| now < handing.until);
        leader.forget_snapshot(now, timing.election_max);
        if !quorum::reached(&self.log.members().voters, |voter| self.is_active(now, voter)) {
            // Check-quorum (thesis 6.2): another member may be leader by now.
            return self.become_follower(now, self.term, None, out);
        }
        self.leave_slow_disk(now);
        self.part(now, out);
        self.beat(out);
    }

    /// Sends a heartbeat with the commit index to every follower.
    pub(super) fn beat(&self, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        for to in leader.peers.keys() {
            self.beat_one(leader, *to, out);
        }
        if let Some(handing) = leader.handing
            && leader.peers.get(&handing.to).is_some_and(|it| it.matched == self.log.last())
        {
            self.send(handing.to, Body::TimeoutNow, out);
        }
    }

    fn beat_one(&self, leader: &Leader, to: NodeId, out: &mut Vec<Output>) {
        let matched = leader.peers.get(&to).map_or(0, |peer| peer.matched);
        let (commit, last) = (self.commit.min(matched), self.log.last());
        self.send(to, Body::Heartbeat { commit, last, read: leader.reads.newest() }, out);
    }

    /// A follower can be reached (again).
    pub(super) fn reach(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&peer) else { return };
        progress.resume();
        if let Role::Leader(leader) = &self.role {
            self.beat_one(leader, peer, out);
        }
    }

    /// Whether the member responded within the maximum election timeout. Always true for the leader
    /// itself.
    #[must_use]
    pub fn is_active(&self, now: Time, member: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let fresh = |peer: &Progress| peer.silent_for(now) < self.config.timing.election_max;
        member == self.config.id || leader.peers.get(&member).is_some_and(fresh)
    }

    /// Whether the member is active and has responded since this leader's election. Decisions must
    /// not rely on a member that was already down before.
    #[must_use]
    pub fn has_answered(&self, now: Time, member: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let answered = leader.peers.get(&member).is_some_and(Progress::has_answered);
        member == self.config.id || (answered && self.is_active(now, member))
    }

    /// Checks that proposals are accepted now.
    pub(super) fn may_propose(&self) -> Result<(), ProposeError> {
        let Role::Leader(leader) = &self.role else { return Err(ProposeError::NotLeader) };
        match leader.handing {
            Some(_) => Err(ProposeError::Transferring),
            None if self.retired => Err(ProposeError::NotLeader),
            None => Ok(()),
        }
    }

    /// Whether a proposal within the size limits would be accepted now.
    #[must_use]
    pub fn takes_proposals(&self) -> bool {
        self.may_propose().is_ok()
    }

    /// Transfers leadership (thesis 3.10) to `to`, or to the most up-to-date active voter. The
    /// transfer is abandoned after the maximum election timeout.
    ///
    /// # Errors
    /// When this member is not the leader, a transfer is in progress, or there is no eligible
    /// target.
    pub fn transfer(
        &mut self,
        now: Time,
        to: Option<NodeId>,
        out: &mut Vec<Output>,
    ) -> Result<(), ProposeError> {
        self.may_propose()?;
        let to = self.successor(now, to).ok_or(ProposeError::BadChange)?;
        self.hand_over(now, to, out);
        self.flush(now, out);
        Ok(())
    }

    /// Picks the transfer target: the active voter with the longest log.
    fn successor(&self, now: Time, named: Option<NodeId>) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let voters = &self.log.members().voters;
        let able = |id: &NodeId| voters.contains(id) && self.is_active(now, *id);
        let peers = leader.peers.iter().filter(|(id, _)| able(id));
        let peers = peers.filter(|(id, _)| named.is_none_or(|named| named == **id));
        peers.max_by_key(|(_, peer)| peer.matched).map(|(id, _)| *id)
    }

    fn hand_over(&mut self, now: Time, to: NodeId, out: &mut Vec<Output>) {
        let until = now + self.config.timing.election_max;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.handing = Some(Handing { to, until });
        self.hand_over_when_ready(to, out);
    }

    /// Tells the transfer target to campaign once it has the whole log.
    pub(super) fn hand_over_when_ready(&self, peer: NodeId, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(progress) = leader.peers.get(&peer) else { return };
        let is_successor = leader.handing.is_some_and(|handing| handing.to == peer);
        if is_successor && progress.matched == self.log.last() {
            self.send(peer, Body::TimeoutNow, out);
        }
    }

    /// Starts a transfer if the local disk is stalled while a quorum makes progress.
    fn leave_slow_disk(&mut self, now: Time) {
        let is_stuck = self.writes.stalled_for(now) >= self.config.timing.slow_disk
            && self.commit > self.writes.durable();
        let last = self.log.last();
        let Some(to) = self.successor(now, None).filter(|_| is_stuck) else { return };
        let timing = self.config.timing;
        let until = now + timing.election_max;
        let Role::Leader(leader) = &mut self.role else { return };
        let is_whole = leader.peers.get(&to).is_some_and(|peer| {
            peer.flow == Flow::Replicate && last - peer.matched.min(last) <= super::members::NEAR
        });
        if leader.handing.is_none() && now >= leader.offer_at && is_whole {
            // Proposals are refused during a transfer, so leave time between attempts.
            leader.offer_at = until + timing.slow_disk;
            leader.handing = Some(Handing { to, until });
        }
    }

    /// Hands over and steps down, for a leader that is no longer a voter.
    pub(super) fn resign(&mut self, now: Time, out: &mut Vec<Output>) {
        let to = self.successor(now, None);
        let last = self.log.last();
        if let (Some(to), Role::Leader(leader)) = (to, &self.role)
            && leader.peers.get(&to).is_some_and(|peer| peer.matched == last)
        {
            self.send(to, Body::TimeoutNow, out);
        }
        self.become_follower(now, self.term, None, out);
    }
}
