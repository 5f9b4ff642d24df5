//! The node object: a member of the cluster.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, BASE_LEVEL, Since};
use skep_base::id::NodeId;

use super::engine::state::Reachability;
use super::network::Subnet;
use super::object::Meta;
use super::resource::Generic;
use super::service::Labels;
use super::volume::{NODE_VOLUMES_MAX, NodeVolume};
use crate::data_name::DataName;

/// Maximum number of device paths that a node reports; the last in sort order are omitted.
pub const DEVICES_MAX: usize = 512;

/// Maximum number of routes that a node reports; the smallest networks are omitted.
pub const ROUTES_MAX: usize = 64;

/// A node as the store holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: NodeId,
    /// Version and timestamps.
    pub meta: Meta,
    /// The user-defined settings.
    pub spec: NodeSpec,
    /// The properties that the node reported.
    pub description: NodeDescription,
    /// The advertised address, without a port.
    pub address: String,
    /// The manager's `host:port`, if the node is a Raft voter.
    pub manager: Option<String>,
    /// The node that has replaced this one as a manager, until this one returns or is removed.
    #[serde(with = "Since::<13>")]
    pub successor: Option<NodeId>,
}

impl Node {
    /// The highest feature level that the node is known to support.
    #[must_use]
    pub fn feature_level(&self) -> u32 {
        self.description.feature_level.unwrap_or(BASE_LEVEL)
    }

    /// The node's entry for a named volume or a bind source, if it reports one.
    #[must_use]
    pub fn volume(&self, name: &DataName) -> Option<&NodeVolume> {
        self.description.copies().find(|copy| copy.name == *name)
    }

    /// Whether the node's complete report does not list the volume. Only the node itself notices
    /// that a bind source is missing.
    #[must_use]
    pub fn lacks_volume(&self, name: &DataName) -> bool {
        self.reports_all_volumes() && !name.is_bind() && self.volume(name).is_none()
    }

    #[must_use]
    pub fn reports_all_volumes(&self) -> bool {
        self.description.volumes.as_ref().is_some_and(|all| all.len() < NODE_VOLUMES_MAX)
    }

    /// The host name with control characters escaped, or the id if there is no host name.
    #[must_use]
    pub fn display_name(&self) -> String {
        match self.description.hostname.as_str() {
            "" => self.id.to_string(),
            hostname => hostname.escape_debug().to_string(),
        }
    }
}

/// The user-defined settings of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeSpec {
    /// Labels for constraints.
    pub labels: Labels,
    /// Manager or worker.
    pub role: Role,
    /// Whether tasks may run there.
    pub availability: Availability,
    /// A name for clients. Commands and constraints use the host name.
    #[serde(with = "Advisory::<4>")]
    pub name: String,
}

crate::named_enum! {
    /// Manager or worker.
    Role {
        /// Runs tasks.
        #[default]
        Worker = "worker",
        /// Holds the cluster's state, too.
        Manager = "manager",
    }

    /// Whether tasks may run on a node.
    Availability {
        /// Accepts new tasks.
        #[default]
        Active = "active",
        /// Keeps its running tasks but accepts no new ones.
        Pause = "pause",
        /// Its tasks are moved to other nodes.
        Drain = "drain",
    }

    /// A node's liveness. Kept in the leader's memory and never written to the log.
    NodeState {
        /// No contact since this manager became leader.
        #[default]
        Unknown = "unknown",
        /// In contact with the leader.
        Ready = "ready",
        /// Considered down.
        Down = "down",
    }
}

impl NodeState {
    /// The reachability of a manager in this state.
    #[must_use]
    pub const fn reachability(self) -> Reachability {
        match self {
            Self::Unknown => Reachability::Unknown,
            Self::Ready => Reachability::Reachable,
            Self::Down => Reachability::Unreachable,
        }
    }
}

/// The properties that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeDescription {
    pub hostname: String,
    /// Platform of its kernel.
    pub platform: Platform,
    /// Total CPU capacity, in units of 10⁻⁹ CPUs.
    pub nano_cpus: u64,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// User-defined resources, from the daemon's settings.
    pub generic: Vec<Generic>,
    /// Labels from the daemon's settings.
    pub engine_labels: Labels,
    /// Version of skep; empty until the node has had a session.
    pub engine_version: String,
    /// Sorted paths of its devices and of the directories that contain them; at most
    /// [`DEVICES_MAX`].
    pub devices: Vec<String>,
    /// IPv4 networks to which the node has its own routes, excluding this cluster's; at most
    /// [`ROUTES_MAX`]. New networks avoid them.
    pub routes: Vec<Subnet>,
    /// The highest feature level that its release supports. The store has `None` until the node's
    /// first session, and for a node of release 0.1.0.
    #[serde(with = "Advisory::<2>")]
    pub feature_level: Option<u32>,
    /// Its named volumes, sorted by name; at most [`NODE_VOLUMES_MAX`]. `None` if the
    /// node has not reported them.
    #[serde(with = "Advisory::<2>")]
    pub volumes: Option<Vec<NodeVolume>>,
    /// Set on a worker that the leader cannot connect to, such as one behind NAT: the RPC address
    /// that the worker has on its own LAN.
    #[serde(with = "Advisory::<6>")]
    pub outbound_only: Option<SocketAddr>,
    /// The IDs of the copies of volumes that the user has recently removed or replaced.
    #[serde(with = "Advisory::<7>")]
    pub removed_copies: Vec<u64>,
    /// The bind sources that have a stamp on this node, sorted by path; at most
    /// [`NODE_VOLUMES_MAX`].
    #[serde(with = "Advisory::<11>")]
    pub binds: Vec<NodeVolume>,
    /// Set while the node is *provisional*: it has entered a forming site of this many managers, and
    /// leaves by itself if the others do not arrive.
    #[serde(with = "Advisory::<13>")]
    pub provisional: Option<u8>,
}

impl NodeDescription {
    /// The node's named volumes and bind sources.
    pub fn copies(&self) -> impl Iterator<Item = &NodeVolume> {
        self.volumes.iter().flatten().chain(&self.binds)
    }
}

/// Operating system and architecture, using Docker's names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Platform {
    /// `linux`.
    pub os: String,
    /// `amd64`, `arm64`, `arm`.
    pub arch: String,
    /// `v6`, `v7`, `v8`, or empty.
    pub variant: String,
}
