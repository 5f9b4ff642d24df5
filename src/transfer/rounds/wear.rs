//! Measures how much a standby writes in a day.

use std::time::{Duration, Instant};

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The weight of a round halves after this time, so that the average follows a new interval.
const HALF_LIFE: Duration = Duration::from_secs(3 * 3_600);

/// A moving average.
#[derive(Debug, Default)]
pub struct Wear {
    bytes: u64,
    time: Duration,
    /// `None` until a round has succeeded. That round may have been the first copy.
    last_round: Option<Instant>,
}

impl Wear {
    /// The bytes that this thread has written to files. Sending on a socket does not count.
    pub fn written_by_thread() -> Option<u64> {
        let text = std::fs::read_to_string("/proc/thread-self/io").ok()?;
        text.lines().find_map(|it| it.strip_prefix("wchar: ")?.parse().ok())
    }

    /// Adds the writes of a round, and returns the daily amount.
    pub fn add(&mut self, now: Instant, bytes: u64, has_succeeded: bool) -> Option<u64> {
        let previous = self.last_round;
        self.last_round = (has_succeeded || previous.is_some()).then_some(now);
        self.time += now - previous?;
        self.bytes += bytes;
        if self.time > 2 * HALF_LIFE {
            (self.bytes, self.time) = (self.bytes / 2, self.time / 2);
        }
        (u128::from(self.bytes) * DAY.as_millis())
            .checked_div(self.time.as_millis())?
            .try_into()
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_rounds_count_but_not_the_first_copy() {
        let (mut wear, start) = (Wear::default(), Instant::now());
        let rounds = [(0, 900, false), (1, 900, true), (2, 10, false), (3, 30, true)];
        let daily = rounds.map(|(hour, bytes, ok)| wear.add(start + DAY / 24 * hour, bytes, ok));
        assert_eq!(daily, [None, None, Some(240), Some(480)]);
    }
}
