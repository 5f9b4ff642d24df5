//! Tests of services beside a board that is late or short of memory.

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::NodeId;
use skep_base::time::Time;
use skep_model::label;
use skep_model::load::NodeLoad;
use skep_model::node::{Availability, NodeState};
use skep_model::task::TaskState;

use super::volume_moves::Swarm;
use crate::manager::io::Input;

const PI1: NodeId = NodeId::new(1);

fn web_on_pi1() -> Swarm {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.create("web", &[], |spec| label::STACK.set(&mut spec.labels, "app"));
    swarm.assert_runs_on(&["web"], "pi1");
    swarm
}

#[test]
fn a_failed_task_moves_only_if_its_node_lacks_memory() {
    for (available_mib, expected) in [(400, "pi1"), (20, "pi2")] {
        let mut swarm = web_on_pi1();
        let load = NodeLoad { total_mib: 512, available_mib, ..NodeLoad::default() };
        swarm.0.step(Input::Loads([(PI1, load)].into()));
        let task = swarm.0.task("web.1").id;
        swarm.report(PI1, task, TaskState::Failed, vec![task]);
        swarm.0.advance(6);
        swarm.assert_runs_on(&["web"], expected);
    }
}

#[test]
fn a_restart_does_not_wait_for_a_late_node() {
    let mut swarm = web_on_pi1();
    swarm.0.step(Input::NodeLate { node: PI1, until: Time(u64::MAX / 2) });
    swarm.set_state(1, NodeState::Down);
    assert_eq!(swarm.0.tasks("web").len(), 1);
    swarm.0.update_service("web", |spec| spec.task.force_update += 1);
    swarm.assert_runs_on(&["web"], "pi2");
    assert_eq!(swarm.0.task("web.1").status.state, TaskState::Running);
}

/// Fails the task of `web` and waits 20 s. Returns whether its successor may run by then.
fn fail_web(swarm: &mut Swarm) -> bool {
    let task = swarm.0.task("web.1");
    swarm.report(task.node.unwrap(), task.id, TaskState::Failed, vec![task.id]);
    swarm.0.advance(20);
    swarm.0.task("web.1").desired == TaskState::Running
}

#[test]
fn a_backoff_ends_with_a_long_outage() {
    fn drop_out(swarm: &mut Swarm, seconds: u64) {
        swarm.0.step(Input::Health { node: NodeId::new(3), state: NodeState::Unknown });
        swarm.0.advance(seconds);
        swarm.describe(3, Vec::new(), &[]);
    }
    fn start_database(swarm: &mut Swarm, seconds: u64) {
        swarm.set_availability(3, Availability::Pause);
        swarm.create("db", &[], |it| {
            it.task.placement.constraints = vec!["node.hostname==pi3".into()]
        });
        swarm.0.advance(seconds);
        swarm.set_availability(3, Availability::Active);
        swarm.report(NodeId::new(3), swarm.0.task("db.1").id, TaskState::Running, Vec::new());
    }
    for (case, outage) in [drop_out, start_database].into_iter().enumerate() {
        for (seconds, ends) in [(2, false), (10, true)] {
            let mut swarm = web_on_pi1();
            assert!((0..10).any(|_| !fail_web(&mut swarm)), "the delay reaches 40 s");
            outage(&mut swarm, seconds);
            let runs = swarm.0.task("web.1").desired == TaskState::Running;
            assert_eq!(runs, ends, "case {case}, {seconds} s");
            assert!(!ends || fail_web(&mut swarm), "the next delay is short too");
        }
    }
}

#[test]
fn a_drained_node_that_is_late_is_reported_as_down() {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &["data"]);
    swarm.create("db", &["data"], |_| {});
    swarm.0.step(Input::NodeLate { node: PI1, until: Time(u64::MAX / 2) });
    swarm.set_state(1, NodeState::Down);
    swarm.set_availability(1, Availability::Drain);
    assert_eq!(
        swarm.0.task("db.1").status.err.to_string(),
        "volume \"data\" is on pi1, which is down"
    );
}
