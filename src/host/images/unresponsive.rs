//! Remembers the registries that have just kept a lookup waiting in vain, so that a deploy waits
//! once for each of them and not once for each service. Pulls are not affected.
//!
//! A registry that did not respond is not asked. One that kept responding with an error is asked
//! without retries, because another repository or login may work.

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

/// The time, host and cause of each recent failure, oldest first. An error status has no cause.
#[derive(Debug, Default)]
pub(super) struct Unresponsive(Mutex<VecDeque<(Instant, String, Option<String>)>>);

impl Unresponsive {
    /// Runs `lookup`, unless the registry at `host` has recently failed to respond. Its argument
    /// says whether it may retry.
    pub(super) fn guard<T>(&self, host: &str, lookup: impl FnOnce(bool) -> Result<T>) -> Result<T> {
        let start = Instant::now();
        lookup(self.check(start, host)?)
            .inspect_err(|error| self.record(start, Instant::now(), host, error))
    }

    /// Allows lookups again, because the registry has responded.
    pub(super) fn forget(&self, host: &str) {
        self.0.lock().retain(|(_, failed, _)| failed != host);
    }

    /// Whether a lookup may retry. Fails if it must not be sent.
    fn check(&self, now: Instant, host: &str) -> Result<bool> {
        let mut failures = self.0.lock();
        failures.retain(|(at, ..)| now.duration_since(*at) < LIFETIME);
        let last = failures.iter().rfind(|(_, failed, _)| failed == host);
        let Some((at, _, Some(cause))) = last else { return Ok(last.is_none()) };
        let secs = (LIFETIME - now.duration_since(*at)).as_secs() + 1;
        Err(ImageError::Unresponsive { host: host.to_owned(), secs, cause: cause.clone() })
    }

    fn record(&self, start: Instant, now: Instant, host: &str, error: &ImageError) {
        let own = if let ImageError::Mirrors { error, .. } = error { error } else { error };
        let is_silent = matches!(own, ImageError::Transport { .. } | ImageError::Slow { .. });
        let is_status = matches!(own, ImageError::Status { .. });
        if (is_silent || is_status) && now.duration_since(start) >= SLOW {
            let mut failures = self.0.lock();
            if failures.len() == REGISTRIES_MAX {
                failures.pop_front();
            }
            failures.push_back((
                now,
                host.to_owned(),
                is_silent.then(|| error_chain::format(error)),
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_slow_failure_without_a_response_prevents_lookups() {
        let (registries, start) = (Unresponsive::default(), Instant::now());
        let source = Box::new(ureq::Error::HostNotFound);
        let silent = ImageError::Transport { operation: "fetch", url: "url".to_owned(), source };
        let unknown = ImageError::ManifestUnknown { name: "app:1".to_owned() };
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
}
