//! The proxy's routes for overlay networks: service and task addresses, DNS names and the proxies
//! of other nodes.
//!
//! Addresses are unique across the cluster, so an address identifies its network. These routes
//! describe destinations and grant no access, which depends on the networks of the connecting task.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_base::time::Span;

use super::{BACKENDS_MAX, Backend, RouteError};

/// Maximum length of a DNS name (RFC 1035, section 3.1).
pub(crate) const NAME_BYTES_MAX: usize = 253;

/// A reserved name that lists a network's tasks without external connectivity. They cannot resolve
/// external names.
pub const ISOLATED_TASKS_NAME: &str = ".";

/// Prefix for a network's own name, which by itself resolves to nothing: `.front`.
pub const NETWORK_NAME_PREFIX: &str = ".";

/// Prefix for a task's address. The entry lists, in order, the DNS servers that the task uses
/// instead of its node's: `..10.0.1.5`.
pub const DNS_SERVERS_PREFIX: &str = "..";

/// Docker's fixed address of the resolver in a container.
pub const RESOLVER_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);

/// The reserved name that replaces `name` for the task at `caller`: `..10.0.1.5.db`.
pub fn caller_name(caller: Ipv4Addr, name: &str) -> String {
    format!("{DNS_SERVERS_PREFIX}{caller}.{name}")
}

/// An overlay route's identity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum OverlayKey {
    /// A service's virtual address.
    Service(Ipv4Addr),
    /// A task's address.
    Task(Ipv4Addr),
    /// A name on a network, in lower case.
    Name(NetworkId, String),
    /// Another node.
    Peer(NodeId),
    /// The one [`RelayRoute`].
    Relay(#[serde(serialize_with = "Since::<6>::variant")] ()),
    /// The one [`FloatingIpRoute`].
    FloatingIp(#[serde(serialize_with = "Since::<6>::variant")] ()),
    /// The one [`HeldTargets`].
    Held(#[serde(serialize_with = "Since::<14>::variant")] ()),
}

/// One overlay destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum OverlayRoute {
    /// A service's virtual address: a connection to any port of it goes to the same port of one of
    /// its tasks.
    Service {
        address: Ipv4Addr,
        network: NetworkId,
        /// The tasks that currently accept connections, each with its address on this network and
        /// port 0. If there are none, clients are reset.
        backends: Vec<Backend>,
    },
    /// A task's address, here or on another node.
    Task {
        address: Ipv4Addr,
        network: NetworkId,
        /// A task on several networks has a route for each.
        task: TaskId,
        /// The node it runs on; `None` is this one.
        node: Option<NodeId>,
    },
    /// A DNS name on a network.
    Name {
        network: NetworkId,
        /// In lower case: a service name, `tasks.<service>`, an alias or a container name. May also
        /// be [`ISOLATED_TASKS_NAME`], [`NETWORK_NAME_PREFIX`] plus the network's name, or [`DNS_SERVERS_PREFIX`] plus a task's address.
        name: String,
        /// A service's virtual address, or the addresses of its tasks.
        addresses: Vec<Ipv4Addr>,
    },
    /// The tunnel address of another node's proxy.
    Peer {
        /// The node id that its certificate must contain.
        node: NodeId,
        /// The last known address; only a hint.
        address: SocketAddr,
    },
    /// Present only while the cluster has a worker that accepts no inbound connections.
    Relay(#[serde(serialize_with = "Since::<6>::variant")] RelayRoute),
    /// Present only on the nodes on the subnet of the cluster's floating IP.
    FloatingIp(#[serde(serialize_with = "Since::<6>::variant")] FloatingIpRoute),
    /// Present only while a rollout has paused a service.
    Held(#[serde(serialize_with = "Since::<14>::variant")] HeldTargets),
}

/// The destinations whose TCP clients wait for a task, instead of being refused while none accepts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldTargets {
    /// The numbers of published ports, sorted.
    pub ports: Vec<u16>,
    /// The addresses of services and tasks, sorted. A client that has one of them does not wait.
    pub addresses: Vec<Ipv4Addr>,
}

/// Makes the proxy take part in the election for a floating IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingIpRoute {
    pub address: Ipv4Addr,
    /// This node's availability is `drain`.
    pub drained: bool,
    /// This node has a session with a leader.
    pub connected: bool,
}

/// How this node exchanges traffic with outbound-only workers, such as those behind NAT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayRoute {
    pub role: RelayRole,
    /// The other nodes that relay: the managers. Each has an [`OverlayRoute::Peer`].
    pub relays: Vec<NodeId>,
    /// The other outbound-only workers. The [`OverlayRoute::Peer`] of each has its router's address.
    pub outbound_only: Vec<OutboundOnlyPeer>,
    #[serde(with = "Since::<13>")]
    pub metered: MeteredWorkers,
}

/// The ping intervals of the workers whose traffic costs money ([`crate::dispatcher`]).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeteredWorkers {
    /// Set if this node is one of them.
    pub own: Option<Span>,
    pub peers: Vec<(NodeId, Span)>,
}

impl MeteredWorkers {
    /// The interval of the pings between this node and `peer`, if either is metered.
    #[must_use]
    pub fn ping_interval(&self, peer: NodeId) -> Option<Span> {
        let of_peer = || self.peers.iter().find(|(node, _)| *node == peer);
        self.own.or_else(|| of_peer().map(|(_, interval)| *interval))
    }
}

/// This node's part in relaying.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RelayRole {
    /// A manager, which relays for other nodes.
    Relay,
    /// A worker that the managers can connect to.
    Reachable,
    /// A worker that the managers cannot connect to. It keeps a connection to each relay.
    OutboundOnly {
        /// Where its daemon accepts calls from other nodes.
        rpc_address: SocketAddr,
    },
}

/// A worker that the managers cannot connect to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboundOnlyPeer {
    pub node: NodeId,
    /// Its own address, if it is behind the same router as this node. Only a hint.
    pub lan_address: Option<IpAddr>,
}

impl OverlayRoute {
    #[must_use]
    pub fn key(&self) -> OverlayKey {
        match self {
            Self::Service { address, .. } => OverlayKey::Service(*address),
            Self::Task { address, .. } => OverlayKey::Task(*address),
            Self::Name { network, name, .. } => OverlayKey::Name(*network, name.clone()),
            Self::Peer { node, .. } => OverlayKey::Peer(*node),
            Self::Relay(_) => OverlayKey::Relay(()),
            Self::FloatingIp(_) => OverlayKey::FloatingIp(()),
            Self::Held(_) => OverlayKey::Held(()),
        }
    }

    /// Validates the route.
    ///
    /// # Errors
    /// Fails if a limit is exceeded, or a name, backend or port is invalid.
    pub(crate) fn check(&self) -> Result<(), RouteError> {
        match self {
            Self::Service { address, backends, .. } => {
                let is_plain_ipv4 =
                    |backend: &Backend| backend.addr.port() == 0 && backend.addr.is_ipv4();
                let is_valid = backends.len() <= BACKENDS_MAX && backends.iter().all(is_plain_ipv4);
                if is_valid { Ok(()) } else { Err(RouteError::Service(*address)) }
            }
            Self::Name { name, addresses, .. } => {
                let is_valid = !name.is_empty()
                    && name.len() <= NAME_BYTES_MAX
                    && !name.bytes().any(|byte| byte.is_ascii_uppercase())
                    && addresses.len() <= BACKENDS_MAX;
                if is_valid { Ok(()) } else { Err(RouteError::Name(name.clone())) }
            }
            Self::Peer { node, address } if address.port() == 0 => Err(RouteError::Peer(*node)),
            Self::Task { .. }
            | Self::Peer { .. }
            | Self::Relay(_)
            | Self::FloatingIp(_)
            | Self::Held(_) => Ok(()),
        }
    }
}
