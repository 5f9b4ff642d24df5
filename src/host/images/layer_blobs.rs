//! Whether the store keeps the blobs of layers, and their removal.
//!
//! Release 0.10.0 needs a layer's blob to save or serve it. The store therefore keeps the blobs while
//! its cluster can roll back. Afterwards, each blob is removed once its layer has a durable recipe.
//! That is also the migration of the stores of all earlier releases.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::Ordering;

use log::info;
use skep_base::io_error::ignore_not_found;
use skep_base::units::human_size_3;
use skep_model::image::digest::Digest;

use super::error::{ImageError, Result};
use super::store::{Claim, ImageStore, Inner};

/// Exists once the store may drop blobs, so that a node knows that before it reaches its leader.
const MARKER: &str = "without-blobs";

pub(super) fn keeps_blobs_at_start(root: &Path) -> bool {
    !root.join(MARKER).exists()
}

impl ImageStore {
    /// If so, the store takes no patches.
    #[must_use]
    pub fn keeps_blobs(&self) -> bool {
        self.inner.keeps_blobs()
    }

    /// Applies to the next pull or load. Call [`Self::drop_blobs`] afterwards.
    pub fn set_keeps_blobs(&self, keeps_blobs: bool) {
        self.inner.keeps_blobs.store(keeps_blobs, Ordering::Relaxed);
    }

    /// Stores the setting, and removes the blobs unless they are kept. That reads all their layers.
    pub fn drop_blobs(&self) {
        let (inner, marker) = (&self.inner, self.inner.root.join(MARKER));
        let stored = match (inner.keeps_blobs(), marker.exists()) {
            (true, _) => ignore_not_found(fs::remove_file(&marker)),
            (false, true) => Ok(()),
            (false, false) => File::create(&marker).map(drop),
        };
        log_err!(warn, stored, "cannot change {}", marker.display());
        let mut freed = 0;
        for (blob, diff_id) in inner.diff_ids_by_blob() {
            if !inner.keeps_blobs() && inner.has_blob(&blob) {
                match inner.drop_blob(&blob, diff_id) {
                    Ok(bytes) => freed += bytes,
                    Err(e) => log_chain!(warn, e, "keeping the blob of layer {}", diff_id.short()),
                }
            }
        }
        if freed > 0 {
            info!("freed {} by storing image layers only unpacked", human_size_3(freed));
        }
    }
}

impl Inner {
    pub(super) fn keeps_blobs(&self) -> bool {
        self.keeps_blobs.load(Ordering::Relaxed)
    }

    /// The layer blobs that the stored images name, whether they are stored or not.
    pub(super) fn diff_ids_by_blob(&self) -> BTreeMap<Digest, Digest> {
        let state = self.state.lock();
        let recorded = state.images.values().flat_map(|image| &image.layers);
        let variants = state.roots.by_digest.values().flat_map(|root| root.variants.iter());
        let listed = variants.flat_map(|variant| variant.layers());
        listed.chain(recorded.filter_map(|layer| Some((layer.blob?, layer.diff_id)))).collect()
    }

    /// Returns the bytes freed. A blob that a running save needs stays until the daemon's next start.
    fn drop_blob(&self, blob: &Digest, diff_id: Digest) -> Result<u64> {
        let _claimed = self.claim(Claim::Layer(diff_id));
        if !self.is_intact(&diff_id) {
            self.install_layer(&self.stage_blob(blob, diff_id)?, &mut |_| {})?;
        }
        let (path, trash) = (self.blob_path(blob), self.temp("trash"));
        let state = self.state.lock();
        if state.pins.contains_key(blob) {
            return Ok(0);
        }
        let moved = fs::rename(&path, &trash.0).and_then(|()| trash.0.metadata());
        drop(state);
        moved.map(|stat| stat.len()).map_err(|e| ImageError::io("remove", &path, e))
    }
}
