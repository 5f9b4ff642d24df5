//! Log compaction and snapshot transfer. The follower requests each chunk by offset.

use skep_base::encoding::wire;
use skep_base::encoding::wire::HardState;
use skep_base::id::NodeId;
use skep_base::time::{Span, Time};

use super::follower::FollowerState;
use super::io::{Body, Members, Output, Snapshot, Ticket, Write};
use super::leader::Leader;
use super::progress::{Progress, ReplicationMode};
use super::{INDEX_MAX, Raft, Role};

/// Maximum chunk size.
pub(crate) const CHUNK_BYTES_MAX: usize = 256 << 10;

/// Larger snapshots are ignored, since they could not be stored.
pub(crate) const SNAPSHOT_BYTES_MAX: u64 = wire::SNAPSHOT_BYTES_MAX as u64;

/// Bytes of entries retained after compaction, for slightly lagging followers.
pub(crate) const TAIL_BYTES: u64 = 256 << 10;

/// Bytes of entries retained while a follower receives an older snapshot, so that it can continue
/// from there. Beyond this they are compacted, and it needs a new snapshot.
pub(crate) const LOG_BYTES_MAX: u64 = 64 << 20;

/// A snapshot's identity. Chunks of different snapshots are never combined.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SnapshotMeta {
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) members: Members,
    pub(super) total: u64,
    pub(super) checksum: u32,
}

/// A snapshot being received.
#[derive(Debug)]
pub(super) struct IncomingSnapshot {
    meta: SnapshotMeta,
    data: Vec<u8>,
    /// Set once it is complete and being written.
    ticket: Option<Ticket>,
}

/// A snapshot being sent.
#[derive(Debug)]
pub(super) struct OutgoingSnapshot {
    snapshot: Snapshot,
    checksum: u32,
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

impl FollowerState {
    /// Whether a snapshot is being written. Meanwhile the member neither appends nor campaigns.
    pub(super) fn is_restoring(&self) -> bool {
        self.restoring.as_ref().is_some_and(|it| it.ticket.is_some())
    }

    /// Drops a partial snapshot that the log has overtaken.
    pub(super) fn drop_stale_snapshot(&mut self, commit: u64) {
        self.restoring.take_if(|it| it.ticket.is_none() && it.meta.index <= commit);
    }

    /// Handles a failed write. The received data is kept and written when the leader retries.
    pub(super) fn on_persist_failed(&mut self, ticket: Ticket) {
        (self.vote_due, self.ack_due) = (false, false);
        if let Some(restoring) = &mut self.restoring {
            restoring.ticket = restoring.ticket.filter(|current| *current < ticket);
        }
    }
}

impl Leader {
    /// Drops the snapshot unless a live follower is receiving it.
    pub(super) fn drop_unused_snapshot(&mut self, now: Time, limit: Span) {
        let is_receiving = |peer: &Progress| {
            matches!(peer.mode, ReplicationMode::Snapshot { .. }) && peer.idle_for(now) < limit
        };
        if !self.peers.values().any(is_receiving) {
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
        let mut compact_to = self.log.compaction_point(through, TAIL_BYTES);
        if let Role::Leader(leader) = &self.role
            && let Some(sending) = &leader.sending
            && self.log.bytes(self.log.base(), self.log.last()) < LOG_BYTES_MAX
        {
            compact_to = compact_to.min(sending.snapshot.index);
        }
        self.log.compact(compact_to);
    }

    /// Supplies the snapshot, at the applied index, that [`Output::SnapshotNeeded`] requested.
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
        let is_requested = matches!(progress.mode, ReplicationMode::Snapshot { index: 0, .. });
        if !is_requested || snapshot.index < base.max(1) || snapshot.index > commit {
            return;
        }
        progress.become_snapshot();
        let checksum = crc32fast::hash(&snapshot.data);
        leader.sending = Some(OutgoingSnapshot { snapshot, checksum });
        self.flush(now, out);
    }

    /// Sends a follower its next chunk, or requests a snapshot. Returns whether there may be more
    /// to send.
    pub(super) fn send_chunk(&mut self, now: Time, peer: NodeId, out: &mut Vec<Output>) -> bool {
        let base = self.log.base();
        let Role::Leader(leader) = &mut self.role else { return false };
        let Some(progress) = leader.peers.get_mut(&peer) else { return false };
        let ReplicationMode::Snapshot { index, offset, sent: None, omit_payload } = progress.mode
        else {
            return false;
        };
        let usable = leader.sending.as_ref().filter(|it| it.snapshot.index >= base);
        let Some(OutgoingSnapshot { snapshot, checksum }) = usable else {
            progress.mode = ReplicationMode::Snapshot {
                index: 0,
                offset: 0,
                sent: Some(now),
                omit_payload: false,
            };
            out.push(Output::SnapshotNeeded { peer });
            return false;
        };
        // The snapshot changed: restart at offset 0.
        let (offset, omit_payload) =
            if index == snapshot.index { (offset, omit_payload) } else { (0, false) };
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(snapshot.data.len());
        let to = if omit_payload { from } else { snapshot.data.len().min(from + CHUNK_BYTES_MAX) };
        let body = Body::Snapshot {
            index: snapshot.index,
            term: snapshot.term,
            members: snapshot.members.clone(),
            offset,
            total: length(&snapshot.data),
            checksum: *checksum,
            chunk: snapshot.data.get(from..to).unwrap_or_default().to_vec(),
        };
        let index = snapshot.index;
        progress.mode =
            ReplicationMode::Snapshot { index, offset, sent: Some(now), omit_payload: false };
        self.send(peer, body, out);
        false
    }

    /// Handles a follower's snapshot progress.
    pub(super) fn handle_snapshot_reply(
        &mut self,
        now: Time,
        peer: NodeId,
        index: u64,
        offset: u64,
        out: &mut Vec<Output>,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        let Some(progress) = leader.peers.get_mut(&peer) else { return };
        progress.record_response(now);
        let (ReplicationMode::Snapshot { index: current, .. }, Some(sending)) =
            (progress.mode, &leader.sending)
        else {
            return;
        };
        if current != index || sending.snapshot.index != index {
            return;
        }
        if offset < length(&sending.snapshot.data) {
            progress.mode =
                ReplicationMode::Snapshot { index, offset, sent: None, omit_payload: false };
            return;
        }
        progress.record_ack(index);
        progress.become_replicate();
        self.maybe_commit(out);
        self.notify_caught_up(peer, out);
    }

    /// Handles a snapshot chunk from the leader.
    pub(super) fn handle_snapshot_chunk(
        &mut self,
        now: Time,
        from: NodeId,
        meta: SnapshotMeta,
        offset: u64,
        chunk: &[u8],
        out: &mut Vec<Output>,
    ) {
        let index = meta.index;
        if index <= self.commit {
            return self.send(from, Body::SnapshotReply { index, offset: meta.total }, out);
        }
        let is_valid = meta.total <= SNAPSHOT_BYTES_MAX && index <= INDEX_MAX;
        if self.follower.is_restoring() || !is_valid || meta.term > self.term {
            return;
        }
        let partial = self.follower.restoring.take().filter(|it| it.meta == meta);
        let mut it = partial.unwrap_or(IncomingSnapshot { meta, data: Vec::new(), ticket: None });
        let received = length(&it.data);
        if offset == received && length(chunk) <= it.meta.total - received {
            it.data.extend_from_slice(chunk);
        }
        let offset = length(&it.data);
        if offset < it.meta.total {
            self.follower.restoring = Some(it);
            return self.send(from, Body::SnapshotReply { index, offset }, out);
        }
        if crc32fast::hash(&it.data) != it.meta.checksum {
            return self.send(from, Body::SnapshotReply { index, offset: 0 }, out);
        }
        self.write_snapshot(now, it, out);
    }

    /// Writes a complete snapshot to disk.
    fn write_snapshot(&mut self, now: Time, mut it: IncomingSnapshot, out: &mut Vec<Output>) {
        // Power may fail between the two parts of this write, so the commit index must not exceed
        // the existing log. The snapshot's own index counts once it is on disk.
        let commit = self.commit.min(self.writes.queued());
        let hard_state = HardState { term: self.term, vote: self.vote, commit };
        let ticket = self.writes.submit(now, self.writes.queued(), hard_state, false);
        it.ticket = Some(ticket);
        let snapshot = it.snapshot();
        self.follower.restoring = Some(it);
        out.push(Output::Persist { ticket, write: Write::Snapshot { snapshot, hard_state } });
    }

    /// Installs the received snapshot if the writes through `ticket` include it.
    pub(super) fn install_snapshot(&mut self, ticket: Ticket, out: &mut Vec<Output>) {
        let is_durable = |snapshot: &mut IncomingSnapshot| {
            snapshot.ticket.is_some_and(|current| current <= ticket)
        };
        let Some(it) = self.follower.restoring.take_if(is_durable) else { return };
        let SnapshotMeta { index, term, total, .. } = it.meta;
        if index > self.commit {
            let was_member = self.log.members_at(self.delivered).contains(self.config.id);
            if self.log.term(index) == Some(term) {
                self.log.compact(index);
                self.writes.skip_to(index);
            } else {
                self.log.reset(index, term, it.meta.members.clone());
                self.writes.reset(index);
            }
            (self.commit, self.delivered) = (index, index);
            self.follower.on_snapshot_restored(index);
            let is_member = it.meta.members.contains(self.config.id);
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

impl IncomingSnapshot {
    fn snapshot(&self) -> Snapshot {
        let SnapshotMeta { index, term, members, .. } = self.meta.clone();
        Snapshot { index, term, members, data: self.data.clone().into() }
    }
}
