//! Fetches the missing layers of a pull, a few at a time.
//!
//! Each layer uses three threads: one downloads, one decompresses and one writes the files. All are
//! joined before the pull returns. They never block on the event consumer, because other pulls may
//! be waiting for them.
//!
//! A layer is unpacked into `tmp` while it is downloaded, and published only after both its blob and
//! its diff id are verified. If that fails for any reason, it is unpacked again from the verified
//! blob. The blob is on the disk until then, so that a later pull can resume its download.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender};
use log::debug;
use skep_archive::decompress;
use skep_base::sync::Mutex;
use skep_layer::{Listing, Totals};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::report::PullEvent;

use super::download::Download;
use super::error::{ImageError, Result, read_failed};
use super::layers::StagedLayer;
use super::limits::{LimitedReader, Limits};
use super::manifest::Descriptor;
use super::partial::PartialBlob;
use super::room::Room;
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
    /// The diff IDs of the stored layers that are fetched again.
    damaged: &'a BTreeSet<Digest>,
    /// The layers whose sizes have become known.
    sizes: &'a Mutex<BTreeMap<Digest, Totals>>,
    events: Sender<PullEvent>,
}

/// Fetches the layers, given as blob and diff id, that are not stored or are among `damaged`. The
/// first error aborts the rest.
pub(super) fn fetch_layers<'s>(
    inner: &'s Inner,
    sources: &Sources<'s>,
    (layers, damaged): (&[(&Descriptor, Digest)], &BTreeSet<Digest>),
    progress: &mut dyn FnMut(PullEvent),
) -> Result<()> {
    let (mut missing, mut seen) = (Vec::new(), BTreeSet::new());
    for layer @ (blob, diff_id) in layers.iter().filter(|(_, diff_id)| seen.insert(*diff_id)) {
        let id = Some(blob.digest.short());
        if inner.layer(diff_id)?.is_some() && !damaged.contains(diff_id) {
            progress(PullEvent::new(id, "Already exists"));
        } else {
            let event = PullEvent::new(id, "Pulling fs layer");
            progress(PullEvent { progress: Some((0, blob.size)), ..event });
            missing.push(*layer);
        }
    }
    let room = Room::check(inner, &missing, inner.keeps_blobs() || !sources.has_peers())?;
    // Unbounded is safe: progress events are capped, and each request sends only a few others.
    let ((events, receiver), sizes) = (async_channel::unbounded(), Mutex::default());
    let pull = Pull { inner, sources, damaged, sizes: &sizes, events };
    match fetch_in_parallel(pull, &receiver, &missing, progress) {
        Err(error) if error.kind() == ErrorKind::NoSpace => Err(room.refuse(error, &sizes.lock())),
        result => result,
    }
}

fn fetch_in_parallel(
    pull: Pull<'_, '_>,
    receiver: &Receiver<PullEvent>,
    tasks: &[(&Descriptor, Digest)],
    progress: &mut dyn FnMut(PullEvent),
) -> Result<()> {
    let Pull { inner, sources, .. } = pull;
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
        if inner.layer(&diff_id)?.is_some() && !self.damaged.contains(&diff_id) {
            self.send_status(blob, "Already exists");
            return Ok(());
        }
        // Take the claims before the slot, so that a thread waiting for a claim never holds a slot.
        let _blob_claimed = inner.claim(Claim::Blob(blob.digest));
        let mut slot = Some(inner.fetch_slot());
        self.sources.check_aborted(blob.digest)?;
        let install = |staged: StagedLayer| {
            self.record_size(diff_id, staged.totals);
            inner.install_layer(&staged, &mut |notice| self.send_event(notice))
        };
        // A corrupt copy counts as missing.
        if inner.verify_blob(&blob.digest).is_ok() {
            install(inner.stage_blob(&blob.digest, diff_id)?)?;
        } else {
            let mut partial = PartialBlob::open(inner, &blob.digest)?;
            let result = self.fetch((blob, diff_id), &mut partial, &mut slot).and_then(install);
            let is_complete = partial.bytes() == blob.size && partial.digest() == blob.digest;
            match result.as_ref().map_err(ImageError::kind) {
                Ok(()) if is_complete => partial.finish(inner)?,
                Ok(()) | Err(ErrorKind::NoSpace | ErrorKind::Invalid) => partial.clear()?,
                Err(_) => {}
            }
            result?;
        }
        self.send_status(blob, "Pull complete");
        Ok(())
    }

    /// Gets the layer from a peer, or downloads its blob and unpacks that at the same time.
    fn fetch(
        &self,
        layer @ (blob, diff_id): (&Descriptor, Digest),
        partial: &mut PartialBlob,
        slot: &mut Option<FetchSlot<'s>>,
    ) -> Result<StagedLayer> {
        let (file, tail) = (partial.reader()?, Tail::new(Written::Partial(0)));
        let mut limits = self.inner.limits().clone();
        limits.layer_bytes_max =
            limits.layer_bytes_max.min(blob.size.saturating_mul(UNVERIFIED_EXPANSION_MAX));
        let mut unpacked = None;
        let unpack = || unpacked = Some(self.unpack(layer, file, &tail, &limits));
        let copied = thread::scope(|scope| {
            let thread = thread::Builder::new().name("decompress".to_owned());
            let spawned = thread.spawn_scoped(scope, unpack);
            spawned.map_err(|e| ImageError::io("start a thread for", &self.inner.root, e))?;
            Download::new(self, layer, partial, &tail, slot).run()
        });
        let is_full = |error: &ImageError| error.kind() == ErrorKind::NoSpace;
        let lacks_room = match (copied, unpacked) {
            (Ok(Some(staged)), _) | (Ok(None), Some(Ok(staged))) => return Ok(staged),
            (Ok(None), Some(Err(error))) => {
                debug!("cannot unpack {} during its download: {error}", blob.digest);
                is_full(&error)
            }
            // The unpacked files were removed. Finish the download, to measure the space that they need.
            (Err(error), _) if is_full(&error) && partial.bytes() > 0 => {
                let tail = Tail::new(Written::Discarded);
                if let Some(staged) = Download::new(self, layer, partial, &tail, slot).run()? {
                    return Ok(staged);
                }
                true
            }
            (result, _) => result.map(|_| false)?,
        };
        if lacks_room {
            let tar = decompress(partial.reader()?).map_err(read_failed)?;
            let tar = &mut LimitedReader::new(tar, self.inner.limits().layer_bytes_max);
            let totals = Listing::scan(tar)?.totals;
            self.record_size(diff_id, totals);
            self.inner.ensure_room(totals)?;
        }
        self.unpack(layer, partial.reader()?, &Tail::new(Written::Verified), self.inner.limits())
    }

    fn unpack(
        &self,
        (blob, diff_id): (&Descriptor, Digest),
        file: File,
        tail: &Tail,
        limits: &Limits,
    ) -> Result<StagedLayer> {
        let mut progress = Progress::new(blob, "Extracting");
        let mut report = |done| progress.report(self, done);
        let mut source = TailReader::new(file, tail, &mut report);
        self.inner.stage_layer(Some(diff_id), &mut source, None, limits)
    }

    pub(super) fn record_size(&self, diff_id: Digest, totals: Totals) {
        self.sizes.lock().insert(diff_id, totals);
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

    pub(super) fn with_total(self, total: u64) -> Self {
        Self { total, ..self }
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
