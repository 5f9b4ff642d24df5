//! Checks the epoch and term of incoming messages, and dispatches them.

use super::io::{Body, Message, Output};
use super::{Raft, Role, TERM_MAX};
use crate::base::id::NodeId;
use crate::base::time::Time;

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
        if !self.meet_epoch(from, &message, out) || !self.meet_term(now, from, &message, out) {
            return;
        }
        let Message { epoch: _, term, body } = message;
        match body {
            Body::Vote { pre: true, transfer: _, last_index, last_term } => {
                self.asked_before(now, from, term, (last_term, last_index), out);
            }
            Body::Vote { pre: false, transfer, last_index, last_term } => {
                self.asked(now, from, transfer, (last_term, last_index), out);
            }
            Body::VoteReply { pre, granted, doubtful } => {
                let yes = granted.then_some(doubtful);
                self.answered(now, from, pre, yes, term, out);
            }
            Body::Append { previous_index, previous_term, entries, commit } => {
                if self.hears_leader(now, from, out) {
                    self.appended((previous_index, previous_term), entries, commit, from, out);
                }
            }
            Body::AppendOk { index } => self.append_ok(now, from, index, out),
            Body::AppendRejected { rejected, hint_index, hint_term } => {
                self.append_rejected(now, from, rejected, (hint_index, hint_term));
            }
            Body::Heartbeat { commit, last, read } => {
                if self.hears_leader(now, from, out) {
                    self.heartbeat(from, commit, last, read, out);
                }
            }
            Body::HeartbeatReply { read } => self.heartbeat_reply(now, from, read, out),
            Body::Snapshot { index, term, members, offset, total, checksum, piece } => {
                if self.hears_leader(now, from, out) {
                    let head = super::snapshot::Head { index, term, members, total, checksum };
                    self.snapshot_piece(now, from, head, offset, &piece, out);
                }
            }
            Body::SnapshotReply { index, offset } => {
                self.snapshot_reply(now, from, index, offset, out)
            }
            Body::Read { id } => self.read_asked(from, id),
            Body::ReadReply { id, index } => self.read_answered(from, id, index, out),
            Body::TimeoutNow => self.timeout_now(now, from, out),
            Body::GivenUp => {}
        }
    }

    /// Whether the message is from the current epoch. A node without a membership adopts the
    /// sender's.
    fn meet_epoch(&mut self, from: NodeId, message: &Message, out: &mut Vec<Output>) -> bool {
        if message.epoch > self.config.epoch {
            if self.log.members().is_empty() {
                self.config.epoch = message.epoch;
                return true;
            }
            self.retired = true;
            self.fail_reads(out);
            (self.role, self.leader) = (Role::Follower, None);
            self.announce(out);
            out.push(Output::Removed);
            return false;
        }
        if message.epoch < self.config.epoch && message.body != Body::GivenUp {
            self.send(from, Body::GivenUp, out);
        }
        message.epoch == self.config.epoch
    }

    /// Advances the term if necessary, and returns whether to process the message (paper 5.1).
    fn meet_term(
        &mut self,
        now: Time,
        from: NodeId,
        message: &Message,
        out: &mut Vec<Output>,
    ) -> bool {
        let body = &message.body;
        let leads =
            matches!(body, Body::Append { .. } | Body::Heartbeat { .. } | Body::Snapshot { .. });
        if message.term == self.term {
            return true;
        }
        if message.term > self.term {
            // A pre-vote carries the prospective term.
            let asks_before = matches!(
                body,
                Body::Vote { pre: true, .. } | Body::VoteReply { pre: true, granted: true, .. }
            );
            let disturbs = matches!(body, Body::Vote { pre: false, transfer: false, .. });
            if disturbs && self.has_lease(now) {
                return false;
            }
            if !asks_before {
                self.become_follower(now, message.term, leads.then_some(from), out);
            }
            return true;
        }
        // The response tells the stale sender the current term.
        if leads {
            self.send(from, Body::HeartbeatReply { read: 0 }, out);
        } else if let Body::Vote { pre, .. } = body {
            self.send(from, Body::VoteReply { pre: *pre, granted: false, doubtful: false }, out);
        }
        false
    }

    /// Records contact with this term's leader. Returns false if the sender cannot be the leader or
    /// is not confirmed yet.
    fn hears_leader(&mut self, now: Time, from: NodeId, out: &mut Vec<Output>) -> bool {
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
        self.heard = Some(now);
        self.election_at = Some(self.election_timeout(now));
        let is_misled = self.is_misled();
        if is_misled {
            self.send(from, Body::Read { id: self.follow.question }, out);
        }
        !is_misled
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
        let changes = (self.term, self.leader) != (term, leader);
        if term > self.term {
            (self.term, self.vote) = (term, None);
            self.follow.new_term();
        }
        if changes {
            self.fail_reads(out);
        }
        self.role = Role::Follower;
        self.leader = leader;
        self.heard = leader.map(|_leader| now);
        self.election_at = Some(self.election_timeout(now));
        if changes {
            self.announce(out);
        }
    }

    /// Emits the current role and leader.
    pub(super) fn announce(&self, out: &mut Vec<Output>) {
        out.push(match &self.role {
            Role::Leader(leader) => Output::Leads { term: self.term, index: leader.first },
            Role::Follower | Role::PreCandidate { .. } | Role::Candidate { .. } => {
                Output::Follows { term: self.term, leader: self.leader }
            }
        });
    }
}
