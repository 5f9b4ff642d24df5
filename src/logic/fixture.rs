//! Test fixtures for the `logic` modules.

use std::collections::BTreeMap;

use skep_base::encoding::OLDEST_LEVEL;
use skep_base::id::{
    ClusterId, ConfigId, NetworkId, NodeId, ResourceId, SecretId, ServiceId, TaskId,
};
use skep_base::time::Wall;
use skep_model::cluster::Cluster;
use skep_model::entry::{Change, Entry};
use skep_model::label::Label;
use skep_model::name::Name;
use skep_model::network::{Network, Subnet};
use skep_model::node::{Node, NodeDescription, NodeSpec};
use skep_model::object::{Meta, Object};
use skep_model::payload::FileRef;
use skep_model::protocol::route::Source;
use skep_model::resource::Resource;
use skep_model::security::cluster_trust::ClusterTrust;
use skep_model::security::join_token::RootDigest;
use skep_model::security::validity::CERTIFICATE_LIFETIME;
use skep_model::service::{
    ContainerSpec, EndpointSpec, Labels, Mode, Mount, MountKind, OnDisconnect, Placement, Port,
    Protocol, PublishMode, Resources, RestartPolicy, Schedule, Service, ServiceSpec, TaskSpec,
};
use skep_model::task::{Task, TaskState};

use crate::command::Command;
use crate::store::{INTERNAL_REQUEST, Store};
use crate::task_status::status;
use crate::trust::{StoredTrust, TrustRecord};

pub(crate) fn spec(name: &str, image: &str, replicas: u64) -> ServiceSpec {
    ServiceSpec {
        name: Name::new(name).unwrap(),
        labels: Labels::new(),
        as_written: Default::default(),
        stopped: false,
        schedule: None,
        data_guards: Default::default(),
        deployment: Default::default(),
        task: TaskSpec {
            container: ContainerSpec { image: image.to_owned(), ..ContainerSpec::default() },
            resources: Resources::default(),
            restart: RestartPolicy::default(),
            placement: Placement::default(),
            log: None,
            networks: Vec::new(),
            force_update: 0,
            on_disconnect: OnDisconnect::Keep,
        },
        mode: Mode::Replicated { replicas },
        update: None,
        rollback: None,
        endpoint: EndpointSpec::default(),
    }
}

pub(crate) fn port(published: u16, mode: PublishMode) -> Port {
    let (name, protocol) = (String::new(), Protocol::Tcp);
    let (interface, source) = (String::new(), Source::Gateway);
    Port { name, protocol, target: 80, published, mode, host_ip: None, interface, source }
}

/// A writable mount of a named volume with these volume labels.
pub(crate) fn volume(name: &str, flags: &[(Label<bool>, bool)]) -> Mount {
    let mut labels = Labels::new();
    flags.iter().for_each(|(label, value)| label.set(&mut labels, *value));
    let kind =
        MountKind::Volume { name: name.to_owned(), labels, no_copy: false, subpath: String::new() };
    Mount::new("/data".to_owned(), false, kind)
}

pub(crate) fn service(id: u128, name: &str) -> Service {
    Service {
        id: ServiceId::new(id),
        meta: Meta::default(),
        spec: spec(name, "image", 1),
        previous_spec: None,
        spec_version: 1,
        ports: Vec::new(),
        update_status: None,
        job: None,
        vips: Vec::new(),
    }
}

pub(crate) fn node(id: u128) -> Node {
    Node {
        id: NodeId::new(id),
        meta: Meta::default(),
        spec: NodeSpec::default(),
        description: NodeDescription::default(),
        address: String::new(),
        manager: None,
        successor: None,
    }
}

pub(crate) fn network(id: u128, name: &str, prefix: u8) -> Network {
    let subnet = Subnet { base: [10, 0, 0, 0].into(), prefix };
    Network {
        ingress: name == "ingress",
        ..Network::new(NetworkId::new(id), name.to_owned(), subnet)
    }
}

pub(crate) fn cluster(task_history_limit: i64) -> Cluster {
    Cluster {
        id: ClusterId::new(1),
        meta: Meta::default(),
        name: "default".to_owned(),
        labels: Labels::new(),
        task_history_limit,
        pools: Vec::new(),
        subnet_prefix: 24,
        epoch: 1,
        feature_level: OLDEST_LEVEL,
        rebalance: false,
        floating_ip: None,
        managers: 0,
        is_forming: false,
        as_written: Default::default(),
    }
}

/// A store that holds these objects.
pub(crate) fn store(objects: Vec<Object>) -> Store {
    let changes = objects.into_iter().map(Change::Put).collect();
    let entry =
        Entry { request: INTERNAL_REQUEST, time: Wall(1), preconditions: Vec::new(), changes };
    let mut store = Store::default();
    store.apply(1, &entry);
    store
}

pub(crate) fn task(id: u128, service: u128) -> Task {
    Task {
        id: TaskId::new(id),
        meta: Meta::default(),
        service: ServiceId::new(service),
        service_name: Name::new("web").unwrap(),
        slot: 1,
        node: None,
        spec: spec("web", "image", 1).task,
        spec_version: 1,
        service_labels: BTreeMap::new(),
        gate: None,
        trial: None,
        ports: Vec::new(),
        addresses: Vec::new(),
        desired: TaskState::Running,
        status: status(TaskState::New, Wall(0), "created"),
        job_iteration: 0,
        not_before: None,
        generic: Vec::new(),
        adopted_from: None,
        container: None,
        standing: <_>::default(),
        is_sole_replica: false,
        deployment: Default::default(),
        keeps_image_volumes: false,
        standby_lease: None,
        run_stop_after: None,
    }
}

fn file_ref<Id>(id: Id, name: String) -> FileRef<Id> {
    FileRef { id, file: name.clone(), name, uid: 0, gid: 0, mode: 0o444, is_owned_by_user: false }
}

/// A reference to the secret `sID`.
pub(crate) fn secret_ref(id: u128) -> FileRef<SecretId> {
    file_ref(SecretId::new(id), format!("s{id}"))
}

/// A reference to the config `cID`.
pub(crate) fn config_ref(id: u128) -> FileRef<ConfigId> {
    file_ref(ConfigId::new(id), format!("c{id}"))
}

/// The resource that a `SetResource` command stores.
pub(crate) fn resource(command: Command) -> Object {
    let Command::SetResource { kind, name, payload } = command else { panic!("{command:?}") };
    let (id, meta, labels) = (ResourceId::new(1), Meta::default(), Labels::new());
    Object::Resource(Box::new(Resource { id, meta, kind, name, labels, payload }))
}

/// A trust with one root and one gossip key.
pub(crate) fn trust() -> ClusterTrust {
    ClusterTrust {
        roots: vec![vec![1]],
        key: Vec::new(),
        worker_secret: 1,
        manager_secret: 2,
        gossip_keys: vec![[1; 32]],
        cert_lifetime: CERTIFICATE_LIFETIME,
        next_key: None,
        renew_since: Wall(0),
        removed: Vec::new(),
    }
}

pub(crate) fn trust_record(trust: ClusterTrust) -> TrustRecord {
    let root = RootDigest([trust.roots[0][0]; 32]);
    TrustRecord::new(StoredTrust { trust, version: 1, updated: Wall(0) }, root, Wall(0), Wall(0))
}

/// A schedule in UTC.
#[must_use]
pub(crate) fn schedule(expression: &str) -> Option<Box<Schedule>> {
    let (expression, zone_rule) = (expression.to_owned(), "UTC0".to_owned());
    Some(Box::new(Schedule { expression, zone: String::new(), zone_rule }))
}
