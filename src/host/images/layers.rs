//! Unpacked layers. Each is built in `tmp`, synced and renamed, so a published layer is always
//! complete.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use log::warn;
use nix::unistd::syncfs;
use skep_base::io_error::ignore_not_found;
use skep_model::image::digest::Digest;
use skep_model::image::record::LayerRecord;
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::error::{ImageError, Result};
use super::limits::Limits;
use super::record::{self, StoredLayer};
use super::store::{Claim, Inner, TempPath, not_found};
use super::unpack::unpack;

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

    /// Unpacks an absent layer. The caller must hold its claim. `expected` is the diff id from the
    /// image configuration.
    pub(super) fn unpack_layer(
        &self,
        expected: Digest,
        mut source: impl Read,
    ) -> Result<StoredLayer> {
        self.unpack_layer_within(expected, &mut source, self.limits())
    }

    /// Like `unpack_layer`, with other limits than the store's.
    pub(super) fn unpack_layer_within(
        &self,
        expected: Digest,
        source: &mut dyn Read,
        limits: &Limits,
    ) -> Result<StoredLayer> {
        let (temp, layer) = self.stage_layer(Some(expected), source, limits)?;
        self.publish_layer(&temp, layer)
    }

    /// Moves a staged layer into the store. The caller must hold its claim.
    pub(super) fn publish_layer(&self, temp: &TempPath, layer: StoredLayer) -> Result<StoredLayer> {
        // Leftovers of a layer whose files are gone would block the rename.
        let path = self.root.join("layers").join(layer.diff_id.hex());
        let leftovers = self.temp("remains");
        let moved = ignore_not_found(fs::rename(&path, &leftovers.0));
        moved.map_err(|e| ImageError::io("move away", &path, e))?;
        self.publish(&temp.0, &path)?;
        Ok(layer)
    }

    /// Builds a layer's directory in `tmp`, verifies its diff id if that is known, and syncs it.
    pub(super) fn stage_layer(
        &self,
        expected: Option<Digest>,
        source: &mut dyn Read,
        limits: &Limits,
    ) -> Result<(TempPath, StoredLayer)> {
        let temp = self.temp("layer");
        let fs_path = temp.0.join("fs");
        fs::create_dir_all(&fs_path).map_err(|e| ImageError::io("create", &fs_path, e))?;
        set_mode(&fs_path, 0o755)?;
        let unpacked = unpack(source, &fs_path, limits)?;
        failpoint::hit(Point::ImageUnpacked);
        let diff_id = unpacked.diff_id;
        if let Some(expected) = expected.filter(|expected| *expected != diff_id) {
            let what = "the unpacked layer".to_owned();
            return Err(ImageError::DigestMismatch { what, expected, actual: diff_id });
        }
        let layer = StoredLayer { diff_id, bytes: unpacked.bytes };
        record::write_unsynced(&temp.0.join("layer"), &layer)?;
        let sync = || -> io::Result<()> { Ok(syncfs(File::open(&temp.0)?)?) };
        sync().map_err(|e| ImageError::io("sync", &temp.0, e))?;
        failpoint::hit(Point::ImageSynced);
        Ok((temp, layer))
    }

    /// Unpacks a layer again whose directory is gone.
    pub(super) fn restore_layer(&self, layer: &LayerRecord) -> Result<()> {
        let _claimed = self.claim(Claim::Layer(layer.diff_id));
        if self.layer(&layer.diff_id)?.is_some() {
            return Ok(());
        }
        let missing = || not_found(&format!("layer {}", layer.diff_id));
        let blob = layer.blob.ok_or_else(missing)?;
        let path = self.blob_path(&blob);
        warn!("layer {} is missing: unpacking it again", layer.diff_id);
        self.verify_blob(&blob)?;
        let file = File::open(&path).map_err(|e| ImageError::io("open", &path, e))?;
        self.unpack_layer(layer.diff_id, file).map(drop)
    }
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
