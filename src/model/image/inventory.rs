//! The images that a node can send to other nodes.
//!
//! Nodes report them on request, and nothing of it is stored. A worker can claim anything, so a
//! report only says where to look: the receiver verifies every blob by its digest.

use serde::{Deserialize, Serialize};

use super::digest::Digest;
use super::reference::Reference;
use crate::node::Platform;

/// The most images that a node reports. Further ones are left out.
pub const IMAGES_MAX: usize = 2_048;

/// One node's images.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// At most one entry for each digest.
    pub images: Vec<HeldImage>,
    /// Free space on the file system of its image store.
    pub free_bytes: u64,
}

/// One node's copy of an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldImage {
    /// The digest of its index, or of its manifest if it has no index.
    pub digest: Digest,
    /// Its tags on that node, in canonical form.
    pub tags: Vec<String>,
    /// The platforms whose blobs the node has.
    pub platforms: Vec<Platform>,
    /// The disk space that one platform needs.
    pub bytes: u64,
    /// It came from an archive, so no registry is known to have it.
    pub loaded: bool,
    /// The user loaded it on this node. It did not come from another one.
    pub original: bool,
    /// Its creation time in Unix seconds, if its builder recorded one.
    pub created: Option<i64>,
}

impl Inventory {
    /// The image that `reference` names on this node: by its digest if it has one, else by its tag.
    #[must_use]
    pub fn find(&self, reference: &Reference) -> Option<&HeldImage> {
        match reference.digest() {
            Some(digest) => self.images.iter().find(|image| image.digest == digest),
            None => {
                let tag = reference.clone().with_default_tag().canonical();
                self.images.iter().find(|image| image.tags.contains(&tag))
            }
        }
    }
}
