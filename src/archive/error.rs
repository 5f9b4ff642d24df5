//! Errors of reading, creating and extracting archives.

use std::io;

use skep_base::error_chain;

pub(super) type Result<T> = std::result::Result<T, ArchiveError>;

/// An archive error. `Display` omits the source.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The stream is not a valid archive, or an entry is not allowed.
    #[error("invalid tar archive{location}: {reason}")]
    Invalid {
        /// ` at entry "name"`, or nothing.
        location: String,
        reason: String,
    },
    /// The extended headers of one entry are too large.
    #[error("an extended tar header exceeds the limit of {0} bytes")]
    HeaderLimit(u64),
    /// The underlying stream failed.
    #[error("cannot read the archive")]
    Read(#[source] io::Error),
    /// The state of a file prevents the operation.
    #[error("cannot {operation} {path:?}: {reason}")]
    Refused { operation: &'static str, path: String, reason: String },
    /// A system call on a file failed.
    #[error("cannot {operation} {path:?}")]
    File { operation: &'static str, path: String, source: io::Error },
}

impl ArchiveError {
    pub(super) fn invalid(path: &[u8], reason: impl ToString) -> Self {
        let location =
            if path.is_empty() { String::new() } else { format!(" at entry {:?}", text(path)) };
        Self::Invalid { location, reason: reason.to_string() }
    }

    pub(super) fn refused(operation: &'static str, path: &[u8], reason: impl ToString) -> Self {
        Self::Refused { operation, path: text(path), reason: reason.to_string() }
    }

    pub(super) fn file(operation: &'static str, path: &[u8], source: impl Into<io::Error>) -> Self {
        Self::File { operation, path: text(path), source: source.into() }
    }

    /// Converts the error of a stream, which may itself wrap an archive error.
    pub fn from_stream(source: io::Error) -> Self {
        source.downcast().unwrap_or_else(Self::Read)
    }

    /// The message with all its causes.
    #[must_use]
    pub fn full_text(&self) -> String {
        error_chain::format(self)
    }
}

fn text(path: &[u8]) -> String {
    String::from_utf8_lossy(path).into_owned()
}
