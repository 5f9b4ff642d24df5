//! Version 2 of the stored object format, before networks had more than a subnet and ports had a
//! source. These types are frozen: they are only decoded and then converted to the current types.
//!
//! Only types that have changed since are defined here.

use std::net::IpAddr;

use serde::Deserialize;

use crate::base::id::{NetworkId, NodeId, RequestId, ServiceId, TaskId};
use crate::base::time::Wall;
use crate::model::cluster::Cluster;
use crate::model::entry::Precondition;
use crate::model::name::Name;
use crate::model::network::Subnet;
use crate::model::node::{NodeSpec, Platform};
use crate::model::object::{Meta, ObjectId};
use crate::model::payload::{Config, Secret};
use crate::model::protocol::route::Source;
use crate::model::resource::{Generic, Resource};
use crate::model::service::{
    EndpointMode, JobStatus, Labels, Mode, Protocol, PublishMode, TaskSpec, UpdateConfig,
    UpdateStatus,
};
use crate::model::task::{Address, TaskState};

/// The current types.
mod now {
    pub(crate) use crate::model::entry::{Change, Entry};
    pub(crate) use crate::model::network::Network;
    pub(crate) use crate::model::node::{Node, NodeDescription};
    pub(crate) use crate::model::object::Object;
    pub(crate) use crate::model::service::{EndpointSpec, Port, Service, ServiceSpec};
    pub(crate) use crate::model::task::{Task, TaskStatus};
}

/// Converts each element to its current type.
pub fn convert_all<Old, T: From<Old>>(old: Vec<Old>) -> Vec<T> {
    old.into_iter().map(Into::into).collect()
}

/// [`now::Entry`].
#[derive(Deserialize)]
pub(crate) struct Entry {
    request: RequestId,
    time: Wall,
    preconditions: Vec<Precondition>,
    changes: Vec<Change>,
}

impl From<Entry> for now::Entry {
    fn from(old: Entry) -> Self {
        Self {
            request: old.request,
            time: old.time,
            preconditions: old.preconditions,
            changes: convert_all(old.changes),
        }
    }
}

/// [`now::Change`].
#[derive(Deserialize)]
pub(crate) enum Change {
    Put(Object),
    Remove(ObjectId),
}

impl From<Change> for now::Change {
    fn from(old: Change) -> Self {
        match old {
            Change::Put(object) => Self::Put(object.into()),
            Change::Remove(id) => Self::Remove(id),
        }
    }
}

/// [`now::Object`].
#[derive(Deserialize)]
pub(crate) enum Object {
    Cluster(Box<Cluster>),
    Node(Box<Node>),
    Network(Box<Network>),
    Service(Box<Service>),
    Task(Box<Task>),
    Secret(Box<Secret>),
    Config(Box<Config>),
    Resource(Box<Resource>),
}

impl From<Object> for now::Object {
    fn from(old: Object) -> Self {
        match old {
            Object::Cluster(cluster) => Self::Cluster(cluster),
            Object::Node(node) => Self::Node(Box::new((*node).into())),
            Object::Network(network) => Self::Network(Box::new((*network).into())),
            Object::Service(service) => Self::Service(Box::new((*service).into())),
            Object::Task(task) => Self::Task(Box::new((*task).into())),
            Object::Secret(secret) => Self::Secret(secret),
            Object::Config(config) => Self::Config(config),
            Object::Resource(resource) => Self::Resource(resource),
        }
    }
}

/// [`now::Node`].
#[derive(Deserialize)]
pub(crate) struct Node {
    id: NodeId,
    meta: Meta,
    spec: NodeSpec,
    description: NodeDescription,
    address: String,
    manager: Option<String>,
}

impl From<Node> for now::Node {
    fn from(old: Node) -> Self {
        Self {
            id: old.id,
            meta: old.meta,
            spec: old.spec,
            description: old.description.into(),
            address: old.address,
            manager: old.manager,
        }
    }
}

/// [`now::NodeDescription`].
#[derive(Deserialize)]
pub(crate) struct NodeDescription {
    hostname: String,
    platform: Platform,
    nano_cpus: u64,
    memory_bytes: u64,
    generic: Vec<Generic>,
    engine_labels: Labels,
    engine_version: String,
    devices: Vec<String>,
}

impl From<NodeDescription> for now::NodeDescription {
    fn from(old: NodeDescription) -> Self {
        Self {
            hostname: old.hostname,
            platform: old.platform,
            nano_cpus: old.nano_cpus,
            memory_bytes: old.memory_bytes,
            generic: old.generic,
            engine_labels: old.engine_labels,
            engine_version: old.engine_version,
            devices: old.devices,
            ..Self::default()
        }
    }
}

/// [`now::Network`].
#[derive(Deserialize)]
#[expect(missing_debug_implementations, reason = "only decoded")]
pub struct Network {
    id: NetworkId,
    meta: Meta,
    name: String,
    labels: Labels,
    subnet: Subnet,
    ingress: bool,
}

impl From<Network> for now::Network {
    fn from(old: Network) -> Self {
        Self {
            meta: old.meta,
            labels: old.labels,
            ingress: old.ingress,
            ..Self::new(old.id, old.name, old.subnet)
        }
    }
}

/// [`now::Service`].
#[derive(Deserialize)]
pub(crate) struct Service {
    id: ServiceId,
    meta: Meta,
    spec: ServiceSpec,
    previous_spec: Option<Box<ServiceSpec>>,
    spec_version: u64,
    ports: Vec<Port>,
    update_status: Option<UpdateStatus>,
    job: Option<JobStatus>,
    vips: Vec<Address>,
}

impl From<Service> for now::Service {
    fn from(old: Service) -> Self {
        Self {
            id: old.id,
            meta: old.meta,
            spec: old.spec.into(),
            previous_spec: old.previous_spec.map(|spec| Box::new((*spec).into())),
            spec_version: old.spec_version,
            ports: convert_all(old.ports),
            update_status: old.update_status,
            job: old.job,
            vips: old.vips,
        }
    }
}

/// [`now::ServiceSpec`].
#[derive(Deserialize)]
pub(crate) struct ServiceSpec {
    name: Name,
    labels: Labels,
    task: TaskSpec,
    mode: Mode,
    update: Option<UpdateConfig>,
    rollback: Option<UpdateConfig>,
    endpoint: EndpointSpec,
}

impl From<ServiceSpec> for now::ServiceSpec {
    fn from(old: ServiceSpec) -> Self {
        Self {
            name: old.name,
            labels: old.labels,
            task: old.task,
            mode: old.mode,
            update: old.update,
            rollback: old.rollback,
            endpoint: old.endpoint.into(),
            as_written: Default::default(),
            stopped: false,
        }
    }
}

/// [`now::EndpointSpec`].
#[derive(Deserialize)]
pub(crate) struct EndpointSpec {
    mode: EndpointMode,
    ports: Vec<Port>,
}

impl From<EndpointSpec> for now::EndpointSpec {
    fn from(old: EndpointSpec) -> Self {
        Self { mode: old.mode, ports: convert_all(old.ports) }
    }
}

/// [`now::Port`].
#[derive(Deserialize)]
pub(crate) struct Port {
    name: String,
    protocol: Protocol,
    target: u16,
    published: u16,
    mode: PublishMode,
    host_ip: Option<IpAddr>,
}

impl From<Port> for now::Port {
    fn from(old: Port) -> Self {
        Self {
            name: old.name,
            protocol: old.protocol,
            target: old.target,
            published: old.published,
            mode: old.mode,
            host_ip: old.host_ip,
            interface: String::new(),
            source: Source::Gateway,
        }
    }
}

/// [`now::Task`].
#[derive(Deserialize)]
#[expect(missing_debug_implementations, reason = "only decoded")]
pub struct Task {
    id: TaskId,
    meta: Meta,
    service: ServiceId,
    service_name: Name,
    slot: u64,
    node: Option<NodeId>,
    spec: TaskSpec,
    spec_version: u64,
    service_labels: Labels,
    ports: Vec<Port>,
    addresses: Vec<Address>,
    desired: TaskState,
    status: TaskStatus,
    job_iteration: u64,
    not_before: Option<Wall>,
    generic: Vec<Generic>,
    adopted_from: Option<TaskId>,
}

impl From<Task> for now::Task {
    fn from(old: Task) -> Self {
        Self {
            id: old.id,
            meta: old.meta,
            service: old.service,
            service_name: old.service_name,
            slot: old.slot,
            node: old.node,
            spec: old.spec,
            spec_version: old.spec_version,
            service_labels: old.service_labels,
            ports: convert_all(old.ports),
            addresses: old.addresses,
            desired: old.desired,
            status: old.status.into(),
            job_iteration: old.job_iteration,
            not_before: old.not_before,
            generic: old.generic,
            adopted_from: old.adopted_from,
        }
    }
}

/// [`now::TaskStatus`].
#[derive(Deserialize)]
pub(crate) struct TaskStatus {
    state: TaskState,
    timestamp: Wall,
    message: String,
    err: String,
    pid: u32,
    exit_code: Option<i32>,
    ports: Vec<Port>,
}

impl From<TaskStatus> for now::TaskStatus {
    fn from(old: TaskStatus) -> Self {
        Self {
            state: old.state,
            timestamp: old.timestamp,
            message: old.message,
            err: old.err,
            pid: old.pid,
            exit_code: old.exit_code,
            ports: convert_all(old.ports),
        }
    }
}
