//! Decides when the next round of a standby starts, and what fits between two rounds.
//!
//! **Invariant:** a round is due at most [`Settings::spacing_max`] after the start of the previous
//! one, whatever its pause and its duration. Only a failed round always adds a short delay.

use skep_base::time::{Span, Time};
use skep_model::standby::Settings;

/// The delay after a failed round. It doubles with each further failure.
const RETRY_DELAY: Span = Span::from_secs(2);

/// A short interval stretches to this multiple of the last pause.
const SPACING_PER_PAUSE: u64 = 4;

/// The longest slice of a comparison. A round before an image update may have to wait for one.
const SLICE_MAX: Span = Span::from_secs(10);

/// The first slice after a round lasts this long even if the next round is due, so that a
/// comparison ends however slow the rounds are.
const SLICE_MIN: Span = Span::from_millis(250);

/// Pauses are reported if each takes more than this percentage of the time, for this long.
const PAUSE_PERCENT_MAX: u64 = 5;
const LONG_PAUSES_TOLERATED: Span = Span::from_secs(170);

/// When the round after a successful one is due.
pub(super) fn after_success(settings: &Settings, start: Time, end: Time, pause: Span) -> Time {
    let after_pause = start + Span(pause.0.saturating_mul(SPACING_PER_PAUSE));
    let stretched = after_rest(settings, start, end).max(after_pause);
    stretched.max(start + settings.interval).min(start + settings.spacing_max())
}

/// When a failed round is repeated. `earlier_failures` have preceded it.
pub(super) fn after_failure(
    settings: &Settings,
    start: Time,
    end: Time,
    earlier_failures: u32,
) -> Time {
    let backoff = Span(RETRY_DELAY.0 << earlier_failures.min(20)).min(settings.interval);
    let stretched = after_rest(settings, start, end).max(end + backoff);
    stretched.min(start + settings.spacing_max()).max(end + RETRY_DELAY.min(settings.interval))
}

/// Slow rounds leave the disks some time for the services.
fn after_rest(settings: &Settings, start: Time, end: Time) -> Time {
    end + end.since(start).min(settings.interval)
}

/// The slices of a comparison. They take half of the time between the rounds.
#[derive(Debug, Default)]
pub(super) struct Slices {
    /// `None` unless a comparison is unfinished.
    next: Option<Time>,
    /// The start of the latest slice since the last round.
    last_start: Option<Time>,
}

impl Slices {
    pub(super) fn after_round(now: Time, is_comparing: bool) -> Self {
        Self { next: is_comparing.then_some(now), last_start: None }
    }

    /// When the next slice may start.
    pub(super) const fn due(&self) -> Option<Time> {
        self.next
    }

    /// The length of a slice that starts now, unless the next round is too near.
    pub(super) fn begin(&mut self, now: Time, round_due: Time) -> Option<Span> {
        let length = Span(round_due.since(now).0 / 2).min(SLICE_MAX);
        // The end of the slice, or else the next round, sets the time again.
        self.next = None;
        if length < SLICE_MIN && self.last_start.is_some() {
            return None;
        }
        self.last_start = Some(now);
        Some(length.max(SLICE_MIN))
    }

    pub(super) fn end(&mut self, now: Time, is_comparing: bool) {
        self.next = self.last_start.filter(|_| is_comparing).map(|start| now + now.since(start));
    }
}

/// Notices when the pauses keep taking too much of the time.
#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The start of the first round of an unbroken series with long pauses.
    long_since: Option<Time>,
    lasting_percent: Option<u64>,
}

impl Pauses {
    pub(super) fn record(&mut self, start: Time, pause: Span, next_round: Time) {
        let spacing = next_round.since(start).0.max(pause.0).max(1);
        let percent = pause.0.saturating_mul(100).div_ceil(spacing);
        if percent <= PAUSE_PERCENT_MAX {
            *self = Self::default();
        } else if start.since(*self.long_since.get_or_insert(start)) >= LONG_PAUSES_TOLERATED {
            self.lasting_percent = Some(percent);
        }
    }

    pub(super) const fn lasting_percent(&self) -> Option<u64> {
        self.lasting_percent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Time {
        Time::default() + Span::from_secs(seconds)
    }

    fn settings(interval: u64, max_age: Option<u64>) -> Settings {
        let interval = Span::from_secs(interval);
        Settings { interval, max_age: max_age.map(Span::from_secs), ..Settings::default() }
    }

    #[test]
    fn only_a_short_interval_stretches_and_never_beyond_a_minute() {
        // The interval, the maximum age, a round's duration and pause, and the start of the next.
        let table = [
            (60, None, 1, 0, 60),
            (60, None, 20, 19, 60),
            (60, None, 50, 1, 60),
            (60, Some(3_600), 50, 19, 60),
            (600, None, 500, 19, 600),
            (10, None, 1, 1, 10),
            (10, None, 8, 0, 16),
            (10, None, 5, 5, 20),
            (10, None, 20, 19, 60),
            (10, Some(30), 20, 19, 20),
        ];
        for row @ (interval, max_age, duration, pause, next) in table {
            let settings = settings(interval, max_age);
            let due = after_success(&settings, at(0), at(duration), Span::from_secs(pause));
            assert_eq!(due, at(next), "{row:?}");
        }
    }

    #[test]
    fn a_failed_round_is_repeated_within_the_interval() {
        // A round's duration, the earlier failures, and the start of the next round.
        for row @ (duration, failures, next) in
            [(0, 0, 2), (1, 2, 9), (1, 30, 60), (40, 0, 60), (100, 0, 102)]
        {
            let due = after_failure(&Settings::default(), at(0), at(duration), failures);
            assert_eq!(due, at(next), "{row:?}");
        }
    }
}
