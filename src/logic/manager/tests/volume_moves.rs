//! Tests of volume moves on a manager with three workers, pi1 to pi3.

use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_model::container::ContainerStanding;
use skep_model::data_name::DataName;
use skep_model::node::{Availability, NodeDescription, NodeSpec, NodeState, Role};
use skep_model::problem::Problem;
use skep_model::service::sharing::Share;
use skep_model::service::{Mode, RestartCondition, ServiceSpec};
use skep_model::status::Condition;
use skep_model::task::{Task, TaskState};
use skep_model::volume::NodeVolume;
use skep_model::volume_copy::Mismatch;
use skep_model::volume_move::{HISTORY_MAX, MoveCommand, Phase, VolumeMove};

use super::Harness;
use super::local_data::copy;
use crate::command::Command;
use crate::fixture;
use crate::manager::io::Input;
use crate::task_status::status;
use crate::volume_moves::{Step, next_step, successors};
use crate::worker_protocol::Report;

pub(super) struct Swarm(pub Harness);

impl Swarm {
    /// The volumes exist on pi1.
    pub(super) fn new(volumes: &[&str]) -> Self {
        Self::at_level(OLDEST_LEVEL, volumes)
    }

    pub(super) fn at_level(level: u32, volumes: &[&str]) -> Self {
        let mut swarm = Self(Harness::new());
        swarm.0.manager.config.feature_level = level;
        swarm.execute(Command::FinalizeUpgrade(level)).unwrap();
        swarm.set_availability(7, Availability::Pause);
        for id in 1..=3 {
            let (description, address) = (Box::default(), format!("10.0.0.{id}"));
            let (id, role) = (NodeId::new(id), Role::Worker);
            swarm
                .execute(Command::AddNode { id, description, role, address, manager: None })
                .unwrap();
        }
        swarm.connect(1, volumes);
        swarm.connect(2, &[]);
        swarm.connect(3, &[]);
        swarm
    }

    /// The service `db` runs on pi1 with the volume `data`.
    fn with_database() -> Self {
        let mut swarm = Self::new(&["data"]);
        swarm.create("db", &["data"], |it| it.task.restart.condition = RestartCondition::None);
        swarm
    }

    pub(super) fn connect(&mut self, id: u128, volumes: &[&str]) {
        let volumes = volumes.iter().map(|name| NodeVolume {
            name: (*name).into(),
            local: true,
            ..<_>::default()
        });
        self.open_session(id, volumes.collect(), &[], self.0.manager.config.feature_level);
    }

    /// A worker of this release reports its copies, and the IDs of those that the user removed.
    pub(super) fn describe(&mut self, id: u128, volumes: Vec<NodeVolume>, removed: &[u64]) {
        self.open_session(id, volumes, removed, FEATURE_LEVEL);
    }

    /// The target of the current move reports the copies that it has published.
    pub(super) fn report_published_copies(&mut self) {
        let VolumeMove { volumes, to, .. } = self.current();
        let published = |name: &DataName| {
            let claimed = self.0.manager.store().volume(name).copies[&to];
            copy(name.as_str(), claimed.stamp.id, claimed.generation)
        };
        self.describe(to.0.0, volumes.iter().map(published).collect(), &[]);
    }

    pub(super) fn set_state(&mut self, id: u128, state: NodeState) {
        self.0.step(Input::Health { node: NodeId::new(id), state });
        self.0.advance(30);
    }

    fn open_session(
        &mut self,
        id: u128,
        volumes: Vec<NodeVolume>,
        removed: &[u64],
        feature_level: u32,
    ) {
        let (binds, volumes) = volumes.into_iter().partition(|it| it.name.is_bind());
        let description = NodeDescription {
            binds,
            devices: Vec::from_iter((id == 1).then(|| "/dev/stick".to_owned())),
            hostname: format!("pi{id}"),
            engine_version: "1".to_owned(),
            feature_level: Some(feature_level),
            volumes: Some(volumes),
            removed_copies: removed.to_vec(),
            ..NodeDescription::default()
        };
        let node = NodeId::new(id);
        self.0.step(Input::WorkerJoined { node, description, feature_level });
        self.0.step(Input::Health { node, state: NodeState::Ready });
        self.0.step(Input::Report { node, report: Report::default() });
        self.0.advance(1);
    }

    pub(super) fn execute(&mut self, command: Command) -> Result<(), String> {
        self.0.text.clear();
        self.0.send_command(command);
        let error = self.0.text.lines().find_map(|line| line.strip_prefix("error: "));
        error.map_or(Ok(()), |error| Err(error.to_owned()))
    }

    pub(super) fn set_availability(&mut self, id: u128, availability: Availability) {
        let node = self.0.manager.store().node(NodeId::new(id)).unwrap();
        let spec = NodeSpec { availability, ..node.spec.clone() };
        self.execute(Command::UpdateNode { id: node.id, version: node.meta.version, spec })
            .unwrap();
    }

    pub(super) fn create(
        &mut self,
        name: &str,
        volumes: &[&str],
        change: impl Fn(&mut ServiceSpec),
    ) {
        let mut spec = fixture::spec(name, "image", 1);
        for (n, volume) in volumes.iter().enumerate() {
            let mut mount = fixture::volume(volume, &[]);
            mount.target = format!("/data{n}");
            spec.task.container.mounts.push(mount);
        }
        change(&mut spec);
        self.execute(Command::CreateService { spec: Box::new(spec.validate().unwrap()) }).unwrap();
        self.run_workers();
    }

    pub(super) fn remove_service(&mut self, name: &str) {
        let id = self.0.task(&format!("{name}.1")).service;
        self.execute(Command::RemoveService { id }).unwrap();
        self.run_workers();
    }

    /// The workers bring their tasks to the desired states.
    pub(super) fn run_workers(&mut self) {
        let view = self.0.manager.view();
        let is_down =
            |id| view.nodes.iter().any(|it| (Some(it.0.id), it.1) == (id, NodeState::Down));
        for task in view.tasks.iter().filter(|task| task.is_assigned() && !is_down(task.node)) {
            let state = task.desired.min(TaskState::Shutdown);
            let cleaned = if state.is_terminal() { vec![task.id] } else { Vec::new() };
            self.report(task.node.unwrap(), task.id, state, cleaned);
        }
    }

    pub(super) fn report(
        &mut self,
        node: NodeId,
        task: TaskId,
        state: TaskState,
        cleaned: Vec<TaskId>,
    ) {
        let statuses = vec![(task, status(state, self.0.wall().wall, ""))];
        self.0.step(Input::Report {
            node,
            report: Report { statuses, cleaned, ..Report::default() },
        });
        self.0.advance(1);
    }

    pub(super) fn start(&mut self, volume: &str, to: u128) -> Result<(), String> {
        let to = (to > 0).then(|| NodeId::new(to));
        self.execute(Command::MoveVolume(MoveCommand::Start {
            volume: volume.into(),
            from: None,
            to,
        }))
    }

    pub(super) fn current(&self) -> VolumeMove {
        self.0.manager.store().volume_moves().pop().unwrap()
    }

    fn step(&self) -> Step {
        next_step(&self.0.manager.view(), &self.current())
    }

    fn advance(&mut self, phase: Phase) -> Result<(), String> {
        self.execute(Command::MoveVolume(MoveCommand::Advance { id: self.current().id, phase }))
    }

    pub(super) fn advance_to(&mut self, phase: Phase) {
        while self.current().phase < phase {
            assert_eq!(self.step(), Step::Work);
            self.advance(self.current().phase).unwrap();
            self.run_workers();
        }
        assert_eq!(self.current().phase, phase, "{:?}", self.current());
    }

    fn cancel(&mut self) -> Result<(), String> {
        self.execute(Command::MoveVolume(MoveCommand::Cancel { id: self.current().id }))
    }

    /// The node of each active task of the service, or why the task waits.
    pub(super) fn placement(&self, service: &str) -> String {
        let tasks = self.0.tasks(service).into_iter().filter(|task| task.is_active());
        let places = tasks.map(|task| {
            task.node.map_or(task.status.err.to_string(), |node| format!("pi{}", node.0.0))
        });
        places.collect::<Vec<_>>().join(" ")
    }

    /// The nodes with claims on the volume, and those whose copy is released.
    pub(super) fn claims(&self, volume: &str) -> (Vec<u128>, Vec<u128>) {
        let record = self.0.manager.store().volume(&volume.into());
        let claimed = record.claims.iter().map(|claim| claim.node.0.0).collect();
        (claimed, record.released.iter().map(|node| node.0.0).collect())
    }
}

const WAITING: &str = "volume \"data\" is moving from pi1 to pi2";

#[test]
fn a_move_switches_the_claims_only_after_the_writer_has_stopped() {
    let mut swarm = Swarm::with_database();
    let old = swarm.0.task("db.1");
    swarm.start("data", 2).unwrap();
    swarm.set_availability(1, Availability::Drain);
    assert_eq!(swarm.placement("db"), "pi1", "a drain waits for the first copy");
    assert!(swarm.start("data", 3).unwrap_err().contains(WAITING));
    assert!(swarm.execute(Command::ReleaseVolume("data".into())).unwrap_err().contains(WAITING));

    swarm.advance(Phase::Copying).unwrap();
    assert_eq!(swarm.placement("db"), WAITING);
    assert!(swarm.advance(Phase::Copying).is_err(), "a deposed coordinator is refused");
    for state in [TaskState::Running, TaskState::Shutdown] {
        // Until the address is free, a disconnected worker could restart the task.
        swarm.report(NodeId::new(1), old.id, state, Vec::new());
        let limit = Span::from_secs(60) + old.spec.container.stop_grace.unwrap_or(Span::ZERO);
        let reason = Problem::new("service db is stopping").about("db");
        assert_eq!(swarm.step(), Step::WaitUpTo(reason, limit));
        assert!(swarm.advance(Phase::Stopping).is_err());
    }
    swarm.run_workers();
    assert_eq!(swarm.claims("data"), (vec![1], vec![]));
    swarm.advance_to(Phase::Committed);
    assert_eq!((swarm.claims("data"), swarm.placement("db")), ((vec![2], vec![1]), WAITING.into()));

    swarm.advance_to(Phase::Published);
    assert_eq!(swarm.placement("db"), "pi2", "the restart policy does not apply");
    assert!(swarm.cancel().unwrap_err().contains("already in use on pi2"));
    assert_eq!(swarm.step(), Step::Retry("pi2 does not report the volume".into()));
    swarm.report_published_copies();
    swarm.advance_to(Phase::Completed);

    // The volume can return, although pi1 still reports its released copy.
    let first = swarm.current().id;
    swarm.set_availability(1, Availability::Active);
    swarm.start("data", 1).unwrap();
    swarm.advance_to(Phase::Published);
    assert_eq!((swarm.claims("data"), swarm.placement("db")), ((vec![1], vec![2]), "pi1".into()));
    assert!(swarm.current().id > first);
}

#[test]
fn the_history_keeps_a_move_while_its_source_has_the_old_copy() {
    let mut swarm = Swarm::with_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Published);
    swarm.report_published_copies();
    let id = swarm.current().id;
    let abort = MoveCommand::Abort { id, phase: Phase::Published, error: "read-only".into() };
    swarm.execute(Command::MoveVolume(abort)).unwrap();
    assert!(swarm.current().has_kept_source());

    let oldest_after_failed_moves = |swarm: &mut Swarm, count| {
        for _ in 0..count {
            swarm.start("data", 3).unwrap();
            swarm.cancel().unwrap();
            swarm.advance(Phase::Aborting).unwrap();
        }
        swarm.0.manager.store().volume_moves()[0].id
    };
    assert_eq!(oldest_after_failed_moves(&mut swarm, HISTORY_MAX + 2), id);
    swarm.connect(1, &[]);
    assert_ne!(oldest_after_failed_moves(&mut swarm, 1), id);
}

/// Changes the stopped task and its successor. Returns whether the successor exists.
type Case = fn(&mut Task, &mut Task) -> bool;

fn report(task: &mut Task, state: TaskState) -> bool {
    report_pid(task, state, 7)
}

fn report_pid(task: &mut Task, state: TaskState, pid: u32) -> bool {
    (task.status.state, task.status.pid) = (state, pid);
    true
}

#[test]
fn a_move_waits_until_its_service_runs_on_the_target() {
    use TaskState::{Complete, Failed, Ready, Running, Shutdown};
    let mut swarm = Swarm::new(&["data"]);
    swarm.create("db", &["data"], |_| {});
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Published);
    let cases: [(&str, Case, &str); 12] = [
        ("it has no process after a reboot", |_, new| report_pid(new, Running, 0), "starting"),
        ("it runs", |_, new| report(new, Running), "done"),
        ("it is prepared", |_, new| report(new, Ready), "starting"),
        ("it has failed", |_, new| report(new, Failed), "failed"),
        ("it has exited, and restarts", |_, new| report(new, Complete), "starting"),
        ("its worker has stopped it", |_, new| report(new, Shutdown), "starting"),
        ("it does not exist yet", |_, _| false, "starting"),
        (
            "it has exited for good",
            |_, new| {
                new.spec.restart.condition = RestartCondition::OnFailure;
                report(new, Complete)
            },
            "done",
        ),
        (
            "the user has stopped the replica",
            |old, _| {
                old.standing = ContainerStanding::Stopped;
                false
            },
            "done",
        ),
        (
            "it has waited since before the move",
            |_, new| {
                (new.node, new.meta.version) = (None, 1);
                report(new, TaskState::Pending)
            },
            "starting",
        ),
        (
            "it waits for its data after a reboot",
            |_, new| {
                let (name, mismatch) = ("data".into(), Mismatch::Outdated);
                new.status.set_condition(Condition::AwaitsData { name, mismatch });
                report(new, Running)
            },
            "starting",
        ),
        (
            "it shares a network, and has yet to follow",
            |old, new| {
                new.spec.container.mounts.clear();
                (new.node, new.spec.container.options.sharing.network) = (old.node, Share::Owner);
                report(new, Running)
            },
            "starting",
        ),
    ];
    let results = cases.map(|(name, change, _)| {
        let mut view = swarm.0.manager.view();
        let find = |should_run| view.tasks.iter().find(|it| it.should_run() == should_run).unwrap();
        let [mut old, mut new] = [false, true].map(|it| Task::clone(find(it)));
        let exists = change(&mut old, &mut new);
        view.tasks = [old].into_iter().chain(exists.then_some(new)).map(Arc::new).collect();
        let found = successors(&view, &swarm.current());
        (
            name,
            found.error.map(|_| "failed").or(found.starting.map(|_| "starting")).unwrap_or("done"),
        )
    });
    assert_eq!(results, cases.map(|(name, _, expected)| (name, expected)));
}

#[test]
fn an_abort_in_any_phase_before_publication_restarts_the_task_on_the_source() {
    for phase in [Phase::Copying, Phase::Stopping, Phase::Committed] {
        let mut swarm = Swarm::with_database();
        swarm.start("data", 2).unwrap();
        swarm.advance_to(phase);
        swarm.execute(Command::RemoveNode { id: NodeId::new(2), force: true }).unwrap();
        assert_eq!(swarm.step(), Step::Abort("pi2 was removed from the swarm".into()));
        swarm.cancel().unwrap();
        assert!(swarm.advance(phase).is_err());
        assert_eq!(
            (swarm.claims("data"), swarm.placement("db")),
            ((vec![1], vec![]), "pi1".into())
        );
        swarm.advance(Phase::Aborting).unwrap();
        let ended = swarm.current();
        assert_eq!((ended.phase, ended.error.cause.as_str()), (Phase::Failed, "it was cancelled"));
    }
}

#[test]
fn a_committed_move_keeps_the_verified_copy_if_the_source_is_lost() {
    let mut swarm = Swarm::with_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Committed);
    swarm.execute(Command::RemoveNode { id: NodeId::new(1), force: true }).unwrap();
    swarm.0.step(Input::NodeShutDown { node: NodeId::new(2) });
    assert_eq!(swarm.step(), Step::Wait("pi2 is not connected".into()));
    assert!(swarm.cancel().unwrap_err().contains("pi2 may have the only copy"));
    swarm.connect(2, &[]);
    swarm.advance_to(Phase::Published);
    assert_eq!(swarm.placement("db"), "pi2");
}

#[test]
fn a_committed_move_keeps_the_verified_copy_if_the_source_volume_was_removed() {
    let mut swarm = Swarm::with_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Committed);
    swarm.connect(1, &[]);
    swarm.0.step(Input::NodeShutDown { node: NodeId::new(2) });
    assert_eq!(swarm.step(), Step::Wait("pi2 is not connected".into()));
    assert!(swarm.cancel().unwrap_err().contains("pi2 may have the only copy"));
}

#[test]
fn a_slot_follows_its_data_if_the_service_is_scaled_during_the_switch() {
    let mut swarm = Swarm::with_database();
    swarm.start("data", 2).unwrap();
    swarm.advance_to(Phase::Committed);
    swarm.0.run("update db replicas=2");
    swarm.advance_to(Phase::Published);
    let first = swarm.0.tasks("db").into_iter().find(|task| task.slot == 1 && task.is_active());
    assert_eq!(first.unwrap().node, Some(NodeId::new(2)));
}

#[test]
fn a_release_returns_to_the_source_if_the_target_is_lost_after_the_switch() {
    for (is_removed, phase) in [(false, Phase::Aborting), (true, Phase::Completed)] {
        let mut swarm = Swarm::new(&["data"]);
        swarm.create("db", &["data"], |_| {});
        swarm.start("data", 2).unwrap();
        swarm.advance_to(Phase::Published);
        if is_removed {
            swarm.execute(Command::RemoveNode { id: NodeId::new(2), force: true }).unwrap();
            let (id, phase, error) = (swarm.current().id, Phase::Published, Problem::default());
            swarm.execute(Command::MoveVolume(MoveCommand::Abort { id, phase, error })).unwrap();
        } else {
            swarm.set_availability(2, Availability::Drain);
        }
        assert_eq!(swarm.claims("data").0, [2], "only the user gives up the new copy");
        // Without the pause, a task that lands on pi1 by chance would clear the release.
        swarm.set_availability(1, Availability::Pause);
        swarm.execute(Command::ReleaseVolume("data".into())).unwrap();
        assert!(!swarm.claims("data").1.contains(&1));
        swarm.set_availability(1, Availability::Active);
        swarm.run_workers();
        assert_eq!((swarm.current().phase, swarm.placement("db")), (phase, "pi1".into()));
        assert!(swarm.advance(Phase::Published).is_err());
    }
}

#[test]
fn the_unused_volumes_of_removed_services_move_together() {
    let mut swarm = Swarm::new(&["data", "wal", "dump", "files", "other"]);
    swarm.create("db", &["data", "wal", "files"], |_| {});
    swarm.create("backup", &["wal", "dump"], |_| {});
    swarm.create("web", &["files"], |_| {});
    swarm.create("queue", &["other"], |_| {});
    for name in ["db", "backup", "queue"] {
        swarm.remove_service(name);
    }
    swarm.start("data", 2).unwrap();
    assert_eq!(swarm.current().volumes, ["data", "wal", "dump"]);
    swarm.advance_to(Phase::Published);
    swarm.create("backup", &["wal", "dump"], |_| {});
    assert_eq!([swarm.placement("backup"), swarm.placement("web")], ["pi2", "pi1"]);
}

#[test]
fn volumes_that_tasks_mount_together_move_together() {
    let mut swarm = Swarm::new(&["data", "wal", "dump", "other", "q-1", "q-2"]);
    swarm.create("db", &["data", "wal"], |_| {});
    swarm.create("backup", &["wal", "dump"], |it| it.mode = Mode::Replicated { replicas: 0 });
    swarm.create("queue", &["q-{{.Task.Slot}}"], |it| it.mode = Mode::Replicated { replicas: 2 });
    swarm.start("data", 2).unwrap();
    assert_eq!(swarm.current().volumes, ["data", "wal", "dump"]);
    assert_eq!(swarm.current().services, ["backup", "db"]);
    swarm.advance_to(Phase::Published);
    assert_eq!(swarm.claims("wal"), (vec![2], vec![1]));

    swarm.start("q-2", 0).unwrap();
    swarm.advance_to(Phase::Published);
    assert_eq!(swarm.placement("queue"), "pi1 pi3", "one slot moves, to the least busy node");

    // A volume without a claim attracts a new service before its node has reported it.
    swarm.start("other", 3).unwrap();
    swarm.advance_to(Phase::Stopping);
    swarm.create("late", &["other"], |_| {});
    assert!(swarm.placement("late").contains("is moving"));
    swarm.set_availability(2, Availability::Pause);
    swarm.advance_to(Phase::Published);
    assert_eq!(swarm.placement("late"), "pi3");
}

#[test]
fn a_move_is_refused_or_aborted_if_the_tasks_could_not_follow() {
    type Prepare = fn(&mut Swarm);
    let cases: [(Prepare, &str); 6] = [
        (|it| it.set_availability(2, Availability::Drain), "pi2 accepts no tasks"),
        (|it| it.0.step(Input::NodeShutDown { node: NodeId::new(2) }), "pi2 is not connected"),
        (|it| it.0.run("update db image=next"), "the update of service db is not complete"),
        (
            |it| it.0.run("update db constraint=node.hostname==pi1"),
            "pi2 cannot run service db (scheduling constraints not satisfied)",
        ),
        (
            |swarm| swarm.create("agent", &["data"], |spec| spec.mode = Mode::Global),
            "service agent has a separate volume \"data\" on each node",
        ),
        (
            |swarm| {
                let constraints = || vec!["node.hostname==pi2".to_owned()];
                swarm.create("twin", &["data"], |spec| {
                    spec.task.placement.constraints = constraints()
                });
            },
            "service twin has its own volume \"data\" on pi2",
        ),
    ];
    for (prepare, reason) in cases {
        let mut swarm = Swarm::with_database();
        swarm.start("data", 2).unwrap();
        prepare(&mut swarm);
        swarm.advance(Phase::Copying).unwrap();
        let aborted = swarm.current();
        assert!(
            aborted.phase == Phase::Aborting && aborted.error.to_string().contains(reason),
            "{aborted:?}"
        );
        let (from, to) = (Some(aborted.from), Some(aborted.to));
        let again = MoveCommand::Start { volume: "data".into(), from, to };
        let refused = swarm.execute(Command::MoveVolume(again)).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
    let mut swarm = Swarm::new(&["data", "twice"]);
    swarm.connect(3, &["twice"]);
    for (volume, to, reason) in [
        ("typo", 2, "no node has a current copy"),
        ("data", 1, "it is already on pi1"),
        ("twice", 2, "it exists on pi1, pi3: choose one with --from"),
    ] {
        let refused = swarm.start(volume, to).unwrap_err();
        assert!(refused.contains(reason), "{refused}");
    }
}
