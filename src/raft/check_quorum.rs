//! Check-quorum (thesis 6.2), and the shorter limit for what a leader does outside the log.
//!
//! A leader steps down after the adaptive election timeout without responses from a quorum. Its
//! followers may have measured less jitter, and may elect another leader seconds earlier. The
//! leases of tasks allow a deposed leader only the fixed election timeout, so a leader renews them
//! only until [`Raft::confirmed_until`].
//!
//! Once that time has passed, a response may be older than another leader's election. The leader is
//! then confirmed again only by a quorum's prompt responses to a new round of heartbeats.

use skep_base::time::Time;

use super::leader::Leader;
use super::{Raft, Role, quorum};

/// Whether a quorum is known to follow the leader.
#[derive(Clone, Copy, Debug)]
pub(super) enum Confirmation {
    /// A quorum has always responded within the fixed election timeout.
    Continuous,
    /// A quorum must respond to this round of heartbeats, which started at this time.
    Awaited { round: u64, since: Time },
}

impl Raft {
    /// Until when this leader may assume that no other has been elected, without further responses.
    /// The time is in the past on any other member.
    #[must_use]
    pub fn confirmed_until(&self) -> Time {
        match &self.role {
            Role::Leader(leader) if matches!(leader.confirmation, Confirmation::Continuous) => {
                self.last_quorum_response(leader) + self.config.timing.election_max
            }
            Role::Leader(_)
            | Role::Follower
            | Role::PreCandidate { .. }
            | Role::Candidate { .. } => Time(0),
        }
    }

    /// Whether a leader must step down.
    pub(super) fn has_lost_quorum(&self, now: Time) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        now >= self.last_quorum_response(leader) + self.election_max(now)
    }

    /// Starts or ends the wait for a confirmation. Runs before and after each input, so that a late
    /// response cannot hide the silence before it.
    pub(super) fn update_confirmation(&mut self, now: Time) {
        let is_confirmed = now < self.confirmed_until();
        let Role::Leader(leader) = &mut self.role else { return };
        match leader.confirmation {
            Confirmation::Continuous if is_confirmed => {}
            Confirmation::Awaited { round, since }
                if now.since(since) < self.config.timing.election_min =>
            {
                let has_responded = |id| leader.peers.get(&id).is_some_and(|it| it.read >= round);
                let voters = &self.log.members().voters;
                if quorum::reached(voters, |id| id == self.config.id || has_responded(id)) {
                    leader.confirmation = Confirmation::Continuous;
                }
            }
            Confirmation::Continuous | Confirmation::Awaited { .. } => {
                let round = leader.reads.start_round();
                leader.confirmation = Confirmation::Awaited { round, since: now };
            }
        }
    }

    /// The latest time since which a quorum has responded. It is unlimited for a sole voter.
    fn last_quorum_response(&self, leader: &Leader) -> Time {
        Time(quorum::quorum_value(&self.log.members().voters, |id| match leader.peers.get(&id) {
            _ if id == self.config.id => u64::MAX,
            Some(peer) => peer.last_response().0,
            None => 0,
        }))
    }
}
