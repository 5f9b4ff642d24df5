//! What this node can serve to other nodes. No call reads or hashes a blob: the receiver
//! verifies what it gets.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::sync::Arc;

use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;

use super::error::{ImageError, Result};
use super::recipes::rebuild;
use super::record::Origin;
use super::store::{ImageStore, not_found};
use super::variants::Variant;

/// An image whose root document is stored on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holding {
    /// The digest of the index, or of the manifest if there is no index.
    pub digest: Digest,
    /// The ID of the local record.
    pub id: Digest,
    /// Sorted canonical tags.
    pub tags: Vec<String>,
    /// The platforms whose documents and layers are all stored.
    pub platforms: Vec<Platform>,
    /// The disk space that one platform needs.
    pub bytes: u64,
    /// No registry is known to have the image: a user loaded it here or on the node it came from.
    pub loaded: bool,
    /// The user loaded it on this node.
    pub original: bool,
}

impl ImageStore {
    /// One entry per stored root document, sorted by digest.
    #[must_use]
    pub fn inventory(&self) -> Vec<Holding> {
        let mut found = self.holdings_without_platforms();
        for (holding, variants) in &mut found {
            let complete = variants.iter().filter(|variant| self.inner.is_complete(variant));
            holding.platforms = complete.map(|variant| variant.platform.clone()).collect();
        }
        found.into_iter().map(|(holding, _)| holding).collect()
    }

    /// One entry for each completely stored platform of a loaded index, with the digest of that
    /// index. `holdings` is the [inventory](Self::inventory).
    #[must_use]
    pub fn platform_holdings(&self, holdings: &[Holding]) -> Vec<(Digest, Holding)> {
        let holding = |(index, variant): (Digest, Variant)| {
            let whole = holdings.iter().find(|it| it.digest == index)?.clone();
            let (digest, platforms) = (variant.manifest, vec![variant.platform]);
            Some((index, Holding { digest, platforms, tags: Vec::new(), ..whole }))
        };
        self.inner.loaded_variants().into_iter().filter_map(holding).collect()
    }

    /// Whether a task can run the image `name` here, and other nodes can fetch it from here. False
    /// for a multi-platform image that an earlier release pulled, because its index is not stored.
    #[must_use]
    pub fn can_serve(&self, name: &str) -> bool {
        let Ok(image) = self.resolve_for_task(name) else { return false };
        let state = self.inner.state.lock();
        let root = state.root_of(name, image.id).and_then(|it| state.roots.by_digest.get(&it));
        let variants = root.map(|root| root.variants.clone()).unwrap_or_default();
        drop(state);
        variants.iter().any(|it| it.id() == Some(image.id) && self.inner.is_complete(it))
    }

    /// The part of the inventory that needs the lock.
    fn holdings_without_platforms(&self) -> Vec<(Holding, Arc<[Variant]>)> {
        let state = self.inner.state.lock();
        let mut tags: BTreeMap<Digest, Vec<String>> = BTreeMap::new();
        for (tag, id) in &state.names {
            if let Some(root) = state.roots.of_tag(tag, *id) {
                tags.entry(root).or_default().push(tag.clone());
            }
        }
        let holdings = state.roots.by_digest.iter().filter_map(|(digest, root)| {
            root.variants.first()?;
            let layers = &state.images.get(&root.id)?.layers;
            let holding = Holding {
                digest: *digest,
                id: root.id,
                tags: tags.remove(digest).unwrap_or_default(),
                platforms: Vec::new(),
                bytes: layers.iter().fold(0, |sum, layer| sum.saturating_add(layer.bytes)),
                loaded: root.is_loaded(),
                original: root.origin == Origin::Archive,
            };
            Some((holding, root.variants.clone()))
        });
        holdings.collect()
    }

    /// The index or manifest `root`, or a manifest that it lists, if a lookup has fetched it and no
    /// pull has stored it yet.
    #[must_use]
    pub fn cached_manifest(&self, root: &Digest, manifest: &Digest) -> Option<Vec<u8>> {
        self.inner.document_cache.manifest(root, manifest, self.inner.limits())
    }

    /// Opens the document `root`, or a manifest, configuration or layer blob that it references, at
    /// `offset`. A blob that is not compressed is rebuilt from its layer.
    ///
    /// # Errors
    /// The blob does not belong to that image, or is not stored.
    pub fn open_blob(&self, root: &Digest, blob: &Digest, offset: u64) -> Result<Box<dyn Read>> {
        let variants = self.inner.variants_of(root);
        let is_root = root == blob && self.inner.state.lock().roots.by_digest.contains_key(root);
        let missing = || not_found(&format!("blob {blob} of {root}"));
        if !is_root && !variants.iter().any(|it| it.manifest == *blob || it.blobs.contains(blob)) {
            return Err(missing());
        }
        let path = self.inner.blob_path(blob);
        let failed = |e| ImageError::io("read", &path, e);
        match File::open(&path) {
            Ok(mut file) => {
                file.seek(SeekFrom::Start(offset)).map_err(failed)?;
                Ok(Box::new(file))
            }
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(failed(e)),
            Err(_) if self.inner.has_recipe(blob) => {
                let mut tar = rebuild(&self.inner.layer_directory(blob))?;
                io::copy(&mut (&mut tar).take(offset), &mut io::sink()).map_err(failed)?;
                Ok(Box::new(tar))
            }
            Err(_) => Err(missing()),
        }
    }
}
