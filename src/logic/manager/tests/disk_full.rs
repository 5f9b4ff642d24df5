//! Tests of a single manager with a full disk, and of the limits on its input.

use std::sync::Arc;

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{NodeId, RequestId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::dispatcher::{self, Dispatcher};
use skep_model::name::Name;
use skep_model::node::{NodeDescription, NodeState, Role};
use skep_model::security::cluster_trust::{ClusterTrust, RESOURCE_KIND, RESOURCE_NAME};
use skep_model::service::PublishMode;
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_raft::io::{Recovered, Ticket, Write};

use super::bootstrap as bootstrap_tests;
use crate::command::Command;
use crate::fixture;
use crate::manager::Manager;
use crate::manager::io::{Input, Output};
use crate::manager::maintenance::ABANDONED_JOIN_TIMEOUT;
use crate::manager::write::STATE_BYTES_MAX;
use crate::mesh::RecordKey;
use crate::orchestrator::ORPHAN_AFTER;
use crate::restore::FenceRecord;
use crate::task_status::status;
use crate::worker_protocol::Adopted;
use crate::worker_protocol::Report;

const WORKER: NodeId = NodeId::new(8);

/// The fake disk's state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Disk {
    /// Accepts all writes.
    Free,
    /// Accepts only urgent writes.
    Full,
    /// Rejects all writes.
    Exhausted,
}

struct Harness {
    manager: Manager,
    now: Time,
    disk: Disk,
    writes: u32,
    /// Nodes that received full assignments.
    full_syncs: Vec<NodeId>,
    /// The updated and removed tasks of the last assignments.
    report_state: (Vec<TaskId>, Vec<TaskId>),
    /// The tasks that were removed from some node's routes.
    unrouted: Vec<TaskId>,
}

impl Harness {
    /// A manager, and a worker that two services run on.
    fn new() -> Self {
        let at = |mono| Now { mono, wall: Wall(1) };
        let manager =
            Manager::new(bootstrap_tests::config(), Recovered::default(), at(Time(0))).unwrap();
        let (disk, full_syncs, last_assignments) = (Disk::Free, Vec::new(), Default::default());
        let mut harness = Self {
            manager,
            now: Time(0),
            disk,
            writes: 0,
            full_syncs,
            report_state: last_assignments,
            unrouted: Vec::new(),
        };
        let mut out = Vec::new();
        harness.manager.bootstrap(at(Time(0)), NodeDescription::default(), &mut out);
        harness.handle_outputs(out);
        harness.send_command(
            1,
            Command::AddNode {
                id: WORKER,
                description: Box::new(NodeDescription::default()),
                role: Role::Worker,
                address: "10.0.0.8".to_owned(),
                manager: None,
            },
        );
        harness.join(WORKER);
        for (request, name) in [(2, "web"), (3, "db")] {
            let spec = fixture::spec(name, "image", 1).validate().unwrap();
            harness.send_command(request, Command::CreateService { spec: Box::new(spec) });
            let task = harness.newest_task(name);
            assert_eq!(task.node, Some(WORKER), "this manager's own worker has no session yet");
            harness.report_state(WORKER, task.id, TaskState::Running);
        }
        harness.join(NodeId::new(bootstrap_tests::LOCAL_ID));
        harness
    }

    fn clock(&self) -> Now {
        Now { mono: self.now, wall: Wall(1 + self.now.0) }
    }

    fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.manager.step(self.clock(), input, &mut out);
        self.handle_outputs(out);
    }

    fn handle_outputs(&mut self, out: Vec<Output>) {
        let mut refusal = None;
        for output in out {
            if let Output::Assign { node, assignments } = &output {
                if assignments.complete {
                    self.full_syncs.push(*node);
                }
                let tasks = assignments.tasks.iter().map(|task| task.id).collect();
                self.report_state = (tasks, assignments.removed.clone());
            }
            if let Output::Mesh { update, .. } = &output {
                let task = |key: &RecordKey| {
                    if let RecordKey::Task(_, id) = key { Some(*id) } else { None }
                };
                self.unrouted.extend(update.removed.iter().filter_map(task));
            }
            if let Output::Persist { ticket, urgent, write } = output {
                assert!(matches!(write, Write::Log { .. }));
                self.writes += 1;
                refusal = refusal.or(self.persist_refusal(ticket, urgent));
                if refusal.is_none() {
                    self.step(Input::Persisted { ticket });
                }
            }
        }
        if let Some(input) = refusal {
            self.step(input);
        }
    }

    fn persist_refusal(&self, ticket: Ticket, urgent: bool) -> Option<Input> {
        let reason = "no space left on device".to_owned();
        let accepts = self.disk == Disk::Free || (urgent && self.disk == Disk::Full);
        (!accepts).then_some(Input::PersistFailed { ticket, reason })
    }

    fn send_command(&mut self, request: u128, command: Command) {
        self.step(Input::Command { request: RequestId::new(request), command });
    }

    fn join(&mut self, node: NodeId) {
        let engine_version = "1".to_owned();
        self.join_as(node, NodeDescription { engine_version, ..NodeDescription::default() });
    }

    fn join_as(&mut self, node: NodeId, description: NodeDescription) {
        self.step(Input::WorkerJoined { node, description, feature_level: OLDEST_LEVEL });
        self.step(Input::Health { node, state: NodeState::Ready });
    }

    fn report_state(&mut self, node: NodeId, id: TaskId, state: TaskState) {
        let statuses = vec![(id, status(state, self.clock().wall, "reported"))];
        self.step(Input::Report { node, report: Report { statuses, ..Report::default() } });
        self.now = self.now + Span::from_millis(100);
        self.step(Input::Tick);
    }

    fn newest_task(&self, service: &str) -> Arc<Task> {
        let tasks = self.manager.store().tasks();
        let tasks = tasks.filter(|task| task.service_name.as_str() == service);
        Arc::clone(tasks.max_by_key(|task| task.meta.created).unwrap())
    }

    fn desired_count(&self, service: &str) -> usize {
        let tasks = self.manager.store().tasks();
        let of = |task: &&Arc<Task>| task.service_name.as_str() == service && task.should_run();
        tasks.filter(of).count()
    }

    /// Takes the worker down until its tasks are replaced, fills the disk, and reconnects the
    /// worker with a task that it created itself.
    fn reconnect_on_full_disk(&mut self, disk: Disk) {
        let base = self.newest_task("db");
        self.now = self.now + Span::from_secs(60);
        self.step(Input::WorkerLeft { node: WORKER });
        self.step(Input::Health { node: WORKER, state: NodeState::Down });
        assert_eq!(
            [self.desired_count("web"), self.desired_count("db")],
            [2, 2],
            "both are replaced"
        );
        self.disk = disk;
        self.step(Input::WorkerJoined {
            node: WORKER,
            description: NodeDescription::default(),
            feature_level: OLDEST_LEVEL,
        });
        self.writes = 0;
        for _ in 0..10 {
            self.step(Input::Report { node: WORKER, report: successor(&base) });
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
        let mut harness = Harness::new();
        harness.step(Input::Health { node: WORKER, state: NodeState::Down });
        assert_eq!(harness.desired_count("web"), 2, "the first failure has no delay");
        if restarts {
            harness.step(Input::NodeRestarted { node: WORKER });
        }
        harness.join(WORKER);
        harness.step(Input::Report { node: WORKER, report: Report::default() });
        assert_eq!(harness.desired_count("web"), 1, "the replacement is withdrawn");

        harness.step(match shuts_down {
            true => Input::NodeShutDown { node: WORKER },
            false => Input::Health { node: WORKER, state: NodeState::Down },
        });
        assert_eq!(harness.manager.node_state(WORKER), NodeState::Down);
        if !restarts && !shuts_down {
            assert_eq!(harness.desired_count("web"), 1);
            harness.now = harness.now + crate::failover::BACKOFF_MIN;
            assert_eq!(harness.manager.deadline(), Some(harness.now));
            harness.step(Input::Tick);
        }
        assert_eq!(harness.desired_count("web"), 2);
    }
}

#[test]
fn routing_stops_before_the_failover_delay_is_over() {
    let mut harness = Harness::new();
    let payload = Dispatcher { heartbeat: Span::from_secs(10) }.encode().unwrap();
    let (kind, name) = (dispatcher::RESOURCE_KIND.into(), dispatcher::RESOURCE_NAME.into());
    harness.send_command(4, Command::SetResource { kind, name, payload });
    let me = NodeId::new(bootstrap_tests::LOCAL_ID);
    harness.step(Input::Health { node: me, state: NodeState::Unknown });
    let mut spec = fixture::spec("api", "image", 1);
    spec.endpoint.ports.push(fixture::port(80, PublishMode::Ingress));
    harness.send_command(5, Command::CreateService { spec: Box::new(spec.validate().unwrap()) });
    let task = harness.newest_task("api").id;
    harness.report_state(WORKER, task, TaskState::Running);
    harness.join(me);

    harness.step(Input::WorkerLeft { node: WORKER });
    harness.step(Input::Health { node: WORKER, state: NodeState::Down });
    assert_eq!((harness.unrouted.clone(), harness.desired_count("api")), (vec![task], 1));
    // Three heartbeat periods, minus the timeout that preceded the state change.
    harness.now = harness.now + Span::from_millis(28_800);
    assert_eq!(harness.manager.eviction_time(WORKER), Some(harness.now));
    harness.step(Input::Tick);
    assert_eq!(harness.desired_count("api"), 2);
}

#[test]
fn duplicate_task_is_stopped_on_a_full_disk() {
    let mut harness = Harness::new();
    harness.reconnect_on_full_disk(Disk::Full);
    assert_eq!(harness.desired_count("web"), 1, "stopping a duplicate uses the reserve");
}

#[test]
fn removed_task_is_deleted_on_a_full_disk_while_other_reports_wait() {
    let mut harness = Harness::new();
    let (web, db) = (harness.newest_task("web"), harness.newest_task("db"));
    harness.disk = Disk::Full;
    harness.report_state(WORKER, db.id, TaskState::Failed);
    harness.send_command(10, Command::RemoveService { id: web.service });
    let report = Report { removed: vec![web.id], ..Report::default() };
    harness.step(Input::Report { node: WORKER, report });
    assert!(harness.manager.store().task(web.id).is_none());
    assert_eq!(harness.newest_task("db").status.state, TaskState::Running, "it needs space");
}

#[test]
fn rejected_write_is_not_retried_on_every_report() {
    for disk in [Disk::Full, Disk::Exhausted] {
        let mut harness = Harness::new();
        harness.reconnect_on_full_disk(disk);
        assert!(harness.writes <= 4, "{}", harness.writes);
        harness.disk = Disk::Free;
        harness.now = harness.now + Span::from_secs(60);
        harness.step(Input::Tick);
        assert_eq!(
            [harness.desired_count("web"), harness.desired_count("db")],
            [1, 1],
            "both services converge"
        );
    }
}

#[test]
fn rejected_write_resyncs_all_workers() {
    let mut harness = Harness::new();
    let base = harness.newest_task("db");
    harness.full_syncs.clear();
    harness.disk = Disk::Exhausted;
    // The disk rejects the entry that adopts the successor.
    harness.step(Input::Report { node: WORKER, report: successor(&base) });
    assert!(harness.manager.store().task(base.id.successor(1)).is_none());
    assert_eq!(
        harness.full_syncs,
        [NodeId::new(bootstrap_tests::LOCAL_ID), WORKER],
        "all workers resync"
    );
}

#[test]
fn node_description_is_logged_once_the_disk_has_space() {
    let mut harness = Harness::new();
    harness.disk = Disk::Exhausted;
    let new = NodeDescription { hostname: "pi".to_owned(), ..NodeDescription::default() };
    harness.join_as(WORKER, new.clone());
    let stored_description =
        |harness: &Harness| harness.manager.store().node(WORKER).unwrap().description.clone();
    assert_ne!(stored_description(&harness), new);
    harness.disk = Disk::Free;
    harness.now = harness.now + Span::from_secs(60);
    harness.step(Input::Tick);
    assert_eq!(stored_description(&harness), new);
}

#[test]
fn orphaning_is_retried_after_a_rejected_write() {
    let mut harness = Harness::new();
    let task = harness.newest_task("web").id;
    harness.step(Input::WorkerLeft { node: WORKER });
    harness.step(Input::Health { node: WORKER, state: NodeState::Down });
    let state =
        |harness: &Harness| harness.manager.store().task(task).map(|task| task.status.state);
    harness.now = harness.now + ORPHAN_AFTER;
    harness.disk = Disk::Exhausted;
    harness.step(Input::Tick);
    assert_eq!(state(&harness), Some(TaskState::Running));
    harness.disk = Disk::Free;
    for _ in 0..3 {
        harness.now = harness.now + Span::from_secs(30);
        harness.step(Input::Tick);
    }
    assert_eq!(state(&harness), Some(TaskState::Orphaned));
}

#[test]
fn node_that_joined_but_never_connected_is_removed() {
    let mut harness = Harness::new();
    let never_connected = NodeId::new(9);
    let description = Box::new(NodeDescription::default());
    let (address, manager) = ("10.0.0.9".to_owned(), None);
    harness.send_command(
        10,
        Command::AddNode {
            id: never_connected,
            description,
            role: Role::Manager,
            address,
            manager,
        },
    );
    harness.step(Input::WorkerLeft { node: WORKER });
    for node in [WORKER, never_connected] {
        harness.step(Input::Health { node, state: NodeState::Down });
    }
    let nodes =
        |harness: &Harness| harness.manager.store().nodes().map(|node| node.id).collect::<Vec<_>>();
    let me = NodeId::new(bootstrap_tests::LOCAL_ID);
    harness.now = harness.now + ABANDONED_JOIN_TIMEOUT - Span(1);
    harness.step(Input::Tick);
    assert_eq!(nodes(&harness), [me, WORKER, never_connected]);
    harness.now = harness.now + Span(1);
    harness.step(Input::Tick);
    assert_eq!(nodes(&harness), [me, WORKER], "a node that has connected before is retained");
}

#[test]
fn state_at_its_size_limit_accepts_only_removals() {
    let mut harness = Harness::new();
    harness.manager.state_bytes = STATE_BYTES_MAX - harness.manager.bytes_since_snapshot;
    let create = |name| {
        let spec = fixture::spec(name, "image", 1).validate().unwrap();
        Command::CreateService { spec: Box::new(spec) }
    };
    harness.send_command(10, create("more"));
    let services = |harness: &Harness| harness.manager.store().services().count();
    assert_eq!(services(&harness), 3, "just at the limit");
    harness.send_command(11, create("too-much"));
    assert_eq!(services(&harness), 3);
    let id = harness.newest_task("more").service;
    harness.send_command(12, Command::RemoveService { id });
    assert_eq!(services(&harness), 2);
}

#[test]
fn service_whose_tasks_exceed_the_state_limit_is_rejected() {
    let mut harness = Harness::new();
    let mut create = |request, name, replicas, bytes: usize| {
        let mut spec = fixture::spec(name, "image", replicas);
        let variable = |number| format!("{number}={}", "x".repeat(bytes));
        spec.task.container.env = (0..4).map(variable).collect();
        let spec = spec.validate().unwrap();
        harness.send_command(request, Command::CreateService { spec: Box::new(spec) });
        harness.manager.store().service_named(&Name::new(name).unwrap()).is_some()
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
    let mut harness = Harness::new();
    let trust = ClusterTrust {
        roots: Vec::new(),
        key: Vec::new(),
        worker_secret: 1,
        manager_secret: 2,
        gossip_keys: Vec::new(),
        cert_lifetime: Span(0),
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    };
    let (kind, name) = (RESOURCE_KIND.to_owned(), RESOURCE_NAME.to_owned());
    harness.send_command(10, Command::SetResource { kind, name, payload: trust.encode().unwrap() });
    harness.disk = Disk::Full;
    let spec = fixture::spec("refused", "image", 1).validate().unwrap();
    harness.send_command(11, Command::CreateService { spec: Box::new(spec) });
    let index = harness.manager.store().index();
    harness.send_command(12, Command::RemoveNode { id: WORKER, force: true });
    let store = harness.manager.store();
    assert!(store.node(WORKER).is_none());
    let stored = store.resource_named(RESOURCE_KIND, RESOURCE_NAME).unwrap();
    assert_eq!(stored.meta.version, index + 1, "one entry holds both changes");
    assert_eq!(ClusterTrust::decode(&stored.payload).unwrap().removed, [WORKER]);
}

#[test]
fn worker_is_not_sent_another_nodes_task() {
    let mut harness = Harness::new();
    let web = harness.newest_task("web");
    let me = NodeId::new(bootstrap_tests::LOCAL_ID);
    let mut report = successor(&web);
    report.adopted[0].base = TaskId::new(99);
    report.adopted[0].task.id = web.id;
    harness.step(Input::Report { node: me, report });
    assert_eq!(harness.report_state, (Vec::new(), vec![web.id]));
}

#[test]
fn oversized_status_is_truncated_and_logged() {
    let mut harness = Harness::new();
    let tasks = [harness.newest_task("web").id, harness.newest_task("db").id];
    let oversized = |id| {
        (
            id,
            TaskStatus {
                err: "ä".repeat(1 << 20).into(),
                ..status(TaskState::Failed, Wall(2), "started")
            },
        )
    };
    let statuses = tasks.map(oversized).to_vec();
    harness.step(Input::Report { node: WORKER, report: Report { statuses, ..Report::default() } });
    harness.now = harness.now + Span::from_secs(1);
    harness.step(Input::Tick);
    for id in tasks {
        let status = &harness.manager.store().task(id).unwrap().status;
        assert_eq!((status.state, status.err.to_string().len()), (TaskState::Failed, 4 << 10));
    }
}

/// Otherwise the manager would take the node for newer than its store after a restart.
#[test]
fn a_node_that_returns_on_a_full_disk_is_no_longer_recorded_as_absent() {
    for is_blocked in [false, true] {
        let mut harness = Harness::new();
        let is_absent =
            |it: &Harness| FenceRecord::read(it.manager.store()).absent.contains_key(&WORKER);
        harness.manager.config.feature_level = FEATURE_LEVEL;
        harness.send_command(8, Command::FinalizeUpgrade(FEATURE_LEVEL));
        harness.now = harness.now + Span::from_secs(60);
        // As after a restart, this leader has had no session with the worker.
        harness.step(Input::WorkerLeft { node: WORKER });
        harness.manager.leader.joined.remove(&WORKER);
        harness.step(Input::Health { node: WORKER, state: NodeState::Down });
        assert!(is_absent(&harness));
        harness.disk = Disk::Full;
        if is_blocked {
            let spec = fixture::spec("other", "image", 1).validate().unwrap();
            harness.send_command(9, Command::CreateService { spec: Box::new(spec) });
        }
        assert_eq!(harness.manager.is_blocked(harness.clock()), is_blocked);
        harness.join(WORKER);
        assert!(!is_absent(&harness), "{is_blocked}");
    }
}
