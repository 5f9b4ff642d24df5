//! The types with which a node decides which images to remove.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::digest::Digest;

/// The file system of the image store, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    pub total: u64,
    pub free: u64,
    /// What pulls and loads must leave free.
    pub reserve: u64,
}

/// Everything by which a service can refer to an image of the calling node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageNames {
    pub id: Digest,
    /// The digests of its indexes and manifests.
    pub roots: BTreeSet<Digest>,
    /// In canonical form.
    pub tags: BTreeSet<String>,
    /// No registry is known to have the image.
    pub loaded: bool,
}

/// A manager's response to a list of [`ImageNames`]. It contains only IDs from that list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageUses {
    /// The current or previous spec of a service refers to these.
    pub referenced: BTreeSet<Digest>,
    /// Loaded images of which another node keeps a copy.
    pub copied: BTreeSet<Digest>,
}

/// An image in a node's store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocalImage {
    pub names: ImageNames,
    /// Its names without tags and digests.
    pub repositories: BTreeSet<String>,
    /// The diff ID and the disk space of each layer.
    pub layers: Vec<(Digest, u64)>,
    /// The time since the image was last pulled, loaded or used to create a container.
    pub idle: Duration,
    /// A pull, a load or the creation of a container needs the image, or it is the built-in one.
    pub is_pinned: bool,
    /// A client has pulled it by digest, as an update does first, and nothing has used it yet.
    pub is_requested: bool,
}
