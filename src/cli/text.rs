//! Shortens and capitalizes text for display.

use std::fmt::Write;

/// Truncates to `length` characters, ending in `…` if truncated.
#[must_use]
pub(crate) fn ellipsis(text: &str, length: usize) -> String {
    if text.chars().count() <= length {
        return text.to_owned();
    }
    text.chars().take(length - 1).chain(['…']).collect()
}

/// The first letter in upper case.
#[must_use]
pub(crate) fn capitalize(text: &str) -> String {
    let mut chars = text.chars();
    chars.next().map_or_else(String::new, |first| first.to_uppercase().chain(chars).collect())
}

/// The first 12 characters of an id.
#[must_use]
pub(crate) fn short_id(id: &str) -> String {
    id.chars().take(12).collect()
}

/// Writes a line with the label and the value, unless the value is empty.
pub(crate) fn write_if_set(out: &mut String, label: &str, value: &str) -> std::fmt::Result {
    if value.is_empty() { Ok(()) } else { writeln!(out, "{label}{value}") }
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_ellipsis_counts_towards_the_length() {
        assert_eq!(super::ellipsis("No such image", 8), "No such…");
    }
}
