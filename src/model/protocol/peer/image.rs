//! The messages with which nodes find and fetch images.
//!
//! ```text
//! node                        leader                         holder
//!  │── ImageRequest::Fetch ──▶│ checks the assignment         │
//!  │◀─ Waiting ───────────────│── ImageCommand::List ────────▶│
//!  │                          │── ImageCommand::Offer ───────▶│ lets the node read the image
//!  │◀─ Admitted(Sources) ─────│                               │
//!  │── BlobRequest or LayerRequest ──────────────────────────▶│
//!  │◀─ data ──────────────────────────────────────────────────│
//!  │── Progress …, close ────▶│ admits the next node          │
//! ```

use serde::{Deserialize, Serialize};
use skep_base::id::NodeId;

use crate::image::digest::Digest;

/// A node's request to the leader. `name` is an image exactly as one of the node's tasks has it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageRequest {
    /// Asks for the digest of a name that has none. The response is `Resolved` or `Unavailable`.
    Resolve {
        name: String,
        /// The node has asked the registry in vain.
        registry_failed: bool,
    },
    /// Asks where and when to fetch an image. The node's turn lasts until it disconnects.
    Fetch { name: String, digest: Digest },
    /// Sent every second during a turn. The number changes while the node receives data.
    Progress(u32),
}

/// The leader's response to an [`ImageRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageResponse {
    /// The digest to use, or `None` if the cluster has no image to offer.
    Resolved(Option<Digest>),
    /// The node with this name fetches the image first. Repeated every second.
    Waiting(String),
    /// The node's turn has started.
    Admitted(Sources),
    /// The node is on its own, for this reason. It is empty if the user need not see it.
    Unavailable(String),
}

/// The nodes that have agreed to send an image.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sources {
    /// Best first. Empty if the image must come from its registry.
    pub nodes: Vec<Source>,
    /// No registry is known to have the image.
    pub loaded: bool,
}

/// A node that has an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub node: NodeId,
    /// Its name, for messages.
    pub name: String,
    /// Its `host:port`.
    pub address: String,
}

/// A manager's request to a node. The response is an inventory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageCommand {
    /// Lists the image with this digest, or all images.
    List(Option<Digest>),
    /// Lets `reader` fetch the image with this digest.
    Offer { reader: NodeId, digest: Digest },
    /// Fetches the image with this name as a standby copy. The node pings until it has finished.
    Prefetch(String),
}

/// Asks a node for one blob of an image that it has offered to the caller. The bytes travel as the
/// data of an exec session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobRequest {
    /// The digest of the image.
    pub image: Digest,
    /// The digest of its index, or of a manifest, configuration or layer.
    pub blob: Digest,
    /// The number of bytes to skip.
    pub offset: u64,
}

/// From this feature level on, nodes store layers without their blobs, and send them as patches.
pub const LAYER_PATCH_LEVEL: u32 = 14;

/// The most layers that a node considers as the base of a patch.
pub const BASES_MAX: usize = 120;

/// Like [`BlobRequest`], for a layer. The data is a `skep_layer::stream`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayerRequest {
    /// The digest of the image.
    pub image: Digest,
    pub diff_id: Digest,
    /// The diff IDs of the caller's layers, newest first. At most [`BASES_MAX`].
    pub bases: Vec<Digest>,
    /// The number of bytes of the tar stream to skip.
    pub offset: u64,
}
