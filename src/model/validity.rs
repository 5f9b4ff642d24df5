//! Certificate validity and renewal on boards that may have no real-time clock. The caller supplies
//! all times.
//!
//! * Certificates start at [`Times::base`], which a clock stuck in 1970 cannot lower and which
//!   never causes an expiry by itself.
//! * The system clock is trusted only if it is not before the build time, and only the end date is
//!   checked, so a certificate from an issuer with a fast clock is valid.
//! * An expired certificate can be renewed, so a wrong verdict costs only a renewal.

use crate::base::rng::Rng;
use crate::base::time::{Now, Span, Wall};

const DAY: Span = Span::from_secs(86_400);

/// Default lifetime of a node certificate (swarmkit `ca/certificates.go`).
pub const CERTIFICATE_LIFE: Span = Span::from_secs(90 * 86_400);

/// Minimum configurable lifetime (swarmkit `ca/certificates.go`, `MinNodeCertExpiration`).
pub const CERTIFICATE_LIFE_MIN: Span = Span::from_secs(3_600);

/// 9999-12-31T00:00:00Z, which means no expiry (RFC 5280 section 4.1.2.5).
pub const NO_END: Wall = Wall(253_402_214_400_000_000);

/// A larger jump relative to the monotonic clock means that the wall clock was set.
const STEP: Span = DAY;

/// The time sources available to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    pub system: Wall,
    /// When this program was built.
    pub build: Wall,
    /// The start of the root certificate's validity.
    pub root_not_before: Wall,
    /// The newest timestamp in the Raft log.
    pub newest_in_log: Wall,
}

impl Times {
    /// The start time for new certificates: the latest of all time sources.
    #[must_use]
    pub fn base(&self) -> Wall {
        self.system.max(self.build).max(self.root_not_before).max(self.newest_in_log)
    }

    /// Whether the system clock is plausible, that is, not before the build time.
    #[must_use]
    pub fn judges(&self) -> bool {
        self.system >= self.build
    }
}

/// A certificate's validity period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Wall,
    pub not_after: Wall,
}

/// The result of a certificate's expiry check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The local clock is implausible. Only the chain, role and removal list are checked.
    Unjudged,
    /// Not expired.
    Current,
    /// Accepted only for a renewal request.
    Expired,
}

/// Checks the expiry of a certificate that ends at `not_after`.
#[must_use]
pub fn standing(not_after: Wall, times: &Times) -> Standing {
    if !times.judges() {
        Standing::Unjudged
    } else if times.system > not_after {
        Standing::Expired
    } else {
        Standing::Current
    }
}

/// The node's current certificate, as input for [`renewal_due`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    pub validity: Validity,
    /// The system time when the node received it.
    pub received: Wall,
    /// How long this process has run since then, by the monotonic clock.
    pub elapsed: Span,
}

impl Validity {
    /// A period that starts at `base`, capped at [`NO_END`].
    #[must_use]
    pub fn from_base(base: Wall, life: Span) -> Self {
        let not_after = Wall(base.0.saturating_add(life.0)).min(NO_END);
        Self { not_before: base.min(not_after), not_after }
    }

    /// The length of the period.
    #[must_use]
    pub const fn life(self) -> Span {
        Span(self.not_after.0.saturating_sub(self.not_before.0))
    }

    /// The age at which to renew: 50 to 80 % of the lifetime, derived from `seed` so that nodes
    /// that joined together do not renew together.
    #[must_use]
    pub fn renewed_after(self, seed: u64) -> Span {
        let permille = 500 + u128::from(Rng::new(seed).below(301));
        Span(u64::try_from(u128::from(self.life().0) * permille / 1_000).unwrap_or(u64::MAX))
    }
}

/// Whether [`Validity::renewed_after`] has elapsed by the certificate's dates, the wall time since
/// receipt, or the monotonic time since receipt. The clock may have been wrong at any point, so no
/// single measure suffices.
#[must_use]
pub fn renewal_due(held: &Held, seed: u64, times: &Times) -> bool {
    let after = held.validity.renewed_after(seed);
    let by_dates =
        times.judges() && times.system.0.saturating_sub(held.validity.not_before.0) >= after.0;
    let by_clock = times.judges()
        && held.received >= times.build
        && times.system.0.saturating_sub(held.received.0) >= after.0;
    by_dates || by_clock || held.elapsed >= after
}

/// Whether the wall clock jumped by more than a day between two readings. The leader then reissues
/// all certificates.
#[must_use]
pub const fn clock_stepped(earlier: Now, later: Now) -> bool {
    let expected = earlier.wall.0.saturating_add(later.mono.since(earlier.mono).0);
    expected.abs_diff(later.wall.0) > STEP.0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::time::Time;

    const YEAR: u64 = 365 * DAY.0;
    const BUILD: Wall = Wall(56 * YEAR);

    fn times(system: u64) -> Times {
        Times { system: Wall(system), build: BUILD, ..Times::default() }
    }

    #[test]
    fn base_is_the_latest_time_source() {
        let log = Times { newest_in_log: Wall(57 * YEAR), ..times(0) };
        let root = Times { root_not_before: Wall(58 * YEAR), ..log };
        let system = Times { system: Wall(59 * YEAR), ..root };
        assert_eq!(times(0).base(), BUILD);
        assert_eq!(log.base(), Wall(57 * YEAR));
        assert_eq!(root.base(), Wall(58 * YEAR));
        assert_eq!(system.base(), Wall(59 * YEAR));
    }

    #[test]
    fn only_a_plausible_system_clock_expires_certificates() {
        let end = Wall(57 * YEAR);
        for (times, expected) in [
            (times(0), Standing::Unjudged),
            (times(BUILD.0 - 1), Standing::Unjudged),
            (times(BUILD.0), Standing::Current),
            (times(end.0), Standing::Current),
            (times(end.0 + 1), Standing::Expired),
            (times(71 * YEAR), Standing::Expired),
            (Times { newest_in_log: Wall(71 * YEAR), ..times(BUILD.0) }, Standing::Current),
            (Times { newest_in_log: Wall(71 * YEAR), ..times(0) }, Standing::Unjudged),
        ] {
            assert_eq!(standing(end, &times), expected, "{times:?}");
        }
    }

    #[test]
    fn validity_is_capped_at_no_end() {
        let validity = Validity::from_base(NO_END, CERTIFICATE_LIFE);
        assert_eq!(validity, Validity { not_before: NO_END, not_after: NO_END });
        assert_eq!(NO_END.to_string(), "9999-12-31T00:00:00Z");
        assert_eq!(Validity::from_base(BUILD, CERTIFICATE_LIFE).life(), CERTIFICATE_LIFE);
    }

    #[test]
    fn renewal_is_spread_between_50_and_80_percent() {
        let validity = Validity::from_base(BUILD, Span(1_000_000));
        let points: std::collections::BTreeSet<u64> =
            (0..1_000).map(|seed| validity.renewed_after(seed).0).collect();
        assert!(points.first().is_some_and(|first| (500_000..520_000).contains(first)));
        assert!(points.last().is_some_and(|last| (780_000..=800_000).contains(last)));
        assert_eq!(validity.renewed_after(7), validity.renewed_after(7));
    }

    #[test]
    fn any_measure_makes_a_renewal_due() {
        let validity = Validity::from_base(BUILD, CERTIFICATE_LIFE);
        let fresh = Held { validity, received: BUILD, elapsed: Span::ZERO };
        let before = Span(44 * DAY.0);
        let after = Span(73 * DAY.0);
        let at = |span: Span| times(BUILD.0 + span.0);
        assert!(!renewal_due(&fresh, 1, &at(before)));
        assert!(renewal_due(&fresh, 1, &at(after)));
        // A board without a clock counts the time that it runs.
        assert!(!renewal_due(&Held { elapsed: before, ..fresh }, 1, &times(0)));
        assert!(renewal_due(&Held { elapsed: after, ..fresh }, 1, &times(0)));
        // Issued by a clock that was 14 years ahead.
        let ahead = Validity::from_base(Wall(BUILD.0 + 14 * YEAR), CERTIFICATE_LIFE);
        let held = Held { validity: ahead, ..fresh };
        assert!(!renewal_due(&held, 1, &at(before)));
        assert!(renewal_due(&held, 1, &at(after)));
        // Received in 1970, before the clock was set: the time of receipt is ignored.
        let early = Held { received: Wall(0), ..fresh };
        assert!(!renewal_due(&early, 1, &at(before)));
    }

    #[test]
    fn clock_steps_over_a_day_are_detected_in_both_directions() {
        let at = |mono, wall| Now { mono: Time(mono), wall: Wall(wall) };
        let start = at(0, 100 * DAY.0);
        for (later, stepped) in [
            (at(5 * DAY.0, 105 * DAY.0), false),
            (at(0, 101 * DAY.0), false),
            (at(0, 99 * DAY.0), false),
            (at(0, 101 * DAY.0 + 1), true),
            (at(0, 99 * DAY.0 - 1), true),
            (at(DAY.0, 99 * DAY.0), true),
        ] {
            assert_eq!(clock_stepped(start, later), stepped, "{later:?}");
        }
    }
}
