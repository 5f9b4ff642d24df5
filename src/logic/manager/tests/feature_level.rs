//! Tests of mixed-release clusters: when the feature level rises, and how older nodes are handled.

use skep_base::encoding::wire::HardState;
use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL};
use skep_base::id::{NodeId, RequestId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::cluster::Cluster;
use skep_model::entry::Change;
use skep_model::node::{NodeDescription, NodeSpec, Role};
use skep_model::object::Object;
use skep_model::service::{Mode, RestartCondition};
use skep_model::task::{Task, TaskState, TaskStatus};
use skep_raft::io::{Body, Message, Payload, Recovered};

use super::bootstrap::{Harness, LOCAL_ID, config};
use crate::codec;
use crate::command::Command;
use crate::fixture;
use crate::manager::feature_level::RAISE_AFTER;
use crate::manager::io::{Config, Input, Output};
use crate::manager::recover::RecoverError;
use crate::manager::{Manager, TooOld};
use crate::worker_protocol::Report;

const OLD: u32 = OLDEST_LEVEL;
const NEW: u32 = FEATURE_LEVEL;

const WORKER: NodeId = NodeId::new(10);

const SECOND: Span = Span::from_secs(1);

const ALMOST_WINDOW: Span = Span(RAISE_AFTER.0 - SECOND.0);

impl Harness {
    /// Three managers at the oldest level, whose leader has been upgraded.
    fn upgraded() -> Self {
        let mut harness = Self::new();
        harness.manager.config.feature_level = NEW;
        harness
    }

    /// Reconnects a node with a release that supports this level.
    fn reconnect_at_level(&mut self, id: u128, feature_level: u32) {
        let node = NodeId::new(id);
        let description = NodeDescription {
            hostname: format!("pi{id}"),
            feature_level: Some(feature_level),
            ..NodeDescription::default()
        };
        self.step(Input::WorkerLeft { node });
        self.step(Input::WorkerJoined { node, description, feature_level });
    }

    /// Advances time while the followers keep responding.
    fn advance(&mut self, span: Span) {
        let until = self.now + span;
        while self.now < until {
            self.now = until.min(self.now + Span::from_millis(150));
            self.step(Input::Tick);
            self.ack_log(8);
            self.ack_log(9);
        }
    }

    /// The levels that the log's entries have set.
    fn levels(&self) -> Vec<u32> {
        let commands = self.log.iter().filter_map(|entry| match &entry.payload {
            Payload::Command(data) => Some(codec::decode_entry(data).unwrap()),
            Payload::Noop | Payload::Members(_) => None,
        });
        let levels = commands.flat_map(|entry| entry.changes).filter_map(|change| match change {
            Change::Put(Object::Cluster(cluster)) => Some(cluster.feature_level),
            Change::Put(_) | Change::Remove(_) => None,
        });
        levels.collect()
    }

    /// Runs a command to completion.
    fn execute(&mut self, command: Command) -> Result<(), String> {
        self.advance(SECOND);
        let request = RequestId::new(u128::from(self.now.0));
        self.step(Input::Command { request, command });
        self.advance(SECOND);
        let (_, reply) = self.replies.iter().find(|(id, _)| *id == request).unwrap();
        reply.clone().map(drop).map_err(|error| error.to_string())
    }

    /// Adds the worker pi10 with a release that supports this level.
    fn add_worker(&mut self, feature_level: u32) {
        let (description, address, role) = (Box::default(), "10.0.0.10".to_owned(), Role::Worker);
        self.execute(Command::AddNode { id: WORKER, description, role, address, manager: None })
            .unwrap();
        self.reconnect_at_level(10, feature_level);
    }

    fn only_task(&self) -> Task {
        let tasks: Vec<_> = self.manager.store().tasks().collect();
        assert_eq!(tasks.len(), 1);
        tasks[0].as_ref().clone()
    }

    fn raised() -> Self {
        let mut harness = Self::upgraded();
        harness.reconnect_at_level(8, NEW);
        harness.reconnect_at_level(9, NEW);
        harness.advance(RAISE_AFTER + SECOND);
        assert_eq!(harness.levels(), [OLD, NEW]);
        harness
    }
}

fn config_at_level(node: u128, feature_level: u32) -> Config {
    Config { node: NodeId::new(node), feature_level, ..config() }
}

const NOW: Now = Now { mono: Time(0), wall: Wall(1) };

#[test]
fn level_rises_once_after_all_managers_support_it_for_the_window() {
    let mut harness = Harness::upgraded();
    harness.reconnect_at_level(8, NEW);
    harness.advance(RAISE_AFTER + SECOND);
    assert_eq!(harness.levels(), [OLD], "manager 9 has not reported a level");
    harness.reconnect_at_level(9, OLD);
    harness.advance(RAISE_AFTER + SECOND);
    assert_eq!(harness.levels(), [OLD], "manager 9 runs the old release");
    harness.reconnect_at_level(9, NEW);
    harness.advance(ALMOST_WINDOW);
    harness.reconnect_at_level(8, OLD);
    harness.reconnect_at_level(8, NEW);
    harness.advance(ALMOST_WINDOW);
    assert_eq!(harness.levels(), [OLD], "a rollback restarts the window");
    harness.advance(SECOND + SECOND);
    assert_eq!(harness.levels(), [OLD, NEW]);
    assert_eq!(harness.manager.feature_level(), NEW);
    harness.reconnect_at_level(8, OLD);
    harness.advance(RAISE_AFTER + SECOND);
    assert_eq!(harness.levels(), [OLD, NEW], "never lowered");
}

#[test]
fn too_old_manager_stops_with_a_remedy() {
    let harness = Harness::raised();
    let (term, commit) = (harness.manager.raft.term(), harness.log.last().unwrap().index);
    for supported in [OLD, NEW] {
        let mut outputs = Vec::new();
        let mut manager =
            Manager::new(config_at_level(8, supported), Recovered::default(), NOW).unwrap();
        let entries = harness.log.clone();
        let body = Body::Append { previous_index: 0, previous_term: 0, entries, commit };
        let message = Message { epoch: 1, term, body };
        manager.step(NOW, Input::Peer { from: NodeId::new(LOCAL_ID), message }, &mut outputs);
        let tickets = outputs.iter().filter_map(|output| match output {
            Output::Persist { ticket, .. } => Some(*ticket),
            _ => None,
        });
        let ticket = tickets.max().unwrap();
        manager.step(NOW, Input::Persisted { ticket }, &mut outputs);
        let reasons: Vec<&str> = outputs
            .iter()
            .filter_map(|output| match output {
                Output::Fatal { reason } => Some(reason.as_str()),
                _ => None,
            })
            .collect();
        let text = "the swarm is at feature level 14, but this skep supports only level 13: \
                    install the release that the managers run";
        assert_eq!(reasons, Vec::from_iter((supported == OLD).then_some(text)));

        // The same applies to a downgraded manager that starts with its existing log.
        let hard_state = HardState { term, commit, ..harness.hard_state };
        let recovered =
            Recovered { hard_state, entries: harness.log.clone(), ..Recovered::default() };
        let error = Manager::new(config_at_level(LOCAL_ID, supported), recovered, NOW).err();
        match error {
            None => assert_eq!(supported, NEW),
            Some(RecoverError::TooOld(error)) => {
                assert_eq!(error, TooOld { cluster: NEW, supported: OLD });
            }
            Some(other) => panic!("{other}"),
        }
    }
}

#[test]
fn too_old_node_cannot_become_a_manager() {
    let mut harness = Harness::raised();
    let node = NodeId::new(10);
    let (description, address) = (Box::default(), "10.0.0.10".to_owned());
    let add = |role, manager| Command::AddNode {
        id: node,
        description: Clone::clone(&description),
        role,
        address: address.clone(),
        manager,
    };
    let command = add(Role::Worker, None);
    harness.step(Input::Command { request: RequestId::new(50), command });
    harness.reconnect_at_level(10, OLD);
    harness.advance(SECOND);
    let promote = |harness: &mut Harness, request| {
        let version = harness.manager.store().node(node).unwrap().meta.version;
        let spec = NodeSpec { role: Role::Manager, ..NodeSpec::default() };
        let command = Command::UpdateNode { id: node, version, spec };
        harness.step(Input::Command { request: RequestId::new(request), command });
        harness.advance(SECOND);
        harness.manager.store().node(node).unwrap().spec.role
    };
    assert_eq!(promote(&mut harness, 51), Role::Worker);
    // Promotion succeeds while the node is disconnected and its level is unknown.
    harness.step(Input::WorkerLeft { node });
    assert_eq!(promote(&mut harness, 52), Role::Manager);
    harness.reconnect_at_level(10, OLD);
    let command = add(Role::Manager, Some("10.0.0.10:2377".to_owned()));
    harness.step(Input::Command { request: RequestId::new(53), command });
    harness.advance(SECOND);
    assert!(!harness.manager.raft.members().contains(node));
    harness.reconnect_at_level(10, NEW);
    harness.advance(SECOND);
    assert!(harness.manager.raft.members().contains(node));
}

/// Creates a service for the worker with a setting of the newest level.
fn create_newer_service(mode: Mode) -> Command {
    let mut spec = fixture::spec("web", "nginx", 1);
    spec.task.container.options.restrict_egress = true;
    spec.task.placement.constraints.push("node.role==worker".to_owned());
    spec.task.restart.condition = RestartCondition::None;
    spec.mode = mode;
    Command::CreateService { spec: Box::new(spec.validate().unwrap()) }
}

#[test]
fn a_connected_old_worker_keeps_the_rollback_window_open() {
    let mut harness = Harness::upgraded();
    harness.reconnect_at_level(8, NEW);
    harness.reconnect_at_level(9, NEW);
    harness.add_worker(OLD);
    harness.advance(RAISE_AFTER + SECOND);
    assert_eq!(harness.levels(), [OLD]);
    harness.step(Input::WorkerLeft { node: WORKER });
    harness.advance(RAISE_AFTER + SECOND);
    assert_eq!(harness.levels(), [OLD, NEW]);
}

#[test]
fn a_new_setting_is_refused_with_a_remedy_until_the_upgrade_is_finalized() {
    let mut harness = Harness::upgraded();
    let create = || create_newer_service(Mode::Global);
    let cause = "this change uses a setting of feature level 14, but the swarm is at level 13";
    harness.reconnect_at_level(8, OLD);
    harness.reconnect_at_level(9, NEW);
    harness.add_worker(OLD);
    harness.step(Input::WorkerLeft { node: NodeId::new(9) });
    let remedy = "upgrade skep on manager pi8, reconnect or demote manager pi9";
    let finalize = "run 'skep upgrade --finalize'";
    assert_eq!(harness.execute(create()), Err(format!("{cause}: {remedy}, then {finalize}")));
    assert_eq!(
        harness.execute(Command::FinalizeUpgrade(NEW)),
        Err(format!("cannot raise the swarm to feature level 14: {remedy}"))
    );
    harness.reconnect_at_level(8, NEW);
    harness.reconnect_at_level(9, NEW);
    assert_eq!(harness.execute(create()), Err(format!("{cause}: {finalize}")));
    assert!(harness.execute(Command::FinalizeUpgrade(NEW + 1)).is_err());
    for _ in 0..2 {
        assert_eq!(harness.execute(Command::FinalizeUpgrade(NEW)), Ok(()));
    }
    assert_eq!(harness.levels(), [OLD, NEW]);
    assert_eq!(harness.execute(create()), Ok(()));
}

#[test]
fn a_task_with_a_new_setting_waits_until_its_worker_is_upgraded() {
    for mode in [Mode::Replicated { replicas: 1 }, Mode::Global] {
        let mut harness = Harness::raised();
        harness.add_worker(OLD);
        harness.execute(create_newer_service(mode)).unwrap();
        let Task { id, status, .. } = harness.only_task();
        assert!(
            status.err.to_string().contains("upgrade skep on pi10 to run this service"),
            "{status:?}"
        );
        assert_eq!(harness.dispatched, []);
        assert_eq!(harness.manager.session_refusal(WORKER, OLD), None);
        harness.reconnect_at_level(10, NEW);
        harness.advance(SECOND);
        assert_eq!(harness.dispatched, [id]);
    }
}

#[test]
fn a_rolled_back_worker_is_refused_only_while_it_has_an_unfinished_newer_task() {
    let mut harness = Harness::raised();
    harness.add_worker(NEW);
    harness.execute(create_newer_service(Mode::Replicated { replicas: 1 })).unwrap();
    assert_eq!(harness.manager.session_refusal(WORKER, NEW), None);
    assert_eq!(
        harness.manager.session_refusal(WORKER, OLD).unwrap(),
        "node pi10 supports only feature level 13, but has a task of service web that needs \
         level 14: upgrade skep on that node again"
    );
    let Task { id, status, .. } = harness.only_task();
    let statuses = vec![(id, TaskStatus { state: TaskState::Complete, ..status })];
    harness.step(Input::Report { node: WORKER, report: Report { statuses, ..Report::default() } });
    harness.advance(SECOND);
    assert_eq!(harness.manager.session_refusal(WORKER, OLD), None);
    for (level, expected) in [(OLD, vec![]), (NEW, vec![id])] {
        harness.dispatched.clear();
        harness.reconnect_at_level(10, level);
        harness.advance(SECOND);
        assert_eq!(harness.dispatched, expected);
    }
}

impl Harness {
    /// Proposes a change that no command of this release makes.
    fn propose_change(&mut self, change: Change) {
        let now = Now { mono: self.now, wall: Wall(1) };
        assert!(self.manager.write_internal(now, vec![change]));
    }
}

#[test]
fn an_older_store_rises_to_the_oldest_level_without_a_window_and_refuses_no_request() {
    let mut harness = Harness::upgraded();
    let cluster = harness.manager.store().cluster().unwrap().as_ref().clone();
    let old = Cluster { feature_level: 1, ..cluster };
    harness.propose_change(Change::Put(Object::Cluster(Box::new(old))));

    // The leader handles this request before it raises the level.
    let mut spec = fixture::spec("web", "nginx", 1);
    spec.task.container.options.keep_unhealthy = true;
    let command = Command::CreateService { spec: Box::new(spec.validate().unwrap()) };
    harness.step(Input::Command { request: RequestId::new(50), command });
    harness.advance(SECOND);
    assert_eq!(harness.manager.store().services().count(), 1);
    assert_eq!(harness.levels(), [OLD, 1, OLD]);
}

#[test]
fn a_node_is_unsupported_until_the_log_has_its_upgrade() {
    let mut harness = Harness::upgraded();
    harness.add_worker(OLD);
    harness.advance(SECOND);
    let mut node = harness.manager.store().node(WORKER).unwrap().as_ref().clone();
    harness.step(Input::WorkerLeft { node: WORKER });
    for (version, level, is_unsupported) in [
        ("", None, false),
        ("0.1.0", None, true),
        ("0.9.0", Some(12), true),
        ("0.10.0", Some(13), false),
    ] {
        node.description.engine_version = version.to_owned();
        node.description.feature_level = level;
        harness.propose_change(Change::Put(Object::Node(Box::new(node.clone()))));
        let expected = Vec::from_iter(is_unsupported.then_some("pi10"));
        assert_eq!(harness.manager.unsupported_nodes(), expected, "{version}, not committed");
        harness.advance(SECOND);
        assert_eq!(harness.manager.unsupported_nodes(), expected, "{version}");
    }
}
