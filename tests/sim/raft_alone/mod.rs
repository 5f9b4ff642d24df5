//! Simulates Raft in isolation, with 1 to 7 members, a client, an operator and all fault kinds.

mod check;
pub(crate) mod churn;
pub(crate) mod election;
mod events;
mod node;
mod operator;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Span, Time};
use skep_raft::io::{Input, Members, Output, Ticket};

pub(crate) use self::check::invariant_persist_before_responding;
use self::check::{AppliedState, InvariantChecker};
use self::node::{FAIL_POINTS, Node};
use crate::disk::{Completion, Disk, Job};
use crate::faults::{Counts, Fault, PlanConfig, count, plan};
use crate::net::{LAN, LinkQuality, Net};
use crate::queue::Queue;
use crate::random::{Random, Stream};
use crate::runner::{self, RunOptions, RunStats};
use crate::trace::trace;

/// Duration of the fault phase.
const FAULT_PHASE: Span = Span::from_secs(60);

/// Time limit for all members to converge after faults stop.
const CONVERGENCE_TIMEOUT: Span = Span::from_secs(60);

/// Maximum number of events in one run.
const EVENTS_MAX: u64 = 3_000_000;

enum NodeEvent {
    Message(NodeId, Box<skep_raft::io::Message>),
    DiskDone,
    DiskRefused(Ticket),
}

enum Event {
    /// Addressed to one process incarnation on one host.
    Node(usize, u64, NodeEvent),
    /// Addressed to whichever process runs with this node id.
    Deliver(usize, NodeId, NodeEvent),
    Restart(usize),
    Fault(usize),
    Heal(u64),
    Flap(u64, crate::net::Partition, Span, u64),
    RestoreNetwork,
    FreeDiskSpace(usize),
    RestoreDiskSpeed(usize),
    Client,
    Operator,
}

pub(crate) struct World {
    options: RunOptions,
    random: Random,
    now: Time,
    queue: Queue<Event>,
    net: Net,
    normal_quality: LinkQuality,
    fsync: Span,
    nodes: Vec<Node>,
    checker: InvariantChecker,
    plan: Vec<(Time, Fault)>,
    counts: Counts,
    faults_enabled: bool,
    /// The client has stopped, so the cluster must go idle.
    client_stopped: bool,
    /// Whether the operator changes the membership.
    operator_enabled: bool,
    last_partition_id: u64,
    requests: u128,
    proposals: u64,
}

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = World::new(options);
    world.run();
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn new(options: &RunOptions) -> Self {
        let mut random = Random::new(options.seed);
        let members = [1, 2, 3, 3, 3, 3, 5, 5, 7][random.index(Stream::Cluster, 9)];
        let normal_quality = [LAN, LinkQuality { delay_min: Span::from_millis(20), ..LAN }]
            [usize::from(random.one_in(Stream::Cluster, 4))];
        let fsync = [Span(300), Span::from_millis(5), Span::from_millis(20), Span::from_millis(60)]
            [random.index(Stream::Cluster, 4)];
        let plan_config = PlanConfig {
            managers: members,
            hosts: members,
            points: FAIL_POINTS,
            from: Span::from_secs(1),
            to: FAULT_PHASE,
            faults: random.below(Stream::FaultPlan, 40),
        };
        let plan = plan(random.generator(Stream::FaultPlan), &plan_config);
        runner::set_planned_faults(plan.len());
        let mut world =
            Self::with_plan(options.clone(), random, members, normal_quality, fsync, plan);
        let all_voters = world.random.one_in(Stream::Cluster, 2);
        world.start(all_voters);
        world
    }

    /// Creates a fault-free cluster with fixed membership.
    fn fault_free(seed: u64, members: usize, normal_quality: LinkQuality, fsync: Span) -> Self {
        let options = RunOptions { seed, faults: None };
        let mut world =
            Self::with_plan(options, Random::new(seed), members, normal_quality, fsync, Vec::new());
        world.operator_enabled = false;
        world.start(true);
        world
    }

    fn with_plan(
        options: RunOptions,
        mut random: Random,
        members: usize,
        normal_quality: LinkQuality,
        fsync: Span,
        plan: Vec<(Time, Fault)>,
    ) -> Self {
        let nodes =
            (0..members).map(|n| Node::new(n, random.generator(Stream::Clock(n)), fsync)).collect();
        Self {
            options,
            random,
            now: Time(0),
            queue: Queue::new(),
            net: Net::new(members, normal_quality),
            normal_quality,
            fsync,
            nodes,
            checker: InvariantChecker::default(),
            plan,
            counts: Counts::new(),
            faults_enabled: true,
            client_stopped: false,
            operator_enabled: true,
            last_partition_id: 0,
            requests: 0,
            proposals: 0,
        }
    }

    /// Starts with all members as voters if `all_voters` is set. Otherwise the first member
    /// bootstraps the cluster and the others join.
    fn start(&mut self, all_voters: bool) {
        if self.nodes.len() > 1 && all_voters {
            let voters = self.nodes.iter().map(|node| node.id).collect();
            let members = Members { voters, ..Members::default() };
            let mut app = AppliedState { index: 1, term: 1, hash: 1, members, since_snapshot: 0 };
            self.checker.record_initial(&app);
            let snapshot = app.snapshot(0);
            for node in &mut self.nodes {
                node.disk.format(snapshot.clone());
            }
        }
        for node in 0..self.nodes.len() {
            self.start_node(node);
        }
        for (fault, (at, _)) in self.plan.iter().enumerate() {
            self.queue.push(*at, Event::Fault(fault));
        }
        self.schedule(Span(1), Event::Client);
        if self.operator_enabled {
            self.schedule(Span(2), Event::Operator);
        }
    }

    fn run(&mut self) {
        self.run_until(Time(0) + FAULT_PHASE);
        self.stop_faults();
        let end = self.now + CONVERGENCE_TIMEOUT;
        while !self.is_converged() && self.now < end {
            self.run_until(self.now + Span::from_millis(500));
        }
        assert!(self.is_converged(), "liveness: the members did not converge: {}", self.describe());
        self.client_stopped = true;
        self.invariant_no_writes_when_idle();
        self.invariant_reads_are_answered();
    }

    fn schedule(&mut self, span: Span, event: Event) {
        self.queue.push(self.now + span, event);
    }

    fn run_until(&mut self, end: Time) {
        let mut events = 0;
        loop {
            let wakes = self.nodes.iter().enumerate();
            let wake = wakes.filter_map(|(n, node)| Some((node.wake_at?, n))).min();
            let queued = self.queue.next_at();
            let next = [wake.map(|(at, _)| at), queued].into_iter().flatten().min();
            let Some(at) = next.filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            if queued.is_some_and(|queued| wake.is_none_or(|(wake, _)| queued <= wake)) {
                if let Some((_, event)) = self.queue.pop() {
                    self.handle_event(event);
                }
            } else if let Some((_, node)) = wake {
                self.step(node, Input::Tick);
            }
            events += 1;
            assert!(
                events < EVENTS_MAX,
                "liveness: too many events, probably a livelock: {}",
                self.describe()
            );
        }
        self.now = self.now.max(end);
    }

    /// Steps a member's state machine and executes its outputs.
    fn step(&mut self, node: usize, input: Input) {
        let mut out = Vec::new();
        let now = self.now;
        let member = &mut self.nodes[node];
        let local = member.clock.mono(now);
        if let Some(raft) = &mut member.raft {
            raft.step(local, input, &mut out);
        }
        self.execute_outputs(node, out);
    }

    fn execute_outputs(&mut self, node: usize, out: Vec<Output>) {
        for output in out {
            let point = node::fail_point_of(&output);
            if self.crash_at_fail_point(node, point, false) {
                return;
            }
            self.execute_output(node, output);
            if self.crash_at_fail_point(node, point, true) {
                return;
            }
        }
        if let Some(raft) = &self.nodes[node].raft {
            assert!(raft.commit() <= raft.last_index(), "invariant_commit_is_in_the_log");
        }
        let now = self.now;
        self.nodes[node].update_deadline(now);
    }

    fn execute_output(&mut self, node: usize, output: Output) {
        let id = self.nodes[node].id;
        match output {
            Output::Persist { ticket, write } => {
                trace!(self.now, "{node} persist {ticket:?} {}", events::format_write(&write));
                if self.nodes[node].disk.push(Job::Write(ticket, write)) {
                    self.start_disk(node);
                }
            }
            Output::Send { to, message } => self.send(node, to, message),
            Output::Committed { entries } => {
                trace!(self.now, "{node} committed ..={}", entries.last().map_or(0, |e| e.index));
                self.on_committed(node, &entries);
            }
            Output::Restored { snapshot } => {
                trace!(self.now, "{node} restored {}", snapshot.index);
                let app = AppliedState::restore(&snapshot);
                self.checker.invariant_snapshot_matches_history(&app);
                assert!(app.index > self.nodes[node].applied.index, "invariant_applied_only_grows");
                self.nodes[node].applied = app;
            }
            Output::BecameLeader { term, index } => {
                trace!(self.now, "{node} leads term {term} from {index}");
                // A sole voter leads before its term is durable, so a crash can free that term.
                // `send` records it with its first append.
                if !self.nodes[node]
                    .raft
                    .as_ref()
                    .is_some_and(|raft| raft.members().is_sole_voter(id))
                {
                    self.checker.invariant_one_leader_per_term(term, id);
                }
                let last = self.nodes[node].raft.as_ref().map_or(0, |raft| raft.last_index());
                self.checker.invariant_leader_completeness(term, last);
                self.nodes[node].is_leader = true;
                count(&mut self.counts, "elections", 1);
            }
            Output::BecameFollower { term, leader } => {
                trace!(self.now, "{node} follows {leader:?} in term {term}");
                self.nodes[node].is_leader = false;
            }
            Output::ReadReady { request, index } => self.on_read_ready(node, request, index),
            Output::ReadFailed { request } => {
                self.nodes[node].reads.remove(&request).expect("invariant_reads_are_answered_once");
            }
            Output::SnapshotNeeded { peer } => self.send_snapshot(node, peer),
            Output::CaughtUp { .. } => {}
            Output::Removed => {
                trace!(self.now, "{node} was removed");
                self.nodes[node].leaving = true;
            }
        }
    }

    fn on_read_ready(&mut self, node: usize, request: RequestId, index: u64) {
        let min_index = self.nodes[node].reads.remove(&request);
        let min_index = min_index.expect("invariant_reads_are_answered_once");
        InvariantChecker::invariant_reads_are_linearizable(index, min_index);
        count(&mut self.counts, "reads", 1);
    }

    fn invariant_reads_are_answered(&mut self) {
        // The leader ignores the reads of a removed member. Their timeout grows after late messages.
        if self.nodes.iter().any(|node| !node.reads.is_empty()) {
            self.run_until(self.now + skep_base::jitter::MARGIN_MAX);
        }
        for node in &self.nodes {
            assert!(node.reads.is_empty(), "invariant_reads_are_answered: {:?}", node.reads);
        }
    }

    fn disk_of(&self, id: NodeId) -> Option<&Disk> {
        self.nodes.iter().find(|node| node.id == id).map(|node| &node.disk)
    }

    fn start_disk(&mut self, node: usize) {
        let rng = self.random.generator(Stream::Disk(node));
        if let Some(duration) = self.nodes[node].disk.start(rng, self.now) {
            let incarnation = self.nodes[node].incarnation;
            self.schedule(duration, Event::Node(node, incarnation, NodeEvent::DiskDone));
        }
    }

    fn on_disk_done(&mut self, node: usize) {
        if self.crash_at_fail_point(node, "fdatasync", false) {
            return;
        }
        let completions = self.nodes[node].disk.finish();
        self.check_durable_log(node);
        trace!(self.now, "{node} disk {completions:?}");
        if self.crash_at_fail_point(node, "fdatasync", true) {
            return;
        }
        self.start_disk(node);
        for completions in completions {
            match completions {
                Completion::Persisted(ticket) => self.step(node, Input::Persisted { ticket }),
                Completion::Rejected(ticket) => {
                    let wait = Span(1 + self.random.below(Stream::Disk(node), 50_000));
                    let incarnation = self.nodes[node].incarnation;
                    self.schedule(
                        wait,
                        Event::Node(node, incarnation, NodeEvent::DiskRefused(ticket)),
                    );
                    count(&mut self.counts, "refused writes", 1);
                }
                Completion::Saved(index) => {
                    self.nodes[node].saving = false;
                    if self.crash_at_fail_point(node, "save", true) {
                        return;
                    }
                    if let Some(raft) = &mut self.nodes[node].raft {
                        raft.compact(index);
                    }
                }
                Completion::SaveRejected(_) => self.nodes[node].saving = false,
            }
        }
    }
}
