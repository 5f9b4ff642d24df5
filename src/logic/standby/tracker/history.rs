//! The jobs for a history that a promotion keeps. [`skep_model::standby_history`] describes its life.
//!
//! | phase | job |
//! |---|---|
//! | `Stopping`, for a promotion | the standby's node copies its history |
//! | `Publishing` | the same, which returns at once unless the promotion has skipped `Stopping` |
//! | `Copying` | the new standby receives it before its first round; the promoted node then deletes it |
//! | `Stopping`, for a restore | the promoted node takes the part of the standby |
//! | `Removing` | the promoted node deletes it, before the standby deletes its copy |

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::standby::{FailureKind, NodeAction, Phase, Round, StandbyCommand};
use skep_model::standby_history::{DELAY_MAX, HistoryAction, HistoryEvent, HistoryPolicy};

use super::abort::OperationError;
use super::{Tracker, absence};
use crate::standby::Context;
use crate::standby::io::Action;

/// The delay before a refused delivery or deletion is repeated. A delivery starts from its beginning.
const REFUSAL_RETRY_DELAY: Span = Span::from_secs(30);

/// What the tracker remembers about a kept history.
#[derive(Debug, Default)]
pub(super) struct KeptProgress {
    /// The size limit that the promoted node has applied.
    thinned_to: Option<u64>,
    retry_at: Time,
    /// Why the last delivery or deletion was refused.
    pub(super) error: Option<Problem>,
}

const fn on_node(action: HistoryAction) -> Action {
    Action::OnStandby(NodeAction::History(action))
}

impl Tracker {
    /// The operation before a publication, unless the promotion discards the history.
    pub(super) fn keep_history(&self) -> Option<Action> {
        let is_wanted = self.record.history.policy != HistoryPolicy::Discard
            && self.record.phase != Phase::Removing;
        is_wanted.then_some(on_node(HistoryAction::Keep(DELAY_MAX)))
    }

    /// The part of `Copying` that comes before the rounds. `None` if the ordinary job may run.
    pub(super) fn history_job(&mut self, cx: &mut Context<'_>) -> Option<Vec<Action>> {
        let kept = self.record.history.kept?;
        if self.forget_removed_keeper(kept.node, cx) {
            return Some(Vec::new());
        }
        let keeper_absence = absence(kept.node, cx);
        if kept.is_obsolete {
            let is_due = keeper_absence.is_none() && cx.is_due(self.kept.retry_at);
            return is_due.then(|| vec![on_node(HistoryAction::Delete)]);
        }
        if keeper_absence.is_none()
            && self.kept.thinned_to != Some(self.record.settings.history_bytes)
        {
            let round = self.kept_round(Reason::Interval, cx);
            return Some(vec![on_node(HistoryAction::Thin(round))]);
        }
        if self.waiting.is_some() || self.awaited_service().is_some() {
            return None;
        }
        if let Some(reason) = keeper_absence {
            // The data has moved on, and must not stay without a standby for the sake of old points.
            if cx.leader.node_state(kept.node) == NodeState::Down {
                self.report_history(HistoryEvent::Lost(reason), cx);
            }
            return Some(Vec::new());
        }
        Some(Vec::from_iter(cx.is_due(self.kept.retry_at).then_some(Action::CopyKeptHistory)))
    }

    /// The part of `Removing` that comes before the standby's own copy. `None` if it is done.
    pub(super) fn history_removal_job(&mut self, cx: &mut Context<'_>) -> Option<Vec<Action>> {
        let kept = self.record.history.kept?;
        if self.forget_removed_keeper(kept.node, cx) {
            return Some(Vec::new());
        }
        if let Some(reason) = absence(kept.node, cx) {
            self.waiting = Some(reason);
            return Some(Vec::new());
        }
        Some(vec![on_node(HistoryAction::Delete)])
    }

    /// A round to the promoted node's history. It does not count as a round of the standby.
    pub(super) fn kept_round(&self, reason: Reason, cx: &Context<'_>) -> Round {
        Round {
            holder: self.record.copied.holder,
            started: cx.now.wall,
            reason,
            max_pause: Round::UNLIMITED_PAUSE,
            history_bytes: self.record.settings.history_bytes,
            has_slices: reason != Reason::Restore,
        }
    }

    /// The source and the target of an operation. The promoted node takes the place of one of them
    /// in the operations on its history.
    pub(super) fn nodes_of(&self, action: &Action, holder: NodeId) -> (NodeId, NodeId) {
        let standby = self.record.node;
        let Some(kept) = self.record.history.kept else { return (holder, standby) };
        match action {
            Action::CopyKeptHistory => (kept.node, standby),
            Action::KeptRound(_) | Action::StageRestore(_) => (holder, self.record.history_node()),
            Action::OnStandby(NodeAction::History(
                HistoryAction::Thin(_) | HistoryAction::Delete,
            )) => (holder, kept.node),
            _ => (holder, standby),
        }
    }

    /// Records the result of a request to one node. Returns an error if the job cannot continue.
    pub(super) fn record_history_action(
        &mut self,
        action: HistoryAction,
        outcome: Result<(), OperationError>,
        cx: &mut Context<'_>,
    ) -> Result<(), OperationError> {
        match (action, outcome) {
            (HistoryAction::Keep(_), Err(error)) if error.is_refusal() => {
                if self.record.history.policy == HistoryPolicy::Require {
                    return Err(OperationError { kind: FailureKind::History, ..error });
                }
                self.report_history(HistoryEvent::Lost(error.message), cx);
            }
            // A failure costs only disk space, and a delivery would report it.
            (HistoryAction::Thin(round), _) => {
                self.kept = KeptProgress { thinned_to: Some(round.history_bytes), ..<_>::default() }
            }
            (HistoryAction::Delete, Ok(())) => self.report_history(HistoryEvent::Deleted, cx),
            (HistoryAction::Delete, Err(error)) if self.record.phase != Phase::Removing => {
                self.kept.retry_at = cx.now.mono + REFUSAL_RETRY_DELAY;
                return Err(error);
            }
            (_, outcome) => return outcome,
        }
        Ok(())
    }

    /// Gives the history up only if no repetition could deliver it.
    pub(super) fn record_delivery(
        &mut self,
        outcome: Result<(), OperationError>,
        cx: &mut Context<'_>,
    ) {
        match outcome {
            Ok(()) => self.report_history(HistoryEvent::Delivered, cx),
            Err(error) if !error.is_refusal() => {
                self.kept.retry_at = cx.now.mono + super::RETRY_DELAY;
            }
            Err(error)
                if error.kind == FailureKind::History
                    || error.refused_by != Some(self.record.node) =>
            {
                self.report_history(HistoryEvent::Lost(error.message), cx);
            }
            Err(error) => {
                let (name, node) = (self.record.name.argument(), self.record.node);
                let problem = error.message.prefixed("the restore points cannot be copied: ");
                self.kept.retry_at = cx.now.mono + REFUSAL_RETRY_DELAY;
                self.kept.error = Some(match error.kind {
                    FailureKind::OutOfSpace => problem.next_remedy(". ").run(
                        "To keep fewer points, run",
                        format!("skep volume standby add --node {node} --history-size 1MiB {name}"),
                    ),
                    _ => problem,
                });
            }
        }
    }

    /// Returns whether the node was removed from the swarm, and its history with it.
    fn forget_removed_keeper(&mut self, node: NodeId, cx: &mut Context<'_>) -> bool {
        let is_removed = cx.leader.store().node(node).is_none();
        if is_removed {
            self.report_history(HistoryEvent::Deleted, cx);
        }
        is_removed
    }

    fn report_history(&mut self, event: HistoryEvent, cx: &mut Context<'_>) {
        if let HistoryEvent::Lost(reason) = &event {
            log::warn!("the restore points of {:?} are lost: {reason}", self.record.name);
        }
        self.propose(StandbyCommand::History { step: self.record.step, event }, cx);
    }
}
