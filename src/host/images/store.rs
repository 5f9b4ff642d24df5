//! The image store's index: images, names, leases and pins.
//!
//! Images are added by `pull`, `load` and `hello`, and removed by `gc`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, PoisonError};
use std::time::Instant;

use log::warn;
use skep_base::sync::Mutex;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::record::{ImageRecord, LayerRecord};
use skep_model::image::reference::Reference;
use skep_os::entropy;
use skep_os::failpoint::{self, Point};
use skep_os::tree::remove_tree;

use super::active_pulls::ActivePulls;
use super::auth::CredentialCache;
use super::document_cache::DocumentCache;
use super::error::{ImageError, Result};
use super::hello::HelloImage;
use super::layer_blobs::keeps_blobs_at_start;
use super::layers::top_first;
use super::limits::Limits;
use super::record::{self, Origin, StoredImage, StoredNames, StoredRoot};
use super::recover::quarantine;
use super::registry::RegistryConfig;
use super::room::Refusals;
use super::roots::Roots;
use super::unresponsive::Unresponsive;

/// The images of one data root. Clones share it.
#[derive(Clone)]
pub struct ImageStore {
    pub(super) inner: Arc<Inner>,
}

impl std::fmt::Debug for ImageStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ImageStore").field("root", &self.inner.root).finish_non_exhaustive()
    }
}

pub(super) struct Inner {
    pub(super) root: PathBuf,
    pub(super) platform: Platform,
    pub(super) registry: RegistryConfig,
    pub(super) active_pulls: Mutex<ActivePulls>,
    pub(super) hello: Mutex<Option<HelloImage>>,
    pub(super) credentials: Mutex<CredentialCache>,
    pub(super) document_cache: DocumentCache,
    pub(super) unresponsive: Unresponsive,
    pub(super) state: Mutex<State>,
    pub(super) keeps_blobs: AtomicBool,
    changed: Condvar,
    temp_counter: AtomicU64,
}

/// Names, records and reference counts.
#[derive(Default)]
pub(super) struct State {
    pub(super) names: BTreeMap<String, Digest>,
    pub(super) images: BTreeMap<Digest, Arc<StoredImage>>,
    pub(super) roots: Roots,
    pub(super) leases: BTreeMap<Digest, u32>,
    /// The images that a client has pulled by digest, and that have not been used since. Not persisted.
    pub(super) requested: BTreeSet<Digest>,
    /// Blobs and layers that a running pull or load depends on.
    pub(super) pins: BTreeMap<Digest, u32>,
    /// Blobs and layers of interrupted pulls, with the time of the failure. Not persisted.
    pub(super) interrupted: BTreeMap<Digest, Instant>,
    pub(super) refusals: Refusals,
    /// Blobs and layers currently being created, each by one thread.
    busy: BTreeSet<Claim>,
    /// Number of layers being fetched across all pulls.
    fetching: usize,
}

/// Key of an exclusive lock on creating a blob or layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Claim {
    Blob(Digest),
    Layer(Digest),
}

/// Prevents removal of an image while held. Container creation takes a lease before it creates the
/// container's directory and drops it afterwards.
pub struct Lease {
    inner: Arc<Inner>,
    id: Digest,
}

impl_debug!(Lease { id, .. });

impl ImageStore {
    /// Opens the store under `root` for images of `platform`, creating it if missing.
    ///
    /// # Errors
    /// The directories cannot be created. Damaged files are recovered or renamed, and logged.
    pub fn open(root: &Path, platform: Platform, registry: RegistryConfig) -> Result<Self> {
        let (temp, mut first_temp) = (root.join("tmp"), 0);
        if let Err(e) = remove_tree(&temp) {
            warn!("cannot clear {}: {e}", temp.display());
            // New temporary names must differ from the leftovers.
            let random = entropy::bytes().map_err(|e| ImageError::io("clear", &temp, e))?;
            first_temp = u64::from_ne_bytes(random) >> 1;
        }
        for name in ["blobs", "blobs/sha256", "layers", "records", super::partial::DIRECTORY, "tmp"]
        {
            create_directory(&root.join(name))?;
        }
        let inner = Arc::new(Inner {
            root: root.to_owned(),
            platform: platform.with_oci_names(),
            registry,
            active_pulls: Mutex::default(),
            hello: Mutex::new(None),
            credentials: Mutex::default(),
            document_cache: DocumentCache::default(),
            unresponsive: Unresponsive::default(),
            state: Mutex::new(State::default()),
            keeps_blobs: AtomicBool::new(keeps_blobs_at_start(root)),
            changed: Condvar::new(),
            temp_counter: AtomicU64::new(first_temp),
        });
        let mut names = inner.read_names();
        let images = inner.read_records(&names);
        names.retain(|_, id| images.contains_key(id));
        let roots = inner.read_roots(&images, &names);
        {
            let mut state = inner.state.lock();
            state.roots = roots;
            state.images = images;
            state.names = names;
            inner.drop_blocked_names(&mut state);
        }
        // Cleaning up is optional, and may fail on a damaged or full disk.
        for clean in
            [Inner::keep_unfinished_pulls, Inner::collect_orphans, Inner::remove_replaced_layers]
        {
            log_err_chain!(warn, clean(&inner));
        }
        Ok(Self { inner })
    }

    /// Resolves a reference, an ID or a unique ID prefix. Builds the built-in image on demand.
    ///
    /// # Errors
    /// No image matches, or the prefix is ambiguous.
    pub fn resolve(&self, name: &str) -> Result<ImageRecord> {
        self.lookup(name, State::find)
    }

    /// Like `resolve`, but rejects ID prefixes: a task's image must be the same at all times and on
    /// all nodes. A reference with a digest finds the image with that root under any name.
    pub fn resolve_for_task(&self, name: &str) -> Result<ImageRecord> {
        let root = Reference::parse(name).ok().and_then(|reference| reference.digest());
        self.lookup(name, |state, name| {
            let id = match root.filter(|root| state.roots.by_digest.contains_key(root)) {
                Some(root) => state.find_root(&root, &self.inner.platform),
                None => state.find_exact(name),
            };
            id.ok_or_else(|| not_found(name))
        })
    }

    fn lookup(
        &self,
        name: &str,
        find: impl FnOnce(&State, &str) -> Result<Digest>,
    ) -> Result<ImageRecord> {
        let reference = Reference::parse(name).ok().map(Reference::with_default_tag);
        if reference.as_ref().is_some_and(|r| r.is_hello() && r.digest().is_none()) {
            self.ensure_hello()?;
        }
        let state = self.inner.state.lock();
        let id = find(&state, name)?;
        state.record(&id).ok_or_else(|| not_found(name))
    }

    /// All images, by id.
    #[must_use]
    pub fn list(&self) -> Vec<ImageRecord> {
        let state = self.inner.state.lock();
        state.images.keys().filter_map(|id| state.record(id)).collect()
    }

    /// Prevents removal of the image until the lease is dropped.
    ///
    /// # Errors
    /// The image no longer exists. The caller should resolve it again.
    pub fn lease(&self, id: Digest) -> Result<Lease> {
        let mut state = self.inner.state.lock();
        if !state.images.contains_key(&id) {
            return Err(not_found(&id.to_string()));
        }
        *state.leases.entry(id).or_default() += 1;
        state.requested.remove(&id);
        drop(state);
        self.inner.mark_used(&id);
        Ok(Lease { inner: self.inner.clone(), id })
    }

    /// Returns the layer directories for overlayfs: top first, without duplicates. A missing layer
    /// is unpacked again if its blob is stored.
    ///
    /// # Errors
    /// A layer is missing and cannot be restored.
    pub fn layers(&self, image: &ImageRecord) -> Result<Vec<PathBuf>> {
        let ensure_layer = |layer: &LayerRecord| {
            let path = self.inner.layer_fs(&layer.diff_id);
            if !path.is_dir() {
                self.inner.ensure_layer(layer.diff_id, layer.blob)?;
            }
            Ok(path)
        };
        top_first(&image.layers).into_iter().map(ensure_layer).collect()
    }

    /// Whether a layer of the image is gone, so that only a pull or a load can bring it back.
    #[must_use]
    pub fn has_lost_layer(&self, image: &ImageRecord) -> bool {
        image.layers.iter().any(|layer| {
            !self.inner.layer_fs(&layer.diff_id).is_dir()
                && !layer.blob.is_some_and(|blob| self.inner.has_blob(&blob))
        })
    }

    /// Returns the raw configuration for `image inspect` and `history`, or `None` for the built-in
    /// image.
    ///
    /// # Errors
    /// The blob cannot be read or is damaged.
    pub fn configuration(&self, id: Digest) -> Result<Option<Vec<u8>>> {
        if self.inner.state.lock().images.get(&id).is_none_or(|image| !image.has_config_blob) {
            return Ok(None);
        }
        self.inner.read_blob(&id).map(Some)
    }

    /// Adds a tag to an image.
    ///
    /// # Errors
    /// There is no such image, or the reference has a digest.
    pub fn tag(&self, name: &str, reference: &Reference) -> Result<()> {
        if reference.digest().is_some() {
            return Err(ImageError::Reference(
                skep_model::image::reference::ReferenceError::Format,
            ));
        }
        let name_to_add = reference.clone().with_default_tag().canonical();
        let mut state = self.inner.state.lock();
        let id = state.find(name)?;
        if let Some(root) = state.root_of(name, id) {
            let mut roots = state.roots.clone();
            roots.by_tag.insert(name_to_add.clone(), root);
            self.inner.save_roots(&mut state, roots)?;
        }
        let mut names = state.names.clone();
        names.insert(name_to_add, id);
        self.inner.save_names(&mut state, names)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        decrement(&mut self.inner.state.lock().leases, &self.id);
    }
}

impl State {
    /// Resolves a reference or a full ID.
    fn find_exact(&self, name: &str) -> Option<Digest> {
        let named = Reference::parse(name).ok().and_then(|reference| {
            let key = match reference.digest() {
                Some(_) => reference.without_tag(),
                None => reference.with_default_tag(),
            };
            self.names.get(&key.canonical()).copied()
        });
        let id = || name.parse().ok().or_else(|| Digest::from_hex(name));
        named.or_else(|| id().filter(|id| self.images.contains_key(id)))
    }

    /// Resolves a reference, an ID or an ID prefix.
    pub(super) fn find(&self, name: &str) -> Result<Digest> {
        if let Some(id) = self.find_exact(name) {
            return Ok(id);
        }
        let reference = Reference::parse(name).ok().map(Reference::with_default_tag);
        // An archive need not name its image, and then only the digest identifies it.
        let root = reference.as_ref().and_then(|it| self.roots.by_digest.get(&it.digest()?));
        if let Some(root) = root.filter(|root| root.is_loaded()) {
            return Ok(root.id);
        }
        let prefix = name.trim_prefix("sha256:");
        let is_hex = |c: char| c.is_ascii_digit() || ('a'..='f').contains(&c);
        let display_name = reference.map_or_else(|| name.to_owned(), |r| r.to_string());
        if prefix.is_empty() || prefix.len() > 64 || !prefix.chars().all(is_hex) {
            return Err(ImageError::NotFound { name: display_name });
        }
        let matches: Vec<_> =
            self.images.keys().filter(|id| id.hex().starts_with(prefix)).collect();
        match matches[..] {
            // A deploy names images by the short form of their digests.
            [] => {
                let mut roots = self.roots.by_digest.iter().filter(|_| name.len() == 12);
                let root = roots.find(|(digest, _)| digest.hex().starts_with(name));
                root.map(|it| it.1.id).ok_or(ImageError::NotFound { name: display_name })
            }
            [id] => Ok(*id),
            _ => Err(ImageError::Ambiguous {
                prefix: name.to_owned(),
                matches: matches.iter().map(|id| id.short()).collect::<Vec<_>>().join(", "),
            }),
        }
    }

    /// One image with its names.
    pub(super) fn record(&self, id: &Digest) -> Option<ImageRecord> {
        let image = self.images.get(id)?;
        let mut record = ImageRecord {
            id: *id,
            repo_tags: Vec::new(),
            repo_digests: Vec::new(),
            created: image.created.clone(),
            size: image.layers.iter().map(|layer| layer.bytes).sum(),
            platform: image.platform.clone(),
            config: image.config.clone(),
            layers: image.layers.clone(),
        };
        for reference in self.references(id).iter().filter(|name| !self.roots.is_hidden(name)) {
            if reference.digest().is_some() {
                record.repo_digests.push(reference.to_string());
            } else {
                record.repo_tags.push(reference.to_string());
            }
        }
        Some(record)
    }

    /// All references that point to the image.
    pub(super) fn references(&self, id: &Digest) -> Vec<Reference> {
        let matching = self.names.iter().filter(|(_, named)| *named == id);
        matching.filter_map(|(name, _)| Reference::parse(name).ok()).collect()
    }
}

impl Inner {
    pub(super) fn limits(&self) -> &Limits {
        &self.registry.limits
    }

    /// Returns a unique path in `tmp`, which is removed on drop.
    pub(super) fn temp(&self, what: &str) -> TempPath {
        let number = self.temp_counter.fetch_add(1, Ordering::Relaxed);
        TempPath(self.root.join("tmp").join(format!("{what}-{number}")))
    }

    /// Publishes an image that has no root document, and points `new_names` at it.
    pub(super) fn commit(&self, image: StoredImage, new_names: &[String]) -> Result<ImageRecord> {
        self.commit_with_root(image, None, new_names)
    }

    /// Like `commit`, with the given root and origin. The root document must already be stored.
    pub(super) fn commit_with_root(
        &self,
        image: StoredImage,
        root: Option<(Digest, Origin)>,
        new_names: &[String],
    ) -> Result<ImageRecord> {
        let id = image.id;
        let mut state = self.state.lock();
        let previous = state.roots.clone();
        if let Some((digest, origin)) = root {
            self.add_root(&mut state, digest, StoredRoot { id, origin }, new_names)?;
        }
        let written = self.write_image(&mut state, image, new_names);
        if written.is_err() {
            state.roots = previous;
        }
        written?;
        self.repair_state_files(&state, id)?;
        self.mark_used(&id);
        state.record(&id).ok_or_else(|| not_found(&id.to_string()))
    }

    fn write_image(
        &self,
        state: &mut State,
        image: StoredImage,
        new_names: &[String],
    ) -> Result<()> {
        let id = image.id;
        if state.images.get(&id).is_none_or(|stored| **stored != image) {
            record::write(&self.root.join("records").join(id.hex()), &image)?;
            state.images.insert(id, Arc::new(image));
        }
        let mut names = state.names.clone();
        names.extend(new_names.iter().map(|name| (name.clone(), id)));
        self.save_names(state, names)
    }

    /// Renames a synced file or directory into place and makes that durable.
    pub(super) fn publish(&self, from: &Path, to: &Path) -> Result<()> {
        failpoint::hit(Point::ImageBeforeRename);
        fs::rename(from, to).map_err(|e| ImageError::io("rename to", to, e))?;
        failpoint::hit(Point::ImageAfterRename);
        record::sync_directory(to.parent().unwrap_or(&self.root))
    }

    /// Persists the names and keeps the previous version as a backup.
    pub(super) fn save_names(
        &self,
        state: &mut State,
        names: BTreeMap<String, Digest>,
    ) -> Result<()> {
        if names == state.names {
            return Ok(());
        }
        let stored = StoredNames { names };
        record::write_with_backup(&self.root.join("names"), &stored)?;
        failpoint::hit(Point::ImageNamesKept);
        state.names = stored.names;
        Ok(())
    }

    /// Takes the exclusive lock on creating `what`, blocking until it is free.
    pub(super) fn claim(&self, what: Claim) -> ClaimGuard<'_> {
        let mut state = self.state.lock();
        while !state.busy.insert(what) {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        ClaimGuard { inner: self, what }
    }

    /// Waits for one of the slots that all pulls share.
    pub(super) fn fetch_slot(&self) -> FetchSlot<'_> {
        let mut state = self.state.lock();
        while state.fetching >= self.registry.parallel_max.max(1) {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        state.fetching += 1;
        FetchSlot { inner: self }
    }

    /// Protects these blobs and layers from garbage collection, even if they do not exist yet.
    pub(super) fn pin(self: &Arc<Self>, digests: impl IntoIterator<Item = Digest>) -> Pins {
        let mut pins = Pins { inner: self.clone(), digests: Vec::new() };
        pins.add(digests);
        pins
    }
}

/// A path in `tmp`, removed on drop unless it was renamed.
pub(super) struct TempPath(pub(super) PathBuf);

impl Drop for TempPath {
    fn drop(&mut self) {
        log_err!(warn, remove_tree(&self.0), "cannot remove {}", self.0.display());
    }
}

/// Guard that releases a claim on drop.
pub(super) struct ClaimGuard<'a> {
    inner: &'a Inner,
    what: Claim,
}

impl Drop for ClaimGuard<'_> {
    fn drop(&mut self) {
        self.inner.state.lock().busy.remove(&self.what);
        self.inner.changed.notify_all();
    }
}

/// Guard that releases a fetch slot on drop.
pub(super) struct FetchSlot<'a> {
    inner: &'a Inner,
}

impl Drop for FetchSlot<'_> {
    fn drop(&mut self) {
        self.inner.state.lock().fetching -= 1;
        self.inner.changed.notify_all();
    }
}

/// Guard that pins digests until dropped.
pub(super) struct Pins {
    inner: Arc<Inner>,
    digests: Vec<Digest>,
}

impl Pins {
    pub(super) fn add(&mut self, digests: impl IntoIterator<Item = Digest>) {
        let mut state = self.inner.state.lock();
        for digest in digests {
            *state.pins.entry(digest).or_default() += 1;
            self.digests.push(digest);
        }
    }
}

impl Drop for Pins {
    fn drop(&mut self) {
        let mut state = self.inner.state.lock();
        for digest in &self.digests {
            decrement(&mut state.pins, digest);
        }
    }
}

fn decrement(counts: &mut BTreeMap<Digest, u32>, digest: &Digest) {
    if let Some(count) = counts.get_mut(digest) {
        *count -= 1;
        if *count == 0 {
            counts.remove(digest);
        }
    }
}

pub(super) fn not_found(name: &str) -> ImageError {
    ImageError::NotFound { name: name.to_owned() }
}

/// Creates a directory of the store, also in place of another kind of file.
fn create_directory(path: &Path) -> Result<()> {
    if path.metadata().is_ok_and(|meta| !meta.is_dir()) {
        warn!("{} is damaged (it is not a directory): creating it again", path.display());
        quarantine(path);
    }
    let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|e| ImageError::io("create the directory", path, e))
}
