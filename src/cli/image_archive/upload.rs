//! Loads an image archive into a node, and sends only what the node lacks.
//!
//! The client asks which layers the node has, and then for the stored layer that is most like each
//! new one. It sends a patch archive. If the node cannot apply that, the client sends all layers whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, PipeReader, Read, Seek};
use std::sync::atomic::{AtomicU64, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use skep_base::units::human_size_3;
use skep_layer::{Base, Compression, Effort, Region, Sample, Totals, archive};
use skep_model::engine::image::{LAYER_SAMPLES_MAX, LayerQuery, LayerReport, SampleFile};
use skep_model::image::digest::Digest;

use super::members::{Member, Members, ScannedLayer, spool};
use super::plan::{Plan, Treatment};
use crate::client::{Client, Payload, Response};
use crate::error::{CliError, error_line};
use crate::json;
use crate::output::progress_bar::ProgressBar;

/// The status of a load whose base is missing or damaged.
const CONFLICT: u16 = 409;

pub(crate) struct Upload<'a> {
    pub client: &'a Client,
    /// For messages.
    pub source_name: &'a str,
    /// Shows neither progress nor what was saved.
    pub is_quiet: bool,
    /// The response has a line for each layer.
    pub lists_layers: bool,
}

/// Shows how much of the input is done, and counts what is sent.
struct Sending<'a> {
    pipe: PipeReader,
    bar: ProgressBar,
    progress: (&'a AtomicU64, u64),
    sent: u64,
}

impl Read for Sending<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.pipe.read(buffer)?;
        self.sent += count as u64;
        self.bar.set(self.progress.0.load(Ordering::Relaxed), Some(self.progress.1));
        Ok(count)
    }
}

impl Upload<'_> {
    /// The archive has any format that the daemon reads. Returns the response of `POST /images/load`.
    pub(crate) fn archive(&self, mut file: File) -> Result<Response, CliError> {
        // A shell may have read a part of the standard input.
        if !file.metadata().is_ok_and(|it| it.is_file()) || !matches!(file.stream_position(), Ok(0))
        {
            return self.stream(&mut file, None);
        }
        let file = Region::whole(file).map_err(|error| self.unreadable(error))?;
        match Members::of_tar(&file) {
            Ok(members) if !members.files.is_empty() => self.tar(&members, file),
            _ => self.stream(&mut file.clone(), Some(file.size())),
        }
    }

    /// The daemon's own machine gains nothing from a temporary file, and its card would wear.
    fn stream(&self, stream: &mut dyn Read, bytes: Option<u64>) -> Result<Response, CliError> {
        let mut start = Vec::new();
        let read = stream.take(Compression::START_BYTES).read_to_end(&mut start);
        read.map_err(|error| self.unreadable(error))?;
        let stream = &mut start.as_slice().chain(stream);
        if !self.client.is_remote() || start.starts_with(&archive::MAGIC) {
            return self.unchanged(stream, bytes);
        }
        let mut stream = ProgressBar::new("Reading", bytes).quiet(self.is_quiet).reader(stream);
        let file = spool(&mut stream, self.source_name)?;
        drop(stream);
        match Members::of_tar(&file) {
            Ok(members) if !members.files.is_empty() => self.tar(&members, file),
            // The daemon says what is wrong with it.
            _ => self.unchanged(&mut file.clone(), Some(file.size())),
        }
    }

    fn tar(&self, members: &Members, mut file: Region) -> Result<Response, CliError> {
        let bytes = Some(file.size());
        self.patched(members)?.map_or_else(|| self.unchanged(&mut file, bytes), Ok)
    }

    pub(crate) fn unchanged(
        &self,
        archive: &mut dyn Read,
        bytes: Option<u64>,
    ) -> Result<Response, CliError> {
        self.post(&mut ProgressBar::new("Sending", bytes).quiet(self.is_quiet).reader(archive))
    }

    /// Returns `None` if the node takes no patches yet.
    pub(crate) fn patched(&self, members: &Members) -> Result<Option<Response>, CliError> {
        let Some(mut plan) = self.negotiate(members)? else { return Ok(None) };
        match self.send(&plan) {
            Err(CliError::Daemon { status: CONFLICT, .. }) if plan.has_bases() => {
                let notice = "The node cannot use its stored layers, so all layers are sent whole";
                error_line(notice)?;
                plan.treatments.fill_with(|| Treatment::Whole(Totals::default()));
                self.send(&plan).map(Some)
            }
            result => result.map(Some),
        }
    }

    fn negotiate<'m>(&self, members: &'m Members) -> Result<Option<Plan<'m>>, CliError> {
        let digests = members.files.iter().map(Member::digest).collect::<io::Result<Vec<_>>>();
        let digests = digests.map_err(|error| self.unreadable(error))?;
        let texts = digests.iter().map(Digest::to_string).collect();
        let mut report = match self.query(&LayerQuery { digests: texts, ..<_>::default() }) {
            // Release 0.10.0 does not know the route.
            Err(error) if error.is_not_found() => return Ok(None),
            Ok(report) if !report.accepts_patches => return Ok(None),
            report => report?,
        };
        let known = |report: &LayerReport, digest: Digest| {
            report.known.get(&digest.to_string())?.parse::<Digest>().ok()
        };
        let files = || members.files.iter().zip(digests.iter().copied());
        let unknown = files().filter(|(_, digest)| known(&report, *digest).is_none());
        let scanned = unknown.filter_map(|(file, digest)| Some((digest, file.scan(digest)?)));
        let mut scanned = BTreeMap::from_iter(scanned);
        for layers in Vec::from_iter(scanned.values()).chunks(LAYER_SAMPLES_MAX) {
            let documents = files().filter(|(file, _)| file.compression.is_none());
            let next = self.query(&query_for(layers, documents.map(|(_, digest)| digest)))?;
            report.known.extend(next.known);
            report.bases.extend(next.bases);
        }
        let mut treat = |(file, digest): (&Member, Digest)| {
            let Some(scanned) = scanned.remove(&digest) else {
                let layer = known(&report, digest).and_then(|it| file.describe(digest, it));
                return layer.map_or(Treatment::Whole(Totals::default()), Treatment::Known);
            };
            if known(&report, scanned.layer.diff_id).is_some() {
                return Treatment::Known(scanned.layer);
            }
            match base_of(&report, &scanned) {
                Some((base_id, base)) => {
                    Treatment::Patch { scanned: Box::new(scanned), base_id, base }
                }
                None => Treatment::Whole(scanned.listing.totals),
            }
        };
        let treatments = files().map(&mut treat).collect();
        Ok(Some(Plan { members, treatments, base_images: Vec::new() }))
    }

    /// Has no timeout, because the node may verify its layers first.
    fn query(&self, query: &LayerQuery) -> Result<LayerReport, CliError> {
        let body = Payload::Json(serde_json::to_vec(query).map_err(CliError::BadJson)?);
        json::decode(&self.client.stream("POST", "/skep/layers", body)?.text()?)
    }

    fn send(&self, plan: &Plan<'_>) -> Result<Response, CliError> {
        let effort = match (self.client.is_remote(), plan.has_bases()) {
            (false, _) => Effort::Local,
            (true, false) => Effort::Bulk,
            (true, true) => Effort::Interactive,
        };
        let (pipe, mut input) = io::pipe().map_err(|error| self.unreadable(error))?;
        let (bar, done) =
            (ProgressBar::new("Sending", None).quiet(self.is_quiet), AtomicU64::new(0));
        let mut body = Sending { pipe, bar, progress: (&done, plan.input_bytes()), sent: 0 };
        let (response, written, sent) = std::thread::scope(|scope| {
            let done = &done;
            let poster = scope.spawn(move || (self.post(&mut body), body.sent));
            let written = plan.write(&mut input, effort, done);
            drop(input);
            let (response, sent) = poster.join().unwrap_or_else(|it| std::panic::resume_unwind(it));
            (response, written, sent)
        });
        // A broken pipe means that the daemon has refused the archive.
        if let Some(error) = written.err().filter(|it| it.kind() != io::ErrorKind::BrokenPipe) {
            return Err(self.unreadable(error));
        }
        if response.is_ok() && plan.has_bases() && !self.is_quiet {
            let [sent, whole] = [sent, plan.members.bytes()].map(human_size_3);
            error_line(&format!("Sent {sent} instead of {whole}"))?;
        }
        response
    }

    fn post(&self, reader: &mut dyn Read) -> Result<Response, CliError> {
        let path = format!("/images/load?quiet={}", u8::from(!self.lists_layers));
        self.client.stream("POST", &path, Payload::Tar { reader, source_name: self.source_name })
    }

    fn unreadable(&self, source: io::Error) -> CliError {
        CliError::Source { source_name: self.source_name.to_owned(), source }
    }
}

/// `documents` lets the node detect that the user loads a stored image again to repair it.
fn query_for(layers: &[&ScannedLayer], documents: impl Iterator<Item = Digest>) -> LayerQuery {
    let sample = |scanned: &&ScannedLayer| {
        let files = Sample::of(&scanned.listing.files).0.into_iter();
        let files = files
            .map(|(path, size)| SampleFile { path: String::from_utf8_lossy_owned(path), size });
        (scanned.layer.diff_id.to_string(), files.collect())
    };
    let digests = layers.iter().map(|it| it.layer.diff_id).chain(documents);
    let samples = layers.iter().map(sample).collect();
    LayerQuery { digests: digests.map(|it| it.to_string()).collect(), samples }
}

/// `None` if the base has no file in common with the layer.
fn base_of(report: &LayerReport, scanned: &ScannedLayer) -> Option<(Digest, Base<'static>)> {
    let base = report.bases.get(&scanned.layer.diff_id.to_string())?;
    let bytes = STANDARD.decode(&base.file_keys).ok()?;
    let keys = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
    let keys = BTreeSet::from_iter(keys);
    let is_useful = scanned.listing.files.iter().any(|file| keys.contains(&Base::key(file)));
    is_useful.then_some((base.diff_id.parse().ok()?, Base::from_keys(keys)))
}
