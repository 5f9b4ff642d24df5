//! Filters of the image list. The current time is an argument.

use glob::{MatchOptions, Pattern};
use jiff::tz::TimeZone;
use skep_base::duration::parse_duration;
use skep_model::image::record::ImageRecord;

use crate::errors::ApiError;
use crate::query::{Filters, parse_timestamp};

/// Bounds on an image's creation time. Both are exclusive, as in Docker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct CreatedRange {
    after: Option<jiff::Timestamp>,
    before: Option<jiff::Timestamp>,
}

impl CreatedRange {
    /// Parses `since=IMAGE`, `before=IMAGE` and `until=TIME`, keeping the tightest bounds. `find`
    /// returns an image's creation time.
    pub(super) fn parse(
        filters: &Filters,
        now: jiff::Timestamp,
        find: impl Fn(&str) -> Result<String, ApiError>,
    ) -> Result<Self, ApiError> {
        let mut range = Self::default();
        for name in filters.values("since") {
            range.after = range.after.max(Some(created(&find(name)?)));
        }
        let earlier = |a: Option<jiff::Timestamp>, b| Some(a.map_or(b, |a| a.min(b)));
        for name in filters.values("before") {
            range.before = earlier(range.before, created(&find(name)?));
        }
        for text in filters.values("until") {
            range.before = earlier(range.before, parse_time(text, now)?);
        }
        Ok(range)
    }

    /// Whether this creation time is within the bounds.
    pub(super) fn contains(self, image: &str) -> bool {
        let created = created(image);
        self.after.is_none_or(|after| created > after)
            && self.before.is_none_or(|before| created < before)
    }
}

/// Parses an image's creation time; the Unix epoch if it is invalid.
pub(super) fn created(image: &str) -> jiff::Timestamp {
    image.parse().unwrap_or(jiff::Timestamp::UNIX_EPOCH)
}

/// Parses a duration before now (`24h`), Unix seconds with an optional fraction, RFC 3339, or a date
/// with an optional time in this node's time zone. `0` means the epoch, not a zero duration.
pub(super) fn parse_time(text: &str, now: jiff::Timestamp) -> Result<jiff::Timestamp, ApiError> {
    let ago =
        parse_duration(text).ok().filter(|_| text != "0").map(jiff::SignedDuration::from_nanos);
    if let Some(then) = ago.and_then(|ago| now.checked_sub(ago).ok()) {
        return Ok(then);
    }
    let bad = || ApiError::invalid(format!("invalid filter 'until=[{text}]': not a valid time"));
    parse_timestamp(text).or_else(|| parse_local_time(text)).ok_or_else(bad)
}

fn parse_local_time(text: &str) -> Option<jiff::Timestamp> {
    let time: jiff::civil::DateTime = text.parse().ok()?;
    let rules = std::fs::read("/etc/localtime").unwrap_or_default();
    TimeZone::tzif("", &rules).unwrap_or(TimeZone::UTC).to_timestamp(time).ok()
}

/// Applies `reference=name` and `reference=name:tag`, which may have wildcards. Drops
/// the tags that do not match, and returns whether any tag or digest does.
pub(super) fn filter_references(image: &mut ImageRecord, filters: &Filters) -> bool {
    let is_match = |name: &String| {
        let bare = name.split('@').next().unwrap_or(name);
        let untagged = bare.rsplit_once(':').map_or(bare, |(name, _)| name);
        filters.any("reference", |pattern| matches(pattern, bare) || matches(pattern, untagged))
    };
    image.repo_tags.retain(is_match);
    filters.values("reference").is_empty()
        || !image.repo_tags.is_empty()
        || image.repo_digests.iter().any(is_match)
}

/// Whether `pattern` matches all of `text`, as in Go's `path.Match`. No wildcard matches a slash, and
/// an invalid pattern matches nothing.
fn matches(pattern: &str, text: &str) -> bool {
    // In the crate's syntax, `**` crosses slashes, and `[!` starts a negated class.
    let mut characters = Vec::from_iter(pattern.replace("[^", "[!").chars());
    characters.dedup_by(|next, previous| (*previous, *next) == ('*', '*'));
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    Pattern::new(&String::from_iter(characters)).is_ok_and(|it| it.matches_with(text, options))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::query::Query;

    fn parse_range(filters: &str) -> Result<CreatedRange, ApiError> {
        let query = Query::parse(&format!("filters={filters}")).unwrap();
        let filters = query.filters(&["before", "since", "until"]).unwrap();
        CreatedRange::parse(&filters, "2024-01-10T00:00:00Z".parse().unwrap(), |name| match name {
            "old" => Ok("2024-01-01T00:00:00.25Z".to_owned()),
            "new" => Ok("2024-01-09T00:00:00Z".to_owned()),
            other => Err(ApiError::not_found(format!("No such image: {other}"))),
        })
    }

    #[test]
    fn filters_by_creation_time() {
        let days = ["2024-01-01T00:00:00.25Z", "2024-01-05T00:00:00Z", "2024-01-09T00:00:00Z", "?"];
        for (filters, expected) in [
            ("{}", [true, true, true, true]),
            (r#"{"since":["old"]}"#, [false, true, true, false]),
            (r#"{"before":["new"]}"#, [true, true, false, true]),
            (r#"{"since":["old"],"before":["new"]}"#, [false, true, false, false]),
            (r#"{"before":["new","old"]}"#, [false, false, false, true]),
            (r#"{"until":["48h"]}"#, [true, true, false, true]),
            (r#"{"until":["2024-01-05T00:00:00Z"]}"#, [true, false, false, true]),
            (r#"{"until":["1704067200.5"]}"#, [true, false, false, true]),
        ] {
            let range = parse_range(filters).unwrap();
            assert_eq!(days.map(|day| range.contains(day)), expected, "{filters}");
        }
        assert_eq!(parse_range(r#"{"since":["gone"]}"#).unwrap_err().status, 404);
        assert_eq!(parse_range(r#"{"until":["soon"]}"#).unwrap_err().status, 400);
    }

    #[test]
    fn reference_wildcards_do_not_match_slashes() {
        assert!(matches("web", "web") && matches("web:*", "web:1") && matches("*", "web"));
        assert!(matches("reg*/b*", "registry/bb") && !matches("*", "a/b") && !matches("we", "web"));
        assert!(matches("w?b:[0-9]", "web:1") && matches("web:[^2]", "web:1"));
        assert!(matches("**b", "web") && !matches("**", "a/b") && !matches("[", "["));
        assert!(!matches(&("*a".repeat(30) + "x"), &"a".repeat(60)));
    }
}
