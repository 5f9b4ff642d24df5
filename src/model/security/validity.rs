//! Certificate validity and renewal on boards that may have no real-time clock. The caller supplies
//! all times.
//!
//! * Certificates start at [`TimeSources::base`], which a clock stuck in 1970 cannot lower and which
//!   never causes an expiry by itself.
//! * The system clock is trusted only if it is not before the build time, and only the end date is
//!   checked, so a certificate from an issuer with a fast clock is valid.
//! * An expired certificate can be renewed, so a wrong verdict costs only a renewal.

use skep_base::rng::Rng;
use skep_base::time::{Now, Span, Wall};

const DAY: Span = Span::from_secs(86_400);

/// Default lifetime of a node certificate (swarmkit `ca/certificates.go`).
pub const CERTIFICATE_LIFETIME: Span = Span::from_secs(90 * 86_400);

/// Minimum configurable lifetime (swarmkit `ca/certificates.go`, `MinNodeCertExpiration`).
pub const CERTIFICATE_LIFETIME_MIN: Span = Span::from_secs(3_600);

/// 9999-12-31T00:00:00Z, which means no expiry (RFC 5280 section 4.1.2.5).
pub const NO_EXPIRY: Wall = Wall(253_402_214_400_000_000);

/// A larger jump relative to the monotonic clock means that the wall clock was set.
const CLOCK_STEP_THRESHOLD: Span = DAY;

/// The time sources available to a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeSources {
    pub system: Wall,
    /// When this program was built.
    pub build: Wall,
    /// The start of the root certificate's validity.
    pub root_not_before: Wall,
    /// The newest timestamp in the Raft log.
    pub newest_in_log: Wall,
}

impl TimeSources {
    /// The start time for new certificates: the latest of all time sources.
    #[must_use]
    pub fn base(&self) -> Wall {
        self.system.max(self.build).max(self.root_not_before).max(self.newest_in_log)
    }

    /// Whether the system clock is plausible, that is, not before the build time.
    #[must_use]
    pub(crate) fn is_clock_plausible(&self) -> bool {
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
pub enum ExpiryStatus {
    /// The local clock is implausible. Only the chain, role and removal list are checked.
    Unknown,
    /// Not expired.
    Valid,
    /// Accepted only for a renewal request.
    Expired,
}

/// Checks the expiry of a certificate that ends at `not_after`.
#[must_use]
pub fn check_expiry(not_after: Wall, times: &TimeSources) -> ExpiryStatus {
    if !times.is_clock_plausible() {
        ExpiryStatus::Unknown
    } else if times.system > not_after {
        ExpiryStatus::Expired
    } else {
        ExpiryStatus::Valid
    }
}

/// The node's current certificate, as input for [`is_renewal_due`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CurrentCertificate {
    pub validity: Validity,
    /// The system time when the node received it.
    pub received: Wall,
    /// How long this process has run since then, by the monotonic clock.
    pub elapsed: Span,
}

impl Validity {
    /// A period that starts at `base`, capped at [`NO_EXPIRY`].
    #[must_use]
    pub fn from_base(base: Wall, lifetime: Span) -> Self {
        let not_after = Wall(base.0.saturating_add(lifetime.0)).min(NO_EXPIRY);
        Self { not_before: base.min(not_after), not_after }
    }

    /// The length of the period.
    #[must_use]
    pub(crate) const fn lifetime(self) -> Span {
        Span(self.not_after.0.saturating_sub(self.not_before.0))
    }

    /// The age at which to renew: 50 to 80 % of the lifetime, derived from `seed` so that nodes
    /// that joined together do not renew together.
    #[must_use]
    pub(crate) fn renewal_age(self, seed: u64) -> Span {
        let permille = 500 + u128::from(Rng::new(seed).below(301));
        Span(u64::try_from(u128::from(self.lifetime().0) * permille / 1_000).unwrap_or(u64::MAX))
    }
}

/// Whether [`Validity::renewal_age`] has elapsed by the certificate's dates, the wall time since
/// receipt, or the monotonic time since receipt. The clock may have been wrong at any point, so no
/// single measure suffices.
#[must_use]
pub fn is_renewal_due(certificate: &CurrentCertificate, seed: u64, times: &TimeSources) -> bool {
    let after = certificate.validity.renewal_age(seed);
    let by_dates = times.is_clock_plausible()
        && times.system.0.saturating_sub(certificate.validity.not_before.0) >= after.0;
    let by_clock = times.is_clock_plausible()
        && certificate.received >= times.build
        && times.system.0.saturating_sub(certificate.received.0) >= after.0;
    by_dates || by_clock || certificate.elapsed >= after
}

/// Whether the wall clock jumped by more than a day between two readings. The leader then reissues
/// all certificates.
#[must_use]
pub const fn clock_stepped(earlier: Now, later: Now) -> bool {
    let expected = earlier.wall.0.saturating_add(later.mono.since(earlier.mono).0);
    expected.abs_diff(later.wall.0) > CLOCK_STEP_THRESHOLD.0
}

#[cfg(test)]
mod tests {
    use skep_base::time::Time;

    use super::*;

    const YEAR: u64 = 365 * DAY.0;
    const BUILD: Wall = Wall(56 * YEAR);

    fn times(system: u64) -> TimeSources {
        TimeSources { system: Wall(system), build: BUILD, ..TimeSources::default() }
    }

    #[test]
    fn base_is_the_latest_time_source() {
        let log = TimeSources { newest_in_log: Wall(57 * YEAR), ..times(0) };
        let root = TimeSources { root_not_before: Wall(58 * YEAR), ..log };
        let system = TimeSources { system: Wall(59 * YEAR), ..root };
        assert_eq!(times(0).base(), BUILD);
        assert_eq!(log.base(), Wall(57 * YEAR));
        assert_eq!(root.base(), Wall(58 * YEAR));
        assert_eq!(system.base(), Wall(59 * YEAR));
    }

    #[test]
    fn only_a_plausible_system_clock_expires_certificates() {
        let end = Wall(57 * YEAR);
        for (times, expected) in [
            (times(0), ExpiryStatus::Unknown),
            (times(BUILD.0 - 1), ExpiryStatus::Unknown),
            (times(BUILD.0), ExpiryStatus::Valid),
            (times(end.0), ExpiryStatus::Valid),
            (times(end.0 + 1), ExpiryStatus::Expired),
            (times(71 * YEAR), ExpiryStatus::Expired),
            (TimeSources { newest_in_log: Wall(71 * YEAR), ..times(BUILD.0) }, ExpiryStatus::Valid),
            (TimeSources { newest_in_log: Wall(71 * YEAR), ..times(0) }, ExpiryStatus::Unknown),
        ] {
            assert_eq!(check_expiry(end, &times), expected, "{times:?}");
        }
    }

    #[test]
    fn validity_is_capped_at_no_expiry() {
        let validity = Validity::from_base(NO_EXPIRY, CERTIFICATE_LIFETIME);
        assert_eq!(validity, Validity { not_before: NO_EXPIRY, not_after: NO_EXPIRY });
        assert_eq!(NO_EXPIRY.to_string(), "9999-12-31T00:00:00Z");
        assert_eq!(
            Validity::from_base(BUILD, CERTIFICATE_LIFETIME).lifetime(),
            CERTIFICATE_LIFETIME
        );
    }

    #[test]
    fn renewal_is_spread_between_50_and_80_percent() {
        let validity = Validity::from_base(BUILD, Span(1_000_000));
        let points: std::collections::BTreeSet<u64> =
            (0..1_000).map(|seed| validity.renewal_age(seed).0).collect();
        assert!(points.first().is_some_and(|first| (500_000..520_000).contains(first)));
        assert!(points.last().is_some_and(|last| (780_000..=800_000).contains(last)));
        assert_eq!(validity.renewal_age(7), validity.renewal_age(7));
    }

    #[test]
    fn any_measure_makes_a_renewal_due() {
        let validity = Validity::from_base(BUILD, CERTIFICATE_LIFETIME);
        let fresh = CurrentCertificate { validity, received: BUILD, elapsed: Span::ZERO };
        let before = Span(44 * DAY.0);
        let after = Span(73 * DAY.0);
        let at = |span: Span| times(BUILD.0 + span.0);
        assert!(!is_renewal_due(&fresh, 1, &at(before)));
        assert!(is_renewal_due(&fresh, 1, &at(after)));
        // A board without a clock counts the time that it runs.
        assert!(!is_renewal_due(&CurrentCertificate { elapsed: before, ..fresh }, 1, &times(0)));
        assert!(is_renewal_due(&CurrentCertificate { elapsed: after, ..fresh }, 1, &times(0)));
        // Issued by a clock that was 14 years ahead.
        let ahead = Validity::from_base(Wall(BUILD.0 + 14 * YEAR), CERTIFICATE_LIFETIME);
        let certificate = CurrentCertificate { validity: ahead, ..fresh };
        assert!(!is_renewal_due(&certificate, 1, &at(before)));
        assert!(is_renewal_due(&certificate, 1, &at(after)));
        // Received in 1970, before the clock was set: the time of receipt is ignored.
        let early = CurrentCertificate { received: Wall(0), ..fresh };
        assert!(!is_renewal_due(&early, 1, &at(before)));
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
