//! Minimum download throughput, so that a very slow registry cannot block a pull, or the slots that
//! all pulls share, forever. The caller passes in the time.

use std::time::{Duration, Instant};

/// Throughput limits for a download.
#[derive(Clone, Debug)]
pub struct PaceLimits {
    /// Measurement interval.
    pub window: Duration,
    /// The attempt is aborted as stalled if a window has fewer bytes than this.
    pub window_bytes_min: u64,
    /// If a window has fewer bytes than this, the download continues but no longer counts towards
    /// [`parallel_max`](super::RegistryConfig::parallel_max), since it causes little load.
    pub window_bytes_slow: u64,
    /// Timeout for downloading a manifest, a configuration or a token.
    pub document: Duration,
}

impl Default for PaceLimits {
    /// The minimum is 1 KiB/s, which even the slowest mobile links reach. The slow threshold is
    /// about a third of 1 Mbit/s.
    fn default() -> Self {
        Self {
            window: Duration::from_secs(30),
            window_bytes_min: 30 * 1024,
            window_bytes_slow: 30 * 40 * 1024,
            document: Duration::from_secs(60),
        }
    }
}

/// The result of a throughput check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen {
    /// Fast enough, or the window is not over yet.
    Fine,
    /// Slow, but still progressing.
    Slow,
    /// Stalled: only this many bytes arrived in the window.
    Stopped(u64),
}

/// Measures the throughput of one download attempt.
#[derive(Debug)]
pub(super) struct Pace {
    since: Instant,
    bytes: u64,
}

impl Pace {
    /// Starts measuring with `bytes` already downloaded.
    pub(super) fn new(now: Instant, bytes: u64) -> Self {
        Self { since: now, bytes }
    }

    /// Checks the throughput, given the total `bytes` downloaded so far.
    pub(super) fn look(&mut self, limits: &PaceLimits, now: Instant, bytes: u64) -> Seen {
        let took = now.saturating_duration_since(self.since);
        if took < limits.window {
            return Seen::Fine;
        }
        let came = bytes.saturating_sub(self.bytes);
        // A slow read can delay the check, so scale the thresholds to the elapsed time.
        let is_under = |window_bytes: u64| {
            u128::from(came) * limits.window.as_millis()
                < u128::from(window_bytes) * took.as_millis()
        };
        let seen = match (is_under(limits.window_bytes_min), is_under(limits.window_bytes_slow)) {
            (true, _) => Seen::Stopped(came),
            (false, true) => Seen::Slow,
            (false, false) => Seen::Fine,
        };
        *self = Self { since: now, bytes };
        seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_window_is_measured_separately() {
        let limits = PaceLimits {
            window: Duration::from_secs(10),
            window_bytes_min: 100,
            window_bytes_slow: 1_000,
            ..PaceLimits::default()
        };
        let start = Instant::now();
        let at = |secs: u64| start + Duration::from_secs(secs);
        let mut pace = Pace::new(start, 5_000);
        let mut look = |secs, bytes| pace.look(&limits, at(secs), bytes);
        assert_eq!(look(9, 5_000), Seen::Fine, "not over yet");
        assert_eq!(look(10, 6_000), Seen::Fine);
        assert_eq!(
            look(19, 6_000),
            Seen::Fine,
            "the previous window no longer counts, and this one has not ended"
        );
        assert_eq!(look(20, 6_999), Seen::Slow);
        assert_eq!(look(30, 7_098), Seen::Stopped(99));
        assert_eq!(look(40, 7_198), Seen::Slow);
        assert_eq!(look(60, 7_397), Seen::Stopped(199), "two windows in one check");
        assert_eq!(look(80, 9_397), Seen::Fine);
    }
}
