//! Downloads one blob, with retries that resume from the last offset.

use std::io::{self, Read};
use std::time::Instant;

use log::debug;
use ureq::Body;
use ureq::http::{Response, StatusCode};

use super::blobs::{BlobWriter, COPY_BYTES};
use super::error::{ImageError, Result};
use super::manifest::Descriptor;
use super::pull::{Progress, Pull, PullEvent};
use super::store::FetchSlot;
use super::throughput::{Throughput, ThroughputMeter};

/// Maximum attempts per blob, regardless of progress.
const BLOB_ATTEMPTS_MAX: u32 = 100;

/// Bytes that an attempt must receive to count as progress.
const PROGRESS_BYTES: u64 = 256 * 1024;

impl Pull<'_> {
    /// Downloads the blob unless it is present, resuming after a broken connection. A slow download
    /// releases its slot.
    pub(super) fn download(
        &self,
        blob: &Descriptor,
        slot: &mut Option<FetchSlot<'_>>,
    ) -> Result<()> {
        let inner = self.inner;
        // A corrupt copy counts as missing.
        if inner.verify_blob(&blob.digest).is_ok() {
            return Ok(());
        }
        let mut writer = BlobWriter::new(inner)?;
        let mut progress = Progress::new(&blob.digest.short(), "Downloading", blob.size);
        let (mut without_progress, mut attempts) = (0, 0);
        while let Err(error) = self.download_attempt(blob, &mut writer, &mut progress, slot) {
            let is_transient = matches!(
                error,
                AttemptError::Interrupted(
                    ImageError::Download { .. } | ImageError::Transport { .. }
                )
            );
            let (AttemptError::Interrupted(e) | AttemptError::Fatal(e)) = error else { continue };
            attempts += 1;
            let made_progress = writer.bytes() >= progress.previous_bytes + PROGRESS_BYTES;
            without_progress = if made_progress { 0 } else { without_progress + 1 };
            progress.previous_bytes = writer.bytes();
            let is_last = without_progress >= inner.registry.attempts_max;
            if !is_transient || is_last || attempts >= BLOB_ATTEMPTS_MAX || self.is_aborted() {
                return Err(e);
            }
            debug!("download of {} stopped at {}: {e}", blob.digest, writer.bytes());
            self.session.backoff_sleep(without_progress, None);
        }
        let id = Some(blob.digest.short());
        self.send_event(PullEvent::new(id, "Verifying Checksum"));
        let what = format!("layer {}", blob.digest);
        writer.commit(inner, &what, Some((blob.digest, blob.size))).map(drop)
    }

    fn download_attempt(
        &self,
        blob: &Descriptor,
        writer: &mut BlobWriter,
        progress: &mut Progress,
        slot: &mut Option<FetchSlot<'_>>,
    ) -> std::result::Result<(), AttemptError> {
        let start = writer.bytes();
        if start == blob.size {
            return Ok(());
        }
        let response = match self.session.blob(&blob.digest, start) {
            Err(ImageError::Status { status: 416, .. }) if start > 0 => {
                writer.restart().map_err(AttemptError::Fatal)?;
                return Err(AttemptError::Restart);
            }
            // The registry may be restarting; the partial download is worth waiting for.
            Err(e @ ImageError::Transport { .. }) if start > 0 => {
                return Err(AttemptError::Interrupted(e));
            }
            result => result.map_err(AttemptError::Fatal)?,
        };
        if start > 0 && !resumes_at(&response, start) {
            writer.restart().map_err(AttemptError::Fatal)?;
            if response.status() == StatusCode::PARTIAL_CONTENT {
                return Err(AttemptError::Restart);
            }
        }
        let mut body = response.into_body().into_reader();
        let mut buffer = vec![0; COPY_BYTES];
        let interrupted = |reason: String| {
            AttemptError::Interrupted(ImageError::Download { what: blob.digest, reason })
        };
        let limits = &self.inner.registry.throughput;
        let mut pace = ThroughputMeter::new(Instant::now(), writer.bytes());
        while writer.bytes() < blob.size {
            let count = match body.read(&mut buffer) {
                Ok(0) => return Err(interrupted("the connection was closed too early".to_owned())),
                Ok(count) => count,
                Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
                Err(e) => return Err(interrupted(e.to_string())),
            };
            if writer.bytes() + count as u64 > blob.size {
                return Err(AttemptError::Fatal(ImageError::SizeMismatch {
                    what: format!("layer {}", blob.digest),
                    expected: blob.size,
                    actual: writer.bytes() + count as u64,
                }));
            }
            writer.write(&buffer[..count]).map_err(AttemptError::Fatal)?;
            match pace.check(limits, Instant::now(), writer.bytes()) {
                Throughput::Normal => {}
                Throughput::Slow => *slot = None,
                Throughput::Stalled(received) => {
                    return Err(interrupted(self.session.stall_message(received)));
                }
            }
            progress.report(self, writer.bytes());
            if self.is_aborted() {
                return Err(AttemptError::Fatal(self.aborted_error(blob)));
            }
        }
        Ok(())
    }
}

/// Why a download attempt failed.
enum AttemptError {
    /// The download may be resumed.
    Interrupted(ImageError),
    /// A permanent failure.
    Fatal(ImageError),
    /// The registry cannot resume; start from the beginning.
    Restart,
}

fn resumes_at(response: &Response<Body>, start: u64) -> bool {
    let range = response.headers().get("content-range").and_then(|v| v.to_str().ok());
    response.status() == StatusCode::PARTIAL_CONTENT
        && range.is_some_and(|range| range.starts_with(&format!("bytes {start}-")))
}
