//! Selects the source of each blob of a pull: other nodes first, then the registry.
//!
//! Peers are tried in rounds, each peer for as long as it makes progress, with a growing delay
//! after each round. The registry is tried once per blob, after a few rounds without progress, and
//! it is not contacted before that. If it fails too, the remaining rounds follow. Peers are not
//! trusted: every blob is verified by digest.

use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use log::debug;
use skep_base::error_chain;
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;

use super::error::{ImageError, Result};
use super::registry::{RegistryConfig, Session};

/// Retries of the peers before the registry is tried, once a peer has sent data in this pull.
const RETRIES_BEFORE_REGISTRY: u32 = 3;

/// The same number while no peer has sent anything.
const RETRIES_BEFORE_REGISTRY_AT_START: u32 = 1;

/// Maximum rounds per blob, regardless of progress.
const ROUNDS_MAX: u32 = 100;

/// Maximum delay between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// How often a waiting pull checks whether it was cancelled.
const CANCEL_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A peer's error message is truncated to this many characters.
const REASON_CHARS_MAX: usize = 160;

/// Another node that serves the blobs of an image.
pub trait Peer: Sync {
    /// The node's name, for progress lines and errors.
    fn name(&self) -> &str;

    /// Requests a document or layer from `offset` to its end. Reads must time out by themselves,
    /// and must fail if the connection breaks.
    ///
    /// # Errors
    /// After `NotFound`, `PermissionDenied` or `Unsupported`, from here or from a read, the peer is
    /// not asked for this blob again. Any other error is retried.
    fn open(&self, blob: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>>;

    /// Requests a layer as a `skep_layer::stream`, from `offset` of its tar stream on. It may be a
    /// patch against one of `bases`.
    ///
    /// # Errors
    /// As for [`Self::open`].
    fn open_layer(
        &self,
        diff_id: &Digest,
        bases: &[Digest],
        offset: u64,
    ) -> io::Result<Box<dyn Read + Send>>;
}

/// The nodes that hold an image.
#[derive(Clone, Copy)]
pub struct PeerCopies<'a> {
    /// Digest of the image's index, or of its manifest if it has no index.
    pub digest: Digest,
    /// A user loaded the image, so no registry is known to have it.
    pub loaded: bool,
    /// Best first. May be empty.
    pub peers: &'a [&'a dyn Peer],
}

impl_debug!(PeerCopies<'_> { digest, .. });

/// The transfer of one document or layer. An `Err` from `try_peer` is local and ends the pull.
pub(super) trait Transfer {
    /// Makes one request to the peer at `index`. With `has_alternative`, it may abandon a slow peer.
    fn try_peer(&mut self, index: usize, peer: &dyn Peer, has_alternative: bool)
    -> Result<Attempt>;

    /// Completes the transfer from the registry, with at most `attempts_max` failed attempts in a row.
    fn try_registry(&mut self, session: &Session<'_>, attempts_max: u32) -> Result<()>;
}

/// The result of one request to a peer.
pub(super) enum Attempt {
    /// The blob is complete and verified.
    Complete,
    /// The request may be retried.
    Interrupted { reason: String, made_progress: bool },
    /// The peer does not have the blob.
    NotFound(String),
    /// The peer refuses the blob, sent wrong data or is too slow.
    Failed(String),
}

impl Attempt {
    /// Classifies an error of [`Peer::open`] or of its reader.
    pub(super) fn from_error(error: &io::Error, made_progress: bool) -> Self {
        use io::ErrorKind::{NotFound, PermissionDenied, Unsupported};
        let printable = |c: char| if c.is_control() { ' ' } else { c };
        let reason = error.to_string().chars().take(REASON_CHARS_MAX).map(printable).collect();
        match error.kind() {
            NotFound => Self::NotFound(reason),
            PermissionDenied | Unsupported => Self::Failed(reason),
            _ => Self::Interrupted { reason, made_progress },
        }
    }

    /// Another peer may be faster.
    pub(super) fn slow() -> Self {
        Self::Interrupted { reason: "too slow".to_owned(), made_progress: false }
    }

    pub(super) fn stalled(bytes: u64, window: Duration) -> Self {
        Self::Failed(format!("too slow: {bytes} bytes in {window:?}"))
    }

    /// The peer's data does not match the digest.
    pub(super) fn wrong_data() -> Self {
        Self::Failed("sent data that does not match the digest".to_owned())
    }
}

/// The sources of one pull, shared by its threads.
pub(super) struct Sources<'a> {
    config: &'a RegistryConfig,
    peers: &'a [&'a dyn Peer],
    is_loaded: bool,
    /// For each peer, whether its last request failed. Such peers are tried last.
    failing: Vec<AtomicBool>,
    registry: Session<'a>,
    has_peer_delivered: AtomicBool,
    /// Once set, failing peers are tried only after the registry.
    has_registry_delivered: AtomicBool,
    cancelled: &'a AtomicBool,
    has_layer_failed: AtomicBool,
}

/// What one peer has responded to the requests for one blob.
#[derive(Clone, Default)]
struct PeerStatus {
    reason: String,
    is_excluded: bool,
    is_not_found: bool,
}

/// The result of trying each peer once.
enum Round {
    Complete,
    Progress,
    NoProgress,
}

impl<'a> Sources<'a> {
    pub(super) fn new(
        config: &'a RegistryConfig,
        copies: Option<&PeerCopies<'a>>,
        registry: Session<'a>,
        cancelled: &'a AtomicBool,
    ) -> Self {
        let peers = copies.map(|it| it.peers).unwrap_or_default();
        Self {
            config,
            peers,
            is_loaded: copies.is_some_and(|it| it.loaded),
            failing: peers.iter().map(|_| AtomicBool::new(false)).collect(),
            registry,
            has_peer_delivered: AtomicBool::new(false),
            has_registry_delivered: AtomicBool::new(false),
            cancelled,
            has_layer_failed: AtomicBool::new(false),
        }
    }

    /// Runs the transfer of `blob` until a source completes it or all have failed.
    pub(super) fn fetch(&self, blob: Digest, transfer: &mut dyn Transfer) -> Result<()> {
        let mut statuses = vec![PeerStatus::default(); self.peers.len()];
        let (mut registry, mut registry_error) = (Some(&self.registry), None);
        let (mut retries, mut rounds) = (0, 0);
        loop {
            rounds += 1;
            let skip_failing =
                registry.is_some() && self.has_registry_delivered.load(Ordering::Relaxed);
            match self.try_peers(blob, transfer, &mut statuses, skip_failing)? {
                Round::Complete => return Ok(()),
                Round::Progress => retries = 0,
                Round::NoProgress => {}
            }
            let can_retry = retries < self.config.attempts_max
                && rounds < ROUNDS_MAX
                && statuses.iter().any(|status| !status.is_excluded);
            let is_due = !can_retry || skip_failing || retries >= self.retries_before_registry();
            if let Some(registry) = registry.take_if(|_| is_due) {
                let Err(error) = transfer.try_registry(registry, registry.attempts_max()) else {
                    self.has_registry_delivered.store(true, Ordering::Relaxed);
                    return Ok(());
                };
                let is_local = matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::Internal);
                if is_local || self.peers.is_empty() {
                    return Err(error);
                }
                self.check_aborted(blob)?;
                registry_error = Some(error);
                continue;
            }
            if !can_retry {
                let is_not_found = statuses.iter().all(|status| status.is_not_found);
                // The peers have only manifests or other platforms, so only the registry has
                // failed.
                if let Some(error) = registry_error.take_if(|_| is_not_found && !self.is_loaded) {
                    return Err(error);
                }
                let causes = self.describe(&statuses, registry_error.as_ref());
                return Err(ImageError::NoSource { causes, blob: blob.short(), is_not_found });
            }
            self.backoff(blob, retries)?;
            retries += 1;
        }
    }

    pub(super) const fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// How many requests in a row may fail before a layer's copy from the last peer is discarded.
    pub(super) const fn patience(&self) -> u32 {
        if self.is_loaded { self.config.attempts_max + 1 } else { RETRIES_BEFORE_REGISTRY }
    }

    fn retries_before_registry(&self) -> u32 {
        if self.has_peer_delivered.load(Ordering::Relaxed) {
            RETRIES_BEFORE_REGISTRY
        } else {
            RETRIES_BEFORE_REGISTRY_AT_START
        }
    }

    fn try_peers(
        &self,
        blob: Digest,
        transfer: &mut dyn Transfer,
        statuses: &mut [PeerStatus],
        skip_failing: bool,
    ) -> Result<Round> {
        let candidates = (0..self.peers.len()).filter(|index| !statuses[*index].is_excluded);
        let (mut order, failing): (Vec<usize>, Vec<usize>) =
            candidates.partition(|index| !self.failing[*index].load(Ordering::Relaxed));
        let working = order.len();
        if !skip_failing {
            order.extend(failing);
        }
        let mut round = Round::NoProgress;
        for (position, index) in order.into_iter().enumerate() {
            let peer = self.peers[index];
            let attempt = loop {
                self.check_aborted(blob)?;
                let attempt = transfer.try_peer(index, peer, position + 1 < working)?;
                if !matches!(attempt, Attempt::Interrupted { made_progress: true, .. }) {
                    break attempt;
                }
                self.has_peer_delivered.store(true, Ordering::Relaxed);
                round = Round::Progress;
            };
            self.failing[index].store(!matches!(attempt, Attempt::Complete), Ordering::Relaxed);
            statuses[index] = match attempt {
                Attempt::Complete => {
                    self.has_peer_delivered.store(true, Ordering::Relaxed);
                    return Ok(Round::Complete);
                }
                Attempt::NotFound(reason) => {
                    PeerStatus { reason, is_excluded: true, is_not_found: true }
                }
                Attempt::Failed(reason) => {
                    PeerStatus { reason, is_excluded: true, is_not_found: false }
                }
                Attempt::Interrupted { reason, .. } => {
                    PeerStatus { reason, ..PeerStatus::default() }
                }
            };
            debug!("cannot fetch {blob} from node {}: {}", peer.name(), statuses[index].reason);
        }
        Ok(round)
    }

    /// Lists each source's error. Peers with the same error share one entry.
    fn describe(&self, statuses: &[PeerStatus], registry: Option<&ImageError>) -> String {
        let mut groups: Vec<(&str, Vec<&str>)> = Vec::new();
        for (peer, status) in self.peers.iter().zip(statuses) {
            match groups.iter_mut().find(|(reason, _)| *reason == status.reason) {
                Some((_, names)) => names.push(peer.name()),
                None => groups.push((&status.reason, vec![peer.name()])),
            }
        }
        let mut causes = Vec::new();
        for (reason, names) in groups {
            let noun = if names.len() == 1 { "node" } else { "nodes" };
            causes.push(format!("{noun} {}: {reason}", names.join(", ")));
        }
        causes.extend(registry.map(|error| format!("registry: {}", error_chain::format(error))));
        causes.join("; ")
    }

    /// Sleeps before a retry. Fails as soon as the pull is aborted.
    pub(super) fn backoff(&self, blob: Digest, retries: u32) -> Result<()> {
        let delay = self.config.backoff.saturating_mul(1 << retries.min(16)).min(BACKOFF_MAX);
        let started = Instant::now();
        while let Some(remaining) = delay.checked_sub(started.elapsed()) {
            self.check_aborted(blob)?;
            thread::sleep(remaining.min(CANCEL_CHECK_INTERVAL));
        }
        self.check_aborted(blob)
    }

    /// Stops the other transfers after a layer has failed.
    pub(super) fn abort(&self) {
        self.has_layer_failed.store(true, Ordering::Relaxed);
    }

    /// Fails if a layer has failed or the pull was cancelled.
    pub(super) fn check_aborted(&self, blob: Digest) -> Result<()> {
        let reason = if self.has_layer_failed.load(Ordering::Relaxed) {
            "another layer failed"
        } else if self.cancelled.load(Ordering::Relaxed) {
            "the pull was cancelled"
        } else {
            return Ok(());
        };
        Err(ImageError::Download { what: blob, reason: reason.to_owned() })
    }
}
