//! Rollouts of a shop whose database has a standby. The leaders run the production protocol.
//!
//! This file adds the scenario's faults and hooks. [`user`] sends the revisions, [`clients`] write
//! to the database wherever the gates let them, and [`invariants`] checks the results.

mod clients;
mod invariants;
mod user;

use std::collections::{BTreeMap, BTreeSet};

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_logic::worker::io as wio;
use skep_model::deployment::Hook;
use skep_model::rollout::Rollout;
use skep_model::service::ServiceSpec;

use super::{Event, MachineEvent, Scenario, World};
use crate::net::Partition;
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

/// The scenario fails if no seed has one of these.
pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "acknowledged sales",
    "sales kept out by a gate",
    "migrations",
    "completed rollouts",
    "rollouts that rolled back",
    "halted rollouts",
    "automatic restores",
    "rollbacks after the project opened",
    "closures that outlasted their leader",
    "power cuts of a closed project",
    "hooks",
];

/// The name that [`World::up`] gives a project.
const PROJECT: &str = "stack";

/// Each client tries one write in this time.
pub(super) const TICK: Span = Span::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct Rollouts {
    /// The services of each revision that the user has sent. The first deploy is revision 0.
    revisions: BTreeMap<u64, Vec<ServiceSpec>>,
    /// The serial numbers of the writes that have succeeded for a client.
    acknowledged: BTreeSet<u64>,
    /// The user has asked for a restore, and so accepts the loss of the writes so far.
    is_restore_manual: bool,
    /// The last committed state, and the term in which its closure began.
    last: Rollout,
    closure_term: u64,
    /// The IDs of all committed closures.
    closures: BTreeSet<u64>,
    /// The hooks that each daemon has run, by host, incarnation, task and program.
    hooks: BTreeSet<(usize, u64, TaskId, String)>,
}

pub(crate) fn run(options: &RunOptions) -> RunStats {
    let base = Scenario { moves: true, standbys: true, ..Scenario::default() };
    super::run_with(options, Scenario { rollouts: true, ..base })
}

impl World {
    fn rollout(&self) -> Option<&Rollout> {
        self.reference.store.rollout(PROJECT).map(|stored| &*stored.state)
    }

    /// The planned faults seldom hit a short step, so some steps are followed by a fault of their own.
    fn schedule_rollout_fault(&mut self) {
        if self.faults_enabled && self.random.one_in(Stream::RolloutFaults, 25) {
            let delay = self.random.delay(Stream::RolloutFaults, 300);
            self.schedule(delay, Event::RolloutFault);
        }
    }

    pub(super) fn disturb_rollout(&mut self) {
        if !self.faults_enabled {
            return;
        }
        let any = self.random.index(Stream::RolloutFaults, self.machines.len());
        let preferred = match self.random.below(Stream::RolloutFaults, 3) {
            0 => self.leader(),
            1 => self.database().map(|(machine, _)| machine),
            _ => None,
        };
        let machine = preferred.unwrap_or(any);
        let span = self.random.delay(Stream::RolloutFaults, 8_000);
        match self.random.below(Stream::RolloutFaults, 4) {
            0 => {
                trace!(self.now, "{machine} is partitioned for {span:?}");
                self.last_partition_id += 1;
                let partition = Partition::Halves { side: 1 << machine };
                self.net.add_partition(self.last_partition_id, partition);
                self.schedule(span, Event::Heal(self.last_partition_id));
            }
            1 => {
                if self.rollout().is_some_and(|it| it.closure.is_some()) {
                    self.count("power cuts of a closed project");
                }
                for machine in 0..self.machines.len() {
                    let downtime = self.random.delay(Stream::RolloutFaults, 5_000);
                    self.crash(machine, true, downtime);
                }
            }
            kind => self.crash(machine, kind == 2, span),
        }
    }

    /// Only a restart of its daemon may repeat a hook. A change of the leader may not.
    pub(super) fn run_hooks(&mut self, machine: usize, task: TaskId, hooks: &[Hook]) {
        let run = (machine, self.machines[machine].incarnation, task, hooks[0].cmd[0].clone());
        assert!(self.rollouts.hooks.insert(run), "invariant_a_hook_runs_once: {task} {hooks:?}");
        self.count("hooks");
        let fails = self.faults_enabled && self.random.one_in(Stream::Runtime(machine), 30);
        let result = if fails { Err("injected".into()) } else { Ok(()) };
        let duration = self.random.delay(Stream::Runtime(machine), 1_000);
        let input = Box::new(wio::Input::HooksFinished { task, result });
        self.schedule_on(machine, duration, MachineEvent::Worker(input));
    }
}
