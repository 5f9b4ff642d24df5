//! Property tests that compare the node table and its overlay with simple reference models.

use std::collections::BTreeMap;

use proptest::prelude::*;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::Wall;
use skep_model::entry::{Change, Entry};
use skep_model::node::{Availability, Node, NodeState};
use skep_model::object::{Object, ObjectId};
use skep_model::resource::Generic;
use skep_model::service::PublishMode;
use skep_model::task::{Task, TaskState};

use super::node;
use crate::fixture;
use crate::scheduler::{NodeTable, Overlay};
use crate::store::{INTERNAL_REQUEST, Store};

const STATES: [TaskState; 7] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Failed,
    TaskState::Shutdown,
];

fn node_strategy() -> impl Strategy<Value = Node> {
    let paused = proptest::bool::weighted(0.2);
    (1..6u128, paused, 0..3u8, 0..200u64).prop_map(|(id, paused, zone, memory)| {
        let mut node = node(id);
        if paused {
            node.spec.availability = Availability::Pause;
        }
        let zone = (zone > 0).then(|| ("zone".to_owned(), zone.to_string()));
        node.spec.labels = zone.into_iter().collect();
        node.description.memory_bytes = memory;
        node.description.generic =
            ["a", "b"].map(|it| Generic::Named { kind: "gpu".into(), value: it.into() }).to_vec();
        node
    })
}

/// A task that may be assigned to a node.
fn task_strategy() -> impl Strategy<Value = Task> {
    let ids = (1..12u128, 1..3u128, proptest::option::of(1..6u128));
    let states = (proptest::sample::select(&STATES), proptest::sample::select(&STATES));
    let requests = (0..40u64, proptest::option::of(80..82u16), proptest::option::of(0..2usize));
    (ids, states, requests).prop_map(
        |((id, service, on), (state, desired), (memory, port, gpu))| {
            let mut task = fixture::task(id, service);
            task.node = on.map(NodeId::new);
            (task.status.state, task.desired) = (state, desired);
            task.spec.resources.reserve_memory_bytes = memory;
            task.ports =
                port.map(|port| fixture::port(port, PublishMode::Host)).into_iter().collect();
            let units =
                ["a", "b"].map(|it| Generic::Named { kind: "gpu".into(), value: it.into() });
            task.generic = gpu.map(|at| units[at].clone()).into_iter().collect();
            task
        },
    )
}

/// An input to the node table.
#[derive(Clone, Debug)]
enum Event {
    Write(Change),
    State(u128, NodeState),
}

fn event() -> impl Strategy<Value = Event> {
    let put = |object| Event::Write(Change::Put(object));
    let remove = |id| Event::Write(Change::Remove(id));
    let states =
        proptest::sample::select(vec![NodeState::Ready, NodeState::Unknown, NodeState::Down]);
    prop_oneof![
        3 => node_strategy().prop_map(move |node| put(Object::Node(Box::new(node)))),
        6 => task_strategy().prop_map(move |task| put(Object::Task(Box::new(task)))),
        1 => (1..6u128).prop_map(move |id| remove(ObjectId::Node(NodeId::new(id)))),
        2 => (1..12u128).prop_map(move |id| remove(ObjectId::Task(TaskId::new(id)))),
        2 => (1..6u128, states).prop_map(|(id, state)| Event::State(id, state)),
    ]
}

/// A store and the node table that tracks it.
#[derive(Default)]
struct Harness {
    store: Store,
    nodes: NodeTable,
}

impl Harness {
    fn write(&mut self, change: Change) {
        let time = Wall(1);
        let changes = vec![change];
        let entry = Entry { request: INTERNAL_REQUEST, time, preconditions: Vec::new(), changes };
        for effect in self.store.apply(self.store.index() + 1, &entry).effects {
            self.nodes.apply(&effect);
            self.nodes.apply(&effect);
        }
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Write(change) => self.write(change),
            // The manager only sets the state of existing nodes.
            Event::State(id, state) => {
                if self.store.node(NodeId::new(id)).is_some() {
                    self.nodes.set_state(NodeId::new(id), state);
                }
            }
        }
    }
}

/// Reference scheduler: applies the ranking rules directly to a freshly built table.
fn reference_placement(harness: &Harness, task: &Task) -> Option<NodeId> {
    let fresh = NodeTable::new(&harness.store, harness.nodes.states());
    let live = || {
        harness.store.tasks().filter(|task| {
            !task.status.state.is_terminal() && task.status.state >= TaskState::Assigned
        })
    };
    let count = |filter: &dyn Fn(&Task) -> bool| live().filter(|task| filter(task)).count();
    let of_service =
        |other: &Task| other.service == task.service && other.desired <= TaskState::Complete;
    let zone = |node: &Node| node.spec.labels.get("zone").cloned().unwrap_or_default();
    let fits = harness.store.nodes().filter(|node| {
        let mut task = task.clone();
        Overlay::new(&fresh, Wall(0)).place_among(&[node.id], &mut task, &[]).is_ok()
    });
    let best = fits.min_by_key(|node| {
        let on = |task: &Task| task.node == Some(node.id);
        let in_zone = |task: &Task| {
            let other = task.node.and_then(|other| harness.store.node(other));
            other.is_some_and(|other| zone(other) == zone(node))
        };
        let branch = if task.spec.placement.spread.is_empty() {
            0
        } else {
            count(&|task| of_service(task) && in_zone(task))
        };
        (branch, count(&|task| of_service(task) && on(task)), count(&on), node.id)
    });
    best.map(|node| node.id)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_table_matches_one_rebuilt_from_the_store(
        events in proptest::collection::vec(event(), 0..60)
    ) {
        let mut harness = Harness::default();
        let mut earlier_store = Store::default();
        for (n, event) in events.into_iter().enumerate() {
            harness.apply_event(event);
            if n < 20 {
                earlier_store = harness.store.clone();
            }
            let rebuilt = NodeTable::new(&harness.store, harness.nodes.states());
            prop_assert_eq!(harness.nodes.debug_state(), rebuilt.debug_state());
        }
        // Roll back to the earlier store, as if the later writes were rejected.
        harness.nodes.reset(&earlier_store);
        prop_assert_eq!(harness.nodes.debug_state(), NodeTable::new(&earlier_store, harness.nodes.states()).debug_state());
    }

    #[test]
    fn batch_placement_matches_placing_tasks_one_by_one(
        events in proptest::collection::vec(event(), 0..40),
        requests in proptest::collection::vec((0..3u8, 1..3u128, 0..12u64), 1..8),
        changed in proptest::collection::vec(task_strategy(), 0..4),
    ) {
        let mut harness = Harness::default();
        for event in events {
            harness.apply_event(event);
        }
        let nodes = harness.nodes.clone();
        let mut overlay = Overlay::new(&nodes, Wall(0));
        for task in changed {
            overlay.put(&task);
            harness.write(Change::Put(Object::Task(Box::new(task))));
        }
        let mut id = 100;
        for (kind, service, memory) in requests {
            let mut task = fixture::task(0, service);
            task.spec.resources.reserve_memory_bytes = memory;
            match kind {
                1 => task.spec.resources.reserve_generic = vec![("gpu".to_owned(), 1)],
                2 => task.ports = vec![fixture::port(80, PublishMode::Host)],
                _ => {}
            }
            if memory % 2 == 1 {
                task.spec.placement.spread = vec!["node.labels.zone".to_owned()];
            }
            task.spec.placement.max_replicas = memory % 3 * 2;
            for _ in 0..4 {
                id += 1;
                task.id = TaskId::new(id);
                let mut placed = task.clone();
                let expected = reference_placement(&harness, &task);
                prop_assert_eq!(overlay.place(&mut placed).ok(), expected);
                prop_assert_eq!(placed.node, expected);
                placed.status.state = TaskState::Assigned;
                harness.write(Change::Put(Object::Task(Box::new(placed))));
            }
        }
        // No named resource is assigned to two of the new tasks.
        let mut units: BTreeMap<(NodeId, &Generic), usize> = BTreeMap::new();
        let new = harness.store.tasks().filter(|task| task.id >= TaskId::new(100));
        for task in new {
            for unit in &task.generic {
                *units.entry((task.node.unwrap(), unit)).or_default() += 1;
            }
        }
        prop_assert!(units.values().all(|count| *count == 1), "{:?}", units);
    }
}
