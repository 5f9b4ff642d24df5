//! Three managers on cloud VMs behind 1:1 NAT. The hypervisor pauses one VM at a time while jobs
//! run, which must repeat and end none of them. Then each leader in turn loses power.

use skep_base::time::Span;
use skep_logic::command::Command;
use skep_model::node::Node;
use skep_model::service::{Mode, OnDisconnect, RestartCondition, Schedule, ServiceSpec};
use skep_model::task::TaskState;

use super::machine::PRIVATE_SUBNET;
use super::{Scenario, World, workload};
use crate::random::Stream;
use crate::runner::{RunOptions, RunStats};
use crate::trace::trace;

/// The counters that a run of many seeds must raise.
pub(crate) const REQUIRED_EVENTS: &[&str] = &["paused leaders", "paused followers"];

/// Each job has one task for each VM. The tasks outlast all pauses.
const TASKS: u64 = 3;
const IMAGE: &str = "exit-0-110000";

const PAUSES: u64 = 4;
const PAUSE_MIN: Span = Span::from_secs(1);
const PAUSE_MAX: Span = Span::from_secs(8);
const PAUSE_INTERVAL: Span = Span::from_secs(25);

const LEADER_LOSSES: u64 = 3;
const DOWNTIME: Span = Span::from_secs(15);

/// Runs one seed.
pub(crate) fn run(options: &RunOptions) -> RunStats {
    let scenario = Scenario { cloud: true, ..Scenario::default() };
    let mut world = World::three_managers_of(scenario, options.seed);
    world.start_jobs();
    for _ in 0..PAUSES {
        world.pause_a_machine();
        world.run_for(PAUSE_INTERVAL);
    }
    world.run_for(PAUSE_INTERVAL);
    world.invariant_a_pause_repeats_and_ends_no_job();
    for _ in 0..LEADER_LOSSES {
        world.crash(world.leader().expect("a leader"), true, DOWNTIME);
        world.run_for(Span::from_secs(10));
        assert!(world.leader().is_some(), "liveness_a_leader_follows_behind_nat");
        world.run_for(DOWNTIME);
    }
    RunStats { span: Span(world.now.0), counts: world.counts }
}

/// Holds in every scenario.
pub(super) fn invariant_a_node_keeps_its_public_address(node: &Node) {
    let is_private = node.address.parse().is_ok_and(|ip| PRIVATE_SUBNET.contains(ip));
    assert!(!is_private, "invariant_a_node_keeps_its_public_address: {}", node.id);
}

fn job(name: &str) -> ServiceSpec {
    let mode = Mode::ReplicatedJob { max_concurrent: TASKS, total: TASKS };
    let mut spec = workload::spec(name, IMAGE, mode, 0);
    spec.task.restart.condition = RestartCondition::OnFailure;
    spec
}

impl World {
    /// Starts a plain job, and a run of a scheduled one.
    fn start_jobs(&mut self) {
        let mut scheduled = job("scheduled");
        let (expression, zone, zone_rule) = ("@yearly".to_owned(), String::new(), String::new());
        scheduled.schedule = Some(Box::new(Schedule { expression, zone, zone_rule }));
        scheduled.task.on_disconnect = OnDisconnect::Stop;
        scheduled.task.restart.condition = RestartCondition::None;
        for spec in [job("plain"), scheduled] {
            let spec = Box::new(spec.validate().unwrap());
            self.send_command(0, Command::CreateService { spec });
        }
        self.run_for(Span::from_secs(1));
        let mut services = self.reference.store.services();
        let scheduled = services.find(|it| it.spec.schedule.is_some()).expect("the job");
        let force = workload::update(scheduled, |spec| spec.task.force_update += 1);
        drop(services);
        self.send_command(0, force);
        // The first pause may come before the tasks are reported as running.
        let delay = self.random.delay(Stream::Outages, 2_000);
        self.run_for(Span::from_millis(200) + delay);
    }

    fn pause_a_machine(&mut self) {
        let host = self.random.index(Stream::Outages, self.machines.len());
        let span = PAUSE_MIN + Span(self.random.below(Stream::Outages, PAUSE_MAX.0 - PAUSE_MIN.0));
        trace!(self.now, "{host} is paused for {span:?}");
        self.count(if self.leader() == Some(host) { "paused leaders" } else { "paused followers" });
        self.cut_off(host, span);
        let machine = &mut self.machines[host];
        machine.frozen_until = self.now + span;
        machine.paused_until = self.now + span;
        machine.update_deadline(self.now);
    }

    fn invariant_a_pause_repeats_and_ends_no_job(&self) {
        let starts: u32 = self.machines.iter().map(|it| it.runtime.last_pid).sum();
        let tasks = self.reference.store.tasks();
        let complete = tasks.filter(|it| it.status.state == TaskState::Complete).count();
        assert!(
            u64::from(starts) == 2 * TASKS && complete as u64 == 2 * TASKS,
            "invariant_a_pause_repeats_and_ends_no_job: {starts} starts, {complete} complete: {}",
            self.describe()
        );
    }
}
