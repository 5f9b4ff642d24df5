//! Chooses the job of each phase. An empty job means that the phase waits.

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::lease::format_span;
use skep_model::problem::Problem;
use skep_model::restore_point::Reason;
use skep_model::standby::{
    FailureKind, Freshness, Goal, NodeAction, Phase, PromotionKind, StandbyCommand,
};
use skep_model::volume_move::EPOCH_SHIFT;

use super::{Tracker, absence};
use crate::standby::Context;
use crate::standby::health::RECHECK_INTERVAL;
use crate::standby::io::Action;

/// How long `Stopping` waits for the tasks before it aborts.
const STOP_TIMEOUT: Span = Span::from_secs(600);

/// How long `Publishing` waits for the node to report its new volumes.
const REPORT_TIMEOUT: Span = Span::from_secs(30);

impl Tracker {
    pub(super) fn next_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        let standby = self.record.node;
        let epoch = self.record.step >> EPOCH_SHIFT;
        let is_recovered =
            cx.leader.store().cluster().is_some_and(|cluster| cluster.epoch != epoch);
        match self.record.phase {
            // The backup may be old, and its promotion or restore may have ended long ago.
            Phase::Verifying | Phase::Stopping(_) if is_recovered => {
                let error = Problem::new("the swarm was recovered or restored from a backup");
                self.abort(FailureKind::Other, error, cx);
                Vec::new()
            }
            Phase::Copying => self.history_job(cx).unwrap_or_else(|| self.copy_job(cx)),
            Phase::Verifying => self.verify_job(cx),
            Phase::Stopping(goal) => self.stop_job(goal, cx),
            Phase::Reversing => self.reverse_job(cx),
            Phase::Publishing => {
                let action = match self.record.promotion {
                    PromotionKind::Planned => NodeAction::PublishWithHistory,
                    _ => NodeAction::Publish,
                };
                self.job_on_one_node(standby, Action::OnStandby(action), cx)
            }
            Phase::Restoring => {
                let holder = self.record.copied.holder;
                self.job_on_one_node(holder, Action::OnHolder(NodeAction::ApplyRestore), cx)
            }
            Phase::Removing => self.history_removal_job(cx).unwrap_or_else(|| {
                self.job_on_one_node(standby, Action::OnStandby(NodeAction::Discard), cx)
            }),
        }
    }

    /// The job of `Publishing`, `Restoring` or `Removing`. It waits for `node` without a time limit,
    /// unless the phase can roll back.
    fn job_on_one_node(
        &mut self,
        node: NodeId,
        action: Action,
        cx: &mut Context<'_>,
    ) -> Vec<Action> {
        if let Some(error) = absence(node, cx) {
            self.waiting = Some(error.clone());
            self.published_at = None;
            let is_removed = cx.leader.store().node(node).is_none();
            if is_removed {
                self.abort(FailureKind::Other, error, cx);
            } else if self.can_roll_back(cx) {
                self.stall(error, cx);
            }
            return Vec::new();
        }
        let Some(published_at) = self.published_at else {
            // A promotion during a restore has skipped `Stopping`. Any other has the history by now.
            let preparations = self.accept_damage().into_iter().chain(self.keep_history());
            return preparations.chain([action]).collect();
        };
        // Until the node reports its new volumes, tasks would tell the user that their data is missing.
        if self.plan.is_reported || cx.is_due(published_at + REPORT_TIMEOUT) {
            self.propose(StandbyCommand::Advance { step: self.record.step }, cx);
        }
        Vec::new()
    }

    /// The job of `Copying`: a round or a slice that is due, the checks of both nodes, and the
    /// images that the standby's node may lack.
    fn copy_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        let mut job = Vec::new();
        if self.waiting.is_none() && self.awaited_service().is_none() {
            job = self.rounds.next_job(&self.record, &self.plan, cx);
        }
        if job.iter().any(|action| matches!(action, Action::Round(_))) {
            job.push(Action::OnStandby(NodeAction::CheckDestination));
            if !self.rounds.at_shutdown.is_pending() {
                job.extend(self.images.after_round(cx.now.mono));
            }
        }
        if job.is_empty() && self.health.take_recheck(self.disk_check_interval(), cx) {
            job.push(Action::OnHolder(NodeAction::CheckDisk));
        }
        if !job.is_empty() || absence(self.record.node, cx).is_some() {
            return job;
        }
        let interval = self.record.settings.interval;
        if self.destination.take_recheck(interval, self.waiting.is_some(), cx) {
            job.push(Action::OnStandby(NodeAction::CheckDestination));
        } else if self.fetches_images() {
            job.extend(self.images.between_rounds(cx));
        }
        job
    }

    /// Whether the standby's node should have the images by now. The first copy comes before them.
    pub(super) fn fetches_images(&self) -> bool {
        self.record.phase == Phase::Copying && self.record.copied.freshness != Freshness::Incomplete
    }

    /// How often the holder's disk is checked between rounds. `None` if the rounds are enough.
    fn disk_check_interval(&self) -> Option<Span> {
        let may_have_lost_data = !self.plan.is_reported && self.plan.promotion_problem.is_none();
        if may_have_lost_data {
            return Some(RECHECK_INTERVAL);
        }
        let settings = self.record.settings;
        settings.failover_after.filter(|delay| *delay < settings.interval)
    }

    /// The service that has to start before the first copy is made.
    pub(super) fn awaited_service(&self) -> Option<&String> {
        let is_first_copy = self.record.copied.freshness == Freshness::Incomplete;
        self.plan.starting.as_ref().filter(|_| is_first_copy)
    }

    /// The job of `Stopping`: a last round if the holder can send one, and the checks of the copy.
    fn stop_job(&mut self, goal: Goal, cx: &mut Context<'_>) -> Vec<Action> {
        let holder = self.record.copied.holder;
        let round_obstacle = absence(holder, cx).or_else(|| self.plan.source_problem(goal));
        let required_round_obstacle = round_obstacle.clone().filter(|_| !self.accepts_loss());
        if let Some(error) = absence(self.record.history_node(), cx).or(required_round_obstacle) {
            self.stall(error, cx);
            return Vec::new();
        }
        if !self.wait_for_tasks(goal, cx) {
            return Vec::new();
        }
        self.waiting = None;

        let mut job = Vec::new();
        // Only a restore can begin while the history is still on the promoted node.
        if self.record.history.keeper().is_some() {
            job.push(Action::KeptRound(self.kept_round(Reason::Restore, cx)));
        } else if round_obstacle.is_none() {
            let reason = match goal {
                Goal::Restore(_) => Reason::Restore,
                // With this reason, the round is stored even if no file has changed. The old holder
                // needs its time to reuse its files.
                _ if self.record.promotion == PromotionKind::Planned => Reason::Replacement,
                _ => Reason::Interval,
            };
            job.push(self.rounds.begin(&self.record, &self.record.copied, reason, cx));
        }
        job.extend(self.accept_damage());
        if let Goal::Restore(point) = goal {
            job.push(Action::StageRestore(point));
        } else {
            job.push(Action::OnStandby(NodeAction::CheckCopy));
            // After the last round, the check sees what the services wrote as they stopped.
            job.push(Action::OnStandby(NodeAction::CheckDestination));
            job.extend(self.keep_history());
        }
        job
    }

    /// Returns whether no task can write any more. Aborts if a task does not stop in time.
    fn wait_for_tasks(&mut self, goal: Goal, cx: &mut Context<'_>) -> bool {
        // A task without a lease does not stop by itself. Only the user may promote in spite of it.
        let unfenced = self.plan.unfenced.as_ref().filter(|_| goal != Goal::Promotion);
        if let Some(absent_since) = self.health.absent_since
            && unfenced.is_none()
        {
            let seconds = self.plan.dead_after.0.div_ceil(Span::from_secs(1).0);
            self.waiting = Some(Problem::new(format!(
                "the unreachable node may still run the tasks, for up to {} after its last contact",
                format_span(Span::from_secs(seconds))
            )));
            let contact = cx.leader.last_contact(self.record.copied.holder).unwrap_or(absent_since);
            return cx.is_due(contact + self.plan.dead_after);
        }
        let Some(service) = self.plan.running.as_ref().or(unfenced) else { return true };
        self.waiting = Some(Problem::new(format!("service {service} is stopping")).about(service));
        if cx.is_due(self.phase_since + STOP_TIMEOUT) {
            let error =
                Problem::new(format!("service {service} did not stop in time")).about(service);
            self.abort(FailureKind::Other, error, cx);
        }
        false
    }

    /// The operation that lets a promotion use a damaged copy, if the user has chosen that.
    fn accept_damage(&self) -> Option<Action> {
        let is_accepted =
            self.record.promotion == PromotionKind::Damaged && self.record.phase.blocks_tasks();
        is_accepted.then_some(Action::OnStandby(NodeAction::AcceptDamage))
    }
}
