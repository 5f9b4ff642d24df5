//! Formats Engine API timestamps as human-readable ages and dates.

use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use jiff::tz::TimeZone;
use skep_base::duration::human_duration;

/// Parses an RFC 3339 time into Unix microseconds; `None` if it is unset or invalid.
#[must_use]
pub(crate) fn parse_micros(time: &str) -> Option<i64> {
    time.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_microsecond)
}

/// The current Unix time in seconds.
#[must_use]
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs())
}

/// The current Unix time in microseconds.
#[must_use]
pub(crate) fn now_micros() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}

/// Formats an age such as `5 minutes ago`. `now` is in Unix microseconds, because whole seconds
/// would give ages up to a second older than Docker's.
#[must_use]
pub(crate) fn ago(time: &str, now: i64) -> String {
    match parse_micros(time).filter(|timestamp| *timestamp >= 0) {
        Some(timestamp) => {
            let seconds = now.saturating_sub(timestamp).max(0).unsigned_abs() / 1_000_000;
            format!("{} ago", human_duration(seconds))
        }
        None => String::new(),
    }
}

/// Such as `2026-03-01T14:00:00+01:00 (3 minutes ago)`.
#[must_use]
pub(crate) fn describe(time: &str) -> String {
    let parsed = time.parse::<jiff::Timestamp>().unwrap_or_default();
    let local = parsed.display_with_offset(local_zone().to_offset(parsed));
    format!("{local} ({})", ago(time, now_micros()).to_lowercase())
}

/// `2026-11-22 10:21:42.297617547 +0000 utc`, as `node inspect --pretty` prints it.
#[must_use]
pub(crate) fn format_date(time: &str) -> String {
    time.trim_end_matches('Z').replacen('T', " ", 1) + " +0000 utc"
}

/// The user's time zone: `TZ`, else the system's, else UTC.
#[must_use]
pub(crate) fn local_zone() -> TimeZone {
    let path = match std::env::var("TZ") {
        Ok(name) => match TimeZone::posix(&name) {
            Ok(parsed) => return parsed,
            // `join` keeps an absolute path unchanged.
            Err(_) => Path::new("/usr/share/zoneinfo").join(name.trim_start_matches(':')),
        },
        Err(_) => PathBuf::from("/etc/localtime"),
    };
    let rules = std::fs::read(path).ok().and_then(|bytes| TimeZone::tzif("", &bytes).ok());
    rules.unwrap_or(TimeZone::UTC)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ages_are_counted_from_now() {
        assert_eq!(ago("1970-01-01T00:01:00.5Z", 180_500_000), "2 minutes ago");
        assert_eq!(ago("1970-01-01T00:01:00Z", 0), "Less than a second ago");
        assert_eq!(ago("1970-01-01T00:00:01.9Z", 11_800_000), "9 seconds ago");
        assert_eq!(ago("", 5), "");
        assert_eq!(format_date("2026-11-22T10:21:42.29Z"), "2026-11-22 10:21:42.29 +0000 utc");
    }
}
