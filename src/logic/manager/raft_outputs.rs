//! Handles Raft's outputs: applies committed entries and snapshots, and gains and loses leadership.

use std::sync::Arc;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Now, Time};
use skep_raft::io::{self as raft, Entry, Payload, Snapshot, Write};

use super::inflight::InFlight;
use super::io::Output;
use super::write::{STATE_BYTES_MAX, all_services, reply};
use super::{LeaderState, Leadership, Manager};
use crate::codec;
use crate::command::CommandError;
use crate::command::Reply;
use crate::store::{Applied, Feed, Store};

/// Hint for log data that this release cannot decode.
const NEWER_RELEASE_HINT: &str = "if a newer skep wrote it, install that release";

impl Manager {
    /// Feeds an input to Raft and handles its outputs.
    pub(super) fn step_raft(&mut self, now: Now, input: raft::Input, out: &mut Vec<Output>) {
        let mut raft_outputs = Vec::new();
        self.raft.step(now.mono, input, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
    }

    /// Flushes all proposals as one batch.
    pub(super) fn flush(&mut self, now: Now, out: &mut Vec<Output>) {
        let mut raft_outputs = Vec::new();
        self.raft.flush(now.mono, &mut raft_outputs);
        self.handle_raft_outputs(now, raft_outputs, out);
        self.leader.in_flight.mark_flushed();
    }

    /// Handles Raft's outputs.
    pub(super) fn handle_raft_outputs(
        &mut self,
        now: Now,
        raft_outputs: Vec<raft::Output>,
        out: &mut Vec<Output>,
    ) {
        for output in raft_outputs {
            if self.halted {
                return;
            }
            match output {
                raft::Output::Persist { ticket, write } => {
                    let urgent = self.is_urgent(&write);
                    self.urgent_ticket = urgent.then_some(ticket);
                    out.push(Output::Persist { ticket, write, urgent });
                }
                raft::Output::Send { to, message } => out.push(Output::Send { to, message }),
                raft::Output::Committed { entries } => {
                    for entry in entries {
                        self.on_committed(now, entry, out);
                        if self.halted {
                            return;
                        }
                    }
                }
                raft::Output::Restored { snapshot } => self.restore_snapshot(&snapshot, out),
                raft::Output::BecameLeader { term, index } => {
                    self.on_elected(now, term, index, out)
                }
                raft::Output::BecameFollower { term, leader } => {
                    self.become_follower(term, leader, out)
                }
                raft::Output::ReadReady { request, index } => self.reads.push((request, index)),
                raft::Output::ReadFailed { request } => {
                    let leader = self.raft.leader();
                    let reply = Err(CommandError::NotLeader { leader });
                    out.push(Output::Reply { request, reply });
                }
                raft::Output::SnapshotNeeded { peer } => {
                    if let Some(snapshot) = self.snapshot() {
                        let mut more = Vec::new();
                        self.raft.send_snapshot(now.mono, peer, snapshot, &mut more);
                        self.handle_raft_outputs(now, more, out);
                    }
                }
                raft::Output::CaughtUp { peer } => {
                    self.leader.caught_up.insert(peer);
                    self.leader.reconcile_members_at = Some(Time(0));
                }
                raft::Output::Removed => out.push(Output::Removed),
            }
        }
    }

    /// Whether this write may use the log's reserve on a full disk. A leader writes space-freeing
    /// entries separately, but a follower must also accept the entries before them. Votes, a new
    /// leader's first entry and membership changes always qualify, because freeing space needs a
    /// leader.
    fn is_urgent(&self, write: &Write) -> bool {
        let Write::Log { entries, .. } = write else { return false };
        let frees_space = |entry: &Entry| match &entry.payload {
            Payload::Noop | Payload::Members(_) => true,
            Payload::Command(data) => match self.leader.in_flight.get(entry.index) {
                Some(proposal) => proposal.entry.frees_space(),
                None if self.disk_backoff.is_none() => false,
                None => codec::decode_entry(data).is_ok_and(|entry| entry.frees_space()),
            },
        };
        if self.leadership == Leadership::Follower && !entries.is_empty() {
            entries.iter().any(frees_space)
        } else {
            entries.iter().all(frees_space)
        }
    }

    fn on_committed(&mut self, now: Now, entry: Entry, out: &mut Vec<Output>) {
        let Entry { index, term, payload } = entry;
        debug_assert_eq!(index, self.committed.index() + 1, "entries are applied in order");
        let mut in_flight = self.leader.in_flight.pop(index);
        let refusals = in_flight.as_mut().map(|it| std::mem::take(&mut it.refusals));
        match payload {
            Payload::Noop => self.committed.skip(index),
            Payload::Members(members) => {
                self.members = members;
                self.committed.skip(index);
                self.leader.reconcile_members_at = Some(Time(0));
            }
            Payload::Command(data) => {
                let bytes = u64::try_from(data.len()).unwrap_or(u64::MAX);
                self.bytes_since_snapshot = self.bytes_since_snapshot.saturating_add(bytes);
                match in_flight {
                    Some(InFlight { proposal: Some(proposal), .. }) => {
                        self.committed.install(index, &proposal.entry, &proposal.applied);
                        self.publish_commit(index, &proposal.applied);
                        send_replies(proposal.waiting, &proposal.applied, out);
                        if self.is_demotion_committed() {
                            self.leader.reconcile_members_at = Some(Time(0));
                        }
                    }
                    Some(InFlight { proposal: None, .. }) | None => self.apply(index, &data, out),
                }
            }
        }
        for (request, error) in refusals.unwrap_or_default() {
            out.push(Output::Reply { request, reply: Err(error) });
        }
        let previous_term = std::mem::replace(&mut self.committed_term, term);
        if self.leadership == Leadership::Elected(index) {
            // A sole voter leads without writing an entry.
            if term == self.raft.term() {
                self.inherit_fence(previous_term, index - 1);
            } else {
                self.inherit_fence(self.raft.durable_term(), index);
            }
            self.activate_leader(now, out);
        }
    }

    /// The store as it is if the whole log commits. `None` if an entry cannot be decoded.
    #[must_use]
    pub fn store_at_end_of_log(&self) -> Option<Store> {
        let mut store = self.committed.clone();
        for Entry { index, payload, .. } in self.raft.entries_after(store.index()) {
            match payload {
                Payload::Command(data) => {
                    drop(store.apply(index, &codec::decode_entry(&data).ok()?))
                }
                Payload::Noop | Payload::Members(_) => store.skip(index),
            }
        }
        Some(store)
    }

    /// Applies an entry that this manager did not propose.
    fn apply(&mut self, index: u64, data: &[u8], out: &mut Vec<Output>) {
        match codec::decode_entry(data) {
            Ok(entry) => {
                let applied = self.committed.apply(index, &entry);
                self.publish_commit(index, &applied);
                self.stop_if_too_old(out);
            }
            Err(error) => {
                self.halted = true;
                let reason =
                    format!("cannot read the log's entry {index}: {error} ({NEWER_RELEASE_HINT})");
                out.push(Output::Fatal { reason });
            }
        }
    }

    /// Passes a committed entry to the change feed and, on the leader, to dispatch, mesh and
    /// reports.
    fn publish_commit(&mut self, index: u64, applied: &Applied) {
        self.set_epoch();
        self.feed.record(index, applied);
        if self.leadership == Leadership::Follower {
            return;
        }
        for effect in &applied.effects {
            self.leader.dispatch.on_commit(effect);
        }
        self.leader.mesh.on_commit(applied);
        self.leader.reports.on_commit(&applied.effects);
    }

    fn set_epoch(&mut self) {
        if let Some(cluster) = self.committed.cluster() {
            self.raft.set_epoch(cluster.epoch);
        }
    }

    /// Replaces the state with the leader's snapshot.
    fn restore_snapshot(&mut self, snapshot: &Snapshot, out: &mut Vec<Output>) {
        match Store::restore(&snapshot.data) {
            Ok(store) => {
                self.committed = store;
                self.feed = Feed::new(&self.committed);
                self.committed_term = snapshot.term;
                self.members = snapshot.members.clone();
                (self.bytes_since_snapshot, self.state_bytes) = (0, snapshot.data.len() as u64);
                self.set_epoch();
                debug_assert_eq!(
                    self.leadership,
                    Leadership::Follower,
                    "a leader never installs a snapshot"
                );
                self.stop_if_too_old(out);
            }
            Err(error) => {
                self.halted = true;
                let index = snapshot.index;
                let reason = format!(
                    "cannot read the leader's snapshot at index {index}: {error} ({NEWER_RELEASE_HINT})"
                );
                out.push(Output::Fatal { reason });
            }
        }
    }

    /// Handles winning an election, including the re-election of a sole voter after a rejected
    /// write.
    fn on_elected(&mut self, now: Now, term: u64, index: u64, out: &mut Vec<Output>) {
        let was_leader = self.leadership != Leadership::Follower;
        let refused = self.leader.in_flight.abort_all();
        for request in refused {
            out.push(Output::Reply { request, reply: Err(self.storage_error()) });
        }
        if was_leader {
            // Worker reports are still in memory and will be proposed again.
            self.leader.reports.retry();
            // Workers report a successor chain only once, but report everything again after full
            // assignments.
            self.leader.dispatch.resync_all();
        } else {
            self.leader = LeaderState::default();
        }
        out.push(Output::Leader { term, leader: Some(self.config.node) });
        self.leadership = Leadership::Elected(index);
        if self.committed.index() >= index {
            self.inherit_fence(self.raft.durable_term(), self.committed.index());
            self.activate_leader(now, out);
        }
    }

    /// Starts acting as leader once the first entry of its term is applied.
    fn activate_leader(&mut self, now: Now, out: &mut Vec<Output>) {
        self.leadership = Leadership::Active;
        let leader_state = &mut self.leader;
        leader_state.planned = self.committed.clone();
        leader_state.nodes.reset(&leader_state.planned);
        leader_state.mesh.resync_all(&leader_state.planned);
        leader_state.service_states.clear();
        leader_state.timers.clear();
        leader_state.waiting.clear();
        leader_state.deferred.clear();
        leader_state.dirty = all_services(&leader_state.planned);
        leader_state.reconcile_members_at = Some(Time(0));
        for (request, command) in std::mem::take(&mut leader_state.queued_commands) {
            self.handle_command(now, request, command, out);
        }
    }

    /// Becomes a follower and fails pending requests. Entries in flight may or may not commit.
    pub(super) fn become_follower(
        &mut self,
        term: u64,
        leader: Option<NodeId>,
        out: &mut Vec<Output>,
    ) {
        if self.leadership != Leadership::Follower {
            let mut leader_state = std::mem::take(&mut self.leader);
            self.leadership = Leadership::Follower;
            let reject = |request: RequestId, error, out: &mut Vec<Output>| {
                out.push(Output::Reply { request, reply: Err(error) });
            };
            for request in leader_state.in_flight.abort_all() {
                reject(request, CommandError::Unavailable, out);
            }
            for (request, _) in leader_state.queued_commands {
                reject(request, CommandError::NotLeader { leader }, out);
            }
        }
        // The index that these reads wait for may never be applied here.
        for (request, _) in std::mem::take(&mut self.reads) {
            let reply = Err(CommandError::NotLeader { leader });
            out.push(Output::Reply { request, reply });
        }
        out.push(Output::Leader { term, leader });
    }

    /// State and members as of what is committed.
    fn snapshot(&self) -> Option<Snapshot> {
        let data = self.committed.snapshot().ok()?;
        Some(Snapshot {
            index: self.committed.index(),
            term: self.committed_term,
            members: self.members.clone(),
            data: Arc::from(data),
        })
    }

    /// Requests a snapshot once the log has grown by the size of the last one, so that a large
    /// state is not rewritten constantly. Snapshots earlier if requests would otherwise be rejected
    /// for size.
    pub(super) fn save_snapshot(&mut self, out: &mut Vec<Output>) {
        let remaining = STATE_BYTES_MAX.saturating_sub(self.state_bytes);
        let threshold =
            self.state_bytes.min(remaining).max(self.config.snapshot_after_bytes).max(1);
        let grown = self.bytes_since_snapshot >= threshold;
        // A quorum may have committed entries that are not on this disk yet. The log can continue
        // after a snapshot only if it contains the snapshot's last entry.
        if self.halted || !grown || self.committed.index() > self.raft.durable_index() {
            return;
        }
        self.bytes_since_snapshot = 0;
        if let Some(snapshot) = self.snapshot() {
            self.state_bytes = snapshot.data.len() as u64;
            out.push(Output::SaveSnapshot { snapshot });
        }
    }

    /// Answers the reads whose index is applied. A follower that cannot write will not reach the
    /// index of the others, so they fail.
    pub(super) fn complete_reads(&mut self, out: &mut Vec<Output>) {
        let applied = self.committed.index();
        let (ready, wait) =
            std::mem::take(&mut self.reads).into_iter().partition(|r| r.1 <= applied);
        self.reads = wait;
        if self.leadership == Leadership::Follower && self.disk_backoff.is_some() {
            for (request, _) in std::mem::take(&mut self.reads) {
                out.push(Output::Reply { request, reply: Err(self.storage_error()) });
            }
        }
        let ready: Vec<(RequestId, u64)> = ready;
        if ready.is_empty() {
            return;
        }
        let view = Arc::new(self.view());
        for (request, _) in ready {
            out.push(Output::Reply { request, reply: Ok(Reply::View(Arc::clone(&view))) });
        }
    }
}

fn send_replies(waiting: Vec<RequestId>, applied: &Applied, out: &mut Vec<Output>) {
    for request in waiting {
        out.push(Output::Reply { request, reply: reply(applied.result) });
    }
}
