//! Pulls an image: manifest, configuration, then each missing layer downloaded, verified and
//! unpacked, a few at a time.
//!
//! A pull spawns at most `parallel_max` threads and joins them before it returns. They never block
//! on the event consumer, because other pulls may be waiting for them.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use async_channel::Sender;
use log::debug;

use super::auth::Credentials;
use super::decode::digest_of;
use super::error::{ErrorKind, ImageError, Result};
use super::manifest::{self, Configuration, Descriptor, Document, Manifest};
use super::platform::Platform;
use super::record::{ImageRecord, LayerRecord, StoredImage};
use super::registry::{FetchedManifest, Session};
use super::store::{Claim, ImageStore, Inner};
use crate::model::image::digest::Digest;
use crate::model::image::reference::Reference;

/// One line of Docker's progress stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PullEvent {
    /// The layer ID, or the tag in the first line. `None` in the final lines.
    pub id: Option<String>,
    /// `Pulling fs layer`, `Downloading`, …
    pub status: String,
    /// Completed and total bytes.
    pub progress: Option<(u64, u64)>,
}

/// Progress events are dropped while this many events are queued for the caller.
const EVENTS_MAX: usize = 64;

/// Minimum interval between progress events for one layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

impl PullEvent {
    pub(super) fn new(id: Option<String>, status: impl Into<String>) -> Self {
        Self { id, status: status.into(), progress: None }
    }
}

/// State shared by the threads of a pull.
#[derive(Clone)]
pub(super) struct Pull<'a> {
    pub(super) inner: &'a Arc<Inner>,
    pub(super) session: &'a Session<'a>,
    events: Sender<PullEvent>,
    failed: &'a AtomicBool,
    cancelled: &'a AtomicBool,
}

/// A layer to download and unpack.
struct LayerTask {
    blob: Descriptor,
    diff_id: Digest,
}

impl ImageStore {
    /// Pulls `reference` from its registry and stores the image under that name.
    ///
    /// # Errors
    /// The registry does not have the image, or verification fails. Partial data is removed, except
    /// that complete layers survive a connection failure so that a retry can resume.
    pub fn pull(
        &self,
        reference: &Reference,
        credentials: Option<&Credentials>,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        self.pull_for(None, reference, credentials, &AtomicBool::new(false), progress)
    }

    /// Pulls for a specific platform, like `pull --platform`. Aborts soon after `cancelled` is set.
    ///
    /// # Errors
    /// As for [`pull`](Self::pull), or the image does not exist for that platform.
    pub fn pull_for(
        &self,
        platform: Option<&Platform>,
        reference: &Reference,
        credentials: Option<&Credentials>,
        cancelled: &AtomicBool,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let reference = reference.clone().with_default_tag();
        if reference.is_hello() {
            return self.pull_hello(platform, &reference, progress);
        }
        let result = self.inner.pull(platform, &reference, credentials, cancelled, progress);
        let is_resumable = |e: &ImageError| e.kind() == ErrorKind::Unavailable;
        if result.as_ref().is_err_and(|e| !is_resumable(e)) {
            self.inner.collect_orphans()?;
        }
        result
    }

    /// Handles a pull of the built-in image, which needs no registry.
    fn pull_hello(
        &self,
        platform: Option<&Platform>,
        reference: &Reference,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let record = self.ensure_hello()?;
        if !record.repo_tags.contains(&reference.to_string()) {
            return Err(ImageError::ManifestUnknown { name: reference.to_string() });
        }
        check_platform(platform, &record.platform, reference)?;
        let status = format!("Status: Image is up to date for {reference}");
        progress(PullEvent::new(None, status));
        Ok(record)
    }
}

impl Inner {
    fn pull(
        self: &Arc<Self>,
        platform: Option<&Platform>,
        reference: &Reference,
        credentials: Option<&Credentials>,
        cancelled: &AtomicBool,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<ImageRecord> {
        let session = Session::open(&self.registry, reference, credentials)?;
        let top = session.manifest(reference)?;
        let display_tag = match (reference.digest(), reference.tag()) {
            (Some(digest), _) => digest.to_string(),
            (None, tag) => tag.unwrap_or_default().to_owned(),
        };
        progress(PullEvent::new(Some(display_tag), format!("Pulling from {}", reference.path())));
        let what = format!("manifest of {reference}");
        let (manifest_bytes, manifest) = self.choose_manifest(&session, &top, &what, platform)?;
        let id = manifest.config.digest;
        let manifest_digest = digest_of(&manifest_bytes);
        let before = self.lock().find(&reference.canonical()).ok();

        let mut pins = self.pin([id, manifest_digest]);
        pins.add(manifest.layers.iter().map(|layer| layer.digest));
        let config_bytes = match self.read_blob(&id) {
            Ok(bytes) => bytes,
            Err(_missing) => session.document(&manifest.config)?,
        };
        let configuration = check_configuration(&config_bytes, &manifest, &what)?;
        if manifest_digest == top.digest {
            // There was no index, so the platform has not been checked yet.
            check_platform(platform, &configuration.platform, reference)?;
        }
        pins.add(configuration.diff_ids.iter().copied());
        self.fetch_layers(&session, &manifest, &configuration, cancelled, progress)?;

        self.store_blob(&id, &config_bytes)?;
        self.store_blob(&manifest_digest, &manifest_bytes)?;
        let image = self.build_record(id, configuration, &manifest, Some(manifest_digest))?;
        let record = self.commit(image, &pulled_names(reference, top.digest))?;
        drop(pins);
        progress(PullEvent::new(None, format!("Digest: {}", top.digest)));
        let status = if before == Some(id) {
            format!("Status: Image is up to date for {reference}")
        } else {
            format!("Status: Downloaded newer image for {reference}")
        };
        progress(PullEvent::new(None, status));
        Ok(record)
    }

    /// Returns the manifest for the platform, resolving an index if necessary.
    pub(super) fn choose_manifest(
        &self,
        session: &Session<'_>,
        top: &FetchedManifest,
        what: &str,
        platform: Option<&Platform>,
    ) -> Result<(Vec<u8>, Manifest)> {
        match manifest::read_document(&top.bytes, what, self.limits())? {
            Document::Image(manifest) => Ok((top.bytes.clone(), manifest)),
            Document::Index(index) => {
                let chosen = manifest::choose(&index, platform.unwrap_or(&self.platform))?;
                let bytes = session.child_manifest(chosen)?;
                match manifest::read_document(&bytes, what, self.limits())? {
                    Document::Image(manifest) => Ok((bytes, manifest)),
                    Document::Index(_) => {
                        Err(ImageError::manifest(what, "an index inside an index"))
                    }
                }
            }
        }
    }

    /// Builds the record of an image whose layers are all stored.
    pub(super) fn build_record(
        &self,
        id: Digest,
        configuration: Configuration,
        manifest: &Manifest,
        manifest_digest: Option<Digest>,
    ) -> Result<StoredImage> {
        let mut layers = Vec::with_capacity(configuration.diff_ids.len());
        for (diff_id, blob) in configuration.diff_ids.iter().zip(&manifest.layers) {
            let layer = self.layer(diff_id)?;
            let missing = || super::store::not_found(&format!("layer {diff_id}"));
            let bytes = layer.ok_or_else(missing)?.bytes;
            let blob = self.has_blob(&blob.digest).then_some(blob.digest);
            layers.push(LayerRecord { diff_id: *diff_id, blob, bytes });
        }
        Ok(StoredImage {
            id,
            created: configuration.created,
            platform: configuration.platform,
            config: configuration.config,
            layers,
            manifest: manifest_digest,
            has_config_blob: true,
        })
    }

    /// Fetches all missing layers. The first error aborts the rest.
    fn fetch_layers(
        self: &Arc<Self>,
        session: &Session<'_>,
        manifest: &Manifest,
        configuration: &Configuration,
        cancelled: &AtomicBool,
        progress: &mut dyn FnMut(PullEvent),
    ) -> Result<()> {
        let mut tasks = Vec::new();
        let mut seen = BTreeSet::new();
        for (blob, diff_id) in manifest.layers.iter().zip(&configuration.diff_ids) {
            if !seen.insert(*diff_id) {
                continue;
            }
            let id = Some(blob.digest.short());
            if self.layer(diff_id)?.is_some() {
                progress(PullEvent::new(id, "Already exists"));
            } else {
                progress(PullEvent::new(id, "Pulling fs layer"));
                tasks.push(LayerTask { blob: blob.clone(), diff_id: *diff_id });
            }
        }
        // Unbounded is safe: progress events are capped, and each layer sends only a few others.
        let (events, receiver) = async_channel::unbounded();
        let failed = AtomicBool::new(false);
        let pull = Pull { inner: self, session, events, failed: &failed, cancelled };
        let next = AtomicUsize::new(0);
        let first_error = Mutex::new(None);
        let fail = |error: ImageError| {
            failed.store(true, Ordering::Relaxed);
            first_error.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(error);
        };
        let work = |pull: &Pull<'_>| {
            while let Some(task) = tasks.get(next.fetch_add(1, Ordering::Relaxed)) {
                if failed.load(Ordering::Relaxed) {
                    return;
                }
                if let Err(e) = pull.layer(task) {
                    fail(e);
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..tasks.len().min(self.registry.parallel_max.max(1)) {
                let worker_pull = pull.clone();
                let work = &work;
                let thread = thread::Builder::new().name("pull".to_owned());
                if let Err(e) = thread.spawn_scoped(scope, move || work(&worker_pull)) {
                    fail(ImageError::io("start a thread for", &self.root, e));
                    break;
                }
            }
            // The loop ends when the last thread has dropped its sender.
            drop(pull);
            while let Ok(event) = receiver.recv_blocking() {
                progress(event);
            }
        });
        first_error.into_inner().unwrap_or_else(PoisonError::into_inner).map_or(Ok(()), Err)
    }
}

impl Session<'_> {
    /// Fetches and verifies a manifest listed in an index.
    fn child_manifest(&self, chosen: &Descriptor) -> Result<Vec<u8>> {
        let fetched = self.fetch_manifest(&chosen.digest.to_string(), Some(chosen.digest))?;
        let what = format!("manifest {}", chosen.digest);
        let size = fetched.bytes.len() as u64;
        super::blobs::verify(&what, chosen.digest, chosen.size, fetched.digest, size)?;
        Ok(fetched.bytes)
    }
}

impl Pull<'_> {
    fn layer(&self, task: &LayerTask) -> Result<()> {
        let id = task.blob.digest.short();
        let inner = self.inner;
        let _claimed = inner.claim(Claim::Layer(task.diff_id));
        if inner.layer(&task.diff_id)?.is_some() {
            self.send_event(PullEvent::new(Some(id), "Already exists"));
            return Ok(());
        }
        // Take the claims before the slot, so that a thread waiting for a claim never holds a slot.
        let _blob_claimed = inner.claim(Claim::Blob(task.blob.digest));
        let mut slot = Some(inner.fetch_slot());
        if self.is_aborted() {
            return Err(self.aborted_error(&task.blob));
        }
        self.download(&task.blob, &mut slot)?;
        self.send_event(PullEvent::new(Some(id.clone()), "Download complete"));
        let path = inner.blob_path(&task.blob.digest);
        let file = File::open(&path).map_err(|e| ImageError::io("open", &path, e))?;
        let source = ProgressReader {
            inner: file,
            pull: self,
            progress: Progress::new(&id, "Extracting", task.blob.size),
            done: 0,
        };
        inner.unpack_layer(task.diff_id, source)?;
        self.send_event(PullEvent::new(Some(id), "Pull complete"));
        Ok(())
    }

    pub(super) fn aborted_error(&self, blob: &Descriptor) -> ImageError {
        let failed = self.failed.load(Ordering::Relaxed);
        let reason = if failed { "another layer failed" } else { "the pull was cancelled" };
        ImageError::Download { what: blob.digest, reason: reason.to_owned() }
    }

    /// Whether the pull has failed or was cancelled.
    pub(super) fn is_aborted(&self) -> bool {
        self.failed.load(Ordering::Relaxed) || self.cancelled.load(Ordering::Relaxed)
    }

    pub(super) fn send_event(&self, event: PullEvent) {
        if event.progress.is_some() && self.events.len() >= EVENTS_MAX {
            return;
        }
        // The receiver lives until every thread is done.
        if self.events.try_send(event).is_err() {
            debug!("the receiver of the pull's progress events is closed");
        }
    }
}

/// Rate-limited progress reporter.
pub(super) struct Progress {
    id: String,
    status: &'static str,
    total: u64,
    last: Option<Instant>,
    /// Bytes downloaded as of the previous attempt.
    pub(super) previous_bytes: u64,
}

impl Progress {
    pub(super) fn new(id: &str, status: &'static str, total: u64) -> Self {
        Self { id: id.to_owned(), status, total, last: None, previous_bytes: 0 }
    }

    pub(super) fn report(&mut self, pull: &Pull<'_>, done: u64) {
        if self.last.is_some_and(|last| last.elapsed() < PROGRESS_INTERVAL) && done < self.total {
            return;
        }
        self.last = Some(Instant::now());
        let progress = Some((done, self.total));
        let (id, status) = (Some(self.id.clone()), self.status.to_owned());
        pull.send_event(PullEvent { id, status, progress });
    }
}

/// A blob reader that reports extraction progress.
struct ProgressReader<'a> {
    inner: File,
    pull: &'a Pull<'a>,
    progress: Progress,
    done: u64,
}

impl Read for ProgressReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.done += count as u64;
        self.progress.report(self.pull, self.done);
        Ok(count)
    }
}

/// Rejects an image that does not match the requested platform.
fn check_platform(
    requested: Option<&Platform>,
    actual: &Platform,
    reference: &Reference,
) -> Result<()> {
    match requested {
        Some(requested) if requested.rank(actual).is_none() => Err(ImageError::PlatformMismatch {
            name: reference.to_string(),
            requested: requested.to_string(),
            actual: actual.to_string(),
        }),
        _ => Ok(()),
    }
}

/// Parses a configuration and checks that its layer count matches the manifest.
pub(super) fn check_configuration(
    bytes: &[u8],
    manifest: &Manifest,
    what: &str,
) -> Result<Configuration> {
    let configuration = manifest::read_configuration(bytes, what)?;
    if configuration.diff_ids.len() != manifest.layers.len() {
        let (declared, actual) = (configuration.diff_ids.len(), manifest.layers.len());
        let reason = format!("its configuration names {declared} layers, but it has {actual}");
        return Err(ImageError::manifest(what, reason));
    }
    Ok(configuration)
}

/// The names a pulled image gets: its tag and the digest it was pulled by.
fn pulled_names(reference: &Reference, digest: Digest) -> Vec<String> {
    let by_digest = reference.clone().without_tag().with_digest(digest).canonical();
    let by_tag = reference.clone().without_digest();
    let mut names = vec![by_digest];
    if by_tag.tag().is_some() && reference.digest().is_none() {
        names.push(by_tag.canonical());
    }
    names
}
