//! Tests of a single manager with a full disk, and of the limits on its input.

use std::sync::Arc;

use super::tend::LOST_JOIN_AFTER;
use super::write::STATE_BYTES_MAX;
use super::{Manager, begin_tests};
use crate::base::id::{NodeId, RequestId, TaskId};
use crate::base::time::{Now, Span, Time, Wall};
use crate::logic::fixture;
use crate::logic::manager::io::{Adopted, Command, Input, Output, Report};
use crate::logic::mesh::Key;
use crate::logic::orchestrator::{ORPHAN_AFTER, status};
use crate::logic::raft::io::{Recovered, Ticket, Write};
use crate::model::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};
use crate::model::dispatcher::{self, Dispatcher};
use crate::model::name::Name;
use crate::model::node::{NodeDescription, NodeState, Role};
use crate::model::service::PublishMode;
use crate::model::task::{Task, TaskState, TaskStatus};

const AWAY: NodeId = NodeId::new(8);

/// The fake disk's state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disk {
    /// Accepts all writes.
    Free,
    /// Accepts only urgent writes.
    Full,
    /// Rejects all writes.
    Spent,
}

struct Lab {
    manager: Manager,
    now: Time,
    disk: Disk,
    writes: u32,
    /// Nodes that received full assignments.
    told_all: Vec<NodeId>,
    /// The updated and removed tasks of the last assignments.
    told: (Vec<TaskId>, Vec<TaskId>),
    /// The tasks that were removed from some node's routes.
    unrouted: Vec<TaskId>,
}

impl Lab {
    /// A manager, and a worker that two services run on.
    fn new() -> Self {
        let at = |mono| Now { mono, wall: Wall(1) };
        let manager =
            Manager::new(begin_tests::config(), Recovered::default(), at(Time(0))).unwrap();
        let (disk, told_all, told) = (Disk::Free, Vec::new(), Default::default());
        let mut lab =
            Self { manager, now: Time(0), disk, writes: 0, told_all, told, unrouted: Vec::new() };
        let mut out = Vec::new();
        lab.manager.bootstrap(at(Time(0)), NodeDescription::default(), &mut out);
        lab.perform(out);
        lab.ask(
            1,
            Command::AddNode {
                id: AWAY,
                description: Box::new(NodeDescription::default()),
                role: Role::Worker,
                address: "10.0.0.8".to_owned(),
                manager: None,
            },
        );
        lab.join(AWAY);
        for (request, name) in [(2, "web"), (3, "db")] {
            let spec = fixture::spec(name, "image", 1).validate().unwrap();
            lab.ask(request, Command::CreateService { spec: Box::new(spec) });
            let task = lab.newest(name);
            assert_eq!(task.node, Some(AWAY), "this manager's own worker has no session yet");
            lab.told(AWAY, task.id, TaskState::Running);
        }
        lab.join(NodeId::new(begin_tests::ME));
        lab
    }

    fn at(&self) -> Now {
        Now { mono: self.now, wall: Wall(1 + self.now.0) }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.manager.step(self.at(), input, &mut out);
        self.perform(out);
    }

    fn perform(&mut self, out: Vec<Output>) {
        let mut answer = None;
        for output in out {
            if let Output::Assign { node, assignments } = &output {
                if assignments.complete {
                    self.told_all.push(*node);
                }
                let tasks = assignments.tasks.iter().map(|task| task.id).collect();
                self.told = (tasks, assignments.removed.clone());
            }
            if let Output::Mesh { update, .. } = &output {
                let task = |key: &Key| if let Key::Task(_, id) = key { Some(*id) } else { None };
                self.unrouted.extend(update.gone.iter().filter_map(task));
            }
            if let Output::Persist { ticket, urgent, write } = output {
                assert!(matches!(write, Write::Log { .. }));
                self.writes += 1;
                answer = answer.or(self.answer(ticket, urgent));
                if answer.is_none() {
                    self.step(Input::Persisted { ticket });
                }
            }
        }
        if let Some(input) = answer {
            self.step(input);
        }
    }

    fn answer(&self, ticket: Ticket, urgent: bool) -> Option<Input> {
        let reason = "no space left on device".to_owned();
        let takes = self.disk == Disk::Free || (urgent && self.disk == Disk::Full);
        (!takes).then_some(Input::PersistRefused { ticket, reason })
    }

    fn ask(&mut self, request: u128, command: Command) {
        self.step(Input::Command { request: RequestId::new(request), command });
    }

    fn join(&mut self, node: NodeId) {
        let engine_version = "1".to_owned();
        self.join_as(node, NodeDescription { engine_version, ..NodeDescription::default() });
    }

    fn join_as(&mut self, node: NodeId, description: NodeDescription) {
        self.step(Input::WorkerJoined { node, description, feature_level: 1 });
        self.step(Input::Health { node, state: NodeState::Ready });
    }

    fn told(&mut self, node: NodeId, id: TaskId, state: TaskState) {
        let statuses = vec![(id, status(state, self.at().wall, "reported"))];
        self.step(Input::Report { node, report: Report { statuses, ..Report::default() } });
        self.now = self.now + Span::from_millis(100);
        self.step(Input::Tick);
    }

    fn newest(&self, service: &str) -> Arc<Task> {
        let tasks = self.manager.store().tasks();
        let tasks = tasks.filter(|task| task.service_name.as_str() == service);
        Arc::clone(tasks.max_by_key(|task| task.meta.created).unwrap())
    }

    fn wanted(&self, service: &str) -> usize {
        let tasks = self.manager.store().tasks();
        let of = |task: &&Arc<Task>| task.service_name.as_str() == service && task.is_wanted();
        tasks.filter(of).count()
    }

    /// Takes the worker down until its tasks are replaced, fills the disk, and reconnects the
    /// worker with a task that it created itself.
    fn back_on_a_full_disk(&mut self, disk: Disk) {
        let base = self.newest("db");
        self.now = self.now + Span::from_secs(60);
        self.step(Input::WorkerLeft { node: AWAY });
        self.step(Input::Health { node: AWAY, state: NodeState::Down });
        assert_eq!([self.wanted("web"), self.wanted("db")], [2, 2], "both are replaced");
        self.disk = disk;
        self.step(Input::WorkerJoined {
            node: AWAY,
            description: NodeDescription::default(),
            feature_level: 1,
        });
        self.writes = 0;
        for _ in 0..10 {
            self.step(Input::Report { node: AWAY, report: successor(&base) });
        }
    }
}

/// A report that the worker created a running successor of `base`.
fn successor(base: &Task) -> Report {
    let mut task = base.clone();
    task.id = base.id.successor(1);
    task.adopted_from = Some(base.id);
    task.status = status(TaskState::Running, Wall(2), "started");
    let ended = Some(status(TaskState::Failed, Wall(1), "ended"));
    let adopted = vec![Adopted { base: base.id, status: ended, ended: Vec::new(), task }];
    Report { adopted, ..Report::default() }
}

#[test]
fn a_node_with_a_backoff_is_down_at_once_and_evicted_later() {
    for (restarts, shuts_down) in [(false, false), (true, false), (false, true)] {
        let mut lab = Lab::new();
        lab.step(Input::Health { node: AWAY, state: NodeState::Down });
        assert_eq!(lab.wanted("web"), 2, "the first failure has no delay");
        if restarts {
            lab.step(Input::NodeRestarted { node: AWAY });
        }
        lab.join(AWAY);
        lab.step(Input::Report { node: AWAY, report: Report::default() });
        assert_eq!(lab.wanted("web"), 1, "the replacement is withdrawn");

        lab.step(match shuts_down {
            true => Input::NodeShutDown { node: AWAY },
            false => Input::Health { node: AWAY, state: NodeState::Down },
        });
        assert_eq!(lab.manager.node_state(AWAY), NodeState::Down);
        if !restarts && !shuts_down {
            assert_eq!(lab.wanted("web"), 1);
            lab.now = lab.now + crate::logic::failover::BACKOFF_MIN;
            assert_eq!(lab.manager.deadline(), Some(lab.now));
            lab.step(Input::Tick);
        }
        assert_eq!(lab.wanted("web"), 2);
    }
}

#[test]
fn routing_stops_before_the_failover_delay_is_over() {
    let mut lab = Lab::new();
    let payload = Dispatcher { heartbeat: Span::from_secs(10) }.encode().unwrap();
    let (kind, name) = (dispatcher::RESOURCE_KIND.into(), dispatcher::RESOURCE_NAME.into());
    lab.ask(4, Command::SetResource { kind, name, payload });
    let me = NodeId::new(begin_tests::ME);
    lab.step(Input::Health { node: me, state: NodeState::Unknown });
    let mut spec = fixture::spec("api", "image", 1);
    spec.endpoint.ports.push(fixture::port(80, PublishMode::Ingress));
    lab.ask(5, Command::CreateService { spec: Box::new(spec.validate().unwrap()) });
    let task = lab.newest("api").id;
    lab.told(AWAY, task, TaskState::Running);
    lab.join(me);

    lab.step(Input::WorkerLeft { node: AWAY });
    lab.step(Input::Health { node: AWAY, state: NodeState::Down });
    assert_eq!((lab.unrouted.clone(), lab.wanted("api")), (vec![task], 1));
    // Three heartbeat periods, minus the timeout that preceded the state change.
    lab.now = lab.now + Span::from_millis(28_800);
    assert_eq!(lab.manager.eviction_time(AWAY), Some(lab.now));
    lab.step(Input::Tick);
    assert_eq!(lab.wanted("api"), 2);
}

#[test]
fn duplicate_task_is_stopped_on_a_full_disk() {
    let mut lab = Lab::new();
    lab.back_on_a_full_disk(Disk::Full);
    assert_eq!(lab.wanted("web"), 1, "stopping a duplicate uses the reserve");
}

#[test]
fn rejected_write_is_not_retried_on_every_report() {
    for disk in [Disk::Full, Disk::Spent] {
        let mut lab = Lab::new();
        lab.back_on_a_full_disk(disk);
        assert!(lab.writes <= 4, "{}", lab.writes);
        lab.disk = Disk::Free;
        lab.now = lab.now + Span::from_secs(60);
        lab.step(Input::Tick);
        assert_eq!([lab.wanted("web"), lab.wanted("db")], [1, 1], "both services converge");
    }
}

#[test]
fn rejected_write_resyncs_all_workers() {
    let mut lab = Lab::new();
    let base = lab.newest("db");
    lab.told_all.clear();
    lab.disk = Disk::Spent;
    // The disk rejects the entry that adopts the successor.
    lab.step(Input::Report { node: AWAY, report: successor(&base) });
    assert!(lab.manager.store().task(base.id.successor(1)).is_none());
    assert_eq!(lab.told_all, [NodeId::new(begin_tests::ME), AWAY], "all workers resync");
}

#[test]
fn node_description_is_logged_once_the_disk_has_space() {
    let mut lab = Lab::new();
    lab.disk = Disk::Spent;
    let new = NodeDescription { hostname: "pi".to_owned(), ..NodeDescription::default() };
    lab.join_as(AWAY, new.clone());
    let said = |lab: &Lab| lab.manager.store().node(AWAY).unwrap().description.clone();
    assert_ne!(said(&lab), new);
    lab.disk = Disk::Free;
    lab.now = lab.now + Span::from_secs(60);
    lab.step(Input::Tick);
    assert_eq!(said(&lab), new);
}

#[test]
fn orphaning_is_retried_after_a_rejected_write() {
    let mut lab = Lab::new();
    let task = lab.newest("web").id;
    lab.step(Input::WorkerLeft { node: AWAY });
    lab.step(Input::Health { node: AWAY, state: NodeState::Down });
    let state = |lab: &Lab| lab.manager.store().task(task).map(|task| task.status.state);
    lab.now = lab.now + ORPHAN_AFTER;
    lab.disk = Disk::Spent;
    lab.step(Input::Tick);
    assert_eq!(state(&lab), Some(TaskState::Running));
    lab.disk = Disk::Free;
    for _ in 0..3 {
        lab.now = lab.now + Span::from_secs(30);
        lab.step(Input::Tick);
    }
    assert_eq!(state(&lab), Some(TaskState::Orphaned));
}

#[test]
fn node_that_joined_but_never_connected_is_removed() {
    let mut lab = Lab::new();
    let ghost = NodeId::new(9);
    let description = Box::new(NodeDescription::default());
    let (address, manager) = ("10.0.0.9".to_owned(), None);
    lab.ask(10, Command::AddNode { id: ghost, description, role: Role::Manager, address, manager });
    lab.step(Input::WorkerLeft { node: AWAY });
    for node in [AWAY, ghost] {
        lab.step(Input::Health { node, state: NodeState::Down });
    }
    let nodes = |lab: &Lab| lab.manager.store().nodes().map(|node| node.id).collect::<Vec<_>>();
    let me = NodeId::new(begin_tests::ME);
    lab.now = lab.now + LOST_JOIN_AFTER - Span(1);
    lab.step(Input::Tick);
    assert_eq!(nodes(&lab), [me, AWAY, ghost]);
    lab.now = lab.now + Span(1);
    lab.step(Input::Tick);
    assert_eq!(nodes(&lab), [me, AWAY], "a node that has connected before is retained");
}

#[test]
fn state_at_its_size_limit_accepts_only_removals() {
    let mut lab = Lab::new();
    lab.manager.state_bytes = STATE_BYTES_MAX - lab.manager.grown_bytes;
    let create = |name| {
        let spec = fixture::spec(name, "image", 1).validate().unwrap();
        Command::CreateService { spec: Box::new(spec) }
    };
    lab.ask(10, create("more"));
    let services = |lab: &Lab| lab.manager.store().services().count();
    assert_eq!(services(&lab), 3, "just at the limit");
    lab.ask(11, create("too-much"));
    assert_eq!(services(&lab), 3);
    let id = lab.newest("more").service;
    lab.ask(12, Command::RemoveService { id });
    assert_eq!(services(&lab), 2);
}

#[test]
fn service_whose_tasks_exceed_the_state_limit_is_rejected() {
    let mut lab = Lab::new();
    let mut create = |request, name, replicas, bytes: usize| {
        let mut spec = fixture::spec(name, "image", replicas);
        let variable = |number| format!("{number}={}", "x".repeat(bytes));
        spec.task.container.env = (0..4).map(variable).collect();
        let spec = spec.validate().unwrap();
        lab.ask(request, Command::CreateService { spec: Box::new(spec) });
        lab.manager.store().service_named(&Name::new(name).unwrap()).is_some()
    };
    assert!(create(10, "small", 1_000, 10));
    assert!(
        !create(11, "huge", 500, 50 << 10),
        "100 MB of tasks, plus 100 MB for each history entry"
    );
    assert!(create(12, "fewer", 20, 50 << 10));
}

#[test]
fn node_removal_revokes_its_certificate_atomically_on_a_full_disk() {
    let mut lab = Lab::new();
    let trust = ClusterTrust {
        roots: Vec::new(),
        key: Vec::new(),
        worker_secret: 1,
        manager_secret: 2,
        gossip_keys: Vec::new(),
        life: Span(0),
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    };
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    lab.ask(10, Command::SetResource { kind, name, payload: trust.encode().unwrap() });
    lab.disk = Disk::Full;
    let spec = fixture::spec("refused", "image", 1).validate().unwrap();
    lab.ask(11, Command::CreateService { spec: Box::new(spec) });
    let index = lab.manager.store().index();
    lab.ask(12, Command::RemoveNode { id: AWAY, force: true });
    let store = lab.manager.store();
    assert!(store.node(AWAY).is_none());
    let kept = store.resource_named(RESOURCE_KIND, RESOURCE_NAME).unwrap();
    assert_eq!(kept.meta.version, index + 1, "one entry holds both changes");
    assert_eq!(ClusterTrust::decode(&kept.payload).unwrap().removed, [AWAY]);
}

#[test]
fn worker_is_not_sent_another_nodes_task() {
    let mut lab = Lab::new();
    let web = lab.newest("web");
    let me = NodeId::new(begin_tests::ME);
    let mut report = successor(&web);
    report.adopted[0].base = TaskId::new(99);
    report.adopted[0].task.id = web.id;
    lab.step(Input::Report { node: me, report });
    assert_eq!(lab.told, (Vec::new(), vec![web.id]));
}

#[test]
fn oversized_status_is_truncated_and_logged() {
    let mut lab = Lab::new();
    let tasks = [lab.newest("web").id, lab.newest("db").id];
    let told = |id| {
        (
            id,
            TaskStatus {
                err: "ä".repeat(1 << 20),
                ..status(TaskState::Failed, Wall(2), "started")
            },
        )
    };
    let statuses = tasks.map(told).to_vec();
    lab.step(Input::Report { node: AWAY, report: Report { statuses, ..Report::default() } });
    lab.now = lab.now + Span::from_secs(1);
    lab.step(Input::Tick);
    for id in tasks {
        let status = &lab.manager.store().task(id).unwrap().status;
        assert_eq!((status.state, status.err.len()), (TaskState::Failed, 4 << 10));
    }
}
