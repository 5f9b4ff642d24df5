//! Log compaction and snapshot transfer. The follower requests each chunk by offset.

use super::follow::Follow;
use super::io::{Body, Members, Output, Snapshot, Ticket, Write};
use super::lead::Leader;
use super::progress::{Flow, Progress};
use super::{INDEX_MAX, Raft, Role};
use crate::base::id::NodeId;
use crate::base::time::{Span, Time};
use crate::model::wire::{self, HardState};

/// Maximum chunk size.
pub const PIECE_BYTES_MAX: usize = 256 << 10;

/// Larger snapshots are ignored, since they could not be stored.
pub const SNAPSHOT_BYTES_MAX: u64 = wire::SNAPSHOT_BYTES_MAX as u64;

/// Bytes of entries retained after compaction, for slightly lagging followers.
pub const TAIL_BYTES: u64 = 256 << 10;

/// Bytes of entries retained while a follower receives an older snapshot, so that it can continue
/// from there. Beyond this they are compacted, and it needs a new snapshot.
pub const LOG_BYTES_MAX: u64 = 64 << 20;

/// A snapshot's identity. Chunks of different snapshots are never combined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Head {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) members: Members,
    pub(super) total: u64,
    pub(super) checksum: u32,
}

/// A snapshot being received.
#[derive(Debug)]
pub(super) struct Restoring {
    head: Head,
    data: Vec<u8>,
    /// Set once it is complete and being written.
    ticket: Option<Ticket>,
}

/// A snapshot being sent.
#[derive(Debug)]
pub(super) struct Sending {
    snapshot: Snapshot,
    checksum: u32,
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

impl Follow {
    /// Whether a snapshot is being written. Meanwhile the member neither appends nor campaigns.
    pub(super) fn is_restoring(&self) -> bool {
        self.restoring.as_ref().is_some_and(|it| it.ticket.is_some())
    }

    /// Drops a partial snapshot that the log has overtaken.
    pub(super) fn forget_restoring(&mut self, commit: u64) {
        self.restoring.take_if(|it| it.ticket.is_none() && it.head.index <= commit);
    }

    /// Handles a failed write. The received data is kept and written when the leader retries.
    pub(super) fn refused(&mut self, ticket: Ticket) {
        (self.vote_due, self.ack_due) = (false, false);
        if let Some(restoring) = &mut self.restoring {
            restoring.ticket = restoring.ticket.filter(|own| *own < ticket);
        }
    }
}

impl Leader {
    /// Drops the snapshot unless a live follower is receiving it.
    pub(super) fn forget_snapshot(&mut self, now: Time, limit: Span) {
        let gets = |peer: &Progress| {
            matches!(peer.flow, Flow::Snapshot { .. }) && peer.silent_for(now) < limit
        };
        if !self.peers.values().any(gets) {
            self.sending = None;
        }
    }
}

impl Raft {
    /// Compacts the log after a snapshot through this index became durable, retaining a short tail.
    /// The snapshot must not be ahead of [`Raft::durable_index`] when saved, or its entries would
    /// be written after it.
    pub fn compact(&mut self, through: u64) {
        let through = through.min(self.writes.durable()).min(self.delivered);
        let mut cut = self.log.tail(through, TAIL_BYTES);
        if let Role::Leader(leader) = &self.role
            && let Some(sending) = &leader.sending
            && self.log.bytes(self.log.base(), self.log.last()) < LOG_BYTES_MAX
        {
            cut = cut.min(sending.snapshot.index);
        }
        self.log.compact(cut);
    }

    /// Supplies the snapshot, at the applied index, that [`Output::WantSnapshot`] requested.
    pub fn send_snapshot(
        &mut self,
        now: Time,
        peer: NodeId,
        snapshot: Snapshot,
        out: &mut Vec<Output>,
    ) {
        let (base, commit) = (self.log.base(), self.commit);
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&peer) else { return };
        let is_wanted = matches!(progress.flow, Flow::Snapshot { index: 0, .. });
        if !is_wanted || snapshot.index < base.max(1) || snapshot.index > commit {
            return;
        }
        progress.want_snapshot();
        let checksum = crc32fast::hash(&snapshot.data);
        leader.sending = Some(Sending { snapshot, checksum });
        self.flush(now, out);
    }

    /// Sends a follower its next chunk, or requests a snapshot. Returns whether there may be more
    /// to send.
    pub(super) fn send_piece(&mut self, now: Time, peer: NodeId, out: &mut Vec<Output>) -> bool {
        let base = self.log.base();
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(progress) = leader.peers.get_mut(&peer) else { return false };
        let Flow::Snapshot { index, offset, sent: None, bare } = progress.flow else {
            return false;
        };
        let usable = leader.sending.as_ref().filter(|it| it.snapshot.index >= base);
        let Some(Sending { snapshot, checksum }) = usable else {
            progress.flow = Flow::Snapshot { index: 0, offset: 0, sent: Some(now), bare: false };
            out.push(Output::WantSnapshot { peer });
            return false;
        };
        // The snapshot changed: restart at offset 0.
        let (offset, bare) = if index == snapshot.index { (offset, bare) } else { (0, false) };
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(snapshot.data.len());
        let to = if bare { from } else { snapshot.data.len().min(from + PIECE_BYTES_MAX) };
        let body = Body::Snapshot {
            index: snapshot.index,
            term: snapshot.term,
            members: snapshot.members.clone(),
            offset,
            total: length(&snapshot.data),
            checksum: *checksum,
            piece: snapshot.data.get(from..to).unwrap_or_default().to_vec(),
        };
        let index = snapshot.index;
        progress.flow = Flow::Snapshot { index, offset, sent: Some(now), bare: false };
        self.send(peer, body, out);
        false
    }

    /// Handles a follower's snapshot progress.
    pub(super) fn snapshot_reply(
        &mut self,
        now: Time,
        peer: NodeId,
        index: u64,
        offset: u64,
        out: &mut Vec<Output>,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&peer) else { return };
        progress.hear(now);
        let (Flow::Snapshot { index: own, .. }, Some(sending)) = (progress.flow, &leader.sending)
        else {
            return;
        };
        if own != index || sending.snapshot.index != index {
            return;
        }
        if offset < length(&sending.snapshot.data) {
            progress.flow = Flow::Snapshot { index, offset, sent: None, bare: false };
            return;
        }
        progress.acked(index);
        progress.replicate();
        self.commit_by_count(out);
        self.tell_caught_up(peer, out);
    }

    /// Handles a snapshot chunk from the leader.
    pub(super) fn snapshot_piece(
        &mut self,
        now: Time,
        from: NodeId,
        head: Head,
        offset: u64,
        piece: &[u8],
        out: &mut Vec<Output>,
    ) {
        let index = head.index;
        if index <= self.commit {
            return self.send(from, Body::SnapshotReply { index, offset: head.total }, out);
        }
        let is_sound = head.total <= SNAPSHOT_BYTES_MAX && index <= INDEX_MAX;
        if self.follow.is_restoring() || !is_sound || head.term > self.term {
            return;
        }
        let kept = self.follow.restoring.take().filter(|it| it.head == head);
        let mut it = kept.unwrap_or(Restoring { head, data: Vec::new(), ticket: None });
        let have = length(&it.data);
        if offset == have && length(piece) <= it.head.total - have {
            it.data.extend_from_slice(piece);
        }
        let offset = length(&it.data);
        if offset < it.head.total {
            self.follow.restoring = Some(it);
            return self.send(from, Body::SnapshotReply { index, offset }, out);
        }
        if crc32fast::hash(&it.data) != it.head.checksum {
            return self.send(from, Body::SnapshotReply { index, offset: 0 }, out);
        }
        self.write_snapshot(now, it, out);
    }

    /// Writes a complete snapshot to disk.
    fn write_snapshot(&mut self, now: Time, mut it: Restoring, out: &mut Vec<Output>) {
        // Power may fail between the two parts of this write, so the commit index must not exceed
        // the existing log. The snapshot's own index counts once it is on disk.
        let commit = self.commit.min(self.writes.queued());
        let hard_state = HardState { term: self.term, vote: self.vote, commit };
        let ticket = self.writes.put(now, self.writes.queued(), hard_state, false);
        it.ticket = Some(ticket);
        let snapshot = it.snapshot();
        self.follow.restoring = Some(it);
        out.push(Output::Persist { ticket, write: Write::Snapshot { snapshot, hard_state } });
    }

    /// Installs the received snapshot if the writes through `ticket` include it.
    pub(super) fn restored(&mut self, ticket: Ticket, out: &mut Vec<Output>) {
        let is_durable = |it: &mut Restoring| it.ticket.is_some_and(|own| own <= ticket);
        let Some(it) = self.follow.restoring.take_if(is_durable) else { return };
        let Head { index, term, total, .. } = it.head;
        if index > self.commit {
            let was_member = self.log.members_at(self.delivered).contains(self.config.id);
            if self.log.term(index) == Some(term) {
                self.log.compact(index);
                self.writes.skip_to(index);
            } else {
                self.log.reset(index, term, it.head.members.clone());
                self.writes.reset(index);
            }
            (self.commit, self.delivered) = (index, index);
            self.follow.restored(index);
            let is_member = it.head.members.contains(self.config.id);
            out.push(Output::Restored { snapshot: it.snapshot() });
            // The removal entry was compacted into the snapshot.
            if was_member && !is_member && !self.log.members().contains(self.config.id) {
                out.push(Output::Removed);
            }
        }
        if let Some(leader) = self.leader.filter(|_| !self.is_leader()) {
            self.send(leader, Body::SnapshotReply { index, offset: total }, out);
        }
    }
}

impl Restoring {
    fn snapshot(&self) -> Snapshot {
        let Head { index, term, members, .. } = self.head.clone();
        Snapshot { index, term, members, data: self.data.clone().into() }
    }
}
