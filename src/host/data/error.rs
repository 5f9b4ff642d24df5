//! Errors of volumes and bind sources, with user-facing messages.

use std::io;
use std::path::PathBuf;

use skep_model::host_error::{ErrorKind, HostError};
use skep_model::volume::argument;
use skep_model::volume_copy::Mismatch;
use skep_os::disk;
use skep_transfer::PassError;

use crate::fs::FileError;

/// Why an operation on stored data has failed.
#[derive(Debug, thiserror::Error)]
pub enum DataError {
    #[error(transparent)]
    File(#[from] FileError),
    /// A volume's name, options or state.
    #[error("{0}")]
    Volume(String),
    #[error("get {0}: no such volume")]
    NoSuchVolume(String),
    /// A task or a move uses the volume.
    #[error("{0}")]
    VolumeInUse(String),
    /// A mount names a host path that does not exist. The message matches Docker's.
    #[error("invalid mount config for type \"bind\": bind source path does not exist: {}", .0.display())]
    NoBindSource(PathBuf),
    /// A file system or its server does not respond, or a move has to end first.
    #[error("{0}")]
    Unavailable(String),
    /// The source of a mount is below a mount point in fstab that is not mounted.
    #[error("waiting for {} to be mounted: it is in /etc/fstab and holds {}. Connect its disk, and run 'mount {}' on that node", .point.display(), .path.display(), argument(&.point.to_string_lossy()))]
    NotMounted {
        /// The mount point.
        point: PathBuf,
        /// The source.
        path: PathBuf,
    },
    /// A claimed volume or bind source is missing or outdated.
    #[error("{}", .mismatch.explain(.name, "this node"))]
    WrongData { name: String, mismatch: Mismatch },
}

impl DataError {
    /// Whether a retry may succeed without user action, for example once disk space is free.
    pub(crate) fn is_temporary(&self) -> bool {
        match self {
            Self::File(error) => error.is_temporary(),
            Self::Unavailable(_) | Self::NotMounted { .. } => true,
            Self::Volume(_)
            | Self::NoSuchVolume(_)
            | Self::VolumeInUse(_)
            | Self::NoBindSource(_)
            | Self::WrongData { .. } => false,
        }
    }

    /// The kind that the API reports.
    pub(crate) fn kind(&self) -> ErrorKind {
        match self {
            Self::File(error) => error.kind(),
            Self::Volume(_) => ErrorKind::Invalid,
            Self::NoSuchVolume(_) => ErrorKind::NotFound,
            Self::VolumeInUse(_) => ErrorKind::Conflict,
            Self::NoBindSource(_)
            | Self::Unavailable(_)
            | Self::NotMounted { .. }
            | Self::WrongData { .. } => ErrorKind::Internal,
        }
    }

    /// The message followed by its chain of causes.
    pub(super) fn full_text(&self) -> String {
        skep_base::error_chain::format(self)
    }
}

impl From<DataError> for HostError {
    fn from(error: DataError) -> Self {
        Self { kind: error.kind(), message: error.full_text() }
    }
}

impl From<DataError> for PassError {
    fn from(error: DataError) -> Self {
        let is_full = matches!(&error, DataError::File(file) if disk::is_full(&file.source));
        Self::of_disk(is_full, error.full_text())
    }
}

impl From<FileError> for PassError {
    fn from(error: FileError) -> Self {
        DataError::File(error).into()
    }
}

/// Adds the operation and path to an I/O error.
pub(super) trait IoContext<T> {
    fn context(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T, DataError>;
}

impl<T, E: Into<io::Error>> IoContext<T> for Result<T, E> {
    fn context(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T, DataError> {
        self.map_err(|source| FileError::new(operation, path, source).into())
    }
}
