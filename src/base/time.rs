//! Timestamps and durations as plain numbers, passed in as arguments.
//!
//! [`Time`] is monotonic and meaningless after a reboot. [`Wall`] is for display and may jump. This
//! module never reads a clock; `skep_os::clock` does.

use std::fmt;
use std::ops::{Add, Sub};

use jiff::civil::{DateTime, datetime};
use serde::{Deserialize, Serialize};

/// A monotonic timestamp: microseconds since an origin that is fixed for one process run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub u64);

/// A length of time in microseconds.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Span(pub u64);

/// Wall-clock time in microseconds since the Unix epoch. Never the sole basis of a decision.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Wall(pub u64);

/// Both clocks, read once per event loop iteration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Now {
    /// For deadlines.
    pub mono: Time,
    /// For display.
    pub wall: Wall,
}

impl Span {
    pub const ZERO: Self = Self(0);

    /// A span of whole milliseconds.
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(millis.saturating_mul(1_000))
    }

    /// A span of whole seconds.
    #[must_use]
    pub const fn from_secs(secs: u64) -> Self {
        Self(secs.saturating_mul(1_000_000))
    }

    /// Converts from Docker's nanoseconds, rounding up so that a non-zero delay stays non-zero.
    #[must_use]
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos.div_ceil(1_000))
    }

    /// Docker's nanoseconds.
    #[must_use]
    pub const fn as_nanos(self) -> u64 {
        self.0.saturating_mul(1_000)
    }

    /// As the standard library's type, for calls that wait.
    #[must_use]
    pub const fn as_std(self) -> std::time::Duration {
        std::time::Duration::from_micros(self.0)
    }
}

impl Time {
    /// Time elapsed since `earlier`, saturating at zero.
    #[must_use]
    pub const fn since(self, earlier: Self) -> Span {
        Span(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Span> for Time {
    type Output = Self;
    fn add(self, span: Span) -> Self {
        Self(self.0.saturating_add(span.0))
    }
}

impl Sub<Span> for Time {
    type Output = Self;
    fn sub(self, span: Span) -> Self {
        Self(self.0.saturating_sub(span.0))
    }
}

impl Add for Span {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        Self(self.0.saturating_add(other.0))
    }
}

impl Wall {
    /// The date and the time in UTC. The calendar ends with the year 9999.
    #[must_use]
    pub fn civil(self) -> DateTime {
        let since_epoch = std::time::Duration::from_micros(self.0);
        datetime(1970, 1, 1, 0, 0, 0, 0).saturating_add(since_epoch)
    }
}

impl fmt::Display for Wall {
    /// RFC 3339 in UTC, as Go writes it and the Engine API shows it: without zeros at the end of the
    /// fraction. `{:#}` keeps all six digits, for columns.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = self.civil();
        if f.alternate() { write!(f, "{time:.6}Z") } else { write!(f, "{time}Z") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wall_prints_rfc3339() {
        assert_eq!(Wall(0).to_string(), "1970-01-01T00:00:00Z");
        assert_eq!(format!("{:#}", Wall(0)), "1970-01-01T00:00:00.000000Z");
        assert_eq!(Wall(100).to_string(), "1970-01-01T00:00:00.0001Z");
        assert_eq!(Wall(951_782_400_000_001).to_string(), "2000-02-29T00:00:00.000001Z");
        assert_eq!(Wall(1_795_343_445_500_000).to_string(), "2026-11-22T10:30:45.5Z");
        assert_eq!(Wall(253_402_300_799_000_000).to_string(), "9999-12-31T23:59:59Z");
        assert_eq!(format!("{:#}", Wall(u64::MAX)), "9999-12-31T23:59:59.999999Z");
    }

    #[test]
    fn spans_round_up_and_saturate_at_zero() {
        assert_eq!(Span::from_nanos(1), Span(1));
        assert_eq!(Time(5).since(Time(9)), Span::ZERO);
    }
}
