//! PEM encoding of certificates (RFC 7468), for display.

use skep_base::base64;

/// Characters per line.
const LINE_CHARS: usize = 64;

/// Encodes a DER certificate as PEM with a trailing newline. Empty input gives an empty string.
#[must_use]
pub fn certificate(der: &[u8]) -> String {
    if der.is_empty() {
        return String::new();
    }
    let mut text = "-----BEGIN CERTIFICATE-----\n".to_owned();
    let encoded = base64::encode(der);
    let mut rest = encoded.as_str();
    while !rest.is_empty() {
        let (line, after) = rest.split_at(rest.len().min(LINE_CHARS));
        text.push_str(line);
        text.push('\n');
        rest = after;
    }
    text + "-----END CERTIFICATE-----\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_wrap_at_64_characters() {
        let text = certificate(&[0; 49]);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "-----BEGIN CERTIFICATE-----");
        assert_eq!(lines[1..3].iter().map(|line| line.len()).collect::<Vec<_>>(), [64, 4]);
        assert_eq!(lines[3], "-----END CERTIFICATE-----");
        assert_eq!(certificate(&[]), "");
    }
}
