//! Simulates a whole swarm: the production state machines of every node, clients, and injected faults.

pub(crate) mod accidents;
mod actions;
mod binds;
mod certificates;
mod client;
pub(crate) mod cloud;
mod commands;
mod connections;
mod convergence;
mod data_history;
mod data_user;
mod deploys;
mod discovery;
mod events;
pub(crate) mod fail_points;
mod files;
pub(crate) mod groups;
mod hardware;
pub(crate) mod jitter;
mod joins;
mod local_state;
mod machine;
pub(crate) mod metered;
mod moves;
pub(crate) mod outages;
mod outputs;
mod process;
mod quorum_loss;
pub(crate) mod races;
mod rebalance;
mod reference;
pub(crate) mod rollouts;
mod rotation;
mod running;
mod runtime;
mod sessions;
mod stale_store;
pub(crate) mod standbys;
mod storage;
mod transfers;
mod volume_disk;
mod volume_host;
mod volumes;
mod workload;

use std::collections::VecDeque;
use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::{NodeId, RequestId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_logic::command;
use skep_logic::command::CommandError;
use skep_logic::command::Reply;
use skep_logic::node::io::{CommandResult, Input};
use skep_logic::restore::ReturningNode;
use skep_logic::volume_moves;
use skep_logic::worker::io as wio;
use skep_model::standby::Summary;
use skep_raft::io::{Message, Ticket, Write};

use self::certificates::Credentials;
use self::client::{Client, ResponseHistory};
use self::connections::{Connection, Side};
use self::joins::{Caller, JoinRequest, JoinResponse};
use self::machine::Machine;
use self::quorum_loss::QuorumLoss;
use self::reference::ReferenceState;
use self::running::RunningContainers;
use self::stale_store::StoreAccident;
use crate::faults::{Counts, Fault, PlanConfig, count, plan};
use crate::net::{LAN, LinkQuality, Net, Partition};
use crate::queue::Queue;
use crate::random::{Random, Stream};
use crate::runner::{self, RunOptions, RunStats};
use crate::trace::trace;

/// Duration of the fault phase.
const FAULT_PHASE: Span = Span::from_secs(90);

/// Multiplier for the fault phase when rebalancing, because moves are a minute apart.
const REBALANCE_PHASE_FACTOR: u64 = 4;

/// The same with accidents, because a leader waits two minutes for a late node.
const ACCIDENT_PHASE_FACTOR: u64 = 3;

/// The same with metered workers, because their tasks are replaced after up to three minutes.
const METERED_PHASE_FACTOR: u64 = 3;

/// The same with standbys, because a failover needs a complete copy and a long outage.
const STANDBY_PHASE_FACTOR: u64 = 2;

/// Time limit for convergence after faults stop. Exceeds the longest back-off and the longest
/// update.
const CONVERGENCE_TIMEOUT: Span = Span::from_secs(15 * 60);

/// Time limit for every node to learn which tasks are running.
const MESH_SYNC_TIMEOUT: Span = Span::from_secs(2);

/// Maximum number of events in one run.
const EVENTS_MAX: u64 = 3_000_000;

/// Fail points. A host may crash before or after each.
const FAIL_POINTS: &[&str] = &[
    "persist",
    "persist urgent",
    "fdatasync",
    "save snapshot",
    "save",
    "send vote",
    "send vote reply",
    "send append",
    "send append ok",
    "send append rejected",
    "send heartbeat",
    "send heartbeat reply",
    "send snapshot",
    "send snapshot reply",
    "send timeout now",
    "leader",
    "reply",
    "assign",
    "mesh",
    "act prepare",
    "act start",
    "act stop",
    "act kill",
    "act clean",
    "act remove",
    "act persist",
    "routes",
    "report",
    "persist fence",
];

pub(super) enum MachineEvent {
    DiskDone,
    DiskRefused(Ticket),
    Action(TaskId, Box<wio::Action>, Option<Box<wio::PersistedTask>>),
    Worker(Box<wio::Input>),
    /// A health probe of the container with this pid finishes.
    Probe(TaskId, u32, wio::ProbeResult),
    Command(RequestId, Box<command::Command>, commands::Waiter),
    ForwardEnded(RequestId, Option<Box<CommandResult>>),
    /// Try to open a session.
    Connect,
    /// The last message of a gracefully closed session has been sent.
    SessionFlushed(u64),
    KernelResponded(NodeId),
    /// Try to join.
    Join,
    JoinRequest(Box<JoinRequest>),
    Joined(Box<JoinResponse>),
    /// An earlier attempt added the node, and it has been removed since.
    JoinRefused,
    RenewalRequest(Caller),
    Renewed(Box<Credentials>),
    StorageJobDone,
    PersistClaims,
    Move(Box<volume_moves::io::Input>),
    /// The operation of this standby has ended.
    StandbyResult(u64, Box<Result<Summary, volume_moves::io::Failure>>),
    /// The host's volumes may have changed.
    Describe,
    LocalStateRequest(local_state::LocalStateRequest),
    NodeReturned(Box<ReturningNode>),
}

pub(super) enum Event {
    /// Addressed to one process incarnation on one host.
    Machine(usize, u64, MachineEvent),
    /// Addressed to whichever manager runs with this node id.
    Peer(usize, NodeId, NodeId, Box<Message>),
    Exit(usize, TaskId, u32, i32),
    /// A host's container lease expires unless it was renewed.
    Lease(usize, Time),
    /// The next message from this side of a connection arrives.
    Stream(u64, Side),
    Ping(u64),
    Response(usize, RequestId, Box<Result<Reply, CommandError>>),
    Client(usize, u64),
    Restart(usize),
    Fault(usize),
    Heal(u64),
    Flap(u64, Partition, Span, u64),
    RestoreNetwork,
    QuorumLoss(quorum_loss::Step),
    AccidentTick,
    /// An operation that this process has started takes effect, even if the process has ended.
    MoveOperation(usize, u64, Box<volume_moves::io::Operation>),
    StandbyCall(Box<standbys::operations::Call>),
    StandbyTick,
    RolloutTick,
    RolloutFault,
    FreeDiskSpace(usize),
    RestoreDiskSpeed(usize),
}

/// The state of the whole simulation.
pub(crate) struct World {
    options: RunOptions,
    random: Random,
    now: Time,
    queue: Queue<Event>,
    net: Net,
    /// No host has a carrier.
    links_down: bool,
    normal_quality: LinkQuality,
    fsync: Span,
    machines: Vec<Machine>,
    clients: Vec<Client>,
    /// The remaining commands of a deploy.
    script: VecDeque<command::Command>,
    responses: ResponseHistory,
    /// The clients are in the phase of removing everything.
    removing: bool,
    /// From this time on, earlier faults no longer excuse invariant violations.
    healed_at: Time,
    reference: ReferenceState,
    running: RunningContainers,
    plan: Vec<(Time, Fault)>,
    counts: Counts,
    faults_enabled: bool,
    fault_phase: Span,
    last_partition_id: u64,
    connections: BTreeMap<u64, Connection>,
    last_connection: u64,
    /// Number of client requests.
    requests: u128,
    /// A disk lost acknowledged writes.
    writes_lost: bool,
    leaders: BTreeMap<u64, NodeId>,
    scenario: Scenario,
    quorum_loss: QuorumLoss,
    volume_data: volumes::VolumeData,
    moves: moves::Moves,
    standbys: standbys::Standbys,
    rollouts: rollouts::Rollouts,
    /// Numbers the copies of volumes, their writes and the definitions of services.
    last_serial: u64,
    data_history: data_history::DataHistory,
    accidents: accidents::Accidents,
    jitter: jitter::Jitter,
    /// Selects the events of hosts that wait until a race releases them.
    held_events: Option<fn(&MachineEvent) -> bool>,
    /// The first task that has started in each run of a scheduled job.
    started_runs: BTreeMap<(skep_base::id::ServiceId, u64), TaskId>,
}

/// Optional scenario features.
#[derive(Clone, Copy, Debug, Default)]
struct Scenario {
    /// Tasks are rebalanced.
    rebalance: bool,
    /// The manager quorum is lost permanently.
    quorum_loss: bool,
    /// Services have named volumes.
    volumes: bool,
    /// Volumes move between nodes.
    moves: bool,
    /// Volumes have standby copies.
    standbys: bool,
    /// With `standbys`: the user sends revisions of a project, while its clients write.
    rollouts: bool,
    /// Services share a network, and a job has a schedule.
    groups: bool,
    /// Services have secrets, configs and registry credentials.
    files: bool,
    /// The CA is rotated often, by leaders whose clocks differ.
    rotations: bool,
    /// Disks and the store lose data, and the user replaces volumes.
    accidents: bool,
    store_accident: Option<StoreAccident>,
    /// The only faults are those of [`outages`].
    outages: bool,
    /// Three managers have slow disks or links, and no other fault.
    jitter: bool,
    /// With `jitter`: the only faults are those of [`cloud`].
    cloud: bool,
    /// The only faults are those of [`standbys::alone`] or [`standbys::age`].
    two_managers: bool,
    /// The only faults are those of [`standbys::replacement`].
    replacement: bool,
    /// The workers are outbound-only, and the heartbeat period is long.
    metered: bool,
    /// One of the [`races`] is being played. It causes the only faults and commands.
    race: bool,
}

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    run_with(options, Scenario::default())
}

/// Runs one seed with rebalancing enabled.
pub(crate) fn run_with_rebalancing(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { rebalance: true, ..Scenario::default() })
}

/// Runs one seed in which the quorum is lost permanently.
pub(crate) fn run_with_quorum_loss(options: &RunOptions) -> RunStats {
    run_with(
        options,
        Scenario {
            rebalance: options.seed.is_multiple_of(4),
            quorum_loss: true,
            ..Scenario::default()
        },
    )
}

/// Runs one seed in which services store data in volumes.
pub(crate) fn run_with_volumes(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { volumes: true, ..Scenario::default() })
}

/// Runs one seed in which volumes move between nodes.
pub(crate) fn run_with_moves(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { volumes: true, moves: true, ..Scenario::default() })
}

/// Runs one seed in which volumes have standby copies.
pub(crate) fn run_with_standbys(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { moves: true, standbys: true, ..Scenario::default() })
}

/// Runs one seed in which services use secrets, configs and registry credentials.
pub(crate) fn run_with_files(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { files: true, ..Scenario::default() })
}

/// Runs one seed with frequent CA rotations.
pub(crate) fn run_with_rotations(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { rotations: true, ..Scenario::default() })
}

/// Runs one seed with accidents to the data. In three of four seeds, the store goes back once.
pub(crate) fn run_with_accidents(options: &RunOptions) -> RunStats {
    let (quorum_loss, store_accident) = match options.seed % 4 {
        0 => (false, None),
        1 => (false, Some(StoreAccident::Restore)),
        2 => (false, Some(StoreAccident::OldImage)),
        _ => (true, None),
    };
    let base = Scenario { volumes: true, moves: true, accidents: true, ..Scenario::default() };
    run_with(options, Scenario { quorum_loss, store_accident, ..base })
}

/// Like [`run`], with a sidecar group and a scheduled job.
pub(crate) fn run_with_groups(options: &RunOptions) -> RunStats {
    run_with(options, Scenario { groups: true, volumes: true, moves: true, ..Scenario::default() })
}

impl Scenario {
    /// Draws the numbers of managers and workers.
    fn cluster_size(self, rng: &mut Rng) -> (usize, usize) {
        let managers = [1, 1, 3, 3, 3, 3, 5][usize::try_from(rng.below(7)).unwrap()];
        let managers = if self.quorum_loss { managers.max(3) } else { managers };
        let managers = if self.store_accident.is_some() { 1 } else { managers };
        let workers = usize::try_from(rng.below(4)).unwrap();
        if self.two_managers {
            (2, 0)
        } else if self.replacement {
            (4, 0)
        } else if self.race && (self.accidents || self.standbys) {
            (1, 3)
        } else if self.accidents || self.standbys || self.metered {
            (managers.min(3), workers.max(2))
        } else if self.jitter || self.race {
            (3, 0)
        } else if self.outages {
            [(1, 1), (1, 2), (3, 0), (3, 1)][workers]
        } else {
            (managers, workers)
        }
    }

    /// Whether the clients send only the commands of the scenario's script.
    const fn is_scripted(self) -> bool {
        self.two_managers || self.replacement || self.race
    }

    fn fault_phase(self) -> Span {
        let factor = match self {
            Self { standbys: true, .. } | Self { groups: true, .. } => STANDBY_PHASE_FACTOR,
            Self { accidents: true, .. } => ACCIDENT_PHASE_FACTOR,
            Self { metered: true, .. } => METERED_PHASE_FACTOR,
            Self { rebalance: true, .. } => REBALANCE_PHASE_FACTOR,
            _ => 1,
        };
        Span(FAULT_PHASE.0 * factor)
    }
}

fn run_with(options: &RunOptions, scenario: Scenario) -> RunStats {
    let mut world = World::new(options, scenario);
    world.run();
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn new(options: &RunOptions, scenario: Scenario) -> Self {
        let mut random = Random::new(options.seed);
        let (managers, workers) = scenario.cluster_size(random.generator(Stream::Cluster));
        let machines = managers + workers;
        let normal_quality = [LAN, LinkQuality { delay_min: Span::from_millis(10), ..LAN }]
            [usize::from(random.one_in(Stream::Cluster, 4))];
        let fsync = [Span(300), Span::from_millis(5), Span::from_millis(20), Span::from_millis(60)]
            [random.index(Stream::Cluster, 4)];
        let times = if scenario.rebalance { REBALANCE_PHASE_FACTOR } else { 1 };
        let (from, to) = (Span::from_secs(3), scenario.fault_phase());
        let faults = random.below(Stream::FaultPlan, 40) * times;
        let plan_config =
            PlanConfig { managers, hosts: machines, points: FAIL_POINTS, from, to, faults };
        let mut plan = plan(random.generator(Stream::FaultPlan), &plan_config);
        fail_points::arm(&mut plan, machines);
        runner::set_planned_faults(plan.len());
        let machines: Vec<_> =
            (0..machines).map(|n| Machine::new(n, n < managers, &mut random, fsync)).collect();
        let mut clients: Vec<_> =
            (0..=random.index(Stream::Cluster, 2)).map(|n| Client::new(n, &mut random)).collect();
        if scenario.accidents || scenario.standbys {
            clients = vec![Client::data_user()];
        }
        let mut world = Self {
            options: options.clone(),
            random,
            now: Time(0),
            queue: Queue::new(),
            net: Net::new(machines.len(), normal_quality),
            links_down: false,
            normal_quality,
            fsync,
            machines,
            clients,
            responses: ResponseHistory::default(),
            script: VecDeque::new(),
            removing: false,
            healed_at: Time(0),
            reference: ReferenceState::default(),
            running: RunningContainers::default(),
            plan,
            counts: Counts::new(),
            faults_enabled: !(scenario.outages || scenario.is_scripted()),
            fault_phase: to,
            last_partition_id: 0,
            connections: BTreeMap::new(),
            last_connection: 0,
            requests: 0,
            writes_lost: false,
            leaders: BTreeMap::new(),
            scenario,
            quorum_loss: QuorumLoss::default(),
            volume_data: volumes::VolumeData::default(),
            moves: moves::Moves::default(),
            standbys: standbys::Standbys::default(),
            rollouts: rollouts::Rollouts::default(),
            last_serial: 0,
            data_history: data_history::DataHistory::default(),
            accidents: accidents::Accidents::default(),
            jitter: jitter::Jitter::default(),
            held_events: None,
            started_runs: BTreeMap::new(),
        };
        world.start();
        world
    }

    /// Starts the hosts and schedules the faults and the clients.
    fn start(&mut self) {
        for machine in 0..self.machines.len() {
            self.machines[machine].feature_level = self.feature_level();
            self.machines[machine].is_outbound_only =
                self.scenario.metered && !self.machines[machine].can_manage;
            if self.scenario.accidents || self.scenario.standbys {
                self.machines[machine].hardware = hardware::Hardware::of_host(machine);
            }
            let may_join_late = !(self.machines[machine].can_manage
                || self.scenario.accidents
                || self.scenario.standbys);
            if may_join_late && self.random.one_in(Stream::Joins(machine), 3) {
                self.machines[machine].join_at =
                    Time(self.random.below(Stream::Joins(machine), self.fault_phase.0));
            }
            self.start_machine(machine);
        }
        for fault in 0..self.plan.len() {
            self.queue.push(self.plan[fault].0, Event::Fault(fault));
        }
        if self.scenario.quorum_loss {
            let earliest = if self.scenario.accidents { 40 } else { 10 };
            let at = Span::from_secs(earliest + self.random.below(Stream::QuorumLoss, 50));
            self.schedule(at, Event::QuorumLoss(quorum_loss::Step::Start));
        }
        if self.scenario.accidents {
            self.reference.may_lose_data = true;
            self.accidents.store_accident = self.scenario.store_accident;
            self.schedule(Span::from_secs(5), Event::AccidentTick);
        }
        if self.scenario.standbys {
            self.schedule(standbys::TICK, Event::StandbyTick);
        }
        if self.scenario.rollouts {
            self.schedule(rollouts::TICK, Event::RolloutTick);
        }
        for client in 0..self.clients.len() {
            self.schedule(Span::from_millis(500), Event::Client(client, 0));
        }
    }

    fn run(&mut self) {
        self.run_until(Time(0) + self.fault_phase, |world| !world.faults_enabled);
        self.stop_faults();
        let end = self.now + CONVERGENCE_TIMEOUT;
        self.run_until(end, |world| {
            world.is_converged()
                && world.rollouts_have_ended()
                && world.borrowers_have_stopped()
                && world.old_binds_are_set_aside()
                && world.certificates_match_roles()
                && world.rotations_are_complete()
                && world.managers_are_sealed()
                && world.workers_have_no_log()
        });
        assert!(self.rollouts_have_ended(), "liveness_rollouts_end: {}", self.describe());
        assert!(self.standbys_are_current(), "liveness_standbys_catch_up: {}", self.describe());
        assert!(self.is_converged(), "liveness_every_slot_runs: {}", self.describe());
        assert!(
            self.old_binds_are_set_aside(),
            "liveness_old_binds_are_set_aside: {}",
            self.describe()
        );
        assert!(
            self.certificates_match_roles(),
            "liveness_certificates_match_roles: {}",
            self.describe()
        );
        assert!(self.rotations_are_complete(), "liveness_rotations_complete: {}", self.describe());
        assert!(self.managers_are_sealed(), "liveness_managers_are_sealed: {}", self.describe());
        assert!(self.workers_have_no_log(), "liveness_workers_have_no_log: {}", self.describe());
        self.invariant_managers_converge();
        self.invariant_all_follow_the_new_epoch();
        self.run_until(self.now + MESH_SYNC_TIMEOUT, Self::route_tables_match);
        assert!(self.route_tables_match(), "liveness_route_tables_converge: {}", self.describe());
        self.invariant_rebalancing_terminates();
        self.remove_all();
        self.run_until(self.now + CONVERGENCE_TIMEOUT, Self::is_empty);
        assert!(self.is_empty(), "liveness_removal_completes: {}", self.describe());
        self.invariant_no_writes_when_idle();
    }

    fn schedule(&mut self, span: Span, event: Event) {
        self.queue.push(self.now + span, event);
    }

    /// Schedules an event for the host's current process.
    fn schedule_on(&mut self, machine: usize, span: Span, event: MachineEvent) {
        self.schedule(span, Event::Machine(machine, self.machines[machine].incarnation, event));
    }

    fn run_until(&mut self, end: Time, done: impl Fn(&Self) -> bool) {
        let mut events = 0u64;
        loop {
            // Evaluating `done` costs more than handling an event.
            if events.is_multiple_of(64) && done(self) {
                return;
            }
            let wakes = self.machines.iter().enumerate();
            let wake = wakes.filter_map(|(n, machine)| Some((machine.wake_at?, n))).min();
            let queued = self.queue.next_at();
            let next = [wake.map(|(at, _)| at), queued].into_iter().flatten().min();
            let Some(at) = next.filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            if queued.is_some_and(|queued| wake.is_none_or(|(wake, _)| queued <= wake)) {
                if let Some((_, event)) = self.queue.pop() {
                    self.handle_event(event);
                }
            } else if let Some((_, machine)) = wake {
                self.feed(machine, Input::Tick);
                self.run_node(machine);
            }
            events += 1;
            assert!(events < EVENTS_MAX, "liveness_no_livelock: {}", self.describe());
        }
        self.now = self.now.max(end);
    }

    /// Adds this manager's committed entries to the reference history and checks that both agree.
    fn check_committed(&mut self, machine: usize) {
        let Self { machines, reference, now, quorum_loss, .. } = self;
        let Some(manager) = machines[machine].manager() else { return };
        let (seen, index) = (machines[machine].seen_commit, manager.store().index());
        if index <= seen {
            return;
        }
        let reference = quorum_loss.reference_for(machine).unwrap_or(reference);
        let unstable = |node: NodeId| is_unstable(machines, *now, node);
        for at in seen + 1..=index {
            match machines[machine].log.get(&at) {
                Some(entry) => {
                    if at > reference.len() {
                        trace!(*now, "entry {at}: {}", reference::format_entry(entry));
                    }
                    reference.invariant_committed_entries_never_change(entry, &unstable);
                }
                None => assert!(at <= reference.len(), "invariant_committed_is_known: {at}"),
            }
        }
        reference.invariant_same_index_same_state(manager.store());
        trace!(*now, "{machine} committed ..={index}");
        let it = &mut machines[machine];
        it.seen_commit = index;
        it.log = it.log.split_off(&(index + 1));
        self.check_trust();
        self.invariant_raft_members_stay_managers();
        self.track_published_moves();
        self.track_standbys();
        self.track_rollouts();
        self.track_releases();
        self.check_replacement(machine);
    }

    /// Records which nodes were unstable when an entry was first written, since the leader decided
    /// based on that.
    fn record_proposed(&mut self, machine: usize, write: &Write) {
        let Write::Log { entries, .. } = write else { return };
        let unstable = self.machines.iter().map(|it| it.id);
        let unstable: BTreeSet<NodeId> =
            unstable.filter(|id| is_unstable(&self.machines, self.now, *id)).collect();
        let reference = self.reference_for(machine);
        for entry in entries {
            reference.record_proposed(entry, &unstable);
        }
    }

    fn count(&mut self, what: &'static str) {
        count(&mut self.counts, what, 1);
    }
}

/// Whether the node is out of contact or only recently regained it.
fn is_unstable(machines: &[Machine], now: Time, node: NodeId) -> bool {
    let machine = machines.iter().find(|it| it.id == node);
    machine.is_none_or(|machine| machine.stable_for(now).is_none_or(|span| span < STABLE_AFTER))
}

/// A node counts as stable once it has had a session for this long.
pub(super) const STABLE_AFTER: Span = Span::from_secs(5);
