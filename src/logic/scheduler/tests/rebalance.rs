//! Tests of which task is rebalanced, and that rebalancing terminates.

use std::sync::Arc;

use proptest::prelude::*;
use skep_base::id::{NodeId, ServiceId, TaskId};
use skep_base::time::{Now, Span, Time, Wall};
use skep_model::entry::{Change, Entry};
use skep_model::node::NodeState;
use skep_model::object::Object;
use skep_model::service::{
    Mode, Mount, MountKind, OnDisconnect, Propagation, Service, UpdateState, UpdateStatus,
};
use skep_model::task::{Task, TaskState};

use super::node;
use crate::fixture;
use crate::scheduler::rebalance::{
    LastMove, MOVE_TIMEOUT, REBALANCE_INTERVAL, RebalanceDecision, rebalance,
};
use crate::scheduler::{NodeTable, Overlay};
use crate::store::{INTERNAL_REQUEST, Store};

const SERVICE: ServiceId = ServiceId::new(1);

fn now(seconds: u64) -> Now {
    Now { mono: Time(Span::from_secs(seconds).0), wall: Wall(0) }
}

/// A cluster with rebalancing enabled.
struct Harness {
    store: Store,
    nodes: NodeTable,
}

impl Harness {
    /// Service 1 with one task on each of these nodes, in slots from 1; nodes from 1 to 4.
    fn new(on: &[u128]) -> Self {
        let mut harness = Self { store: Store::default(), nodes: NodeTable::default() };
        let mut cluster = fixture::cluster(1);
        cluster.rebalance = true;
        harness.put(Object::Cluster(Box::new(cluster)));
        for id in 1..=4 {
            harness.put(Object::Node(Box::new(node(id))));
            harness.nodes.set_state(NodeId::new(id), NodeState::Ready);
        }
        let mut service = fixture::service(1, "web");
        service.spec.mode = Mode::Replicated { replicas: u64::try_from(on.len()).unwrap() };
        harness.put(Object::Service(Box::new(service)));
        for (slot, on) in (1..).zip(on) {
            let mut task = fixture::task(u128::from(slot), 1);
            (task.slot, task.node) = (slot, Some(NodeId::new(*on)));
            task.status.state = TaskState::Running;
            harness.put(Object::Task(Box::new(task)));
        }
        harness
    }

    fn put(&mut self, object: Object) {
        let (preconditions, changes) = (Vec::new(), vec![Change::Put(object)]);
        let entry = Entry { request: INTERNAL_REQUEST, time: Wall(0), preconditions, changes };
        for effect in self.store.apply(self.store.index() + 1, &entry).effects {
            self.nodes.apply(&effect);
        }
    }

    fn edit_service(&mut self, change: impl FnOnce(&mut Service)) {
        let mut service = Arc::unwrap_or_clone(Arc::clone(self.store.service(SERVICE).unwrap()));
        change(&mut service);
        // A placement change alone does not make tasks outdated.
        self.put(Object::Service(Box::new(service)));
    }

    fn edit_task(&mut self, id: u128, change: impl FnOnce(&mut Task)) {
        let task = self.store.task(TaskId::new(id)).unwrap();
        let mut task = task.as_ref().clone();
        change(&mut task);
        self.put(Object::Task(Box::new(task)));
    }

    /// The number of the task that is to move.
    fn task_to_move(&self) -> Option<u128> {
        rebalance(&self.store, &self.nodes, now(0), None).task.map(|(service, task)| {
            assert_eq!(service, SERVICE);
            task.0.0
        })
    }
}

#[test]
fn task_moves_when_node_counts_differ_by_two() {
    for (on, moves) in [
        (&[1, 2, 3, 4][..], None),
        (&[1, 1, 2, 3], Some(2)),
        (&[1, 2, 3, 1], Some(4)),
        // Four nodes, five tasks: as even as it can be.
        (&[1, 1, 2, 3, 4], None),
        (&[1, 1, 2, 2, 3, 3], Some(6)),
        (&[1, 1, 2, 2, 2, 3], Some(5)),
        (&[1, 1], Some(2)),
        (&[1, 2], None),
        (&[1], None),
        (&[], None),
    ] {
        assert_eq!(Harness::new(on).task_to_move(), moves, "{on:?}");
    }
}

#[test]
fn nothing_moves_when_rebalancing_is_disabled() {
    let mut harness = Harness::new(&[1, 1, 1]);
    harness.put(Object::Cluster(Box::new(fixture::cluster(1))));
    let nothing = RebalanceDecision::default();
    assert_eq!(rebalance(&harness.store, &harness.nodes, now(0), None), nothing);
}

fn mount(kind: MountKind, read_only: bool) -> Mount {
    Mount::new("/data".to_owned(), read_only, kind)
}

fn volume(name: &str) -> MountKind {
    let (name, labels) = (name.to_owned(), Default::default());
    MountKind::Volume { name, labels, no_copy: false, subpath: String::new() }
}

fn bind() -> MountKind {
    let source = "/srv".to_owned();
    MountKind::Bind { source, propagation: Propagation::Rprivate, non_recursive: false }
}

/// A change to the service, and whether a task then moves.
type Case = (fn(&mut Service), bool);

#[test]
fn only_stateless_settled_replicated_services_move() {
    fn update(service: &mut Service, state: UpdateState) {
        let (started, completed, message) = (None, None, String::new());
        service.update_status =
            Some(UpdateStatus { state, started, completed, message, ..<_>::default() });
    }
    let cases: [Case; 14] = [
        (|_| {}, true),
        (|it| it.spec.task.container.mounts = vec![mount(volume("data"), false)], false),
        (|it| it.spec.task.container.mounts = vec![mount(volume("data"), true)], true),
        (|it| it.spec.task.container.mounts = vec![mount(volume(""), false)], true),
        (|it| it.spec.task.container.mounts = vec![mount(bind(), false)], false),
        (|it| it.spec.task.container.mounts = vec![mount(bind(), true)], true),
        (|it| it.spec.mode = Mode::Global, false),
        (|it| it.spec.mode = Mode::ReplicatedJob { max_concurrent: 3, total: 3 }, false),
        (|it| it.spec.task.on_disconnect = OnDisconnect::Stop, false),
        (|it| update(it, UpdateState::Updating), false),
        (|it| update(it, UpdateState::Paused), false),
        (|it| update(it, UpdateState::Completed), true),
        // The replica count must be met, with no outdated task.
        (|it| it.spec.mode = Mode::Replicated { replicas: 4 }, false),
        (
            |it| {
                it.spec_version = 2;
                it.spec.task.force_update = 1;
            },
            false,
        ),
    ];
    for (index, (change, moves)) in cases.into_iter().enumerate() {
        let mut harness = Harness::new(&[1, 1, 1]);
        harness.edit_service(change);
        assert_eq!(harness.task_to_move().is_some(), moves, "{index}");
    }
}

#[test]
fn unsettled_service_is_rechecked_later() {
    let changes: [fn(&mut Task); 4] = [
        |task| task.status.state = TaskState::Preparing,
        |task| task.desired = TaskState::Ready,
        |task| task.desired = TaskState::Shutdown,
        |task| task.status.state = TaskState::Failed,
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut harness = Harness::new(&[1, 1, 1]);
        harness.edit_task(1, change);
        let decision = rebalance(&harness.store, &harness.nodes, now(0), None);
        let next_check = Some(Time(REBALANCE_INTERVAL.0));
        assert_eq!(decision, RebalanceDecision { task: None, next_check }, "{index}");
    }
    let even = Harness::new(&[1, 2, 3]);
    let decision = rebalance(&even.store, &even.nodes, now(0), None);
    assert_eq!(decision, RebalanceDecision::default(), "nothing to wait for");
}

#[test]
fn moves_are_serialized_and_rate_limited() {
    let mut harness = Harness::new(&[1, 1, 1]);
    let mut other = fixture::service(2, "other");
    other.spec.mode = Mode::Replicated { replicas: 1 };
    harness.put(Object::Service(Box::new(other)));
    let last = Some(LastMove { service: ServiceId::new(2), at: Time(0) });
    let check_at =
        |harness: &Harness, seconds| rebalance(&harness.store, &harness.nodes, now(seconds), last);
    assert_eq!(
        check_at(&harness, 59),
        RebalanceDecision { task: None, next_check: Some(Time(REBALANCE_INTERVAL.0)) }
    );
    // The last moved service has not settled: it has no task.
    assert_eq!(check_at(&harness, 60).task, None);
    assert_eq!(check_at(&harness, MOVE_TIMEOUT.0 / 1_000_000 - 1).task, None);
    assert!(check_at(&harness, MOVE_TIMEOUT.0 / 1_000_000).task.is_some());
    let mut task = fixture::task(9, 2);
    (task.node, task.status.state) = (Some(NodeId::new(1)), TaskState::Running);
    harness.put(Object::Task(Box::new(task)));
    assert!(check_at(&harness, 60).task.is_some());
    assert_eq!(check_at(&harness, 60).next_check, Some(Time(2 * REBALANCE_INTERVAL.0)));
}

#[test]
fn services_take_turns() {
    let mut harness = Harness::new(&[1, 1]);
    let mut other = fixture::service(2, "other");
    other.spec.mode = Mode::Replicated { replicas: 2 };
    harness.put(Object::Service(Box::new(other)));
    for slot in 1..=2 {
        let mut task = fixture::task(u128::from(10 + slot), 2);
        (task.slot, task.node) = (slot, Some(NodeId::new(1)));
        task.status.state = TaskState::Running;
        harness.put(Object::Task(Box::new(task)));
    }
    let next = |last: Option<u128>| {
        let last = last.map(|id| LastMove { service: ServiceId::new(id), at: Time(0) });
        let decision = rebalance(&harness.store, &harness.nodes, now(60), last);
        decision.task.map(|(service, _)| service.0.0)
    };
    assert_eq!([next(None), next(Some(1)), next(Some(2))], [Some(1), Some(2), Some(1)]);
}

#[test]
fn nothing_moves_to_where_the_scheduler_would_not_place_it() {
    let mut harness = Harness::new(&[1, 1, 1]);
    harness.edit_service(|it| {
        it.spec.task.placement.constraints = vec!["node.labels.zone==z1".into()]
    });
    assert_eq!(harness.task_to_move(), None);
    harness.edit_service(|it| {
        it.spec.task.placement.constraints = vec!["node.labels.zone!=z2".into()];
    });
    assert_eq!(harness.task_to_move(), Some(3));
    for id in 2..=4 {
        harness.nodes.set_state(NodeId::new(id), NodeState::Down);
    }
    assert_eq!(harness.task_to_move(), None);
}

#[test]
fn branches_of_a_preference_are_evened_out_first() {
    // Nodes 1 and 2 in one branch, 3 and 4 in another.
    let harness = |on: &[u128]| {
        let mut harness = Harness::new(on);
        for id in 1..=4 {
            let mut node = node(id);
            node.spec.labels = [("dc".to_owned(), (id / 3).to_string())].into();
            harness.put(Object::Node(Box::new(node)));
        }
        harness.edit_service(|it| it.spec.task.placement.spread = vec!["node.labels.dc".into()]);
        harness
    };
    assert_eq!(harness(&[1, 2, 3, 4]).task_to_move(), None);
    assert_eq!(harness(&[1, 2, 1, 3, 4]).task_to_move(), None);
    assert_eq!(harness(&[1, 2, 1, 3]).task_to_move(), Some(3));
    // Inside a branch, too.
    assert_eq!(harness(&[1, 1, 3, 4]).task_to_move(), Some(2));
    assert_eq!(harness(&[1, 1, 3]).task_to_move(), Some(2));
    // A difference of one between branches is balanced, even if the other branch has emptier nodes.
    let mut even = harness(&[1, 2, 3]);
    for id in 1..=2 {
        let mut other = fixture::task(100 + id, 2);
        (other.node, other.status.state) = (Some(NodeId::new(id)), TaskState::Running);
        even.put(Object::Task(Box::new(other)));
    }
    assert_eq!(even.task_to_move(), None);
}

proptest! {
    #[test]
    fn rebalancing_terminates_with_an_even_spread(on in proptest::collection::vec(1..5u128, 2..14)) {
        let mut harness = Harness::new(&on);
        let mut moves = 0;
        while let Some(id) = harness.task_to_move() {
            moves += 1;
            prop_assert!(moves <= on.len(), "rebalancing oscillates");
            let mut task = harness.store.task(TaskId::new(id)).unwrap().as_ref().clone();
            task.node = None;
            let nodes = harness.nodes.clone();
            prop_assert!(Overlay::new(&nodes, Wall(0)).place(&mut task).is_ok());
            harness.put(Object::Task(Box::new(task)));
        }
        let mut counts = [0usize; 4];
        for task in harness.store.tasks() {
            counts[usize::try_from(task.node.unwrap().0.0 - 1).unwrap()] += 1;
        }
        prop_assert!(counts.iter().max().unwrap() - counts.iter().min().unwrap() <= 1);
    }
}
