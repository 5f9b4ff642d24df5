//! Fetches the missing layers of a pull, a few at a time.
//!
//! Each layer uses three threads: one downloads, one decompresses and one writes the files. All are
//! joined before the pull returns. They never block on the event consumer, because other pulls may
//! be waiting for them.
//!
//! A layer is unpacked into `tmp` while it is downloaded, and published only after both its blob and
//! its diff id are verified. If that fails for any reason, it is unpacked again from the verified
//! blob.

use std::fs::File;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use async_channel::Sender;
use log::{debug, warn};
use skep_base::error_chain;
use skep_base::sync::Mutex;
use skep_model::image::digest::Digest;
use skep_model::image::report::PullEvent;

use super::download::Download;
use super::error::{ImageError, Result};
use super::limits::Limits;
use super::manifest::Descriptor;
use super::partial::PartialBlob;
use super::sources::Sources;
use super::store::{Claim, FetchSlot, Inner};
use super::tail::{Tail, TailReader, Written};

/// Progress events are dropped while this many events are queued for the caller.
const EVENTS_MAX: usize = 64;

/// Minimum interval between progress events for one layer.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// An unverified blob may unpack to this multiple of its size, so that wrong data cannot fill the
/// disk. A layer that compresses better is unpacked after its download.
const UNVERIFIED_EXPANSION_MAX: u64 = 10;

/// One thread's view of a pull.
#[derive(Clone)]
pub(super) struct Pull<'a, 's> {
    pub(super) inner: &'s Inner,
    pub(super) sources: &'a Sources<'s>,
    events: Sender<PullEvent>,
}

/// Fetches the layers, given as blob and diff id, that are not stored. The first error aborts the
/// rest. The blobs of layers that are already unpacked come last, and only if they fit.
pub(super) fn fetch_layers<'s>(
    inner: &'s Inner,
    sources: &Sources<'s>,
    layers: &[(&Descriptor, Digest)],
    progress: &mut dyn FnMut(PullEvent),
) -> Result<()> {
    let (mut required, mut optional) = (Vec::new(), Vec::new());
    for (index, layer @ (blob, diff_id)) in layers.iter().enumerate() {
        if layers[..index].contains(layer) {
            continue;
        }
        let is_unpacked = inner.layer(diff_id)?.is_some();
        let id = Some(blob.digest.short());
        if is_unpacked && inner.has_blob(&blob.digest) {
            progress(PullEvent::new(id, "Already exists"));
        } else {
            let event = PullEvent::new(id, "Pulling fs layer");
            progress(PullEvent { progress: Some((0, blob.size)), ..event });
            let tasks = if is_unpacked { &mut optional } else { &mut required };
            tasks.push(*layer);
        }
    }
    inner.make_room_for(&required)?;
    fetch_in_parallel(inner, sources, &required, progress)?;
    let mut spare = inner.spare_bytes()?;
    optional.retain(|(blob, _)| {
        let fits = blob.size <= spare;
        if fits {
            spare -= blob.size;
        } else {
            let id = blob.digest.short();
            warn!("this node cannot serve layer {id} to other nodes: disk space is low");
            progress(PullEvent::new(Some(id), "Already exists"));
        }
        fits
    });
    fetch_in_parallel(inner, sources, &optional, progress)
}

fn fetch_in_parallel<'s>(
    inner: &'s Inner,
    sources: &Sources<'s>,
    tasks: &[(&Descriptor, Digest)],
    progress: &mut dyn FnMut(PullEvent),
) -> Result<()> {
    // Unbounded is safe: progress events are capped, and each request sends only a few others.
    let (events, receiver) = async_channel::unbounded();
    let pull = Pull { inner, sources, events };
    let next = AtomicUsize::new(0);
    let first_error = Mutex::new(None);
    let fail = |error: ImageError| {
        first_error.lock().get_or_insert(error);
        sources.abort();
    };
    let work = |pull: &Pull<'_, '_>| {
        while let Some((blob, diff_id)) = tasks.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(e) = pull.layer(blob, *diff_id) {
                return fail(e);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..tasks.len().min(inner.registry.parallel_max.max(1)) {
            let worker_pull = pull.clone();
            let work = &work;
            let thread = thread::Builder::new().name("pull".to_owned());
            if let Err(e) = thread.spawn_scoped(scope, move || work(&worker_pull)) {
                fail(ImageError::io("start a thread for", &inner.root, e));
                break;
            }
        }
        // The loop ends when the last thread has dropped its sender.
        drop(pull);
        while let Ok(event) = receiver.recv_blocking() {
            progress(event);
        }
    });
    first_error.into_inner().map_or(Ok(()), Err)
}

impl<'s> Pull<'_, 's> {
    fn layer(&self, blob: &Descriptor, diff_id: Digest) -> Result<()> {
        let inner = self.inner;
        self.sources.check_aborted(blob.digest)?;
        let _claimed = inner.claim(Claim::Layer(diff_id));
        let is_unpacked = inner.layer(&diff_id)?.is_some();
        if is_unpacked && inner.has_blob(&blob.digest) {
            self.send_status(blob, "Already exists");
            return Ok(());
        }
        // Take the claims before the slot, so that a thread waiting for a claim never holds a slot.
        let _blob_claimed = inner.claim(Claim::Blob(blob.digest));
        let mut slot = Some(inner.fetch_slot());
        self.sources.check_aborted(blob.digest)?;
        if is_unpacked {
            self.download_for_peers(blob, &mut slot);
        } else {
            // A corrupt copy counts as missing.
            let is_stored = inner.verify_blob(&blob.digest).is_ok();
            if is_stored || !self.download_and_unpack(blob, diff_id, &mut slot)? {
                let path = inner.blob_path(&blob.digest);
                let file = File::open(&path).map_err(|e| ImageError::io("open", &path, e))?;
                self.unpack(blob, diff_id, file, &Tail::new(Written::Verified), inner.limits())?;
            }
        }
        self.send_status(blob, "Pull complete");
        Ok(())
    }

    /// Downloads the blob of a layer that this node has unpacked from a differently compressed
    /// blob. Only other nodes need it, so a failure does not fail the pull.
    fn download_for_peers(&self, blob: &Descriptor, slot: &mut Option<FetchSlot<'s>>) {
        let tail = Tail::new(Written::Discarded);
        let partial = PartialBlob::open(self.inner, &blob.digest);
        if let Err(e) = partial.and_then(|it| Download::new(self, blob, it, &tail, slot).run()) {
            let cause = error_chain::format(&e);
            warn!("this node cannot serve layer {} to other nodes: {cause}", blob.digest.short());
        }
    }

    /// Downloads the blob, and returns whether unpacking it at the same time succeeded.
    fn download_and_unpack(
        &self,
        blob: &Descriptor,
        diff_id: Digest,
        slot: &mut Option<FetchSlot<'s>>,
    ) -> Result<bool> {
        let partial = PartialBlob::open(self.inner, &blob.digest)?;
        let file = partial.reader()?;
        let tail = Tail::new(Written::Partial(0));
        let mut limits = self.inner.limits().clone();
        limits.layer_bytes_max =
            limits.layer_bytes_max.min(blob.size.saturating_mul(UNVERIFIED_EXPANSION_MAX));
        let mut is_unpacked = false;
        let unpack = || match self.unpack(blob, diff_id, file, &tail, &limits) {
            Ok(()) => is_unpacked = true,
            Err(e) => debug!("cannot unpack {} during its download: {e}", blob.digest),
        };
        thread::scope(|scope| {
            let thread = thread::Builder::new().name("decompress".to_owned());
            let spawned = thread.spawn_scoped(scope, unpack);
            spawned.map_err(|e| ImageError::io("start a thread for", &self.inner.root, e))?;
            Download::new(self, blob, partial, &tail, slot).run()
        })?;
        Ok(is_unpacked)
    }

    fn unpack(
        &self,
        blob: &Descriptor,
        diff_id: Digest,
        file: File,
        tail: &Tail,
        limits: &Limits,
    ) -> Result<()> {
        let mut progress = Progress::new(blob, "Extracting");
        let mut report = |done| progress.report(self, done);
        let mut source = TailReader::new(file, tail, &mut report);
        self.inner.unpack_layer_within(diff_id, &mut source, limits).map(drop)
    }

    pub(super) fn send_status(&self, blob: &Descriptor, status: &str) {
        self.send_event(PullEvent::new(Some(blob.digest.short()), status));
    }

    fn send_event(&self, event: PullEvent) {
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
    status: String,
    total: u64,
    last: Option<Instant>,
}

impl Progress {
    pub(super) fn new(blob: &Descriptor, status: &str) -> Self {
        Self { id: blob.digest.short(), status: status.to_owned(), total: blob.size, last: None }
    }

    pub(super) fn report(&mut self, pull: &Pull<'_, '_>, done: u64) {
        if self.last.is_some_and(|last| last.elapsed() < PROGRESS_INTERVAL) && done < self.total {
            return;
        }
        self.last = Some(Instant::now());
        let progress = Some((done, self.total));
        let (id, status) = (Some(self.id.clone()), self.status.clone());
        pull.send_event(PullEvent { id, status, progress });
    }
}
