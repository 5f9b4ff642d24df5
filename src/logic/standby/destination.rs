//! Tracks whether the standby's node could put its copy where services use it.
//!
//! Rounds write to the data root, so their success says nothing about the disk of a bind source.
//! The node checks the destinations after each round. A copy becomes current only once it has
//! passed that check, and is behind while the check fails.

use skep_base::time::{Span, Time};
use skep_model::problem::Problem;
use skep_model::standby::Freshness;

use super::Context;

/// The longest time between two checks while the last one has failed, or while no round runs.
const RECHECK_INTERVAL_MAX: Span = Span::from_secs(60);

/// The delay before a check without a response is repeated.
const RETRY_DELAY: Span = Span::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Destination {
    /// The last check has passed, and no round has changed the copy since.
    has_passed: bool,
    /// Why the last check has failed.
    problem: Option<Problem>,
    checked_at: Time,
}

impl Destination {
    pub(super) fn problem(&self) -> Option<&Problem> {
        self.problem.as_ref()
    }

    /// Discards a positive result, because the copy has changed.
    pub(super) const fn invalidate(&mut self) {
        self.has_passed = false;
    }

    /// Records the node's response.
    pub(super) fn set_result(&mut self, now: Time, problem: Option<Problem>) {
        *self = Self { has_passed: problem.is_none(), problem, checked_at: now };
    }

    /// Whether to check now, although no round is due. `is_stalled` says that none can run.
    pub(super) fn take_recheck(
        &mut self,
        interval: Span,
        is_stalled: bool,
        cx: &mut Context<'_>,
    ) -> bool {
        let delay = match (self.has_passed, &self.problem) {
            (true, _) if !is_stalled => return false,
            (false, None) => RETRY_DELAY,
            _ => interval.min(RECHECK_INTERVAL_MAX),
        };
        let is_due = cx.is_due(self.checked_at + delay);
        if is_due {
            self.checked_at = cx.now.mono;
        }
        is_due
    }

    /// The freshness to record, given the one that follows from the rounds and the recorded one.
    pub(super) const fn limit(&self, of_rounds: Freshness, recorded: Freshness) -> Freshness {
        match of_rounds {
            Freshness::Current if self.problem.is_some() => Freshness::Behind,
            Freshness::Current if !self.has_passed => recorded,
            freshness => freshness,
        }
    }
}
