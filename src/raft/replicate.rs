//! The leader's side of replication (paper 5.3, 5.4.2): sends entries and advances the commit
//! index.

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

use super::io::{Body, MESSAGE_BYTES_MAX, Output};
use super::progress::{Progress, ReplicationMode};
use super::{Raft, Role, quorum};

/// Bytes of a message that are not entries.
const HEADER_BYTES: u64 = 1 << 10;

/// Size limit of the entries in one append. A single entry may exceed it.
const BATCH_BYTES_MAX: u64 = MESSAGE_BYTES_MAX as u64 - HEADER_BYTES;

impl Raft {
    /// Sends to each follower as far as flow control allows. The leader's term must be durable
    /// first.
    pub(super) fn replicate(&mut self, now: Time, out: &mut Vec<Output>) {
        if !self.is_leader() {
            return;
        }
        self.confirm_reads(out);
        self.complete_reads(out);
        let is_term_durable = self.writes.hard_state().term == self.term;
        let mut needs_durable_term = false;
        let Role::Leader(leader) = &self.role else { return };
        let peers: Vec<NodeId> = leader.peers.keys().copied().collect();
        for peer in peers {
            if is_term_durable {
                while self.send_one(now, peer, out) {}
            } else {
                needs_durable_term = true;
            }
        }
        // A sole voter persists its term only with its first entry, or when it gains a follower.
        if needs_durable_term && now >= self.retry_at {
            self.request_hard_state_write();
        }
    }

    /// Sends one message to a follower, if there is one to send.
    fn send_one(&mut self, now: Time, peer: NodeId, out: &mut Vec<Output>) -> bool {
        let (base, last, commit) = (self.log.base(), self.log.last(), self.commit);
        let bytes_max = self.config.in_flight_bytes_max;
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(progress) = leader.peers.get_mut(&peer) else { return false };
        let omit_payload = match progress.mode {
            ReplicationMode::Snapshot { .. } => return self.send_chunk(now, peer, out),
            ReplicationMode::Probe { awaiting_response: true, .. } => return false,
            ReplicationMode::Probe { awaiting_response: false, omit_payload } => omit_payload,
            ReplicationMode::Replicate
                if progress.next > last || !progress.has_capacity(bytes_max) =>
            {
                return false;
            }
            ReplicationMode::Replicate => false,
        };
        let previous_index = progress.next - 1;
        if previous_index < base {
            progress.become_snapshot();
            return true;
        }
        let entries =
            if omit_payload { Vec::new() } else { self.log.batch(previous_index, BATCH_BYTES_MAX) };
        if let Some(last) = entries.last() {
            progress.record_sent(now, last.index, self.log.bytes(previous_index, last.index));
        } else {
            progress.mode = ReplicationMode::Probe { awaiting_response: true, omit_payload };
        }
        let previous_term = self.log.term(previous_index).unwrap_or(0);
        self.send(peer, Body::Append { previous_index, previous_term, entries, commit }, out);
        true
    }

    /// Messages sent before this time should have been acknowledged.
    fn ack_cutoff(&self, now: Time) -> Time {
        now - Span(self.config.timing.heartbeat.0.saturating_mul(2))
    }

    /// The peer's progress, if this member is its leader.
    fn progress(&mut self, peer: NodeId) -> Option<&mut Progress> {
        match &mut self.role {
            Role::Leader(leader) => leader.peers.get_mut(&peer),
            Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. } => None,
        }
    }

    /// Handles an append acknowledgement.
    pub(super) fn handle_append_ok(
        &mut self,
        now: Time,
        peer: NodeId,
        index: u64,
        out: &mut Vec<Output>,
    ) {
        let (base, last) = (self.log.base(), self.log.last());
        let overdue = self.ack_cutoff(now);
        let Some(progress) = self.progress(peer).filter(|_| index <= last) else { return };
        progress.record_response(now);
        let was_recovered = progress.is_recovered();
        progress.update_recovered(index, last);
        let advanced = progress.record_ack(index) || !was_recovered && progress.is_recovered();
        match progress.mode {
            ReplicationMode::Probe { omit_payload, .. } => {
                // Assume that entries sent long ago are lost.
                if omit_payload && progress.take_overdue(now, overdue) {
                    progress.clear_in_flight();
                }
                progress.become_replicate();
            }
            ReplicationMode::Snapshot { .. } if index >= base && advanced => {
                progress.become_replicate()
            }
            ReplicationMode::Snapshot { .. } | ReplicationMode::Replicate => {}
        }
        if advanced {
            self.maybe_commit(out);
            self.send_timeout_now_if_caught_up(peer, out);
            self.notify_caught_up(peer, out);
            self.drop_removed_peers(now, out);
        }
    }

    /// Handles a rejected append. The follower's log diverges, or it lost entries to a truncation
    /// or a failed write.
    pub(super) fn handle_append_rejected(
        &mut self,
        now: Time,
        peer: NodeId,
        rejected: u64,
        hint: (u64, u64),
    ) {
        let match_index = if hint.0 < self.log.base() {
            hint.0
        } else {
            self.log.find_match(hint.0.min(self.log.last()), hint.1).0
        };
        let Some(progress) = self.progress(peer) else { return };
        progress.record_response(now);
        match progress.mode {
            ReplicationMode::Snapshot { .. } => return,
            ReplicationMode::Probe { .. } if rejected != progress.next - 1 => return,
            ReplicationMode::Probe { .. } | ReplicationMode::Replicate => {}
        }
        let lost = rejected <= progress.matched && match_index < rejected;
        if lost {
            progress.matched = progress.matched.min(match_index);
        } else if rejected <= progress.matched {
            return;
        }
        let next = match_index.min(rejected.saturating_sub(1)).saturating_add(1);
        progress.become_probe(next, lost);
    }

    /// Handles a heartbeat response.
    pub(super) fn handle_heartbeat_reply(
        &mut self,
        now: Time,
        peer: NodeId,
        read: u64,
        out: &mut Vec<Output>,
    ) {
        let base = self.log.base();
        let overdue = self.ack_cutoff(now);
        let commit = self.commit;
        let Some(progress) = self.progress(peer) else { return };
        progress.record_response(now);
        progress.record_heartbeat_response();
        progress.read = progress.read.max(read);
        self.notify_caught_up(peer, out);
        let Some(progress) = self.progress(peer) else { return };
        match progress.mode {
            ReplicationMode::Probe { awaiting_response: true, .. } => {
                progress.mode =
                    ReplicationMode::Probe { awaiting_response: false, omit_payload: true };
            }
            ReplicationMode::Snapshot { index, offset, sent: Some(at), .. } if at <= overdue => {
                progress.mode =
                    ReplicationMode::Snapshot { index, offset, sent: None, omit_payload: true };
            }
            ReplicationMode::Probe { awaiting_response: false, .. }
            | ReplicationMode::Snapshot { .. } => {}
            // The append or its response may be lost, or the disk may be slow. To find out, send an
            // empty append after the last entry sent. Only a follower that has all the entries
            // stays silent.
            ReplicationMode::Replicate => {
                let previous_index = progress.next - 1;
                let previous_term = self.log.term(previous_index);
                let is_learner = self.log.members().learners.contains(&peer);
                let Some(progress) = self.progress(peer) else { return };
                // A learner's full acknowledgement also shows that it can vote.
                let needs_ack = is_learner && !progress.is_recovered();
                if previous_index < base {
                    if progress.take_overdue(now, overdue) {
                        progress.become_snapshot();
                    }
                } else if progress.take_overdue(now, overdue) || needs_ack {
                    let previous_term = previous_term.unwrap_or(0);
                    let entries = Vec::new();
                    let body = Body::Append { previous_index, previous_term, entries, commit };
                    self.send(peer, body, out);
                }
            }
        }
    }

    /// Commits what is durable on a quorum. Only entries of the current term are counted; earlier
    /// ones commit with them (paper 5.4.2). A sole voter commits everything durable.
    pub(super) fn maybe_commit(&mut self, out: &mut Vec<Output>) {
        let Role::Leader(leader) = &self.role else { return };
        let durable = self.writes.durable();
        let is_sole_voter = self.is_only_voter();
        let quorum_index = quorum::quorum_value(&self.log.members().voters, |voter| {
            if voter == self.config.id {
                durable
            } else {
                leader.peers.get(&voter).map_or(0, |peer| peer.matched)
            }
        });
        if quorum_index > self.commit
            && (is_sole_voter || self.log.term(quorum_index) == Some(self.term))
        {
            self.commit = quorum_index;
            self.complete_reads(out);
        }
    }
}
