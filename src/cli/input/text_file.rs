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
///
/// A comment may be in any 8-bit encoding. `in_comment` receives the start of a line and says
/// whether a comment has begun.
pub(crate) fn read(
    path: &str,
    bytes_max: u64,
    in_comment: fn(&str) -> bool,
) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(bytes_max + 1).read_to_end(&mut bytes))
        .map_err(|source| CliError::File { path: path.to_owned(), source })?;
    if bytes.len() as u64 > bytes_max {
        return Err(plain(format!("{path}: larger than {bytes_max} bytes")));
    }
    decode(&bytes, in_comment).map_err(|error| error.in_file(path))
}

fn decode(bytes: &[u8], in_comment: fn(&str) -> bool) -> Result<String, ContentError> {
    let text = text_file::decode(bytes)
        .or_else(|_| text_file::decode(&truncate_invalid_comments(bytes, in_comment)))
        .map_err(|error| ContentError::at(error.line, error.to_string()))?;
    match text.lines().position(|line| line.contains('\0')) {
        Some(index) => {
            Err(ContentError::at(index + 1, "the file has a zero byte; save it as UTF-8 text"))
        }
        None => Ok(text),
    }
}

/// Ends each comment at its first byte that is not UTF-8.
fn truncate_invalid_comments(bytes: &[u8], in_comment: fn(&str) -> bool) -> Vec<u8> {
    let is_line_end = |byte: &u8| matches!(byte, b'\n' | b'\r');
    let mut out = Vec::with_capacity(bytes.len());
    for line in bytes.split_inclusive(is_line_end) {
        let valid = line.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        if valid.len() < line.len() && in_comment(valid) {
            out.extend(valid.bytes().chain(line.last().copied().filter(is_line_end)));
        } else {
            out.extend(line);
        }
    }
    out
}

/// Whitespace, and the invisible characters that come along with text from web pages.
pub(crate) const fn is_blank(c: char) -> bool {
    c.is_whitespace() || matches!(c, '\u{200b}' | '\u{2060}' | '\u{feff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_comments_may_have_invalid_bytes() {
        let decode = |bytes: &[u8]| decode(bytes, |start| start.starts_with('#'));
        assert_eq!(decode(b"# f\xfcr\r\nA=1\r# \xe4").unwrap(), "# f\nA=1\n# ");
        for (bytes, line, cause) in [
            (&b"# f\xfcr\r\nA=\xe4"[..], 2, "not valid UTF-8"),
            (b"\xff\xfe#\0\n\0A", 2, "not valid UTF-16"),
            (b"A=1\n\nB=\0", 3, "zero byte"),
        ] {
            let error = decode(bytes).unwrap_err();
            assert!(error.line == Some(line) && error.cause.contains(cause), "{error:?}");
        }
    }

    #[test]
    fn endless_input_is_refused() {
        let error = read("/dev/zero", 100, |_| false).unwrap_err();
        assert_eq!(error.to_string(), "/dev/zero: larger than 100 bytes");
    }
}
