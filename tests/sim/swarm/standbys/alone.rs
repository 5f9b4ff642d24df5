//! Two managers, of which one boots while the other is missing. The holder may then start its
//! writers after the standby's delay, unless its log has a promotion. Only a takeover of which it
//! cannot know may leave two nodes writing, and then only until they meet.

use skep_base::time::Span;
use skep_logic::command::Command;
use skep_model::data_name::DataName;
use skep_model::service::Mode;
use skep_model::standby::{Goal, Settings, Standby, StandbyCommand};

use super::data_of;
use crate::net::Partition;
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::swarm::workload::spec;
use crate::swarm::{Event, Scenario, World, volumes};

const DELAY: Span = Span::from_secs(30);

/// A task that waits for its data tries again within this time.
const START_TIME: Span = Span::from_secs(12);
const SETTLE_TIME: Span = Span::from_secs(200);

pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "starts without the other manager",
    "waits without a delay",
    "boots with a promotion in the log",
    "returns after a takeover",
    "isolated returns after a takeover",
];

pub(crate) fn run(options: &RunOptions) -> RunStats {
    let mut world = two_managers_with_a_writer(options);
    for delay in [None, Some(DELAY)] {
        world.set_start_alone_after(delay);
        world.boot_holder_alone(delay);
    }
    (0..6).for_each(|_| world.cut_power_in_a_promotion());
    world.return_after_a_takeover(options.seed.is_multiple_of(2));
    RunStats { span: Span(world.now.0), counts: world.counts }
}

pub(super) fn two_managers_with_a_writer(options: &RunOptions) -> World {
    let base = Scenario { moves: true, standbys: true, quorum_loss: true, ..Scenario::default() };
    let mut world = World::new(options, Scenario { two_managers: true, ..base });
    world.wait_until("the second manager", |it| {
        it.machines
            .iter()
            .all(|it| it.manager().is_some_and(|it| it.raft().members().voters.len() == 2))
    });
    let mut service = spec("db", "run", Mode::Replicated { replicas: 1 }, 0);
    data_of(0).iter().for_each(|data| volumes::add_data(&mut service, data));
    let Ok(command) = world.up(vec![service]) else { panic!("the deploy is refused") };
    world.script.extend(command);
    world.settle_writer();
    world
}

impl World {
    pub(in crate::swarm) fn use_unconfirmed(&mut self, machine: usize, data: Vec<DataName>) {
        self.machines[machine].runtime.volumes.permitted.extend(data);
    }

    fn wait_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        self.run_until(self.now + SETTLE_TIME, &is_done);
        assert!(is_done(self), "liveness_two_managers: {what}: {}", self.describe());
    }

    pub(super) fn pass(&mut self, span: Span) {
        self.run_until(self.now + span, |_| false);
    }

    fn writes(&self, machine: usize) -> bool {
        self.writers(machine).next().is_some()
    }

    fn settle_writer(&mut self) {
        self.pass(Span::from_secs(10));
        self.wait_until("one writer", |it| {
            it.machines.iter().all(|it| it.has_session())
                && it.writes(0) != it.writes(1)
                && it.standbys_are_current()
        });
        self.pass(Span::from_secs(5));
    }

    /// The standby, with the machines of its holder and of its copy.
    pub(super) fn roles(&self) -> (Standby, usize, usize) {
        let record = self.reference.store.standbys().remove(0);
        let holder = self.machine_index(record.copied.holder).expect("the holder exists");
        (record, holder, 1 - holder)
    }

    fn set_start_alone_after(&mut self, start_alone_after: Option<Span>) {
        self.set_standby(Settings {
            interval: Span::from_secs(2),
            start_alone_after,
            ..<_>::default()
        });
    }

    pub(super) fn set_standby(&mut self, settings: Settings) {
        let (name, wanted) = (data_of(0).remove(0), Vec::new());
        let add = StandbyCommand::Add { name, node: None, settings, excluded: None, wanted };
        self.script.push_back(Command::Standby(add));
        self.settle_writer();
        assert_eq!(self.roles().0.settings, settings, "liveness_the_standby_is_added");
    }

    /// The other manager does not boot after a power cut, and the switch boots late.
    fn boot_holder_alone(&mut self, delay: Option<Span>) {
        let (_, holder, other) = self.roles();
        let without_link = self.random.delay(Stream::Outages, 60_000);
        self.crash(holder, true, Span(1));
        self.crash(other, true, without_link + DELAY + DELAY + DELAY);
        self.links_down = true;
        self.pass(without_link);
        self.links_down = false;
        self.pass(Span(DELAY.0 - Span::from_secs(2).0));
        assert!(!self.writes(holder), "invariant_a_holder_waits_with_its_link_up");
        self.pass(START_TIME + Span::from_secs(2));
        assert_eq!(self.writes(holder), delay.is_some(), "liveness_a_holder_starts_alone");
        self.count(if delay.is_some() {
            "starts without the other manager"
        } else {
            "waits without a delay"
        });
        self.pass(DELAY + DELAY);
        self.settle_writer();
    }

    /// Each node then boots alone in turn. [`super::invariants`] checks whatever they start.
    fn cut_power_in_a_promotion(&mut self) {
        let (record, holder, other) = self.roles();
        let goal =
            if self.random.one_in(Stream::Outages, 2) { Goal::Promotion } else { Goal::Switchover };
        self.script.push_back(Command::Standby(StandbyCommand::Begin { id: record.id, goal }));
        let end = self.now + Span::from_secs(5);
        while self.roles().0.step == record.step && self.now < end {
            self.pass(Span::from_millis(1));
        }
        let span = self.random.delay(Stream::Outages, 1_000);
        self.pass(span);
        if self.roles().0.phase.blocks_tasks() {
            self.count("boots with a promotion in the log");
        }
        let alone = DELAY + START_TIME;
        self.crash(holder, true, Span(1));
        self.crash(other, true, alone + Span(1));
        self.pass(alone);
        self.crash(holder, true, alone);
        self.pass(alone);
        self.settle_writer();
    }

    fn return_after_a_takeover(&mut self, is_isolated: bool) {
        let (record, holder, other) = self.roles();
        let downtime = SETTLE_TIME + SETTLE_TIME;
        let boot_at = self.now + downtime;
        self.crash(holder, true, downtime);
        let wait = self.random.delay(Stream::QuorumLoss, 20_000);
        self.force_after_loss(other, wait);
        self.wait_until("the new leader", |it| it.leader() == Some(other) && it.has_recovered());
        let promote = StandbyCommand::Begin { id: record.id, goal: Goal::Promotion };
        self.script.push_back(Command::Standby(promote));
        self.wait_until("the writer on the survivor", |it| it.writes(other));
        if is_isolated {
            self.last_partition_id += 1;
            self.net.add_partition(self.last_partition_id, Partition::Halves { side: 1 << holder });
        }
        self.run_until(boot_at + Span::from_secs(1), |_| false);
        if is_isolated {
            self.accept_second_writer(holder, 0);
            self.pass(DELAY + START_TIME);
            assert!(self.writes(holder), "liveness_a_holder_starts_alone");
            self.schedule(Span(1), Event::Heal(self.last_partition_id));
        }
        self.count(if is_isolated {
            "isolated returns after a takeover"
        } else {
            "returns after a takeover"
        });
        self.pass(DELAY + START_TIME);
        self.settle_writer();
        assert!(self.writes(other), "invariant_the_node_that_took_over_wins");
    }
}
