//! A [`Worker`] with its queue of inputs. A locked manager runs it without the rest of its node.

use std::collections::VecDeque;

use skep_base::time::{Now, Time};
use skep_model::event::Event;

use super::Worker;
use super::io::{self, RecoveredTask};
use crate::worker_protocol::Assignments;

/// The most inputs that wait for a recovery. The worker then continues without its result, and finds
/// the containers when it prepares their tasks again.
const WAITING_INPUTS_MAX: usize = 1_024;

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "the large variant is the common one")]
pub enum Input {
    Worker(io::Input),
    /// The result of [`Output::Recover`].
    Recovered(Vec<RecoveredTask>),
}

#[derive(Debug)]
pub enum Output {
    Worker(io::Output),
    Events(Vec<Event>),
    /// Rebuild the records of the assigned tasks that have none, and remove the other such tasks.
    Recover(Box<Assignments>),
}

/// The recovery of the tasks that had no record at startup. They must reach the worker before the
/// assignments that name them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    AwaitsAssignments,
    Running,
    Done,
}

#[derive(Debug)]
pub struct WorkerQueue {
    worker: Worker,
    inputs: VecDeque<io::Input>,
    recovery: Recovery,
}

impl WorkerQueue {
    #[must_use]
    pub const fn new(worker: Worker, has_unrecorded_tasks: bool) -> Self {
        let recovery =
            if has_unrecorded_tasks { Recovery::AwaitsAssignments } else { Recovery::Done };
        Self { worker, inputs: VecDeque::new(), recovery }
    }

    #[must_use]
    pub const fn state(&self) -> &Worker {
        &self.worker
    }

    pub fn receive(&mut self, now: Now, input: Input) {
        match input {
            Input::Worker(input) => self.push(input),
            Input::Recovered(tasks) if self.recovery == Recovery::Running => {
                self.worker.add_recovered(now, &tasks);
                self.recovery = Recovery::Done;
            }
            Input::Recovered(_) => {}
        }
    }

    pub fn push(&mut self, input: io::Input) {
        self.inputs.push_back(input);
        if self.recovery == Recovery::Running && self.inputs.len() > WAITING_INPUTS_MAX {
            self.recovery = Recovery::Done;
        }
    }

    /// When [`Self::run_timers`] is next due.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        self.worker.deadline().filter(|_| self.recovery != Recovery::Running)
    }

    pub fn run_timers(&mut self, now: Time) {
        if self.deadline().is_some_and(|deadline| deadline <= now) {
            self.push(io::Input::Tick);
        }
    }

    /// The input that [`Self::advance`] handles next.
    #[must_use]
    pub(crate) fn peek(&self) -> Option<&io::Input> {
        self.inputs.front().filter(|_| self.recovery != Recovery::Running)
    }

    /// Handles the next input. Returns `None` if there is none.
    pub fn advance(&mut self, now: Now) -> Option<Vec<Output>> {
        if let io::Input::Assignments(assignments) = self.peek()?
            && self.recovery == Recovery::AwaitsAssignments
            && assignments.complete
            && self.worker.accepts(assignments)
        {
            let recover = Output::Recover(Box::new(assignments.clone()));
            self.recovery = Recovery::Running;
            return Some(vec![recover]);
        }
        let mut outputs = Vec::new();
        let events = self.worker.step_with_events(now, self.inputs.pop_front()?, &mut outputs);
        let events = (!events.is_empty()).then_some(Output::Events(events));
        Some(events.into_iter().chain(outputs.into_iter().map(Output::Worker)).collect())
    }
}
