//! Formats an error with its chain of causes, for logs and user-facing messages.

use std::error::Error;

/// Formats as `error: cause: next cause`, skipping a cause that the text already ends with.
#[must_use]
pub fn format(error: &dyn Error) -> String {
    let mut out = error.to_string();
    let mut next = error.source();
    while let Some(cause) = next {
        let cause_text = cause.to_string();
        if !out.ends_with(&cause_text) {
            out.push_str(": ");
            out.push_str(&cause_text);
        }
        next = cause.source();
    }
    out
}

/// Formats as `context: error: cause`.
#[must_use]
pub fn with_context(context: &str, error: &dyn Error) -> String {
    format!("{context}: {}", format(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot read a.txt")]
    struct Outer(#[source] std::io::Error);

    #[test]
    fn causes_are_appended() {
        let outer = Outer(std::io::Error::other("disk is gone"));
        assert_eq!(format(&outer), "cannot read a.txt: disk is gone");
    }
}
