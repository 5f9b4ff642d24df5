//! Remembers failed registry lookups until the client sends its service spec.
//!
//! Docker's client discards the error of `GET /distribution/NAME/json` and sends the tag without a
//! digest, exactly as it does for `--no-resolve-image`. This record distinguishes the two cases.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;
use skep_model::image::reference::Reference;

/// Failures that are kept. A further one replaces the oldest.
const FAILURES_MAX: usize = 64;

/// How long a failure applies. A client sends the spec right after the lookup.
const LIFETIME: Duration = Duration::from_secs(30);

/// Recent failures, oldest first.
#[derive(Debug, Default)]
pub(crate) struct FailedLookups(Mutex<VecDeque<(Instant, Reference, String)>>);

impl FailedLookups {
    /// Records why `image` could not be resolved.
    pub(crate) fn record(&self, now: Instant, image: Reference, cause: String) {
        let mut failures = self.0.lock();
        if failures.len() == FAILURES_MAX {
            failures.pop_front();
        }
        failures.push_back((now, image, cause));
    }

    /// Removes one recent failure of `image` and returns its cause.
    pub(crate) fn take(&self, now: Instant, image: &Reference) -> Option<String> {
        let mut failures = self.0.lock();
        failures.retain(|(at, ..)| now.duration_since(*at) < LIFETIME);
        let at = failures.iter().rposition(|(_, failed, _)| failed == image)?;
        failures.remove(at).map(|(.., cause)| cause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_applies_to_one_prompt_request() {
        let (failures, now) = (FailedLookups::default(), Instant::now());
        let image = |text| Reference::parse(text).unwrap();
        failures.record(now, image("app:1"), "429".to_owned());
        failures.record(now, image("app:2"), "503".to_owned());
        assert_eq!(failures.take(now, &image("app:3")), None);
        assert_eq!(failures.take(now, &image("docker.io/library/app:1")).as_deref(), Some("429"));
        assert_eq!(failures.take(now, &image("app:1")), None);
        assert_eq!(failures.take(now + LIFETIME, &image("app:2")), None);
    }
}
