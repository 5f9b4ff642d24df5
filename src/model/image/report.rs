//! The progress and the results of operations on images.

use super::digest::Digest;
use super::platform::Platform;
use super::variant::ImageVariant;
use crate::engine::reflect::json_keys;

/// One step of an image's build.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BuildStep {
    /// RFC 3339.
    pub created: Option<String>,
    /// The instruction.
    pub created_by: Option<String>,
    pub comment: Option<String>,
    /// The step changed only the configuration.
    pub empty_layer: bool,
    /// The size of the step's layer.
    pub bytes: u64,
}
json_keys!(BuildStep {
    created: "created",
    created_by: "created_by",
    comment: "comment",
    empty_layer: "empty_layer"
});

/// A resolved reference, for `GET /distribution/{name}/json`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Distribution {
    /// Media type of the manifest or index.
    pub media_type: String,
    /// Digest of the manifest or index.
    pub digest: Digest,
    /// Its size in bytes.
    pub size: u64,
    /// The supported platforms.
    pub platforms: Vec<Platform>,
    /// Empty if it is not known which manifests the image has.
    pub variants: Vec<ImageVariant>,
}

/// One line of Docker's progress stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullEvent {
    /// The layer ID, or the tag in the first line. `None` in the final lines.
    pub id: Option<String>,
    /// `Pulling fs layer`, `Downloading`, …
    pub status: String,
    /// Completed and total bytes.
    pub progress: Option<(u64, u64)>,
}

impl PullEvent {
    pub fn new(id: Option<String>, status: impl Into<String>) -> Self {
        Self { id, status: status.into(), progress: None }
    }
}

/// One line of the load response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LoadedName {
    /// `Loaded image: nginx:alpine`.
    Tag(String),
    /// `Loaded image ID: sha256:…`: the archive gives it no name.
    Id(Digest),
}

impl std::fmt::Display for LoadedName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Tag(name) => write!(f, "Loaded image: {name}"),
            Self::Id(id) => write!(f, "Loaded image ID: {id}"),
        }
    }
}

/// One step of a removal, as Docker reports it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Removed {
    /// A name was removed: `Untagged: nginx:alpine`.
    Untagged(String),
    /// An image or a layer was deleted: `Deleted: sha256:…`.
    Deleted(Digest),
}

impl std::fmt::Display for Removed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Untagged(name) => write!(f, "Untagged: {name}"),
            Self::Deleted(digest) => write!(f, "Deleted: {digest}"),
        }
    }
}

/// What a prune did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PruneReport {
    /// The steps in order.
    pub removed: Vec<Removed>,
    /// Bytes reclaimed from blobs and layers.
    pub bytes: u64,
}
