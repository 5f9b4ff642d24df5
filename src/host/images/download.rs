//! Downloads one layer's blob into its partial file. Every request resumes at the file's end. A peer
//! usually has no blob, and sends the layer itself (`copy`).
//!
//! A digest mismatch discards the file. If one source sent all of it, that source has failed.
//! Otherwise the culprit is unknown, and the download no longer mixes the bytes of different sources.

use std::io::{self, Read};
use std::time::Instant;

use log::debug;
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use ureq::Body;
use ureq::http::{Response, StatusCode};

use super::blobs::{COPY_BYTES, verify};
use super::copy::LayerCopy;
use super::error::{ImageError, Result};
use super::fetch_layers::{Progress, Pull};
use super::layers::StagedLayer;
use super::manifest::Descriptor;
use super::partial::PartialBlob;
use super::registry::Session;
use super::sources::{Attempt, Peer, Transfer};
use super::store::FetchSlot;
use super::tail::{Tail, Written};
use super::throughput::{Throughput, ThroughputMeter};

/// Maximum requests to the registry per blob, regardless of progress.
const REGISTRY_ATTEMPTS_MAX: u32 = 100;

/// Bytes that an attempt must receive to count as progress.
pub(super) const PROGRESS_BYTES: u64 = 256 * 1024;

/// Where the bytes of the partial file came from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    Peer(usize),
    Registry,
    /// Several sources, or an earlier pull.
    Mixed,
}

/// Why reading a response ended.
enum End {
    /// The blob is complete and verified.
    Verified,
    /// This source sent the whole blob, and it failed verification.
    Invalid(ImageError),
    /// The file was discarded, but the source is not to blame. Request the blob again.
    Restart,
    /// The connection broke.
    Broken(io::Error),
    /// The source is slow, and another one is available.
    Slow,
    /// The source sent only this many bytes in a measurement window.
    Stalled(u64),
}

/// The download of one blob. The caller holds its claim.
pub(super) struct Download<'a, 's> {
    pull: &'a Pull<'a, 's>,
    blob: &'a Descriptor,
    diff_id: Digest,
    partial: &'a mut PartialBlob,
    copied: Option<StagedLayer>,
    tail: &'a Tail,
    /// Released when the download is slow.
    slot: &'a mut Option<FetchSlot<'s>>,
    progress: Progress,
    origin: Origin,
    may_mix_sources: bool,
    /// The file's greatest length after an attempt. Reset when the file is discarded, unless the
    /// same source is repeating what it sent before.
    bytes_max: u64,
}

impl<'a, 's> Download<'a, 's> {
    pub(super) fn new(
        pull: &'a Pull<'a, 's>,
        (blob, diff_id): (&'a Descriptor, Digest),
        partial: &'a mut PartialBlob,
        tail: &'a Tail,
        slot: &'a mut Option<FetchSlot<'s>>,
    ) -> Self {
        let progress = Progress::new(blob, "Downloading");
        let (origin, bytes_max) = (Origin::Mixed, partial.bytes());
        Self {
            pull,
            blob,
            diff_id,
            partial,
            copied: None,
            tail,
            slot,
            progress,
            origin,
            may_mix_sources: true,
            bytes_max,
        }
    }

    /// Returns the layer if a peer has sent that. Otherwise the partial file is the verified blob.
    pub(super) fn run(mut self) -> Result<Option<StagedLayer>> {
        let result = self.complete();
        let has_blob = result.is_ok() && self.copied.is_none();
        self.tail.set(if has_blob { Written::Verified } else { Written::Discarded });
        result.map(|()| self.copied)
    }

    fn complete(&mut self) -> Result<()> {
        let (pull, blob) = (self.pull, self.blob);
        let is_full = self.partial.bytes() >= blob.size;
        if is_full && self.partial.digest() == blob.digest {
            self.progress.report(pull, blob.size);
        } else {
            if is_full {
                self.discard()?;
                self.bytes_max = 0;
            }
            self.tail.set(Written::Partial(self.partial.bytes()));
            pull.sources.fetch(blob.digest, self)?;
        }
        pull.send_status(blob, "Verifying Checksum");
        pull.send_status(blob, "Download complete");
        Ok(())
    }

    fn discard(&mut self) -> Result<()> {
        if self.partial.bytes() > 0 {
            self.tail.set(Written::Discarded);
        }
        self.partial.clear()
    }

    /// The offset to request from `source`.
    fn offset(&self, source: Origin) -> u64 {
        if self.may_mix_sources || self.origin == source { self.partial.bytes() } else { 0 }
    }

    /// Whether the last attempt got further than all earlier ones.
    fn take_progress(&mut self) -> bool {
        let made_progress = self.partial.bytes() >= self.bytes_max + PROGRESS_BYTES;
        self.bytes_max = self.bytes_max.max(self.partial.bytes());
        made_progress
    }

    /// Writes a response that starts at `offset`, which is the file's length or zero.
    fn receive(
        &mut self,
        body: &mut dyn Read,
        source: Origin,
        mut offset: u64,
        has_alternative: bool,
    ) -> Result<End> {
        let limits = &self.pull.inner.registry.throughput;
        let mut meter = ThroughputMeter::new(Instant::now(), offset);
        let mut buffer = vec![0; COPY_BYTES];
        while offset < self.blob.size {
            let count = match body.read(&mut buffer) {
                Ok(0) => {
                    return Ok(End::Broken(io::Error::other(
                        "the connection was closed too early",
                    )));
                }
                Ok(count) => count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Ok(End::Broken(e)),
            };
            if offset == 0 {
                self.discard()?;
                if self.origin != source {
                    self.bytes_max = 0;
                }
            }
            self.origin = if offset == 0 || self.origin == source { source } else { Origin::Mixed };
            self.partial.append(&buffer[..count])?;
            offset += count as u64;
            self.tail.set(Written::Partial(offset));
            self.progress.report(self.pull, offset.min(self.blob.size));
            if offset >= self.blob.size {
                break;
            }
            self.pull.sources.check_aborted(self.blob.digest)?;
            match meter.check(limits, Instant::now(), offset) {
                Throughput::Normal => {}
                Throughput::Slow if has_alternative => return Ok(End::Slow),
                Throughput::Slow => *self.slot = None,
                Throughput::Stalled(received) => return Ok(End::Stalled(received)),
            }
        }
        self.verify(source)
    }

    fn verify(&mut self, source: Origin) -> Result<End> {
        let Descriptor { digest, size, .. } = *self.blob;
        let what = format!("layer {digest}");
        let Err(error) = verify(&what, digest, size, self.partial.digest(), self.partial.bytes())
        else {
            return Ok(End::Verified);
        };
        let is_attributable = self.origin == source || self.partial.bytes() == 0;
        self.discard()?;
        self.bytes_max = 0;
        if is_attributable {
            return Ok(End::Invalid(error));
        }
        debug!("{error}: downloading it again from a single source");
        self.may_mix_sources = false;
        Ok(End::Restart)
    }

    /// Requests the blob from the session's current mirror or registry until it is complete.
    fn retry_registry(&mut self, session: &Session<'_>, attempts_max: u32) -> Result<()> {
        // Any bytes so far came from a peer, or from a mirror that has failed.
        self.origin = Origin::Mixed;
        self.progress = Progress::new(self.blob, "Downloading");
        let (mut without_progress, mut attempts) = (0, 0);
        while let Err(error) = self.request_registry(session)? {
            attempts += 1;
            without_progress = if self.take_progress() { 0 } else { without_progress + 1 };
            if without_progress >= attempts_max || attempts >= REGISTRY_ATTEMPTS_MAX {
                return Err(error);
            }
            debug!("download of {} stopped at {}: {error}", self.blob.digest, self.partial.bytes());
            self.pull.sources.backoff(self.blob.digest, without_progress)?;
        }
        Ok(())
    }

    /// Makes one request to the registry. The inner error may be retried.
    fn request_registry(&mut self, session: &Session<'_>) -> Result<Result<()>> {
        loop {
            let requested = self.offset(Origin::Registry);
            let response = match session.blob(&self.blob.digest, requested) {
                Err(ImageError::Status { status: 416, .. }) if requested > 0 => {
                    self.discard()?;
                    continue;
                }
                // The registry may be restarting; the partial download is worth waiting for.
                Err(e @ ImageError::Transport { .. }) if requested > 0 => return Ok(Err(e)),
                result => result?,
            };
            let offset = if resumes_at(&response, requested) { requested } else { 0 };
            if offset != requested && response.status() == StatusCode::PARTIAL_CONTENT {
                self.discard()?;
                continue;
            }
            let mut body = response.into_body().into_reader();
            let reason = match self.receive(&mut body, Origin::Registry, offset, false)? {
                End::Verified => return Ok(Ok(())),
                End::Invalid(error) => return Err(error),
                End::Restart | End::Slow => continue,
                End::Broken(error) => error.to_string(),
                End::Stalled(received) => session.stall_message(received),
            };
            return Ok(Err(ImageError::Download { what: self.blob.digest, reason }));
        }
    }
}

impl Download<'_, '_> {
    fn copy_layer(&mut self, peer: &dyn Peer, has_alternative: bool) -> Result<Attempt> {
        let Self { pull, blob, diff_id, .. } = *self;
        let copied = LayerCopy { pull, blob, diff_id, peer, has_alternative }.run(self.slot)?;
        Ok(copied.map(|staged| self.copied = Some(staged)).err().unwrap_or(Attempt::Complete))
    }

    fn request_blob(
        &mut self,
        index: usize,
        peer: &dyn Peer,
        has_alternative: bool,
    ) -> Result<Attempt> {
        loop {
            let offset = self.offset(Origin::Peer(index));
            // Anything that the peer sends beyond the blob's size is ignored.
            let mut body = match peer.open(&self.blob.digest, offset) {
                Ok(body) => body.take(self.blob.size.saturating_sub(offset)),
                Err(e) => return Ok(Attempt::from_error(&e, false)),
            };
            self.progress = Progress::new(self.blob, &format!("Downloading from {}", peer.name()));
            let end = self.receive(&mut body, Origin::Peer(index), offset, has_alternative)?;
            let made_progress = self.take_progress();
            return Ok(match end {
                End::Verified => Attempt::Complete,
                End::Invalid(_) => Attempt::wrong_data(),
                End::Restart => continue,
                End::Broken(error) => Attempt::from_error(&error, made_progress),
                End::Slow => Attempt::slow(),
                End::Stalled(received) => {
                    Attempt::stalled(received, self.pull.inner.registry.throughput.window)
                }
            });
        }
    }
}

impl Transfer for Download<'_, '_> {
    /// A peer may have only the blob, or only the layer. A store that keeps blobs prefers the blob.
    fn try_peer(
        &mut self,
        index: usize,
        peer: &dyn Peer,
        has_alternative: bool,
    ) -> Result<Attempt> {
        let prefers_blob = self.pull.inner.keeps_blobs();
        let mut request = |wants_blob| match wants_blob {
            true => self.request_blob(index, peer, has_alternative),
            false => self.copy_layer(peer, has_alternative),
        };
        let first = request(prefers_blob)?;
        if !matches!(first, Attempt::NotFound(_)) {
            return Ok(first);
        }
        let second = request(!prefers_blob)?;
        Ok(if matches!(second, Attempt::NotFound(_)) { first } else { second })
    }

    fn try_registry(&mut self, session: &Session<'_>, attempts_max: u32) -> Result<()> {
        let (sources, digest) = (self.pull.sources, self.blob.digest);
        session.with_fallback(|| match self.retry_registry(session, attempts_max) {
            // Neither a local error nor an aborted pull is the fault of a mirror.
            Err(e) if e.kind() == ErrorKind::Internal || sources.check_aborted(digest).is_err() => {
                Ok(Err(e))
            }
            result => result.map(Ok),
        })?
    }
}

fn resumes_at(response: &Response<Body>, start: u64) -> bool {
    let range = response.headers().get("content-range").and_then(|v| v.to_str().ok());
    response.status() == StatusCode::PARTIAL_CONTENT
        && range.is_some_and(|range| range.starts_with(&format!("bytes {start}-")))
}
