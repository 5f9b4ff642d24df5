//! The restart policy of a Compose service without `restart`, on a manager with three workers.

use skep_model::node::{Availability, NodeState};
use skep_model::service::{RestartCondition, RestartPolicy};
use skep_model::task::{Task, TaskState, TaskStatus};

use super::volume_moves::Swarm;
use crate::manager::io::Input;
use crate::task_status::status;
use crate::worker_protocol::Report;

impl Swarm {
    /// Returns the cluster and the running task of the service `script`.
    fn with_script(volumes: &[&str]) -> (Self, Task) {
        let mut swarm = Self::at_level(RestartPolicy::ON_INTERRUPTION_LEVEL, volumes);
        swarm.create("script", volumes, |spec| {
            skep_model::fixture::mark_compose_service(spec, "app", "script", false);
            spec.task.container.labels = spec.labels.clone();
            spec.task.restart.condition = RestartCondition::None;
            spec.task.restart.on_interruption = true;
        });
        let task = swarm.active_scripts().remove(0);
        (swarm, task)
    }

    fn active_scripts(&self) -> Vec<Task> {
        self.0.tasks("script").into_iter().filter(Task::is_active).collect()
    }

    fn end_task(&mut self, task: &Task, state: TaskState, is_final_exit: bool) {
        let status = TaskStatus { is_final_exit, ..status(state, self.0.wall().wall, "") };
        let (statuses, cleaned) = (vec![(task.id, status)], vec![task.id]);
        let report = Report { statuses, cleaned, ..Report::default() };
        self.0.step(Input::Report { node: task.node.unwrap(), report });
        self.0.advance(1);
    }

    fn replacement_of(&self, task: &Task) -> Task {
        self.active_scripts().into_iter().find(|it| it.id != task.id).unwrap()
    }
}

fn node_of(task: &Task) -> u128 {
    task.node.unwrap().0.0
}

#[test]
fn only_a_final_exit_gets_no_successor() {
    use TaskState::{Complete, Failed, Rejected, Shutdown};
    for (state, is_final) in
        [(Complete, true), (Failed, true), (Failed, false), (Rejected, false), (Shutdown, false)]
    {
        let (mut swarm, task) = Swarm::with_script(&[]);
        swarm.end_task(&task, state, is_final);
        assert_eq!(swarm.active_scripts().is_empty(), is_final, "{state}");
    }
}

#[test]
fn a_drain_or_a_lost_node_replaces_only_a_running_task() {
    let events: [fn(&mut Swarm, u128); 2] = [
        |swarm, node| swarm.set_availability(node, Availability::Drain),
        |swarm, node| swarm.set_state(node, NodeState::Down),
    ];
    for event in events {
        for has_exited in [false, true] {
            let (mut swarm, task) = Swarm::with_script(&[]);
            if has_exited {
                swarm.end_task(&task, TaskState::Failed, true);
            }
            event(&mut swarm, node_of(&task));
            assert_eq!(swarm.active_scripts().iter().any(|it| it.node != task.node), !has_exited);
        }
    }
}

#[test]
fn an_exit_during_a_partition_removes_the_replacement_that_waits_for_the_data() {
    let (mut swarm, task) = Swarm::with_script(&["data"]);
    swarm.set_state(node_of(&task), NodeState::Down);
    assert!(!swarm.replacement_of(&task).is_assigned());
    swarm.end_task(&task, TaskState::Failed, true);
    swarm.set_state(node_of(&task), NodeState::Ready);
    assert_eq!(swarm.active_scripts(), []);
}

#[test]
fn a_replacement_that_exits_at_once_ends_the_slot() {
    let (mut swarm, task) = Swarm::with_script(&[]);
    swarm.set_state(node_of(&task), NodeState::Down);
    swarm.end_task(&swarm.replacement_of(&task), TaskState::Complete, true);
    swarm.0.advance(600);
    assert_eq!(swarm.active_scripts(), []);
}
