//! Property tests over service lifecycles: no address is leaked, held twice, or reused before its
//! worker has released it.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use proptest::prelude::*;
use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::rng::Rng;
use skep_base::time::{Now, Time, Wall};
use skep_model::entry::{Change, Entry};
use skep_model::network::GWBRIDGE;
use skep_model::node::NodeState;
use skep_model::object::{Object, ObjectId};
use skep_model::service::{EndpointMode, Mode, NetworkAttachment, PublishMode};
use skep_model::task::{Address, Task, TaskState};

use crate::allocator::INGRESS;
use crate::fixture;
use crate::orchestrator::{ServiceState, Transaction, reconcile, remove_all};
use crate::scheduler::NodeTable;
use crate::store::{INTERNAL_REQUEST, Lease, Store};
use crate::task_status::status;

const NETWORKS: u128 = 4;

/// A random step of the test.
#[derive(Clone, Debug)]
enum Event {
    /// A service is created or updated.
    Service {
        id: u128,
        replicas: u64,
        networks: Vec<u128>,
        dnsrr: bool,
        publish: bool,
        image: u8,
    },
    Remove(u128),
    /// Tasks of a service run.
    Run(u128),
    /// The tasks that should stop have exited.
    Stop(u128),
    /// One task fails.
    Fail(u128),
    /// The worker releases the addresses of exited tasks.
    Clean(u128),
    Wait(u64),
}

fn event() -> impl Strategy<Value = Event> {
    let id = || 1..4u128;
    let networks = proptest::sample::subsequence(vec![3, 4], 0..=2);
    let put = (id(), 0..6u64, networks, any::<bool>(), any::<bool>(), 0..2u8);
    prop_oneof![
        3 => put.prop_map(|(id, replicas, networks, dnsrr, publish, image)| {
            Event::Service { id, replicas, networks, dnsrr, publish, image }
        }),
        1 => id().prop_map(Event::Remove),
        3 => id().prop_map(Event::Run),
        3 => id().prop_map(Event::Stop),
        1 => id().prop_map(Event::Fail),
        4 => id().prop_map(Event::Clean),
        2 => (1..20u64).prop_map(Event::Wait),
    ]
}

struct Harness {
    store: Store,
    nodes: NodeTable,
    rng: Rng,
    service_states: BTreeMap<u128, ServiceState>,
    seconds: u64,
    /// Addresses that were assigned to workers and not yet released.
    on_workers: BTreeMap<(NetworkId, Ipv4Addr), TaskId>,
}

impl Harness {
    fn new() -> Self {
        let networks = [(1, INGRESS), (2, GWBRIDGE), (3, "a"), (4, "b")];
        let network = |(id, name)| {
            // Make the primary network large enough not to run out first.
            fixture::network(id, name, if id == 2 { 26 } else { 28 })
        };
        let networks = networks.map(network);
        let mut objects: Vec<Object> =
            networks.into_iter().map(|network| Object::Network(Box::new(network))).collect();
        objects.push(Object::Cluster(Box::new(fixture::cluster(1))));
        objects.push(Object::Node(Box::new(fixture::node(1))));
        let store = fixture::store(objects);
        let states = [(NodeId::new(1), NodeState::Ready)].into();
        let nodes = NodeTable::new(&store, &states);
        let (service_states, on_workers) = (BTreeMap::new(), BTreeMap::new());
        Self { store, nodes, rng: Rng::new(1), service_states, seconds: 1, on_workers }
    }

    fn now(&self) -> Now {
        let micros = self.seconds * 1_000_000;
        Now { mono: Time(micros), wall: Wall(micros) }
    }

    fn write(&mut self, changes: Vec<Change>) {
        let time = self.now().wall;
        let entry = Entry { request: INTERNAL_REQUEST, time, preconditions: Vec::new(), changes };
        for effect in self.store.apply(self.store.index() + 1, &entry).effects {
            self.nodes.apply(&effect);
        }
        self.check_invariants();
    }

    /// Asserts that each address has one holder, that the index agrees, and that no address still
    /// held by a worker is reassigned.
    fn check_invariants(&mut self) {
        let tasks = self.store.tasks();
        let tasks =
            tasks.flat_map(|task| task.addresses.iter().map(|it| (Lease::Task(task.id), *it)));
        let services = self.store.services();
        let vips = services
            .flat_map(|service| service.vips.iter().map(|vip| (Lease::Service(service.id), *vip)));
        let mut holders: BTreeMap<(NetworkId, Ipv4Addr), Lease> = BTreeMap::new();
        for (holder, Address { network, address }) in tasks.chain(vips) {
            let subnet = self.store.network(network).unwrap().subnet;
            let host = u32::from(address) - u32::from(subnet.base);
            assert!((2..subnet.len() - 1).contains(&host), "{address} is a reserved address");
            let other = holders.insert((network, address), holder);
            assert_eq!(other, None, "{address} has two holders");
            assert_eq!(self.store.lease(network, address), Some(holder));
        }
        let leased = (1..=NETWORKS).map(|id| self.leased(id).count()).sum::<usize>();
        assert_eq!(leased, holders.len(), "the index has a lease without a holder");
        for task in self.store.tasks().filter(|task| task.status.state >= TaskState::Assigned) {
            for Address { network, address } in &task.addresses {
                let holder = *self.on_workers.entry((*network, *address)).or_insert(task.id);
                assert_eq!(holder, task.id, "{address} is still on a node");
            }
        }
    }

    fn leased(&self, network: u128) -> impl Iterator<Item = Ipv4Addr> {
        self.store.leases_from(NetworkId::new(network), Ipv4Addr::UNSPECIFIED).map(|it| it.0)
    }

    /// Reconciles all services until nothing changes.
    fn reconcile_all(&mut self) {
        for _ in 0..20 {
            let mut changed = false;
            for id in 1..4 {
                let now = self.now();
                let mut tx = Transaction::new(&self.store, &self.nodes, &mut self.rng, now);
                match self.store.service(ServiceId::new(id)) {
                    Some(service) => {
                        reconcile(&mut tx, service, self.service_states.entry(id).or_default());
                    }
                    None => _ = remove_all(&mut tx, ServiceId::new(id), &mut <_>::default()),
                }
                let changes = tx.into_changes();
                changed |= !changes.is_empty();
                self.write(changes);
            }
            if !changed {
                return;
            }
        }
        panic!("reconciliation does not converge");
    }

    /// Changes up to `limit` of a service's assigned tasks that match `filter`.
    fn edit(
        &mut self,
        id: u128,
        limit: usize,
        filter: fn(&Task) -> bool,
        change: impl Fn(&mut Task),
    ) {
        let tasks = self.store.tasks_of_service(ServiceId::new(id));
        let found = tasks.filter(|task| task.status.state >= TaskState::Assigned && filter(task));
        let changes = found.take(limit).map(|task| {
            let mut task = task.as_ref().clone();
            change(&mut task);
            Change::Put(Object::Task(Box::new(task)))
        });
        let changes = changes.collect();
        self.write(changes);
    }

    fn set_state(&mut self, id: u128, limit: usize, state: TaskState, filter: fn(&Task) -> bool) {
        let wall = self.now().wall;
        self.edit(id, limit, filter, |task| task.status = status(state, wall, ""));
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Service { id, replicas, networks, dnsrr, publish, image } => {
                let mut service = fixture::service(id, &format!("s{id}"));
                let spec = &mut service.spec;
                spec.mode = Mode::Replicated { replicas };
                spec.task.container.image = format!("i{image}");
                spec.task.networks = networks
                    .into_iter()
                    .map(|id| NetworkAttachment {
                        address: None,
                        network: NetworkId::new(id),
                        aliases: Vec::new(),
                    })
                    .collect();
                spec.endpoint.mode = if dnsrr { EndpointMode::Dnsrr } else { EndpointMode::Vip };
                let port = fixture::port(u16::try_from(id).unwrap(), PublishMode::Ingress);
                service.ports = publish.then_some(port).into_iter().collect();
                service.spec_version = self.store.index() + 1;
                let old = self.store.service(service.id);
                service.vips = old.map(|old| old.vips.clone()).unwrap_or_default();
                self.write(vec![Change::Put(Object::Service(Box::new(service)))]);
            }
            Event::Remove(id) => {
                self.write(vec![Change::Remove(ObjectId::Service(ServiceId::new(id)))]);
            }
            Event::Run(id) => self.set_state(id, usize::MAX, TaskState::Running, |task| {
                task.desired == TaskState::Running && task.status.state < TaskState::Running
            }),
            Event::Stop(id) => self.set_state(id, usize::MAX, TaskState::Shutdown, |task| {
                task.desired > TaskState::Running && !task.status.state.is_terminal()
            }),
            Event::Fail(id) => {
                self.set_state(id, 1, TaskState::Failed, |task| !task.status.state.is_terminal())
            }
            Event::Clean(id) => {
                let is_terminal = |task: &Task| task.status.state.is_terminal();
                let tasks = self.store.tasks_of_service(ServiceId::new(id));
                let released: Vec<TaskId> =
                    tasks.filter(|task| is_terminal(task)).map(|task| task.id).collect();
                self.on_workers.retain(|_, task| !released.contains(task));
                self.edit(id, usize::MAX, is_terminal, |task| task.addresses.clear());
            }
            Event::Wait(seconds) => self.seconds += seconds,
        }
        self.reconcile_all();
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn no_address_is_leaked_or_has_two_holders(
        events in proptest::collection::vec(event(), 0..60)
    ) {
        let mut harness = Harness::new();
        for event in events {
            harness.apply_event(event);
        }
        for id in 1..4 {
            harness.apply_event(Event::Remove(id));
            harness.apply_event(Event::Stop(id));
            harness.apply_event(Event::Clean(id));
        }
        prop_assert_eq!(harness.store.tasks_len(), 0);
        for id in 1..=NETWORKS {
            prop_assert_eq!(harness.leased(id).next(), None);
        }
    }

    #[test]
    fn waiting_task_gets_a_released_address(replicas in 10..30u64) {
        let mut harness = Harness::new();
        let networks = vec![3];
        let service = |id, replicas| Event::Service {
            id, replicas, networks: networks.clone(), dnsrr: false, publish: false, image: 0,
        };
        harness.apply_event(service(1, replicas));
        // 13 addresses, one of them virtual.
        let placed = |harness: &Harness, id| harness.store.tasks_of_service(ServiceId::new(id)).filter(|task| {
            task.status.state == TaskState::Assigned
        }).count();
        let desired = usize::try_from(replicas).unwrap();
        prop_assert_eq!(placed(&harness, 1), desired.min(12));
        for task in harness.store.tasks().filter(|task| task.status.state == TaskState::New) {
            prop_assert_eq!(task.status.err.to_string(), "no address is free in network a");
            prop_assert!(task.addresses.is_empty(), "allocation must be all or nothing");
        }
        harness.apply_event(service(2, 1));
        let full = replicas >= 12;
        let vips = harness.store.service(ServiceId::new(2)).unwrap().vips.len();
        prop_assert_eq!((vips, placed(&harness, 2)), if full { (0, 0) } else { (1, usize::from(replicas < 11)) });
        for event in [service(1, 1), Event::Stop(1)] {
            harness.apply_event(event);
        }
        prop_assert!(!full || placed(&harness, 2) == 0, "exited tasks still hold addresses");
        harness.apply_event(Event::Clean(1));
        prop_assert_eq!(placed(&harness, 2), 1);
    }
}
