//! Checks the epoch and term of incoming messages, and dispatches them.

use skep_base::id::NodeId;
use skep_base::time::Time;

use super::io::{Body, Message, Output};
use super::{Raft, Role, TERM_MAX};

impl Raft {
    /// Handles a message from a member.
    pub(super) fn receive(
        &mut self,
        now: Time,
        from: NodeId,
        message: Message,
        out: &mut Vec<Output>,
    ) {
        if self.retired || from == self.config.id || message.term > TERM_MAX {
            return;
        }
        if !self.check_epoch(from, &message, out) {
            return;
        }
        self.record_message(now, from, &message);
        if !self.check_term(now, from, &message, out) {
            return;
        }
        let Message { epoch: _, term, body } = message;
        match body {
            Body::Vote { pre: true, transfer: _, last_index, last_term } => {
                self.handle_pre_vote(now, from, term, (last_term, last_index), out);
            }
            Body::Vote { pre: false, transfer, last_index, last_term } => {
                self.handle_vote(now, from, transfer, (last_term, last_index), out);
            }
            Body::VoteReply { pre, granted, maybe_truncated } => {
                let grant = granted.then_some(maybe_truncated);
                self.handle_vote_response(now, from, pre, grant, term, out);
            }
            Body::Append { previous_index, previous_term, entries, commit } => {
                if self.accept_leader(now, from, out) {
                    self.handle_append((previous_index, previous_term), entries, commit, from, out);
                }
            }
            Body::AppendOk { index } => self.handle_append_ok(now, from, index, out),
            Body::AppendRejected { rejected, hint_index, hint_term } => {
                self.handle_append_rejected(now, from, rejected, (hint_index, hint_term));
            }
            Body::Heartbeat { commit, last, read } => {
                if self.accept_leader(now, from, out) {
                    self.handle_heartbeat(from, commit, last, read, out);
                }
            }
            Body::HeartbeatReply { read } => self.handle_heartbeat_reply(now, from, read, out),
            Body::Snapshot { index, term, members, offset, total, checksum, chunk } => {
                if self.accept_leader(now, from, out) {
                    let meta =
                        super::snapshot::SnapshotMeta { index, term, members, total, checksum };
                    self.handle_snapshot_chunk(now, from, meta, offset, &chunk, out);
                }
            }
            Body::SnapshotReply { index, offset } => {
                self.handle_snapshot_reply(now, from, index, offset, out)
            }
            Body::Read { id } => self.handle_read_request(from, id),
            Body::ReadReply { id, index } => self.handle_read_response(from, id, index, out),
            Body::TimeoutNow => self.handle_timeout_now(now, from, out),
            Body::StaleEpoch => {}
        }
    }

    /// Whether the message is from the current epoch. A node without a membership adopts the
    /// sender's.
    fn check_epoch(&mut self, from: NodeId, message: &Message, out: &mut Vec<Output>) -> bool {
        if message.epoch > self.config.epoch {
            if self.log.members().is_empty() {
                self.config.epoch = message.epoch;
                return true;
            }
            self.retired = true;
            self.fail_reads(out);
            (self.role, self.leader) = (Role::Follower, None);
            self.announce_role(out);
            out.push(Output::Removed);
            return false;
        }
        if message.epoch < self.config.epoch && message.body != Body::StaleEpoch {
            self.send(from, Body::StaleEpoch, out);
        }
        message.epoch == self.config.epoch
    }

    /// Advances the term if necessary, and returns whether to process the message (paper 5.1).
    fn check_term(
        &mut self,
        now: Time,
        from: NodeId,
        message: &Message,
        out: &mut Vec<Output>,
    ) -> bool {
        let body = &message.body;
        let is_from_leader =
            matches!(body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot { .. });
        if message.term == self.term {
            return true;
        }
        if message.term > self.term {
            // A pre-vote carries the prospective term.
            let is_pre_vote = matches!(
                body,
                Body::Vote { pre: true, .. } | Body::VoteReply { pre: true, granted: true, .. }
            );
            let is_disruptive = matches!(body, Body::Vote { pre: false, transfer: false, .. });
            if is_disruptive && self.has_lease(now) {
                return false;
            }
            if !is_pre_vote {
                self.become_follower(now, message.term, is_from_leader.then_some(from), out);
            }
            return true;
        }
        // The response tells the stale sender the current term.
        if is_from_leader {
            self.send(from, Body::HeartbeatReply { read: 0 }, out);
        } else if let Body::Vote { pre, .. } = body {
            self.send(
                from,
                Body::VoteReply { pre: *pre, granted: false, maybe_truncated: false },
                out,
            );
        }
        false
    }

    /// Records contact with this term's leader. Returns false if the sender cannot be the leader or
    /// is not confirmed yet.
    fn accept_leader(&mut self, now: Time, from: NodeId, out: &mut Vec<Output>) -> bool {
        match self.role {
            Role::Leader(_) => return false,
            Role::Follower if self.leader == Some(from) => {}
            Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. } => {
                if self.leader.is_some_and(|leader| leader != from) {
                    return false;
                }
                self.become_follower(now, self.term, Some(from), out);
            }
        }
        self.last_leader_contact = Some(now);
        self.election_at = Some(self.election_timeout(now));
        let is_unconfirmed = self.is_leader_unconfirmed();
        if is_unconfirmed {
            self.send(from, Body::Read { id: self.follower.confirmation_read_id }, out);
        }
        !is_unconfirmed
    }

    /// Becomes a follower in `term`. A higher term resets the vote and pending acknowledgements.
    pub(super) fn become_follower(
        &mut self,
        now: Time,
        term: u64,
        leader: Option<NodeId>,
        out: &mut Vec<Output>,
    ) {
        debug_assert!(term >= self.term, "terms never go down");
        let changed = (self.term, self.leader) != (term, leader);
        if term > self.term {
            (self.term, self.vote) = (term, None);
            self.follower.new_term();
        }
        if changed {
            self.fail_reads(out);
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.last_leader_contact = leader.map(|_leader| now);
        self.election_at = Some(self.election_timeout(now));
        if changed {
            self.announce_role(out);
        }
    }

    /// Emits the current role and leader.
    pub(super) fn announce_role(&self, out: &mut Vec<Output>) {
        out.push(match &self.role {
            Role::Leader(leader) => Output::BecameLeader { term: self.term, index: leader.first },
            Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. } => {
                Output::BecameFollower { term: self.term, leader: self.leader }
            }
        });
    }
}
