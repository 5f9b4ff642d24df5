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

mod backoff;
mod bootstrap;
mod clock;
mod command;
mod credentials;
mod delivery;
mod disk_full;
mod dispatch;
mod feature_level;
mod inflight;
pub mod io;
mod maintenance;
mod members;
mod mesh;

mod nodes;

mod projects;
mod raft_outputs;
mod recover;
mod replacement;
mod replicas;
mod report;
mod restore;
mod rollouts;
mod spec_rules;
mod standby_wait;
#[cfg(test)]
mod tests;

pub mod wire;
mod write;

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId, ServiceId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time};
use skep_model::cluster::BootstrapOptions;
use skep_model::cluster::Fence;
use skep_model::entry::Change;
use skep_model::node::{NodeDescription, NodeState};
use skep_raft::Raft;
use skep_raft::io::{self as raft, Ticket};

use self::disk_full::DiskBackoff;
use self::dispatch::Dispatch;
use self::feature_level::ScheduledRaise;
pub(crate) use self::feature_level::TooOld;
use self::inflight::InFlightQueue;
use self::io::{Config, Input, Output};
use self::mesh::Mesh;
use self::report::Reports;
use self::rollouts::Rollouts;
pub use self::spec_rules::preview;
use crate::command::Command;
use crate::failover::Failover;
use crate::orchestrator::{self, ServiceState, Transaction};
use crate::scheduler::NodeTable;
use crate::scheduler::rebalance::LastMove;
use crate::store::{Feed, Store};
use crate::worker_protocol::Adopted;

/// Minimum backoff before retrying internal writes after the disk rejected one.
pub(crate) const DISK_BACKOFF_MIN: Span = Span::from_secs(1);

/// Maximum backoff.
pub(crate) const DISK_BACKOFF_MAX: Span = Span::from_secs(30);

/// Maximum number of commands queued until a new leader's first entry is applied. Further clients
/// are asked to retry.
const QUEUED_COMMANDS_MAX: usize = 256;

/// This manager's leadership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leadership {
    /// Not the leader.
    Follower,
    /// Elected, and waiting for the entry at this index to be applied.
    Elected(u64),
    /// The active leader.
    Active,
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
    bytes_since_snapshot: u64,
    /// Bytes of the store in the last snapshot.
    state_bytes: u64,
    /// Reads that may be answered once this index is applied.
    reads: Vec<(RequestId, u64)>,
    /// This node's description, if it is bootstrapping the cluster.
    bootstrap_description: Option<NodeDescription>,
    /// Options for the bootstrap.
    bootstrap_options: BootstrapOptions,
    /// Backoff after the disk rejected a write.
    disk_backoff: Option<DiskBackoff>,
    /// The latest write, if it was urgent.
    urgent_ticket: Option<Ticket>,
    /// The disk's last error message.
    last_disk_error: String,
    halted: bool,
    /// The wait of [`standby_wait`] has not ended since this manager's start.
    may_be_replaced: bool,
    /// A shorter wait before a manager is replaced.
    replace_after: Option<Span>,
    /// Outputs produced during recovery, emitted by the first step.
    pending: Vec<Output>,
    leadership: Leadership,
    leader: LeaderState,
}

/// Leader-only state. Empty on followers.
#[derive(Debug, Default)]
struct LeaderState {
    planned: Store,
    in_flight: InFlightQueue,
    /// Commands received before the first entry of the term was applied.
    queued_commands: VecDeque<(RequestId, Command)>,
    /// Follows `planned`.
    nodes: NodeTable,
    /// Which nodes are down. `nodes` has them as `Unknown` until their tasks are to be replaced.
    failover: Failover,
    /// Since when each node has not been ready.
    absent_since: BTreeMap<NodeId, Time>,
    /// When each node last responded.
    last_contact: BTreeMap<NodeId, Time>,
    reports: Reports,
    dispatch: Dispatch,
    mesh: Mesh,
    rollouts: Rollouts,
    service_states: BTreeMap<ServiceId, ServiceState>,
    /// Services to reconcile in this step.
    dirty: BTreeSet<ServiceId>,
    /// Services whose changes are deferred until the disk has space.
    deferred: BTreeSet<ServiceId>,
    /// Services with a task that waits for a node or an address.
    waiting: BTreeSet<ServiceId>,
    /// Timers for reconciling services.
    timers: BTreeMap<ServiceId, Time>,
    /// Both clocks, as of the wall clock's last step.
    clocks: Now,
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
    raise: Option<ScheduledRaise>,
    /// Successor chains reported while writes were impossible, at most one per task.
    pending_adoptions: Vec<(NodeId, Adopted)>,
    /// The last task moved by rebalancing.
    last_move: Option<LastMove>,
    /// When to check for rebalancing next.
    rebalance_at: Option<Time>,
    /// The highest fence that an earlier leader with this log can have sent.
    inherited_fence: Fence,
    /// The nodes that have had a session with this leader.
    joined: BTreeSet<NodeId>,
    /// The record of absent nodes may be out of date.
    checks_absent_nodes: bool,
    /// When to stop waiting for the workers after a restore.
    restore_deadline: Option<Time>,
    /// When to reconcile Raft membership with node roles.
    reconcile_members_at: Option<Time>,
    /// The index of `planned` at which the replaced nodes had nothing to do. A change of a node's
    /// state clears it.
    replacements_checked_at: Option<u64>,
    /// Learners that have caught up.
    caught_up: BTreeSet<NodeId>,
}

impl Manager {
    /// Processes one input. Never blocks or fails.
    pub fn step(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        out.append(&mut self.pending);
        if self.halted {
            return;
        }
        self.handle_input(now, input, out);
        if self.raft.deadline().is_some_and(|at| at <= now.mono) {
            self.step_raft(now, raft::Input::Tick, out);
        }
        self.retry_bootstrap(now, out);
        self.evict_nodes(now);
        self.observe_clock(now);
        let can_propose = self.leadership == Leadership::Active && self.raft.accepts_proposals();
        if can_propose && self.is_blocked(now) {
            if self.has_reserve() {
                if self.leader.checks_absent_nodes {
                    self.record_absent_nodes(now);
                }
                self.flush_reports(now, true);
                self.reconcile_services(now);
            }
        } else if can_propose {
            self.write_initial_objects(now);
            self.raise_to_oldest_level(now);
            self.record_new_epoch(now);
            self.reconcile_members(now);
            self.run_maintenance(now);
            // A command's effects are planned with the task states that its client has seen.
            self.flush_reports(now, self.leader.in_flight.has_new());
            self.reconcile_services(now);
            if self.leader.in_flight.has_new() && self.flush_reports(now, true) {
                self.reconcile_services(now);
            }
            self.advance_rollouts(now);
        }
        self.flush(now, out);
        self.save_snapshot(out);
        self.complete_reads(out);
        if self.leadership == Leadership::Active {
            self.await_standbys();
            let term = self.raft.durable_term();
            let LeaderState { dispatch, mesh, reports, failover, .. } = &mut self.leader;
            // Send mesh updates first, so that a new task can resolve its peers when it starts.
            mesh.flush(&self.committed, |node| failover.is_down(node), out);
            dispatch.flush(&self.committed, reports, term, out);
        }
    }

    fn handle_input(&mut self, now: Now, input: Input, out: &mut Vec<Output>) {
        match input {
            Input::Tick => {}
            Input::Command { request, command } => self.handle_command(now, request, command, out),
            Input::Peer { from, message } => {
                self.step_raft(now, raft::Input::Message { from, message }, out);
            }
            Input::Reachable { peer } => {
                self.step_raft(now, raft::Input::Reachable { peer }, out);
            }
            Input::Persisted { ticket } => {
                self.on_persisted(ticket);
                self.step_raft(now, raft::Input::Persisted { ticket }, out);
            }
            Input::PersistFailed { ticket, reason } => {
                self.on_persist_failed(now, ticket, reason, out)
            }
            // The log is compacted only once the snapshot is durable.
            Input::SnapshotSaved { index } => self.raft.compact(index),
            Input::SnapshotFailed { index: _ } => {}
            Input::Stopping => {
                let mut raft_outputs = Vec::new();
                // The transfer fails if there is no other manager.
                if self.raft.transfer(now.mono, None, &mut raft_outputs).is_ok() {
                    self.handle_raft_outputs(now, raft_outputs, out);
                }
            }
            Input::WorkerJoined { node, description, feature_level } => {
                self.worker_joined(now, node, description, feature_level);
            }
            Input::DescriptionChanged { node, description } => {
                if self.leadership != Leadership::Follower {
                    self.leader.descriptions.insert(node, description);
                }
            }
            Input::WorkerLeft { node } => {
                self.leader.dispatch.leave(node);
                self.leader.mesh.leave(node);
                self.leader.levels.remove(&node);
                self.leader.deferred_descriptions.remove(&node);
            }
            Input::WorkerResponded { node, at } => {
                if self.leadership != Leadership::Follower {
                    let last_contact = self.leader.last_contact.entry(node).or_insert(at);
                    *last_contact = at.max(*last_contact);
                }
            }
            Input::Loads(all) => all.into_iter().for_each(|(node, load)| self.set_load(node, load)),
            Input::NodeLate { node, until } => self.await_node(node, until),
            Input::Health { node, state } => self.on_health_changed(now, node, state),
            Input::NodeShutDown { node } => self.node_shut_down(now, node),
            Input::NodeReturned(node) => self.merge_node(now, *node),
            Input::NodeRestarted { node } => self.leader.failover.restarted(node),
            Input::Report { node, mut report } => {
                self.leader.dispatch.request(node, std::mem::take(&mut report.requested));
                self.handle_report(now, node, report);
            }
        }
    }

    /// When to call [`Manager::step`] with [`Input::Tick`] even if nothing happens.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        if self.halted {
            return None;
        }
        let mut due = None;
        if self.leadership == Leadership::Active {
            let leader = &self.leader;
            let wake = leader.timers.values().min().copied();
            // While too many entries are in flight, remaining work resumes on their completion and
            // needs no timer.
            let can_propose = !leader.in_flight.is_full() && self.raft.accepts_proposals();
            let has_work = !leader.dirty.is_empty()
                || !leader.deferred.is_empty()
                || !leader.pending_adoptions.is_empty();
            let start = has_work.then_some(Time(0));
            let next_work = [wake, start, leader.reports.due(), leader.maintenance_deadline()]
                .into_iter()
                .flatten()
                .min();
            let next_work = next_work.filter(|_| can_propose);
            due = next_work
                .map(|due| self.disk_backoff.map_or(due, |blocked| due.max(blocked.until)));
        }
        let evict = self.leader.failover.deadline();
        [due, evict, self.bootstrap_retry_at(), self.raft.deadline()].into_iter().flatten().min()
    }

    /// Whether the cluster's first entry is committed.
    #[must_use]
    pub const fn is_bootstrapped(&self) -> bool {
        self.committed.cluster().is_some()
    }

    /// Whether this manager is the active leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leadership == Leadership::Active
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
    pub(crate) fn node_states(&self) -> Vec<(NodeId, NodeState)> {
        self.committed.nodes().map(|node| (node.id, self.node_state(node.id))).collect()
    }

    /// Recent changes to the committed state.
    #[must_use]
    pub(crate) const fn feed(&self) -> &Feed {
        &self.feed
    }

    /// Frees the changes that all readers of the feed have seen.
    pub(crate) fn clear_feed(&mut self) {
        self.feed = Feed::new(&self.committed);
    }

    /// Reconciles every service that changed or whose timer expired. While the disk is full, only
    /// changes that free space are written ([`disk_full`]).
    fn reconcile_services(&mut self, now: Now) {
        let blocked = self.is_blocked(now);
        let leader = &mut self.leader;
        if !blocked {
            leader.dirty.append(&mut leader.deferred);
        }
        let due: Vec<ServiceId> =
            leader.timers.iter().filter(|(_, at)| **at <= now.mono).map(|(id, _)| *id).collect();
        leader.dirty.extend(due);
        while !self.leader.in_flight.is_full() && self.raft.accepts_proposals() {
            let leader = &mut self.leader;
            let Some(id) = leader.dirty.pop_first() else { break };
            leader.timers.remove(&id);
            leader.waiting.remove(&id);
            let is_suspended = restore::is_suspended(&leader.planned, id);
            let before =
                blocked.then(|| leader.service_states.get(&id).cloned().unwrap_or_default());
            let mut tx = Transaction::new(&leader.planned, &leader.nodes, &mut self.rng, now)
                .with_last_contact(&leader.last_contact)
                .with_deferred(&leader.deferred_descriptions);
            if let Some(service) =
                leader.planned.service(id).filter(|it| is_suspended && !it.spec.stopped)
            {
                orchestrator::stop_unsafe_tasks(&mut tx, service);
            } else if let Some(service) = leader.planned.service(id) {
                let state = leader.service_states.entry(id).or_default();
                let outcome = orchestrator::reconcile(&mut tx, service, state);
                if let Some(at) = outcome.wake.time() {
                    leader.timers.insert(id, at);
                }
                if outcome.has_pending {
                    leader.waiting.insert(id);
                }
            } else {
                let mut state = leader.service_states.remove(&id).unwrap_or_default();
                if let Some(at) = orchestrator::remove_all(&mut tx, id, &mut state).time() {
                    leader.service_states.insert(id, state);
                    leader.timers.insert(id, at);
                }
            }
            let changes = tx.into_changes();
            if blocked && !changes.iter().all(Change::frees_space) {
                self.leader.service_states.extend(before.map(|before| (id, before)));
                self.leader.deferred.insert(id);
                continue;
            }
            if !self.write_internal(now, changes) {
                // Reset, so that the rejected changes are planned again.
                if let Some(state) = self.leader.service_states.get_mut(&id) {
                    state.reset();
                }
                if self.leader.in_flight.is_full() || !self.raft.accepts_proposals() {
                    self.leader.dirty.insert(id);
                    break;
                }
                // These changes cannot be written. Retry later, so that other services can proceed.
                self.leader.timers.insert(id, now.mono + DISK_BACKOFF_MAX);
            }
        }
    }
}
