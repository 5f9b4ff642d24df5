//! Decides whether a failed job aborts its phase, or is repeated.
//!
//! A node that *refuses* an operation would refuse it again. Any other failure, such as a lost
//! connection, may pass.
//!
//! | phase | after a refusal | after another failure |
//! |---|---|---|
//! | `Verifying`, `Stopping` | aborts | repeats the job, and aborts after [`OUTAGE_MAX`] |
//! | `Publishing`, if it can roll back | aborts | repeats the job, and aborts after [`OUTAGE_MAX`] |
//! | `Publishing`, otherwise | stores the first error, and repeats the job | repeats the job |
//! | `Restoring` | aborts | repeats the job |
//! | `Reversing` | aborts, unless it can wait for space or for the history | repeats the job |
//! | `Removing` | repeats the job | repeats the job |

use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::standby::{FailureKind, Freshness, Phase, StandbyCommand};

use super::{OUTAGE_MAX, RETRY_DELAY, Tracker, absence};
use crate::standby::Context;

/// Why an operation has failed.
#[derive(Clone, Debug)]
pub(super) struct OperationError {
    /// The node that has refused the operation. `None` if a repetition may succeed.
    pub refused_by: Option<NodeId>,
    pub kind: FailureKind,
    pub message: Problem,
}

impl OperationError {
    pub(super) const fn is_refusal(&self) -> bool {
        self.refused_by.is_some()
    }

    pub(super) fn is_out_of_space_on(&self, node: NodeId) -> bool {
        self.refused_by == Some(node) && self.kind == FailureKind::OutOfSpace
    }
}

impl Tracker {
    /// Ends the job of a phase other than `Copying`, as the module's table says.
    pub(super) fn handle_failure(&mut self, error: OperationError, cx: &mut Context<'_>) {
        self.job.clear();
        self.retry_at = cx.now.mono + RETRY_DELAY;
        match self.record.phase {
            Phase::Publishing => self.handle_failed_publication(error, cx),
            Phase::Reversing if error.is_refusal() => self.handle_refused_reversal(error, cx),
            Phase::Verifying | Phase::Stopping(_) | Phase::Restoring if error.is_refusal() => {
                self.abort(error.kind, error.message, cx);
            }
            Phase::Verifying | Phase::Stopping(_) => self.stall(error.message, cx),
            _ => self.waiting = Some(error.message),
        }
    }

    /// An abort rolls a switchover back. In any other promotion, it only stores the error.
    fn handle_failed_publication(&mut self, error: OperationError, cx: &mut Context<'_>) {
        let can_roll_back = self.can_roll_back(cx);
        let is_first_error = self.record.error.is_empty();
        if error.is_refusal() && (can_roll_back || is_first_error) {
            self.abort(error.kind, error.message, cx);
        } else if can_roll_back {
            self.stall(error.message, cx);
        } else {
            self.waiting = Some(error.message);
        }
    }

    fn handle_refused_reversal(&mut self, error: OperationError, cx: &mut Context<'_>) {
        let has_tried_history = self.stalled_since.is_none();
        if has_tried_history && error.is_out_of_space_on(self.record.node) {
            // A new copy would not fit either, so the history waits for space.
            self.waiting = Some(error.message);
            self.rounds.due = cx.now.mono + OUTAGE_MAX;
        } else {
            self.handle_refused_reuse(error.message, cx);
        }
    }

    pub(super) fn can_roll_back(&self, cx: &Context<'_>) -> bool {
        self.plan.can_roll_back && absence(self.record.copied.holder, cx).is_none()
    }

    /// Waits for an obstacle to pass, and aborts once the phase has stalled for [`OUTAGE_MAX`].
    pub(super) fn stall(&mut self, error: Problem, cx: &mut Context<'_>) {
        self.waiting = Some(error.clone());
        let since = *self.stalled_since.get_or_insert(cx.now.mono);
        if cx.is_due(since + OUTAGE_MAX) {
            self.abort(FailureKind::Other, error, cx);
        }
    }

    pub(super) fn abort(&mut self, kind: FailureKind, error: Problem, cx: &mut Context<'_>) {
        // The copy has aged while the phase ran, and must not look current when the phase ends.
        if matches!(self.record.phase, Phase::Verifying | Phase::Stopping(_))
            && self.record.copied.freshness == Freshness::Current
            && self.rounds.is_old(&self.record, self.health.failed_since(), cx)
        {
            self.mark_behind(cx);
        }
        self.propose(StandbyCommand::Abort { step: self.record.step, error, kind }, cx);
    }
}
