//! Named volumes as the cluster knows them: their options, and the nodes that hold their data. A
//! claimed bind source has the same record as a volume, with its path as the name.

use serde::{Deserialize, Serialize};

use super::encoding::schema::{Advisory, Since};
use super::encoding::wire;
use super::encoding::wire::{Kind, WireError};
use super::service::Labels;
use super::volume_copy::{ClaimedCopy, Stamp};
use crate::base::collections::{BTreeMap, BTreeSet};
use crate::base::id::{NodeId, TaskId};

/// With the value `false`, this volume label of a mount lets the task move without its data.
pub const LABEL_PINNED: &str = "skep.pinned";

/// With the value `true`, this volume label of a mount lets two tasks of a slot write at once.
pub const LABEL_SHAREABLE: &str = "skep.shareable";

/// The kind of the store resources that hold a [`VolumeRecord`]. Their name is the volume's.
pub const RESOURCE_KIND: &str = "volume";

/// The most named volumes that a node reports. Those that sort after them are left out.
pub const NODE_VOLUMES_MAX: usize = 512;

/// The most claims on one volume. Those of removed services are dropped first.
pub(crate) const CLAIMS_MAX: usize = 256;

const RECORD_BYTES_MAX: usize = 256 << 10;
const VERSION: u16 = 1;

/// File system types whose data is remote or volatile.
const NON_LOCAL_TYPES: [&str; 9] =
    ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p", "tmpfs", "ramfs"];

/// Whether a volume with these local-driver options keeps its data on its node.
#[must_use]
pub fn is_node_local(driver_options: &Labels) -> bool {
    driver_options.get("type").is_none_or(|kind| !NON_LOCAL_TYPES.contains(&kind.as_str()))
}

/// Whether a volume has a generated name: 64 hexadecimal digits, as in Docker.
#[must_use]
pub fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Whether the name of a record is the path of a bind source.
#[must_use]
pub fn is_bind(name: &str) -> bool {
    name.starts_with('/')
}

/// Names a volume or a bind source in a message.
#[must_use]
pub fn describe(name: &str) -> String {
    format!("{} {name:?}", if is_bind(name) { "bind source" } else { "volume" })
}

/// A named volume that exists on a node, as the node reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeVolume {
    /// The volume's name.
    pub name: String,
    /// The result of [`is_node_local`] for its options.
    pub local: bool,
    #[serde(with = "Advisory::<7>")]
    pub stamp: Stamp,
    /// The path that the volume keeps because an image declares it as `VOLUME`, or empty.
    #[serde(with = "Advisory::<7>")]
    pub image_path: String,
}

/// Where the data of a volume name is. It outlives tasks and services.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// At most one for each service name, oldest first. They name different nodes only where
    /// constraints placed the services apart.
    pub claims: Vec<Claim>,
    /// Nodes whose copy the user has given up. It no longer attracts or holds up tasks. For a
    /// node that also has a claim, see [`VolumeRecord::is_missing`].
    pub released: BTreeSet<NodeId>,
    /// The copy that the claims on each node refer to, once the node has reported it.
    #[serde(with = "Since::<7>")]
    pub copies: BTreeMap<NodeId, ClaimedCopy>,
    /// The highest generation that this store has issued or taken into account.
    #[serde(with = "Since::<7>")]
    pub generation: u64,
    /// As in [`NodeVolume::image_path`].
    #[serde(with = "Since::<7>")]
    pub image_path: String,
    /// The highest generation of a copy whose history this store has lost. No generation that the
    /// store issues outranks that copy until the user has released it.
    #[serde(with = "Since::<7>")]
    pub lost_generation: u64,
}

/// A request to set the node of a volume or bind source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClaimCommand {
    /// Makes this node's copy the one that services use, and gives up the others.
    Choose { name: String, node: NodeId },
    /// Sets the claim of a service, which need not exist yet, on a bind source. Without a node, it
    /// drops the claim. The node may create the path until a task has used it.
    Bind { path: String, service: String, node: Option<NodeId> },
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

impl VolumeRecord {
    /// Whether a service has claimed this node's copy.
    #[must_use]
    pub fn is_claimed_on(&self, node: NodeId) -> bool {
        self.claims.iter().any(|claim| claim.node == node)
    }

    /// Requires the copy with this stamp on a node, and gives it the next generation.
    pub(crate) fn issue_generation(&mut self, node: NodeId, stamp: Stamp) {
        self.generation = self.generation.max(stamp.generation).saturating_add(1);
        self.copies
            .insert(node, ClaimedCopy { stamp, generation: self.generation, has_standby: false });
    }

    /// Whether a restore found that the claim's node no longer has the volume. Tasks then wait
    /// until the user releases the claim or the node reports the volume again.
    #[must_use]
    pub fn is_missing(&self, claim: &Claim) -> bool {
        self.released.contains(&claim.node)
    }

    /// The payload of the store resource.
    ///
    /// # Errors
    /// When the record is too large.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::VOLUME_RECORD, VERSION, self, RECORD_BYTES_MAX)
    }

    /// Reads the payload of a store resource.
    ///
    /// # Errors
    /// When the payload is malformed or of an unknown version.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::VOLUME_RECORD, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_record_has_golden_bytes() {
        let claim = |service: &str, provisional| Claim {
            service: service.to_owned(),
            node: NodeId::new(2),
            node_name: "pi2".to_owned(),
            provisional,
        };
        let claims = vec![claim("db", None), claim("backup", Some(TaskId::new(7)))];
        let record = VolumeRecord { claims, released: [NodeId::new(3)].into(), ..<_>::default() };
        let bytes = record.encode().unwrap();
        let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        expect_test::expect_file!["../../../tests/data/wire/volume-record-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(VolumeRecord::decode(&bytes), Ok(record));
    }
}
