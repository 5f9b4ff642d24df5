//! Errors of volumes and bind sources, with user-facing messages.

use std::io;
use std::path::{Path, PathBuf};

use skep_model::data_name::DataName;
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::problem::{Problem, argument};
use skep_model::volume_copy::{Mismatch, THIS_NODE};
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
    Volume(#[source] Problem),
    #[error("get {0}: no such volume")]
    NoSuchVolume(DataName),
    /// A task or a move uses the volume.
    #[error("{0}")]
    VolumeInUse(#[source] Problem),
    /// A mount names a host path that does not exist. The message matches Docker's.
    #[error("invalid mount config for type \"bind\": bind source path does not exist: {}", .0.display())]
    NoBindSource(PathBuf),
    /// A file system or its server does not respond, or a move has to end first.
    #[error("{0}")]
    Unavailable(#[source] Problem),
    /// The source of a mount is below a mount point in fstab that is not mounted.
    #[error("{}", explain_not_mounted(.point, .path))]
    NotMounted {
        /// The mount point.
        point: PathBuf,
        /// The source.
        path: PathBuf,
    },
    /// A claimed volume or bind source is missing or outdated.
    #[error("{}", .mismatch.explain(.name, THIS_NODE))]
    WrongData { name: DataName, mismatch: Mismatch },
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

    /// The message with its chain of causes, its remedy, and the volumes and paths that it names.
    #[must_use]
    pub fn problem(&self) -> Problem {
        match self {
            Self::File(error) => Problem::from_error(error).about(error.path.display()),
            Self::Volume(problem) | Self::VolumeInUse(problem) | Self::Unavailable(problem) => {
                problem.clone()
            }
            Self::NoSuchVolume(name) => Problem::new(self.to_string()).about(name),
            Self::NoBindSource(path) => Problem::new(self.to_string()).about(path.display()),
            Self::NotMounted { point, path } => explain_not_mounted(point, path),
            Self::WrongData { name, mismatch } => mismatch.explain(name, THIS_NODE),
        }
    }

    /// The message followed by its chain of causes.
    pub(super) fn full_text(&self) -> String {
        skep_base::error_chain::format(self)
    }
}

fn explain_not_mounted(point: &Path, path: &Path) -> Problem {
    let command = format!("mount {}", argument(&point.to_string_lossy()));
    let [point, path] = [point, path].map(Path::display);
    Problem::new(format!("waiting for {point} to be mounted: it is in /etc/fstab and holds {path}"))
        .about_all([point, path])
        .separated_by(". ")
        .mention("Connect its disk, and run", command)
        .advise(" on that node. If the disk is gone for good, remove it from /etc/fstab")
}

impl From<DataError> for HostError {
    fn from(error: DataError) -> Self {
        Self { kind: error.kind(), problem: error.problem() }
    }
}

impl From<DataError> for PassError {
    fn from(error: DataError) -> Self {
        let is_full = matches!(&error, DataError::File(file) if disk::is_full(&file.source));
        Self::of_disk(is_full, error.problem())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::RuntimeError;

    fn reported(error: DataError) -> Problem {
        let text = error.full_text();
        let problem = HostError::from(RuntimeError::Data(error)).problem;
        assert_eq!(problem.to_string(), text);
        problem
    }

    #[test]
    fn a_missing_mount_has_its_command_and_its_paths() {
        let problem = reported(DataError::NotMounted {
            point: "/my disk".into(),
            path: "/my disk/db".into(),
        });
        assert_eq!(
            problem.to_string(),
            "waiting for /my disk to be mounted: it is in /etc/fstab and holds /my disk/db. Connect \
             its disk, and run 'mount /my\\ disk' on that node. If the disk is gone for good, remove \
             it from /etc/fstab"
        );
        assert_eq!(Vec::from_iter(problem.commands()), ["mount /my\\ disk"]);
        assert_eq!(problem.names, ["/my disk", "/my disk/db"]);
    }

    #[test]
    fn a_failed_file_operation_names_its_path() {
        let error = FileError::new("open", "/shop/db", io::Error::other("it failed"));
        let expected = Problem::new("cannot open \"/shop/db\": it failed").about("/shop/db");
        assert_eq!(reported(error.into()), expected);
    }

    #[test]
    fn a_refusal_keeps_its_remedy_as_the_error_of_a_transfer() {
        let problem = Problem::new("db is gone").about("db").run("run", "skep volume promote db");
        assert_eq!(reported(DataError::Volume(problem.clone())), problem);
        assert_eq!(PassError::from(DataError::Volume(problem.clone())).problem(), problem);
    }
}
