//! Single-server membership changes (thesis 4.1 to 4.4, with Ongaro's correction of July 2015: a
//! leader first commits an entry of its own term).
//!
//! **Invariant:** a membership takes effect when its entry is appended, committed or not, and
//! truncating the entry restores the previous one. At most one change is uncommitted.

use std::collections::BTreeSet;

use skep_base::id::NodeId;
use skep_base::time::Time;

use super::io::{MEMBERS_MAX, MemberChange, Members, Output, Payload, ProposeError};
use super::progress::{Progress, ReplicationMode};
use super::{Raft, Role, quorum};

/// A learner may be promoted when it is at most this many entries behind.
pub(super) const PROMOTION_LAG_MAX: u64 = 64;

/// Limit on removed members being notified at once. Any others retry.
const LEAVING_MAX: usize = MEMBERS_MAX;

impl Members {
    /// A membership with a single voter.
    #[must_use]
    pub fn sole(id: NodeId) -> Self {
        Self { voters: BTreeSet::from([id]), learners: BTreeSet::new() }
    }

    /// Whether `id` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, id: NodeId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// Whether `id` is the only voter.
    #[must_use]
    pub fn is_sole_voter(&self, id: NodeId) -> bool {
        self.voters.len() == 1 && self.voters.contains(&id)
    }

    /// True on a node that has not yet received any membership.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.voters.is_empty() && self.learners.is_empty()
    }

    /// How many of these members are missing from `next`.
    #[must_use]
    pub fn count_removed(&self, next: &Self) -> usize {
        self.all().into_iter().filter(|id| !next.contains(*id)).count()
    }

    /// Voters and learners, in id order.
    fn all(&self) -> BTreeSet<NodeId> {
        self.voters.union(&self.learners).copied().collect()
    }

    /// The membership after `change`; `None` if the change is invalid.
    fn with_change(&self, change: MemberChange) -> Option<Self> {
        let mut new = self.clone();
        let is_valid = match change {
            MemberChange::Add(id) => {
                let has_capacity = self.voters.len() + self.learners.len() < MEMBERS_MAX;
                has_capacity && !self.contains(id) && new.learners.insert(id)
            }
            MemberChange::Promote(id) => new.learners.remove(&id) && new.voters.insert(id),
            MemberChange::Demote(id) => new.voters.remove(&id) && new.learners.insert(id),
            MemberChange::Remove(id) => new.voters.remove(&id) || new.learners.remove(&id),
        };
        is_valid.then_some(new)
    }
}

impl Raft {
    /// Bootstraps a cluster with this node as its only member, keeping a log that predates
    /// membership entries. Does nothing if there are members already.
    pub fn bootstrap(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.log.members().is_empty() {
            self.become_sole_member(now, out);
        }
    }

    /// Recovers from quorum loss: this node becomes the only member in a new epoch, and its whole
    /// log is committed. The epoch never decreases.
    pub fn force_new_cluster(&mut self, now: Time, epoch: u64, out: &mut Vec<Output>) {
        if self.retired || self.follower.is_restoring() {
            return;
        }
        // Do not reveal the new epoch until it is durable.
        self.pending_epoch = Some((epoch, self.log.last() + 1));
        self.become_sole_member(now, out);
    }

    /// Switches to the new epoch once its entry is durable, or abandons it if the write failed.
    pub(super) fn finish_epoch_change(&mut self) {
        let Some((epoch, index)) = self.pending_epoch else { return };
        if self.writes.durable() >= index {
            self.set_epoch(epoch);
        } else if self.log.last() >= index {
            return;
        }
        self.pending_epoch = None;
    }

    fn become_sole_member(&mut self, now: Time, out: &mut Vec<Output>) {
        if self.retired || self.follower.is_restoring() {
            return;
        }
        self.fail_reads(out);
        self.follower.new_term();
        self.role = Role::Follower;
        (self.term, self.vote) = (self.term + 1, Some(self.config.id));
        self.started = true;
        self.append(now, Payload::Members(Members::sole(self.config.id)));
        self.become_leader(now, out);
        self.flush(now, out);
    }

    /// Appends a membership change in memory and returns its index. [`Raft::flush`] then writes and
    /// sends it.
    ///
    /// # Errors
    /// When the change is refused; the state is then unchanged.
    pub fn change_members(&mut self, now: Time, change: MemberChange) -> Result<u64, ProposeError> {
        self.may_propose()?;
        let Role::Leader(leader) = &self.role else { return Err(ProposeError::NotLeader) };
        if self.commit < leader.first || self.log.members_index() > self.commit {
            return Err(ProposeError::ChangeInProgress);
        }
        let members = self.log.members().with_change(change).ok_or(ProposeError::InvalidChange)?;
        match change {
            MemberChange::Add(_) => {}
            MemberChange::Promote(id) => {
                let is_ready = leader.peers.get(&id).is_some_and(|peer| self.is_promotable(peer));
                if !is_ready || !self.is_active(now, id) {
                    self.reset_caught_up(id);
                    return Err(ProposeError::InvalidChange);
                }
            }
            MemberChange::Demote(_) | MemberChange::Remove(_) => {
                if !quorum::reached(&members.voters, |voter| self.has_responded(now, voter)) {
                    return Err(ProposeError::QuorumLost);
                }
            }
        }
        let index = self.append(now, Payload::Members(members));
        if let (MemberChange::Demote(id), Role::Leader(leader)) = (change, &mut self.role)
            && let Some(peer) = leader.peers.get_mut(&id)
        {
            // Suppress `CaughtUp`, so the demoted member is not promoted again.
            peer.caught_up = true;
        }
        Ok(index)
    }

    fn is_promotable(&self, peer: &Progress) -> bool {
        let has_log = !matches!(peer.mode, ReplicationMode::Snapshot { .. }) && peer.matched > 0;
        // Promoting a member whose vote does not count yet could lose a working quorum.
        let has_log = has_log && peer.has_add_entry() && peer.is_recovered();
        has_log && self.log.last().saturating_sub(peer.matched) <= PROMOTION_LAG_MAX
    }

    /// Re-arms `CaughtUp` for a learner that turned out not to be ready.
    fn reset_caught_up(&mut self, id: NodeId) {
        if let Role::Leader(leader) = &mut self.role
            && let Some(peer) = leader.peers.get_mut(&id)
        {
            peer.caught_up = false;
        }
    }

    /// Emits `CaughtUp` once for a learner that has caught up.
    pub(super) fn notify_caught_up(&mut self, peer: NodeId, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        let should_notify = self.log.members().learners.contains(&peer)
            && leader.peers.get(&peer).is_some_and(|it| !it.caught_up && self.is_promotable(it));
        if let (true, Role::Leader(leader)) = (should_notify, &mut self.role)
            && let Some(progress) = leader.peers.get_mut(&peer)
        {
            progress.caught_up = true;
            out.push(Output::CaughtUp { peer });
        }
    }

    /// Syncs the leader's peers with the membership. A removed member stays a peer until it learns
    /// of its removal ([`Raft::drop_removed_peers`]) or the membership changes again.
    pub(super) fn sync_peers(&mut self, now: Time) {
        let next = self.log.last() + 1;
        let members = self.log.members().all();
        let Role::Leader(leader) = &mut self.role else { return };
        for id in members.iter().filter(|id| **id != self.config.id) {
            // A re-added member may have erased its log, so reset its progress.
            if leader.peers.get(id).is_none_or(|peer| peer.leaving) {
                leader.peers.insert(*id, Progress::new(now, next));
            }
        }
        leader.peers.retain(|id, peer| !peer.leaving || members.contains(id));
        for (id, peer) in &mut leader.peers {
            peer.leaving = !members.contains(id);
        }
    }

    /// Handles a vote request from a member that missed its own removal and would campaign forever:
    /// replicates to it until it learns.
    pub(super) fn notify_removed_member(&mut self, now: Time, id: NodeId) {
        let next = self.log.last() + 1;
        let is_member = self.log.members().contains(id);
        let is_settled = self.log.members_index() <= self.commit;
        let Role::Leader(leader) = &mut self.role else { return };
        let leaving = leader.peers.values().filter(|peer| peer.leaving).count();
        if is_member || !is_settled || leaving >= LEAVING_MAX {
            return;
        }
        let peer = leader.peers.entry(id).or_insert_with(|| Progress::new(now, next));
        peer.leaving = true;
    }

    /// Acts on a committed membership change.
    pub(super) fn on_members_committed(&mut self, now: Time, out: &mut Vec<Output>) {
        if !self.is_leader() || self.log.members_index() > self.commit {
            return;
        }
        self.drop_removed_peers(now, out);
        if !self.log.members().voters.contains(&self.config.id) {
            self.resign(now, out);
        }
    }

    /// Drops removed peers once they hold the removal entry and have been sent its commit, or have
    /// timed out.
    pub(super) fn drop_removed_peers(&mut self, now: Time, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        let index = self.log.members_index();
        if index > self.commit {
            return;
        }
        let is_done = |id: NodeId, peer: &Progress| {
            peer.leaving && (peer.matched >= index || !self.is_active(now, id))
        };
        let peers = leader.peers.iter().filter(|(id, peer)| is_done(**id, peer));
        let done: Vec<NodeId> = peers.map(|(id, _)| *id).collect();
        for id in done {
            self.resume_peer(id, out);
            if let Role::Leader(leader) = &mut self.role {
                leader.peers.remove(&id);
            }
        }
    }
}
