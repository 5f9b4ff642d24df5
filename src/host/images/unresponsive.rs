//! Decides how long a lookup waits for its registry. Pulls are not affected.
//!
//! A lookup starts with short timeouts, so that an offline site soon continues with the images that
//! it has. If one of them expires and the caller has no such fallback, the lookup is repeated with
//! the timeouts and retries of a pull.
//!
//! Slow failures are remembered, so that a deploy waits once for each registry and not once for
//! each service. A registry that did not respond is not asked with the same timeouts again. One
//! that kept responding with an error is asked without retries, because another repository or login
//! may work.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skep_base::error_chain;
use skep_base::sync::Mutex;

use super::error::{ImageError, Result};

/// A lookup that fails sooner is cheap to repeat.
const SLOW: Duration = Duration::from_secs(1);

/// How long a failure is remembered.
const LIFETIME: Duration = Duration::from_secs(30);

/// Registries that are kept. A further one replaces the oldest.
const REGISTRIES_MAX: usize = 16;

/// The limits of one attempt of a lookup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timeouts {
    /// `may_retry` applies to a status such as 429.
    Short { may_retry: bool },
    /// Those of a pull.
    Long,
}

/// A failed attempt of a lookup.
#[derive(Debug)]
pub(super) struct LookupFailure {
    pub(super) error: ImageError,
    /// An attempt with longer timeouts may succeed.
    pub(super) needs_more_time: bool,
}

#[derive(Debug)]
struct RecentFailure {
    at: Instant,
    host: String,
    /// `None` for an error status.
    cause: Option<String>,
    needs_more_time: bool,
}

/// The recent failures, oldest first.
#[derive(Debug, Default)]
pub(super) struct Unresponsive(Mutex<VecDeque<RecentFailure>>);

impl Unresponsive {
    /// Runs `lookup` up to twice. Calls `must_wait` only after a short timeout has expired.
    pub(super) fn guard<T>(
        &self,
        host: &str,
        must_wait: &dyn Fn() -> bool,
        lookup: impl Fn(Timeouts) -> Result<T, LookupFailure>,
    ) -> Result<T> {
        let start = Instant::now();
        let first = self.check(start, host).and_then(|may_retry| {
            lookup(Timeouts::Short { may_retry })
                .inspect_err(|failure| self.record(start, Instant::now(), host, failure))
        });
        if !first.as_ref().is_err_and(|failure| failure.needs_more_time && must_wait()) {
            return first.map_err(|failure| failure.error);
        }
        log::info!("the registry {host} is slow to respond; waiting for it");
        let start = Instant::now();
        let second = lookup(Timeouts::Long);
        self.forget(host);
        second.map_err(|failure| {
            let failure = LookupFailure { needs_more_time: false, ..failure };
            self.record(start, Instant::now(), host, &failure);
            failure.error
        })
    }

    /// Allows lookups again, because the registry has responded.
    pub(super) fn forget(&self, host: &str) {
        self.0.lock().retain(|failure| failure.host != host);
    }

    /// Whether a lookup with short timeouts may retry. Fails if it must not be sent.
    fn check(&self, now: Instant, host: &str) -> Result<bool, LookupFailure> {
        let mut failures = self.0.lock();
        failures.retain(|failure| now.duration_since(failure.at) < LIFETIME);
        let Some(last) = failures.iter().rfind(|it| it.host == host) else { return Ok(true) };
        let Some(cause) = last.cause.clone() else { return Ok(false) };
        let secs = (LIFETIME - now.duration_since(last.at)).as_secs() + 1;
        let error = ImageError::Unresponsive { host: host.to_owned(), secs, cause };
        Err(LookupFailure { error, needs_more_time: last.needs_more_time })
    }

    fn record(&self, start: Instant, now: Instant, host: &str, failure: &LookupFailure) {
        let LookupFailure { error, needs_more_time } = failure;
        let own = if let ImageError::Mirrors { error, .. } = error { error } else { error };
        let is_silent = matches!(own, ImageError::Transport { .. } | ImageError::Slow { .. });
        let is_status = matches!(own, ImageError::Status { .. });
        if (is_silent || is_status) && now.duration_since(start) >= SLOW {
            let mut failures = self.0.lock();
            if failures.len() == REGISTRIES_MAX {
                failures.pop_front();
            }
            failures.push_back(RecentFailure {
                at: now,
                host: host.to_owned(),
                cause: is_silent.then(|| error_chain::format(error)),
                needs_more_time: *needs_more_time,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn no_response(needs_more_time: bool) -> LookupFailure {
        let source = Box::new(ureq::Error::HostNotFound);
        let error = ImageError::Transport { operation: "fetch", url: "url".to_owned(), source };
        LookupFailure { error, needs_more_time }
    }

    #[test]
    fn only_a_slow_failure_without_a_response_prevents_lookups() {
        let (registries, start) = (Unresponsive::default(), Instant::now());
        let silent = no_response(false);
        let error = ImageError::ManifestUnknown { name: "app:1".to_owned() };
        let unknown = LookupFailure { error, needs_more_time: false };
        let end = start + SLOW;
        registries.record(start, end, "silent", &silent);
        registries.record(start, end, "slow", &unknown);
        registries.record(end, end, "refusing", &silent);
        let is_asked = |now, host| registries.check(now, host).is_ok();
        assert_eq!(["silent", "slow", "refusing"].map(|it| is_asked(end, it)), [false, true, true]);
        assert!(is_asked(end + LIFETIME, "silent"));
        registries.record(start, end, "silent", &silent);
        registries.forget("silent");
        assert!(is_asked(end, "silent"));
    }

    #[test]
    fn only_a_short_timeout_without_a_fallback_leads_to_a_long_wait() {
        let (short, long) = (Timeouts::Short { may_retry: true }, Timeouts::Long);
        // Whether a remembered failure needs more time, the same for a new one, and `must_wait`.
        for (remembered, needs_more_time, must_wait, expected) in [
            (None, true, true, vec![short, long]),
            (None, true, false, vec![short]),
            (None, false, true, vec![short]),
            (Some(true), true, true, vec![long]),
            (Some(true), true, false, vec![]),
            (Some(false), true, true, vec![]),
        ] {
            let (registries, now) = (Unresponsive::default(), Instant::now());
            if let Some(needs_more_time) = remembered {
                registries.record(now - SLOW, now, "hub", &no_response(needs_more_time));
            }
            let attempts = RefCell::new(Vec::new());
            let result = registries.guard::<()>("hub", &|| must_wait, |timeouts| {
                attempts.borrow_mut().push(timeouts);
                Err(no_response(needs_more_time))
            });
            assert!(result.is_err());
            assert_eq!(attempts.take(), expected, "{remembered:?} {needs_more_time} {must_wait}");
        }
    }
}
