//! Loads images from an archive: what `docker save` writes, or an OCI layout in a tar; plain,
//! gzip or zstd. The stream is read once, from a file or a socket.
//!
//! The blobs of every platform in the archive are stored, so that other nodes can fetch theirs.
//! Only this node's platform is unpacked.
//!
//! Attestations are skipped. If no platform fits this node, the load warns and stores the image for
//! the other nodes. Every file is verified by its digest, and no image is tagged unless all are
//! valid.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;

use skep_archive::decompress;
use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::LoadedName;
use skep_model::image::report::PullEvent;

use super::decode::HashingReader;
use super::error::{ImageError, Result, read_failed};
use super::layout::ArchiveImage;
use super::limits::LimitedReader;
use super::manifest::{self, Configuration};
use super::record::{Origin, StoredImage};
use super::staging::Archive;
use super::store::{Claim, ImageStore, Inner, Pins};
use super::variants::Variant;

/// What a load need not check again.
struct Verified {
    /// Layer blobs with the diff ID that they are known to have.
    blobs: BTreeMap<Digest, Digest>,
    /// The layers that this load has unpacked or compared with their blobs.
    layers: BTreeSet<Digest>,
}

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
        let result = self.inner.load(&mut source, progress);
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
        let archive = Archive::stage(self, source)?;
        let images = archive.images()?;
        let mut pins = self.pin([]);
        let mut committed = BTreeSet::new();
        for file in images.iter().flat_map(|it| it.files.iter().copied().chain(&it.generated)) {
            if committed.insert(file.digest) {
                pins.add([file.digest]);
                file.commit(self, "blob", None)?;
            }
        }
        // Unpack all images before tagging any.
        let mut variants = Vec::new();
        let mut verified = Verified { blobs: self.verified_blobs(), layers: BTreeSet::new() };
        for image in &images {
            variants.push(self.prepare_variant(image, &mut pins, &mut verified, progress)?);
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

    /// Unpacks the stored platform that fits this node best. If none fits, the first one is only
    /// verified.
    fn prepare_variant(
        &self,
        image: &ArchiveImage<'_>,
        pins: &mut Pins,
        verified: &mut Verified,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<LocalVariant> {
        // The store may have further platforms of the same image.
        let mut variants = self.read_variants(image.root);
        pins.add(variants.iter().flat_map(Variant::digests));
        variants.retain(|variant| self.is_complete(variant));
        let rank = |variant: &Variant| self.platform.rank(&variant.platform);
        let best = variants.iter().min_by_key(|variant| rank(variant).unwrap_or(usize::MAX));
        let Some((best, (id, blobs))) = best.and_then(|it| Some((it, it.blobs.split_first()?)))
        else {
            return Err(ImageError::archive(b"", "it contains no Linux image"));
        };
        let fits = rank(best).is_some();
        if !fits {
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
        let diff_ids = self.read_configuration(*id)?.diff_ids;
        pins.add(diff_ids.iter().copied());
        let mut layers = Vec::new();
        for (diff_id, blob) in diff_ids.into_iter().zip(blobs) {
            let bytes = self.load_layer(diff_id, blob, fits, verified, progress)?;
            layers.push(LayerRecord { diff_id, blob: Some(*blob), bytes });
        }
        Ok(LocalVariant { id: *id, manifest: best.manifest, layers })
    }

    /// Checks that the blob has the diff ID, unpacks it if `unpack` is set, and returns its size.
    /// Repairs a layer that is already unpacked.
    fn load_layer(
        &self,
        diff_id: Digest,
        blob: &Digest,
        unpack: bool,
        verified: &mut Verified,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<u64> {
        let _claimed = self.claim(Claim::Layer(diff_id));
        let path = self.blob_path(blob);
        let open = || File::open(&path).map_err(|e| ImageError::io("open", &path, e));
        let is_verified =
            *blob == diff_id || verified.blobs.insert(*blob, diff_id) == Some(diff_id);
        let is_first_use = verified.layers.insert(diff_id);
        match self.layer(&diff_id)? {
            Some(layer) => {
                // The blob must match although this node has the layer: other nodes unpack it.
                if !is_verified {
                    self.measure_layer(diff_id, open()?)?;
                }
                if is_first_use {
                    self.repair_layer(diff_id, blob, progress)?;
                }
                Ok(layer.bytes)
            }
            None if unpack => {
                progress(PullEvent::new(Some(diff_id.short()), "Loading layer"));
                Ok(self.unpack_layer(diff_id, open()?)?.bytes)
            }
            None => self.measure_layer(diff_id, open()?),
        }
    }

    fn verified_blobs(&self) -> BTreeMap<Digest, Digest> {
        let state = self.state.lock();
        let layers = state.images.values().flat_map(|image| &image.layers);
        layers.filter_map(|layer| Some((layer.blob?, layer.diff_id))).collect()
    }

    /// Verifies a layer's diff ID without unpacking it, and returns the size of its tar stream.
    pub(super) fn measure_layer(&self, expected: Digest, blob: File) -> Result<u64> {
        let tar = decompress(blob).map_err(read_failed)?;
        let mut hashing =
            HashingReader::new(LimitedReader::new(tar, self.limits().layer_bytes_max));
        io::copy(&mut hashing, &mut io::sink()).map_err(read_failed)?;
        let (actual, bytes) = hashing.finish();
        if actual != expected {
            let what = "the unpacked layer".to_owned();
            return Err(ImageError::DigestMismatch { what, expected, actual });
        }
        Ok(bytes)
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
