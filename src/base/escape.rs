//! Escapes control characters, so that untrusted text cannot drive a terminal or forge a line.
//!
//! The escapes are JSON's, so JSON text keeps its meaning.

use std::borrow::Cow;
use std::fmt::Write;

/// Escapes every control character. The result fits one line and one table cell.
#[must_use]
pub fn single_line(text: &str) -> Cow<'_, str> {
    escape(text, char::is_control)
}

/// Escapes every control character except line feed and tab.
#[must_use]
pub fn multi_line(text: &str) -> Cow<'_, str> {
    escape(text, |c| c.is_control() && c != '\n' && c != '\t')
}

fn escape(text: &str, is_unsafe: fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(is_unsafe) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 8);
    for c in text.chars() {
        match c {
            c if !is_unsafe(c) => out.push(c),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            // Writing to a `String` cannot fail.
            c => write!(out, "\\u{:04x}", u32::from(c)).unwrap_or_default(),
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c0_del_and_c1_are_escaped() {
        let text = "é\x1b[31m\0\x7f\u{9b}\r\n\t";
        assert_eq!(single_line(text), r"é\u001b[31m\u0000\u007f\u009b\r\n\t");
        assert_eq!(multi_line(text), "é\\u001b[31m\\u0000\\u007f\\u009b\\r\n\t");
        let json = format!("\"{}\"", single_line(text));
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
