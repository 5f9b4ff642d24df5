//! Repeats a check at a fixed interval until the check has a result.

use std::time::{Duration, Instant};

/// The interval and the optional deadline of a wait. Several waits can share one deadline.
///
/// The first check runs at once, and no sleep follows a result or an error. The poller does not
/// handle signals: a check that can be interrupted returns an error.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Poller {
    interval: Duration,
    deadline: Option<Instant>,
}

impl Poller {
    /// A poller without a deadline that sleeps for `interval` between two checks.
    pub(crate) const fn every(interval: Duration) -> Self {
        Self { interval, deadline: None }
    }

    /// Sets the deadline to `timeout` from now. A timeout that overflows the clock never expires.
    pub(crate) fn with_timeout(self, timeout: Duration) -> Self {
        self.with_deadline(Instant::now().checked_add(timeout))
    }

    pub(crate) const fn with_deadline(self, deadline: Option<Instant>) -> Self {
        Self { deadline, ..self }
    }

    pub(crate) fn is_expired(&self) -> bool {
        self.deadline.is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Repeats `check` until it returns a value or an error. The deadline does not end the loop:
    /// `check` calls [`Self::is_expired`], and chooses the result of a timeout.
    pub(crate) fn until_some<T, E>(
        &self,
        mut check: impl FnMut() -> Result<Option<T>, E>,
    ) -> Result<T, E> {
        loop {
            if let Some(value) = check()? {
                return Ok(value);
            }
            std::thread::sleep(self.interval);
        }
    }

    /// Repeats `check` until it returns `true` or an error. Returns `false` if the deadline passes
    /// first. No check starts after the deadline.
    pub(crate) fn until_true<E>(
        &self,
        mut check: impl FnMut() -> Result<bool, E>,
    ) -> Result<bool, E> {
        self.until_some(|| {
            if self.is_expired() {
                return Ok(Some(false));
            }
            Ok(check()?.then_some(true))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: Duration = Duration::from_millis(5);
    const LONG: Duration = Duration::from_secs(20);

    #[test]
    fn a_result_or_an_error_ends_the_wait_without_a_sleep() {
        let start = Instant::now();
        let poller = Poller::every(LONG);
        assert_eq!(poller.until_some(|| Ok::<_, &str>(Some(7))), Ok(7));
        assert_eq!(poller.until_true(|| Ok::<_, &str>(true)), Ok(true));
        assert_eq!(poller.until_true(|| Err("interrupted")), Err("interrupted"));
        assert!(start.elapsed() < LONG);
    }

    #[test]
    fn the_poller_sleeps_between_checks() {
        let start = Instant::now();
        let mut results = [None, None, Some("done")].into_iter();
        assert_eq!(Poller::every(SHORT).until_some(|| results.next().ok_or(())), Ok("done"));
        assert!(start.elapsed() >= 2 * SHORT);
    }

    #[test]
    fn until_true_starts_no_check_after_the_deadline() {
        let poller = Poller::every(SHORT).with_timeout(3 * SHORT);
        assert_eq!(poller.until_true(|| Ok::<_, &str>(false)), Ok(false));
        assert!(poller.is_expired());
        assert_eq!(poller.until_true(|| Err("a check ran")), Ok(false));
    }

    #[test]
    fn until_some_lets_the_check_handle_the_deadline() {
        let poller = Poller::every(SHORT).with_timeout(Duration::ZERO);
        let mut results = [None, Some("late")].into_iter();
        assert!(poller.is_expired());
        assert_eq!(poller.until_some(|| results.next().ok_or(())), Ok("late"));
    }

    #[test]
    fn a_missing_or_overflowing_deadline_never_expires() {
        assert!(!Poller::every(SHORT).is_expired());
        assert!(!Poller::every(SHORT).with_timeout(Duration::MAX).is_expired());
    }
}
