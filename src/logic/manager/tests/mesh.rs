//! Tests that incremental mesh updates always match a full sync.

use std::collections::BTreeMap;

use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::Wall;
use skep_model::entry::{Change, Entry};
use skep_model::network::GWBRIDGE;
use skep_model::node::NodeState;
use skep_model::object::{Object, ObjectId};
use skep_model::service::{NetworkAttachment, PublishMode};
use skep_model::task::{Address, Task, TaskState};

use crate::fixture;
use crate::manager::io::Output;
use crate::manager::mesh::Mesh;
use crate::mesh::{MeshRecord, MeshRecords, RecordKey};
use crate::scheduler::NodeTable;
use crate::store::{INTERNAL_REQUEST, Store};

/// 1 is the ingress network, 2 Docker's bridge, the others are users'.
const NETWORKS: u128 = 5;

struct Harness {
    store: Store,
    nodes: NodeTable,
    mesh: Mesh,
    received: BTreeMap<NodeId, MeshRecords>,
    /// The number of messages sent.
    sent_count: usize,
}

impl Harness {
    fn new() -> Self {
        let (store, nodes, mesh) = (Store::default(), NodeTable::default(), Mesh::default());
        let mut harness = Self { store, nodes, mesh, received: BTreeMap::new(), sent_count: 0 };
        let names = ["ingress", GWBRIDGE, "a", "b", "c"];
        let networks = (1..=NETWORKS).zip(names);
        let networks = networks.map(|(id, name)| fixture::network(id, name, 16));
        harness.write(networks.map(|it| Change::Put(Object::Network(Box::new(it)))).collect());
        for id in 1..=4 {
            harness.write(vec![put_node(id)]);
        }
        harness
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (request, time, preconditions) = (INTERNAL_REQUEST, Wall(1), Vec::new());
        let entry = Entry { request, time, preconditions, changes };
        let applied = self.store.apply(self.store.index() + 1, &entry);
        self.mesh.on_commit(&applied);
        self.flush();
    }

    fn flush(&mut self) {
        let mut out = Vec::new();
        self.mesh.flush(&self.store, |node| self.nodes.state(node) == NodeState::Down, &mut out);
        self.sent_count += out.len();
        for output in out {
            let Output::Mesh { node, update } = output else { panic!("{output:?}") };
            self.received.get_mut(&node).expect("the node has a session").apply(update);
        }
    }

    fn join(&mut self, node: NodeId) {
        self.received.entry(node).or_default();
        self.mesh.join(node);
        self.flush();
    }

    fn check(&self) {
        let (mut mesh, mut out) = (Mesh::default(), Vec::new());
        self.received.keys().for_each(|node| mesh.join(*node));
        mesh.resync_all(&self.store);
        mesh.flush(&self.store, |node| self.nodes.state(node) == NodeState::Down, &mut out);
        assert_eq!(out.len(), self.received.len());
        for output in out {
            let Output::Mesh { node, update } = output else { panic!("{output:?}") };
            let mut records = MeshRecords::default();
            records.apply(update);
            assert_eq!(self.received[&node], records, "{node}");
        }
    }
}

fn put_node(id: u128) -> Change {
    let address = format!("192.168.0.{id}");
    let node = skep_model::node::Node { address, ..fixture::node(id) };
    Change::Put(Object::Node(Box::new(node)))
}

/// A task of the service on a node, in a state.
fn task(id: u128, service: u128, node_id: u128, state: TaskState) -> Task {
    let mut task = fixture::task(id, service);
    task.node = Some(NodeId::new(node_id));
    task.status.state = state;
    // Services with an even number publish a port.
    let first = if service.is_multiple_of(2) { 1 } else { 2 };
    if first == 1 {
        task.ports =
            vec![fixture::port(u16::try_from(8_000 + service).unwrap(), PublishMode::Ingress)];
    }
    let address = |network: u128| Address {
        network: NetworkId::new(network),
        address: [10, 0, u8::try_from(network).unwrap(), u8::try_from(id).unwrap()].into(),
    };
    task.addresses = [first, 3 + service % 3].map(address).to_vec();
    task
}

/// Applies a random session change, node state change or entry.
fn random_step(harness: &mut Harness, rng: &mut Rng) {
    let node_id = NodeId::new(u128::from(1 + rng.below(4)));
    match rng.below(12) {
        0 => harness.join(node_id),
        1 => {
            harness.received.remove(&node_id);
            harness.mesh.leave(node_id);
        }
        2 => {
            let state = if rng.below(2) == 0 { NodeState::Down } else { NodeState::Ready };
            harness.nodes.set_state(node_id, state);
            harness.mesh.state_changed(&harness.store, node_id);
            harness.flush();
        }
        _ => {
            let count = 1 + rng.below(4);
            harness.write((0..count).map(|_| random_change(rng)).collect());
        }
    }
}

fn random_change(rng: &mut Rng) -> Change {
    let mut pick = |count: u64| u128::from(rng.below(count));
    let (id, node_id) = (1 + pick(40), 1 + pick(4));
    match pick(9) {
        0 => {
            let mut service = fixture::service(1 + id % 6, &format!("s{}", 1 + id % 6));
            let network = NetworkId::new(3 + (1 + id % 6) % 3);
            let aliases = vec![format!("alias{node_id}")];
            service.spec.task.networks =
                vec![NetworkAttachment { address: None, network, aliases }];
            if pick(2) == 0 {
                service.ports = vec![fixture::port(8_080, PublishMode::Ingress)];
            }
            Change::Put(Object::Service(Box::new(service)))
        }
        1 => Change::Remove(ObjectId::Service(ServiceId::new(1 + id % 6))),
        2 => Change::Remove(ObjectId::Task(TaskId::new(id))),
        3 => put_node(node_id),
        4 => Change::Remove(ObjectId::Node(NodeId::new(node_id))),
        _ => {
            let states =
                [TaskState::Assigned, TaskState::Running, TaskState::Running, TaskState::Failed];
            let state = states[usize::try_from(pick(4)).unwrap()];
            let mut task = task(id, 1 + id % 6, 1 + id % 4, state);
            if pick(5) == 0 {
                task.desired = TaskState::Shutdown;
            }
            Change::Put(Object::Task(Box::new(task)))
        }
    }
}

#[test]
fn incremental_updates_match_a_full_sync() {
    for seed in 0..10 {
        let (mut harness, mut rng) = (Harness::new(), Rng::new(seed));
        for _step in 0..200 {
            random_step(&mut harness, &mut rng);
            harness.check();
        }
    }
}

#[test]
fn one_message_per_node_per_entry_and_none_without_changes() {
    let mut harness = Harness::new();
    for node in 1..=3 {
        harness.join(NodeId::new(node));
    }
    let before = harness.sent_count;
    let fifty = |state| (1..=50).map(|id| task(id, 2, 1 + id % 3, state)).collect::<Vec<_>>();
    let put = |tasks: Vec<Task>| {
        tasks.into_iter().map(|task| Change::Put(Object::Task(Box::new(task)))).collect()
    };
    harness.write(put(fifty(TaskState::Running)));
    assert_eq!(harness.sent_count - before, 3);
    harness.flush();
    harness.write(put(fifty(TaskState::Running)));
    assert_eq!(harness.sent_count - before, 3, "an unchanged record is not resent");
    // A node's tasks stop serving while it is down.
    let served = |harness: &Harness| {
        let records = harness.received[&NodeId::new(3)].iter();
        let serves = |record: &&MeshRecord| matches!(record, MeshRecord::Task { serving: true, ports, .. } if !ports.is_empty());
        records.filter(serves).count()
    };
    assert_eq!(served(&harness), 50);
    for (state, count) in [(NodeState::Down, 34), (NodeState::Ready, 50)] {
        harness.nodes.set_state(NodeId::new(1), state);
        harness.mesh.state_changed(&harness.store, NodeId::new(1));
        harness.flush();
        assert_eq!(served(&harness), count);
    }
}

#[test]
fn a_task_that_will_never_start_gives_up_a_borrowed_address() {
    use TaskState::{Preparing, Remove, Running, Shutdown, Starting};
    let cases = [
        (true, Preparing, Running, true),
        (true, Preparing, Shutdown, false),
        (true, Preparing, Remove, false),
        (true, Starting, Remove, true),
        (true, Running, Remove, true),
        (false, Preparing, Remove, true),
    ];
    for (is_sole_replica, state, desired, has_record) in cases {
        let mut harness = Harness::new();
        harness.join(NodeId::new(1));
        let mut task = Task { is_sole_replica, ..task(1, 1, 1, state) };
        let network = task.addresses[1].network;
        task.spec.networks = vec![NetworkAttachment { address: None, network, aliases: vec![] }];
        for task in [task.clone(), Task { desired, ..task }] {
            harness.write(vec![Change::Put(Object::Task(Box::new(task)))]);
        }
        let key = RecordKey::Task(network, TaskId::new(1));
        let record = harness.received[&NodeId::new(1)].get(key);
        assert_eq!(record.is_some(), has_record, "{is_sole_replica} {state:?} {desired:?}");
    }
}

#[test]
fn node_receives_only_its_own_networks() {
    let mut harness = Harness::new();
    harness.join(NodeId::new(1));
    harness.join(NodeId::new(2));
    // Service 1 publishes nothing and is on network 4.
    harness.write(vec![Change::Put(Object::Task(Box::new(task(1, 1, 1, TaskState::Running))))]);
    let tasks = |harness: &Harness, node| {
        let records = harness.received[&NodeId::new(node)].iter();
        records.filter(|record| matches!(record, MeshRecord::Task { .. })).count()
    };
    assert_eq!((tasks(&harness, 1), tasks(&harness, 2)), (1, 0));
    harness.write(vec![Change::Put(Object::Task(Box::new(task(2, 1, 2, TaskState::Assigned))))]);
    assert_eq!((tasks(&harness, 1), tasks(&harness, 2)), (2, 2), "before the second one starts");
    harness.write(vec![Change::Put(Object::Task(Box::new(task(2, 1, 2, TaskState::Failed))))]);
    assert_eq!((tasks(&harness, 1), tasks(&harness, 2)), (1, 0));
}
