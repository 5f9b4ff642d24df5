//! The leader role: taking office, heartbeats and leadership transfer.
//!
//! Heartbeats use the short interval while a follower has something to receive or acknowledge, and
//! the long one otherwise. Two more heartbeats follow a lost one before any election timeout
//! expires.

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_base::time::Time;

use super::check_quorum::Confirmation;
use super::follower::UNDURABLE_BYTES_MAX;
use super::io::{Body, Output, Payload, ProposeError};
use super::progress::{Progress, ReplicationMode};
use super::read::LeaderReads;
use super::snapshot::OutgoingSnapshot;
use super::{Raft, Role};

/// Leader state.
#[derive(Debug)]
pub(super) struct Leader {
    /// Index of this term's first entry. For a sole voter, the last existing entry.
    pub(super) first: u64,
    pub(super) peers: BTreeMap<NodeId, Progress>,
    pub(super) reads: LeaderReads,
    pub(super) confirmation: Confirmation,
    /// The snapshot being sent to followers.
    pub(super) sending: Option<OutgoingSnapshot>,
    /// Time and commit index of the last heartbeat broadcast.
    last_heartbeat: (Time, u64),
    transfer: Option<Transfer>,
    /// Earliest time of the next transfer attempt caused by a stalled disk.
    next_transfer_at: Time,
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug)]
struct Transfer {
    to: NodeId,
    until: Time,
}

impl Raft {
    /// When the next heartbeat is due. An idle cluster uses the longer interval; after a lost
    /// heartbeat the shorter one applies.
    pub(super) fn heartbeat_deadline(&self, leader: &Leader) -> Option<Time> {
        let (timing, voters) = (self.config.timing, &self.log.members().voters);
        let (at, commit) = leader.last_heartbeat;
        let is_settled = |(id, peer): (&NodeId, &Progress)| {
            let timed_out = peer.idle_for(at) >= timing.election_max;
            let is_done = peer.is_idle_since(at) && (voters.contains(id) || peer.is_recovered());
            timed_out || is_done
        };
        let is_idle = commit == self.commit && leader.peers.iter().all(is_settled);
        let wait = if is_idle { timing.heartbeat_idle } else { timing.heartbeat };
        (!leader.peers.is_empty()).then(|| at + wait)
    }

    /// A sole voter becomes leader immediately in a new term, in which no one else can have a vote.
    /// Everything durable is committed.
    pub(super) fn lead_as_sole_voter(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.is_leader() || !self.is_only_voter() {
            return;
        }
        self.fail_reads(out);
        self.follower.new_term();
        (self.term, self.vote) = (self.term + 1, Some(self.config.id));
        self.become_leader(now, out);
    }

    /// Becomes leader in the current term (paper 5.2) and appends a no-op entry (paper 8).
    pub(super) fn become_leader(&mut self, now: Time, out: &mut Vec<Output>) {
        let last = self.log.last();
        let is_sole_voter = self.is_only_voter();
        self.role = Role::Leader(Box::new(Leader {
            first: if is_sole_voter { last } else { last + 1 },
            peers: BTreeMap::new(),
            reads: LeaderReads::default(),
            confirmation: Confirmation::Continuous,
            sending: None,
            last_heartbeat: (now, 0),
            transfer: None,
            next_transfer_at: now,
        }));
        (self.leader, self.last_leader_contact, self.election_at) =
            (Some(self.config.id), None, None);
        self.sync_peers(now);
        if !is_sole_voter {
            for voter in &self.log.members().voters {
                self.delays.links.expect(now, (*voter, self.term));
            }
            self.append(now, Payload::Noop);
        }
        self.announce_role(out);
        self.maybe_commit(out);
    }

    /// A heartbeat is due.
    pub(super) fn tick_leader(&mut self, now: Time, out: &mut Vec<Output>) {
        let election_max = self.election_max(now);
        let Role::Leader(leader) = &self.role else { return };
        if self.heartbeat_deadline(leader).is_none_or(|due| now < due) {
            return;
        }
        let Role::Leader(leader) = &mut self.role else { return };
        leader.last_heartbeat = (now, self.commit);
        leader.transfer = leader.transfer.filter(|transfer| now < transfer.until);
        leader.drop_unused_snapshot(now, election_max);
        if self.has_lost_quorum(now) {
            self.become_follower(now, self.term, None, out);
            // The margin has just passed, and the followers wait for this member's pre-vote.
            let margin = self.delays.links.margin(now);
            self.election_at = self.election_at.map(|at| Time(at.0 - margin.0));
            return;
        }
        self.transfer_if_disk_stalled(now);
        self.drop_removed_peers(now, out);
        self.broadcast_heartbeat(out);
    }

    /// Sends a heartbeat with the commit index to every follower.
    pub(super) fn broadcast_heartbeat(&self, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        for to in leader.peers.keys() {
            self.send_heartbeat(leader, *to, out);
        }
        if let Some(transfer) = leader.transfer
            && leader.peers.get(&transfer.to).is_some_and(|it| it.matched == self.log.last())
        {
            self.send(transfer.to, Body::TimeoutNow, out);
        }
    }

    fn send_heartbeat(&self, leader: &Leader, to: NodeId, out: &mut Vec<Output>) {
        let matched = leader.peers.get(&to).map_or(0, |peer| peer.matched);
        let (commit, last) = (self.commit.min(matched), self.log.last());
        self.send(to, Body::Heartbeat { commit, last, read: leader.awaited_round() }, out);
    }

    /// A follower can be reached (again).
    pub(super) fn resume_peer(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&peer) else { return };
        progress.resume();
        if !progress.has_responded() {
            // The peer was down, not delayed.
            self.delays.links.forget((peer, self.term));
        }
        if let Role::Leader(leader) = &self.role {
            self.send_heartbeat(leader, peer, out);
        }
    }

    /// Whether the member responded within the fixed election timeout, whatever the jitter. Always
    /// true for the leader itself.
    #[must_use]
    pub(crate) fn is_active(&self, now: Time, member: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let fresh = |peer: &Progress| peer.idle_for(now) < self.config.timing.election_max;
        member == self.config.id || leader.peers.get(&member).is_some_and(fresh)
    }

    /// Whether the member is active and has responded since this leader's election. Decisions must
    /// not rely on a member that was already down before.
    #[must_use]
    pub fn has_responded(&self, now: Time, member: NodeId) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let responded = leader.peers.get(&member).is_some_and(Progress::has_responded);
        member == self.config.id || (responded && self.is_active(now, member))
    }

    /// Checks that proposals are accepted now.
    pub(super) fn may_propose(&self) -> Result<(), ProposeError> {
        let Role::Leader(leader) = &self.role else { return Err(ProposeError::NotLeader) };
        match leader.transfer {
            Some(_) => Err(ProposeError::Transferring),
            None if self.retired => Err(ProposeError::NotLeader),
            None => Ok(()),
        }
    }

    /// Whether a proposal within the size limits would be accepted now.
    #[must_use]
    pub fn accepts_proposals(&self) -> bool {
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
        let to = self.transfer_target(now, to).ok_or(ProposeError::InvalidChange)?;
        self.start_transfer(now, to, out);
        self.flush(now, out);
        Ok(())
    }

    /// Picks the transfer target: the active voter with the longest log.
    fn transfer_target(&self, now: Time, requested: Option<NodeId>) -> Option<NodeId> {
        let Role::Leader(leader) = &self.role else { return None };
        let voters = &self.log.members().voters;
        let is_eligible = |id: &NodeId| voters.contains(id) && self.is_active(now, *id);
        let peers = leader.peers.iter().filter(|(id, _)| is_eligible(id));
        let peers = peers.filter(|(id, _)| requested.is_none_or(|requested| requested == **id));
        peers.max_by_key(|(_, peer)| peer.matched).map(|(id, _)| *id)
    }

    fn start_transfer(&mut self, now: Time, to: NodeId, out: &mut Vec<Output>) {
        let until = now + self.config.timing.election_max;
        let Role::Leader(leader) = &mut self.role else { return };
        leader.transfer = Some(Transfer { to, until });
        self.send_timeout_now_if_caught_up(to, out);
    }

    /// Tells the transfer target to campaign once it has the whole log.
    pub(super) fn send_timeout_now_if_caught_up(&self, peer: NodeId, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        let Some(progress) = leader.peers.get(&peer) else { return };
        let is_target = leader.transfer.is_some_and(|transfer| transfer.to == peer);
        if is_target && progress.matched == self.log.last() {
            self.send(peer, Body::TimeoutNow, out);
        }
    }

    /// Starts a transfer before the backlog of a hung disk makes this leader refuse proposals. Until
    /// then the other members commit without that disk.
    fn transfer_if_disk_stalled(&mut self, now: Time) {
        let is_stuck =
            self.undurable_bytes() > UNDURABLE_BYTES_MAX / 2 && self.commit > self.writes.durable();
        let last = self.log.last();
        let Some(to) = self.transfer_target(now, None).filter(|_| is_stuck) else { return };
        let timing = self.config.timing;
        let until = now + timing.election_max;
        let Role::Leader(leader) = &mut self.role else { return };
        let is_caught_up = leader.peers.get(&to).is_some_and(|peer| {
            peer.mode == ReplicationMode::Replicate
                && last - peer.matched.min(last) <= super::members::PROMOTION_LAG_MAX
        });
        if leader.transfer.is_none() && now >= leader.next_transfer_at && is_caught_up {
            // Proposals are refused during a transfer, so leave time between attempts.
            leader.next_transfer_at = until + timing.election_max;
            leader.transfer = Some(Transfer { to, until });
        }
    }

    /// Hands over and steps down, for a leader that is no longer a voter.
    pub(super) fn resign(&mut self, now: Time, out: &mut Vec<Output>) {
        let to = self.transfer_target(now, None);
        let last = self.log.last();
        if let (Some(to), Role::Leader(leader)) = (to, &self.role)
            && leader.peers.get(&to).is_some_and(|peer| peer.matched == last)
        {
            self.send(to, Body::TimeoutNow, out);
        }
        self.become_follower(now, self.term, None, out);
    }
}
