//! Loads images from an archive: what `docker save` writes, an OCI layout in a tar, or a patch
//! archive. The first two may be compressed with gzip or zstd.
//!
//! The layers of every platform in the archive are stored, so that other nodes can fetch theirs.
//!
//! Attestations are skipped. If no platform fits this node, the load warns and stores the image for
//! the other nodes. Every file is verified by its digest, and no image is tagged unless all are
//! valid.

use std::collections::BTreeSet;
use std::io::Read;
use std::sync::Arc;

use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::{LoadedName, PullEvent};

use super::error::{ImageError, Result};
use super::layout::ArchiveImage;
use super::limits::spare_room;
use super::manifest::{self, Configuration};
use super::receive::receive;
use super::record::{Origin, StoredImage};
use super::staging::ArchiveFile;
use super::store::{Claim, ImageStore, Inner, Pins};
use super::variants::Variant;

/// The platform of an image that gets the record on this node.
struct LocalVariant {
    id: Digest,
    manifest: Digest,
    layers: Vec<LayerRecord>,
}

impl ImageStore {
    /// Loads every image of the archive that `source` holds. Events without an ID are notices for
    /// the user.
    ///
    /// # Errors
    /// The archive is invalid, has wrong sizes, digests or paths, or exceeds a limit. Its data is
    /// then removed.
    pub fn load(
        &self,
        mut source: impl Read,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<Vec<LoadedName>> {
        let spare = spare_room(&self.inner.root, self.inner.limits())?;
        let result = self.inner.load(&mut source, progress).map_err(|error| error.since(spare));
        if result.is_err() {
            self.inner.collect_orphans()?;
        }
        result
    }
}

impl Inner {
    fn load(
        self: &Arc<Self>,
        source: &mut dyn Read,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<Vec<LoadedName>> {
        let (mut pins, mut base_pins) = (self.pin([]), self.pin([]));
        let archive = receive(self, source, &mut base_pins)?;
        let images = archive.images()?;
        let mut stored = BTreeSet::new();
        for file in images.iter().flat_map(|image| &image.files) {
            if stored.insert(file.digest) {
                self.store_file(file, &mut pins, progress)?;
            }
        }
        for generated in images.iter().flat_map(|image| &image.generated) {
            pins.add([generated.digest]);
            generated.commit(self, "blob", None)?;
        }
        // Prepare all images before tagging any.
        let mut variants = Vec::new();
        for image in &images {
            variants.push(self.prepare_variant(image, &mut pins, progress)?);
        }
        let mut loaded = Vec::new();
        for (image, variant) in images.iter().zip(variants) {
            if image.names.is_empty() {
                loaded.push(LoadedName::Id(variant.id));
            }
            loaded.extend(image.names.iter().map(|name| LoadedName::Tag(name.to_string())));
            self.publish_image(image, variant, progress)?;
        }
        drop(pins);
        Ok(loaded)
    }

    fn store_file(
        &self,
        file: &ArchiveFile,
        pins: &mut Pins,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        pins.add([file.digest]);
        if let Some(blob) = &file.blob {
            blob.commit(self, "blob", None)?;
        }
        let Some(staged) = file.layer.as_ref().and_then(|layer| layer.unpacked.as_ref()) else {
            return Ok(());
        };
        let diff_id = staged.layer.diff_id;
        pins.add([diff_id]);
        let _claimed = self.claim(Claim::Layer(diff_id));
        if self.layer(&diff_id)?.is_none() {
            progress(PullEvent::new(Some(diff_id.short()), "Loading layer"));
        }
        self.install_layer(staged, progress)
    }

    /// Chooses the stored platform that fits this node best, or else the first one.
    fn prepare_variant(
        &self,
        image: &ArchiveImage<'_>,
        pins: &mut Pins,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<LocalVariant> {
        // The store may have further platforms of the same image.
        let mut variants = self.read_variants(image.root);
        pins.add(variants.iter().flat_map(Variant::digests));
        variants.retain(|variant| self.is_complete(variant));
        let rank = |variant: &Variant| self.platform.rank(&variant.platform);
        let best = variants.iter().min_by_key(|variant| rank(variant).unwrap_or(usize::MAX));
        let Some((best, id)) = best.and_then(|it| Some((it, it.id()?))) else {
            return Err(ImageError::archive(b"", "it contains no Linux image"));
        };
        if rank(best).is_none() {
            let name = image.names.first().map_or_else(|| id.to_string(), Reference::to_string);
            let platforms: Vec<_> = variants.iter().map(|it| it.platform.to_string()).collect();
            let warning = format!(
                "WARNING: {name} is only for {}, but this node is {}. The image is stored for the \
                 other nodes.",
                platforms.join(", ").escape_debug(),
                self.platform
            );
            progress(PullEvent::new(None, warning));
        }
        let mut layers = Vec::new();
        for (blob, diff_id) in best.layers() {
            let blob = self.has_blob(&blob).then_some(blob);
            layers.push(LayerRecord {
                diff_id,
                blob,
                bytes: self.ensure_layer(diff_id, blob)?.bytes,
            });
        }
        Ok(LocalVariant { id, manifest: best.manifest, layers })
    }

    pub(super) fn read_configuration(&self, id: Digest) -> Result<Configuration> {
        manifest::read_configuration(&self.read_blob(&id)?, &format!("image {id}"))
    }

    fn publish_image(
        &self,
        image: &ArchiveImage<'_>,
        LocalVariant { id, manifest, layers }: LocalVariant,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        let mut names = Vec::new();
        for name in &image.names {
            let old = self.state.lock().names.get(&name.canonical()).copied();
            if let Some(old) = old.filter(|old| *old != id) {
                let status = format!(
                    "The image {name} already exists, renaming the old one with ID {old} to empty \
                     string"
                );
                progress(PullEvent::new(None, status));
            }
            names.push(name.canonical());
            names.push(name.clone().without_tag().with_digest(image.root).canonical());
        }
        // Read again, so that only one configuration is in memory at a time.
        let Configuration { platform, created, config, .. } = self.read_configuration(id)?;
        let manifest = Some(manifest);
        let stored =
            StoredImage { id, created, platform, config, layers, manifest, has_config_blob: true };
        self.commit_with_root(stored, Some((image.root, Origin::Archive)), &names).map(drop)
    }
}
