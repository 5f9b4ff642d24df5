//! The jobs of planned work: the two phases around a switchover, and the shutdown of the holder.

use skep_base::id::NodeId;
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::standby::{FailureKind, Freshness, Goal, NodeAction, Phase};

use super::{OUTAGE_MAX, Tracker, absence};
use crate::data::standby::plan::{displaced, node_name};
use crate::standby::Context;
use crate::standby::io::Action;

impl Tracker {
    /// The job of `Verifying`.
    pub(super) fn verify_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        if let Some(error) = self.waiting.clone() {
            self.stall(error, cx);
            return Vec::new();
        }
        let round = self.rounds.begin(&self.record, &self.plan.wanted, Reason::Interval, cx);
        // The first check saves the user a long comparison. The second has the copy's present size.
        let check = Action::OnStandby(NodeAction::CheckDestination);
        vec![check.clone(), Action::OnStandby(NodeAction::RequireComparison), round, check]
    }

    /// The job of `Reversing`. It waits for the old holder without a time limit, because only that
    /// node knows whether it has already moved its files.
    pub(super) fn reverse_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        let (node, store) = (self.record.node, cx.leader.store());
        if self.plan.wanted.holder == node {
            self.abort_reversal(displaced(), cx);
            return Vec::new();
        }
        if let Some(error) = absence(node, cx) {
            self.waiting = Some(error.clone());
            self.stalled_since = None;
            if store.node(node).is_none() {
                self.abort_reversal(error, cx);
            }
            return Vec::new();
        }
        let names = self.record.copied.data.iter().rev();
        let written =
            names.fold(0, |bits, it| (bits << 1) | u64::from(store.volume(it).is_written));
        let reuse = Action::OnStandby(NodeAction::ReuseFiles { written });
        if absence(self.record.copied.holder, cx).is_none() {
            if !cx.is_due(self.rounds.due) {
                return Vec::new();
            }
            self.waiting = None;
            self.stalled_since = None;
            return vec![Action::CopyHistory, reuse];
        }
        // The history may have arrived, and the user may need a copy to promote.
        if self.stalled_since.is_some_and(|since| !cx.is_due(since + OUTAGE_MAX)) {
            return Vec::new();
        }
        self.waiting = None;
        self.stalled_since = Some(cx.now.mono);
        vec![reuse]
    }

    /// Keeps waiting while the new holder, which has the history, may return.
    pub(super) fn handle_refused_reuse(&mut self, error: Problem, cx: &mut Context<'_>) {
        let (store, copied) = (cx.leader.store(), &self.record.copied);
        let Some(holder) = self.stalled_since.and(store.node(copied.holder)) else {
            return self.abort_reversal(error, cx);
        };
        let host = node_name(store, self.record.node);
        let mut problem =
            Problem::new(format!("{} is not connected", holder.display_name())).separated_by(". ");
        let mut words =
            format!("If it is lost, return to the files that {host} had before the move with");
        for name in &copied.data {
            problem = problem
                .mention(words, format!("skep volume release --to {host} {}", name.argument()));
            words = " and".to_owned();
        }
        let remove = format!("skep volume standby rm {}", self.record.name.argument());
        self.waiting =
            Some(problem.mention(", and run", remove).advise(" before you add a new standby"));
    }

    /// Continues as after any other promotion.
    fn abort_reversal(&mut self, error: Problem, cx: &mut Context<'_>) {
        let cause = Problem::join(self.history_error.take().into_iter().chain([error]), "; ");
        let error = cause.prefixed("the standby starts again without its history: ");
        self.abort(FailureKind::Other, error, cx);
    }

    pub(in crate::standby) fn request_last_round(
        &mut self,
        node: NodeId,
        token: u64,
        cx: &mut Context<'_>,
    ) {
        if self.is_held_by(node)
            && self.rounds.at_shutdown.request(token)
            && self.record.phase == Phase::Copying
        {
            // After an interrupted round, the next one would read all files.
            if self.is_round_running() {
                self.job.retain(|it| !it.is_prefetch());
            } else {
                self.cancel(cx.out);
            }
        }
    }

    /// `Ok(false)` also while the store has yet to record that the copy has caught up.
    pub(in crate::standby) fn last_round_result(&self, node: NodeId) -> Result<bool, String> {
        if !self.is_held_by(node) {
            return Ok(true);
        }
        let check = Action::OnStandby(NodeAction::CheckDestination);
        let is_checking = self.record.copied.freshness != Freshness::Current
            && self.job.first().is_some_and(|it| it.action == check);
        self.rounds
            .at_shutdown
            .result()
            .map(|is_done| is_done && !self.is_proposing && !is_checking)
    }

    /// Gives up a last round that cannot run, and aborts a phase that would wait for the holder.
    pub(super) fn check_shutdown(&mut self, cx: &mut Context<'_>) {
        if !self.rounds.at_shutdown.is_pending() {
            return;
        }
        let record = &self.record;
        let obstacle = match record.phase {
            Phase::Verifying | Phase::Stopping(Goal::Switchover | Goal::Restore(_)) => {
                let error = Problem::new(format!(
                    "{} has shut down",
                    node_name(cx.leader.store(), record.copied.holder)
                ));
                return self.abort(FailureKind::Other, error, cx);
            }
            Phase::Reversing => self.waiting.clone(),
            Phase::Copying
                if record.copied.freshness != Freshness::Incomplete
                    || self.rounds.last.is_some() =>
            {
                self.waiting.clone()
            }
            _ => Some(Problem::new(format!("the standby is {}", record.state()))),
        };
        if let Some(reason) = obstacle {
            self.rounds.at_shutdown.give_up(reason.to_string());
        }
    }

    fn is_held_by(&self, node: NodeId) -> bool {
        self.plan.wanted.holder == node && self.record.phase != Phase::Removing
    }
}
