//! Tests of allocation during placement: task addresses, virtual IPs, named generic resources and
//! volume affinity.

use std::collections::BTreeMap;

use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Time, Wall};
use skep_model::entry::{Change, Entry};
use skep_model::network::GWBRIDGE;
use skep_model::node::NodeState;
use skep_model::object::Object;
use skep_model::resource::Generic;
use skep_model::service::{Mode, Mount, NetworkAttachment, Service};
use skep_model::task::{Task, TaskState};

use crate::fixture;
use crate::orchestrator::{RestartChain, ServiceState, Transaction, adopt, reconcile};
use crate::scheduler::NodeTable;
use crate::store::{INTERNAL_REQUEST, Store};
use crate::task_status::status;

const SERVICE: ServiceId = ServiceId::new(1);

struct Harness {
    store: Store,
    nodes: NodeTable,
    service_state: ServiceState,
}

impl Harness {
    /// Three nodes and the service, reconciled once.
    fn new(change: impl FnOnce(&mut Service)) -> Self {
        let mut objects = vec![
            Object::Network(Box::new(fixture::network(1, GWBRIDGE, 24))),
            Object::Network(Box::new(fixture::network(2, "a", 29))),
        ];
        for id in 1..=3 {
            let mut node = fixture::node(id);
            let gpu = |value: &str| Generic::Named { kind: "gpu".into(), value: value.into() };
            node.description.generic = vec![gpu("x"), gpu("y")];
            objects.push(Object::Node(Box::new(node)));
        }
        let mut service = fixture::service(1, "web");
        change(&mut service);
        objects.push(Object::Service(Box::new(service)));
        let store = fixture::store(objects);
        let states: BTreeMap<NodeId, NodeState> =
            (1..=3).map(|id| (NodeId::new(id), NodeState::Ready)).collect();
        let nodes = NodeTable::new(&store, &states);
        let mut harness = Self { store, nodes, service_state: ServiceState::default() };
        harness.reconcile_once();
        harness
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (time, preconditions) = (Wall(1), Vec::new());
        let entry = Entry { request: INTERNAL_REQUEST, time, preconditions, changes };
        for effect in self.store.apply(self.store.index() + 1, &entry).effects {
            self.nodes.apply(&effect);
        }
    }

    fn reconcile_once(&mut self) {
        let (now, mut rng) = (Now { mono: Time(1), wall: Wall(1) }, Rng::new(self.store.index()));
        let service = self.store.service(SERVICE).unwrap();
        let mut tx = Transaction::new(&self.store, &self.nodes, &mut rng, now);
        reconcile(&mut tx, service, &mut self.service_state);
        let changes = tx.into_changes();
        self.write(changes);
    }

    fn tasks(&self) -> impl Iterator<Item = &Task> {
        self.store.tasks().map(AsRef::as_ref)
    }

    /// The node of each slot's newest desired task.
    fn slots(&self) -> BTreeMap<u64, u128> {
        let active = self.tasks().filter(|task| task.is_active());
        active.map(|task| (task.slot, task.node.unwrap().0.0)).collect()
    }

    /// Marks all tasks as failed.
    fn fail_all(&mut self) {
        let tasks: Vec<TaskId> = self.tasks().map(|task| task.id).collect();
        for id in tasks {
            let mut task = self.store.task(id).unwrap().as_ref().clone();
            task.status.state = TaskState::Failed;
            self.write(vec![Change::Put(Object::Task(Box::new(task)))]);
        }
    }
}

#[test]
fn a_task_with_a_named_volume_comes_back_to_its_slots_node() {
    // Without a named volume, tasks go to the least loaded nodes.
    for (name, comes_back) in [("data", true), ("", false)] {
        let mut harness = Harness::new(|service| {
            service.spec.task.container.mounts = vec![fixture::volume(name, &[])];
            service.spec.mode = Mode::Replicated { replicas: 3 };
        });
        let before: Vec<(u64, u128)> = harness.slots().into_iter().collect();
        let mut others: Vec<u128> = before.iter().map(|(_, node)| *node).collect();
        others.sort_unstable();
        assert_eq!(others, [1, 2, 3]);
        harness.fail_all();
        let original_node = |slot: u64| before.iter().find(|(it, _)| *it == slot).unwrap().1;
        // Slot 1's node is by far the most loaded, and slot 3's the least.
        for (count, slot) in [(4, 1), (2, 2)] {
            for n in 0..count {
                let mut other = fixture::task(u128::from(100 * slot + n), 2);
                other.node = Some(NodeId::new(original_node(slot)));
                other.status.state = TaskState::Running;
                harness.write(vec![Change::Put(Object::Task(Box::new(other)))]);
            }
        }
        harness.reconcile_once();
        let after = harness.slots();
        assert_eq!(after.len(), 3);
        let back = before.iter().filter(|(slot, node)| after[slot] == *node).count();
        assert_eq!(back == 3, comes_back, "{name}: {before:?} {after:?}");
    }
}

#[test]
fn a_writer_joins_the_service_that_reads_its_volume() {
    for node in 1..=3 {
        let mut harness =
            Harness::new(|service| service.spec.mode = Mode::Replicated { replicas: 0 });
        let mut reader = fixture::service(2, "reader");
        let mount = Mount { read_only: true, ..fixture::volume("pages", &[]) };
        reader.spec.task.container.mounts = vec![mount];
        let mut task = Task { node: Some(NodeId::new(node)), slot: 9, ..fixture::task(9, 2) };
        task.status.state = TaskState::Assigned;
        let mut writer = fixture::service(1, "web");
        writer.spec.task.container.mounts = vec![fixture::volume("pages", &[])];
        let services = [reader, writer].map(|service| Object::Service(Box::new(service)));
        let objects = services.into_iter().chain([Object::Task(Box::new(task))]);
        harness.write(objects.map(Change::Put).collect());
        harness.reconcile_once();
        assert_eq!(harness.slots()[&1], node);
    }
}

#[test]
fn a_service_on_a_network_has_a_virtual_address_and_its_tasks_one_each() {
    let mut harness = Harness::new(|service| {
        let network = NetworkId::new(2);
        service.spec.task.networks =
            vec![NetworkAttachment { address: None, network, aliases: Vec::new() }];
        service.spec.mode = Mode::Replicated { replicas: 2 };
    });
    let service = harness.store.service(SERVICE).unwrap();
    let on_a: Vec<_> = service.vips.iter().map(|it| it.address.octets()[3]).collect();
    assert_eq!(on_a, [2]);
    let mut assigned: Vec<(u128, u8)> = harness
        .tasks()
        .flat_map(|task| &task.addresses)
        .map(|it| (it.network.0.0, it.address.octets()[3]))
        .collect();
    assigned.sort_unstable();
    assert_eq!(assigned, [(1, 2), (1, 3), (2, 3), (2, 4)]);
    let version = service.meta.version;
    harness.reconcile_once();
    assert_eq!(harness.store.service(SERVICE).unwrap().meta.version, version, "no rewrite");
}

#[test]
fn a_task_waits_in_new_until_its_service_has_its_address() {
    let harness = Harness::new(|service| {
        let network = NetworkId::new(9);
        service.spec.task.networks =
            vec![NetworkAttachment { address: None, network, aliases: Vec::new() }];
    });
    let task = harness.tasks().next().unwrap();
    assert_eq!((task.status.state, task.node), (TaskState::New, None));
    assert_eq!(task.status.err.to_string(), format!("network {} not found", NetworkId::new(9)));
}

#[test]
fn named_resource_units_are_assigned_to_tasks() {
    let harness = Harness::new(|service| {
        service.spec.task.resources.reserve_generic = vec![("gpu".to_owned(), 1)];
        service.spec.mode = Mode::Replicated { replicas: 7 };
    });
    let placed = harness.tasks().filter(|task| task.node.is_some());
    let mut assigned: Vec<_> =
        placed.map(|task| (task.node.unwrap().0.0, task.generic.clone())).collect();
    assigned.sort();
    assigned.dedup();
    assert_eq!(assigned.len(), 6, "two on each of three nodes, each once: {assigned:?}");
    let unassigned = harness.tasks().find(|task| task.node.is_none()).unwrap();
    assert_eq!(
        unassigned.status.err.to_string(),
        "no suitable node (insufficient resources on 3 nodes)"
    );
}

#[test]
fn adoption_cannot_overwrite_other_tasks() {
    let mut harness = Harness::new(|service| service.spec.mode = Mode::Replicated { replicas: 2 });
    let ids: Vec<TaskId> = harness.store.tasks().map(|task| task.id).collect();
    let [base, other] = ids[..] else { panic!("{ids:?}") };
    let chain = RestartChain {
        base,
        status: None,
        exited: vec![(other, status(TaskState::Failed, Wall(2), "reported"))],
        last: (base.successor(2), status(TaskState::Running, Wall(3), "reported")),
    };
    let mut rng = Rng::new(1);
    let mut tx = Transaction::new(
        &harness.store,
        &harness.nodes,
        &mut rng,
        Now { mono: Time(1), wall: Wall(3) },
    );
    assert!(adopt(&mut tx, &chain));
    let changes = tx.into_changes();
    harness.write(changes);
    assert!(harness.store.task(base.successor(2)).is_some());
    assert!(harness.store.task(other).unwrap().is_active(), "the other task stays active");
}
