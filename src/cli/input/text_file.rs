//! Reads the small text files that users name on the command line.

use std::fs::File;
use std::io::Read;

use skep_base::text_file;

use crate::error::{CliError, plain};

/// What is wrong with a file's content.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ContentError {
    /// Counted from 1; `None` if the problem concerns the whole file.
    pub(crate) line: Option<usize>,
    pub(crate) cause: String,
}

impl ContentError {
    pub(crate) fn at(line: usize, cause: impl Into<String>) -> Self {
        Self { line: Some(line), cause: cause.into() }
    }

    pub(crate) fn in_file(&self, path: &str) -> CliError {
        let line = self.line.map(|line| format!(":{line}")).unwrap_or_default();
        plain(format!("{path}{line}: {}", self.cause))
    }
}

/// Reads a file or a pipe of at most `bytes_max` bytes, as text with LF line ends.
pub(crate) fn read(path: &str, bytes_max: u64) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes))
        .map_err(|source| CliError::File { path: path.to_owned(), source })?;
    if bytes.len() as u64 > bytes_max {
        return Err(plain(format!("{path}: larger than {bytes_max} bytes")));
    }
    text_file::decode(&bytes)
        .map_err(|error| ContentError::at(error.line, error.to_string()).in_file(path))
}

/// Whitespace, and the invisible characters that come along with text from web pages.
pub(crate) const fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_refused() {
        let error = read("/dev/zero", 100).unwrap_err();
        assert_eq!(error.to_string(), "/dev/zero: larger than 100 bytes");
    }
}
