//! Handles Raft's outputs: applies committed entries and snapshots, and gains and loses leadership.

use std::sync::Arc;

use super::flight::InFlight;
use super::io::{CommandError, Output, Reply};
use super::write::{STATE_BYTES_MAX, all_services, reply};
use super::{Lead, Leads, Manager};
use crate::base::id::{NodeId, RequestId};
use crate::base::time::{Now, Time};
use crate::logic::codec;
use crate::logic::raft::io::{self as raft, Entry, Payload, Snapshot, Write};
use crate::logic::store::{Applied, Feed, Store};

/// Hint for log data that this release cannot decode.
const NEWER: &str = "if a newer skep wrote it, install that release";

impl Manager {
    /// Feeds an input to Raft and handles its outputs.
    pub(super) fn consensus(&mut self, now: Now, input: raft::Input, out: &mut Vec<Output>) {
        let mut wants = Vec::new();
        self.raft.step(now.mono, input, &mut wants);
        self.obey(now, wants, out);
    }

    /// Flushes all proposals as one batch.
    pub(super) fn flush(&mut self, now: Now, out: &mut Vec<Output>) {
        let mut wants = Vec::new();
        self.raft.flush(now.mono, &mut wants);
        self.obey(now, wants, out);
        self.lead.flight.note_sent();
    }

    /// Handles Raft's outputs.
    pub(super) fn obey(&mut self, now: Now, wants: Vec<raft::Output>, out: &mut Vec<Output>) {
        for want in wants {
            if self.broken {
                return;
            }
            match want {
                raft::Output::Persist { ticket, write } => {
                    let urgent = self.is_urgent(&write);
                    self.urgent = urgent.then_some(ticket);
                    out.push(Output::Persist { ticket, write, urgent });
                }
                raft::Output::Send { to, message } => out.push(Output::Send { to, message }),
                raft::Output::Committed { entries } => {
                    for entry in entries {
                        self.committed(now, entry, out);
                        if self.broken {
                            return;
                        }
                    }
                }
                raft::Output::Restored { snapshot } => self.restored(&snapshot, out),
                raft::Output::Leads { term, index } => self.leads(now, term, index, out),
                raft::Output::Follows { term, leader } => self.follows(term, leader, out),
                raft::Output::ReadReady { request, index } => self.reads.push((request, index)),
                raft::Output::ReadFailed { request } => {
                    let leader = self.raft.leader();
                    let reply = Err(CommandError::NotLeader { leader });
                    out.push(Output::Reply { request, reply });
                }
                raft::Output::WantSnapshot { peer } => {
                    if let Some(snapshot) = self.snapshot() {
                        let mut more = Vec::new();
                        self.raft.send_snapshot(now.mono, peer, snapshot, &mut more);
                        self.obey(now, more, out);
                    }
                }
                raft::Output::CaughtUp { peer } => {
                    self.lead.caught_up.insert(peer);
                    self.lead.roles_at = Some(Time(0));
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
        let makes_room = |entry: &Entry| match &entry.payload {
            Payload::Nothing | Payload::Members(_) => true,
            Payload::Command(data) => match self.lead.flight.get(entry.index) {
                Some(own) => own.entry.makes_room(),
                None if self.blocked.is_none() => false,
                None => codec::decode_entry(data).is_ok_and(|entry| entry.makes_room()),
            },
        };
        if self.leads == Leads::No && !entries.is_empty() {
            entries.iter().any(makes_room)
        } else {
            entries.iter().all(makes_room)
        }
    }

    fn committed(&mut self, now: Now, entry: Entry, out: &mut Vec<Output>) {
        let Entry { index, term, payload } = entry;
        debug_assert_eq!(index, self.committed.index() + 1, "entries are applied in order");
        let flown = self.lead.flight.pop(index);
        match payload {
            Payload::Nothing => self.committed.skip(index),
            Payload::Members(members) => {
                self.members = members;
                self.committed.skip(index);
                self.lead.roles_at = Some(Time(0));
            }
            Payload::Command(data) => {
                let bytes = u64::try_from(data.len()).unwrap_or(u64::MAX);
                self.grown_bytes = self.grown_bytes.saturating_add(bytes);
                match flown {
                    Some(InFlight { own: Some(own), .. }) => {
                        self.committed.install(index, &own.entry, &own.applied);
                        self.note(index, &own.applied);
                        answer(own.waiting, &own.applied, out);
                    }
                    Some(InFlight { own: None, .. }) | None => self.apply(index, &data, out),
                }
            }
        }
        self.committed_term = term;
        if self.leads == Leads::From(index) {
            self.decides(now, out);
        }
    }

    /// Applies an entry that this manager did not propose.
    fn apply(&mut self, index: u64, data: &[u8], out: &mut Vec<Output>) {
        match codec::decode_entry(data) {
            Ok(entry) => {
                let applied = self.committed.apply(index, &entry);
                self.note(index, &applied);
                self.stop_if_too_old(out);
            }
            Err(error) => {
                self.broken = true;
                let reason = format!("cannot read the log's entry {index}: {error} ({NEWER})");
                out.push(Output::Broken { reason });
            }
        }
    }

    /// Passes a committed entry to the change feed and, on the leader, to dispatch, mesh and
    /// reports.
    fn note(&mut self, index: u64, applied: &Applied) {
        self.set_epoch();
        self.feed.note(index, applied);
        if self.leads == Leads::No {
            return;
        }
        for effect in &applied.effects {
            self.lead.dispatch.note(effect);
        }
        self.lead.mesh.note(applied);
        self.lead.reports.committed(&applied.effects);
    }

    fn set_epoch(&mut self) {
        if let Some(cluster) = self.committed.cluster() {
            self.raft.set_epoch(cluster.epoch);
        }
    }

    /// Replaces the state with the leader's snapshot.
    fn restored(&mut self, snapshot: &Snapshot, out: &mut Vec<Output>) {
        match Store::restore(&snapshot.data) {
            Ok(store) => {
                self.committed = store;
                self.feed = Feed::new(&self.committed);
                self.committed_term = snapshot.term;
                self.members = snapshot.members.clone();
                (self.grown_bytes, self.state_bytes) = (0, snapshot.data.len() as u64);
                self.set_epoch();
                debug_assert_eq!(self.leads, Leads::No, "a leader never installs a snapshot");
                self.stop_if_too_old(out);
            }
            Err(error) => {
                self.broken = true;
                let index = snapshot.index;
                let reason = format!(
                    "cannot read the leader's snapshot at index {index}: {error} ({NEWER})"
                );
                out.push(Output::Broken { reason });
            }
        }
    }

    /// Handles winning an election, including the re-election of a sole voter after a rejected
    /// write.
    fn leads(&mut self, now: Now, term: u64, index: u64, out: &mut Vec<Output>) {
        let again = self.leads != Leads::No;
        let refused = self.lead.flight.give_up();
        for request in refused {
            let reason = &self.refusal;
            let text = format!("cannot write the cluster's log: {reason}");
            out.push(Output::Reply { request, reply: Err(CommandError::Storage(text)) });
        }
        if again {
            // Worker reports are still in memory and will be proposed again.
            self.lead.reports.retry();
            // Workers report a successor chain only once, but report everything again after full
            // assignments.
            self.lead.dispatch.begin_again();
        } else {
            self.lead = Lead::default();
        }
        out.push(Output::Leader { term, leader: Some(self.config.node) });
        self.leads = Leads::From(index);
        if self.committed.index() >= index {
            self.decides(now, out);
        }
    }

    /// Starts acting as leader once the first entry of its term is applied.
    fn decides(&mut self, now: Now, out: &mut Vec<Output>) {
        self.leads = Leads::Yes;
        let lead = &mut self.lead;
        lead.planned = self.committed.clone();
        lead.nodes.reset(&lead.planned);
        lead.mesh.begin_again(&lead.planned);
        lead.memories.clear();
        lead.wakes.clear();
        lead.waiting.clear();
        lead.held.clear();
        lead.dirty = all_services(&lead.planned);
        lead.roles_at = Some(Time(0));
        for (request, command) in std::mem::take(&mut lead.early) {
            self.command(now, request, command, out);
        }
    }

    /// Becomes a follower and fails pending requests. Entries in flight may or may not commit.
    pub(super) fn follows(&mut self, term: u64, leader: Option<NodeId>, out: &mut Vec<Output>) {
        if self.leads != Leads::No {
            let mut lead = std::mem::take(&mut self.lead);
            self.leads = Leads::No;
            let tell = |request: RequestId, error, out: &mut Vec<Output>| {
                out.push(Output::Reply { request, reply: Err(error) });
            };
            for request in lead.flight.give_up() {
                tell(request, CommandError::Unavailable, out);
            }
            for (request, _) in lead.early {
                tell(request, CommandError::NotLeader { leader }, out);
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
        let room = STATE_BYTES_MAX.saturating_sub(self.state_bytes);
        let enough = self.state_bytes.min(room).max(self.config.snapshot_after_bytes).max(1);
        let grown = self.grown_bytes >= enough;
        // A quorum may have committed entries that are not on this disk yet. The log can continue
        // after a snapshot only if it contains the snapshot's last entry.
        if self.broken || !grown || self.committed.index() > self.raft.durable_index() {
            return;
        }
        self.grown_bytes = 0;
        if let Some(snapshot) = self.snapshot() {
            self.state_bytes = snapshot.data.len() as u64;
            out.push(Output::SaveSnapshot { snapshot });
        }
    }

    /// Answers the reads whose index is applied.
    pub(super) fn answer_reads(&mut self, out: &mut Vec<Output>) {
        let applied = self.committed.index();
        let (ready, wait) =
            std::mem::take(&mut self.reads).into_iter().partition(|r| r.1 <= applied);
        self.reads = wait;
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

fn answer(waiting: Vec<RequestId>, applied: &Applied, out: &mut Vec<Output>) {
    for request in waiting {
        out.push(Output::Reply { request, reply: reply(applied.result) });
    }
}
