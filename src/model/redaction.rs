//! Finds the messages that the read-only socket and the dashboard must not show.

/// Whether a message may quote a template, which can be the value of a variable or a config.
///
/// The filter looks at text on purpose. Such an error becomes part of many other messages, also of
/// those that other nodes send, and a false match only hides a message.
#[must_use]
pub fn may_quote_template(message: &str) -> bool {
    message.contains("expanding ") || message.contains("failed to expand ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_template_error_is_found() {
        for (message, expected) in [
            ("expanding env failed: expanding \"A={{\": unclosed action", true),
            ("expanding hostname failed: unclosed action", true),
            ("failed to expand templated secret db: unclosed action", true),
            ("task: non-zero exit (1)", false),
        ] {
            assert_eq!(may_quote_template(message), expected, "{message}");
        }
    }
}
