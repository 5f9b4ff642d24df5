//! Minimum download throughput, so that a very slow registry cannot block a pull, or the slots that
//! all pulls share, forever. The caller passes in the time.

use std::time::{Duration, Instant};

/// Throughput limits for a download.
#[derive(Clone, Debug)]
pub struct ThroughputLimits {
    /// Measurement interval.
    pub window: Duration,
    /// The attempt is aborted as stalled if a window has fewer bytes than this.
    pub window_bytes_min: u64,
    /// If a window has fewer bytes than this, the download continues but no longer counts towards
    /// [`parallel_max`](super::RegistryConfig::parallel_max), since it causes little load.
    pub window_bytes_slow: u64,
    /// Timeout for downloading a manifest, a configuration or a token.
    pub document_timeout: Duration,
}

impl Default for ThroughputLimits {
    /// The minimum is 1 KiB/s, which even the slowest mobile links reach. The slow threshold is
    /// about a third of 1 Mbit/s.
    fn default() -> Self {
        Self {
            window: Duration::from_secs(30),
            window_bytes_min: 30 * 1024,
            window_bytes_slow: 30 * 40 * 1024,
            document_timeout: Duration::from_secs(60),
        }
    }
}

/// The result of a throughput check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Throughput {
    /// Fast enough, or the window is not over yet.
    Normal,
    /// Slow, but still progressing.
    Slow,
    /// Stalled: only this many bytes arrived in the window.
    Stalled(u64),
}

/// Measures the throughput of one download attempt.
#[derive(Debug)]
pub(super) struct ThroughputMeter {
    window_start: Instant,
    bytes: u64,
}

impl ThroughputMeter {
    /// Starts measuring with `bytes` already downloaded.
    pub(super) fn new(now: Instant, bytes: u64) -> Self {
        Self { window_start: now, bytes }
    }

    /// Checks the throughput, given the total `bytes` downloaded so far.
    pub(super) fn check(
        &mut self,
        limits: &ThroughputLimits,
        now: Instant,
        bytes: u64,
    ) -> Throughput {
        let elapsed = now.saturating_duration_since(self.window_start);
        if elapsed < limits.window {
            return Throughput::Normal;
        }
        let received = bytes.saturating_sub(self.bytes);
        // A slow read can delay the check, so scale the thresholds to the elapsed time.
        let is_under = |window_bytes: u64| {
            u128::from(received) * limits.window.as_millis()
                < u128::from(window_bytes) * elapsed.as_millis()
        };
        let throughput =
            match (is_under(limits.window_bytes_min), is_under(limits.window_bytes_slow)) {
                (true, _) => Throughput::Stalled(received),
                (false, true) => Throughput::Slow,
                (false, false) => Throughput::Normal,
            };
        *self = Self { window_start: now, bytes };
        throughput
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_window_is_measured_separately() {
        let limits = ThroughputLimits {
            window: Duration::from_secs(10),
            window_bytes_min: 100,
            window_bytes_slow: 1_000,
            ..ThroughputLimits::default()
        };
        let start = Instant::now();
        let at = |secs: u64| start + Duration::from_secs(secs);
        let mut meter = ThroughputMeter::new(start, 5_000);
        let mut check = |secs, bytes| meter.check(&limits, at(secs), bytes);
        assert_eq!(check(9, 5_000), Throughput::Normal, "not over yet");
        assert_eq!(check(10, 6_000), Throughput::Normal);
        assert_eq!(
            check(19, 6_000),
            Throughput::Normal,
            "the previous window no longer counts, and this one has not ended"
        );
        assert_eq!(check(20, 6_999), Throughput::Slow);
        assert_eq!(check(30, 7_098), Throughput::Stalled(99));
        assert_eq!(check(40, 7_198), Throughput::Slow);
        assert_eq!(check(60, 7_397), Throughput::Stalled(199), "two windows in one check");
        assert_eq!(check(80, 9_397), Throughput::Normal);
    }
}
