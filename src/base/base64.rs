//! Base64 (RFC 4648).

use ::base64::Engine;
use ::base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD, URL_SAFE, URL_SAFE_NO_PAD};

/// Encodes with the standard alphabet and padding, as in JSON bodies.
#[must_use]
pub fn encode(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Encodes with the URL alphabet and padding, as in the `X-Registry-Auth` header.
#[must_use]
pub fn encode_url(bytes: &[u8]) -> String {
    URL_SAFE.encode(bytes)
}

/// Decodes either alphabet, padded or not. Line breaks are ignored, as in Go.
#[must_use]
pub fn decode(text: &str) -> Option<Vec<u8>> {
    let text = text.replace(['\r', '\n'], "");
    let digits = text.trim_end_matches('=');
    STANDARD_NO_PAD.decode(digits).or_else(|_standard| URL_SAFE_NO_PAD.decode(digits)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_alphabets_are_written_and_read() {
        let bytes = [0xfb, 0xff, 0xbf, 0x66];
        assert_eq!(encode(&bytes), "+/+/Zg==");
        assert_eq!(encode_url(&bytes), "-_-_Zg==");
        for text in ["+/+/Zg==", "-_-_Zg==", "+/+/Zg", "+/+/\r\nZg==\n"] {
            assert_eq!(decode(text).as_deref(), Some(&bytes[..]), "{text}");
        }
        assert_eq!(decode(""), Some(Vec::new()));
        for text in ["e!", "Z", "Zg==Zg=="] {
            assert_eq!(decode(text), None, "{text}");
        }
    }
}
