//! Drops the repetitions of an error or a warning from a log.
//!
//! A record is a repetition if the same text occurred within [`QUIET_PERIOD`]. An informational
//! record may report a recovery, as of a node that was down, so warnings after it count as new.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::{Duration, Instant};

use log::Level;

/// Longer than the backoff of any retry loop.
const QUIET_PERIOD: Duration = Duration::from_secs(120);

/// A text that keeps recurring is logged again after this long.
const REMINDER_INTERVAL: Duration = Duration::from_secs(3_600);

/// Limit on the texts that are remembered. A further one replaces the least recent.
const TEXTS_MAX: usize = 64;

#[derive(Debug)]
struct Seen {
    hash: u64,
    level: Level,
    logged: Instant,
    occurred: Instant,
    dropped: u64,
}

/// The recent errors and warnings, least recent first.
#[derive(Debug, Default)]
pub struct Repeats(Vec<Seen>);

impl Repeats {
    pub const fn new() -> Self {
        Self(Vec::new())
    }

    /// Returns the text to log, or `None` for a repetition.
    pub fn filter(&mut self, now: Instant, level: Level, text: String) -> Option<String> {
        if level == Level::Info {
            self.0.retain(|it| it.level == Level::Error);
        }
        if level > Level::Warn {
            return Some(text);
        }
        let mut hasher = DefaultHasher::new();
        text.hash(&mut hasher);
        let hash = hasher.finish();
        let last = self.0.iter().position(|it| it.hash == hash).map(|index| self.0.remove(index));
        if self.0.len() >= TEXTS_MAX {
            self.0.remove(0);
        }
        let dropped = last.as_ref().map_or(0, |it| it.dropped);
        let is_repeated =
            |it: &Seen| now - it.occurred < QUIET_PERIOD && now - it.logged < REMINDER_INTERVAL;
        if let Some(last) = last.filter(is_repeated) {
            self.0.push(Seen { occurred: now, dropped: dropped + 1, ..last });
            return None;
        }
        self.0.push(Seen { hash, level, logged: now, occurred: now, dropped: 0 });
        Some(if dropped == 0 {
            text
        } else {
            format!("{text} ({dropped} repetitions were not logged)")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_is_logged_again_only_after_a_pause_or_a_possible_recovery() {
        let (start, mut repeats) = (Instant::now(), Repeats::new());
        for (secs, level, text, expected) in [
            (0, Level::Error, "full", Some("full")),
            (1, Level::Warn, "down", Some("down")),
            (2, Level::Error, "full", None),
            (3, Level::Warn, "down", None),
            (4, Level::Info, "ready", Some("ready")),
            (4, Level::Info, "ready", Some("ready")),
            (5, Level::Warn, "down", Some("down")),
            (121, Level::Error, "full", None),
            (241, Level::Error, "full", Some("full (2 repetitions were not logged)")),
        ] {
            let logged = repeats.filter(start + Duration::from_secs(secs), level, text.to_owned());
            assert_eq!(logged.as_deref(), expected, "after {secs} s");
        }
    }

    #[test]
    fn a_lasting_error_is_logged_hourly_among_any_number_of_others() {
        let (start, mut repeats) = (Instant::now(), Repeats::new());
        let mut log = |secs| {
            let now = start + Duration::from_secs(secs);
            repeats.filter(now, Level::Error, format!("other {secs}"));
            repeats.filter(now, Level::Error, "full".to_owned())
        };
        let lines: Vec<String> = (0..7_200).filter_map(&mut log).collect();
        assert_eq!(lines, ["full", "full (3599 repetitions were not logged)"]);
        assert_eq!(repeats.0.len(), TEXTS_MAX);
    }
}
