//! Detects steps of the wall clock, which outdate the monotonic timers of scheduled jobs.

use skep_base::time::{Now, Span};

use super::Manager;

/// A smaller difference between the two clocks is ignored.
const STEP_MIN: Span = Span::from_secs(1);

impl Manager {
    /// Whether this manager leads and has a scheduled job. It then needs a tick after a clock step.
    #[must_use]
    pub(crate) fn follows_wall_clock(&self) -> bool {
        !self.halted && self.leader.planned.services().any(|it| it.spec.schedule.is_some())
    }

    pub(crate) fn has_clock_stepped(&self, now: Now) -> bool {
        let Now { mono, wall } = self.leader.clocks;
        now.wall.0.abs_diff(wall.0.saturating_add(now.mono.since(mono).0)) >= STEP_MIN.0
    }

    /// Reconciles the scheduled jobs after a clock step.
    pub(super) fn observe_clock(&mut self, now: Now) {
        if self.has_clock_stepped(now) {
            let scheduled = self.leader.planned.services().filter(|it| it.spec.schedule.is_some());
            self.leader.dirty.extend(scheduled.map(|it| it.id));
            self.leader.clocks = now;
        }
    }
}
