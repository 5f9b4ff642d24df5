//! Receives one layer from another node as a patch, and unpacks it as it arrives. Nothing else is
//! written to the disk. After a broken connection, the copy goes on at its position in the tar stream.

use std::cell::Cell;
use std::io::{self, Read};
use std::time::Instant;

use log::{debug, info};
use skep_base::units::human_size_3;
use skep_layer::stream::{self, Header};
use skep_layer::{PatchError, PatchReader};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;

use super::download::PROGRESS_BYTES;
use super::error::Result;
use super::fetch_layers::{Progress, Pull};
use super::layers::StagedLayer;
use super::limits::Limits;
use super::manifest::Descriptor;
use super::recipes::LayerFiles;
use super::sources::{Attempt, Peer};
use super::store::FetchSlot;
use super::throughput::{Throughput, ThroughputMeter};

/// The copy of one layer from one node.
#[derive(Clone, Copy)]
pub(super) struct LayerCopy<'a, 's> {
    pub(super) pull: &'a Pull<'a, 's>,
    pub(super) blob: &'a Descriptor,
    pub(super) diff_id: Digest,
    pub(super) peer: &'a dyn Peer,
    pub(super) has_alternative: bool,
}

/// The layer's tar stream, across all requests.
struct TarReader<'a, 's> {
    copy: LayerCopy<'a, 's>,
    bases: &'a [Digest],
    received: &'a Cell<u64>,
    slot: &'a mut Option<FetchSlot<'s>>,
    response: Box<dyn Read + 'a>,
    position: u64,
    /// The failed requests since the position was `progress_position`.
    failures: u32,
    progress_position: u64,
    progress: Progress,
    meter: ThroughputMeter,
    /// Set if the stream has failed because of the peer's connection, and not of its content.
    failure: Option<Attempt>,
}

struct Counted<'a>(Box<dyn Read + Send>, &'a Cell<u64>);

impl Read for Counted<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.update(|sum| sum + *count as u64))
    }
}

impl<'a, 's> LayerCopy<'a, 's> {
    /// The outer error is local, and ends the pull.
    pub(super) fn run(
        self,
        slot: &mut Option<FetchSlot<'s>>,
    ) -> Result<Result<StagedLayer, Attempt>> {
        let (inner, received) = (self.pull.inner, Cell::new(0));
        let mut bases = inner.recent_layers();
        bases.retain(|base| *base != self.diff_id);
        loop {
            let (Header { base, totals }, response) = match self.request(&bases, 0, &received) {
                Ok(opened) => opened,
                Err(e) => return Ok(Err(Attempt::from_error(&e, false))),
            };
            self.pull.record_size(self.diff_id, totals);
            // With a base, hard links may save most of the space.
            if base.is_none() {
                inner.ensure_room(totals)?;
            }
            let status = format!("Downloading from {}", self.peer.name());
            let mut tar = TarReader {
                copy: self,
                bases: &bases,
                received: &received,
                slot: &mut *slot,
                response,
                position: 0,
                failures: 0,
                progress_position: 0,
                progress: Progress::new(self.blob, &status).with_total(totals.tar_bytes),
                meter: ThroughputMeter::new(Instant::now(), 0),
                failure: None,
            };
            let layer_bytes_max = inner.limits().layer_bytes_max.min(totals.tar_bytes);
            let limits = Limits { layer_bytes_max, ..inner.limits().clone() };
            let result = inner.stage_layer(Some(self.diff_id), &mut tar, base, &limits);
            let failure = tar.failure.take();
            drop(tar);
            self.pull.sources.check_aborted(self.blob.digest)?;
            match (result, failure) {
                (Ok(staged), _) => {
                    self.report_savings(received.get(), totals.tar_bytes);
                    return Ok(Ok(staged));
                }
                (Err(_), Some(failure)) => return Ok(Err(failure)),
                (Err(e), _) if matches!(e.kind(), ErrorKind::NoSpace | ErrorKind::Internal) => {
                    return Err(e);
                }
                (Err(e), _) if base.is_some() => {
                    info!("requesting layer {} whole, because its patch failed: {e}", self.diff_id);
                    bases.clear();
                }
                (Err(_), _) => return Ok(Err(Attempt::wrong_data())),
            }
        }
    }

    fn request<'r>(
        self,
        bases: &[Digest],
        offset: u64,
        received: &'r Cell<u64>,
    ) -> io::Result<(Header, Box<dyn Read + 'r>)> {
        let response = Counted(self.peer.open_layer(&self.diff_id, bases, offset)?, received);
        let (header, operations) = stream::receive(response)?;
        if header.base.is_some_and(|base| !bases.contains(&base)) {
            let reason = "it has sent a patch against a layer that was not offered";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, reason));
        }
        // A base that has just been removed fails the patch like a damaged one.
        let directory = header.base.map(|base| self.pull.inner.layer_directory(&base));
        let base = directory.and_then(|directory| LayerFiles::open_in(&directory).ok());
        Ok((header, Box::new(PatchReader::new(operations, base))))
    }

    fn report_savings(self, received: u64, tar_bytes: u64) {
        let [received, whole] = [received, tar_bytes].map(human_size_3);
        let (layer, node) = (self.diff_id.short(), self.peer.name());
        info!("received {received} from node {node} for layer {layer}, which has {whole}");
        self.pull.send_status(self.blob, &format!("Received {received} for {whole}"));
    }
}

impl TarReader<'_, '_> {
    /// Requests the rest of the layer. Returns the last failure if that is no longer worth a try.
    fn resume(&mut self, mut error: io::Error) -> Result<(), Attempt> {
        let LayerCopy { pull, blob, has_alternative, .. } = self.copy;
        if self.position >= self.progress_position + PROGRESS_BYTES {
            (self.failures, self.progress_position) = (0, self.position);
        }
        loop {
            debug!("the copy of {} has stopped at {}: {error}", self.copy.diff_id, self.position);
            let failure = Attempt::from_error(&error, false);
            let failures_max = if has_alternative { 1 } else { pull.sources.patience() };
            if !matches!(failure, Attempt::Interrupted { .. })
                || self.failures >= failures_max
                || (self.failures > 0 && pull.sources.backoff(blob.digest, self.failures).is_err())
            {
                return Err(failure);
            }
            self.failures += 1;
            match self.copy.request(self.bases, self.position, self.received) {
                Ok((_, response)) => {
                    self.response = response;
                    self.meter = ThroughputMeter::new(Instant::now(), self.position);
                    return Ok(());
                }
                Err(next) => error = next,
            }
        }
    }

    fn check_throughput(&mut self) -> Result<(), Attempt> {
        let limits = &self.copy.pull.inner.registry.throughput;
        match self.meter.check(limits, Instant::now(), self.position) {
            Throughput::Normal => {}
            Throughput::Slow if self.copy.has_alternative => return Err(Attempt::slow()),
            Throughput::Slow => *self.slot = None,
            Throughput::Stalled(bytes) => return Err(Attempt::stalled(bytes, limits.window)),
        }
        Ok(())
    }
}

impl Read for TarReader<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let LayerCopy { pull, blob, .. } = self.copy;
        loop {
            pull.sources.check_aborted(blob.digest).map_err(io::Error::other)?;
            let result = match self.response.read(buffer) {
                Ok(count) => {
                    self.position += count as u64;
                    self.progress.report(pull, self.position);
                    self.check_throughput().map(|()| Some(count))
                }
                Err(error) if PatchError::within(&error).is_some() => return Err(error),
                Err(error) => self.resume(error).map(|()| None),
            };
            match result {
                Ok(Some(count)) => return Ok(count),
                Ok(None) => {}
                Err(failure) => {
                    self.failure = Some(failure);
                    return Err(io::Error::other("the other node has stopped sending the layer"));
                }
            }
        }
    }
}
