//! The manager state machine: Raft, store, orchestrator, allocator, scheduler and dispatcher behind
//! one `step()`.
//!
//! Every manager holds `committed`, the replicated state, which is identical on all managers at the
//! same index. The leader also holds `planned`, which adds the entries in flight. All decisions use
//! `planned`, so that pipelining neither loses an update nor leases an address twice. It is rebuilt
//! when leadership changes or the disk rejects a write. Preconditions are checked again when an
//! entry is applied.
//!
//! Each step feeds the input to Raft, applies committed entries, reconciles the affected services,
//! flushes new entries as one batch, and sends committed changes to the workers.
//!
//! **Invariants:** `planned` = `committed` + entries in flight. The leader decides nothing before
//! the first entry of its term is applied. Replies to writes and assignments are sent only after
//! commit. An idle manager without peers has no deadline.

mod begin;
#[cfg(test)]
mod begin_tests;
mod command;
mod credentials;
mod delivery;
#[cfg(test)]
mod delivery_tests;
mod dispatch;
mod flight;
mod full;
#[cfg(test)]
mod full_site_tests;
#[cfg(test)]
mod full_tests;
pub mod io;
mod lead;
mod level;
#[cfg(test)]
mod level_tests;
mod members;
mod mesh;
#[cfg(test)]
mod mesh_tests;
mod networks;
#[cfg(test)]
mod networks_tests;
mod nodes;
mod payloads;
mod recover;
mod report;
mod spec_rules;
mod tend;
#[cfg(test)]
mod tests;
mod volumes;
pub mod wire;
#[cfg(test)]
mod wire_tests;
mod write;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use self::dispatch::Dispatch;
use self::flight::Flight;
use self::full::Blocked;
use self::io::{Adopted, Command, Config, Input, Output};
use self::level::Raise;
pub use self::level::{RAISE_AFTER, TooOld};
use self::mesh::Mesh;
pub use self::recover::RecoverError;
use self::report::Reports;
pub use self::spec_rules::preview;
use crate::base::id::{NodeId, RequestId, ServiceId};
use crate::base::rng::Rng;
use crate::base::time::{Now, Span, Time};
use crate::logic::failover::Failover;
use crate::logic::orchestrator::{self, Draft, Memory};
use crate::logic::raft::Raft;
use crate::logic::raft::io::{self as raft, Ticket};
use crate::logic::scheduler::Nodes;
use crate::logic::scheduler::rebalance::Moved;
use crate::logic::store::{Feed, Store};
use crate::model::cluster::BootstrapOptions;
use crate::model::entry::Change;
use crate::model::node::{NodeDescription, NodeState};

/// Minimum backoff before retrying internal writes after the disk rejected one.
pub const REFUSED_WAIT_MIN: Span = Span::from_secs(1);

/// Maximum backoff.
pub const REFUSED_WAIT_MAX: Span = Span::from_secs(30);

/// Maximum number of commands queued until a new leader's first entry is applied. Further clients
/// are asked to retry.
const EARLY_MAX: usize = 256;

/// This manager's leadership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leads {
    /// Not the leader.
    No,
    /// Elected, and waiting for the entry at this index to be applied.
    From(u64),
    /// The active leader.
    Yes,
}

/// The manager state machine.
#[derive(Debug)]
pub struct Manager {
    config: Config,
    rng: Rng,
    raft: Raft,
    /// Members as of `committed`.
    members: raft::Members,
    committed: Store,
    /// Recent changes to `committed`, for watchers.
    feed: Feed,
    /// Term of the entry that `committed` is at.
    committed_term: u64,
    /// Bytes committed since the last snapshot request.
    grown_bytes: u64,
    /// Bytes of the store in the last snapshot.
    state_bytes: u64,
    /// Reads that may be answered once this index is applied.
    reads: Vec<(RequestId, u64)>,
    /// This node's description, if it is bootstrapping the cluster.
    founder: Option<NodeDescription>,
    /// Options for the bootstrap.
    founding: BootstrapOptions,
    /// Backoff after the disk rejected a write.
    blocked: Option<Blocked>,
    /// The latest write, if it was urgent.
    urgent: Option<Ticket>,
    /// The disk's last error message.
    refusal: String,
    broken: bool,
    /// Outputs produced during recovery, emitted by the first step.
    pending: Vec<Output>,
    leads: Leads,
    lead: Lead,
}

/// Leader-only state. Empty on followers.
#[derive(Debug, Default)]
struct Lead {
    planned: Store,
    flight: Flight,
    /// Commands received before the first entry of the term was applied.
    early: VecDeque<(RequestId, Command)>,
    /// Follows `planned`.
    nodes: Nodes,
    /// Which nodes are down. `nodes` has them as `Unknown` until their tasks are to be replaced.
    failover: Failover,
    /// When each node last responded.
    heard: BTreeMap<NodeId, Time>,
    reports: Reports,
    dispatch: Dispatch,
    mesh: Mesh,
    memories: BTreeMap<ServiceId, Memory>,
    /// Services to reconcile in this step.
    dirty: BTreeSet<ServiceId>,
    /// Services whose changes are deferred until the disk has space.
    held: BTreeSet<ServiceId>,
    /// Services with a task that waits for a node or an address.
    waiting: BTreeSet<ServiceId>,
    /// Timers for reconciling services.
    wakes: BTreeMap<ServiceId, Time>,
    /// Nodes that are down, and when their tasks become orphaned.
    down: BTreeMap<NodeId, Time>,
    /// Nodes that reconnected after being down and have not yet reported their tasks.
    returning: BTreeSet<NodeId>,
    /// Reported node descriptions that are not yet committed.
    descriptions: BTreeMap<NodeId, NodeDescription>,
    /// Descriptions with fields that the log can store only after the feature level rises.
    deferred_descriptions: BTreeMap<NodeId, NodeDescription>,
    /// The highest feature level that each connected node supports.
    levels: BTreeMap<NodeId, u32>,
    /// The scheduled raise of the cluster's feature level.
    raise: Option<Raise>,
    /// Successor chains reported while writes were impossible, at most one per task.
    unadopted: Vec<(NodeId, Adopted)>,
    /// The last task moved by rebalancing.
    moved: Option<Moved>,
    /// When to check for rebalancing next.
    rebalance_at: Option<Time>,
    /// When to reconcile Raft membership with node roles.
    roles_at: Option<Time>,
    /// Learners that have caught up.
    caught_up: BTreeSet<NodeId>,
}

impl Manager {
    /// Processes one input. Never blocks or fails.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        out.append(&mut self.pending);
        if self.broken {
            return;
        }
        self.take(now, input, out);
        if self.raft.deadline().is_some_and(|at| at <= now.mono) {
            self.consensus(now, raft::Input::Tick, out);
        }
        self.bootstrap_again(now, out);
        self.evict_nodes(now);
        let can = self.leads == Leads::Yes && self.raft.takes_proposals();
        if can && self.is_blocked(now) {
            if self.has_reserve() {
                self.look(now);
            }
        } else if can {
            self.found(now);
            self.begin_epoch(now);
            self.arrange_members(now);
            self.tend(now);
            // A command's effects are planned with the task states that its client has seen.
            self.flush_reports(now, self.lead.flight.has_new());
            self.look(now);
            if self.lead.flight.has_new() && self.flush_reports(now, true) {
                self.look(now);
            }
        }
        self.flush(now, out);
        self.save_snapshot(out);
        self.answer_reads(out);
        if self.leads == Leads::Yes {
            let term = self.raft.durable_term();
            let Lead { dispatch, mesh, reports, failover, .. } = &mut self.lead;
            // Send mesh updates first, so that a new task can resolve its peers when it starts.
            mesh.flush(&self.committed, |node| failover.is_down(node), out);
            dispatch.flush(&self.committed, reports, term, out);
        }
    }

    fn take(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Tick => {}
            Input::Command { request, command } => self.command(now, request, command, out),
            Input::Peer { from, message } => {
                self.consensus(now, raft::Input::Message { from, message }, out);
            }
            Input::Reachable { peer } => {
                self.consensus(now, raft::Input::Reachable { peer }, out);
            }
            Input::Persisted { ticket } => {
                self.written(ticket);
                self.consensus(now, raft::Input::Persisted { ticket }, out);
            }
            Input::PersistRefused { ticket, reason } => self.refused(now, ticket, reason, out),
            // The log is compacted only once the snapshot is durable.
            Input::SnapshotSaved { index } => self.raft.compact(index),
            Input::SnapshotRefused { index: _ } => {}
            Input::Stopping => {
                let mut wants = Vec::new();
                // The transfer fails if there is no other manager.
                if self.raft.transfer(now.mono, None, &mut wants).is_ok() {
                    self.obey(now, wants, out);
                }
            }
            Input::WorkerJoined { node, description, feature_level } => {
                self.worker_joined(now, node, description, feature_level);
            }
            Input::Described { node, description } => {
                if self.leads != Leads::No {
                    self.lead.descriptions.insert(node, description);
                }
            }
            Input::WorkerLeft { node } => {
                self.lead.dispatch.leave(node);
                self.lead.mesh.leave(node);
                self.lead.levels.remove(&node);
                self.lead.deferred_descriptions.remove(&node);
            }
            Input::Heard { node } => {
                if self.leads != Leads::No {
                    self.lead.heard.insert(node, now.mono);
                }
            }
            Input::Load { node, tenths } => self.lead.nodes.set_memory(node, tenths),
            Input::Health { node, state } => self.health(now, node, state),
            Input::NodeShutDown { node } => self.node_shut_down(now, node),
            Input::NodeRestarted { node } => self.lead.failover.restarted(node),
            Input::Report { node, mut report } => {
                self.lead.dispatch.request(node, std::mem::take(&mut report.requested));
                self.report(now, node, report);
            }
        }
    }

    /// When to call [`Manager::step`] with [`Input::Tick`] even if nothing happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        if self.broken {
            return None;
        }
        let mut due = None;
        if self.leads == Leads::Yes {
            let lead = &self.lead;
            let wake = lead.wakes.values().min().copied();
            // While too many entries are in flight, remaining work resumes on their completion and
            // needs no timer.
            let can = !lead.flight.is_full() && self.raft.takes_proposals();
            let left =
                !lead.dirty.is_empty() || !lead.held.is_empty() || !lead.unadopted.is_empty();
            let start = left.then_some(Time(0));
            let own =
                [wake, start, lead.reports.due(), lead.tend_due()].into_iter().flatten().min();
            let own = own.filter(|_| can);
            due = own.map(|due| self.blocked.map_or(due, |blocked| due.max(blocked.until)));
        }
        let evict = self.lead.failover.deadline();
        [due, evict, self.begins_at(), self.raft.deadline()].into_iter().flatten().min()
    }

    /// Whether the cluster's first entry is committed.
    #[must_use]
    pub const fn is_bootstrapped(&self) -> bool {
        self.committed.cluster().is_some()
    }

    /// Whether this manager is the active leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leads == Leads::Yes
    }

    /// The Raft state machine, for checks and metrics.
    #[must_use]
    pub const fn raft(&self) -> &Raft {
        &self.raft
    }

    /// The committed state; for checks.
    #[must_use]
    pub const fn store(&self) -> &Store {
        &self.committed
    }

    /// Each node's state. Only the leader knows these.
    #[must_use]
    pub fn node_states(&self) -> Vec<(NodeId, NodeState)> {
        self.committed.nodes().map(|node| (node.id, self.node_state(node.id))).collect()
    }

    /// Recent changes to the committed state.
    #[must_use]
    pub const fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Reconciles every service that changed or whose timer expired. While the disk is full, only
    /// changes that free space are written ([`full`]).
    fn look(&mut self, now: Now) {
        let blocked = self.is_blocked(now);
        let lead = &mut self.lead;
        if !blocked {
            lead.dirty.append(&mut lead.held);
        }
        let due: Vec<ServiceId> =
            lead.wakes.iter().filter(|(_, at)| **at <= now.mono).map(|(id, _)| *id).collect();
        lead.dirty.extend(due);
        while !self.lead.flight.is_full() && self.raft.takes_proposals() {
            let lead = &mut self.lead;
            let Some(id) = lead.dirty.pop_first() else { break };
            lead.wakes.remove(&id);
            lead.waiting.remove(&id);
            let before = blocked.then(|| lead.memories.get(&id).cloned().unwrap_or_default());
            let mut draft = Draft::new(&lead.planned, &lead.nodes, &mut self.rng, now)
                .with_last_heard(&lead.heard)
                .with_deferred(&lead.deferred_descriptions);
            if let Some(service) = lead.planned.service(id) {
                let memory = lead.memories.entry(id).or_default();
                let looked = orchestrator::reconcile(&mut draft, service, memory);
                if let Some(at) = looked.wake.time() {
                    lead.wakes.insert(id, at);
                }
                if looked.waits {
                    lead.waiting.insert(id);
                }
            } else {
                lead.memories.remove(&id);
                orchestrator::remove_all(&mut draft, id);
            }
            let changes = draft.into_changes();
            if blocked && !changes.iter().all(Change::makes_room) {
                self.lead.memories.extend(before.map(|before| (id, before)));
                self.lead.held.insert(id);
                continue;
            }
            if !self.write_own(now, changes) {
                // Reset, so that the rejected changes are planned again.
                if let Some(memory) = self.lead.memories.get_mut(&id) {
                    memory.reset();
                }
                if self.lead.flight.is_full() || !self.raft.takes_proposals() {
                    self.lead.dirty.insert(id);
                    break;
                }
                // These changes cannot be written. Retry later, so that other services can proceed.
                self.lead.wakes.insert(id, now.mono + REFUSED_WAIT_MAX);
            }
        }
    }
}
