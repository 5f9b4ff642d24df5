//! Tests of a stack's service on a board that is late or short of memory.

use super::volume_moves::Swarm;
use crate::base::id::NodeId;
use crate::base::time::Time;
use crate::logic::manager::io::Input;
use crate::model::cluster::FEATURE_LEVEL;
use crate::model::load::NodeLoad;
use crate::model::local_data::LABEL_NAMESPACE;
use crate::model::node::NodeState;
use crate::model::task::TaskState;

const PI1: NodeId = NodeId::new(1);

fn web_on_pi1() -> Swarm {
    let mut swarm = Swarm::at_level(FEATURE_LEVEL, &[]);
    swarm.create("web", &[], |spec| _ = spec.labels.insert(LABEL_NAMESPACE.into(), "app".into()));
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
