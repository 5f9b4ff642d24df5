//! Checks for needless harm: a settled cluster goes through short outages, one at a time, and must
//! come out of each with the tasks that it had before.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::time::{Span, Time};
use skep_logic::command::Command;
use skep_model::service::Mode;

use super::{Event, Scenario, World, workload};
use crate::net::Partition;
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

const SERVICES: usize = 5;
const OUTAGES: u64 = 3;

/// Time for the cluster to settle, before the first outage and after each.
const SETTLE_TIME: Span = Span::from_secs(25);

/// The ports of a switch come up within this time of each other.
const PORT_DELAY_MAX: Span = Span::from_secs(10);

/// The counters that a run of many seeds must raise.
pub(crate) const REQUIRED_EVENTS: &[&str] =
    &["drop-outs", "daemon crashes", "switch reboots", "power cuts", "replacements undone"];

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = World::new(options, Scenario { outages: true, ..Scenario::default() });
    world.settle();
    for round in 0..OUTAGES {
        let before = world.running.start_times();
        assert!(before.len() >= SERVICES, "liveness_every_slot_runs: {}", world.describe());
        let known = world.stored_tasks();
        let outage = OUTAGE_KINDS[((options.seed + round) % 4) as usize];
        let span = outage.inject(&mut world);
        trace!(world.now, "{outage:?} for {span:?}");
        world.healed_at = world.now + span + PORT_DELAY_MAX;
        world.run_until(world.now + span, |_| false);
        let has_new_tasks = !world.stored_tasks().is_subset(&known);
        world.links_down = false;
        world.settle();
        world.invariant_an_outage_does_no_needless_harm(outage, &before);
        match outage {
            Outage::SwitchReboot | Outage::PowerCut => assert!(
                !has_new_tasks && world.stored_tasks() == known,
                "invariant_late_nodes_keep_their_tasks: {outage:?}: {}",
                world.describe()
            ),
            _ if has_new_tasks => world.count("replacements undone"),
            _ => {}
        }
    }
    RunStats { span: Span(world.now.0), counts: world.counts }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outage {
    /// One host's frames are lost.
    DropOut,
    /// One daemon is dead, but its containers run.
    DaemonCrash,
    /// Every host loses its carrier, for longer than the leader would wait for a late node.
    SwitchReboot,
    /// All hosts lose power, and boot at different speeds.
    PowerCut,
}

const OUTAGE_KINDS: [Outage; 4] =
    [Outage::DropOut, Outage::SwitchReboot, Outage::DaemonCrash, Outage::PowerCut];

impl Outage {
    /// Starts the outage, and returns how long to run until its cause has gone.
    fn inject(self, world: &mut World) -> Span {
        let hosts = world.machines.len();
        let host = world.random.index(Stream::Outages, hosts);
        let span = Span::from_secs(2) + world.random.delay(Stream::Outages, 90_000);
        match self {
            Self::DropOut => {
                world.count("drop-outs");
                world.cut_off(host, span);
                span
            }
            Self::DaemonCrash => {
                world.count("daemon crashes");
                world.crash(host, false, span);
                span
            }
            Self::SwitchReboot => {
                world.count("switch reboots");
                let span = Span::from_secs(10) + span + span;
                world.links_down = true;
                for host in 0..hosts {
                    let delay = world.random.delay(Stream::Outages, PORT_DELAY_MAX.0 / 1_000);
                    world.cut_off(host, span + delay);
                }
                span
            }
            Self::PowerCut => {
                world.count("power cuts");
                for host in 0..hosts {
                    let boot_time = world.random.delay(Stream::Outages, 90_000);
                    world.crash(host, true, boot_time);
                }
                Span::from_secs(90)
            }
        }
    }
}

impl World {
    /// Creates the next missing service. Most have no health check, as in most Compose files.
    pub(super) fn outage_command(&self) -> Option<Command> {
        let (store, hosts) = (&self.reference.store, self.machines.len());
        let number = store.services().count();
        if number == SERVICES || store.nodes().count() < hosts {
            return None;
        }
        let (image, mode) = match number {
            0 => ("run", Mode::Global),
            1 => ("well", Mode::Replicated { replicas: 2 }),
            2 => ("run", Mode::Replicated { replicas: 4 }),
            _ => ("run", Mode::Replicated { replicas: 1 }),
        };
        let spec = workload::spec(&format!("s{number}"), image, mode, 8_000 + number as u16);
        Some(Command::CreateService { spec: Box::new(spec.validate().unwrap()) })
    }

    pub(super) fn cut_off(&mut self, host: usize, span: Span) {
        self.last_partition_id += 1;
        self.net.add_partition(self.last_partition_id, Partition::Halves { side: 1 << host });
        self.schedule(span, Event::Heal(self.last_partition_id));
    }

    fn settle(&mut self) {
        self.run_until(self.now + SETTLE_TIME, |_| false);
        self.run_until(self.now + SETTLE_TIME, Self::is_converged);
        assert!(self.is_converged(), "liveness_every_slot_runs: {}", self.describe());
    }

    fn stored_tasks(&self) -> BTreeSet<TaskId> {
        self.reference.store.tasks().map(|task| task.id).collect()
    }

    /// The same tasks run on the same hosts, and only a power cut has restarted their containers.
    fn invariant_an_outage_does_no_needless_harm(
        &self,
        outage: Outage,
        before: &BTreeMap<(TaskId, usize), Time>,
    ) {
        let after = self.running.start_times();
        assert!(
            if outage == Outage::PowerCut {
                after.keys().eq(before.keys())
            } else {
                after == *before
            },
            "invariant_an_outage_does_no_needless_harm: {outage:?}: {before:?} became {after:?}"
        );
    }
}
