//! The percent-encoding of URLs (RFC 3986).

use std::borrow::Cow;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Encodes a path segment, or a value of a query or a form.
#[must_use]
pub fn encode(text: &str) -> String {
    utf8_percent_encode(text, RESERVED).to_string()
}

/// Decodes a path. As in Go, the result is `None` if a `%` starts no escape. It is also `None` if
/// the decoded bytes are not UTF-8.
#[must_use]
pub fn decode(text: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    if !text.split('%').skip(1).all(is_escape) {
        return None;
    }
    percent_decode_str(text).decode_utf8().ok().map(Cow::into_owned)
}

/// Decodes a name or a value of a query, in which `+` stands for a space.
#[must_use]
pub fn decode_query(text: &str) -> Option<String> {
    decode(&text.replace('+', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_characters_stay() {
        assert_eq!(encode("a/b:c d~é+-._"), "a%2Fb%3Ac%20d~%C3%A9%2B-._");
    }

    #[test]
    fn only_a_query_has_plus_for_a_space() {
        assert_eq!(decode("a%2cb+c%2B").as_deref(), Some("a,b+c+"));
        assert_eq!(decode_query("a%2cb+c%2B").as_deref(), Some("a,b c+"));
        for invalid in ["%", "a%2", "%zz", "%%41", "%ff"] {
            assert_eq!(decode(invalid), None, "{invalid}");
        }
    }
}
