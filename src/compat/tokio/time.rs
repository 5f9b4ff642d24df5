//! Sleep and intervals, built on the runtime's timer.

use std::time::Duration;

use crate::runtime::sleep_until;

pub use std::time::Instant;

/// A tick that is later than this delays the following ticks.
const LATE: Duration = Duration::from_millis(5);

pub async fn sleep(span: Duration) {
    match Instant::now().checked_add(span) {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Ticks immediately, then once every `period`.
#[must_use]
pub fn interval(period: Duration) -> Interval {
    Interval { next: Instant::now(), period }
}

/// A periodic timer. A late tick delays the following ones (tokio's `MissedTickBehavior::Delay`):
/// if a stalled node sent its missed heartbeats in a burst, its peers would underestimate its
/// heartbeat interval.
#[derive(Debug)]
pub struct Interval {
    next: Instant,
    period: Duration,
}

impl Interval {
    /// Waits for the next tick. Cancel-safe.
    pub async fn tick(&mut self) -> Instant {
        let due = self.next;
        if Instant::now() < due {
            sleep_until(due).await;
        }
        let now = Instant::now();
        let late = now.saturating_duration_since(due) > LATE;
        self.next = if late { now } else { due } + self.period;
        due
    }
}
