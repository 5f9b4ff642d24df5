//! Drives the unfinished volume moves while this node is the leader. All state that a new leader
//! needs is in the store.
//!
//! A job, which is one attempt at the work of a phase, starts only in response to a linearizable
//! read. A deposed leader therefore starts none, although it may still finish one.

use skep_base::time::Time;
use skep_model::volume_move::Phase;

use super::io::{Input, Output, Progress, Ticket};
use super::phase::{PhaseState, RETRY_DELAY};
use crate::command::Command;
use crate::command::Reply;
use crate::manager::Manager;
use crate::view::View;

/// The most jobs that run at once, apart from those during which services are down. Others wait.
const JOBS_MAX: usize = 4;

/// The state machine. It outlives a term, because a cancelled operation may.
#[derive(Debug, Default)]
pub struct Coordinator {
    /// The leader's term and store index at the last step.
    seen: Option<(u64, u64)>,
    /// The current phase of each unfinished move, oldest first.
    phases: Vec<PhaseState>,
    /// The moves whose cancelled operation has not ended yet.
    cancelled: Vec<u64>,
    read_at: Option<Time>,
    is_reading: bool,
}

impl Coordinator {
    /// Processes one input. `leader` is this node's manager while it is the leader.
    pub(crate) fn step(
        &mut self,
        now: Time,
        input: Input,
        leader: Option<&Manager>,
        out: &mut Vec<Output>,
    ) {
        self.follow_store(now, leader, out);
        match input {
            Input::Tick => {}
            Input::Reply(Ticket::Read, result) => {
                self.is_reading = false;
                self.read_at.get_or_insert(now + RETRY_DELAY);
                if let Ok(Reply::View(view)) = result {
                    self.reconcile(now, &view, out);
                }
            }
            Input::Reply(Ticket::Proposal(id, phase), result) => {
                // A refusal needs no handling: the next step follows from the store.
                log_err!(info, result, "cannot change the phase of a volume move");
                if let Some(state) = self.find(id).filter(|it| it.record.phase == phase) {
                    state.is_proposing = false;
                }
            }
            Input::Progress { id, done, total } => {
                if let Some(state) = self.find(id) {
                    state.record_progress(done, total);
                }
            }
            Input::Finished { id, result } => {
                self.cancelled.retain(|it| *it != id);
                if let (Some(state), Some(leader)) = (self.find(id), leader) {
                    state.finish_operation(now, result, leader, out);
                }
                self.read_at = Some(now);
            }
        }
        if self.deadline().is_some_and(|at| at <= now) {
            (self.is_reading, self.read_at) = (true, None);
            out.push(Output::Submit(Ticket::Read, Command::Read));
        }
    }

    /// When to step with [`Input::Tick`]. `None` without an unfinished move.
    #[must_use]
    pub(crate) fn deadline(&self) -> Option<Time> {
        self.read_at.filter(|_| !self.is_reading && !self.phases.is_empty())
    }

    /// The id, phase and progress of each move that this node coordinates.
    #[must_use]
    pub fn progress(&self) -> Vec<(u64, Phase, Progress)> {
        self.phases.iter().map(|it| (it.record.id, it.record.phase, it.progress.clone())).collect()
    }

    fn find(&mut self, id: u64) -> Option<&mut PhaseState> {
        self.phases.iter_mut().find(|it| it.record.id == id)
    }

    /// Adopts the store's phases, and cancels the jobs of all others and of a lost leadership.
    fn follow_store(&mut self, now: Time, leader: Option<&Manager>, out: &mut Vec<Output>) {
        let seen = leader.map(|it| (it.raft().term(), it.store().index()));
        if seen == self.seen {
            return;
        }
        let is_same_term = seen.map(|it| it.0) == self.seen.map(|it| it.0);
        self.is_reading &= is_same_term;
        // A sole voter starts a term after each failed write. It has not lost the leadership.
        let is_retry = !is_same_term && seen.is_some() && self.seen.is_some();
        let keeps_jobs = is_same_term || is_retry;
        (self.seen, self.read_at) = (seen, Some(if is_retry { now + RETRY_DELAY } else { now }));
        let mut old = std::mem::take(&mut self.phases);
        for record in leader.map(|it| it.store().volume_moves()).unwrap_or_default() {
            match old.iter().position(|it| keeps_jobs && it.is_for(&record)) {
                Some(index) => self.phases.push(old.swap_remove(index)),
                None if record.phase.is_finished() => {}
                None => self.phases.push(PhaseState::new(now, record)),
            }
        }
        for obsolete in old.iter().filter(|it| it.has_job()) {
            self.cancelled.push(obsolete.record.id);
            out.push(Output::Cancel(obsolete.record.id));
        }
    }

    /// Takes the next step of each move.
    fn reconcile(&mut self, now: Time, view: &View, out: &mut Vec<Output>) {
        let mut jobs = self.cancelled.len() + self.phases.iter().filter(|it| it.has_job()).count();
        for state in &mut self.phases {
            // The store may have changed since the read.
            if view.volume_moves.iter().any(|it| state.is_for(it))
                && state.check(now, view, out)
                && !self.cancelled.contains(&state.record.id)
                && (jobs < JOBS_MAX || state.record.phase.blocks_tasks())
            {
                jobs += 1;
                state.start_job(now, view, out);
            }
        }
    }
}
