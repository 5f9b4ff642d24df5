//! Unpacked layers. Each is built in `tmp`, synced and renamed, so a published layer is always
//! complete.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use log::warn;
use nix::unistd::syncfs;
use skep_base::io_error::ignore_not_found;
use skep_layer::Totals;
use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;
use skep_model::image::report::PullEvent;
use skep_model::protocol::peer::BASES_MAX;
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::error::{ImageError, Result};
use super::limits::Limits;
use super::recipes::{FILES, RECIPE};
use super::record::{self, StoredLayer};
use super::siblings::Siblings;
use super::store::{Claim, Inner, TempPath, not_found};
use super::unpack::{Unpacked, unpack};

/// A layer's directory in `tmp`. It is removed on drop, unless it was installed.
pub(super) struct StagedLayer {
    pub(super) temp: TempPath,
    pub(super) layer: StoredLayer,
    pub(super) totals: Totals,
}

impl StagedLayer {
    pub(super) fn sync(&self) -> Result<()> {
        let sync = || -> io::Result<()> { Ok(syncfs(File::open(&self.temp.0)?)?) };
        sync().map_err(|e| ImageError::io("sync", &self.temp.0, e))?;
        failpoint::hit(Point::ImageSynced);
        Ok(())
    }
}

impl Inner {
    /// An unpacked layer's metadata; `None` if the layer is absent.
    pub(super) fn layer(&self, diff_id: &Digest) -> Result<Option<StoredLayer>> {
        let fs_path = self.layer_fs(diff_id);
        if !fs_path.is_dir() {
            return Ok(None);
        }
        let path = fs_path.with_file_name("layer");
        let reason = match record::read::<StoredLayer>(&path) {
            Ok(Some(layer)) if layer.diff_id == *diff_id => return Ok(Some(layer)),
            Ok(Some(_)) => "it belongs to another layer".to_owned(),
            Ok(None) => "it is missing".to_owned(),
            Err(e) => e.corruption_reason(),
        };
        // A published directory is complete; only its metadata file must be rebuilt.
        warn!("{} is damaged ({reason}): rebuilding it", path.display());
        let bytes = directory_size(&fs_path).map_err(|e| ImageError::io("measure", &fs_path, e))?;
        let layer = StoredLayer { diff_id: *diff_id, bytes };
        record::write(&path, &layer)?;
        Ok(Some(layer))
    }

    pub(super) fn layer_directory(&self, diff_id: &Digest) -> PathBuf {
        self.root.join("layers").join(diff_id.hex())
    }

    pub(super) fn layer_fs(&self, diff_id: &Digest) -> PathBuf {
        self.layer_directory(diff_id).join(FILES)
    }

    /// Whether the layer's tar stream can be rebuilt. Earlier releases stored no recipes.
    pub(super) fn has_recipe(&self, diff_id: &Digest) -> bool {
        self.layer_directory(diff_id).join(RECIPE).is_file() && self.layer_fs(diff_id).is_dir()
    }

    /// The stored layers that a new one is most likely to resemble, newest first.
    pub(super) fn recent_layers(&self) -> Vec<Digest> {
        let items = fs::read_dir(self.root.join("layers")).into_iter().flatten().flatten();
        let mut layers = Vec::from_iter(items.filter_map(|item| {
            let diff_id = Digest::from_hex(item.file_name().to_str()?)?;
            Some((Reverse(item.metadata().ok()?.modified().ok()?), diff_id))
        }));
        layers.sort_unstable();
        layers.into_iter().take(BASES_MAX).map(|(_, diff_id)| diff_id).collect()
    }

    /// Builds a layer's directory in `tmp`, and verifies its diff ID if that is known. `base` is the
    /// stored layer that it is most likely to share files with.
    pub(super) fn stage_layer(
        &self,
        expected: Option<Digest>,
        source: &mut dyn Read,
        base: Option<Digest>,
        limits: &Limits,
    ) -> Result<StagedLayer> {
        let temp = self.temp("layer");
        let fs_path = temp.0.join(FILES);
        fs::create_dir_all(&fs_path).map_err(|e| ImageError::io("create", &fs_path, e))?;
        set_mode(&fs_path, 0o755)?;
        let siblings = base.or(expected).into_iter().chain(self.recent_layers());
        let siblings = Siblings::new(siblings.map(|it| self.layer_directory(&it)).collect());
        let Unpacked { diff_id, bytes, totals } = unpack(source, &temp.0, siblings, limits)?;
        failpoint::hit(Point::ImageUnpacked);
        if let Some(expected) = expected {
            verify_diff_id(expected, diff_id)?;
        }
        let layer = StoredLayer { diff_id, bytes };
        record::write_unsynced(&temp.0.join("layer"), &layer)?;
        Ok(StagedLayer { temp, layer, totals })
    }

    pub(super) fn stage_blob(&self, blob: &Digest, diff_id: Digest) -> Result<StagedLayer> {
        let path = self.blob_path(blob);
        let mut file = File::open(&path).map_err(|e| ImageError::io("open", &path, e))?;
        self.stage_layer(Some(diff_id), &mut file, None, self.limits())
    }

    /// Moves a staged layer into the store, or repairs the stored one with it. The caller must hold
    /// the layer's claim.
    pub(super) fn install_layer(
        &self,
        staged: &StagedLayer,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        if self.layer(&staged.layer.diff_id)?.is_some() {
            return self.repair_layer(staged, progress);
        }
        staged.sync()?;
        // Leftovers of a layer whose files are gone would block the rename.
        let path = self.layer_directory(&staged.layer.diff_id);
        let leftovers = self.temp("remains");
        let moved = ignore_not_found(fs::rename(&path, &leftovers.0));
        moved.map_err(|e| ImageError::io("move away", &path, e))?;
        self.publish(&staged.temp.0, &path)
    }

    /// Returns a layer's metadata. A layer whose directory is missing is unpacked from its blob.
    pub(super) fn ensure_layer(
        &self,
        diff_id: Digest,
        blob: Option<Digest>,
    ) -> Result<StoredLayer> {
        let _claimed = self.claim(Claim::Layer(diff_id));
        if let Some(layer) = self.layer(&diff_id)? {
            return Ok(layer);
        }
        let blob = blob.filter(|blob| self.has_blob(blob));
        let blob = blob.ok_or_else(|| not_found(&format!("layer {diff_id}")))?;
        self.verify_blob(&blob)?;
        let staged = self.stage_blob(&blob, diff_id)?;
        self.install_layer(&staged, &mut |_| {}).map(|()| staged.layer)
    }
}

pub(super) fn verify_diff_id(expected: Digest, actual: Digest) -> Result<()> {
    if actual == expected {
        return Ok(());
    }
    Err(ImageError::DigestMismatch { what: "the unpacked layer".to_owned(), expected, actual })
}

/// Layers from top to bottom, deduplicated, because overlayfs rejects a repeated directory. Keeping
/// the topmost occurrence gives the same merged view: it has the same files and whiteouts as the
/// lower ones, and overrides everything between them.
pub(super) fn top_first(layers: &[LayerRecord]) -> Vec<&LayerRecord> {
    let mut seen = BTreeSet::new();
    layers.iter().rev().filter(|layer| seen.insert(layer.diff_id)).collect()
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
        .map_err(|e| ImageError::io("set the mode of", path, e))
}

/// Bytes of the regular files below a directory. A file with several links counts once.
fn directory_size(path: &Path) -> io::Result<u64> {
    let mut pending = vec![path.to_owned()];
    let (mut bytes, mut linked) = (0, BTreeSet::new());
    while let Some(directory) = pending.pop() {
        for item in fs::read_dir(directory)? {
            let item = item?;
            let meta = item.metadata()?;
            if meta.is_dir() {
                pending.push(item.path());
            } else if meta.is_file() && (meta.nlink() == 1 || linked.insert(meta.ino())) {
                bytes += meta.len();
            }
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_layer_keeps_only_topmost_occurrence() {
        let layer = |n| LayerRecord { diff_id: Digest([n; 32]), blob: None, bytes: 0 };
        let order = |layers: &[u8]| -> Vec<u8> {
            let layers: Vec<_> = layers.iter().map(|n| layer(*n)).collect();
            top_first(&layers).into_iter().map(|layer| layer.diff_id.0[0]).collect()
        };
        assert_eq!(order(&[1, 2, 3]), [3, 2, 1]);
        assert_eq!(order(&[1, 2, 3, 2, 4, 4]), [4, 2, 3, 1]);
    }
}
