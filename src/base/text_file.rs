//! Decodes text files as editors on any system save them.

/// Why a file is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the file is not valid {encoding}; save it as UTF-8")]
pub struct InvalidText {
    /// The first line with invalid bytes, counted from 1.
    pub line: usize,
    encoding: &'static str,
}

/// Decodes UTF-8 or UTF-16, removes a byte order mark, and converts CRLF and CR to LF.
pub fn decode(bytes: &[u8]) -> Result<String, InvalidText> {
    let (text, invalid) = match bytes {
        [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => utf16(bytes, u16::from_be_bytes),
        _ => utf8(bytes),
    };
    let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n");
    match invalid {
        Some(encoding) => Err(InvalidText { line: text.matches('\n').count() + 1, encoding }),
        None => Ok(text),
    }
}

/// The valid start of `bytes`, and the name of the encoding if invalid bytes follow.
fn utf8(bytes: &[u8]) -> (String, Option<&'static str>) {
    let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
    (valid.to_owned(), (valid.len() < bytes.len()).then_some("UTF-8"))
}

/// The same for UTF-16.
fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (String, Option<&'static str>) {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let valid: String = char::decode_utf16(units).map_while(Result::ok).collect();
    let is_complete = valid.encode_utf16().count() * 2 == bytes.len();
    (valid, (!is_complete).then_some("UTF-16"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_and_line_ending_gives_the_same_text() {
        let expected = "a=ä\nb=😀\n";
        for mark in ["", "\u{feff}"] {
            for ending in ["\n", "\r\n", "\r"] {
                let text = format!("{mark}{}", expected.replace('\n', ending));
                let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [text.as_bytes(), &little, &big] {
                    assert_eq!(decode(bytes).as_deref(), Ok(expected), "{bytes:?}");
                }
            }
        }
    }

    #[test]
    fn invalid_bytes_are_reported_with_their_line() {
        assert_eq!(decode(b"a\r\nb\xe4\n"), Err(InvalidText { line: 2, encoding: "UTF-8" }));
        assert_eq!(decode(b"\xff\xfea\0\n\0b"), Err(InvalidText { line: 2, encoding: "UTF-16" }));
    }
}
