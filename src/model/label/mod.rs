//! The labels that skep reads and writes, each with the type of its value.
//!
//! Their names and text forms are frozen and private to this crate, so other code handles only
//! decoded values. New state gets a typed field instead of a label. [`crate::kind`],
//! [`crate::update_labels`] and [`crate::local_data`] decode further labels in groups.

#[cfg(test)]
mod tests;
mod typed;

use std::net::Ipv4Addr;

use skep_base::api_access::ApiView;
use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;

pub use self::typed::{Checksum, Label, NumberedLabels, OneOff, Present, RestoredTag, Value};
use crate::data_name::DataName;
use crate::dependency::Dependency;
use crate::engine::exec::ExecCreate;
use crate::network::Subnet;
use crate::service::Labels;

// Stacks and Compose projects

/// The stack that an object belongs to.
pub const STACK: Label<String> = Label::new("com.docker.stack.namespace");

/// On services: the image as the file names it.
pub const FILE_IMAGE: Label<String> = Label::new("com.docker.stack.image");

/// On services, containers and networks: the project's name.
pub const PROJECT: Label<String> = Label::new("com.docker.compose.project");

/// On networks: the key in the file.
pub const NETWORK: Label<String> = Label::new("com.docker.compose.network");

/// On services and containers: the service's name in the file.
pub const SERVICE: Label<String> = Label::new("com.docker.compose.service");

/// On services and containers: whether `compose run` has made them.
pub const ONE_OFF: Label<OneOff> = Label::new("com.docker.compose.oneoff");

/// On services: the paths of the files.
pub const CONFIG_FILES: Label<Vec<String>> = Label::new("com.docker.compose.project.config_files");

/// On services: the dependencies, which it names by their keys in the file.
pub const DEPENDS_ON: Label<Vec<Dependency>> = Label::new("com.docker.compose.depends_on");

/// On services: covers the dependencies that have `restart: true`. It makes the restart due until
/// the service is written, even if the deploy is interrupted.
pub const DEPENDENCIES_CHECKSUM: Label<Checksum> = Label::new("skep.stack.dependencies");

/// On services: the hooks that the CLI runs after a start.
pub const POST_START: Label<Vec<ExecCreate>> = Label::new("skep.post_start");

/// On services: the hooks that the CLI runs before a stop.
pub const PRE_STOP: Label<Vec<ExecCreate>> = Label::new("skep.pre_stop");

/// On a later version of a secret or a config: the name of the first.
pub const VERSION_OF: Label<String> = Label::new("skep.stack.version-of");

/// On images: the builder's ID for each platform.
pub const BUILD_IDS: Label<Vec<String>> = Label::new("skep.build");

/// On a removed service: its image comes from a backup. The next deploy takes no other.
pub const RESTORED: Label<RestoredTag> = Label::new("skep.restored");

/// On services, until `compose update` is finished: the image from before it.
pub const PREVIOUS_IMAGE: Label<String> = Label::new("skep.update.previous-image");
/// Marks the services that an unfinished revision has written. See `update_labels::RevisionStep`.
pub const REVISION_STEP: Label<String> = Label::new("skep.update.revision-step");

/// On services: a new value requests a restore point from the standbys of their data.
pub const POINT_REQUEST: Label<String> = Label::new("skep.update.point-request");

// Containers

/// The file's `container_name`. `compose up` sets it on the container. `stack deploy` sets it on the
/// service, where it restarts no task.
pub const CONTAINER_NAME: Label<String> = Label::new("skep.container_name");

/// On containers: the entries of `expose`.
pub const EXPOSE: Label<Vec<String>> = Label::new("skep.expose");

/// On containers: a value that changes with the definition. Compose ignores containers without it.
pub const CONFIG_HASH: Label<String> = Label::new("com.docker.compose.config-hash");

/// On containers: how often the user has recreated them. A change of it is a new definition, whereas
/// `ForceUpdate` only restarts a container.
pub const RECREATED: Label<u64> = Label::new("skep.recreated");

/// On containers: whose containers a mounted API socket lists.
pub const API_VIEW: Label<ApiView> = Label::new("skep.api.view");

/// On containers: the variables whose values the read-only socket shows. A final `*` matches the
/// rest of a name.
pub const VISIBLE_ENV: Label<Vec<String>> = Label::new("skep.api.visible-env");

/// On containers: the ID of their node.
pub const NODE_ID: Label<String> = Label::new("com.docker.swarm.node.id");

/// On containers: the ID of their service.
pub const SERVICE_ID: Label<String> = Label::new("com.docker.swarm.service.id");

/// On containers: the ID of their task.
pub const TASK_ID: Label<TaskId> = Label::new("com.docker.swarm.task.id");

/// On containers: the name of their task.
pub const TASK_NAME: Label<String> = Label::new("com.docker.swarm.task.name");

/// On containers: the full name of their service.
pub const SERVICE_NAME: Label<String> = Label::new("com.docker.swarm.service.name");

// Networks

/// On services: the fixed addresses of their stack. A service gets none of them by chance, even if
/// it is created before their owners.
pub const RESERVED_ADDRESSES: Label<Vec<Ipv4Addr>> = Label::new("skep.reserved-addresses");

/// On a service spec that lacks a network while `compose up` changes addresses. Such a spec never
/// runs, because it would lose the isolation of an internal network.
pub const DETACHED: Label<Present> = Label::new("skep.detached");

/// On the owner of a network that another project has joined. The owner stays shareable without
/// members, so that it does not restart for each `run --rm`.
pub const NETWORK_JOINED: Label<Present> = Label::new("skep.network-joined");

/// On services, or with `run --label` on containers: the user's choice of a kill switch.
pub const KILL_SWITCH: Label<bool> = Label::new("skep.kill-switch");

/// On containers: the subnets that a kill switch allows. An older node ignores it, and so blocks
/// them.
pub const ALLOWED_SUBNETS: Label<Vec<Subnet>> = Label::new("skep.allowed-subnets");

// Data

/// On the volume of a mount: `false` lets the task move without its data.
pub const PINNED: Label<bool> = Label::new("skep.pinned");

/// On the volume of a mount: `true` lets two tasks of a slot write at once.
pub const SHAREABLE: Label<bool> = Label::new("skep.shareable");

/// On services outside a deploy: `true` says that all nodes have the files of the service's binds.
pub const SHARED_BINDS: Label<bool> = Label::new("skep.shared-binds");

/// On a volume: the path that it keeps because an image declares it.
pub const IMAGE_PATH: Label<String> = Label::new("skep.image-volume");

/// Among a task's service labels: whether the node keeps the image's volumes.
pub const KEEPS_IMAGE_VOLUMES: Label<bool> = Label::new("skep.keep-image-volumes");

/// On services: the node to which a deploy has pinned them by a constraint. A deploy does that only
/// below feature level 7.
pub const PINNED_NODE: Label<NodeId> = Label::new("skep.stack.node");

/// On services: the node on which `compose up` wants them to start. The scheduler prefers that node
/// while no data decides.
pub const PREFERRED_NODE: Label<NodeId> = Label::new("skep.data.node");

/// On a single replica without data that follows its project: counts the moves of the project, each
/// of which takes the replica to its preferred node.
pub const MOVES: Label<u64> = Label::new("skep.data.moves");

/// On services: the failover delay of a standby that a deploy is about to add. Without it, the
/// first task would restart for its lease just after its start.
pub const FAILOVER_AFTER: Label<Span> = Label::new("skep.standby.failover-after");

/// On services: the mounts with `x-skep.standby: false`.
pub const STANDBY_EXCLUDED: NumberedLabels<DataName> = NumberedLabels::new("skep.standby.exclude.");

pub(crate) const DATA_BINDS: NumberedLabels<DataName> = NumberedLabels::new("skep.data.bind.");
pub(crate) const DATA_GROUP: NumberedLabels<DataName> = NumberedLabels::new("skep.data.group.");
pub(crate) const DATA_CONSTRAINTS: NumberedLabels<String> =
    NumberedLabels::new("skep.data.constraint.");

/// The labels of a service that the plan of its data has set.
#[must_use]
pub fn of_data_plan(labels: &Labels) -> Labels {
    let mut labels = labels.clone();
    labels.retain(|key, _| key.starts_with("skep.data."));
    labels
}
