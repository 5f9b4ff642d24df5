//! The labels that skep reads and writes, each with the type of its value.
//!
//! These are Docker's labels, those that the manual documents, and those of images. Their names and
//! text forms are frozen and private to this crate, so other code handles only decoded values.
//! skep's own state has typed fields instead.

#[cfg(test)]
mod tests;
mod typed;

use skep_base::api_access::ApiView;
use skep_base::id::TaskId;

pub use self::typed::{Label, OneOff, Value};
use crate::dependency::Dependency;
use crate::network::Subnet;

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

/// On images: the builder's ID for each platform.
pub const BUILD_IDS: Label<Vec<String>> = Label::new("skep.build");

// Containers

/// On containers: the file's `container_name`, for filters. skep derives it from the spec, and ignores
/// a value that the user has set.
pub const CONTAINER_NAME: Label<String> = Label::new("skep.container_name");

/// On containers: a value that changes with the definition. Compose ignores containers without it.
pub const CONFIG_HASH: Label<String> = Label::new("com.docker.compose.config-hash");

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

/// On services, or with `run --label` on containers: the user's choice of a kill switch.
pub const KILL_SWITCH: Label<bool> = Label::new("skep.kill-switch");

/// On containers: the subnets that a kill switch allows.
pub const ALLOWED_SUBNETS: Label<Vec<Subnet>> = Label::new("skep.allowed-subnets");

// Data

/// On the volume of a mount: `false` lets the task move without its data.
pub const PINNED: Label<bool> = Label::new("skep.pinned");

/// On the volume of a mount: `true` lets two tasks of a slot write at once.
pub const SHAREABLE: Label<bool> = Label::new("skep.shareable");

/// On services outside a deploy: `true` says that all nodes have the files of the service's binds.
pub const SHARED_BINDS: Label<bool> = Label::new("skep.shared-binds");

/// On a volume: the path that it keeps because an image declares it. The label travels with the volume
/// in archives and standbys. The API refuses it in a request.
pub const IMAGE_PATH: Label<String> = Label::new("skep.image-volume");
