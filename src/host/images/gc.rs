//! Image removal, and garbage collection of unreferenced blobs and layers.
//!
//! Everything that a record or a root references or that is pinned is retained. The images in use are queried
//! under the lock, after the leases are read. Container creation takes a lease, writes its
//! directory and then drops the lease, so one of the two checks always sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use skep_model::image::digest::Digest;
use skep_model::image::record::ImageRecord;
use skep_model::image::reference::Reference;
use skep_model::image::report::{PruneReport, Removed};
use skep_os::failpoint;
use skep_os::failpoint::Point;

use super::error::{ImageError, Result};
use super::record::{self, StoredImage};
use super::store::{ImageStore, Inner, State, TempPath};

/// Images that containers need, each with the id of one such container.
pub type InUse = BTreeMap<Digest, String>;

/// Unreferenced data, moved to `tmp` and deleted on drop, outside the lock.
#[derive(Default)]
struct Orphans {
    trash: Vec<TempPath>,
    layers: Vec<Digest>,
    bytes: u64,
}

impl ImageStore {
    /// Removes a name, and the image when it was the last one; by id, the image with its name.
    ///
    /// # Errors
    /// There is no such image, or it is in use, or has several names and `force` is not set.
    pub fn remove(
        &self,
        name: &str,
        force: bool,
        in_use: &dyn Fn() -> InUse,
    ) -> Result<Vec<Removed>> {
        let (mut removed, orphans) = {
            let mut state = self.inner.state.lock();
            let id = state.find(name)?;
            let reference = named_by_reference(&state, name, id);
            let removed = match reference {
                Some(reference) => {
                    self.inner.remove_name(&mut state, &reference, id, force, in_use)?
                }
                None => self.inner.remove_id(&mut state, id, force, in_use)?,
            };
            (removed, self.inner.take_orphans(&state)?)
        };
        removed.extend(orphans.layers.iter().copied().map(Removed::Deleted));
        Ok(removed)
    }

    /// Removes unused untagged images, or with `all` tagged ones too. `keep` may exempt further
    /// images (Docker's filters).
    ///
    /// # Errors
    /// Something cannot be removed; what was removed before stays removed.
    pub fn prune(
        &self,
        all: bool,
        keep: &dyn Fn(&ImageRecord) -> bool,
        in_use: &dyn Fn() -> InUse,
    ) -> Result<PruneReport> {
        let (mut report, orphans) = {
            let mut state = self.inner.state.lock();
            let leased: BTreeSet<Digest> = state.leases.keys().copied().collect();
            let used = in_use();
            let ids: Vec<Digest> = state.images.keys().copied().collect();
            let mut report = PruneReport::default();
            for id in ids {
                let Some(image) = state.record(&id) else { continue };
                let is_needed = leased.contains(&id)
                    || used.contains_key(&id)
                    || state.pins.contains_key(&id)
                    || (!all && !image.repo_tags.is_empty())
                    || keep(&image);
                if !is_needed {
                    self.inner.delete(&mut state, id, &mut report.removed)?;
                }
            }
            state.interrupted.clear();
            (report, self.inner.take_orphans(&state)?)
        };
        report.removed.extend(orphans.layers.iter().copied().map(Removed::Deleted));
        report.bytes = orphans.bytes + self.remove_partial_downloads()?;
        Ok(report)
    }

    /// Removes the blobs and layers that no image and no running pull or load needs, including
    /// those of interrupted pulls.
    ///
    /// # Errors
    /// A file cannot be removed.
    pub fn remove_orphans(&self) -> Result<()> {
        self.inner.state.lock().interrupted.clear();
        self.inner.collect_orphans()
    }
}

/// The reference that `name` is, unless it is an id or a prefix of one.
fn named_by_reference(state: &State, name: &str, id: Digest) -> Option<Reference> {
    let reference = Reference::parse(name).ok()?.with_default_tag();
    let key = match reference.digest() {
        Some(_) => reference.clone().without_tag(),
        None => reference,
    };
    (state.names.get(&key.canonical()) == Some(&id)).then_some(key)
}

impl Inner {
    fn remove_name(
        &self,
        state: &mut State,
        reference: &Reference,
        id: Digest,
        force: bool,
        in_use: &dyn Fn() -> InUse,
    ) -> Result<Vec<Removed>> {
        let others: Vec<_> =
            state.references(&id).into_iter().filter(|other| other != reference).collect();
        let is_last = others.iter().all(|other| other.tag().is_none());
        let mut removed = Vec::new();
        if !is_last {
            let same_name = |other: &&Reference| other.name() == reference.name();
            let mut to_untag = vec![reference.clone()];
            // Removing a repository's last tag also removes its digest references.
            if !others.iter().filter(same_name).any(|other| other.tag().is_some()) {
                to_untag.extend(others.iter().filter(same_name).cloned());
            }
            self.untag(state, &to_untag, &mut removed)?;
            return Ok(removed);
        }
        if let Some(user) = self.describe_user(state, id, in_use) {
            if !force {
                return Err(ImageError::Conflict(format!(
                    "unable to remove repository reference \"{reference}\" (must force) - {user} \
                     is using its referenced image {}",
                    id.short()
                )));
            }
            self.untag(state, std::slice::from_ref(reference), &mut removed)?;
            return Ok(removed);
        }
        self.delete(state, id, &mut removed)?;
        Ok(removed)
    }

    fn remove_id(
        &self,
        state: &mut State,
        id: Digest,
        force: bool,
        in_use: &dyn Fn() -> InUse,
    ) -> Result<Vec<Removed>> {
        if let Some(user) = self.describe_user(state, id, in_use) {
            return Err(ImageError::Conflict(format!(
                "unable to delete {} (cannot be forced) - image is being used by {user}\nA replaced \
                 container keeps its image for a rollback, until it leaves the task history.",
                id.short()
            )));
        }
        let tags = state.references(&id).iter().filter(|r| r.tag().is_some()).count();
        if tags > 1 && !force {
            return Err(ImageError::Conflict(format!(
                "unable to delete {} (must be forced) - image is referenced in multiple \
                 repositories",
                id.short()
            )));
        }
        let mut removed = Vec::new();
        self.delete(state, id, &mut removed)?;
        Ok(removed)
    }

    /// Describes what is using the image, for error messages.
    fn describe_user(
        &self,
        state: &State,
        id: Digest,
        in_use: &dyn Fn() -> InUse,
    ) -> Option<String> {
        let leased = state.leases.contains_key(&id).then_some("a container that is being created");
        let pinned = state.pins.contains_key(&id).then_some("a running pull, load or save");
        let container = in_use().remove(&id).map(|container| {
            let short: String = container.chars().take(12).collect();
            format!("container {short}")
        });
        container.or_else(|| leased.or(pinned).map(str::to_owned))
    }

    fn untag(
        &self,
        state: &mut State,
        references: &[Reference],
        removed: &mut Vec<Removed>,
    ) -> Result<()> {
        let mut names = state.names.clone();
        for reference in references {
            names.remove(&reference.canonical());
        }
        self.save_names(state, names)?;
        let listed = references.iter().filter(|name| !state.roots.is_hidden(name));
        removed.extend(listed.map(|name| Removed::Untagged(name.to_string())));
        Ok(())
    }

    /// Removes an image's names and then its record.
    fn delete(&self, state: &mut State, id: Digest, removed: &mut Vec<Removed>) -> Result<()> {
        self.reassign_roots(state, id)?;
        let mut references = state.references(&id);
        references.sort_by_key(|reference| reference.digest().is_some());
        self.untag(state, &references, removed)?;
        failpoint::hit(Point::ImageUntagged);
        let path = self.root.join("records").join(id.hex());
        fs::remove_file(&path).map_err(|e| ImageError::io("remove", &path, e))?;
        failpoint::hit(Point::ImageRecordRemoved);
        state.images.remove(&id);
        state.roots.by_digest.retain(|_, root| root.id != id);
        record::sync_directory(&self.root.join("records"))?;
        removed.push(Removed::Deleted(id));
        Ok(())
    }

    /// Keeps the blobs and layers of an interrupted pull for as long as its partial downloads, or
    /// releases them.
    pub(super) fn set_interrupted(
        &self,
        digests: impl Iterator<Item = Digest>,
        is_interrupted: bool,
    ) {
        let mut state = self.state.lock();
        state.interrupted.retain(|_, at| at.elapsed() < super::partial::AGE_MAX);
        for digest in digests {
            if is_interrupted {
                state.interrupted.insert(digest, Instant::now());
            } else {
                state.interrupted.remove(&digest);
            }
        }
    }

    /// Removes unreferenced blobs and layers. Runs at startup and after a failed pull or load.
    pub(super) fn collect_orphans(&self) -> Result<()> {
        let state = self.state.lock();
        let orphans = self.take_orphans(&state);
        drop(state);
        orphans.map(drop)
    }

    /// Moves unreferenced data to `tmp`. The caller holds the lock and drops the result after
    /// releasing it.
    fn take_orphans(&self, state: &State) -> Result<Orphans> {
        let needed = needed_digests(state);
        let mut orphans = Orphans::default();
        orphans.bytes = self.take_partials(state, super::partial::AGE_MAX, &mut orphans.trash)?;
        for (digest, path, bytes) in self.list_blobs()? {
            if !needed.contains(&digest) {
                self.trash(path, &mut orphans)?;
                orphans.bytes += bytes;
            }
        }
        let directory = self.root.join("layers");
        let io = |e| ImageError::io("read", &directory, e);
        for item in fs::read_dir(&directory).map_err(io)? {
            let item = item.map_err(io)?;
            let digest = item.file_name().to_str().and_then(Digest::from_hex);
            if digest.is_some_and(|digest| needed.contains(&digest)) {
                continue;
            }
            if let Some(digest) = digest {
                orphans.bytes += self.layer(&digest).ok().flatten().map_or(0, |l| l.bytes);
                orphans.layers.push(digest);
            }
            self.trash(item.path(), &mut orphans)?;
        }
        Ok(orphans)
    }

    fn trash(&self, path: PathBuf, orphans: &mut Orphans) -> Result<()> {
        let temp = self.temp("trash");
        fs::rename(&path, &temp.0).map_err(|e| ImageError::io("remove", &path, e))?;
        failpoint::hit(Point::ImageTrashed);
        orphans.trash.push(temp);
        Ok(())
    }
}

/// The blobs and layers that are referenced, pinned, or kept for an interrupted pull.
pub(super) fn needed_digests(state: &State) -> BTreeSet<Digest> {
    let mut needed: BTreeSet<Digest> = state.pins.keys().copied().collect();
    state.images.values().for_each(|image| needed.extend(digests_of(image)));
    needed.extend(state.roots.blobs());
    let recent = state.interrupted.iter().filter(|(_, at)| at.elapsed() < super::partial::AGE_MAX);
    needed.extend(recent.map(|(digest, _)| *digest));
    needed
}

/// The digests of all of an image's data on disk.
fn digests_of(image: &Arc<StoredImage>) -> impl Iterator<Item = Digest> + '_ {
    let layers = image.layers.iter().flat_map(|layer| [Some(layer.diff_id), layer.blob]);
    layers.chain([Some(image.id), image.manifest]).flatten()
}
