//! Named volumes as the cluster knows them: their options, and the nodes that hold their data. A
//! claimed bind source has the same record as a volume, with its path as the name.

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Advisory;
use skep_base::id::{NodeId, TaskId};

use super::service::Labels;
use super::volume_copy::Stamp;
use crate::data_name::DataName;

/// The kind of the store resources that hold the claims. Their name is the volume's.
pub const RESOURCE_KIND: &str = "volume";

/// The most named volumes that a node reports. Those that sort after them are left out.
pub const NODE_VOLUMES_MAX: usize = 512;

/// The most claims on one volume. Those of removed services are dropped first.
pub const CLAIMS_MAX: usize = 256;

/// File system types whose data is on a server.
const SERVER_TYPES: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p"];

/// File system types whose data is in memory.
const MEMORY_TYPES: [&str; 2] = ["tmpfs", "ramfs"];

/// Whether a volume with these local-driver options keeps its data on a server.
#[must_use]
pub(crate) fn is_on_server(driver_options: &Labels) -> bool {
    driver_options.get("type").is_some_and(|kind| SERVER_TYPES.contains(&kind.as_str()))
}

/// Whether a volume with these local-driver options keeps its data on its node.
#[must_use]
pub fn is_node_local(driver_options: &Labels) -> bool {
    !is_on_server(driver_options)
        && driver_options.get("type").is_none_or(|kind| !MEMORY_TYPES.contains(&kind.as_str()))
}

/// Whether a volume has a generated name: 64 hexadecimal digits, as in Docker.
#[must_use]
pub fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// A named volume or a bind source, as its node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVolume {
    /// The volume's name, or the path.
    pub name: DataName,
    /// The result of [`is_node_local`] for its options.
    pub local: bool,
    #[serde(with = "Advisory::<7>")]
    pub stamp: Stamp,
    /// The path that the volume keeps because an image declares it as `VOLUME`, or empty.
    #[serde(with = "Advisory::<7>")]
    pub image_path: String,
    /// Derived from the inode of a bind source. Another node recognises it if both share the files.
    #[serde(with = "Advisory::<11>")]
    pub inode: u64,
}

/// A request to set the node of a volume or bind source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimCommand {
    /// Makes this node's copy the one that services use, and gives up the others. If several nodes
    /// have claims, those that are in use may stay.
    Choose { name: DataName, node: NodeId },
    /// Sets the claim of a service, which need not exist yet, on a bind source. Without a node, it
    /// drops the claim. The node may create the path until a task has used it.
    Bind { path: DataName, service: String, node: Option<NodeId> },
}

/// One service keeps its data in the volume on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The service's name, which a recreated service shares with its predecessor.
    pub service: String,
    /// The node that holds the data.
    pub node: NodeId,
    /// That node's name, for messages after the node was removed.
    pub node_name: String,
    /// The task that made the claim, until it starts. If it is rejected, no data was written and
    /// the claim is dropped.
    pub provisional: Option<TaskId>,
}
