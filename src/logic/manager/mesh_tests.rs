//! Tests that incremental mesh updates always match a full sync.

use std::collections::BTreeMap;

use super::io::Output;
use super::mesh::Mesh;
use crate::base::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::base::rng::Rng;
use crate::base::time::Wall;
use crate::logic::fixture;
use crate::logic::mesh::{Facts, MeshRecord};
use crate::logic::scheduler::Nodes;
use crate::logic::store::{OWN_REQUEST, Store};
use crate::model::entry::{Change, Entry};
use crate::model::network::GWBRIDGE;
use crate::model::node::NodeState;
use crate::model::object::{Object, ObjectId};
use crate::model::service::{NetworkAttachment, PublishMode};
use crate::model::task::{Address, Task, TaskState};

/// 1 is the ingress network, 2 Docker's bridge, the others are users'.
const NETWORKS: u128 = 5;

struct Lab {
    store: Store,
    nodes: Nodes,
    mesh: Mesh,
    known: BTreeMap<NodeId, Facts>,
    /// The number of messages sent.
    told: usize,
}

impl Lab {
    fn new() -> Self {
        let (store, nodes, mesh) = (Store::default(), Nodes::default(), Mesh::default());
        let mut lab = Self { store, nodes, mesh, known: BTreeMap::new(), told: 0 };
        let names = ["ingress", GWBRIDGE, "a", "b", "c"];
        let networks = (1..=NETWORKS).zip(names);
        let networks = networks.map(|(id, name)| fixture::network(id, name, 16));
        lab.write(networks.map(|it| Change::Put(Object::Network(Box::new(it)))).collect());
        for id in 1..=4 {
            lab.write(vec![put_node(id)]);
        }
        lab
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (request, time, preconditions) = (OWN_REQUEST, Wall(1), Vec::new());
        let entry = Entry { request, time, preconditions, changes };
        let applied = self.store.apply(self.store.index() + 1, &entry);
        self.mesh.note(&applied);
        self.flush();
    }

    fn flush(&mut self) {
        let mut out = Vec::new();
        self.mesh.flush(&self.store, |node| self.nodes.state(node) == NodeState::Down, &mut out);
        self.told += out.len();
        for output in out {
            let Output::Mesh { node, update } = output else { panic!("{output:?}") };
            self.known.get_mut(&node).expect("the node has a session").take(update);
        }
    }

    fn join(&mut self, node: NodeId) {
        self.known.entry(node).or_default();
        self.mesh.join(node);
        self.flush();
    }

    fn check(&self) {
        let (mut mesh, mut out) = (Mesh::default(), Vec::new());
        self.known.keys().for_each(|node| mesh.join(*node));
        mesh.begin_again(&self.store);
        mesh.flush(&self.store, |node| self.nodes.state(node) == NodeState::Down, &mut out);
        assert_eq!(out.len(), self.known.len());
        for output in out {
            let Output::Mesh { node, update } = output else { panic!("{output:?}") };
            let mut facts = Facts::default();
            facts.take(update);
            assert_eq!(self.known[&node], facts, "{node}");
        }
    }
}

fn put_node(id: u128) -> Change {
    let address = format!("192.168.0.{id}");
    let node = crate::model::node::Node { address, ..fixture::node(id) };
    Change::Put(Object::Node(Box::new(node)))
}

/// A task of the service on a node, in a state.
fn task(id: u128, service: u128, on: u128, state: TaskState) -> Task {
    let mut task = fixture::task(id, service);
    task.node = Some(NodeId::new(on));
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
fn random(lab: &mut Lab, rng: &mut Rng) {
    let on = NodeId::new(u128::from(1 + rng.below(4)));
    match rng.below(12) {
        0 => lab.join(on),
        1 => {
            lab.known.remove(&on);
            lab.mesh.leave(on);
        }
        2 => {
            let state = if rng.below(2) == 0 { NodeState::Down } else { NodeState::Ready };
            lab.nodes.set_state(on, state);
            lab.mesh.state_changed(&lab.store, on);
            lab.flush();
        }
        _ => {
            let count = 1 + rng.below(4);
            lab.write((0..count).map(|_| change(rng)).collect());
        }
    }
}

fn change(rng: &mut Rng) -> Change {
    let mut pick = |count: u64| u128::from(rng.below(count));
    let (id, on) = (1 + pick(40), 1 + pick(4));
    match pick(9) {
        0 => {
            let mut service = fixture::service(1 + id % 6, &format!("s{}", 1 + id % 6));
            let network = NetworkId::new(3 + (1 + id % 6) % 3);
            let aliases = vec![format!("alias{on}")];
            service.spec.task.networks = vec![NetworkAttachment { network, aliases }];
            if pick(2) == 0 {
                service.ports = vec![fixture::port(8_080, PublishMode::Ingress)];
            }
            Change::Put(Object::Service(Box::new(service)))
        }
        1 => Change::Remove(ObjectId::Service(ServiceId::new(1 + id % 6))),
        2 => Change::Remove(ObjectId::Task(TaskId::new(id))),
        3 => put_node(on),
        4 => Change::Remove(ObjectId::Node(NodeId::new(on))),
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
        let (mut lab, mut rng) = (Lab::new(), Rng::new(seed));
        for _step in 0..200 {
            random(&mut lab, &mut rng);
            lab.check();
        }
    }
}

#[test]
fn one_message_per_node_per_entry_and_none_without_changes() {
    let mut lab = Lab::new();
    for node in 1..=3 {
        lab.join(NodeId::new(node));
    }
    let before = lab.told;
    let fifty = |state| (1..=50).map(|id| task(id, 2, 1 + id % 3, state)).collect::<Vec<_>>();
    let put = |tasks: Vec<Task>| {
        tasks.into_iter().map(|task| Change::Put(Object::Task(Box::new(task)))).collect()
    };
    lab.write(put(fifty(TaskState::Running)));
    assert_eq!(lab.told - before, 3);
    lab.flush();
    lab.write(put(fifty(TaskState::Running)));
    assert_eq!(lab.told - before, 3, "an unchanged record is not resent");
    // A node's tasks stop serving while it is down.
    let served = |lab: &Lab| {
        let facts = lab.known[&NodeId::new(3)].iter();
        let serves = |fact: &&MeshRecord| matches!(fact, MeshRecord::Task { serves: true, ports, .. } if !ports.is_empty());
        facts.filter(serves).count()
    };
    assert_eq!(served(&lab), 50);
    for (state, count) in [(NodeState::Down, 34), (NodeState::Ready, 50)] {
        lab.nodes.set_state(NodeId::new(1), state);
        lab.mesh.state_changed(&lab.store, NodeId::new(1));
        lab.flush();
        assert_eq!(served(&lab), count);
    }
}

#[test]
fn node_receives_only_its_own_networks() {
    let mut lab = Lab::new();
    lab.join(NodeId::new(1));
    lab.join(NodeId::new(2));
    // Service 1 publishes nothing and is on network 4.
    lab.write(vec![Change::Put(Object::Task(Box::new(task(1, 1, 1, TaskState::Running))))]);
    let tasks = |lab: &Lab, node| {
        let facts = lab.known[&NodeId::new(node)].iter();
        facts.filter(|fact| matches!(fact, MeshRecord::Task { .. })).count()
    };
    assert_eq!((tasks(&lab, 1), tasks(&lab, 2)), (1, 0));
    lab.write(vec![Change::Put(Object::Task(Box::new(task(2, 1, 2, TaskState::Assigned))))]);
    assert_eq!((tasks(&lab, 1), tasks(&lab, 2)), (2, 2), "before the second one starts");
    lab.write(vec![Change::Put(Object::Task(Box::new(task(2, 1, 2, TaskState::Failed))))]);
    assert_eq!((tasks(&lab, 1), tasks(&lab, 2)), (1, 0));
}
