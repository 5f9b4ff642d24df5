//! Tests of the scheduler's filters and node ranking.

mod property;
mod ranking;
mod rebalance;

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Wall;
use skep_model::node::{Availability, Node, NodeState, Platform};
use skep_model::object::Object;
use skep_model::object::Stored;
use skep_model::resource::Generic;
use skep_model::service::{Device, Port, Protocol, PublishMode};
use skep_model::task::{Task, TaskState};

use super::{NodeTable, Overlay, TASKS_PER_NODE_MAX, reservations_still_fit};
use crate::fixture;
use crate::store::{Effect, Store};

/// Test cluster of ready nodes, numbered from 1, each with 4 CPUs and 1000 bytes of memory.
pub(super) struct Harness {
    store: Store,
    states: BTreeMap<NodeId, NodeState>,
    tasks: Vec<Task>,
}

pub(super) fn node(id: u128) -> Node {
    let mut node = fixture::node(id);
    let description = &mut node.description;
    (description.nano_cpus, description.memory_bytes) = (4_000_000_000, 1_000);
    description.generic = vec![count("gpu", 2)];
    description.platform = platform("linux", "arm64");
    node.spec.labels = [("zone".to_owned(), format!("z{id}"))].into();
    node
}

fn count(kind: &str, count: u64) -> Generic {
    Generic::Count { kind: kind.to_owned(), count }
}

fn named(kind: &str, value: &str) -> Generic {
    Generic::Named { kind: kind.to_owned(), value: value.to_owned() }
}

fn platform(os: &str, arch: &str) -> Platform {
    Platform { os: os.to_owned(), arch: arch.to_owned(), variant: String::new() }
}

/// A running task of `service` on node `on`.
pub(super) fn placed(service: u128, on: u128) -> Task {
    let mut task = fixture::task(0, service);
    task.node = Some(NodeId::new(on));
    task.status.state = TaskState::Running;
    task
}

impl Harness {
    /// The tasks are numbered from 1000.
    pub(super) fn new(nodes: Vec<Node>, mut tasks: Vec<Task>) -> Self {
        for (id, task) in (1_000..).zip(&mut tasks) {
            task.id = TaskId::new(id);
        }
        let states = nodes.iter().map(|node| (node.id, NodeState::Ready)).collect();
        let objects = nodes.into_iter().map(|node| Object::Node(Box::new(node))).collect();
        Self { store: fixture::store(objects), states, tasks }
    }

    pub(super) fn nodes(&self) -> NodeTable {
        let mut nodes = NodeTable::new(&self.store, &self.states);
        for task in &self.tasks {
            nodes.apply(&Effect::Put(Stored::Task(Arc::new(task.clone()))));
        }
        nodes
    }

    /// Schedules the task and returns the node's number or the rejection reason.
    pub(super) fn place(&self, task: &Task) -> Result<u128, String> {
        self.schedule(task).map(|task| task.node.unwrap().0.0)
    }

    /// Schedules the task and returns it with its node and assigned resources.
    fn schedule(&self, task: &Task) -> Result<Task, String> {
        let mut task = task.clone();
        Overlay::new(&self.nodes(), Wall(0)).place(&mut task).map_err(|error| error.to_string())?;
        Ok(task)
    }
}

fn host_port(published: u16, protocol: Protocol) -> Port {
    Port { protocol, ..fixture::port(published, PublishMode::Host) }
}

type Change<T> = fn(&mut T);

/// A change to the node, a change to the task, and the expected rejection reason.
type Case = (Change<Node>, Change<Task>, Option<&'static str>);

fn check(cases: &[Case]) {
    for (index, (change_node, change_task, reason)) in cases.iter().enumerate() {
        let (mut node, mut task) = (node(1), fixture::task(1, 1));
        change_node(&mut node);
        change_task(&mut task);
        let expected = reason.map_or(Ok(1), |text| Err(format!("no suitable node ({text})")));
        assert_eq!(Harness::new(vec![node], Vec::new()).place(&task), expected, "case {index}");
    }
}

fn gpus(task: &mut Task, kind: &str, count: u64) {
    task.spec.resources.reserve_generic = vec![(kind.to_owned(), count)];
}

fn named_gpus(node: &mut Node) {
    node.description.generic = vec![named("gpu", "b"), named("gpu", "a"), count("ssd", 1)];
}

fn device(path: &str) -> Device {
    let path = path.to_owned();
    Device { path_on_host: path.clone(), path_in_container: path, permissions: "rwm".to_owned() }
}

fn devices(task: &mut Task, paths: &[&str]) {
    task.spec.container.devices = paths.iter().map(|path| device(path)).collect();
}

fn with_devices(node: &mut Node) {
    node.description.devices =
        ["/dev/bus", "/dev/bus/usb", "/dev/bus/usb/001", "/dev/bus/usb/001/004", "/dev/ttyUSB0"]
            .map(str::to_owned)
            .to_vec();
}

fn constrain(task: &mut Task, constraints: &[&str]) {
    task.spec.placement.constraints = constraints.iter().map(|text| text.to_string()).collect();
}

fn platforms(task: &mut Task, platforms: &[(&str, &str)]) {
    let platforms = platforms.iter().map(|(os, arch)| platform(os, arch));
    task.spec.placement.platforms = platforms.collect();
}

const UNAVAILABLE: Option<&str> = Some("1 node not available for new tasks");
const INSUFFICIENT: Option<&str> = Some("insufficient resources on 1 node");
const CONSTRAINED: Option<&str> = Some("scheduling constraints not satisfied on 1 node");
const WRONG_PLATFORM: Option<&str> = Some("unsupported platform on 1 node");

#[test]
fn paused_drained_or_small_node_is_rejected_with_dockers_message() {
    check(&[
        (|_| {}, |_| {}, None),
        (|node| node.spec.availability = Availability::Pause, |_| {}, UNAVAILABLE),
        (|node| node.spec.availability = Availability::Drain, |_| {}, UNAVAILABLE),
        (|_| {}, |task| task.spec.resources.reserve_memory_bytes = 1_000, None),
        (|_| {}, |task| task.spec.resources.reserve_memory_bytes = 1_001, INSUFFICIENT),
        (|_| {}, |task| task.spec.resources.reserve_nano_cpus = 4_000_000_000, None),
        (|_| {}, |task| task.spec.resources.reserve_nano_cpus = u64::MAX, INSUFFICIENT),
        (|_| {}, |task| gpus(task, "gpu", 2), None),
        (|_| {}, |task| gpus(task, "gpu", 3), INSUFFICIENT),
        (|_| {}, |task| gpus(task, "fpga", 1), INSUFFICIENT),
        (|_| {}, |task| gpus(task, "fpga", 0), None),
        (named_gpus, |task| gpus(task, "gpu", 2), None),
        (named_gpus, |task| gpus(task, "gpu", 3), INSUFFICIENT),
        // Limits do not reserve anything.
        (|_| {}, |task| task.spec.resources.limit_memory_bytes = u64::MAX, None),
        // Filters run in swarmkit's order, and the first rejection is reported.
        (
            |node| node.spec.availability = Availability::Drain,
            |task| gpus(task, "fpga", 1),
            UNAVAILABLE,
        ),
    ]);
}

#[test]
fn constraint_or_platform_mismatch_is_rejected_with_dockers_message() {
    check(&[
        (|_| {}, |task| constrain(task, &["node.labels.zone==z1"]), None),
        (|_| {}, |task| constrain(task, &["node.labels.zone!=z1"]), CONSTRAINED),
        // All constraints must match.
        (|_| {}, |task| constrain(task, &["node.labels.zone==z1", "node.id!=x"]), None),
        (|_| {}, |task| constrain(task, &["node.labels.zone==z1", "node.id==x"]), CONSTRAINED),
        // One matching platform is enough.
        (|_| {}, |task| platforms(task, &[("linux", "aarch64")]), None),
        (|_| {}, |task| platforms(task, &[("linux", "amd64"), ("linux", "arm64")]), None),
        (|_| {}, |task| platforms(task, &[("", "")]), None),
        (|_| {}, |task| platforms(task, &[("linux", "x86_64")]), WRONG_PLATFORM),
        (|_| {}, |task| platforms(task, &[("windows", "arm64")]), WRONG_PLATFORM),
        (
            |_| {},
            |task| {
                constrain(task, &["node.id==x"]);
                platforms(task, &[("windows", "arm64")]);
            },
            CONSTRAINED,
        ),
    ]);
}

#[test]
fn a_node_without_the_device_is_refused() {
    let missing = Some("device not available on 1 node");
    check(&[
        (|_| {}, |task| devices(task, &["/dev/ttyUSB0"]), missing),
        (with_devices, |task| devices(task, &["/dev/ttyUSB0"]), None),
        (with_devices, |task| devices(task, &["/dev/ttyUSB0/"]), None),
        (with_devices, |task| devices(task, &["/dev/ttyUSB1"]), missing),
        (with_devices, |task| devices(task, &["/dev/ttyUSB01"]), missing),
        (with_devices, |task| devices(task, &["/dev/.//ttyUSB0"]), None),
        // Every path must exist, as a device or a directory.
        (with_devices, |task| devices(task, &["/dev/ttyUSB0", "/dev/bus/usb/001/004"]), None),
        (with_devices, |task| devices(task, &["/dev/bus/usb/"]), None),
        (with_devices, |task| devices(task, &["/dev/ttyUSB0", "/dev/bus2/usb"]), missing),
        // A different USB device on the same bus.
        (with_devices, |task| devices(task, &["/dev/bus/usb/001/005"]), missing),
        (with_devices, |task| devices(task, &["/dev"]), None),
        // The device filter runs after resources and before constraints.
        (
            |_| {},
            |task| {
                constrain(task, &["node.id==x"]);
                devices(task, &["/dev/ttyUSB0"]);
            },
            missing,
        ),
        (
            |_| {},
            |task| {
                gpus(task, "fpga", 1);
                devices(task, &["/dev/ttyUSB0"]);
            },
            INSUFFICIENT,
        ),
    ]);
}

#[test]
fn named_resources_are_assigned_exclusively() {
    let mut node = node(1);
    node.description.generic = vec![named("gpu", "c"), named("gpu", "a"), named("gpu", "b")];
    node.description.generic.push(count("ssd", 3));
    let mut task = fixture::task(1, 1);
    task.spec.resources.reserve_generic = vec![("ssd".to_owned(), 2), ("gpu".to_owned(), 2)];
    let first = Harness::new(vec![node.clone()], Vec::new()).schedule(&task).unwrap();
    let got = vec![named("gpu", "a"), named("gpu", "b"), count("ssd", 2)];
    assert_eq!(first.generic, got);

    let mut holder = Task { generic: got, ..placed(2, 1) };
    gpus(&mut task, "gpu", 1);
    let harness = |holder: &Task| Harness::new(vec![node.clone()], vec![holder.clone()]);
    assert_eq!(harness(&holder).schedule(&task).unwrap().generic, [named("gpu", "c")]);
    gpus(&mut task, "gpu", 2);
    assert!(harness(&holder).schedule(&task).is_err());
    gpus(&mut task, "ssd", 2);
    assert!(harness(&holder).schedule(&task).is_err());
    gpus(&mut task, "ssd", 1);
    assert!(harness(&holder).schedule(&task).is_ok());
    holder.status.state = TaskState::Failed;
    gpus(&mut task, "gpu", 3);
    assert!(harness(&holder).schedule(&task).is_ok(), "released after the task exits");

    // A task placed by an older release has no assigned resources, so its reservation counts.
    let mut old = placed(2, 1);
    gpus(&mut old, "ssd", 2);
    gpus(&mut task, "ssd", 2);
    assert!(harness(&old).schedule(&task).is_err());
    gpus(&mut task, "ssd", 1);
    assert!(harness(&old).schedule(&task).is_ok());
}

#[test]
fn wildcard_host_port_conflicts_with_specific_address() {
    let on = |ip: Option<[u8; 4]>| {
        let host_ip = ip.map(std::net::IpAddr::from);
        vec![Port { host_ip, ..host_port(80, Protocol::Tcp) }]
    };
    let (all, a, b) = (None, Some([10, 0, 0, 1]), Some([10, 0, 0, 2]));
    for (existing, requested, free) in
        [(all, all, false), (all, a, false), (a, all, false), (a, a, false), (a, b, true)]
    {
        let holder = Task { ports: on(existing), ..placed(2, 1) };
        let task = Task { ports: on(requested), ..fixture::task(1, 1) };
        let got = Harness::new(vec![node(1)], vec![holder]).place(&task);
        assert_eq!(got.is_ok(), free, "{existing:?} {requested:?}");
    }
}

#[test]
fn host_ports_on_different_interfaces_do_not_conflict() {
    let on = |interface: &str| {
        vec![Port { interface: interface.to_owned(), ..host_port(80, Protocol::Tcp) }]
    };
    for (existing, requested, free) in
        [("eth0", "wlan0", true), ("eth0", "eth0", false), ("eth0", "", false), ("", "eth0", false)]
    {
        let holder = Task { ports: on(existing), ..placed(2, 1) };
        let task = Task { ports: on(requested), ..fixture::task(1, 1) };
        let got = Harness::new(vec![node(1)], vec![holder]).place(&task);
        assert_eq!(got.is_ok(), free, "{existing:?} {requested:?}");
    }
}

#[test]
fn only_ready_nodes_get_tasks() {
    let mut harness = Harness::new(vec![node(1)], Vec::new());
    let refused = Err("no suitable node (1 node not available for new tasks)".to_owned());
    for (state, expected) in [
        (Some(NodeState::Ready), Ok(1)),
        (Some(NodeState::Unknown), refused.clone()),
        (Some(NodeState::Down), refused.clone()),
        (None, refused),
    ] {
        harness.states = state.map(|state| (NodeId::new(1), state)).into_iter().collect();
        assert_eq!(harness.place(&fixture::task(1, 1)), expected, "{state:?}");
    }
    let none = Harness::new(Vec::new(), Vec::new()).place(&fixture::task(1, 1));
    assert_eq!(none, Err("no suitable node".to_owned()));
}

#[test]
fn reasons_of_several_nodes_are_joined_most_frequent_first() {
    let mut nodes: Vec<Node> = (1..=6).map(node).collect();
    nodes[0].spec.availability = Availability::Drain;
    for node in &mut nodes[1..=2] {
        node.description.memory_bytes = 10;
    }
    for node in &mut nodes[3..] {
        node.spec.labels.clear();
    }
    let mut task = fixture::task(1, 1);
    task.spec.resources.reserve_memory_bytes = 100;
    constrain(&mut task, &["node.labels.zone!=none", "node.labels.zone==z1"]);
    let text = "no suitable node (scheduling constraints not satisfied on 3 nodes; insufficient \
                resources on 2 nodes; 1 node not available for new tasks)";
    assert_eq!(Harness::new(nodes.clone(), Vec::new()).place(&task), Err(text.to_owned()));
    for node in &mut nodes {
        node.spec.availability = Availability::Pause;
    }
    let text = "no suitable node (6 nodes not available for new tasks)";
    assert_eq!(Harness::new(nodes, Vec::new()).place(&task), Err(text.to_owned()));
}

#[test]
fn reservations_are_held_until_the_task_terminates() {
    let mut holder = placed(2, 1);
    holder.spec.resources.reserve_memory_bytes = 900;
    holder.spec.resources.reserve_nano_cpus = 3_500_000_000;
    holder.spec.resources.reserve_generic = vec![("gpu".to_owned(), 1)];
    holder.ports = vec![host_port(80, Protocol::Tcp)];
    let requests: [Change<Task>; 4] = [
        |task| task.spec.resources.reserve_memory_bytes = 101,
        |task| task.spec.resources.reserve_nano_cpus = 500_000_001,
        |task| task.spec.resources.reserve_generic = vec![("gpu".to_owned(), 2)],
        |task| task.ports = vec![host_port(80, Protocol::Tcp)],
    ];
    for (request, on) in requests.iter().zip(["resources", "resources", "resources", "port"]) {
        let mut task = fixture::task(1, 1);
        request(&mut task);
        for (state, desired, free) in [
            (TaskState::Assigned, TaskState::Running, false),
            (TaskState::Running, TaskState::Running, false),
            // A task that is still stopping keeps its reservation.
            (TaskState::Running, TaskState::Shutdown, false),
            (TaskState::Shutdown, TaskState::Shutdown, true),
            (TaskState::Failed, TaskState::Running, true),
            (TaskState::Rejected, TaskState::Running, true),
        ] {
            (holder.status.state, holder.desired) = (state, desired);
            let result = Harness::new(vec![node(1)], vec![holder.clone()]).place(&task);
            assert_eq!(result.is_ok(), free, "{on} {state:?} {result:?}");
        }
    }
    (holder.status.state, holder.desired) = (TaskState::Running, TaskState::Running);
    let harness = Harness::new(vec![node(1)], vec![holder]);
    let mut task = fixture::task(1, 1);
    task.spec.resources.reserve_memory_bytes = 100;
    task.spec.resources.reserve_nano_cpus = 500_000_000;
    task.spec.resources.reserve_generic = vec![("gpu".to_owned(), 1)];
    for port in
        [host_port(80, Protocol::Udp), host_port(81, Protocol::Tcp), host_port(0, Protocol::Tcp)]
    {
        task.ports = vec![port];
        assert_eq!(harness.place(&task), Ok(1), "spare capacity is usable");
    }
    task.ports = vec![host_port(80, Protocol::Tcp)];
    let text = "no suitable node (host-mode port already in use on 1 node)";
    assert_eq!(harness.place(&task), Err(text.to_owned()));
}

#[test]
fn max_replicas_and_per_node_task_limit_are_enforced() {
    let mut task = fixture::task(1, 1);
    task.spec.placement.max_replicas = 2;
    let mut stopping = placed(1, 1);
    stopping.desired = TaskState::Shutdown;
    let harness = Harness::new(vec![node(1)], vec![placed(1, 1), placed(2, 1), stopping]);
    assert_eq!(harness.place(&task), Ok(1), "other services and stopping tasks do not count");
    let harness = Harness::new(vec![node(1)], vec![placed(1, 1), placed(1, 1)]);
    let text = "no suitable node (max replicas per node limit exceed)";
    assert_eq!(harness.place(&task), Err(text.to_owned()));
    let full = usize::try_from(TASKS_PER_NODE_MAX).unwrap();
    task.spec.placement.max_replicas = 0;
    let harness = Harness::new(vec![node(1)], vec![placed(2, 1); full]);
    let text = "no suitable node (limit of 1000 tasks reached on 1 node)";
    assert_eq!(harness.place(&task), Err(text.to_owned()));
    let harness = Harness::new(vec![node(1)], vec![placed(2, 1); full - 1]);
    assert_eq!(harness.place(&task), Ok(1));
}

#[test]
fn nodes_are_ranked_by_service_tasks_then_total_tasks_then_id() {
    let nodes = || (1..=3).map(node).collect::<Vec<_>>();
    for (tasks, expected) in [
        (vec![], 1),
        (vec![placed(1, 1)], 2),
        (vec![placed(1, 1), placed(2, 2)], 3),
        (vec![placed(1, 1), placed(2, 2), placed(2, 2), placed(2, 3)], 3),
        // The number of tasks of the same service takes priority.
        (vec![placed(1, 1), placed(1, 2), placed(2, 3), placed(2, 3), placed(2, 3)], 3),
        (vec![placed(1, 1), placed(1, 2), placed(1, 3), placed(2, 1), placed(2, 2)], 3),
    ] {
        let counts = tasks.len();
        assert_eq!(
            Harness::new(nodes(), tasks).place(&fixture::task(9, 1)),
            Ok(expected),
            "{counts}"
        );
    }
}

#[test]
fn global_service_is_eligible_on_nodes_not_drained_or_down() {
    let eligible = |change: Change<Node>, state, constraint: &str| {
        let mut node = node(1);
        change(&mut node);
        let mut harness = Harness::new(vec![node], Vec::new());
        harness.states.insert(NodeId::new(1), state);
        let mut task = fixture::task(1, 1);
        constrain(&mut task, &[constraint]);
        // Eligibility ignores free resources: the task stays pending on its node.
        task.spec.resources.reserve_memory_bytes = u64::MAX;
        Overlay::new(&harness.nodes(), Wall(0)).is_eligible(NodeId::new(1), &task.spec)
    };
    use NodeState::{Down, Ready, Unknown};
    assert!(eligible(|_| {}, Ready, "node.labels.zone==z1"));
    assert!(eligible(|_| {}, Unknown, "node.labels.zone==z1"));
    assert!(eligible(|node| node.spec.availability = Availability::Pause, Ready, "node.id!=x"));
    assert!(!eligible(|node| node.spec.availability = Availability::Drain, Ready, "node.id!=x"));
    assert!(!eligible(|_| {}, Down, "node.id!=x"));
    assert!(!eligible(|_| {}, Ready, "node.id==x"));
    let harness = Harness::new(vec![node(1)], Vec::new());
    let (nodes, mut task) = (harness.nodes(), fixture::task(1, 1));
    let mut overlay = Overlay::new(&nodes, Wall(0));
    assert!(!overlay.is_eligible(NodeId::new(2), &task.spec), "no such node");
    let error = overlay.place_among(&[NodeId::new(2)], &mut task, &[]).unwrap_err();
    assert_eq!(error.to_string(), "no suitable node");
    task.spec.container.devices = vec![device("/dev/ttyUSB0")];
    assert!(!overlay.is_eligible(NodeId::new(1), &task.spec), "a node without the device");
}

#[test]
fn pending_task_takes_no_capacity_from_running_tasks() {
    let task = |id, state| {
        let mut task = placed(id, 1);
        (task.id, task.status.state) = (TaskId::new(id), state);
        task.spec.resources.reserve_memory_bytes = 600;
        Arc::new(task)
    };
    // Pending with a node already set, like a task of a global service.
    let (pending, running) = (task(1, TaskState::Pending), task(2, TaskState::Running));
    let before = task(1, TaskState::Running);
    let node = Arc::new(node(1));
    assert!(reservations_still_fit(&node, [&pending, &running], running.id));
    assert!(!reservations_still_fit(&node, [&before, &running], running.id));
}
