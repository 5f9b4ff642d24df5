//! The single platforms of a loaded index. A service with `platform` is pinned to the manifest of one.
//!
//! A load stores the layers of every platform, but makes a record only for this node's. Another
//! platform becomes an image of its own when it is first pulled, which needs no other node.
//! Until then, it is described and served to other nodes from the index.

use skep_model::image::digest::Digest;
use skep_model::image::record::ImageConfig;
use skep_model::image::report::Distribution;
use skep_model::image::variant::ImageVariant;

use super::error::Result;
use super::manifest;
use super::store::{ImageStore, Inner};
use super::variants::Variant;

impl ImageStore {
    /// Describes `manifest`, if it is a completely stored platform of a loaded index.
    #[must_use]
    pub fn loaded_platform(&self, manifest: Digest) -> Option<Distribution> {
        let Variant { platform, .. } = self.inner.loaded_variant(manifest)?;
        let bytes = self.inner.read_blob(&manifest).ok()?;
        Some(Distribution {
            media_type: manifest::media_type_of(&bytes),
            digest: manifest,
            size: bytes.len() as u64,
            platforms: vec![platform.clone()],
            variants: vec![ImageVariant { platform, manifest }],
        })
    }
}

impl Inner {
    /// The completely stored platforms of all loaded indexes, each with the digest of its index.
    pub(super) fn loaded_variants(&self) -> Vec<(Digest, Variant)> {
        self.find_loaded_variants(|_| true)
    }

    pub(super) fn loaded_variant(&self, manifest: Digest) -> Option<Variant> {
        self.find_loaded_variants(|variant| variant.manifest == manifest).pop().map(|it| it.1)
    }

    fn find_loaded_variants(&self, selects: impl Fn(&Variant) -> bool) -> Vec<(Digest, Variant)> {
        let mut found = Vec::new();
        let state = self.state.lock();
        for (index, root) in state.roots.by_digest.iter().filter(|(_, root)| root.is_loaded()) {
            let listed = root.variants.iter().filter(|it| it.manifest != *index && selects(it));
            found.extend(listed.map(|variant| (*index, variant.clone())));
        }
        drop(state);
        found.retain(|(_, variant)| self.is_complete(variant));
        found
    }

    /// The creation time and the configuration of a platform of a loaded index.
    pub(super) fn loaded_configuration(
        &self,
        manifest: Digest,
    ) -> Option<Result<(String, ImageConfig)>> {
        let id = self.loaded_variant(manifest)?.id()?;
        Some(self.read_configuration(id).map(|it| (it.created, it.config)))
    }
}
