//! Simulates a whole swarm: production managers and workers, clients, and injected faults.

mod act;
mod client;
mod events;
mod files;
mod host;
mod machine;
mod moves;
mod outputs;
pub(crate) mod points;
mod ruin;
mod running;
pub(crate) mod session;
mod sessions;
mod settled;
mod truth;
mod volumes;
mod workload;

use std::collections::BTreeSet;

use skep::base::id::{NodeId, RequestId, TaskId};
use skep::base::rng::Rng;
use skep::base::time::{Span, Time};
use skep::logic::manager::io as mio;
use skep::logic::raft::io::{Message, Ticket, Write};
use skep::logic::worker::io as wio;

use self::client::{Answers, Client};
use self::machine::Machine;
use self::ruin::Ruin;
use self::running::Running;
use self::truth::Truth;
use crate::faults::{Counts, Fault, Mix, count, plan};
use crate::net::{LAN, Net, Parted, Quality};
use crate::queue::Queue;
use crate::runner::{self, Options, Ran};
use crate::trace::trace;

/// Duration of the fault phase.
const FAULTS_FOR: Span = Span::from_secs(90);

/// Multiplier for the fault phase when rebalancing, because moves are a minute apart.
const MOVING: u64 = 4;

/// Time limit for convergence after faults stop. Exceeds the longest back-off and the longest
/// update.
const HEAL: Span = Span::from_secs(15 * 60);

/// Time limit for every node to learn which tasks are running.
const TOLD: Span = Span::from_secs(2);

/// Maximum number of events in one run.
const EVENTS_MAX: u64 = 3_000_000;

/// Fail points. A host may crash before or after each.
const POINTS: &[&str] = &[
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
    "act remember",
    "routes",
    "report",
    "keep fence",
];

pub(super) enum What {
    DiskDone,
    DiskRefused(Ticket),
    Act(TaskId, Box<wio::Action>, Option<Box<wio::Record>>),
    Worker(Box<wio::Input>),
    /// A health probe of the container with this pid finishes.
    Probe(TaskId, u32, wio::Probed),
    Command(RequestId, Box<mio::Command>, usize),
}

pub(super) enum Event {
    /// Addressed to one process incarnation on one host.
    Machine(usize, u64, What),
    /// Addressed to whichever manager runs with this node id.
    Peer(usize, NodeId, NodeId, Box<Message>),
    Exit(usize, TaskId, u32, i32),
    /// A host's container lease expires unless it was renewed.
    Lease(usize, Time),
    /// The next message of a session stream arrives: host, session, whether it goes to the manager.
    Stream(usize, u64, bool),
    Ping(usize, u64),
    Connect(usize, u64),
    Evidence(usize, u64),
    Join(usize, u64),
    Answer(usize, RequestId, Box<Result<mio::Reply, mio::CommandError>>),
    Client(usize, u64),
    Up(usize),
    Fault(usize),
    Heal(u64),
    Flap(u64, Parted, Span, u64),
    Weather,
    Ruin(ruin::Step),
    Room(usize),
    Fast(usize),
    /// A graceful shutdown finishes. The host stays down for the given span.
    Ended(usize, u64, Span),
}

/// The state of the whole simulation.
pub(crate) struct World {
    options: Options,
    rng: Rng,
    now: Time,
    queue: Queue<Event>,
    net: Net,
    calm: Quality,
    fsync: Span,
    machines: Vec<Machine>,
    clients: Vec<Client>,
    answers: Answers,
    /// The clients are in the phase of removing everything.
    removing: bool,
    /// From this time on, earlier faults no longer excuse invariant violations.
    healed: Time,
    truth: Truth,
    running: Running,
    plan: Vec<(Time, Fault)>,
    counts: Counts,
    faults: bool,
    faults_for: Span,
    parts: u64,
    sessions: u64,
    requests: u128,
    /// A disk lost acknowledged writes.
    lost: bool,
    leaders: std::collections::BTreeMap<u64, NodeId>,
    also: Also,
    /// A separate generator for features added later, so that existing seeds keep their runs.
    more: Rng,
    /// A third generator, for the same reason.
    late: Rng,
    ruin: Ruin,
    data: volumes::Data,
}

/// Optional scenario features.
#[derive(Clone, Copy, Debug, Default)]
struct Also {
    /// Tasks are rebalanced.
    moves: bool,
    /// The manager quorum is lost permanently.
    ruin: bool,
    /// Services have named volumes.
    volumes: bool,
    /// Services have secrets, configs and registry credentials.
    files: bool,
}

/// Runs one seed.
pub(crate) fn run(options: &Options) -> Ran {
    run_with(options, Also::default())
}

/// Runs one seed with rebalancing enabled.
pub(crate) fn run_moving(options: &Options) -> Ran {
    run_with(options, Also { moves: true, ..Also::default() })
}

/// Runs one seed in which the quorum is lost permanently.
pub(crate) fn run_ruined(options: &Options) -> Ran {
    run_with(options, Also { moves: options.seed.is_multiple_of(4), ruin: true, ..Also::default() })
}

/// Runs one seed in which services store data in volumes.
pub(crate) fn run_with_volumes(options: &Options) -> Ran {
    run_with(options, Also { volumes: true, ..Also::default() })
}

/// Runs one seed in which services use secrets, configs and registry credentials.
pub(crate) fn run_with_files(options: &Options) -> Ran {
    run_with(options, Also { files: true, ..Also::default() })
}

fn run_with(options: &Options, also: Also) -> Ran {
    let mut world = World::new(options, also);
    world.run();
    Ran { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn new(options: &Options, also: Also) -> Self {
        let mut rng = Rng::new(options.seed);
        let managers = [1, 1, 3, 3, 3, 3, 5][usize::try_from(rng.below(7)).unwrap()];
        let managers = if also.ruin { managers.max(3) } else { managers };
        let workers = usize::try_from(rng.below(4)).unwrap();
        let machines = managers + workers;
        let calm =
            [LAN, Quality { delay_min: Span::from_millis(10), ..LAN }][usize::from(rng.one_in(4))];
        let fsync = [Span(300), Span::from_millis(5), Span::from_millis(20), Span::from_millis(60)]
            [usize::try_from(rng.below(4)).unwrap()];
        let times = if also.moves { MOVING } else { 1 };
        let (from, to) = (Span::from_secs(3), Span(FAULTS_FOR.0 * times));
        let faults = rng.below(40) * times;
        let mix = Mix { managers, machines, points: POINTS, from, to, faults };
        let mut plan = plan(options.seed, &mix);
        points::arm(&mut plan, machines);
        runner::planned(plan.len());
        let all = 0..machines;
        let machines: Vec<_> =
            all.map(|n| Machine::new(n, n < managers, &mut rng, fsync)).collect();
        let clients = (0..1 + rng.below(2)).map(|n| Client::new(n, &mut rng)).collect();
        let mut world = Self {
            options: options.clone(),
            rng,
            now: Time(0),
            queue: Queue::new(),
            net: Net::new(machines.len(), calm),
            calm,
            fsync,
            machines,
            clients,
            answers: Answers::default(),
            removing: false,
            healed: Time(0),
            truth: Truth::default(),
            running: Running::default(),
            plan,
            counts: Counts::new(),
            faults: true,
            faults_for: to,
            parts: 0,
            sessions: 0,
            requests: 0,
            lost: false,
            leaders: std::collections::BTreeMap::new(),
            also,
            more: Rng::new(options.seed ^ 0x3012_e000),
            late: Rng::new(options.seed ^ 0x1a7e_0000),
            ruin: Ruin::default(),
            data: volumes::Data::default(),
        };
        for machine in 0..world.machines.len() {
            world.machines[machine].feature_level = world.feature_level();
            world.up(machine);
        }
        for fault in 0..world.plan.len() {
            world.queue.push(world.plan[fault].0, Event::Fault(fault));
        }
        if also.ruin {
            let at = Span::from_secs(10 + world.more.below(50));
            world.after(at, Event::Ruin(ruin::Step::Begin));
        }
        for client in 0..world.clients.len() {
            world.after(Span::from_millis(500), Event::Client(client, 0));
        }
        world
    }

    fn run(&mut self) {
        self.until(Time(0) + self.faults_for, |world| !world.faults);
        self.stop_faults();
        let end = self.now + HEAL;
        self.until(end, Self::is_settled);
        assert!(self.is_settled(), "liveness_every_slot_runs: {}", self.describe());
        self.invariant_all_managers_end_the_same();
        self.invariant_all_follow_the_new_epoch();
        self.until(self.now + TOLD, Self::tables_are_right);
        assert!(self.tables_are_right(), "liveness_route_tables_converge: {}", self.describe());
        self.invariant_moves_come_to_an_end();
        self.remove_all();
        self.until(self.now + HEAL, Self::is_empty);
        assert!(self.is_empty(), "liveness_removal_completes: {}", self.describe());
        self.invariant_idle_is_silent();
    }

    fn after(&mut self, span: Span, event: Event) {
        self.queue.push(self.now + span, event);
    }

    fn soon(&mut self, millis: u64) -> Span {
        Span(1 + self.rng.below(millis * 1_000))
    }

    fn until(&mut self, end: Time, done: impl Fn(&Self) -> bool) {
        let mut events = 0u64;
        loop {
            // Evaluating `done` costs more than handling an event.
            if events.is_multiple_of(64) && done(self) {
                return;
            }
            let wakes = self.machines.iter().enumerate();
            let wake = wakes.filter_map(|(n, machine)| Some((machine.wake?, n))).min();
            let queued = self.queue.next_at();
            let next = [wake.map(|(at, _)| at), queued].into_iter().flatten().min();
            let Some(at) = next.filter(|at| *at <= end) else { break };
            self.now = self.now.max(at);
            if queued.is_some_and(|queued| wake.is_none_or(|(wake, _)| queued <= wake)) {
                if let Some((_, event)) = self.queue.pop() {
                    self.happen(event);
                }
            } else if let Some((_, machine)) = wake {
                self.tick(machine);
            }
            events += 1;
            assert!(events < EVENTS_MAX, "liveness_no_livelock: {}", self.describe());
        }
        self.now = self.now.max(end);
    }

    /// Fires the host's expired timers.
    fn tick(&mut self, machine: usize) {
        let now = self.machines[machine].clock.mono(self.now);
        let is_due = |at: Option<Time>| at.is_some_and(|at| at <= now);
        let life = self.machines[machine].life;
        if is_due(self.machines[machine].manager.as_ref().and_then(|it| it.deadline())) {
            self.tell_manager(machine, mio::Input::Tick);
        }
        if self.machines[machine].life == life
            && is_due(self.machines[machine].worker.as_ref().and_then(|it| it.deadline()))
        {
            self.tell_worker(machine, wio::Input::Tick);
        }
        let now = self.now;
        self.machines[machine].note_deadline(now);
    }

    fn tell_manager(&mut self, machine: usize, input: mio::Input) {
        let mut out = Vec::new();
        let it = &mut self.machines[machine];
        let now = it.clock.now(self.now);
        if let Some(manager) = &mut it.manager {
            manager.step(now, input, &mut out);
        }
        self.manager_done(machine, out);
    }

    /// Checks a manager's newly committed entries, then executes its outputs.
    fn manager_done(&mut self, machine: usize, out: Vec<mio::Output>) {
        for output in &out {
            if let mio::Output::Persist { write, .. } = output {
                self.machines[machine].note_write(write);
                self.note_proposed(machine, write);
            }
        }
        self.look_at_committed(machine);
        self.manager_outputs(machine, out);
        let now = self.now;
        self.machines[machine].note_deadline(now);
    }

    fn tell_worker(&mut self, machine: usize, input: wio::Input) {
        let mut out = Vec::new();
        let it = &mut self.machines[machine];
        let now = it.clock.now(self.now);
        if let Some(worker) = &mut it.worker {
            let before = worker.fence();
            worker.step(now, input, &mut out);
            // A sole manager is never stale, even if a full disk made it lose a term.
            let held = worker.fence() >= before
                || self.machines.iter().filter(|it| it.can_manage).count() == 1;
            assert!(held, "invariant_fences_only_grow: {machine} {before:?}");
        }
        self.invariant_a_node_holds_only_files_that_its_tasks_use(machine);
        self.worker_outputs(machine, out);
        let now = self.now;
        self.machines[machine].note_deadline(now);
    }

    /// Adds this manager's committed entries to the reference history and checks that both agree.
    fn look_at_committed(&mut self, machine: usize) {
        let Self { machines, truth, now, ruin, .. } = self;
        let Some(manager) = &machines[machine].manager else { return };
        let (seen, index) = (machines[machine].seen, manager.store().index());
        if index <= seen {
            return;
        }
        let truth = ruin.truth_for(machine).unwrap_or(truth);
        let shaky = |node: NodeId| is_shaky(machines, *now, node);
        for at in seen + 1..=index {
            match machines[machine].log.get(&at) {
                Some(entry) => {
                    if at > truth.len() {
                        trace!(*now, "entry {at}: {}", truth::brief(entry));
                    }
                    truth.invariant_committed_entries_never_change(entry, &shaky);
                }
                None => assert!(at <= truth.len(), "invariant_committed_is_known: {at}"),
            }
        }
        truth.invariant_same_index_same_state(manager.store());
        trace!(*now, "{machine} committed ..={index}");
        let it = &mut machines[machine];
        it.seen = index;
        it.log = it.log.split_off(&(index + 1));
    }

    /// Records which nodes were unstable when an entry was first written, since the leader decided
    /// based on that.
    fn note_proposed(&mut self, machine: usize, write: &Write) {
        let Write::Log { entries, .. } = write else { return };
        let shaky = self.machines.iter().map(|it| it.id);
        let shaky: BTreeSet<NodeId> =
            shaky.filter(|id| is_shaky(&self.machines, self.now, *id)).collect();
        let truth = self.truth_for(machine);
        for entry in entries {
            truth.note_proposed(entry, &shaky);
        }
    }

    fn count(&mut self, what: &'static str) {
        count(&mut self.counts, what, 1);
    }
}

/// Whether the node is out of contact or only recently regained it.
fn is_shaky(machines: &[Machine], now: Time, node: NodeId) -> bool {
    let of = machines.iter().find(|it| it.id == node);
    of.is_none_or(|it| it.undoubted_for(now).is_none_or(|span| span < HEALED))
}

/// A node counts as stable once it has had a session for this long.
pub(super) const HEALED: Span = Span::from_secs(5);
