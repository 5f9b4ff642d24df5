//! A daemon process: passes inputs to the production `Node`, and is that node's environment.

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time};
use skep_logic::command::Command;
use skep_logic::manager::io as mio;
use skep_logic::node::io::{Environment, Input, Output, StorageJob};
use skep_logic::node::{Node, Queued};
use skep_logic::trust::{StoredTrust, TrustRecord};
use skep_logic::worker::{io as wio, queue};
use skep_logic::worker_session::ShutdownReason;
use skep_model::node::NodeDescription;
use skep_model::protocol::peer::CertificateId;
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::standby::{Goal, StandbyCommand};

use super::certificates::digest;
use super::commands::Waiter;
use super::joins::Caller;
use super::{World, rotation};
use crate::faults::count;
use crate::random::random_bytes;
use crate::trace::trace;

/// Maximum number of steps for one event.
const STEPS_MAX: usize = 100_000;

/// The connections and background work of a daemon. A crash loses them.
#[derive(Default)]
pub(super) struct Process {
    pub is_running: bool,
    pub inputs: VecDeque<Input>,
    /// The recipients of the node's pending responses.
    pub waiting: BTreeMap<RequestId, Waiter>,
    /// The commands that are on their way to the leader.
    pub forwarded: BTreeSet<RequestId>,
    /// The callers of pending joins, and the request of each join's last attempt.
    pub joins: BTreeMap<NodeId, Caller>,
    pub join_requests: BTreeMap<NodeId, RequestId>,
    /// The incarnation of each manager to which this one has a Raft connection.
    pub peers: BTreeMap<NodeId, u64>,
    /// The number of the session's connection.
    pub connection: Option<u64>,
    /// This process has requested a session or has been the leader.
    pub has_registered: bool,
    /// The description that the leader last received.
    pub sent_description: Option<NodeDescription>,
    /// On the leader: the connection number of each accepted session.
    pub sessions: BTreeMap<NodeId, u64>,
    /// On the leader: the nodes that it considers ready.
    pub ready: Vec<NodeId>,
    /// The root CA, in case this process creates the cluster's trust.
    pub initial_root: [u8; 32],
    pub storage_job: Option<StorageJob>,
    /// How long the host stays down after the graceful shutdown in progress.
    pub downtime: Option<Span>,
}

struct HostEnvironment<'a>(&'a World, usize);

impl Environment for HostEnvironment<'_> {
    fn description(&self) -> NodeDescription {
        self.0.machines[self.1].description()
    }

    fn gossip_heartbeats(&self) -> BTreeMap<NodeId, Time> {
        self.0.gossip_heartbeats(self.1)
    }

    fn has_link(&self) -> bool {
        !self.0.links_down
    }

    fn nodes_with_key(&self, key: &[u8; 32]) -> BTreeSet<NodeId> {
        self.0.nodes_with_key(self.1, key)
    }

    fn new_gossip_key(&self) -> Result<[u8; 32], String> {
        Ok(random_bytes(&mut Rng::new(self.0.now.0)))
    }

    fn certificate(&self) -> CertificateId {
        self.0.machines[self.1].credentials.as_ref().expect("a manager has joined").certificate
    }

    fn is_issued_by(&self, root: &[u8]) -> bool {
        digest(root) == self.certificate().root
    }

    fn parse_trust(&self, stored: StoredTrust) -> Result<TrustRecord, String> {
        Ok(rotation::parse_trust(stored))
    }

    fn new_trust(&self) -> Result<ClusterTrust, String> {
        let root = self.0.machines[self.1].process.initial_root;
        Ok(rotation::new_trust(root.to_vec(), &mut Rng::from_entropy(root)))
    }
}

impl World {
    /// Queues an input for [`Self::run_node`].
    pub(super) fn feed(&mut self, machine: usize, input: Input) {
        self.machines[machine].process.inputs.push_back(input);
    }

    /// Passes an input to the node at once, and performs its direct outputs.
    pub(super) fn step_node(&mut self, machine: usize, input: Input) {
        let ((), out) =
            self.call_node(machine, |node, now, env, out| node.step(now, input, env, out));
        self.perform_all(machine, out);
    }

    pub(super) fn step_manager(&mut self, machine: usize, input: mio::Input) {
        self.feed(machine, Input::Manager(input));
        self.run_node(machine);
    }

    pub(super) fn step_worker(&mut self, machine: usize, input: wio::Input) {
        self.feed(machine, Input::Worker(queue::Input::Worker(input)));
        self.run_node(machine);
    }

    /// Advances the node until it has no work left or the daemon has stopped.
    pub(super) fn run_node(&mut self, machine: usize) {
        let mut has_work = true;
        for _ in 0..STEPS_MAX {
            let it = &mut self.machines[machine];
            if !it.is_up() {
                return;
            }
            if let Some(input) = it.process.inputs.pop_front() {
                self.step_node(machine, input);
                has_work = true;
            } else if has_work {
                has_work = self.advance_node(machine);
            } else {
                it.update_deadline(self.now);
                return self.record_unready_nodes(machine);
            }
        }
        panic!("liveness_no_livelock: the node on {machine}");
    }

    /// Calls a method of a running node. The caller performs the outputs.
    pub(super) fn call_node<T>(
        &mut self,
        machine: usize,
        method: impl FnOnce(&mut Node, Now, &dyn Environment, &mut Vec<Output>) -> T,
    ) -> (T, Vec<Output>) {
        let it = &mut self.machines[machine];
        let (mut node, mut out) = (it.node.take().expect("the daemon runs"), Vec::new());
        let result =
            method(&mut node, it.clock.now(self.now), &HostEnvironment(self, machine), &mut out);
        self.machines[machine].node = Some(node);
        (result, out)
    }

    fn advance_node(&mut self, machine: usize) -> bool {
        let node = self.machines[machine].node.take().expect("the daemon runs");
        let (fence, steps_worker) =
            (node.worker().fence(), matches!(node.peek(), Some(Queued::Worker(_))));
        self.observe(machine, &node);
        self.machines[machine].node = Some(node);
        let (has_work, out) = self.call_node(machine, Node::advance);
        if steps_worker {
            // A sole manager is never stale, even if a full disk made it lose a term.
            let is_monotonic = self.machines[machine].node().worker().fence() >= fence
                || self.machines.iter().filter(|it| it.can_manage).count() == 1;
            assert!(is_monotonic, "invariant_fences_only_grow: {machine} {fence:?}");
            self.invariant_a_node_holds_only_files_that_its_tasks_use(machine);
        }
        self.perform_all(machine, out);
        has_work
    }

    /// Records what the invariants need to know about the node's next internal input.
    fn observe(&mut self, machine: usize, node: &Node) {
        match node.peek() {
            Some(Queued::Worker(input)) => {
                if let wio::Input::Assignments(assignments) = input
                    && node.is_leader()
                {
                    self.record_assigned(machine, self.machines[machine].id, assignments);
                }
                self.record_sync(machine, input);
            }
            Some(Queued::Manager(mio::Input::Health { node, state })) => {
                self.record_node_state(machine, *node, *state);
            }
            Some(Queued::Manager(mio::Input::Report { node, report })) => {
                trace!(self.now, "{node} reports {}", super::sessions::format_report(report));
            }
            Some(Queued::Manager(mio::Input::Command { request, command })) => {
                if let Command::AddNode { id, .. } = command {
                    self.machines[machine].process.join_requests.insert(*id, *request);
                }
                if let Command::Standby(StandbyCommand::Begin { id, goal: Goal::Failover }) =
                    command
                {
                    self.invariant_no_failover_before_the_delay(machine, node, *id);
                }
                if node.is_leader() {
                    self.record_submission(*request);
                }
            }
            Some(Queued::Manager(_)) | None => {}
        }
    }

    /// Marks the nodes that this host, if it is a leader, does not consider ready.
    fn record_unready_nodes(&mut self, leader: usize) {
        if self.machines[leader].serves_sessions() {
            let ready = std::mem::take(&mut self.machines[leader].process.ready);
            for it in self.machines.iter_mut().filter(|it| !ready.contains(&it.id)) {
                it.last_not_ready = Some(self.now);
            }
            self.machines[leader].process.ready = ready;
        }
    }

    /// Shuts a daemon down gracefully. A leader first tries to transfer leadership.
    pub(super) fn stop_gracefully(&mut self, machine: usize, downtime: Span) {
        let it = &mut self.machines[machine];
        if !it.is_up() || it.frozen_until > self.now || it.process.downtime.is_some() {
            return self.crash(machine, false, downtime);
        }
        it.process.downtime = Some(downtime);
        count(&mut self.counts, "leaders stopped gracefully", u64::from(it.serves_sessions()));
        self.feed(machine, Input::Stop(ShutdownReason::DaemonStop));
        self.run_node(machine);
    }
}
