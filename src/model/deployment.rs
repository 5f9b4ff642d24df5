//! What the command that has written a service records on it, for the leader and for later commands.
//!
//! These settings are not part of the task spec, so changing them replaces no task. Each task has a
//! copy of them from the time of its creation. [`crate::engine::deployment`] is their JSON.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};
use skep_base::id::NodeId;
use skep_base::time::Span;

use crate::data_name::DataName;
use crate::image::digest::Digest;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deployment {
    /// The leader removes the service once its tasks have ended.
    pub auto_remove: bool,
    /// The `ForceUpdate` of the task to which a client will attach. That client must get all output.
    pub await_client: Option<u64>,
    /// The `ForceUpdate` of the task that creates the container for a copy, and exits without running
    /// the program.
    pub create_only: Option<u64>,
    /// The file's `container_name` after a `stack deploy`, or an empty string. `compose up` sets
    /// [`crate::service::ContainerOptions::name`] instead.
    pub container_name: String,
    /// The hooks that the CLI or a rollout runs after a start.
    pub post_start: Vec<Hook>,
    /// The same before a stop.
    pub pre_stop: Vec<Hook>,
    /// Covers the dependencies that have `restart: true`. The restart stays due until the service is
    /// written, even if the deploy is interrupted.
    pub dependencies_checksum: Option<u32>,
    /// The fixed addresses of the service's stack. The service gets none of them by chance, even if
    /// it is created before their owners.
    pub reserved_addresses: Vec<Ipv4Addr>,
    /// The spec lacks a network while `compose up` changes addresses. Such a spec never runs, because
    /// it would lose the isolation of an internal network.
    pub detached: bool,
    /// Another project has joined the service's network. The service stays shareable without
    /// members, so that it does not restart for each `run --rm`.
    pub network_joined: bool,
    pub data: DataPlan,
    /// The node to which a deploy has pinned the service with a constraint.
    pub pinned_node: Option<NodeId>,
    /// The failover delay of a standby that a deploy is about to add. Without it, the first task
    /// would restart for its lease just after its start.
    pub failover_after: Option<Span>,
    /// The mounts with `x-skep.standby: false`.
    pub standby_excluded: Vec<DataName>,
    /// The file has `pull_policy: never`, so `compose update` asks no registry.
    pub never_pulls: bool,
    /// Later updates and deploys skip this image.
    pub failed_image: Option<Box<FailedImage>>,
}

/// The last image with which a service has failed in a rollout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct FailedImage {
    pub image: String,
    /// The digests of the manifests that its nodes ran of that image and of earlier failed ones,
    /// oldest first.
    pub manifests: Vec<String>,
}

crate::json_keys!(@reflect FailedImage { image, manifests });

impl FailedImage {
    /// The most manifests. A further one replaces the oldest.
    const MANIFESTS_MAX: usize = 16;

    /// The record of a service that had the record `earlier`, and now fails with `image`.
    #[must_use]
    pub fn after(earlier: Option<&Self>, image: &str, manifests: &[Digest]) -> Self {
        let mut all = earlier.map(|earlier| earlier.manifests.clone()).unwrap_or_default();
        all.extend(manifests.iter().map(Digest::to_string));
        all.drain(..all.len().saturating_sub(Self::MANIFESTS_MAX));
        Self { image: image.to_owned(), manifests: all }
    }

    /// Whether it stands for this image, or for one that has one of these manifests.
    #[must_use]
    pub fn matches(&self, image: &str, manifests: &BTreeSet<Digest>) -> bool {
        self.image == image || manifests.iter().any(|it| self.manifests.contains(&it.to_string()))
    }
}

/// What the planner of a deploy has decided about a service's local data, besides its named volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataPlan {
    /// The host paths that the service claims: sources of bind mounts, and devices of volumes with
    /// `o=bind`. They have no repeated or trailing slash.
    pub binds: Vec<DataName>,
    /// The volume names and host paths of all services that must run on the same node. The first of
    /// these services is placed before the others exist.
    pub group: Vec<DataName>,
    /// The constraints of those services.
    pub constraints: Vec<String>,
    /// The node on which `compose up` wants the service to start. The scheduler prefers that node
    /// while no data decides.
    pub preferred_node: Option<NodeId>,
    /// Set on a single replica without data that follows its project. It counts the moves of the
    /// project, each of which takes the replica to its preferred node.
    pub moves: Option<u64>,
}

/// A command of `post_start` or `pre_stop`. The API uses the keys of an exec request for it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Hook {
    pub cmd: Vec<String>,
    pub env: Vec<String>,
    pub user: String,
    pub working_dir: String,
    pub privileged: bool,
}

crate::json_keys!(@reflect Hook { cmd, env, user, working_dir, privileged });

crate::named_enum! {
    /// Who uses the tag of an image that a restore has brought.
    RestoredTag {
        #[default]
        Own = "own",
        /// Other projects use it too.
        Shared = "shared",
    }
}
