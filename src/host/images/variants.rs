//! The platform variants of an image, and the blobs that each consists of.
//!
//! The *root* of an image is its index, or its manifest if it has no index. An index may list
//! variants whose blobs are not stored.

use std::sync::Arc;

use log::warn;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;

use super::manifest::{self, Descriptor, Document, Manifest};
use super::store::Inner;

/// Maximum variants of one index. `load` refuses more, and the store ignores the rest.
pub(super) const VARIANTS_MAX: usize = 256;

/// One platform of an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Variant {
    pub(super) platform: Platform,
    pub(super) manifest: Digest,
    /// The configuration, then the layers, lowest first. Empty if the manifest is not stored.
    pub(super) blobs: Vec<Digest>,
    /// Those of the layers. Empty if the configuration is not stored.
    pub(super) diff_ids: Vec<Digest>,
}

impl Variant {
    /// The image ID, if the manifest is stored.
    pub(super) fn id(&self) -> Option<Digest> {
        self.blobs.first().copied()
    }

    /// The blob and the diff ID of each layer.
    pub(super) fn layers(&self) -> impl Iterator<Item = (Digest, Digest)> + '_ {
        self.blobs.iter().skip(1).copied().zip(self.diff_ids.iter().copied())
    }

    /// The manifest, and the blobs and layers that it references.
    pub(super) fn digests(&self) -> impl Iterator<Item = Digest> + '_ {
        std::iter::once(self.manifest).chain(self.blobs.iter().chain(&self.diff_ids).copied())
    }
}

impl Inner {
    /// Reads the variants of `root` from the stored documents. Empty if `root` is not stored.
    pub(super) fn read_variants(&self, root: Digest) -> Vec<Variant> {
        let read_entry = |entry: Descriptor| {
            let manifest = match self.stored_document(&entry.digest) {
                Some(Document::Image(manifest)) => Some(manifest),
                Some(Document::Index(_)) | None => None,
            };
            self.variant(entry.digest, entry.platform, manifest.as_ref())
        };
        match self.stored_document(&root) {
            Some(Document::Index(index)) => {
                let entries = index.into_iter().filter(is_linux_image);
                entries.take(VARIANTS_MAX).filter_map(read_entry).collect()
            }
            Some(Document::Image(manifest)) => {
                self.variant(root, None, Some(&manifest)).into_iter().collect()
            }
            None => Vec::new(),
        }
    }

    /// Whether the store can save and serve the variant. Verifies nothing.
    pub(super) fn is_complete(&self, variant: &Variant) -> bool {
        variant.id().is_some_and(|id| self.has_blob(&id) && self.has_blob(&variant.manifest))
            && variant.blobs.len() == 1 + variant.diff_ids.len()
            && variant.layers().all(|(blob, layer)| self.has_recipe(&layer) || self.has_blob(&blob))
    }

    /// The variants of a root, or the one platform of a loaded index that has this manifest.
    pub(super) fn variants_of(&self, root: &Digest) -> Arc<[Variant]> {
        let listed = self.state.lock().roots.by_digest.get(root).map(|it| it.variants.clone());
        listed.unwrap_or_else(|| self.loaded_variant(*root).into_iter().collect())
    }

    /// Without a `declared` platform, the one in the configuration applies.
    fn variant(
        &self,
        digest: Digest,
        declared: Option<Platform>,
        manifest: Option<&Manifest>,
    ) -> Option<Variant> {
        let configuration = manifest.and_then(|it| self.read_configuration(it.config.digest).ok());
        let (platform, diff_ids) = configuration.map(|it| (it.platform, it.diff_ids)).unzip();
        let blobs = || manifest.into_iter().flat_map(Manifest::blobs);
        Some(Variant {
            platform: declared.or(platform)?,
            manifest: digest,
            blobs: blobs().map(|blob| blob.digest).collect(),
            diff_ids: diff_ids.unwrap_or_default(),
        })
    }

    fn stored_document(&self, digest: &Digest) -> Option<Document> {
        if !self.has_blob(digest) {
            return None;
        }
        let bytes = self.read_blob(digest);
        let document =
            bytes.and_then(|bytes| manifest::read_document(&bytes, "manifest", self.limits()));
        document.inspect_err(|e| warn!("ignoring blob {digest}: {}", e.corruption_reason())).ok()
    }
}

/// False for index entries that are attestations, signatures or images for other systems.
pub(super) fn is_linux_image(entry: &Descriptor) -> bool {
    const ATTACHMENT_KEYS: [&str; 2] =
        ["vnd.docker.reference.type", "io.containerd.manifest.subject"];
    entry.platform.as_ref().is_none_or(|platform| platform.os == "linux")
        && !ATTACHMENT_KEYS.iter().any(|key| entry.annotations.contains_key(*key))
}
