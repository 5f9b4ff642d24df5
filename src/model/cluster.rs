//! The cluster object, which holds the cluster-wide settings.

use serde::{Deserialize, Serialize};
use skep_base::encoding::OLDEST_LEVEL;
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::ClusterId;
use skep_base::time::Span;

use super::as_written::AsWritten;
use super::floating_ip::FloatingIp;
use super::network::Subnet;
use super::node::Availability;
use super::object::Meta;
use super::service::Labels;

/// The highest [`Cluster::managers`]. A higher number is refused.
pub const KEPT_MANAGERS_MAX: u8 = 9;

/// How long a manager must be down before a new one may take its place.
pub const REPLACE_AFTER: Span = Span::from_secs(300);

/// The cluster as the store holds it; there is exactly one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    /// Version and timestamps.
    pub meta: Meta,
    /// Always `default`.
    pub name: String,
    pub labels: Labels,
    /// Finished tasks kept for each slot; negative keeps all.
    pub task_history_limit: i64,
    /// Address pools from which networks get their subnets.
    pub pools: Vec<Subnet>,
    /// Prefix length of a network's subnet.
    pub subnet_prefix: u8,
    /// Incremented on forced recovery from quorum loss. Workers reject assignments from a lower
    /// epoch.
    pub epoch: u64,
    /// The record format level that all managers can read. Raised once all support a higher one,
    /// and never lowered.
    pub feature_level: u32,
    /// Whether running tasks may be moved to even out the load when nodes join or change. Swarm
    /// never does this.
    pub rebalance: bool,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
    #[serde(with = "Since::<6>")]
    pub floating_ip: Option<FloatingIp>,
    /// The number of managers that the cluster keeps, or 0 if it admits every manager that joins.
    #[serde(with = "Since::<13>")]
    pub managers: u8,
    /// A site has founded the cluster, and its first managers may still leave by themselves. The
    /// cluster accepts nothing from users until then.
    #[serde(with = "Since::<13>")]
    pub is_forming: bool,
}

/// A fencing token that orders assignments by epoch, then term, then index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Fence {
    /// Epoch of the cluster.
    pub epoch: u64,
    /// Term of the leader.
    pub term: u64,
    /// Index of the entry that caused the change.
    pub index: u64,
}

/// The user-editable cluster settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    pub labels: Labels,
    /// Finished tasks kept for each slot; negative keeps all.
    pub task_history_limit: i64,
    /// Whether running tasks may be moved when nodes join or change.
    pub rebalance: bool,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
    #[serde(with = "Since::<6>")]
    pub floating_ip: Option<FloatingIp>,
    /// As [`Cluster::managers`].
    #[serde(with = "Since::<13>")]
    pub managers: u8,
}

impl Cluster {
    /// The level at which managers write. An older store rises to [`OLDEST_LEVEL`] with the first
    /// step of its leader, and no request has to wait for that.
    #[must_use]
    pub fn writable_level(&self) -> u32 {
        self.feature_level.max(OLDEST_LEVEL)
    }

    /// The user-editable settings.
    #[must_use]
    pub fn spec(&self) -> ClusterSpec {
        let Self { labels, task_history_limit, rebalance, as_written, .. } = self;
        ClusterSpec {
            labels: labels.clone(),
            task_history_limit: *task_history_limit,
            rebalance: *rebalance,
            as_written: as_written.clone(),
            floating_ip: self.floating_ip,
            managers: self.managers,
        }
    }
}

/// Bootstrap options for a new cluster and its first node. Not stored separately: they are copied
/// into those two objects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootstrapOptions {
    /// Whether tasks may run on the first node.
    pub availability: Availability,
    /// Finished tasks kept for each slot, negative keeps all; swarm's default when absent.
    pub task_history_limit: Option<i64>,
    /// Whether running tasks may be moved when nodes join or change.
    pub rebalance: bool,
    /// Address pools from which networks get their subnets. If empty, they are chosen based on the
    /// first node's routes.
    pub pools: Vec<Subnet>,
    /// Prefix length of a network's subnet; swarm's default when absent.
    pub subnet_prefix: Option<u8>,
}
