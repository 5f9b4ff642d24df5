//! Decodes the text files that users write.

/// Why a file is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the file {cause}; save it as UTF-8")]
pub struct InvalidText {
    /// The first line with invalid bytes, counted from 1.
    pub line: usize,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Cause {
    #[error("is not valid {0}")]
    Encoding(&'static str),
    #[error("contains a NUL byte")]
    NulByte,
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. Removes the mark, and converts CRLF and CR to LF.
///
/// # Errors
/// If the bytes are invalid. Also if the text has a NUL, as UTF-16 without a mark does.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let (invalid, cause) = if has_errors {
        (char::REPLACEMENT_CHARACTER, Cause::Encoding(encoding.name()))
    } else {
        ('\0', Cause::NulByte)
    };
    match text.split_once(invalid) {
        Some((before, _)) => Err(InvalidText { line: before.matches('\n').count() + 1, cause }),
        None => Ok(text),
    }
}

/// Like [`decode`], but replaces invalid bytes. Only for a search in a file, whose text is not used.
#[must_use]
pub fn decode_lossy(bytes: &[u8]) -> String {
    encoding_rs::UTF_8.decode(bytes).0.into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_text() {
        let expected = "a=ä\nb=😀\n";
        for ending in ["\n", "\r\n", "\r"] {
            let plain = expected.replace('\n', ending);
            let marked = format!("\u{feff}{plain}");
            let little: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big: Vec<u8> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [plain.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(decode(bytes).as_deref(), Ok(expected), "{bytes:?}");
            }
        }
    }

    #[test]
    fn other_bytes_are_reported_with_their_line() {
        for (bytes, line, cause) in [
            (&b"a\r\n# f\xfcr\n"[..], 2, "is not valid UTF-8"),
            (b"\xff\xfea\0\n\0b", 2, "is not valid UTF-16LE"),
            (b"a\0=\0b\0", 1, "contains a NUL byte"),
            (b"a=1\n\nb=\0", 3, "contains a NUL byte"),
        ] {
            let error = decode(bytes).unwrap_err();
            assert_eq!(error.line, line);
            assert_eq!(error.to_string(), format!("the file {cause}; save it as UTF-8"));
        }
    }
}
