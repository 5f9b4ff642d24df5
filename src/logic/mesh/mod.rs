//! Service discovery and routing mesh state: the records ([`MeshRecord`]) that the leader sends to each
//! node, from which [`table()`] builds the proxy's routes.
//!
//! A record belongs to a network, or holds a node's address. As in Swarm, a node receives the
//! records of the ingress network and of networks on which it has a task, and no others. The
//! manager's side is `manager::mesh`.
//!
//! **Invariant:** records are hints. A node trusts only local state for its own tasks, and refuses
//! connections to a task that is out of rotation, however stale the sender's records are.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_base::time::Span;
use skep_model::protocol::route::{ListenKey, Source};
use skep_model::service::{Port, PublishMode};

mod caller_names;
mod floating_ip;
mod held;
mod hostnames;
mod relay;
mod servers;
mod table;
#[cfg(test)]
mod tests;

pub(crate) use self::floating_ip::FloatingIpRecord;
pub(crate) use self::hostnames::task_hostname;
pub use self::relay::NodeAccess;
pub use self::relay::{RpcPaths, rpc_paths};
pub use self::servers::name_servers;
pub(crate) use self::table::{LocalTask, table};

/// Maximum number of records per node; further ones are dropped. The store's limit is reached
/// first.
pub(crate) const RECORDS_MAX: usize = 1 << 18;

/// The key of a mesh record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum RecordKey {
    /// A node.
    Node(NodeId),
    /// A service on a network.
    Service(NetworkId, ServiceId),
    /// A task on a network.
    Task(NetworkId, TaskId),
    /// The cluster's floating IP.
    FloatingIp(#[serde(serialize_with = "Since::<6>::variant")] ()),
}

/// A mesh record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MeshRecord {
    /// A node's address.
    Node {
        node: NodeId,
        address: IpAddr,
        #[serde(with = "Advisory::<6>")]
        access: NodeAccess,
        /// Set if the node is a metered worker ([`skep_model::dispatcher`]).
        #[serde(with = "Advisory::<13>")]
        ping_interval: Option<Span>,
    },
    /// A service on a network.
    Service {
        network: NetworkId,
        service: ServiceId,
        name: String,
        /// Other names for it on this network.
        aliases: Vec<String>,
        /// Its virtual IP on this network.
        vip: Option<Ipv4Addr>,
        /// Ports published on every node. Non-empty exactly on the ingress network.
        ports: Vec<PublishedPort>,
        /// A rollout has paused the service's project, so new connections wait for a task.
        #[serde(with = "Advisory::<14>")]
        holds_clients: bool,
    },
    /// A task's address on a network. The ingress network has only serving and fallback tasks.
    Task {
        network: NetworkId,
        task: TaskId,
        service: ServiceId,
        /// Its slot; 0 in a global service.
        slot: u64,
        /// The node that runs it.
        node: NodeId,
        address: Ipv4Addr,
        /// The task is running, healthy and desired to run.
        serving: bool,
        /// Ports published on every node; only on the ingress network.
        ports: Vec<PublishedPort>,
        /// The DNS name for the hostname that its service sets; empty if there is none.
        #[serde(with = "Advisory::<6>")]
        hostname: String,
        /// The task is starting or unhealthy, and serves if its service has no healthy task.
        #[serde(with = "Advisory::<8>")]
        fallback: bool,
    },
    /// The cluster's floating IP. Nodes below its feature level do not receive it.
    FloatingIp(#[serde(serialize_with = "Since::<6>::variant")] FloatingIpRecord),
}

/// A published port of a service or task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The address that clients connect to.
    pub key: ListenKey,
    /// Restricts the port to this interface's addresses; empty means all interfaces.
    pub interface: String,
    /// Port in the container.
    pub target: u16,
    /// Ingress or host mode.
    pub mode: PublishMode,
    /// The source address that tasks see.
    pub source: Source,
}

/// A node's addresses, by interface name.
pub type InterfaceAddresses = BTreeMap<String, Vec<IpAddr>>;

/// A full or incremental update of a node's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Update {
    /// Replaces all previous records.
    pub complete: bool,
    /// Networks on which the node no longer has a task; their records are dropped.
    pub left_networks: Vec<NetworkId>,
    /// Removed records.
    pub removed: Vec<RecordKey>,
    /// New or changed records.
    pub put: Vec<MeshRecord>,
}

/// A set of mesh records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MeshRecords(BTreeMap<RecordKey, MeshRecord>);

impl RecordKey {
    /// The network that the record belongs to.
    #[must_use]
    pub(crate) const fn network(self) -> Option<NetworkId> {
        match self {
            Self::Node(_) | Self::FloatingIp(()) => None,
            Self::Service(network, _) | Self::Task(network, _) => Some(network),
        }
    }
}

impl MeshRecord {
    #[must_use]
    pub(crate) const fn key(&self) -> RecordKey {
        match self {
            Self::Node { node, .. } => RecordKey::Node(*node),
            Self::Service { network, service, .. } => RecordKey::Service(*network, *service),
            Self::Task { network, task, .. } => RecordKey::Task(*network, *task),
            Self::FloatingIp(_) => RecordKey::FloatingIp(()),
        }
    }
}

impl PublishedPort {
    /// Describes `port` as published under the number `published`.
    #[must_use]
    pub(crate) fn new(port: &Port, published: u16) -> Self {
        let key = ListenKey { ip: port.address(), port: published, protocol: port.protocol };
        let interface = port.interface.clone();
        Self { key, interface, target: port.target, mode: port.mode, source: port.source }
    }

    /// The listen addresses for this port on a node with these interfaces. Empty if the node lacks
    /// the interface, or if an ingress port is bound to another node's address.
    pub(crate) fn keys(&self, interfaces: &InterfaceAddresses) -> impl Iterator<Item = ListenKey> {
        let is_local_ip = |ip: IpAddr| {
            ip.is_loopback() || interfaces.values().flatten().any(|local| *local == ip)
        };
        let applies_here = self.mode == PublishMode::Host
            || self.key.is_wildcard()
            || self.key.ip.is_some_and(is_local_ip);
        let unrestricted = (self.interface.is_empty() && applies_here).then_some(self.key);
        let interface_addresses = interfaces.get(&self.interface).into_iter().flatten();
        let on = |ip: &IpAddr| ListenKey { ip: Some(*ip), ..self.key };
        unrestricted.into_iter().chain(interface_addresses.map(on))
    }

    /// The ingress-mode ports that have a published number.
    #[must_use]
    pub(crate) fn ingress_ports(ports: &[Port]) -> Vec<Self> {
        let ingress =
            ports.iter().filter(|it| it.mode == PublishMode::Ingress && it.published != 0);
        ingress.map(|port| Self::new(port, port.published)).collect()
    }
}

impl Update {
    #[must_use]
    pub(crate) fn is_empty(&self) -> bool {
        !self.complete
            && self.left_networks.is_empty()
            && self.removed.is_empty()
            && self.put.is_empty()
    }
}

impl MeshRecords {
    #[must_use]
    pub(crate) fn get(&self, key: RecordKey) -> Option<&MeshRecord> {
        self.0.get(&key)
    }

    /// All records in key order.
    pub fn iter(&self) -> impl Iterator<Item = &MeshRecord> {
        self.0.values()
    }

    /// The node address records.
    pub fn nodes(&self) -> impl Iterator<Item = &MeshRecord> {
        let all = RecordKey::Node(NodeId::new(0))..=RecordKey::Node(NodeId::new(u128::MAX));
        self.0.range(all).map(|(_, record)| record)
    }

    /// The RPC address that `node` has on its LAN, if it accepts no inbound connections.
    pub fn outbound_only_address(&self, node: NodeId) -> Option<SocketAddr> {
        match self.get(RecordKey::Node(node))? {
            MeshRecord::Node { access: NodeAccess::OutboundOnly(lan), .. } => Some(*lan),
            _ => None,
        }
    }

    /// The ping interval of `node`, if it is a metered worker.
    pub fn ping_interval(&self, node: NodeId) -> Option<Span> {
        match self.get(RecordKey::Node(node))? {
            MeshRecord::Node { ping_interval, .. } => *ping_interval,
            _ => None,
        }
    }

    /// The metered workers, with their routers' addresses.
    pub fn metered_workers(&self) -> impl Iterator<Item = (NodeId, IpAddr)> {
        self.nodes().filter_map(|record| match record {
            MeshRecord::Node { node, address, ping_interval: Some(_), .. } => {
                Some((*node, *address))
            }
            _ => None,
        })
    }

    /// Whether any node accepts no inbound connections.
    pub fn has_outbound_only_node(&self) -> bool {
        self.nodes()
            .any(|it| matches!(it, MeshRecord::Node { access: NodeAccess::OutboundOnly(_), .. }))
    }

    /// The records that a node persists: the floating IP, and the services that have a virtual IP.
    /// Without the latter, it would resolve a name to a task after a reboot, and a client such as
    /// nginx keeps that address for good.
    pub fn virtual_ips(&self) -> impl Iterator<Item = &MeshRecord> {
        let services = self.iter().filter(
            |it| matches!(it, MeshRecord::Service { vip: Some(_), ports, .. } if ports.is_empty()),
        );
        services.chain(self.get(RecordKey::FloatingIp(())))
    }

    pub fn floating_ip(&self) -> Option<&FloatingIpRecord> {
        match self.get(RecordKey::FloatingIp(())) {
            Some(MeshRecord::FloatingIp(record)) => Some(record),
            _ => None,
        }
    }

    /// Whether any task has a hostname.
    pub fn has_hostnames(&self) -> bool {
        self.iter()
            .any(|it| matches!(it, MeshRecord::Task { hostname, .. } if !hostname.is_empty()))
    }

    /// Whether any task is a fallback.
    pub fn has_fallbacks(&self) -> bool {
        self.iter().any(|it| matches!(it, MeshRecord::Task { fallback: true, .. }))
    }

    /// The records of one network: services first, then tasks.
    pub(crate) fn in_network(&self, network: NetworkId) -> impl Iterator<Item = &MeshRecord> {
        let services = [0, u128::MAX].map(|id| RecordKey::Service(network, ServiceId::new(id)));
        let tasks = [0, u128::MAX].map(|id| RecordKey::Task(network, TaskId::new(id)));
        let all = [services, tasks].into_iter();
        all.flat_map(|[first, last]| self.0.range(first..=last)).map(|(_, record)| record)
    }

    /// Inserts or removes a record. Returns whether anything changed.
    pub(crate) fn set(&mut self, key: RecordKey, record: Option<MeshRecord>) -> bool {
        let Some(record) = record else { return self.0.remove(&key).is_some() };
        if self.0.get(&key) == Some(&record)
            || (self.0.len() >= RECORDS_MAX && !self.0.contains_key(&key))
        {
            return false;
        }
        self.0.insert(key, record);
        true
    }

    /// A complete update with all records.
    #[must_use]
    pub fn full_update(&self) -> Update {
        Update { complete: true, put: self.iter().cloned().collect(), ..Update::default() }
    }

    /// Applies an update from the leader.
    pub fn apply(&mut self, update: Update) {
        let Update { complete, left_networks: left, removed: gone, put } = update;
        if complete {
            self.0.clear();
        }
        for key in gone {
            self.0.remove(&key);
        }
        for record in put {
            self.set(record.key(), Some(record));
        }
        // Do this last: `put` may include changes on a network that the node has just left.
        if !left.is_empty() {
            self.0.retain(|key, _| key.network().is_none_or(|network| !left.contains(&network)));
        }
    }
}
