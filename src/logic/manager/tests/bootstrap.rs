//! Tests of bootstrap, forced recovery from lost quorum, epochs and leadership transfer.

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::encoding::wire::HardState;
use skep_base::id::{ClusterId, Id, NodeId, RequestId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::cluster::BootstrapOptions;
use skep_model::entry::{self, Change};
use skep_model::node::{Availability, NodeDescription, NodeSpec, NodeState, Role};
use skep_model::object::Object;
use skep_model::task::TaskState;
use skep_raft::io::{Body, Entry, Message, Payload, Recovered, Timing, Write};

use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;
use crate::manager::Manager;
use crate::manager::io::{Config, Input, Output};
use crate::task_status::status;
use crate::worker_protocol::Report;
use crate::{codec, fixture};

pub(super) const LOCAL_ID: u128 = 7;

pub(in crate::manager) fn config() -> Config {
    Config {
        node: NodeId::new(LOCAL_ID),
        cluster: ClusterId::new(1),
        seed: [1; 32],
        report_batch: Span::from_millis(100),
        snapshot_after_bytes: 1 << 20,
        advertise: "10.0.0.7:2377".to_owned(),
        feature_level: OLDEST_LEVEL,
        timing: Timing::default(),
    }
}

/// A manager with a fake disk. Records its outputs.
pub(super) struct Harness {
    pub(super) manager: Manager,
    pub(super) now: Time,
    pub(super) log: Vec<Entry>,
    pub(super) hard_state: HardState,
    sent: Vec<(NodeId, Message)>,
    /// Workers that received assignments.
    assigned: Vec<NodeId>,
    /// Tasks that were sent to workers.
    pub(super) dispatched: Vec<TaskId>,
    /// Replies, with the id of the created object if any.
    pub(super) replies: Vec<(RequestId, Result<Option<Id>, CommandError>)>,
    /// The disk rejects all writes.
    disk_full: bool,
}

impl Harness {
    fn with_manager(manager: Manager) -> Self {
        let (log, hard_state) = (Vec::new(), HardState::default());
        let (sent, assigned, replies) = (Vec::new(), Vec::new(), Vec::new());
        Self {
            manager,
            now: Time(0),
            log,
            hard_state,
            sent,
            assigned,
            dispatched: Vec::new(),
            replies,
            disk_full: false,
        }
    }

    /// A cluster led by manager 7, with 8 and 9 as further voters.
    pub(super) fn new() -> Self {
        let manager = Manager::new(config(), Recovered::default(), now(Time(0))).unwrap();
        let mut harness = Self::with_manager(manager);
        let mut out = Vec::new();
        harness.manager.bootstrap(now(Time(0)), NodeDescription::default(), &mut out);
        harness.handle_outputs(out);
        for id in [8, 9] {
            harness.step(Input::Command { request: RequestId::new(id), command: add_manager(id) });
            for _ in 0..4 {
                harness.ack_log(8);
                harness.ack_log(id);
            }
        }
        assert_eq!(harness.voters(), [7, 8, 9], "all three managers are voters");
        harness
    }

    pub(super) fn step(&mut self, input: Input) {
        let mut out = Vec::new();
        self.manager.step(now(self.now), input, &mut out);
        self.handle_outputs(out);
    }

    fn handle_outputs(&mut self, out: Vec<Output>) {
        for output in out {
            match output {
                Output::Persist { ticket, .. } if self.disk_full => {
                    let reason = "no space left on device".to_owned();
                    return self.step(Input::PersistFailed { ticket, reason });
                }
                Output::Persist { ticket, write, .. } => {
                    let Write::Log { hard_state, entries, .. } = write else {
                        unreachable!("no snapshot is sent in this test")
                    };
                    self.hard_state = hard_state.unwrap_or(self.hard_state);
                    if let Some(first) = entries.first() {
                        self.log.retain(|entry| entry.index < first.index);
                    }
                    self.log.extend(entries);
                    self.step(Input::Persisted { ticket });
                }
                Output::Send { to, message } => self.sent.push((to, message)),
                Output::Assign { node, assignments } => {
                    self.assigned.push(node);
                    self.dispatched.extend(assignments.tasks.iter().map(|task| task.id));
                }
                Output::Reply { request, reply } => {
                    let created_id =
                        |reply| if let Reply::Created { id } = reply { Some(id) } else { None };
                    self.replies.push((request, reply.map(created_id)));
                }
                _ => {}
            }
        }
    }

    /// Simulates a follower acknowledging the leader's whole log.
    pub(super) fn ack_log(&mut self, id: u128) {
        let last = self.log.last().map_or(0, |entry| entry.index);
        let (epoch, term) = (self.manager.raft.epoch(), self.manager.raft.term());
        for body in [Body::HeartbeatReply { read: 0 }, Body::AppendOk { index: last }] {
            let message = Message { epoch, term, body };
            self.step(Input::Peer { from: NodeId::new(id), message });
        }
    }

    fn force_new_cluster(&mut self) {
        let mut out = Vec::new();
        self.manager.force_new_cluster(now(self.now), &mut out);
        self.handle_outputs(out);
    }

    fn restart(&mut self, hard_state: HardState) {
        let entries = self.log.clone();
        let recovered = Recovered { hard_state, entries, ..Recovered::default() };
        self.manager = Manager::new(config(), recovered, now(self.now)).unwrap();
    }

    fn voters(&self) -> Vec<u128> {
        self.manager.raft.members().voters.iter().map(|id| id.0.0).collect()
    }

    fn stored_epoch(&self) -> u64 {
        self.manager.store().cluster().map_or(0, |cluster| cluster.epoch)
    }

    fn role(&self, id: u128) -> Role {
        self.manager.store().node(NodeId::new(id)).unwrap().spec.role
    }
}

const fn now(mono: Time) -> Now {
    Now { mono, wall: Wall(1) }
}

/// The log of a three-manager cluster. Its last entry creates a service, which has no task yet.
pub(super) fn three_manager_log() -> (Vec<Entry>, HardState) {
    let mut harness = Harness::new();
    let last = harness.log.len();
    let spec = fixture::spec("web", "image", 1).validate().unwrap();
    let command = Command::CreateService { spec: Box::new(spec) };
    harness.step(Input::Command { request: RequestId::new(30), command });
    harness.log.truncate(last + 1);
    (harness.log, harness.hard_state)
}

fn add_manager(id: u128) -> Command {
    Command::AddNode {
        id: NodeId::new(id),
        description: Box::new(NodeDescription::default()),
        role: Role::Manager,
        address: format!("10.0.0.{id}"),
        manager: Some(format!("10.0.0.{id}:2377")),
    }
}

#[test]
fn force_new_cluster_continues_alone_in_a_new_epoch() {
    let mut harness = Harness::new();
    harness.now = Time(0) + Span::from_secs(60);
    harness.step(Input::Tick);
    assert!(!harness.manager.is_leader(), "the leader steps down without a quorum");
    harness.force_new_cluster();
    assert!(harness.manager.is_leader());
    assert_eq!(harness.voters(), [LOCAL_ID]);
    assert_eq!(harness.stored_epoch(), 2);
    assert_eq!(
        [harness.role(7), harness.role(8), harness.role(9)],
        [Role::Manager, Role::Worker, Role::Worker]
    );
    let other = harness.manager.store().node(NodeId::new(8)).unwrap();
    assert_eq!(other.manager, None, "a demoted node has no manager address");
    // It accepts writes, and the new epoch survives a restart.
    harness.step(Input::Command { request: RequestId::new(20), command: add_manager(10) });
    assert!(harness.manager.store().node(NodeId::new(10)).is_some());
    harness.restart(harness.hard_state);
    assert_eq!((harness.voters()[0], harness.manager.raft.epoch()), (LOCAL_ID, 2));
    assert_eq!(harness.stored_epoch(), 2, "the epoch was committed before the restart");
}

#[test]
fn force_new_cluster_cancels_the_demotion_of_the_survivor() {
    let mut harness = Harness::new();
    let id = NodeId::new(LOCAL_ID);
    let version = harness.manager.store().node(id).unwrap().meta.version;
    let command = Command::UpdateNode { id, version, spec: NodeSpec::default() };
    harness.step(Input::Command { request: RequestId::new(30), command });
    harness.ack_log(8);
    assert_eq!(harness.role(LOCAL_ID), Role::Worker, "the demotion is committed");
    harness.force_new_cluster();
    assert_eq!(harness.voters(), [LOCAL_ID]);
    assert_eq!(
        [harness.role(7), harness.role(8), harness.role(9)],
        [Role::Manager, Role::Worker, Role::Worker]
    );
    let survivor = harness.manager.store().node(id).unwrap();
    assert_eq!(survivor.manager.as_deref(), Some("10.0.0.7:2377"));
}

#[test]
fn a_lost_manager_can_be_removed_directly_after_a_takeover() {
    let mut harness = Harness::new();
    harness.force_new_cluster();
    let id = NodeId::new(8);
    let version = harness.manager.store().node(id).unwrap().meta.version;
    let spec = NodeSpec { role: Role::Manager, ..NodeSpec::default() };
    let command = Command::UpdateNode { id, version, spec };
    harness.step(Input::Command { request: RequestId::new(30), command });
    assert_eq!(harness.role(8), Role::Manager);
    assert_eq!(harness.manager.node_state(id), NodeState::Unknown);
    let (request, command) = (RequestId::new(31), Command::RemoveNode { id, force: false });
    harness.step(Input::Command { request, command });
    assert_eq!(harness.replies.last(), Some(&(request, Ok(None))));
    assert!(harness.manager.store().node(id).is_none());
}

#[test]
fn force_new_cluster_commits_in_flight_requests() {
    let mut harness = Harness::new();
    let spec = fixture::spec("web", "image", 1).validate().unwrap();
    let command = Command::CreateService { spec: Box::new(spec) };
    let request = RequestId::new(30);
    harness.step(Input::Command { request, command: command.clone() });
    harness.replies.clear();
    harness.force_new_cluster();
    let take_replies = |harness: &mut Harness| std::mem::take(&mut harness.replies);
    assert_eq!(take_replies(&mut harness), [(request, Err(CommandError::Unavailable))]);
    let id = harness.manager.store().services().next().expect("the service is committed").id;
    harness.step(Input::Command { request, command });
    assert_eq!(take_replies(&mut harness), [(request, Ok(Some(id.0)))]);
}

#[test]
fn new_epoch_survives_a_crash_before_it_is_stored() {
    let mut harness = Harness::new();
    harness.force_new_cluster();
    let is_members = |entry: &Entry| matches!(entry.payload, Payload::Members(_));
    let forced = harness.log.iter().rposition(is_members).unwrap();
    harness.log.truncate(forced + 1);
    harness.restart(harness.hard_state);
    assert_eq!((harness.stored_epoch(), harness.manager.raft.epoch()), (1, 2), "Raft uses epoch 2");
    harness.step(Input::Tick);
    assert_eq!((harness.stored_epoch(), harness.manager.raft.epoch()), (2, 2));
    assert_eq!([harness.role(8), harness.role(9)], [Role::Worker, Role::Worker]);
    harness.restart(harness.hard_state);
    assert_eq!(harness.manager.raft.epoch(), 2, "a second restart keeps the epoch");
}

#[test]
fn messages_from_the_old_epoch_are_ignored() {
    let mut harness = Harness::new();
    harness.force_new_cluster();
    let (term, index) = (harness.manager.raft.term(), harness.manager.store().index());
    let body = Body::AppendOk { index: index + 100 };
    let message = Message { epoch: 1, term: term + 5, body };
    harness.sent.clear();
    harness.step(Input::Peer { from: NodeId::new(8), message });
    assert!(harness.manager.is_leader());
    assert_eq!((harness.manager.raft.term(), harness.manager.store().index()), (term, index));
    let epochs: Vec<u64> = harness.sent.iter().map(|(_, message)| message.epoch).collect();
    assert!(epochs.iter().all(|epoch| *epoch == 2), "responses carry the new epoch: {epochs:?}");
}

#[test]
fn uncommitted_epoch_in_the_log_is_not_reused() {
    let mut harness = Harness::new();
    // A leader of a new epoch wrote this entry, and the node lost power before it learned of the
    // commit.
    let last = harness.log.last().unwrap().clone();
    let mut cluster = harness.manager.store().cluster().unwrap().as_ref().clone();
    cluster.epoch = 5;
    let entry = entry::Entry {
        request: RequestId::new(99),
        time: Wall(1),
        preconditions: Vec::new(),
        changes: vec![Change::Put(Object::Cluster(Box::new(cluster)))],
    };
    let payload = Payload::Command(codec::encode_entry(&entry, 1).unwrap().into());
    harness.log.push(Entry { index: last.index + 1, term: last.term, payload });
    let commit = last.index;
    harness.restart(HardState { commit, ..harness.hard_state });
    assert_eq!(harness.stored_epoch(), 1);
    assert_eq!(harness.manager.raft.epoch(), 5, "other nodes may have seen epoch 5");
    harness.force_new_cluster();
    assert_eq!((harness.manager.raft.epoch(), harness.stored_epoch()), (6, 6));
}

#[test]
fn workers_never_see_an_unpersisted_term() {
    let mut manager = Manager::new(config(), Recovered::default(), now(Time(0))).unwrap();
    let mut out = Vec::new();
    manager.bootstrap(now(Time(0)), NodeDescription::default(), &mut out);
    let mut terms = Vec::new();
    for round in 0..3 {
        let Command::AddNode { id, description, address, .. } = add_manager(20 + round) else {
            unreachable!()
        };
        let role = Role::Worker;
        let command = Command::AddNode { id, description, role, address, manager: None };
        let request = RequestId::new(round);
        manager.step(now(Time(0)), Input::Command { request, command }, &mut out);
        // Only the first round's writes succeed.
        while let Some(at) = out.iter().position(|it| matches!(it, Output::Persist { .. })) {
            let Output::Persist { ticket, .. } = out.remove(at) else { unreachable!() };
            let reason = "no space left on device".to_owned();
            let input = match round {
                0 => Input::Persisted { ticket },
                _ => Input::PersistFailed { ticket, reason },
            };
            manager.step(now(Time(0)), input, &mut out);
        }
        let (node, description) = (NodeId::new(20), NodeDescription::default());
        manager.step(
            now(Time(0)),
            Input::WorkerJoined { node, description, feature_level: OLDEST_LEVEL },
            &mut out,
        );
        for output in out.drain(..) {
            if let Output::Assign { node: to, assignments } = output
                && to == node
            {
                terms.push((manager.raft.term(), assignments.fence.term));
            }
        }
    }
    terms.dedup();
    assert_eq!(terms, [(1, 1), (2, 1), (3, 1)], "(current term, term sent to the worker)");
}

#[test]
fn bootstrap_is_retried_after_a_full_disk() {
    let mut harness =
        Harness::with_manager(Manager::new(config(), Recovered::default(), now(Time(0))).unwrap());
    harness.disk_full = true;
    let mut out = Vec::new();
    harness.manager.bootstrap(now(Time(0)), NodeDescription::default(), &mut out);
    harness.handle_outputs(out);
    assert!(!harness.manager.is_bootstrapped() && harness.log.is_empty());
    harness.disk_full = false;
    harness.step(Input::Tick);
    assert!(!harness.manager.is_bootstrapped(), "the retry waits for the backoff");
    for _ in 0..10 {
        harness.now = harness.manager.deadline().expect("a retry is scheduled");
        harness.step(Input::Tick);
        if harness.manager.is_bootstrapped() {
            return;
        }
    }
    panic!("not bootstrapped at {:?}", harness.now);
}

#[test]
fn forced_epoch_is_dropped_if_the_disk_is_full() {
    let mut harness = Harness::new();
    harness.now = Time(0) + Span::from_secs(60);
    harness.step(Input::Tick);
    harness.disk_full = true;
    harness.force_new_cluster();
    assert_eq!((harness.manager.is_leader(), harness.manager.raft.epoch()), (false, 1));
    assert_eq!(harness.voters(), [7, 8, 9], "the membership is unchanged");
    // The other managers return. Their entries must not be mistaken for the start of a new epoch.
    harness.disk_full = false;
    let (last, term) = (harness.log.last().unwrap().clone(), harness.manager.raft.term() + 5);
    let entry = |by| Entry { index: last.index + by, term, payload: Payload::Noop };
    let entries = vec![entry(1), entry(2)];
    let (previous_index, previous_term) = (last.index, last.term);
    let body = Body::Append { previous_index, previous_term, entries, commit: last.index };
    let message = Message { epoch: 1, term, body };
    harness.step(Input::Peer { from: NodeId::new(8), message });
    assert_eq!(harness.log.len() as u64, last.index + 2, "the entries are appended");
    assert_eq!(harness.manager.raft.epoch(), 1);
}

#[test]
fn force_new_cluster_does_nothing_before_bootstrap() {
    let mut manager = Manager::new(config(), Recovered::default(), now(Time(0))).unwrap();
    let mut out = Vec::new();
    manager.force_new_cluster(now(Time(0)), &mut out);
    assert!(out.is_empty(), "{out:?}");
    assert!(!manager.is_leader());
}

#[test]
fn report_during_a_failed_leadership_transfer_is_logged() {
    let mut harness = Harness::new();
    let spec = fixture::spec("web", "image", 1).validate().unwrap();
    let command = Command::CreateService { spec: Box::new(spec) };
    harness.step(Input::Command { request: RequestId::new(30), command });
    let (node, description) = (NodeId::new(LOCAL_ID), NodeDescription::default());
    harness.step(Input::WorkerJoined { node, description, feature_level: OLDEST_LEVEL });
    (0..4).for_each(|_| harness.ack_log(8));
    let task = harness.manager.store().tasks().next().unwrap().as_ref().clone();
    assert_eq!(task.node, Some(node));
    // The target does not respond, so the transfer times out.
    let command = Command::Transfer { to: Some(NodeId::new(9)) };
    harness.step(Input::Command { request: RequestId::new(31), command });
    let status = status(TaskState::Running, Wall(2), "started");
    let statuses = vec![(task.id, status)];
    harness.step(Input::Report { node, report: Report { statuses, ..Report::default() } });
    for _ in 0..20 {
        harness.now = harness.now + Span::from_millis(150);
        harness.step(Input::Tick);
        harness.ack_log(8);
    }
    assert!(harness.manager.is_leader());
    assert_eq!(harness.manager.store().task(task.id).unwrap().status.state, TaskState::Running);
}

#[test]
fn stopping_leader_transfers_to_a_caught_up_follower_and_rejects_writes() {
    let mut harness = Harness::new();
    let spec = fixture::spec("web", "image", 1).validate().unwrap();
    let command = Command::CreateService { spec: Box::new(spec) };
    harness.step(Input::Command { request: RequestId::new(30), command: command.clone() });
    // Manager 9 has not received the entry.
    (0..4).for_each(|_| harness.ack_log(8));
    harness.sent.clear();
    harness.step(Input::Stopping);
    let transfer_target =
        |(to, message): &(NodeId, Message)| matches!(message.body, Body::TimeoutNow).then_some(*to);
    assert_eq!(
        harness.sent.iter().filter_map(transfer_target).collect::<Vec<_>>(),
        [NodeId::new(8)]
    );
    harness.replies.clear();
    harness.step(Input::Command { request: RequestId::new(31), command });
    assert!(matches!(harness.replies[..], [(_, Err(_))]), "{:?}", harness.replies);
}

#[test]
fn joining_worker_waits_for_planned_entries_to_commit() {
    let mut harness = Harness::new();
    (0..4).for_each(|_| harness.ack_log(8));
    let spec = fixture::spec("web", "image", 1).validate().unwrap();
    let command = Command::CreateService { spec: Box::new(spec) };
    harness.step(Input::Command { request: RequestId::new(30), command });
    let planned = harness.manager.leader.planned.index();
    assert!(planned > harness.manager.store().index(), "the entry is in flight");
    let (node, description) = (NodeId::new(LOCAL_ID), NodeDescription::default());
    harness.step(Input::WorkerJoined { node, description, feature_level: OLDEST_LEVEL });
    assert_eq!(harness.assigned, []);
    harness.ack_log(8);
    assert!(harness.manager.store().index() >= planned);
    assert_eq!(harness.assigned.first(), Some(&node));
}

#[test]
fn bootstrap_applies_the_requested_options() {
    let mut harness =
        Harness::with_manager(Manager::new(config(), Recovered::default(), now(Time(0))).unwrap());
    let pools = vec!["10.20.0.0/16".parse().unwrap()];
    let options = BootstrapOptions {
        rebalance: true,
        availability: Availability::Drain,
        task_history_limit: Some(2),
        pools,
        subnet_prefix: Some(26),
    };
    harness.manager.set_bootstrap_options(options);
    let mut out = Vec::new();
    harness.manager.bootstrap(now(Time(0)), NodeDescription::default(), &mut out);
    harness.handle_outputs(out);
    let store = &harness.manager.leader.planned;
    assert_eq!(store.cluster().unwrap().task_history_limit, 2);
    assert!(store.cluster().unwrap().rebalance);
    let node = store.nodes().next().unwrap();
    assert_eq!(node.spec.availability, Availability::Drain);
    let ingress = store.network_named("ingress").unwrap();
    assert_eq!(ingress.subnet.to_string(), "10.20.0.0/26");
}
