//! Measures creating, scheduling and addressing a service's tasks on 1,000 nodes.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::encoding::wire::HardState;
use skep_base::id::{ClusterId, NetworkId, NodeId, ServiceId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Time, Wall};
use skep_logic::manager::Manager;
use skep_logic::manager::io::{Config, Input, Output};
use skep_logic::orchestrator::{ServiceState, Transaction, reconcile};
use skep_logic::scheduler::NodeTable;
use skep_logic::store::{INTERNAL_REQUEST, Store};
use skep_model::entry::{Change, Entry};
use skep_model::name::Name;
use skep_model::network::{GWBRIDGE, Network, Subnet};
use skep_model::node::{Node, NodeDescription, NodeSpec, NodeState};
use skep_model::object::{Meta, Object};
use skep_model::service::{
    ContainerSpec, EndpointSpec, Labels, Mode, Placement, Resources, RestartPolicy, Service,
    ServiceSpec, TaskSpec,
};
use skep_raft::io::{Members, Recovered, Snapshot, Timing};

const NODES: u128 = 1_000;
const TASKS: u64 = 10_000;
/// All tasks placed and written to the store, on one core.
const BUDGET: Duration = Duration::from_secs(1);

struct Harness {
    store: Store,
    nodes: NodeTable,
    rng: Rng,
    service_states: BTreeMap<ServiceId, ServiceState>,
}

impl Harness {
    fn new() -> Self {
        let subnet = Subnet { base: [10, 255, 0, 0].into(), prefix: 16 };
        let network = Network::new(NetworkId::new(1), GWBRIDGE.to_owned(), subnet);
        let mut harness = Self {
            store: Store::default(),
            nodes: NodeTable::default(),
            rng: Rng::new(1),
            service_states: BTreeMap::new(),
        };
        harness.write(vec![Change::Put(Object::Network(Box::new(network)))]);
        for id in 1..=NODES {
            let label = |key: &str, of: u128| (key.to_owned(), format!("{key}{}", id % of));
            let node = Node {
                id: NodeId::new(id),
                meta: Meta::default(),
                spec: NodeSpec { labels: [label("zone", 7)].into(), ..NodeSpec::default() },
                description: NodeDescription {
                    hostname: format!("node{id}"),
                    nano_cpus: 4_000_000_000,
                    memory_bytes: 8 << 30,
                    feature_level: Some(skep_base::encoding::FEATURE_LEVEL),
                    ..NodeDescription::default()
                },
                address: "10.0.0.1".to_owned(),
                manager: None,
                successor: None,
            };
            harness.write(vec![Change::Put(Object::Node(Box::new(node)))]);
            harness.nodes.set_state(NodeId::new(id), NodeState::Ready);
        }
        harness
    }

    fn write(&mut self, changes: Vec<Change>) {
        let (time, preconditions) = (Wall(1), Vec::new());
        let entry = Entry { request: INTERNAL_REQUEST, time, preconditions, changes };
        for effect in self.store.apply(self.store.index() + 1, &entry).effects {
            self.nodes.apply(&effect);
        }
    }

    fn service(&mut self, id: u128, replicas: u64, placement: Placement) {
        let container = ContainerSpec {
            image: "registry.example.com/team/image:1.2.3".to_owned(),
            env: vec!["A=b".to_owned(), "C=d".to_owned()],
            ..ContainerSpec::default()
        };
        let resources = Resources { reserve_memory_bytes: 1 << 20, ..Resources::default() };
        let spec = ServiceSpec {
            name: Name::new(&format!("service-{id}")).unwrap(),
            labels: Labels::new(),
            as_written: Default::default(),
            stopped: false,
            schedule: None,
            data_guards: Default::default(),
            deployment: Default::default(),
            task: TaskSpec {
                container,
                resources,
                restart: RestartPolicy::default(),
                placement,
                log: None,
                networks: Vec::new(),
                force_update: 0,
                on_disconnect: Default::default(),
            },
            mode: Mode::Replicated { replicas },
            update: None,
            rollback: None,
            endpoint: EndpointSpec::default(),
        };
        let service = Service {
            id: ServiceId::new(id),
            meta: Meta::default(),
            spec,
            previous_spec: None,
            spec_version: 1,
            ports: Vec::new(),
            update_status: None,
            job: None,
            vips: Vec::new(),
        };
        self.write(vec![Change::Put(Object::Service(Box::new(service)))]);
    }

    /// Reconciles each service once. Returns the number of changes.
    fn reconcile_all(&mut self) -> usize {
        let mut count = 0;
        let services: Vec<ServiceId> = self.store.services().map(|it| it.id).collect();
        for id in services {
            let now = Now { mono: Time(1), wall: Wall(1) };
            let service = self.store.service(id).unwrap().clone();
            let mut tx = Transaction::new(&self.store, &self.nodes, &mut self.rng, now);
            reconcile(&mut tx, &service, self.service_states.entry(id).or_default());
            let changes = tx.into_changes();
            count += changes.len();
            if !changes.is_empty() {
                self.write(changes);
            }
        }
        count
    }

    /// Fewest and most tasks on a node.
    fn spread(&self) -> (u64, u64) {
        let mut counts: BTreeMap<NodeId, u64> =
            self.store.nodes().map(|node| (node.id, 0)).collect();
        for task in self.store.tasks() {
            *counts.get_mut(&task.node.expect("placed")).unwrap() += 1;
        }
        (*counts.values().min().unwrap(), *counts.values().max().unwrap())
    }
}

/// Schedules all tasks, then times a second reconcile that changes nothing.
fn measure(name: &str, services: u64, placement: &Placement) -> (u64, u64) {
    let mut harness = Harness::new();
    for id in 1..=services {
        harness.service(id.into(), TASKS / services, placement.clone());
    }
    let start = Instant::now();
    assert_eq!(harness.reconcile_all(), usize::try_from(TASKS).unwrap());
    let placing = start.elapsed();
    let start = Instant::now();
    assert_eq!(harness.reconcile_all(), 0, "nothing is left to do");
    let idle = start.elapsed();
    println!("schedule {name}: {TASKS} tasks on {NODES} nodes in {placing:?}, again {idle:?}");
    assert!(placing < BUDGET, "{name}: {placing:?} for {TASKS} tasks");
    harness.spread()
}

/// Measures the cost of a node heartbeat on an idle leader.
#[test]
#[ignore = "a benchmark: tests/bench/schedule.sh"]
fn idle_heartbeat() {
    const HEARTBEATS: u32 = 100_000;
    let mut harness = Harness::new();
    harness.service(1, TASKS, Placement::default());
    assert_eq!(harness.reconcile_all(), usize::try_from(TASKS).unwrap());
    let local_id = NodeId::new(1);
    let snapshot = Snapshot {
        index: harness.store.index(),
        term: 1,
        members: Members::sole(local_id),
        data: harness.store.snapshot().unwrap().into(),
    };
    let hard_state = HardState { term: 1, vote: Some(local_id), commit: snapshot.index };
    let recovered = Recovered { hard_state, snapshot: Some(snapshot), ..Recovered::default() };
    let config = Config {
        node: local_id,
        cluster: ClusterId::new(1),
        seed: [1; 32],
        report_batch: Span::from_millis(100),
        snapshot_after_bytes: 64 << 20,
        advertise: String::new(),
        feature_level: OLDEST_LEVEL,
        timing: Timing::default(),
    };
    let mut now = Now { mono: Time(1), wall: Wall(1) };
    let mut manager = Manager::new(config, recovered, now).unwrap();
    let mut inputs = vec![Input::Tick];
    let health = |id| Input::Health { node: NodeId::new(id), state: NodeState::Ready };
    // Step until the manager is leader and idle.
    for round in 0..100u64 {
        now = Now { mono: Time(round * 100_000), wall: Wall(1) };
        inputs.push(Input::Tick);
        if round == 50 {
            inputs.extend((1..=NODES).map(health));
        }
        while let Some(input) = inputs.pop() {
            let mut out = Vec::new();
            manager.step(now, input, &mut out);
            inputs.extend(out.into_iter().filter_map(|output| match output {
                Output::Persist { ticket, .. } => Some(Input::Persisted { ticket }),
                _ => None,
            }));
        }
    }
    assert!(manager.is_leader());
    let (index, start) = (manager.store().index(), Instant::now());
    for number in 0..HEARTBEATS {
        let mut out = Vec::new();
        manager.step(
            now,
            Input::WorkerResponded {
                node: NodeId::new(u128::from(number) % NODES + 1),
                at: now.mono,
            },
            &mut out,
        );
        assert!(out.is_empty(), "{out:?}");
    }
    let per_heartbeat = start.elapsed() / HEARTBEATS;
    assert_eq!(manager.store().index(), index);
    println!("nothing changes: {TASKS} tasks on {NODES} nodes, {per_heartbeat:?} per heartbeat");
    assert!(
        per_heartbeat < Duration::from_micros(10),
        "{per_heartbeat:?}: a heartbeat scans all tasks"
    );
}

#[test]
#[ignore = "a benchmark: tests/bench/schedule.sh"]
fn one_service() {
    assert_eq!(measure("one service", 1, &Placement::default()), (10, 10));
}

#[test]
#[ignore = "a benchmark: tests/bench/schedule.sh"]
fn a_hundred_services() {
    assert_eq!(measure("100 services", 100, &Placement::default()), (10, 10));
}

#[test]
#[ignore = "a benchmark: tests/bench/schedule.sh"]
fn one_service_with_a_preference_and_a_constraint() {
    let constraints = vec!["node.hostname!=node7".to_owned()];
    let spread = vec!["node.labels.zone".to_owned()];
    let placement = Placement { constraints, spread, ..Placement::default() };
    let (least, most) = measure("spread", 1, &placement);
    assert!(least == 0 && most <= 11, "{least} to {most} on a node");
}
