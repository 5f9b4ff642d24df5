//! A timer for a deadline that keeps moving.
//!
//! async-io wakes a thread whenever a timer is set, yet most timers never expire: the next message
//! postpones the deadline. So this timer is not reset when the deadline moves later; it rechecks
//! the deadline when it fires.

use std::time::{Duration, Instant};

use async_io::Timer;

/// The timer is not reset if it would fire at most this much too late.
const SLACK: Duration = Duration::from_millis(1);

/// A reusable deadline timer.
#[derive(Debug)]
pub(crate) struct Alarm {
    timer: Timer,
    /// When the underlying timer fires.
    fires_at: Option<Instant>,
}

impl Default for Alarm {
    fn default() -> Self {
        Self { timer: Timer::never(), fires_at: None }
    }
}

impl Alarm {
    /// Completes at the deadline, or up to a millisecond later. May be cancelled and called again
    /// with any deadline.
    pub(crate) async fn wait_until(&mut self, deadline: Instant) {
        while Instant::now() < deadline {
            if self.fires_at.is_none_or(|at| at > deadline + SLACK) {
                self.timer.set_at(deadline);
                self.fires_at = Some(deadline);
            }
            (&mut self.timer).await;
            self.fires_at = None;
        }
    }

    /// Completes after `span`, or never if the deadline overflows.
    pub(crate) async fn wait_for(&mut self, span: Duration) {
        match Instant::now().checked_add(span) {
            Some(deadline) => self.wait_until(deadline).await,
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use smol::future::{or, poll_once};

    use super::*;

    #[test]
    fn fires_at_the_most_recent_deadline() {
        smol::block_on(async {
            let mut alarm = Alarm::default();
            let started = Instant::now();
            let after = |millis| started + Duration::from_millis(millis);
            // Moving the deadline later does not reset the timer.
            for millis in [20, 30, 60] {
                assert_eq!(poll_once(alarm.wait_until(after(millis))).await, None);
            }
            assert_eq!(alarm.fires_at, Some(after(20)), "it is set once");
            alarm.wait_until(after(60)).await;
            assert!(started.elapsed() >= Duration::from_millis(60));
            // Moving it earlier does.
            assert_eq!(poll_once(alarm.wait_until(after(60_000))).await, None);
            alarm.wait_until(after(80)).await;
            assert!((80..60_000).contains(&started.elapsed().as_millis()));
            alarm.wait_until(started).await;
            let never = or(async { alarm.wait_for(Duration::MAX).await }, async {
                Timer::after(Duration::from_millis(5)).await;
            });
            never.await;
        });
    }
}
