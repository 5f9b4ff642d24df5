//! A cluster that keeps three managers, with a database, its standby and a spare machine. Managers
//! die one after the other, and each dead host comes back with a fresh card as the next spare.

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_logic::command::Command;
use skep_model::cluster::{ClusterSpec, REPLACE_AFTER};
use skep_model::node::Role;
use skep_model::service::Mode;
use skep_model::standby::{Freshness, Goal, Settings, Standby, StandbyCommand};

use super::data_of;
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::swarm::workload::spec;
use crate::swarm::{Scenario, World, volumes};

const MANAGERS: usize = 3;
const FOR_GOOD: Span = Span::from_secs(1_000_000);
const SETTLE_TIME: Span = Span::from_secs(200);

pub(crate) const REQUIRED_EVENTS: &[&str] = &[
    "replaced holders",
    "replaced standbys",
    "replaced holders that wait for the user",
    "waits for a newcomer",
    "elections during a replacement",
    "returns after a replacement",
];

pub(crate) fn run(options: &RunOptions) -> RunStats {
    let base = Scenario { moves: true, standbys: true, ..Scenario::default() };
    let mut world = World::new(options, Scenario { replacement: true, ..base });
    let mut spare = MANAGERS;
    world.crash(spare, true, FOR_GOOD);
    let failover_after = (!options.seed.is_multiple_of(2)).then_some(Span::from_secs(60));
    world.deploy_protected_database(failover_after);
    for round in 0..3 {
        let (holder, standby) = (world.holder(), world.host_of(world.standby().node));
        let third = (0..=MANAGERS).find(|it| ![holder, standby, spare].contains(it)).unwrap();
        let victim = [holder, standby, third][(options.seed as usize + round) % 3];
        world.replace(victim, spare);
        world.replace_machine(victim);
        spare = victim;
    }
    // Without an automatic failover, the holder is never removed, and so has time to return.
    if failover_after.is_none() {
        world.return_after_the_replacement(spare);
    }
    RunStats { span: Span(world.now.0), counts: world.counts }
}

impl World {
    fn standby(&self) -> Standby {
        self.reference.store.standbys().remove(0)
    }

    fn host_of(&self, node: NodeId) -> usize {
        self.machine_index(node).expect("the node has a host")
    }

    fn holder(&self) -> usize {
        self.host_of(self.standby().copied.holder)
    }

    fn writer(&self) -> Option<TaskId> {
        (0..self.machines.len()).find_map(|it| Some(self.writers(it).next()?.0.id))
    }

    fn role_of(&self, node: NodeId) -> Option<Role> {
        self.reference.store.node(node).map(|it| it.spec.role)
    }

    fn await_state(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        self.run_until(self.now + SETTLE_TIME, &is_done);
        assert!(is_done(self), "liveness_replacement: {what}: {}", self.describe());
    }

    fn has_all_voters(&self) -> bool {
        let leader = self.leader().and_then(|it| self.machines[it].manager());
        leader.is_some_and(|it| it.raft().members().voters.len() == MANAGERS)
    }

    fn await_protection(&mut self) {
        self.await_state("three voters and a current standby", |it| {
            it.has_all_voters()
                && it.writer().is_some()
                && it.reference.store.standbys().len() == 1
                && it.standby().copied.freshness == Freshness::Current
        });
        self.pass(Span::from_secs(20));
    }

    fn deploy_protected_database(&mut self, failover_after: Option<Span>) {
        self.await_state("the managers", Self::has_all_voters);
        self.pass(Span::from_secs(10));
        let cluster = self.reference.store.cluster().unwrap();
        let settings = Box::new(ClusterSpec { managers: MANAGERS as u8, ..cluster.spec() });
        let update = Command::UpdateCluster { version: cluster.meta.version, spec: settings };
        self.script.push_back(update);
        self.await_state("the setting", |it| it.reference.store.cluster().unwrap().managers > 0);
        let mut service = spec("db", "run", Mode::Replicated { replicas: 1 }, 0);
        data_of(0).iter().for_each(|data| volumes::add_data(&mut service, data));
        let Ok(command) = self.up(vec![service]) else { panic!("the deploy is refused") };
        command.into_iter().for_each(|command| self.script.push_front(command));
        self.await_state("the database", |it| it.writer().is_some());
        self.pass(Span::from_secs(10));
        let settings = Settings { interval: Span::from_secs(20), failover_after, ..<_>::default() };
        let (name, wanted) = (data_of(0).remove(0), Vec::new());
        let add = StandbyCommand::Add { name, node: None, settings, excluded: None, wanted };
        self.script.push_back(Command::Standby(add));
        self.await_protection();
    }

    /// Kills a manager, and waits until a newcomer has its role. Returns the database's task before that.
    fn kill_and_demote(&mut self, victim: usize, spare: usize) -> Option<TaskId> {
        let (node, is_spare_late) =
            (self.machines[victim].id, self.random.one_in(Stream::Outages, 3));
        if !is_spare_late {
            self.start_machine(spare);
        }
        self.crash(victim, true, FOR_GOOD);
        self.pass(Span(REPLACE_AFTER.0 - Span::from_secs(2).0));
        assert_eq!(self.role_of(node), Some(Role::Manager), "invariant_no_early_replacement");
        if is_spare_late {
            self.pass(Span::from_secs(30));
            assert_eq!(self.role_of(node), Some(Role::Manager), "invariant_no_newcomer_no_change");
            self.count("waits for a newcomer");
            self.start_machine(spare);
        }
        let writer = self.writer();
        self.await_state("the demotion", |it| it.role_of(node) != Some(Role::Manager));
        self.pass(Span::from_millis(300));
        let is_kept = writer.is_none_or(|writer| {
            self.reference.store.task(writer).is_some_and(|task| task.should_run())
        });
        assert!(is_kept, "invariant_a_replacement_restarts_no_database");
        writer
    }

    fn replace(&mut self, victim: usize, spare: usize) {
        let (record, node) = (self.standby(), self.machines[victim].id);
        let writer = self.kill_and_demote(victim, spare);
        if self.random.one_in(Stream::Outages, 3) {
            let delay = self.random.delay(Stream::Outages, 2_000);
            self.pass(delay);
            let downtime = self.random.delay(Stream::Outages, 3_000);
            self.leader().into_iter().for_each(|leader| self.crash(leader, false, downtime));
            self.count("elections during a replacement");
        }
        if record.copied.holder == node && record.settings.failover_after.is_none() {
            self.pass(Span::from_secs(60));
            self.count("replaced holders that wait for the user");
            let promote = StandbyCommand::Begin { id: record.id, goal: Goal::Promotion };
            self.script.push_back(Command::Standby(promote));
        }
        self.await_state("the removal", |it| it.role_of(node).is_none());
        self.await_protection();
        assert!(
            writer.is_none_or(|writer| self.writer() == Some(writer)),
            "invariant_a_replacement_restarts_no_database"
        );
        assert_eq!(self.standby().settings, record.settings, "invariant_a_twin_has_the_settings");
        if record.copied.holder == node {
            self.count("replaced holders");
        } else if record.node == node {
            self.count("replaced standbys");
        }
    }

    fn return_after_the_replacement(&mut self, spare: usize) {
        let (holder, node) = (self.holder(), self.standby().copied.holder);
        self.kill_and_demote(holder, spare);
        let delay = self.random.delay(Stream::Outages, 10_000);
        self.pass(delay);
        self.start_machine(holder);
        self.await_protection();
        assert_eq!(self.holder(), holder, "invariant_a_returning_holder_keeps_its_data");
        let stored = self.reference.store.node(node).map(|it| (it.spec.role, it.successor));
        assert_eq!(stored, Some((Role::Worker, None)), "invariant_a_returning_node_is_a_worker");
        self.count("returns after a replacement");
    }

    /// Checks the state after this manager has applied new entries.
    pub(in crate::swarm) fn check_replacement(&mut self, machine: usize) {
        let store = &self.reference.store;
        if !self.scenario.replacement || store.cluster().is_none_or(|it| it.managers == 0) {
            return;
        }
        let voters = self.machines[machine].manager().map(|it| it.raft().members().voters.len());
        assert!(voters <= Some(MANAGERS), "invariant_voters_never_exceed_the_count: {voters:?}");
        let before =
            std::mem::replace(&mut self.standbys.nodes, store.nodes().map(|it| it.id).collect());
        for removed in before.into_iter().filter(|it| store.node(*it).is_none()) {
            let is_claimed = store.volumes().any(|(_, record)| record.is_claimed_on(removed));
            assert!(!is_claimed, "invariant_no_removal_of_a_claim: {removed}");
            let is_copy = |it: &Standby| {
                store.node(it.node).is_some() && it.copied.freshness != Freshness::Incomplete
            };
            assert!(store.standbys().iter().any(is_copy), "invariant_no_removal_of_the_only_copy");
        }
    }
}
