//! Runs the phases of one standby, and decides when it takes over.
//!
//! Each phase has a *job*: a list of operations that the holder and the standby's node run one after
//! the other. [`jobs`] and [`planned`] choose the next job, [`results`] handles the result of each
//! operation, [`abort`] decides when a phase gives up, and [`status`] describes all that to the user.
//! [`history`] has the jobs for the restore points that a promotion keeps.

mod abort;
mod history;
mod jobs;
mod planned;
mod results;
mod status;

use skep_base::id::NodeId;
use skep_base::time::{Span, Time};
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::revision::FAILOVER_DELAY_MIN;
use skep_model::standby::{Copied, Freshness, Goal, Phase, Standby, StandbyCommand};

use self::history::KeptProgress;
use super::Context;
use super::destination::Destination;
use super::health::Health;
use super::images::Images;
use super::io::{Action, Operation, Output};
use super::rounds::Rounds;
use crate::command::CommandError;
use crate::data::standby::plan::{Plan, node_name};

/// The delay before a failed job or a refused command is repeated.
const RETRY_DELAY: Span = Span::from_secs(1);

/// How long a phase waits for a node, or repeats a failed job, before it aborts.
const OUTAGE_MAX: Span = Span::from_secs(30);

/// The delay before a failover that has aborted is tried again.
const FAILOVER_RETRY_DELAY: Span = Span::from_secs(60);

#[derive(Debug)]
pub(super) struct Tracker {
    pub(super) record: Standby,
    plan: Plan,
    rounds: Rounds,
    /// The remaining operations of the current job.
    job: Vec<Operation>,
    /// The first operation of the job has started.
    is_running: bool,
    /// A round of the previous phase is still running. Its result is ignored.
    has_earlier_round: bool,
    /// A command for the store has not been answered yet.
    is_proposing: bool,
    /// The tracker does nothing before this time.
    retry_at: Time,
    phase_since: Time,
    /// Since when the phase has made no progress.
    stalled_since: Option<Time>,
    /// When the job of `Publishing` succeeded.
    published_at: Option<Time>,
    /// Why a node has refused to copy the history.
    history_error: Option<Problem>,
    kept: KeptProgress,
    health: Health,
    destination: Destination,
    images: Images,
    /// Why no job can start, or why the last job of a phase other than `Copying` failed.
    waiting: Option<Problem>,
}

impl Tracker {
    pub(super) fn new(now: Time, record: Standby, plan: Plan) -> Self {
        let mut images = match record.copied.freshness {
            Freshness::Incomplete => Images::default(),
            _ => Images::presumed(now, &plan.images),
        };
        images.follow(now, &plan.images);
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
            kept: KeptProgress::default(),
            health: Health::default(),
            destination: Destination::default(),
            images,
            waiting: None,
        }
    }

    /// Adopts the record and the plan of a new version of the store, and cancels the job if they
    /// make it obsolete.
    pub(super) fn follow(
        mut self,
        now: Time,
        record: Standby,
        plan: Plan,
        out: &mut Vec<Output>,
    ) -> Self {
        let is_new_step = record.step != self.record.step;
        let is_new_holder = plan.wanted.holder != self.plan.wanted.holder;
        let must_stop_copying =
            record.phase.is_copying() && (is_new_holder || plan.round_problem.is_some());
        // After an interrupted round, the last round would read all files while the tasks are down.
        let keeps_round = matches!(record.phase, Phase::Stopping(_))
            && self.is_round_running()
            && self.health.absent_since.is_none();

        if is_new_step {
            self.phase_since = now;
            self.stalled_since = None;
            self.waiting = None;
            if keeps_round {
                // The round no longer belongs to the job, so cancelling the job leaves it running.
                self.is_running = false;
            }
        }
        if is_new_step || record.phase != self.record.phase || must_stop_copying {
            self.cancel(out);
            self.has_earlier_round = keeps_round;
        }
        if is_new_step || record.history != self.record.history {
            self.kept = KeptProgress::default();
        }
        if is_new_holder {
            self.health = Health::default();
        }
        if is_new_holder || is_new_step || record.settings != self.record.settings {
            self.rounds.due = now;
        }
        // A request does not wait out the backoff of rounds that have failed before it.
        if record.pending_request().is_some_and(|it| Some(it) != self.record.request.as_ref()) {
            self.rounds.due = now;
        }
        if plan.last_job_completion > self.plan.last_job_completion {
            self.rounds.request();
        }
        if record.node != self.record.node {
            self.images = Images::default();
        }
        self.images.follow(now, &plan.images);
        Self { record, plan, ..self }
    }

    /// Drops the job, and cancels the operation that is running.
    pub(super) fn cancel(&mut self, out: &mut Vec<Output>) {
        if self.is_running || self.has_earlier_round {
            out.push(Output::Cancel(self.record.id));
        }
        self.job.clear();
        self.is_running = false;
        self.has_earlier_round = false;
    }

    /// Does what is due. Returns whether it has started an operation.
    pub(super) fn step(&mut self, may_start: bool, cx: &mut Context<'_>) -> bool {
        let holder_absence = absence(self.plan.wanted.holder, cx);
        self.health.set_absent(cx.now.mono, holder_absence.is_some());
        if self.record.phase.is_copying() {
            let problem = self.plan.round_problem.clone().or(holder_absence);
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
            let actions = self.next_job(cx);
            self.job = actions.into_iter().map(|action| self.operation(action)).collect();
        }
        cx.out.extend(self.job.first().cloned().map(Output::Start));
        self.is_running = !self.job.is_empty();
        self.is_running
    }

    fn operation(&self, action: Action) -> Operation {
        let record = &self.record;
        let copied = if record.phase.is_copying() { &self.plan.wanted } else { &record.copied };
        let (holder, standby) = self.nodes_of(&action, copied.holder);
        Operation {
            id: record.id,
            step: record.step,
            name: record.name.clone(),
            data: copied.data.clone(),
            holder,
            standby,
            last_change: self.rounds.last_change,
            action,
        }
    }

    fn is_round_running(&self) -> bool {
        let current = self.job.first().filter(|_| self.is_running);
        current.is_some_and(|operation| matches!(operation.action, Action::Round(_)))
    }

    /// Stores a change of the copy's state. If there is none, begins a failover that is due.
    fn supervise(&mut self, cx: &mut Context<'_>) {
        let Standby { id, step, .. } = self.record;
        let failed_since = self.health.failed_since();
        let is_waiting = self.waiting.is_some();
        let mut copied = self.rounds.copied(&self.record, &self.plan, failed_since, is_waiting, cx);
        let recorded = self.record.copied.freshness;
        copied.freshness = self.destination.limit(copied.freshness, recorded);
        // A user who waits for the first copy also waits for the images, unless a fetch is slow.
        if recorded == Freshness::Incomplete && self.job.iter().any(Operation::is_prefetch) {
            copied.freshness = recorded;
        }
        if copied != self.record.copied {
            self.propose(StandbyCommand::Update { step, copied }, cx);
        } else if self.is_failover_due(cx) {
            self.propose(StandbyCommand::Begin { id, goal: Goal::Failover }, cx);
        } else if let Some((request, outcome)) = self.rounds.request_outcome(
            &self.record,
            self.waiting.as_ref(),
            failed_since.is_some(),
            cx,
        ) {
            self.propose(StandbyCommand::EndRequest { step, request, outcome }, cx);
        }
    }

    fn is_failover_due(&self, cx: &mut Context<'_>) -> bool {
        let Some(delay) = self.record.settings.failover_after else { return false };
        let delay = if self.plan.has_needed_point { delay.max(FAILOVER_DELAY_MIN) } else { delay };
        if !self.health.has_failed_for(delay, self.plan.is_needed, cx) {
            return false;
        }
        let has_aborted = !self.record.error.is_empty();
        if has_aborted && !cx.is_due(self.phase_since + FAILOVER_RETRY_DELAY) {
            return false;
        }
        !cx.leader.is_awaited(self.record.copied.holder)
            && absence(self.record.node, cx).is_none()
            && self.plan.failover_problem(&self.record).is_none()
    }

    /// Whether the phase continues without a last round, and so without the latest writes.
    const fn accepts_loss(&self) -> bool {
        matches!(self.record.phase, Phase::Stopping(Goal::Promotion | Goal::Failover))
    }

    /// Stores that the copy is not current.
    fn mark_behind(&mut self, cx: &mut Context<'_>) {
        let copied = Copied { freshness: Freshness::Behind, ..self.record.copied.clone() };
        self.propose(StandbyCommand::Update { step: self.record.step, copied }, cx);
    }

    fn propose(&mut self, command: StandbyCommand, cx: &mut Context<'_>) {
        let name = &self.record.name;
        let host = node_name(cx.leader.store(), self.record.node);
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

    /// A refused command is not repeated as it was: the next step follows from the store.
    pub(super) fn end_proposal(&mut self, result: &Result<(), CommandError>, cx: &Context<'_>) {
        self.is_proposing = false;
        if let Err(error) = result {
            log::debug!("cannot change the standby of {:?}: {error}", self.record.name);
            self.retry_at = cx.now.mono + RETRY_DELAY;
        }
    }
}

/// Why a node cannot take a request.
fn absence(node: NodeId, cx: &Context<'_>) -> Option<Problem> {
    let store = cx.leader.store();
    let is_ready = store.node(node).is_some() && cx.leader.node_state(node) == NodeState::Ready;
    (!is_ready).then(|| Problem::new(format!("{} is not connected", node_name(store, node))))
}
