//! What image collection needs from the store: sizes, times of last use, and the callback with
//! which a pull or load asks for space. `daemon::image_gc` decides what to remove.
//!
//! An image's time of last use is the modification time of its record.

use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;
use skep_model::image::collection::{DiskSpace, ImageNames, LocalImage};
use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;
use skep_model::image::reference::Reference;

use super::error::Result;
use super::limits::disk_space;
use super::store::{ImageStore, Inner};

/// How long the disk counts as full after an image has not fitted. Its partial download is removed,
/// so the free space does not show that.
const REFUSAL_EXPIRY: Duration = Duration::from_secs(300);

/// Why the store asks for a collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The disk may be under pressure. Has the size of a write that would use the reserve, if one waits.
    Space(Option<u64>),
    /// An image may have replaced another.
    NewImage,
}

type Collect = Box<dyn Fn(Trigger) + Send + Sync>;

/// The callback that frees disk space. Clones share it. Never call it under the store's lock.
#[derive(Clone, Default)]
pub struct Collector {
    collect: Arc<OnceLock<Collect>>,
    /// When a write was last refused although a collection had run.
    last_refusal: Arc<Mutex<Option<Instant>>>,
}

impl_debug!(Collector { .. });

impl Collector {
    pub(super) fn run(&self, blocked_write: Option<u64>) {
        if let Some(collect) = self.collect.get() {
            collect(Trigger::Space(blocked_write));
        }
    }

    pub(super) fn record_refusal(&self) {
        *self.last_refusal.lock() = Some(Instant::now());
    }
}

impl ImageStore {
    /// Only the first call has an effect. Without one, nothing is collected.
    pub fn set_collector(&self, collect: Collect) {
        self.inner.limits().collector.collect.get_or_init(|| collect);
    }

    /// Collects images if the disk is under pressure, which may wait for a manager. Call this
    /// before and after a pull or load.
    pub fn collect_if_needed(&self) {
        self.inner.limits().collector.run(None);
    }

    /// Removes superseded images in the background.
    pub fn collect_superseded(&self) {
        let collect = Arc::clone(&self.inner.limits().collector.collect);
        smol::unblock(move || collect.get().into_iter().for_each(|it| it(Trigger::NewImage)))
            .detach();
    }

    pub fn disk_space(&self) -> Result<DiskSpace> {
        disk_space(&self.inner.root, self.inner.limits().disk_reserve_bytes)
    }

    /// Whether the disk is down to its reserve, or an image has recently not fitted.
    pub fn is_out_of_space(&self) -> bool {
        let last_refusal = *self.inner.limits().collector.last_refusal.lock();
        last_refusal.is_some_and(|at| at.elapsed() < REFUSAL_EXPIRY)
            || self.disk_space().is_ok_and(|disk| disk.free < disk.reserve)
    }

    /// All images, as collection sees them.
    pub fn local_images(&self) -> Vec<LocalImage> {
        let mut platforms = self.inner.loaded_variants();
        let state = self.inner.state.lock();
        // A service that is pinned to a platform needs its index, until it is an image of its own.
        platforms.retain(|(_, variant)| !state.roots.by_digest.contains_key(&variant.manifest));
        let images = state.images.iter().map(|(id, image)| {
            let references = state.references(id);
            let roots = state.roots.by_digest.iter().filter(|(_, root)| root.id == *id);
            let roots = roots.flat_map(|(digest, _)| {
                let listed = platforms.iter().filter(move |(index, _)| index == digest);
                listed.map(|(_, variant)| variant.manifest).chain([*digest])
            });
            let tags = references.iter().filter(|name| name.digest().is_none());
            let names = ImageNames {
                id: *id,
                roots: roots.chain(references.iter().filter_map(Reference::digest)).collect(),
                tags: tags.map(Reference::canonical).collect(),
                loaded: !state.is_from_registry(*id),
            };
            let is_pinned = state.leases.contains_key(id)
                || state.pins.contains_key(id)
                || references.iter().any(Reference::is_hello);
            let local = LocalImage {
                names,
                repositories: references.iter().map(Reference::name).collect(),
                layers: Vec::new(),
                idle: Duration::ZERO,
                is_pinned,
                is_requested: state.requested.contains(id),
            };
            (local, Arc::clone(image))
        });
        let images: Vec<_> = images.collect();
        drop(state);
        let images = images.into_iter().map(|(local, image)| {
            let layers = image.layers.iter().map(|it| (it.diff_id, self.inner.layer_space(it)));
            let used =
                self.inner.record_path(&local.names.id).metadata().and_then(|it| it.modified());
            let idle = used.ok().and_then(|time| time.elapsed().ok()).unwrap_or_default();
            LocalImage { layers: layers.collect(), idle, ..local }
        });
        images.collect()
    }
}

impl Inner {
    /// Records that an image is used now. The time is not synced, since it only orders removals.
    pub(super) fn mark_used(&self, id: &Digest) {
        let record = File::open(self.record_path(id));
        let result = record.and_then(|file| file.set_modified(SystemTime::now()));
        log_err!(debug, result, "cannot record the use of image {}", id.short());
    }

    fn record_path(&self, id: &Digest) -> PathBuf {
        self.root.join("records").join(id.hex())
    }

    fn layer_space(&self, layer: &LayerRecord) -> u64 {
        let blob = layer.blob.and_then(|blob| self.blob_path(&blob).metadata().ok());
        layer.bytes.saturating_add(blob.map_or(0, |meta| meta.len()))
    }
}
