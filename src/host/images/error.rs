//! Image errors, with Docker's messages where they exist.
//!
//! `Display` leaves the source out; whoever prints walks the chain. [`ImageError::kind`] is what
//! callers branch on.

use std::io;
use std::path::{Path, PathBuf};

use skep_archive::ArchiveError;
use skep_base::error_chain;
use skep_base::units::human_size_3;
use skep_layer::Totals;
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::image::digest::Digest;
use skep_model::image::reference::ReferenceError;
use skep_os::disk::state_file::StateFileError;

pub(crate) type Result<T, E = ImageError> = std::result::Result<T, E>;

/// Error from an image operation.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// No local image has this name or id.
    #[error("No such image: {name}")]
    NotFound { name: String },
    /// The id prefix matches several images.
    #[error("image id prefix {prefix} is ambiguous: it matches {matches}")]
    Ambiguous {
        prefix: String,
        /// The images it matches.
        matches: String,
    },
    /// The image is in use, or the operation must be forced.
    #[error("conflict: {0}")]
    Conflict(String),
    /// The name is not a reference.
    #[error(transparent)]
    Reference(#[from] ReferenceError),
    /// The registry does not have the tag or digest.
    #[error("manifest for {name} not found: manifest unknown: manifest unknown")]
    ManifestUnknown { name: String },
    /// The repository does not exist, or access is denied.
    #[error(
        "pull access denied for {repository}, repository does not exist or may require \
         'skep login': denied: requested access to the resource is denied"
    )]
    Denied {
        /// The repository's familiar name.
        repository: String,
    },
    /// The credentials are wrong.
    #[error("cannot log in to {host}: unauthorized: incorrect username or password{detail}")]
    Unauthorized {
        /// The registry.
        host: String,
        /// The token service's message, if any.
        detail: String,
    },
    /// A registry, its token service or the target of a redirect refused the request.
    #[error("pull access denied for {repository}: {host} answered {status}{detail}")]
    Forbidden {
        /// The repository's familiar name.
        repository: String,
        host: String,
        /// HTTP status.
        status: u16,
        /// The host's error message, if any.
        detail: String,
    },
    /// The registry failed after its mirrors had failed.
    #[error("{} ({mirrors})", error_chain::format(error))]
    Mirrors {
        /// The registry's error.
        error: Box<ImageError>,
        /// The mirrors' errors.
        mirrors: String,
    },
    /// A file in `certs.d` is invalid.
    #[error("cannot use {path}: {reason}", path = path.display())]
    Certificate { path: PathBuf, reason: String },
    /// The index has no manifest for this host's platform.
    #[error("no matching manifest for {platform} in the manifest list entries")]
    NoPlatform { platform: String },
    /// The named image is for a different platform than requested.
    #[error(
        "image with reference {name} was found but its platform ({actual}) does not match the specified \
         platform ({requested})"
    )]
    PlatformMismatch {
        name: String,
        /// The requested platform.
        requested: String,
        /// The image's platform.
        actual: String,
    },
    /// The registry responded with an unexpected status.
    #[error("cannot {operation} {url}: the registry answered {status}{detail}")]
    Status {
        /// The operation.
        operation: &'static str,
        url: String,
        /// HTTP status.
        status: u16,
        /// The registry's error message, if any.
        detail: String,
    },
    /// A connection failure, timeout or untrusted certificate.
    #[error("cannot {operation} {url}")]
    Transport {
        /// The operation.
        operation: &'static str,
        url: String,
        source: Box<ureq::Error>,
    },
    /// A recent lookup at this registry got no response, so this one was not sent.
    #[error("{host} has just failed to respond, and is asked again in {secs} s: {cause}")]
    Unresponsive { host: String, secs: u64, cause: String },
    /// An interrupted download.
    #[error("cannot download {what}: {reason}")]
    Download {
        /// The blob.
        what: Digest,
        reason: String,
    },
    /// Neither the peers nor the registry delivered a blob.
    #[error("{causes} (while fetching {blob})")]
    NoSource {
        /// The error of each source.
        causes: String,
        /// The blob's short digest.
        blob: String,
        /// Every peer responded that it does not have the blob.
        is_not_found: bool,
    },
    /// A document download timed out.
    #[error(
        "cannot {operation} {url}: timed out with {received} bytes received in {secs} s: check the \
         network between here and the registry, then try again"
    )]
    Slow {
        /// The operation.
        operation: &'static str,
        url: String,
        /// Bytes received.
        received: usize,
        /// The timeout.
        secs: u64,
    },
    /// The content does not match the expected digest.
    #[error("{what} failed verification: it should have digest {expected} but has {actual}")]
    DigestMismatch {
        /// What was read.
        what: String,
        /// The digest from the manifest or reference.
        expected: Digest,
        actual: Digest,
    },
    /// The content does not have the expected size.
    #[error("{what} failed verification: it should have {expected} bytes but has {actual}")]
    SizeMismatch {
        /// What was read.
        what: String,
        /// The size from the manifest.
        expected: u64,
        actual: u64,
    },
    /// An invalid manifest, configuration or index.
    #[error("invalid {what}: {reason}")]
    Manifest {
        /// Which document.
        what: String,
        reason: String,
    },
    /// An invalid tar stream.
    #[error("invalid tar archive{location}: {reason}")]
    Archive {
        /// ` at entry "name"`, or nothing.
        location: String,
        reason: String,
    },
    /// A limit was exceeded.
    #[error("{what} exceeds the limit of {limit} {unit}")]
    Limit {
        /// What is too large.
        what: String,
        limit: u64,
        unit: &'static str,
    },
    /// The disk is full, or would be.
    #[error("cannot {operation} {path}: no space left on device (free some with `skep system prune`)", path = path.display())]
    NoSpace {
        /// The operation.
        operation: &'static str,
        path: PathBuf,
    },
    /// A write would use the reserved disk space.
    #[error(
        "no space left on device: the image needs at least {}, but only {} are free beyond the \
         disk reserve of {}, which skep keeps for the cluster's state and running tasks (see \
         'skep system df' and 'skep system prune')",
        human_size_3(*needed),
        human_size_3(*free),
        human_size_3(*reserve)
    )]
    Reserve { reserve: u64, needed: u64, free: u64 },
    /// A write would use the reserved inodes.
    #[error(
        "no space left on device: the image needs at least {needed} inodes, but only {free} are \
         free beyond the disk reserve (see 'df -i' and 'skep system prune')"
    )]
    Inodes { needed: u64, free: u64 },
    /// The node cannot apply a patch archive.
    #[error(
        "the patch needs the image {images} on this node, but {cause}: load or pull that image, or \
         load the new image's whole archive"
    )]
    MissingBase { images: String, cause: String },
    /// The store still keeps the blobs of layers, which a patch does not have.
    #[error(
        "a patch archive needs a node in a swarm with feature level 14: load the whole archive, or \
         upgrade all managers and run 'skep upgrade --finalize'"
    )]
    PatchTooEarly,
    /// A system call failed.
    #[error("cannot {operation} {path}", path = path.display())]
    Io {
        /// The operation.
        operation: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// Reading the caller's input stream failed.
    #[error("cannot read {what}")]
    Input {
        /// Which stream.
        what: String,
        source: io::Error,
    },
    /// A store file is corrupt and has no good copy.
    #[error("{path} is damaged: {reason}", path = path.display())]
    Damaged { path: PathBuf, reason: String },
    /// A state file is from another release, or a value cannot be encoded.
    #[error(transparent)]
    State(StateFileError),
}

impl From<ImageError> for HostError {
    fn from(error: ImageError) -> Self {
        Self { kind: error.kind(), problem: error_chain::format(&error).into() }
    }
}

impl From<StateFileError> for ImageError {
    fn from(error: StateFileError) -> Self {
        match error {
            StateFileError::Io(failed) => Self::io(failed.operation, &failed.path, failed.source),
            StateFileError::Damaged { path, reason: what } => {
                Self::Damaged { path, reason: what.to_owned() }
            }
            other => Self::State(other),
        }
    }
}

impl From<ArchiveError> for ImageError {
    fn from(error: ArchiveError) -> Self {
        match error {
            ArchiveError::Invalid { location, reason } => Self::Archive { location, reason },
            ArchiveError::HeaderLimit(limit) => {
                Self::Limit { what: "an extended tar header".to_owned(), limit, unit: "bytes" }
            }
            // The stream reports its own limit errors wrapped in an I/O error.
            ArchiveError::Read(source) => source
                .downcast()
                .unwrap_or_else(|source| Self::Input { what: "the archive".to_owned(), source }),
            ArchiveError::Refused { .. } | ArchiveError::File { .. } => {
                Self::archive(b"", error.full_text())
            }
        }
    }
}

/// A name server that does not respond is no timeout here: `dns` reports it as a failed lookup.
pub(super) fn is_timeout(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Timeout(_) => true,
        ureq::Error::Io(error) => {
            matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
        }
        _ => false,
    }
}

/// Converts an error of an archive's stream, such as corrupt compression or a closed connection.
pub(super) fn read_failed(source: io::Error) -> ImageError {
    ArchiveError::from_stream(source).into()
}

impl ImageError {
    /// Wraps a failed system call; a full disk gets its own variant.
    pub(super) fn io(operation: &'static str, path: &Path, source: impl Into<io::Error>) -> Self {
        let source = source.into();
        if matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded) {
            return Self::NoSpace { operation, path: path.to_owned() };
        }
        Self::Io { operation, path: path.to_owned(), source }
    }

    /// Adds what an operation has written before this error to its figures.
    pub(super) const fn since(mut self, spare_at_start: Totals) -> Self {
        let (needed, free, start) = match &mut self {
            Self::Reserve { needed, free, .. } => (needed, free, spare_at_start.disk_bytes),
            Self::Inodes { needed, free } => (needed, free, spare_at_start.inodes),
            _ => return self,
        };
        let used = start.saturating_sub(*free);
        (*needed, *free) = (needed.saturating_add(used), *free + used);
        self
    }

    /// Describes a state file's corruption; the caller reports the path.
    pub(super) fn corruption_reason(&self) -> String {
        match self {
            Self::Damaged { reason, .. } => reason.clone(),
            other => error_chain::format(other),
        }
    }

    /// Creates an invalid-document error.
    pub(super) fn manifest(what: impl Into<String>, reason: impl ToString) -> Self {
        Self::Manifest { what: what.into(), reason: reason.to_string() }
    }

    /// Creates an invalid-archive error.
    pub(super) fn archive(path: &[u8], reason: impl ToString) -> Self {
        let location = if path.is_empty() {
            String::new()
        } else {
            format!(" at entry {:?}", String::from_utf8_lossy(path))
        };
        Self::Archive { location, reason: reason.to_string() }
    }

    /// Whether a server took too long to accept a connection or to respond.
    pub(super) fn is_timeout(&self) -> bool {
        match self {
            Self::Transport { source, .. } => is_timeout(source),
            Self::Mirrors { error, .. } => error.is_timeout(),
            _ => false,
        }
    }

    /// The error's category.
    #[must_use]
    pub fn kind(&self) -> ErrorKind {
        match self {
            Self::NotFound { .. } | Self::ManifestUnknown { .. } => ErrorKind::NotFound,
            Self::NoPlatform { .. } | Self::PlatformMismatch { .. } => ErrorKind::NotFound,
            Self::Ambiguous { .. } | Self::Conflict(_) => ErrorKind::Conflict,
            Self::MissingBase { .. } | Self::PatchTooEarly => ErrorKind::Conflict,
            Self::Denied { .. } | Self::Unauthorized { .. } | Self::Forbidden { .. } => {
                ErrorKind::Denied
            }
            Self::Mirrors { error, .. } => error.kind(),
            Self::Certificate { .. } => ErrorKind::Internal,
            Self::Reference(_)
            | Self::DigestMismatch { .. }
            | Self::SizeMismatch { .. }
            | Self::Manifest { .. }
            | Self::Archive { .. }
            | Self::Limit { .. }
            | Self::Input { .. } => ErrorKind::Invalid,
            Self::Status { status: 429, .. } => ErrorKind::RateLimited,
            Self::Status { .. }
            | Self::Transport { .. }
            | Self::Unresponsive { .. }
            | Self::Download { .. }
            | Self::NoSource { .. }
            | Self::Slow { .. } => ErrorKind::Unavailable,
            Self::NoSpace { .. } | Self::Reserve { .. } | Self::Inodes { .. } => ErrorKind::NoSpace,
            Self::Damaged { .. } => ErrorKind::Damaged,
            Self::Io { .. } | Self::State(_) => ErrorKind::Internal,
        }
    }
}
