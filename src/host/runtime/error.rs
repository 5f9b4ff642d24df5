//! Container runtime errors, with user-facing messages.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

pub(super) use skep_base::io_error::ignore_not_found;
use skep_model::host_error::{ErrorKind, HostError};
use skep_model::problem::Problem;

use crate::data::error::DataError;
use crate::fs::FileError;

/// How to get a newer runc. A distribution's own package may never reach a fixed release.
pub(super) fn runc_advice() -> &'static str {
    let system = nix::sys::utsname::uname();
    advice_for(&system.map(|it| it.machine().to_string_lossy().into_owned()).unwrap_or_default())
}

/// runc's own binaries need at least ARMv7.
fn advice_for(machine: &str) -> &'static str {
    if machine.starts_with("armv6") {
        return "upgrade the package runc, or the distribution, and restart skep";
    }
    "if your distribution has no newer package, install a release from \
     https://github.com/opencontainers/runc/releases as /usr/local/sbin/runc, and restart skep"
}

/// A container runtime error.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error(transparent)]
    File(#[from] FileError),
    /// A volume or bind source cannot be used.
    #[error(transparent)]
    Data(#[from] DataError),
    /// A system call without a path.
    #[error("cannot {operation}")]
    System { operation: &'static str, source: nix::errno::Errno },
    /// runc is missing or cannot be executed.
    #[error("cannot run {path:?} (install the package runc)")]
    NoRunc { path: PathBuf, source: io::Error },
    /// runc is too old.
    #[error("runc {found} is too old: {minimum} or newer is needed ({})", runc_advice())]
    OldRunc {
        /// The version that `runc --version` reported.
        found: String,
        minimum: &'static str,
    },
    /// A subprocess timed out and was killed.
    #[error("{what} did not exit within {} s and was killed", .timeout.as_secs())]
    Timeout { what: String, timeout: Duration },
    /// runc failed with this message.
    #[error("{0}")]
    Runc(String),
    /// An invalid mount. The message matches Docker's.
    #[error("invalid mount config for type \"{kind}\": {reason}")]
    Mount {
        /// `bind`, `volume` or `tmpfs`.
        kind: &'static str,
        #[source]
        reason: Problem,
    },
    /// A `--device` path names no device. The message matches Docker's.
    #[error(
        "error gathering device information while adding custom device {path:?}: no such file or \
         directory"
    )]
    NoDevice { path: String },
    /// The spec is invalid or unsupported on this node.
    #[error("{0}")]
    Spec(String),
    /// The container cannot be used now, for example because it is paused.
    #[error("{0}")]
    Unavailable(#[source] Problem),
    /// The shim failed to start, sent an invalid response or exited.
    #[error("the container's shim {0}")]
    Shim(String),
}

impl From<RuntimeError> for HostError {
    fn from(error: RuntimeError) -> Self {
        let kind = match &error {
            RuntimeError::File(error) => error.kind(),
            RuntimeError::Data(error) => error.kind(),
            _ => ErrorKind::Internal,
        };
        Self { kind, problem: error.problem() }
    }
}

impl RuntimeError {
    /// Whether a retry may succeed without user action, for example once disk space is free or load
    /// drops.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        match self {
            Self::File(error) => error.is_temporary(),
            Self::Data(error) => error.is_temporary(),
            Self::System { .. } | Self::Timeout { .. } | Self::Shim(_) | Self::Unavailable(_) => {
                true
            }
            Self::Runc(text) => {
                text.contains("no space left") || text.contains("cannot allocate memory")
            }
            Self::NoRunc { .. }
            | Self::OldRunc { .. }
            | Self::Mount { .. }
            | Self::NoDevice { .. }
            | Self::Spec(_) => false,
        }
    }

    /// The message with its chain of causes, its remedy, and the volumes and paths that it names.
    #[must_use]
    pub fn problem(&self) -> Problem {
        match self {
            Self::Data(error) => error.problem(),
            _ => Problem::from_error(self),
        }
    }

    /// The message followed by its chain of causes.
    #[must_use]
    pub fn full_text(&self) -> String {
        skep_base::error_chain::format(self)
    }
}

/// Adds the operation and path to an I/O error.
pub(super) trait IoContext<T> {
    fn context(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T, RuntimeError>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T, RuntimeError> {
        self.map_err(|source| FileError::new(operation, path, source).into())
    }
}

impl<T> IoContext<T> for nix::Result<T> {
    fn context(self, operation: &'static str, path: impl Into<PathBuf>) -> Result<T, RuntimeError> {
        self.map_err(io::Error::from).context(operation, path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_armv6_node_is_not_sent_to_the_release_binaries() {
        assert_eq!(
            ["armv6l", "armv7l"].map(|it| advice_for(it).contains("releases")),
            [false, true]
        );
    }
}
