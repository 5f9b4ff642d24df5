//! Runs the phases of one standby, and decides when it takes over.

mod planned;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::lease::format_span;
use skep_model::node::NodeState;
use skep_model::restore_point::Reason;
use skep_model::standby::{
    Copied, FailureKind, Freshness, Goal, NodeAction, Phase, PromotionKind, Standby,
    StandbyCommand, Summary,
};
use skep_model::volume_move::EPOCH_SHIFT;

use super::Context;
use super::destination::{self, Destination};
use super::health::{Health, RECHECK_INTERVAL};
use super::io::{Action, Operation, Output, Status};
use super::rounds::Rounds;
use crate::command::CommandError;
use crate::data::standby::plan::{Plan, node_name};
use crate::volume_moves::io::Failure;

/// The delay before a failed job or a refused command is repeated.
const RETRY_DELAY: Span = Span::from_secs(1);

/// How long a promotion waits for a node or repeats a failed job, and waits for tasks, before it
/// aborts.
const OUTAGE_MAX: Span = Span::from_secs(30);
const STOP_TIMEOUT: Span = Span::from_secs(600);

/// How long `Publishing` waits for the node to report its new volumes.
const REPORT_TIMEOUT: Span = Span::from_secs(30);

/// The delay before a failover is tried again.
const FAILOVER_RETRY_DELAY: Span = Span::from_secs(60);

#[derive(Debug)]
pub(super) struct Tracker {
    pub(super) record: Standby,
    plan: Plan,
    rounds: Rounds,
    /// The remaining operations of the current job.
    job: Vec<Operation>,
    /// The first of them has started.
    is_running: bool,
    /// A round of the previous phase is still running. Its result is ignored.
    has_earlier_round: bool,
    is_proposing: bool,
    retry_at: Time,
    phase_since: Time,
    /// Since when the phase has made no progress.
    stalled_since: Option<Time>,
    /// When the job of `Publishing` succeeded.
    published_at: Option<Time>,
    /// Why a node has refused to copy the history.
    history_error: Option<String>,
    health: Health,
    destination: Destination,
    /// Why no job can start, or why the last one of a phase other than `Copying` failed.
    waiting: Option<String>,
}

impl Tracker {
    pub(super) fn new(now: Time, record: Standby, plan: Plan) -> Self {
        Self {
            record,
            plan,
            rounds: Rounds::new(now),
            job: Vec::new(),
            is_running: false,
            has_earlier_round: false,
            is_proposing: false,
            retry_at: now,
            phase_since: now,
            stalled_since: None,
            published_at: None,
            history_error: None,
            health: Health::default(),
            destination: Destination::default(),
            waiting: None,
        }
    }

    /// Adopts a new version of the store.
    pub(super) fn follow(
        mut self,
        now: Time,
        record: Standby,
        plan: Plan,
        out: &mut Vec<Output>,
    ) -> Self {
        let has_moved = plan.wanted.holder != self.plan.wanted.holder;
        let must_stop = record.phase.is_copying() && (has_moved || plan.round_problem.is_some());
        // A round that was interrupted would make the last one read everything while tasks are down.
        let keeps_round = matches!(record.phase, Phase::Stopping(_))
            && self.is_running
            && self.health.absent_since.is_none()
            && self.job.first().is_some_and(|it| matches!(it.action, Action::Round(_)));
        if record.step != self.record.step {
            self.is_running &= !keeps_round;
            (self.phase_since, self.stalled_since, self.waiting) = (now, None, None);
        }
        if (record.step, record.phase) != (self.record.step, self.record.phase) || must_stop {
            self.cancel(out);
            self.has_earlier_round = keeps_round;
        }
        if has_moved {
            self.health = Health::default();
        }
        if has_moved || (record.step, record.settings) != (self.record.step, self.record.settings) {
            self.rounds.due = now;
        }
        Self { record, plan, ..self }
    }

    pub(super) fn cancel(&mut self, out: &mut Vec<Output>) {
        self.job.clear();
        let has_operation =
            std::mem::take(&mut self.is_running) | std::mem::take(&mut self.has_earlier_round);
        out.extend(has_operation.then_some(Output::Cancel(self.record.id)));
    }

    /// Returns whether it has started an operation.
    pub(super) fn step(&mut self, may_start: bool, cx: &mut Context<'_>) -> bool {
        let absent = absence(self.plan.wanted.holder, cx);
        self.health.set_absent(cx.now.mono, absent.is_some());
        if self.record.phase.is_copying() {
            let problem = self.plan.round_problem.clone().or(absent);
            self.waiting = problem.or_else(|| absence(self.record.node, cx));
        }
        if self.is_proposing || !cx.is_due(self.retry_at) {
            return false;
        }
        self.check_shutdown(cx);
        if self.record.phase.is_copying() && !self.is_proposing {
            self.supervise(cx);
        }
        if !may_start || self.is_proposing {
            return false;
        }
        if self.job.is_empty() {
            let (actions, record) = (self.next_job(cx), &self.record);
            let copied = if record.phase.is_copying() { &self.plan.wanted } else { &record.copied };
            let operation = |action| Operation {
                id: record.id,
                step: record.step,
                name: record.name.clone(),
                data: copied.data.clone(),
                holder: copied.holder,
                standby: record.node,
                last_change: self.rounds.last_change,
                action,
            };
            self.job = actions.into_iter().map(operation).collect();
        }
        cx.out.extend(self.job.first().cloned().map(Output::Start));
        self.is_running = !self.job.is_empty();
        self.is_running
    }

    /// Keeps the record up to date, and begins a failover.
    fn supervise(&mut self, cx: &mut Context<'_>) {
        let Standby { id, step, node, settings, .. } = self.record;
        let failed_since = self.health.failed_since();
        let mut copied =
            self.rounds.copied(&self.record, &self.plan, failed_since, self.waiting.is_some(), cx);
        if destination::is_supported(node, cx) {
            let recorded = self.record.copied.freshness;
            copied.freshness = self.destination.limit(copied.freshness, recorded);
        }
        if copied != self.record.copied {
            return self.propose(StandbyCommand::Update { step, copied }, cx);
        }
        if settings
            .failover_after
            .is_some_and(|delay| self.health.has_failed_for(delay, self.plan.is_needed, cx))
            && (self.record.error.is_empty() || cx.is_due(self.phase_since + FAILOVER_RETRY_DELAY))
            && !cx.leader.is_awaited(self.record.copied.holder)
            && absence(node, cx).or_else(|| self.plan.failover_problem(&self.record)).is_none()
        {
            self.propose(StandbyCommand::Begin { id, goal: Goal::Failover }, cx);
        }
    }

    fn next_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        let Standby { step, node, .. } = self.record;
        let is_recovered =
            cx.leader.store().cluster().is_some_and(|it| it.epoch != step >> EPOCH_SHIFT);
        let (node, action) = match self.record.phase {
            // The promotion or restore may have ended long ago.
            Phase::Verifying | Phase::Stopping(_) if is_recovered => {
                let error = "the swarm was recovered or restored from a backup".to_owned();
                self.abort(FailureKind::Other, error, cx);
                return Vec::new();
            }
            Phase::Copying => return self.copy_job(cx),
            Phase::Stopping(goal) => return self.last_round(goal, cx),
            Phase::Verifying => return self.verify_job(cx),
            Phase::Reversing => return self.reverse_job(cx),
            Phase::Publishing if self.record.promotion == PromotionKind::Planned => {
                (node, Action::OnStandby(NodeAction::PublishWithHistory))
            }
            Phase::Publishing => (node, Action::OnStandby(NodeAction::Publish)),
            Phase::Restoring => {
                (self.record.copied.holder, Action::OnHolder(NodeAction::ApplyRestore))
            }
            Phase::Removing => (node, Action::OnStandby(NodeAction::Discard)),
        };
        let Some(error) = absence(node, cx) else {
            let Some(since) = self.published_at else {
                return self.accept_damage().into_iter().chain([action]).collect();
            };
            // Before the report, tasks would tell the user that their data is missing.
            if self.plan.is_reported || cx.is_due(since + REPORT_TIMEOUT) {
                self.propose(StandbyCommand::Advance { step }, cx);
            }
            return Vec::new();
        };
        (self.waiting, self.published_at) = (Some(error.clone()), None);
        if cx.leader.store().node(node).is_none() {
            self.abort(FailureKind::Other, error, cx);
        } else if self.can_roll_back(cx) {
            self.stall(error, cx);
        }
        Vec::new()
    }

    /// The job of `Copying`.
    fn copy_job(&mut self, cx: &mut Context<'_>) -> Vec<Action> {
        let mut job = match self.waiting {
            None if self.awaited_service().is_none() => {
                self.rounds.next_job(&self.record, &self.plan, cx)
            }
            _ => Vec::new(),
        };
        let is_suspect = !self.plan.is_reported && self.plan.promotion_problem.is_none();
        let settings = self.record.settings;
        let regular = settings.failover_after.filter(|it| *it < settings.interval);
        let interval = if is_suspect { Some(RECHECK_INTERVAL) } else { regular };
        if job.is_empty() && self.health.take_recheck(interval, cx) {
            job.push(Action::OnHolder(NodeAction::CheckDisk));
        }
        let Some(check) = self.destination_check(cx) else { return job };
        if let Some(round) = job.iter().position(|it| matches!(it, Action::Round(_))) {
            job.insert(round + 1, check);
        } else if job.is_empty()
            && absence(self.record.node, cx).is_none()
            && self.destination.take_recheck(settings.interval, self.waiting.is_some(), cx)
        {
            job.push(check);
        }
        job
    }

    /// The service that has to start before the first copy is made.
    fn awaited_service(&self) -> Option<&String> {
        let is_first_copy = self.record.copied.freshness == Freshness::Incomplete;
        self.plan.starting.as_ref().filter(|_| is_first_copy)
    }

    /// `None` if the standby's node runs a release without the check.
    fn destination_check(&self, cx: &Context<'_>) -> Option<Action> {
        destination::is_supported(self.record.node, cx)
            .then_some(Action::OnStandby(NodeAction::CheckDestination))
    }

    /// The job of `Stopping`. Empty while a task may still write.
    fn last_round(&mut self, goal: Goal, cx: &mut Context<'_>) -> Vec<Action> {
        let holder = self.record.copied.holder;
        let obstacle = absence(holder, cx).or_else(|| self.plan.source_problem(goal));
        if let Some(error) =
            absence(self.record.node, cx).or(obstacle.clone().filter(|_| !self.accepts_loss()))
        {
            self.stall(error, cx);
            return Vec::new();
        }
        let unfenced = self.plan.unfenced.as_ref().filter(|_| goal != Goal::Promotion);
        if let Some(since) = self.health.absent_since.filter(|_| unfenced.is_none()) {
            let seconds = self.plan.dead_after.0.div_ceil(Span::from_secs(1).0);
            self.waiting = Some(format!(
                "the unreachable node may still run the tasks, for up to {} after its last contact",
                format_span(Span::from_secs(seconds))
            ));
            let contact = cx.leader.last_contact(holder).unwrap_or(since);
            if !cx.is_due(contact + self.plan.dead_after) {
                return Vec::new();
            }
        } else if let Some(service) = self.plan.running.as_ref().or(unfenced) {
            self.waiting = Some(format!("service {service} is stopping"));
            if cx.is_due(self.phase_since + STOP_TIMEOUT) {
                let error = format!("service {service} did not stop in time");
                self.abort(FailureKind::Other, error, cx);
            }
            return Vec::new();
        }
        self.waiting = None;
        let (reason, last) = match goal {
            Goal::Restore(point) => (Reason::Restore, Action::StageRestore(point)),
            // A round with a reason is stored even without a change. The old holder needs its time.
            _ if self.record.promotion == PromotionKind::Planned => {
                (Reason::Replacement, Action::OnStandby(NodeAction::CheckCopy))
            }
            _ => (Reason::Interval, Action::OnStandby(NodeAction::CheckCopy)),
        };
        let round = obstacle
            .is_none()
            .then(|| self.rounds.begin(&self.record, &self.record.copied, reason, cx));
        // A check that follows the last round sees what the services wrote as they stopped.
        let check = self.destination_check(cx).filter(|_| !matches!(goal, Goal::Restore(_)));
        round.into_iter().chain(self.accept_damage()).chain([last]).chain(check).collect()
    }

    fn accept_damage(&self) -> Option<Action> {
        let is_accepted =
            self.record.promotion == PromotionKind::Damaged && self.record.phase.blocks_tasks();
        is_accepted.then_some(Action::OnStandby(NodeAction::AcceptDamage))
    }

    /// Ignores the result of a cancelled operation.
    pub(super) fn finish(&mut self, result: &Result<Summary, Failure>, cx: &mut Context<'_>) {
        self.has_earlier_round = false;
        if !std::mem::take(&mut self.is_running) {
            return;
        }
        let (now, step) = (cx.now.mono, self.record.step);
        let (refuser, mut kind) = match result {
            Err(Failure::Refused(node, kind, _)) => (Some(*node), *kind),
            _ => (None, FailureKind::Other),
        };
        let is_refused = refuser.is_some();
        let is_standby_full = refuser == Some(self.record.node) && kind == FailureKind::OutOfSpace;
        let holder = self.plan.wanted.holder;
        let mut result = result.clone().map_err(|failure| match failure {
            Failure::Refused(_, FailureKind::OlderSource, text) => {
                text.replace(&holder.to_string(), &node_name(cx.leader.store(), holder))
            }
            failure => failure.describe(cx.leader),
        });
        let operation = self.job.remove(0);
        match operation.action {
            Action::OnHolder(NodeAction::CheckDisk) if is_refused || result.is_ok() => {
                self.record_disk_check(now, result.clone().err());
            }
            // The update precedes the abort, so that no user or new leader sees the copy as current.
            Action::OnStandby(NodeAction::CheckCopy) if is_refused && self.rounds.distrust() => {
                let copied = Copied { freshness: Freshness::Behind, ..self.record.copied.clone() };
                self.propose(StandbyCommand::Update { step, copied }, cx);
            }
            Action::OnStandby(NodeAction::CheckDestination) if is_refused || result.is_ok() => {
                self.destination.set_result(now, result.clone().err());
                kind = FailureKind::Destination;
            }
            Action::OnStandby(NodeAction::PublishWithHistory) => kind = FailureKind::Destination,
            Action::Prefetch(image) => {
                self.rounds.end_fetch(now, image, &result);
                // The other images wait, so that they delay no round and do not compete for the disk.
                if result.as_ref().is_ok_and(|summary| summary.has_more_work) {
                    self.job.clear();
                }
            }
            Action::Slice(_) => self.rounds.end_slice(now, &result),
            Action::Round(_) => {
                self.rounds.end(now, &self.record, result.clone(), kind);
                if result.is_ok() {
                    self.destination.invalidate();
                }
                // The last round finishes a comparison that could not pause the services, for example.
                let is_postponed = self.record.phase == Phase::Verifying
                    && is_refused
                    && !is_standby_full
                    && !kind.needs_choice();
                // The services must not stop for a last round that cannot read their data either.
                if is_postponed {
                    let action = Action::OnHolder(NodeAction::CheckDisk);
                    self.job.insert(0, Operation { action, ..operation });
                }
                if self.accepts_loss() || is_postponed {
                    result = Ok(Summary::default());
                }
            }
            // An earlier attempt may have stored the history.
            Action::CopyHistory if is_refused && !is_standby_full => {
                self.history_error = std::mem::replace(&mut result, Ok(Summary::default())).err();
            }
            _ => {}
        }
        match (self.record.phase, result) {
            (Phase::Copying, _) => {}
            (Phase::Publishing, Ok(_)) if self.job.is_empty() => self.published_at = Some(now),
            (_, Ok(_)) if self.job.is_empty() => self.propose(StandbyCommand::Advance { step }, cx),
            (_, Ok(_)) => {}
            (_, Err(error)) => self.handle_failure(refuser, kind, error, cx),
        }
    }

    fn record_disk_check(&mut self, now: Time, error: Option<String>) {
        // The rounds have failed for the same reason, and need not wait for their delay.
        if error.is_none() && self.health.disk_error().is_some() {
            self.rounds.due = now;
        }
        self.health.set_disk_error(now, error);
    }

    /// Ends the job of a phase other than `Copying`. `refuser` has refused its operation.
    fn handle_failure(
        &mut self,
        refuser: Option<NodeId>,
        kind: FailureKind,
        error: String,
        cx: &mut Context<'_>,
    ) {
        let is_refused = refuser.is_some();
        let is_standby_full = refuser == Some(self.record.node) && kind == FailureKind::OutOfSpace;
        self.job.clear();
        self.retry_at = cx.now.mono + RETRY_DELAY;
        match self.record.phase {
            // A new copy would not fit either, so the history waits for space.
            Phase::Reversing if is_standby_full && self.stalled_since.is_none() => {
                self.waiting = Some(error);
                self.rounds.due = cx.now.mono + OUTAGE_MAX;
            }
            Phase::Reversing if is_refused => self.handle_refused_reuse(error, cx),
            Phase::Verifying | Phase::Stopping(_) | Phase::Restoring if is_refused => {
                self.abort(kind, error, cx)
            }
            Phase::Publishing => self.handle_failed_publication(is_refused, kind, error, cx),
            Phase::Verifying | Phase::Stopping(_) => self.stall(error, cx),
            _ => self.waiting = Some(error),
        }
    }

    /// Rolls a switchover back. Any other promotion records its first refusal, and keeps trying.
    fn handle_failed_publication(
        &mut self,
        is_refused: bool,
        kind: FailureKind,
        error: String,
        cx: &mut Context<'_>,
    ) {
        let can_roll_back = self.can_roll_back(cx);
        if is_refused && (can_roll_back || self.record.error.is_empty()) {
            self.abort(kind, error, cx);
        } else if can_roll_back {
            self.stall(error, cx);
        } else {
            self.waiting = Some(error);
        }
    }

    fn can_roll_back(&self, cx: &Context<'_>) -> bool {
        self.plan.can_roll_back && absence(self.record.copied.holder, cx).is_none()
    }

    /// A refusal needs no handling: the next step follows from the store.
    pub(super) fn end_proposal(&mut self, result: &Result<(), CommandError>, cx: &Context<'_>) {
        self.is_proposing = false;
        if let Err(error) = result {
            log::debug!("cannot change the standby of {:?}: {error}", self.record.name);
            self.retry_at = cx.now.mono + RETRY_DELAY;
        }
    }

    pub(super) fn status(&self, now: Time) -> Status {
        let disk_error = self.health.disk_error();
        let mut problems =
            Vec::from_iter(self.waiting.clone().or_else(|| self.rounds.error()).or(disk_error));
        // The user needs this name most when the holder is lost.
        problems.extend(
            self.rounds
                .error()
                .filter(|_| self.waiting.is_some() && self.rounds.conflict.is_some()),
        );
        let can_copy = problems.is_empty();
        let destination_problem =
            self.destination.problem().filter(|_| self.record.phase == Phase::Copying);
        if self.record.phase == Phase::Copying {
            let is_automatic = self.record.settings.failover_after.is_some()
                && self.record.copied.freshness != Freshness::Incomplete;
            let failover = self.plan.failover_problem(&self.record).filter(|_| is_automatic);
            let failover = failover.map(|it| format!("no automatic failover, because {it}"));
            let unusable = destination_problem.map(|it| format!("a promotion would fail: {it}"));
            problems.extend(self.plan.promotion_problem.clone().or(unusable).or(failover));
            problems.dedup();
            problems.extend(self.rounds.image_error());
            let awaited = self.awaited_service();
            problems.extend(
                awaited.map(|it| format!("the first copy waits for service {it} to start")),
            );
        }
        let last_round =
            self.rounds.last.as_ref().map(|it| (now.since(self.rounds.copied_at), it.1));
        Status {
            id: self.record.id,
            last_round,
            rounds: self.rounds.count,
            duration: self.rounds.duration,
            pause_percent: self.rounds.pauses.lasting_percent(),
            can_copy,
            stop_after: self.plan.leases.iter().map(|it| it.stop_after()).min(),
            kill_after: self.plan.leases.iter().map(|it| it.kill_after()).max(),
            problem: problems.join("; "),
            problem_kind: self.rounds.conflict.unwrap_or_default(),
            destination_problem: destination_problem.cloned().unwrap_or_default(),
        }
    }

    const fn accepts_loss(&self) -> bool {
        matches!(self.record.phase, Phase::Stopping(Goal::Promotion | Goal::Failover))
    }

    fn stall(&mut self, error: String, cx: &mut Context<'_>) {
        self.waiting = Some(error.clone());
        if cx.is_due(*self.stalled_since.get_or_insert(cx.now.mono) + OUTAGE_MAX) {
            self.abort(FailureKind::Other, error, cx);
        }
    }

    fn abort(&mut self, kind: FailureKind, error: String, cx: &mut Context<'_>) {
        let step = self.record.step;
        // The copy has aged while the phase ran, and must not look current when it ends.
        if matches!(self.record.phase, Phase::Verifying | Phase::Stopping(_))
            && self.record.copied.freshness == Freshness::Current
            && self.rounds.is_old(&self.record, self.health.failed_since(), cx)
        {
            let copied = Copied { freshness: Freshness::Behind, ..self.record.copied.clone() };
            self.propose(StandbyCommand::Update { step, copied }, cx);
        }
        self.propose(StandbyCommand::Abort { step, error, kind }, cx);
    }

    fn propose(&mut self, command: StandbyCommand, cx: &mut Context<'_>) {
        let (name, host) = (&self.record.name, node_name(cx.leader.store(), self.record.node));
        match &command {
            StandbyCommand::Begin { .. } => {
                log::warn!("{name:?} fails over to {host}; writes since the last round may be lost")
            }
            StandbyCommand::Abort { error, .. } => log::warn!(
                "the standby of {name:?} on {host} has failed while {}: {error}",
                self.record.state()
            ),
            _ => {}
        }
        self.is_proposing = true;
        cx.out.push(Output::Submit(self.record.id, command));
    }
}

/// Why a node cannot take a request.
fn absence(node: NodeId, cx: &Context<'_>) -> Option<String> {
    let store = cx.leader.store();
    let is_ready = store.node(node).is_some() && cx.leader.node_state(node) == NodeState::Ready;
    (!is_ready).then(|| format!("{} is not connected", node_name(store, node)))
}
