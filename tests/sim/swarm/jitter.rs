//! Three managers on stalling SD cards or on Wi-Fi keep their leader, and fail no command. Some
//! minutes after the fault has ended, they replace a dead leader as fast as before it. Until then,
//! they replace it within [`SLOW_FAILOVER_MAX`].

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::RequestId;
use skep_base::jitter::WINDOW;
use skep_base::rng::Rng;
use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_logic::node::io::CommandResult;
use skep_logic::node::{COMMAND_TIMEOUT_SECS, LEADERLESS_TIMEOUT};

use super::commands::Waiter;
use super::{Event, MachineEvent, Scenario, World};
use crate::faults::count;
use crate::net::LAN;
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

const FAULT_PHASE: Span = Span::from_secs(600);
const ELECTIONS_MAX: u64 = 2;
const FAILOVER_MAX: Span = Span::from_secs(1);
/// The budget after a drop-out. The README and the benchmarks quote it.
const SLOW_FAILOVER_MAX: Span = Span::from_secs(10);
const COMMAND_INTERVAL: Span = Span::from_secs(2);
const COMMAND_TIMEOUT: Span = Span::from_secs(COMMAND_TIMEOUT_SECS);

/// Each manager measures its own delays, so the first scans may depose each of the three once.
const FIRST_SCANS: Span = Span::from_secs(120);
const FIRST_SCANS_ELECTIONS_MAX: u64 = 3;

const SCAN: Span = Span::from_secs(4);
const SCAN_INTERVAL: Span = Span::from_secs(60);

/// Disk stalls begin and end at multiples of this.
const STEP: Span = Span::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Each disk stalls again and again for 1 to 3 s, with 0.1 s between.
    StallingDisks,
    /// Each host receives its frames at log-normal intervals: median 90 ms, sigma 1.05, at most 5 s.
    PowerSaving,
    /// Each host's frames are held back for 4 s a minute, in both directions.
    Scans,
    /// The same for inbound frames only.
    InboundScans,
}

/// When the hosts start their scans, relative to each other.
#[derive(Clone, Copy, Debug)]
enum Phases {
    Independent,
    /// As on hosts that have booted together.
    Overlapping,
    /// One scan ends about when another starts, which interrupts a link for longest.
    BackToBack,
}

impl Phases {
    /// The time until a host's first scan.
    fn draw(self, rng: &mut Rng) -> Span {
        Span(match self {
            Self::Independent => rng.below(SCAN_INTERVAL.0),
            Self::Overlapping => rng.below(2 * SCAN.0),
            Self::BackToBack => rng.below(2) * SCAN.0 + rng.below(SCAN.0 / 8),
        })
    }
}

impl Fault {
    /// One host's stalls, as their starts and ends in order.
    fn stalls(self, rng: &mut Rng, from: Time, phases: Phases) -> Vec<(Time, Time)> {
        let end = from + FAULT_PHASE;
        let mut at = match self {
            Self::StallingDisks | Self::PowerSaving => from,
            Self::Scans | Self::InboundScans => from + phases.draw(rng),
        };
        let mut stalls = Vec::new();
        while at < end {
            let (length, pause) = match self {
                Self::StallingDisks => (Span(STEP.0 * (10 + rng.below(21))), STEP),
                Self::PowerSaving => (
                    log_normal(rng, Span::from_millis(90), 1.05).min(Span::from_secs(5)),
                    Span::ZERO,
                ),
                Self::Scans | Self::InboundScans => (SCAN, Span(SCAN_INTERVAL.0 - SCAN.0)),
            };
            stalls.push((at, end.min(at + length)));
            at = at + length + pause;
        }
        stalls
    }
}

/// Uses the Box-Muller transform.
fn log_normal(rng: &mut Rng, median: Span, sigma: f64) -> Span {
    let mut uniform = || (1 + rng.below(1 << 30)) as f64 / f64::from(1 << 30);
    let normal = (-2.0 * uniform().ln()).sqrt() * (std::f64::consts::TAU * uniform()).cos();
    Span(1 + (median.0 as f64 * (sigma * normal).exp()) as u64)
}

#[derive(Debug, Default)]
pub(super) struct Jitter {
    fault: Option<Fault>,
    /// For each host.
    stalls: Vec<Vec<(Time, Time)>>,
    /// The last time at which the swarm had a leader, or a host was scanning.
    election_due_since: Time,
    /// When each unanswered command was sent. The user never repeats one.
    pending: BTreeMap<RequestId, Time>,
}

impl Jitter {
    fn stalled_until(&self, host: usize, now: Time) -> Option<Time> {
        let stalls = self.stalls.get(host)?;
        let (start, end) = *stalls.get(stalls.partition_point(|(_, end)| *end < now))?;
        (start <= now && now < end).then_some(end)
    }
}

/// Runs one seed. Consecutive seeds have different faults.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    use Fault::{InboundScans, PowerSaving, Scans, StallingDisks};
    let fault = [StallingDisks, PowerSaving, Scans, InboundScans][(options.seed % 4) as usize];
    let mut world = World::with_three_managers(options.seed);
    world.counts.insert("elections", 0);
    let phases = [Phases::Independent, Phases::Overlapping, Phases::BackToBack];
    world.start_jitter(fault, phases[(options.seed / 4 % 3) as usize]);
    world.run_commands_for(FIRST_SCANS);
    let early_elections = world.counts["elections"];
    world.run_commands_for(Span(FAULT_PHASE.0 - FIRST_SCANS.0));
    world.run_for(WINDOW + WINDOW + Span::from_secs(1));
    let elections = world.counts["elections"];
    let has_adapted = matches!(fault, Scans | InboundScans) && elections == early_elections;
    let limit = if has_adapted { FIRST_SCANS_ELECTIONS_MAX } else { ELECTIONS_MAX };
    assert!(elections <= limit, "liveness_leader_stays: {elections} elections, {fault:?}");
    count(&mut world.counts, "elections under jitter", elections);
    assert!(
        world.jitter.pending.is_empty(),
        "liveness_commands_succeed: {:?}",
        world.jitter.pending
    );

    world.crash(world.leader().expect("a leader"), true, FAULT_PHASE);
    world.run_for(FAILOVER_MAX);
    assert!(world.leader().is_some(), "liveness_failover_is_quick_again: {fault:?}");
    RunStats { span: Span(world.now.0), counts: world.counts }
}

/// The leader's frames are held back once for 2.3 to 7.3 s, which gives the longest election timeouts.
/// The leader dies a few seconds later.
fn check_failover_after_drop_out(seed: u64) {
    let mut world = World::with_three_managers(seed);
    let leader = world.leader().expect("a leader");
    let gap = 2_300 + world.random.below(Stream::Outages, 5_000);
    let end = world.now + Span::from_millis(gap);
    world.jitter.stalls = vec![Vec::new(); 3];
    (world.jitter.stalls[leader], world.jitter.fault) =
        (vec![(world.now, end)], Some(Fault::Scans));
    let pause = 2_000 + world.random.below(Stream::Outages, 3_000);
    world.run_for(Span::from_millis(gap + pause));
    world.crash(world.leader().expect("a leader"), true, FAULT_PHASE);
    let start = world.now;
    world.run_until(start + FAULT_PHASE, |it| it.leader().is_some());
    let took = world.now.since(start);
    assert!(
        took <= SLOW_FAILOVER_MAX,
        "liveness_failover_after_a_drop_out: {took:?}, gap of {gap} ms"
    );
}

/// The leader dies while the other disks stall for longer than a command waits without a quorum. In a
/// second swarm, it dies after a drop-out.
pub(crate) fn run_slow_election(options: &RunOptions) -> RunStats {
    let mut world = World::with_three_managers(options.seed);
    let leader = world.leader().expect("a leader");
    world.crash(leader, true, FAULT_PHASE);
    let until = world.now + LEADERLESS_TIMEOUT + LEADERLESS_TIMEOUT;
    world.machines.iter_mut().for_each(|it| it.disk.stalled_until = until);
    world.run_for(Span::from_secs(1));
    for host in [1, 2, 1, 2, 1, 2].map(|offset| (leader + offset) % 3) {
        world.send_user_command(host);
    }
    world.run_for(LEADERLESS_TIMEOUT + Span::from_secs(2));
    assert!(world.leader().is_none(), "invariant_votes_are_durable");
    world.run_for(COMMAND_TIMEOUT);
    assert!(
        world.jitter.pending.is_empty(),
        "liveness_commands_succeed: {:?}",
        world.jitter.pending
    );
    check_failover_after_drop_out(options.seed);
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn with_three_managers(seed: u64) -> Self {
        Self::three_managers_of(Scenario::default(), seed)
    }

    /// A settled cluster of three managers, without clients or random faults.
    pub(super) fn three_managers_of(scenario: Scenario, seed: u64) -> Self {
        let options = RunOptions { seed, faults: Some(BTreeSet::new()) };
        let mut world = Self::new(&options, Scenario { jitter: true, ..scenario });
        world.queue.take_matching(|event| matches!(event, Event::Client(..)));
        (world.faults_enabled, world.net.quality) = (false, LAN);
        world.machines.iter_mut().for_each(|it| it.disk.fsync = Span::from_millis(5));
        world.run_for(Span::from_secs(20));
        let leader = world.machines[world.leader().expect("a leader")].manager().unwrap();
        assert_eq!(leader.raft().members().voters.len(), 3, "liveness_managers_join");
        world
    }

    pub(super) fn run_for(&mut self, span: Span) {
        self.run_until(self.now + span, |_| false);
    }

    /// The host whose manager has committed an entry as the leader.
    pub(super) fn leader(&self) -> Option<usize> {
        self.machines
            .iter()
            .position(|machine| machine.manager().is_some_and(|manager| manager.is_leader()))
    }

    fn start_jitter(&mut self, fault: Fault, phases: Phases) {
        let stalls = (0..self.machines.len()).map(|host| {
            fault.stalls(self.random.generator(Stream::Jitter(host)), self.now, phases)
        });
        let stalls: Vec<_> = stalls.collect();
        self.jitter.election_due_since = self.now;
        trace!(
            self.now,
            "the first stalls are {:?}",
            Vec::from_iter(stalls.iter().map(|it| it[0]))
        );
        (self.jitter.stalls, self.jitter.fault) = (stalls, Some(fault));
    }

    fn run_commands_for(&mut self, span: Span) {
        for step in 0..span.0 / STEP.0 {
            if self.jitter.fault == Some(Fault::StallingDisks) {
                for (host, machine) in self.machines.iter_mut().enumerate() {
                    let until = self.jitter.stalled_until(host, self.now);
                    machine.disk.stalled_until = until.unwrap_or_default();
                }
            }
            if step.is_multiple_of(COMMAND_INTERVAL.0 / STEP.0) {
                let host = self.random.index(Stream::Client(0), 3);
                self.send_user_command(host);
            }
            self.run_for(STEP);
            self.check_leader_after_scans();
        }
    }

    /// Scans may prevent an election while they last, but must not delay it afterwards.
    fn check_leader_after_scans(&mut self) {
        let has_scans = matches!(self.jitter.fault, Some(Fault::Scans | Fault::InboundScans));
        let is_scanning = (0..3).any(|host| self.jitter.stalled_until(host, self.now).is_some());
        if !has_scans || is_scanning || self.leader().is_some() {
            self.jitter.election_due_since = self.now;
        }
        let waited = self.now.since(self.jitter.election_due_since);
        assert!(waited <= FAILOVER_MAX, "liveness_a_leader_returns: {:?}", self.jitter.fault);
    }

    /// Sends a read or a write to a manager.
    fn send_user_command(&mut self, host: usize) {
        let command = if self.random.one_in(Stream::Workload, 2) {
            Command::Read
        } else {
            let payload = self.requests.to_le_bytes().to_vec();
            Command::SetResource { kind: "test".to_owned(), name: "jitter".to_owned(), payload }
        };
        self.send_command(host, command);
    }

    /// Sends a command that must succeed.
    pub(super) fn send_command(&mut self, host: usize, command: Command) {
        self.requests += 1;
        let request = RequestId::new(u128::from(u64::MAX) + self.requests);
        self.jitter.pending.insert(request, self.now);
        let event = MachineEvent::Command(request, Box::new(command), Waiter::Client(0));
        self.schedule_on(host, Span::ZERO, event);
    }

    pub(super) fn finish_user_command(&mut self, request: RequestId, result: &CommandResult) {
        let took = self.now.since(self.jitter.pending.remove(&request).expect("a command"));
        let (fault, error) = (self.jitter.fault, result.as_ref().err());
        let is_ok = error.is_none() && took < COMMAND_TIMEOUT;
        assert!(is_ok, "liveness_commands_succeed: {error:?} after {took:?}, {fault:?}");
    }

    /// When the network releases a message that is due now, if it holds the message back.
    pub(super) fn held_until(&self, event: &Event) -> Option<Time> {
        let fault = self.jitter.fault.filter(|it| *it != Fault::StallingDisks)?;
        let (from, to) = match event {
            Event::Peer(to, _, from, _) => (self.machine_index(*from), *to),
            Event::Stream(number, side) => {
                let [from, to] = self.connections.get(number)?.hosts(*side);
                (Some(from), to)
            }
            Event::Machine(to, _, MachineEvent::Command(_, _, Waiter::Manager(_, (from, _)))) => {
                (Some(*from), *to)
            }
            Event::Machine(to, _, MachineEvent::ForwardEnded(_, Some(_))) => (self.leader(), *to),
            _ => return None,
        };
        let hosts = [Some(to), from.filter(|_| fault == Fault::Scans)];
        hosts.into_iter().filter_map(|host| self.jitter.stalled_until(host?, self.now)).max()
    }
}
