//! Tests of one node whose log writes succeed at once. The simulator covers clusters.

use std::collections::{BTreeMap, BTreeSet};

use skep_base::encoding::FEATURE_LEVEL;
use skep_base::id::{ClusterId, NodeId, RequestId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::cluster::BootstrapOptions;
use skep_model::cluster::Fence;
use skep_model::node::{NodeDescription, Role};
use skep_model::protocol::peer::{CertificateId, Refusal};
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::join_token::RootDigest;
use skep_model::security::unlock_key::UnlockKey;

use super::io::{Environment, Input, Output, SecurityOutput, StorageJob, StorageResult};
use super::{Config, LEADERLESS_TIMEOUT, Node};
use crate::command::Command;
use crate::command::CommandError;
use crate::fixture;
use crate::manager::{self, Manager};
use crate::trust::{StoredTrust, TrustRecord};
use crate::worker::queue::{self, WorkerQueue};
use crate::worker::{self, Worker};
use crate::worker_protocol::Assignments;

const ID: NodeId = NodeId::new(1);

struct FakeHost;

impl Environment for FakeHost {
    fn has_link(&self) -> bool {
        true
    }

    fn description(&self) -> NodeDescription {
        fixture::node(1).description
    }

    fn gossip_heartbeats(&self) -> BTreeMap<NodeId, Time> {
        BTreeMap::new()
    }

    fn nodes_with_key(&self, _: &[u8; 32]) -> BTreeSet<NodeId> {
        BTreeSet::new()
    }

    fn new_gossip_key(&self) -> Result<[u8; 32], String> {
        Ok([2; 32])
    }

    fn certificate(&self) -> CertificateId {
        CertificateId { root: RootDigest([1; 32]), issued: Wall(1) }
    }

    fn is_issued_by(&self, root: &[u8]) -> bool {
        root == [1]
    }

    fn parse_trust(&self, stored: StoredTrust) -> Result<TrustRecord, String> {
        Ok(TrustRecord::new(stored, self.certificate().root, Wall(0), Wall(0)))
    }

    fn new_trust(&self) -> Result<ClusterTrust, String> {
        Ok(fixture::trust())
    }
}

fn empty_manager() -> Manager {
    let config = manager::io::Config {
        node: ID,
        cluster: ClusterId::new(1),
        seed: [1; 32],
        report_batch: Span::ZERO,
        snapshot_after_bytes: 1 << 20,
        advertise: "10.0.0.1:2377".to_owned(),
        feature_level: FEATURE_LEVEL,
        timing: Default::default(),
    };
    Manager::new(config, Default::default(), Now::default()).unwrap()
}

struct Test {
    node: Node,
    now: Now,
}

impl Test {
    fn new(role: Role, has_unrecorded_tasks: bool) -> Self {
        let config = worker::io::Config {
            node: ID,
            description: FakeHost.description(),
            seed: [1; 32],
            recovered: Vec::new(),
            fence: Fence::default(),
            single_manager: false,
            previous_mesh: None,
            local_stops: <_>::default(),
            claims: Default::default(),
            sealed: Default::default(),
        };
        let worker = WorkerQueue::new(Worker::new(config, Now::default()), has_unrecorded_tasks);
        let manager = (role == Role::Manager).then(empty_manager);
        let config = Config { node: ID, worker, manager, managers: Vec::new(), seed: [2; 32] };
        Self { node: Node::new(config), now: Now::default() }
    }

    /// The leader of a new cluster with autolock, whose reseal is running.
    fn resealing() -> Self {
        let (mut test, mut out) = (Self::new(Role::Manager, false), Vec::new());
        test.node.configure_cluster(BootstrapOptions::default(), Some(UnlockKey([3; 32])));
        test.node.start(test.now, &FakeHost, &mut out);
        assert_eq!(jobs(&test.finish(out)), "reseal");
        test
    }

    /// Handles the inputs as one batch.
    fn step(&mut self, inputs: impl IntoIterator<Item = Input>) -> Vec<Output> {
        let mut out = Vec::new();
        inputs.into_iter().for_each(|input| self.node.step(self.now, input, &FakeHost, &mut out));
        self.finish(out)
    }

    fn finish(&mut self, mut out: Vec<Output>) -> Vec<Output> {
        while self.node.advance(self.now, &FakeHost, &mut out) {}
        let last_write = out.iter().rev().find_map(|output| match output {
            Output::Manager(manager::io::Output::Persist { ticket, .. }) => Some(*ticket),
            _ => None,
        });
        if let Some(ticket) = last_write {
            out.extend(self.step([Input::Manager(manager::io::Input::Persisted { ticket })]));
        }
        out
    }
}

fn jobs(outputs: &[Output]) -> String {
    let name = |output: &Output| match output {
        Output::Storage(StorageJob::CreateLog) => "create",
        Output::Storage(StorageJob::DeleteLog) => "delete",
        Output::Storage(StorageJob::Reseal { .. }) => "reseal",
        Output::RetireLog => "retire",
        _ => "",
    };
    outputs.iter().map(name).collect()
}

fn input(word: &str) -> Input {
    match word {
        "promote" => Input::CertificateRenewed(Role::Manager),
        "demote" => Input::CertificateRenewed(Role::Worker),
        "removed" => Input::SessionRefused(Refusal::Removed),
        "created" => Input::Storage(StorageResult::LogCreated(Ok(Box::new(empty_manager())))),
        "deleted" => Input::Storage(StorageResult::LogDeleted),
        "resealed" => Input::Storage(StorageResult::Resealed { turned_on: true }),
        _ => panic!("{word}"),
    }
}

#[test]
fn the_log_follows_the_certificate_one_job_at_a_time() {
    let mut test = Test::resealing();
    // A batch of inputs, the job that it starts, and whether a manager runs afterwards.
    let steps = [
        ("demote", "", false),
        ("resealed", "delete", false),
        ("promote", "", false),
        ("deleted", "create", false),
        ("demote", "", false),
        ("created", "delete", false),
        ("deleted", "", false),
        ("promote", "create", false),
        ("created", "", true),
        ("promote", "", true),
        ("demote promote", "delete", false),
        ("deleted", "create", false),
        ("created", "", true),
        ("removed", "retire", false),
        ("removed", "", false),
        // A restore from an older backup can undo the removal.
        ("promote", "create", false),
    ];
    for (number, (batch, job, runs)) in steps.into_iter().enumerate() {
        let started = jobs(&test.step(batch.split(' ').map(input)));
        assert_eq!((&*started, test.node.manager().is_some()), (job, runs), "{number}: {batch}");
    }
}

#[test]
fn a_node_whose_promotion_has_begun_may_not_leave() {
    let mut test = Test::new(Role::Worker, false);
    assert_eq!(test.node.leave_refusal(), None);
    test.step([input("promote")]);
    assert!(test.node.leave_refusal().is_some());
}

#[test]
fn init_with_autolock_waits_for_the_reseal_and_replaces_the_private_key() {
    let mut test = Test::resealing();
    assert!(test.node.is_leader() && !test.node.has_persisted_epoch(1));
    let out = test.step([input("resealed")]);
    assert!(out.iter().any(|it| matches!(it, Output::Security(SecurityOutput::RenewCertificate))));
    assert!(test.node.has_persisted_epoch(1) && !test.node.has_persisted_epoch(2));
}

fn error(outputs: Vec<Output>) -> Option<CommandError> {
    outputs.into_iter().find_map(|output| match output {
        Output::Manager(manager::io::Output::Reply { reply, .. }) => reply.err(),
        _ => None,
    })
}

#[test]
fn a_command_without_a_leader_is_retried_until_the_timeout() {
    let mut test = Test::new(Role::Manager, false);
    let mut failure = error(test.step([Input::Command(RequestId::new(1), Command::Read)]));
    while failure.is_none() && test.now.mono <= Time(0) + LEADERLESS_TIMEOUT {
        test.now.mono = test.node.deadline(test.now.mono).unwrap();
        failure = error(test.step([Input::Tick]));
    }
    assert_eq!(failure, Some(CommandError::NotLeader { leader: None }));
    assert_eq!(test.now.mono, Time(0) + LEADERLESS_TIMEOUT);
}

#[test]
fn a_change_that_a_leader_may_have_received_is_retried_longer_and_says_so() {
    let (mut test, request) = (Test::new(Role::Manager, false), RequestId::new(1));
    test.step([Input::Command(request, Command::Transfer { to: None })]);
    let mut failure = error(test.step([Input::ForwardEnded(request, None)]));
    while failure.is_none() {
        test.now.mono = test.node.deadline(test.now.mono).unwrap();
        failure = error(test.step([Input::Tick]));
    }
    assert_eq!((failure, test.now.mono), (Some(CommandError::Unavailable), Time(28_000_000)));
}

#[test]
fn only_a_manager_may_forward_a_command() {
    let mut test = Test::resealing();
    for (from, is_refused) in [(ID, false), (NodeId::new(2), true)] {
        let input = Input::Forwarded { from, request: RequestId::new(1), command: Command::Read };
        assert_eq!(error(test.step([input])).is_some(), is_refused);
    }
}

#[test]
fn a_pending_command_is_not_refused_when_it_is_repeated() {
    let request = RequestId::new(1);
    let forward = |from| Input::Forwarded { from, request, command: Command::Read };
    assert_eq!(error(Test::resealing().step([ID, NodeId::new(2)].map(forward))), None);
}

#[test]
fn a_demoted_manager_gets_the_result_of_its_applied_command() {
    let (mut test, request) = (Test::resealing(), RequestId::new(1));
    let spec = Box::new(fixture::spec("web", "image", 1).validate().unwrap());
    let command = Command::CreateService { spec };
    for from in [ID, NodeId::new(2)] {
        let out = test.step([Input::Forwarded { from, request, command: command.clone() }]);
        let is_created = |it: &Output| {
            use manager::io::Output::Reply;

            use crate::command::Reply::Created;
            matches!(it, Output::Manager(Reply { reply: Ok(Created { .. }), .. }))
        };
        assert!(out.iter().any(is_created), "{from}: {out:?}");
    }
}

#[test]
fn assignments_wait_for_the_recovery_of_tasks_unless_the_queue_overflows() {
    let for_worker = |input| Input::Worker(queue::Input::Worker(input));
    let recovered = vec![Input::Worker(queue::Input::Recovered(Vec::new()))];
    let overflow = (0..1_024).map(|_| for_worker(worker::io::Input::Tick)).collect();
    for inputs in [recovered, overflow] {
        let mut test = Test::new(Role::Worker, true);
        let fence = Fence { epoch: 1, term: 1, index: 1 };
        let out = test.step([for_worker(worker::io::Input::Assignments(Assignments {
            fence,
            complete: true,
            tasks: Vec::new(),
            removed: Vec::new(),
            networks: Vec::new(),
            delivery: Default::default(),
            claims: None,
        }))]);
        assert!(matches!(out[..], [Output::Worker(queue::Output::Recover(_))]), "{out:?}");
        assert_eq!(test.node.worker().fence(), Fence::default());
        test.step(inputs);
        assert_eq!(test.node.worker().fence(), fence);
    }
}

/// A learner can know a higher term than a sole voter that has lost its last terms in a power cut.
#[test]
fn a_sole_voter_that_is_deposed_and_elected_in_one_step_admits_its_worker_again() {
    let mut test = Test::resealing();
    let raft = test.node.manager().unwrap().raft();
    let (epoch, term) = (raft.epoch(), raft.term() + 5);
    let body = skep_raft::io::Body::HeartbeatReply { read: 0 };
    let message = skep_raft::io::Message { epoch, term, body };
    test.step([Input::Manager(manager::io::Input::Peer { from: NodeId::new(2), message })]);
    assert!(test.node.is_leader());

    let spec = Box::new(fixture::spec("web", "image", 1).validate().unwrap());
    let (request, command) = (RequestId::new(1), Command::CreateService { spec });
    test.step([Input::Forwarded { from: ID, request, command }]);
    assert_eq!(test.node.worker().fence().term, term + 1, "the worker has received the task");
}
