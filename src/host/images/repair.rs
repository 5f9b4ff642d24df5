//! Repairs unpacked layers and state files when the user pulls or loads an image again. Starting a
//! task never reads a layer's files for this.
//!
//! A damaged layer is unpacked again and exchanged with the old files. Running containers still
//! have those mounted, so they stay in the layer's directory as `damaged-<boot id>-<random>`. They
//! are removed with the layer, or when the store opens after a reboot.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use log::warn;
use rustix::fs::{CWD, RenameFlags, renameat_with};
use rustix::io::Errno;
use skep_layer::HashingReader;
use skep_model::image::digest::Digest;
use skep_model::image::report::PullEvent;
use skep_os::tree::remove_tree;
use skep_os::{clock, entropy};

use super::compare::differences;
use super::error::{ImageError, Result};
use super::layers::StagedLayer;
use super::recipes::{FILES, RECIPE, rebuild};
use super::record::{self, Stored, StoredNames, StoredRoots};
use super::store::{Inner, State};

const DAMAGED_PREFIX: &str = "damaged-";

impl Inner {
    /// Whether the layer's files have the content and the metadata of its tar stream. Reads all of
    /// them. A layer in which an entry replaces another never counts as intact.
    pub(super) fn is_intact(&self, diff_id: &Digest) -> bool {
        let Ok(tar) = rebuild(&self.layer_directory(diff_id)) else { return false };
        let mut tar = HashingReader::new(tar);
        differences(&mut tar, &self.layer_fs(diff_id), self.limits()).is_ok_and(|it| it.is_empty())
            && tar.drain().is_ok_and(|(digest, _)| digest == *diff_id)
    }

    /// Gives the stored layer the recipe of its staged copy, and also its files if they differ. The
    /// caller must hold the layer's claim.
    pub(super) fn repair_layer(
        &self,
        staged: &StagedLayer,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        let diff_id = staged.layer.diff_id;
        let (fresh, current) = (staged.temp.0.join(FILES), self.layer_fs(&diff_id));
        let compare = |root: &Path| differences(&mut rebuild(&staged.temp.0)?, root, self.limits());
        let found = compare(&current)?;
        // Entries that later ones replace differ in a fresh copy too.
        let is_damaged = !found.is_empty() && found != compare(&fresh)?;
        let recipe = staged.temp.0.join(RECIPE);
        let synced = File::open(&recipe).and_then(|file| file.sync_all());
        synced.map_err(|e| ImageError::io("sync", &recipe, e))?;
        if is_damaged {
            staged.sync()?;
            replace_files(&fresh, &current).map_err(|e| ImageError::io("replace", &current, e))?;
        }
        self.publish(&recipe, &current.with_file_name(RECIPE))?;
        if !is_damaged {
            return Ok(());
        }
        warn!("{} was damaged: unpacked it again", current.display());
        let notice = format!(
            "Repaired layer {}. Running tasks keep the damaged files: replace them with 'skep \
             service update --force SERVICE'.",
            diff_id.short()
        );
        progress(PullEvent::new(None, notice));
        Ok(())
    }

    /// Removes the damaged files that were replaced before the last reboot.
    pub(super) fn remove_replaced_layers(&self) -> Result<()> {
        let directory = self.root.join("layers");
        let remove = || -> io::Result<()> {
            let current = damaged_prefix()?;
            let layers = fs::read_dir(&directory)?.flatten();
            for item in layers.flat_map(|layer| fs::read_dir(layer.path())).flatten().flatten() {
                let name = item.file_name().to_string_lossy().into_owned();
                if name.starts_with(DAMAGED_PREFIX) && !name.starts_with(&current) {
                    remove_tree(&item.path())?;
                }
            }
            Ok(())
        };
        remove().map_err(|e| ImageError::io("remove damaged files from", &directory, e))
    }

    /// Writes the record of image `id`, the names and the roots from memory if their files have
    /// been damaged since the store was opened.
    pub(super) fn repair_state_files(&self, state: &State, id: Digest) -> Result<()> {
        if let Some(image) = state.images.get(&id) {
            rewrite_if_damaged(&self.root.join("records").join(id.hex()), || (**image).clone())?;
        }
        if !state.names.is_empty() {
            rewrite_if_damaged(&self.root.join("names"), || StoredNames {
                names: state.names.clone(),
            })?;
        }
        if !state.roots.by_digest.is_empty() {
            rewrite_if_damaged::<StoredRoots>(&self.root.join("roots"), || {
                state.roots.to_stored()
            })?;
        }
        Ok(())
    }
}

fn rewrite_if_damaged<T: Stored>(path: &Path, value: impl FnOnce() -> T) -> Result<()> {
    if matches!(record::read::<T>(path), Ok(Some(_))) {
        return Ok(());
    }
    warn!("{} is missing or damaged: writing it again", path.display());
    record::write(path, &value())
}

/// The start of the name of files that were replaced during this boot.
fn damaged_prefix() -> io::Result<String> {
    Ok(format!("{DAMAGED_PREFIX}{}-", clock::boot_id()?))
}

/// Moves the synced directory `fresh` to `current`, and keeps the old one beside it.
fn replace_files(fresh: &Path, current: &Path) -> io::Result<()> {
    let kept = current.with_file_name(format!("{}{:x}", damaged_prefix()?, entropy::u128()?));
    // Exchanging inside the layer's directory keeps the old files out of `tmp`, even in a crash.
    fs::rename(fresh, &kept)?;
    match renameat_with(CWD, &kept, CWD, current, RenameFlags::EXCHANGE) {
        // The file system cannot exchange. A layer that a crash leaves missing is fetched again.
        Err(Errno::INVAL) => {
            fs::rename(current, kept.with_extension("old"))?;
            fs::rename(&kept, current)
        }
        result => Ok(result?),
    }
}
