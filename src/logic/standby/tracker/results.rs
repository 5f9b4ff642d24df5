//! Handles the result of an operation: records what it has shown, and continues or ends the job.

use skep_base::time::Time;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::older_source;
use skep_model::standby::{FailureKind, NodeAction, Phase, StandbyCommand, Summary};

use super::Tracker;
use super::abort::OperationError;
use crate::data::standby::plan::node_name;
use crate::standby::Context;
use crate::standby::io::{Action, Operation};
use crate::volume_moves::io::Failure;

type OperationResult = Result<Summary, OperationError>;

impl Tracker {
    /// Ignores the result of an operation that was cancelled, or that belongs to an earlier phase.
    pub(in crate::standby) fn finish(
        &mut self,
        result: &Result<Summary, Failure>,
        cx: &mut Context<'_>,
    ) {
        self.has_earlier_round = false;
        if !self.is_running {
            return;
        }
        self.is_running = false;
        let operation = self.job.remove(0);
        let result = result.clone().map_err(|failure| self.describe_failure(failure, cx));
        let is_about_history =
            matches!(operation.action, Action::OnStandby(NodeAction::History(_)));
        let outcome = self.record_result(operation, result, cx);
        match (self.record.phase, outcome) {
            // The job continues after a failure, and the next round is the retry.
            (Phase::Copying, _) => {}
            (_, Err(error)) => self.handle_failure(error, cx),
            (_, Ok(())) if !self.job.is_empty() => {}
            // The report about a history comes first. The next step follows from the store.
            (_, Ok(())) if is_about_history && self.is_proposing => {}
            (Phase::Publishing, Ok(())) => self.published_at = Some(cx.now.mono),
            (_, Ok(())) => self.propose(StandbyCommand::Advance { step: self.record.step }, cx),
        }
    }

    fn describe_failure(&self, failure: Failure, cx: &Context<'_>) -> OperationError {
        let Failure::Refused(node, kind, ref problem) = failure else {
            let message = failure.describe(cx.leader);
            return OperationError { refused_by: None, kind: FailureKind::Other, message };
        };
        let message = if kind == FailureKind::OlderSource && !problem.names.is_empty() {
            // The standby's node knows the holder only by its ID.
            let host = node_name(cx.leader.store(), self.plan.wanted.holder);
            let older = Vec::from_iter(problem.names.iter().map(DataName::new));
            older_source(&self.record.name, &host, &older)
        } else {
            failure.describe(cx.leader)
        };
        OperationError { refused_by: Some(node), kind, message }
    }

    /// Records what the operation has shown about the holder, the copy or its destination. Returns
    /// an error if the job cannot continue.
    fn record_result(
        &mut self,
        operation: Operation,
        result: OperationResult,
        cx: &mut Context<'_>,
    ) -> Result<(), OperationError> {
        let now = cx.now.mono;
        let is_refused = result.as_ref().is_err_and(OperationError::is_refusal);
        // A check that did not reach its node has shown nothing.
        let has_answer = is_refused || result.is_ok();
        let reported = result.clone().map_err(|error| error.message);
        let outcome = result.clone().map(drop);
        match operation.action {
            Action::Round(_) => return self.record_round(now, operation, result),
            Action::CopyHistory => return self.record_history(outcome),
            Action::CopyKeptHistory => self.record_delivery(outcome.clone(), cx),
            Action::OnStandby(NodeAction::History(action)) => {
                return self.record_history_action(action, outcome, cx);
            }
            Action::OnStandby(NodeAction::CheckDestination) if has_answer => {
                self.destination.set_result(now, reported.err());
                return outcome.map_err(blame_destination);
            }
            Action::OnStandby(NodeAction::PublishWithHistory) => {
                return outcome.map_err(blame_destination);
            }
            Action::OnHolder(NodeAction::CheckDisk) if has_answer => {
                self.record_disk_check(now, reported.err());
            }
            // The update precedes the abort, so that no user or new leader sees the copy as current.
            Action::OnStandby(NodeAction::CheckCopy) if is_refused && self.rounds.distrust() => {
                self.mark_behind(cx);
            }
            Action::Prefetch(image) => {
                self.images.end_fetch(now, &image, reported);
                // The other images wait, so that they delay no round and do not compete for the disk.
                if result.is_ok_and(|summary| summary.has_more_work) {
                    self.job.clear();
                }
            }
            Action::Slice(_) => self.rounds.end_slice(now, &reported),
            _ => {}
        }
        outcome
    }

    fn record_round(
        &mut self,
        now: Time,
        round: Operation,
        result: OperationResult,
    ) -> Result<(), OperationError> {
        let kind = result.as_ref().err().map_or(FailureKind::Other, |error| error.kind);
        self.rounds.end(now, &self.record, result.clone().map_err(|error| error.message), kind);
        let Err(error) = result else {
            self.destination.invalidate();
            return Ok(());
        };
        // A comparison that could not pause the services, for example, is left to the last round.
        let is_postponed = self.record.phase == Phase::Verifying
            && error.is_refusal()
            && !error.is_out_of_space_on(self.record.node)
            && !error.kind.needs_choice();
        if is_postponed {
            // The services must not stop for a last round that cannot read their data either.
            let action = Action::OnHolder(NodeAction::CheckDisk);
            self.job.insert(0, Operation { action, ..round });
        }
        if self.accepts_loss() || is_postponed { Ok(()) } else { Err(error) }
    }

    /// The job continues after a refusal, because an earlier attempt may have stored the history.
    fn record_history(
        &mut self,
        outcome: Result<(), OperationError>,
    ) -> Result<(), OperationError> {
        match outcome {
            Err(error) if error.is_refusal() && !error.is_out_of_space_on(self.record.node) => {
                self.history_error = Some(error.message);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn record_disk_check(&mut self, now: Time, error: Option<Problem>) {
        if error.is_some() != self.health.disk_error().is_some() {
            // A disk that has just turned read-only may not stay readable for long. After a repair,
            // rounds that have failed for the same reason need not wait for their delay.
            self.rounds.due = now;
        }
        self.health.set_disk_error(now, error);
    }
}

fn blame_destination(error: OperationError) -> OperationError {
    OperationError { kind: FailureKind::Destination, ..error }
}
