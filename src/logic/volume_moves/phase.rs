//! Runs one phase of one move: the order of its operations, its retries and its time limits.
//!
//! A move fails if the target's disk is full, if the target cannot fetch the image, if the task has
//! not stopped 60 s after its grace period, or if a node that it still needs is removed. A full
//! disk on the source does not stop it. If the source fails after the switch, its copy is removed
//! later.

use skep_base::time::{Span, Time};
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_move::{MoveCommand, Phase, VolumeMove};

use super::io::{Action, Failure, Operation, Output, Progress, Ticket};
use super::{Step, can_abort_source, next_step, required_images, retry_limit};
use crate::command::Command;
use crate::manager::Manager;
use crate::view::View;

/// The delay before a job is repeated, and between checks of the nodes' states.
pub(super) const RETRY_DELAY: Span = Span::from_secs(1);

/// A node's error message is cut to this many characters.
const REASON_CHARS_MAX: usize = 600;

#[derive(Debug)]
pub(super) struct PhaseState {
    pub(super) record: VolumeMove,
    pub(super) progress: Progress,
    /// The manager has not yet responded to the command that ends the phase.
    pub(super) is_proposing: bool,
    job: Job,
    retry_at: Time,
    /// The most bytes that any job has done. Each job counts from zero.
    done_max: u64,
    failing_since: Option<Time>,
    /// When the phase began to wait with a time limit.
    waiting_since: Option<Time>,
    /// The source has responded to the abort of the move.
    is_source_aborted: bool,
}

/// One attempt at the work of the phase.
#[derive(Debug, Default)]
struct Job {
    /// The remaining actions, of which the first is running.
    actions: Vec<Action>,
    /// The size of the volumes that are already copied.
    copied_bytes: u64,
    last_error: Option<JobError>,
}

#[derive(Debug)]
struct JobError {
    reason: Problem,
    is_retryable: bool,
}

impl PhaseState {
    pub(super) fn new(now: Time, record: VolumeMove) -> Self {
        Self {
            record,
            progress: Progress::default(),
            is_proposing: false,
            job: Job::default(),
            retry_at: now,
            done_max: 0,
            failing_since: None,
            waiting_since: None,
            is_source_aborted: false,
        }
    }

    pub(super) fn is_for(&self, record: &VolumeMove) -> bool {
        (self.record.id, self.record.phase) == (record.id, record.phase)
    }

    pub(super) const fn has_job(&self) -> bool {
        !self.job.actions.is_empty()
    }

    /// Waits or aborts as the move's next step says. Returns true if a job should start.
    pub(super) fn check(&mut self, now: Time, view: &View, out: &mut Vec<Output>) -> bool {
        // The source must not stay frozen while the move waits for the target.
        let aborts_source = !self.is_source_aborted && can_abort_source(view, &self.record);
        match if aborts_source { Step::Work } else { next_step(view, &self.record) } {
            Step::Work => return !self.has_job() && !self.is_proposing && self.retry_at <= now,
            Step::Wait(reason) => (self.progress.waiting, self.failing_since) = (reason, None),
            Step::WaitUpTo(reason, limit) => {
                let waited = now.since(*self.waiting_since.get_or_insert(now));
                if waited >= limit {
                    let seconds = waited.as_std().as_secs();
                    self.abort(
                        reason.clone().prefixed(format!("timed out after {seconds} s while ")),
                        out,
                    );
                }
                (self.progress.waiting, self.failing_since) = (reason, None);
            }
            Step::Retry(reason) => self.record_failure(now, reason, out),
            Step::Abort(reason) => self.abort(reason, out),
        }
        false
    }

    pub(super) fn start_job(&mut self, now: Time, view: &View, out: &mut Vec<Output>) {
        let (record, actions) = (&self.record, &mut self.job.actions);
        if record.phase == Phase::Copying {
            for image in required_images(view, record) {
                actions.push(Action::Prefetch { image: image.to_owned() });
            }
        }
        let mut for_each_volume = |action: &dyn Fn(DataName) -> Action| {
            actions.extend(record.volumes.iter().cloned().map(action));
        };
        match record.phase {
            Phase::Copying => for_each_volume(&|volume| Action::Copy { volume, is_final: false }),
            Phase::Stopping => for_each_volume(&|volume| Action::Copy { volume, is_final: true }),
            Phase::Committed => for_each_volume(&|volume| Action::Publish { volume }),
            Phase::Published => for_each_volume(&|volume| Action::RemoveSource { volume }),
            Phase::Aborting => {
                for_each_volume(&|volume| Action::Abort { volume, node: record.from });
                for_each_volume(&|volume| Action::Abort { volume, node: record.to });
            }
            Phase::Completed | Phase::Failed => {}
        }
        self.continue_job(now, out);
    }

    /// Ignores the progress of an earlier phase's operation.
    pub(super) fn record_progress(&mut self, done: u64, total: u64) {
        if !self.has_job() {
            return;
        }
        let [done, total] = [done, total].map(|it| it.saturating_add(self.job.copied_bytes));
        // Progress does not extend the time for which a service may be down.
        if done > self.done_max && !self.record.phase.blocks_tasks() {
            self.failing_since = None;
        }
        self.done_max = self.done_max.max(done);
        self.progress = Progress { done, total, waiting: Problem::default() };
    }

    /// Ignores the result of an earlier phase's operation.
    pub(super) fn finish_operation(
        &mut self,
        now: Time,
        result: Result<(), Failure>,
        leader: &Manager,
        out: &mut Vec<Output>,
    ) {
        if !self.has_job() {
            return;
        }
        let job = &mut self.job;
        match (job.actions.remove(0), result) {
            (Action::Copy { .. }, Ok(())) => job.copied_bytes = self.progress.total,
            (_, Ok(())) => {}
            (Action::Prefetch { image }, Err(Failure::Refused(_, _, error))) => {
                let reason =
                    error.prefixed(format!("{} cannot fetch image {image}: ", self.record.to_name));
                job.last_error = Some(JobError { reason, is_retryable: false });
                job.actions = vec![Action::Probe];
            }
            // The fetch is repeated only if a lost connection may have caused its failure.
            (Action::Probe, Err(_)) => {
                job.last_error.iter_mut().for_each(|it| it.is_retryable = true)
            }
            (action, Err(failure)) => {
                let is_retryable = !matches!(failure, Failure::Refused(..));
                job.last_error = Some(JobError { reason: failure.describe(leader), is_retryable });
                // A copy that cannot be removed does not keep the others.
                if !matches!(action, Action::RemoveSource { .. } | Action::Abort { .. }) {
                    job.actions.clear();
                }
            }
        }
        // Only the aborts on the target remain.
        if self.record.phase == Phase::Aborting && job.actions.len() == self.record.volumes.len() {
            self.is_source_aborted |= job.last_error.as_ref().is_none_or(|it| !it.is_retryable);
        }
        self.continue_job(now, out);
    }

    /// Starts the job's next operation, or acts on the job's result.
    fn continue_job(&mut self, now: Time, out: &mut Vec<Output>) {
        let VolumeMove { id, from, to, phase, .. } = self.record;
        if let Some(action) = self.job.actions.first().cloned() {
            if let Action::Prefetch { image } = &action {
                self.progress.waiting =
                    Problem::new(format!("{} is fetching image {image}", self.record.to_name));
            }
            return out.push(Output::Start(Operation { id, from, to, action }));
        }
        self.retry_at = now + RETRY_DELAY;
        match std::mem::take(&mut self.job).last_error {
            None => self.propose(MoveCommand::Advance { id, phase }, out),
            Some(error) if error.is_retryable => self.record_failure(now, error.reason, out),
            Some(error) => self.abort(error.reason, out),
        }
    }

    /// Aborts the phase if it has been failing for too long.
    fn record_failure(&mut self, now: Time, reason: Problem, out: &mut Vec<Output>) {
        self.progress.waiting.clone_from(&reason);
        if now.since(*self.failing_since.get_or_insert(now)) >= retry_limit(self.record.phase) {
            self.abort(reason, out);
        }
    }

    fn abort(&mut self, error: Problem, out: &mut Vec<Output>) {
        let VolumeMove { id, phase, ref volumes, .. } = self.record;
        if !self.is_proposing {
            log::warn!(
                "the move of volumes {volumes:?} failed in phase {}: {error}",
                phase.as_str()
            );
            self.propose(MoveCommand::Abort { id, phase, error }, out);
        }
    }

    fn propose(&mut self, command: MoveCommand, out: &mut Vec<Output>) {
        if !std::mem::replace(&mut self.is_proposing, true) {
            let ticket = Ticket::Proposal(self.record.id, self.record.phase);
            out.push(Output::Submit(ticket, Command::MoveVolume(command)));
        }
    }
}

impl Failure {
    /// The message for the user.
    pub(crate) fn describe(self, leader: &Manager) -> Problem {
        let name = |node| leader.node_name(node);

        match self {
            Self::Disconnected(node) => {
                Problem::new(format!("the connection to node {} was lost", name(node)))
            }
            Self::Unavailable(node, reason) => {
                printable(reason).prefixed(format!("node {} is not available: ", name(node)))
            }
            Self::Refused(node, _, reason) => {
                printable(reason).prefixed(format!("node {}: ", name(node)))
            }
            Self::Interrupted => Problem::new("the transfer was interrupted"),
        }
    }
}

/// A node's message without control characters. One that is too long keeps only its start.
fn printable(reason: Problem) -> Problem {
    let reason = reason.escaped(|text| text.replace(char::is_control, ""));
    let text = reason.to_string();
    match text.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => Problem::new(&text[..end]),
        None => reason,
    }
}
