//! "Did you mean" suggestions: finds the known name closest to a mistyped one.

/// Maximum edit distance for a suggestion.
const EDITS_MAX: usize = 2;

/// The known name with the smallest edit distance, or else the shortest that starts with `typed`. A
/// name ending in `-rm` is the last resort.
pub fn nearest<'a>(
    typed: &str,
    candidates: impl Iterator<Item = &'a str> + Clone,
) -> Option<&'a str> {
    let limit = EDITS_MAX.min(typed.chars().count().div_ceil(3));
    let close = candidates
        .clone()
        .map(|name| (strsim::osa_distance(typed, name), name))
        .filter(|(distance, _)| *distance <= limit)
        .min();
    let by_prefix = || {
        let prefixed = candidates.filter(|name| typed.len() > 2 && name.starts_with(typed));
        // A user who passes `--env` to `update` wants to add a value, not remove one.
        prefixed.min_by_key(|name| (name.ends_with("-rm"), name.len()))
    };
    close.map(|(_, name)| name).or_else(by_prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typos_suggest_the_intended_name() {
        let candidates = ["replicas", "publish", "env", "env-file", "limit-memory"];
        for (typed, expected) in [
            ("replica", Some("replicas")),
            ("relpicas", Some("replicas")),
            ("evn", Some("env")),
            ("limit-mem", Some("limit-memory")),
            ("bogus-flag", None),
            ("x", None),
        ] {
            assert_eq!(nearest(typed, candidates.iter().copied()), expected, "{typed}");
        }
        let candidates = ["env-rm", "env-add", "publish-add", "publish-rm", "secret-rm"];
        for (typed, expected) in
            [("env", "env-add"), ("publish", "publish-add"), ("secret", "secret-rm")]
        {
            assert_eq!(nearest(typed, candidates.iter().copied()), Some(expected), "{typed}");
        }
    }
}
