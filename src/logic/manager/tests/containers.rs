//! Containers that outlive their tasks, on a manager with three workers.

use skep_base::id::TaskId;
use skep_model::container::{ContainerStanding, ReplicaCommand};
use skep_model::node::Availability;
use skep_model::service::{FailureAction, Mode, PublishMode, RestartCondition, UpdateOrder};
use skep_model::task::{Task, TaskState, TaskStatus};

use super::volume_moves::Swarm;
use crate::command::Command;
use crate::fixture;
use crate::manager::io::Input;
use crate::task_status::status;
use crate::worker_protocol::Report;

impl Swarm {
    fn with_project(mode: Mode, condition: RestartCondition) -> Self {
        let mut swarm = Self::new(&[]);
        swarm.create("web", &[], |spec| {
            skep_model::fixture::mark_compose_service(spec, "app", "web", false);
            spec.task.container.labels = spec.labels.clone();
            (spec.mode, spec.task.restart.condition) = (mode, condition);
        });
        swarm
    }

    fn report_task(&mut self, task: &Task, state: TaskState) {
        let exit_code = (state.is_terminal() && task.has_running_container()).then_some(1);
        let status = TaskStatus { exit_code, ..status(state, self.0.wall().wall, "") };
        let cleaned = Vec::from_iter(state.is_terminal().then_some(task.id));
        let report = Report { statuses: vec![(task.id, status)], cleaned, ..Report::default() };
        self.0.step(Input::Report { node: task.node.unwrap(), report });
    }

    /// Acts as the workers, which prepare no task whose container runs. Returns the running tasks.
    fn settle_containers(&mut self) -> Vec<Task> {
        let running = |it: &Self| {
            Vec::from_iter(it.0.tasks("web").into_iter().filter(Task::has_running_container))
        };
        for _ in 0..6 {
            for task in self.0.tasks("web").iter().filter(|it| !it.status.state.is_terminal()) {
                let has_layer =
                    |it: &Task| it.id != task.id && it.container_id() == task.container_id();
                if task.is_assigned() && !running(self).iter().any(has_layer) {
                    self.report_task(task, task.desired.min(TaskState::Shutdown));
                }
            }
            self.0.advance(6);
        }
        running(self)
    }
}

const ONE: Mode = Mode::Replicated { replicas: 1 };

#[test]
fn a_container_lasts_until_its_definition_or_node_changes() {
    type Change = fn(&mut Swarm, &Task);
    let changes: [(&str, Change, bool); 6] = [
        ("crash", |it, task| it.report_task(task, TaskState::Failed), true),
        (
            "restart",
            |swarm, _| swarm.0.update_service("web", |spec| spec.task.force_update += 1),
            true,
        ),
        (
            "stop and start",
            |swarm, _| {
                [true, false]
                    .into_iter()
                    .for_each(|to| swarm.0.update_service("web", |spec| spec.stopped = to))
            },
            true,
        ),
        ("update", |it, _| it.0.run("update web image=new"), false),
        (
            "recreate",
            |swarm, _| {
                swarm.0.update_service("web", |spec| spec.task.container.options.recreations += 1)
            },
            false,
        ),
        (
            "drain",
            |it, task| it.set_availability(task.node.unwrap().0.0, Availability::Drain),
            false,
        ),
    ];
    for (name, change, lasts) in changes {
        let mut swarm = Swarm::with_project(ONE, RestartCondition::Any);
        let old = swarm.settle_containers().remove(0);
        change(&mut swarm, &old);
        let new = swarm.settle_containers().remove(0);
        assert_ne!(new.id, old.id, "{name}");
        assert_eq!(new.container_id() == old.id, lasts, "{name}");
        let standing = swarm.0.manager.store().task(old.id).unwrap().standing;
        assert_eq!(standing == ContainerStanding::Superseded, new.node != old.node, "{name}");
    }
}

#[test]
fn a_crash_loop_keeps_its_container_beyond_the_task_history() {
    let mut swarm = Swarm::with_project(ONE, RestartCondition::Any);
    let first = swarm.settle_containers()[0].id;
    for _ in 0..8 {
        let task = swarm.settle_containers().remove(0);
        assert_eq!(task.container_id(), first);
        swarm.report_task(&task, TaskState::Failed);
        swarm.0.advance(60);
    }
    assert!(swarm.0.manager.store().task(first).is_none());
}

#[test]
fn one_of_several_replicas_stays_stopped_until_it_is_started() {
    for mode in [Mode::Replicated { replicas: 3 }, Mode::Global] {
        for condition in [RestartCondition::Any, RestartCondition::None] {
            let mut swarm = Swarm::with_project(mode, condition);
            let task = swarm.settle_containers()[0].id;
            for should_run in [false, false, true, true] {
                swarm.execute(Command::Replica(ReplicaCommand { task, should_run })).unwrap();
                let ids: Vec<TaskId> =
                    swarm.settle_containers().iter().map(Task::container_id).collect();
                assert_eq!(
                    (ids.contains(&task), ids.len()),
                    (should_run, 2 + usize::from(should_run)),
                    "{mode:?}"
                );
            }
        }
    }
}

#[test]
fn a_command_sees_an_exit_that_is_not_yet_in_the_log() {
    let ports = vec![fixture::port(8080, PublishMode::Ingress)];
    let mut swarm = Swarm::with_project(ONE, RestartCondition::None);
    swarm.0.update_service("web", |spec| spec.endpoint.ports.clone_from(&ports));
    let task = swarm.settle_containers().remove(0);
    let mut spec = fixture::spec("other", "image", 1);
    spec.endpoint.ports = ports;
    let create = || Command::CreateService { spec: Box::new(spec.clone().validate().unwrap()) };
    assert!(swarm.execute(create()).unwrap_err().contains("already in use"));

    swarm.report_task(&task, TaskState::Complete);
    swarm.execute(create()).unwrap();
}

#[test]
fn the_container_that_survives_a_start_first_rollback_is_started_again() {
    let mut swarm = Swarm::with_project(ONE, RestartCondition::Any);
    let survivor = swarm.settle_containers().remove(0);
    swarm.0.update_service("web", |spec| {
        let config = spec.update.get_or_insert_default();
        (config.order, config.on_failure) = (UpdateOrder::StartFirst, FailureAction::Rollback);
        "broken".clone_into(&mut spec.task.container.image);
    });
    for state in [TaskState::Starting, TaskState::Failed] {
        let new = swarm.0.tasks("web").into_iter().find(|it| it.id != survivor.id).unwrap();
        swarm.report_task(&new, state);
        swarm.0.advance(1);
    }
    assert_eq!(swarm.settle_containers()[0].id, survivor.id);

    swarm.0.update_service("web", |spec| spec.stopped = true);
    assert_eq!(swarm.settle_containers(), []);
    swarm.0.update_service("web", |spec| spec.stopped = false);
    assert_eq!(swarm.settle_containers()[0].container_id(), survivor.container_id());
}
