//! An image in a node's store. The encodings of its layers and its configuration are frozen.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::platform::Platform;

/// A locally stored image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageRecord {
    /// Digest of the configuration.
    pub id: Digest,
    /// Sorted tags such as `nginx:alpine`. Empty for a dangling image.
    pub repo_tags: Vec<String>,
    /// Sorted references such as `nginx@sha256:…`.
    pub repo_digests: Vec<String>,
    /// Creation time in RFC 3339, as written by the image builder. May be empty.
    pub created: String,
    /// Total file size of all layers, in bytes.
    pub size: u64,
    pub platform: Platform,
    /// Container defaults.
    pub config: ImageConfig,
    /// Lowest layer first.
    pub layers: Vec<LayerRecord>,
}

/// One layer of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRecord {
    /// Digest of the uncompressed tar stream. Identifies the layer in the store.
    pub diff_id: Digest,
    /// The source blob, if it is stored.
    pub blob: Option<Digest>,
    /// Total file size.
    pub bytes: u64,
}

/// The container defaults of an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageConfig {
    /// `user[:group]`, by name or number.
    pub user: String,
    /// Sorted ports such as `80/tcp`.
    pub exposed_ports: Vec<String>,
    /// `KEY=value`, in the image's order.
    pub env: Vec<String>,
    /// The program and its first arguments.
    pub entrypoint: Vec<String>,
    /// The arguments, or the whole command.
    pub cmd: Vec<String>,
    /// Sorted volume paths.
    pub volumes: Vec<String>,
    pub working_dir: String,
    pub labels: BTreeMap<String, String>,
    /// Empty means SIGTERM.
    pub stop_signal: String,
    pub healthcheck: Option<Healthcheck>,
}

/// An image's health check; zero means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Healthcheck {
    /// `["NONE"]`, `["CMD", …]` or `["CMD-SHELL", command]`.
    pub test: Vec<String>,
    pub interval_nanos: u64,
    pub timeout_nanos: u64,
    /// Initial period in which failures do not count.
    pub start_period_nanos: u64,
    /// Check interval during the start period.
    pub start_interval_nanos: u64,
    /// Consecutive failures after which the container is unhealthy.
    pub retries: u32,
}
