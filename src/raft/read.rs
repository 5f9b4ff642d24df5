//! Linearizable reads (ReadIndex, thesis 6.4). The leader's commit index is valid for a read once a
//! quorum has responded to a heartbeat sent after the read arrived, and an entry of the leader's
//! term is committed. This does not depend on clocks.

use std::collections::BTreeMap;
use std::collections::VecDeque;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Time;

use super::check_quorum::Confirmation;
use super::io::{Body, Output};
use super::leader::Leader;
use super::{Raft, Role, quorum};

/// Limit on pending reads, on a leader and on a follower each. Further reads fail immediately.
pub(crate) const READS_MAX: usize = 1_024;

/// The origin of a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reader {
    /// This member.
    Local(RequestId),
    /// A follower and its request id.
    Peer(NodeId, u64),
}

/// The leader's pending reads.
#[derive(Debug, Default)]
pub(super) struct LeaderReads {
    /// The newest round of heartbeats that confirms reads.
    round: u64,
    /// That round has not been sent yet, so new reads join it.
    is_due: bool,
    waiting: VecDeque<(Reader, u64)>,
}

impl LeaderReads {
    /// Returns a round whose heartbeats have not been sent yet.
    pub(super) const fn start_round(&mut self) -> u64 {
        if !self.is_due {
            self.round += 1;
            self.is_due = true;
        }
        self.round
    }

    /// Queues a read. Returns false at the limit.
    fn add(&mut self, reader: Reader) -> bool {
        if self.waiting.len() >= READS_MAX {
            return false;
        }
        let round = self.start_round();
        self.waiting.push_back((reader, round));
        true
    }
}

impl Leader {
    /// The round to put in heartbeats; 0 if nothing waits for one.
    pub(super) fn awaited_round(&self) -> u64 {
        let is_confirmed = matches!(self.confirmation, Confirmation::Continuous);
        if self.reads.waiting.is_empty() && is_confirmed { 0 } else { self.reads.round }
    }
}

/// A follower's reads that were forwarded to the leader, by request id.
#[derive(Debug, Default)]
pub(super) struct FollowerReads {
    next: u64,
    waiting: BTreeMap<u64, (RequestId, Time)>,
}

impl FollowerReads {
    /// Ids start at `first`, which is random, so that a response from before a restart cannot match
    /// a new request.
    pub(super) const fn new(first: u64) -> Self {
        Self { next: first, waiting: BTreeMap::new() }
    }

    /// When the next read times out.
    pub(super) fn due(&self) -> Option<Time> {
        self.waiting.values().map(|(_, until)| *until).min()
    }

    pub(super) fn expire(&mut self, now: Time, out: &mut Vec<Output>) {
        self.waiting.retain(|_, (request, until)| {
            let is_pending = *until > now;
            if !is_pending {
                out.push(Output::ReadFailed { request: *request });
            }
            is_pending
        });
    }
}

impl Raft {
    /// Starts a read, which yields exactly one [`Output::ReadReady`] or [`Output::ReadFailed`], now
    /// or later. [`Raft::flush`] sends one heartbeat round for all reads since the last flush.
    pub fn read(&mut self, now: Time, request: RequestId, out: &mut Vec<Output>) {
        let (id, until) = (self.config.id, now + self.election_max(now));
        let is_accepted = match (&mut self.role, self.leader) {
            (Role::Leader(leader), _) => leader.reads.add(Reader::Local(request)),
            (Role::Follower, Some(to)) if to != id && !self.retired => {
                let reads = &mut self.follower.reads;
                let has_capacity = reads.waiting.len() < READS_MAX;
                if has_capacity {
                    let number = reads.next;
                    reads.next = reads.next.wrapping_add(1);
                    reads.waiting.insert(number, (request, until));
                    self.send(to, Body::Read { id: number }, out);
                }
                has_capacity
            }
            (Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. }, _) => false,
        };
        if is_accepted {
            self.complete_reads(out);
        } else {
            out.push(Output::ReadFailed { request });
        }
    }

    /// Handles a follower's read request. It must not count as liveness: a member that is verifying
    /// the leader cannot also be part of its quorum.
    pub(super) fn handle_read_request(&mut self, from: NodeId, number: u64) {
        let Role::Leader(leader) = &mut self.role else { return };
        let is_duplicate = |(reader, _): &(Reader, u64)| *reader == Reader::Peer(from, number);
        // At the limit the request is dropped and times out on the follower.
        if leader.peers.contains_key(&from) && !leader.reads.waiting.iter().any(is_duplicate) {
            leader.reads.add(Reader::Peer(from, number));
        }
    }

    /// Handles the leader's read response.
    pub(super) fn handle_read_response(
        &mut self,
        from: NodeId,
        number: u64,
        index: u64,
        out: &mut Vec<Output>,
    ) {
        if self.leader != Some(from) {
            return;
        }
        if number == self.follower.confirmation_read_id && self.is_leader_unconfirmed() {
            return self.leader_confirmed(from, out);
        }
        if let Some((request, _)) = self.follower.reads.waiting.remove(&number) {
            self.advance_commit(index);
            out.push(Output::ReadReady { request, index });
        }
    }

    /// Sends the round of heartbeats that the newest reads wait for.
    pub(super) fn confirm_reads(&mut self, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &mut self.role else { return };
        if std::mem::take(&mut leader.reads.is_due) && leader.awaited_round() != 0 {
            self.broadcast_heartbeat(out);
        }
    }

    /// Completes the confirmed reads.
    pub(super) fn complete_reads(&mut self, out: &mut Vec<Output>) {
        let (commit, id) = (self.commit, self.config.id);
        let voters = &self.log.members().voters;
        let mut confirmed = Vec::new();
        let Role::Leader(leader) = &mut self.role else { return };
        while let Some((reader, round)) = leader.reads.waiting.front().copied() {
            let has_confirmed =
                |voter| leader.peers.get(&voter).is_some_and(|peer| peer.read >= round);
            if commit < leader.first || !quorum::reached(voters, |it| it == id || has_confirmed(it))
            {
                break;
            }
            leader.reads.waiting.pop_front();
            confirmed.push(reader);
        }
        for reader in confirmed {
            match reader {
                Reader::Local(request) => out.push(Output::ReadReady { request, index: commit }),
                Reader::Peer(to, id) => self.send(to, Body::ReadReply { id, index: commit }, out),
            }
        }
    }

    /// Fails all pending reads.
    pub(super) fn fail_reads(&mut self, out: &mut Vec<Output>) {
        let forwarded = std::mem::take(&mut self.follower.reads.waiting);
        let mut failed: Vec<RequestId> =
            forwarded.into_values().map(|(request, _)| request).collect();
        if let Role::Leader(leader) = &mut self.role {
            for (reader, _) in leader.reads.waiting.drain(..) {
                match reader {
                    Reader::Local(request) => failed.push(request),
                    Reader::Peer(..) => {}
                }
            }
        }
        out.extend(failed.into_iter().map(|request| Output::ReadFailed { request }));
    }
}
