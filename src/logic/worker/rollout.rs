//! A task's part in a rollout: its gate and its hooks. The task's status reports both.
//!
//! The hooks of one moment run at most once. A restarted daemon learns from the leader that it had
//! begun them, and reports them as interrupted.

use skep_base::id::TaskId;
use skep_model::problem::Problem;
use skep_model::rollout::{Gate, HookMoment, HookRun, HookState, TaskProgress};

use super::Worker;
use super::io::Output;
use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};

impl TaskMachine {
    /// Whether the task's network may have another gate than the task.
    pub(super) fn needs_gate(&self) -> bool {
        self.is_from_manager
            && self.wanted_gate().is_some_and(|it| Some(it) != self.applied_gate.as_ref())
    }

    /// A store that has gone back may not know that the task has had a gate.
    fn wanted_gate(&self) -> Option<&Gate> {
        self.task.gate.as_ref().or(self.has_had_gate.then_some(&Gate::Open))
    }

    /// Whether the task is closed, but would start from its record without that gate.
    pub(super) fn has_open_record(&self) -> bool {
        let record =
            if self.current_action.is_some() { self.previously_persisted } else { self.persisted };
        self.task.is_closed() && record.is_some_and(|record| record.closure != self.task.closure())
    }

    /// Returns the gate for an action that sets it.
    pub(super) fn begin_gate(&mut self) -> Option<Gate> {
        self.requested_gate = self.wanted_gate().cloned();
        self.requested_gate.clone()
    }

    pub(super) fn end_gate(&mut self) {
        self.applied_gate = self.requested_gate.take();
    }

    /// Takes over what an earlier daemon has reported about the hooks.
    pub(super) fn restore_hooks(&mut self, reported: &TaskProgress) {
        let mut hooks = reported.hooks.clone();
        if let Some(run) = hooks.as_mut().filter(|run| run.state == HookState::Running) {
            run.state = HookState::Interrupted;
        }
        self.status.progress.hooks = hooks;
    }

    fn update_progress(&mut self) {
        let is_durable = !self.has_open_record();
        let progress = &mut self.status.progress;
        // A container that does not run yet gets its gate with its start.
        let has_process =
            self.host == HostState::Running || self.current_action == Some(ActionKind::Start);
        let gate = if has_process { &self.applied_gate } else { &self.task.gate };
        progress.gate = match gate {
            Some(Gate::Closed { id, .. }) if is_durable => *id,
            _ => 0,
        };
        progress.has_health_check = self.task.trial.is_some() && self.check.is_some();
    }

    /// The moment whose hooks are to start now.
    fn due_hooks(&self) -> Option<HookMoment> {
        let moment = self.task.trial?.hooks?;
        let last = self.status.progress.hooks.as_ref();
        let is_free =
            last.is_none_or(|run| run.moment != moment && run.state != HookState::Running);
        let is_running = self.host == HostState::Running && self.desired() == Desired::Running;
        (is_free && is_running).then_some(moment)
    }
}

impl Worker {
    /// Starts the hooks that are due, and puts the state of the gates into the statuses.
    pub(super) fn follow_rollouts(&mut self, out: &mut Vec<Output>) {
        let is_connected = self.session.is_open();
        for (id, state) in self.tasks.iter_mut().filter(|it| it.1.assigned && !it.1.is_terminal()) {
            state.update_progress();
            if is_connected && let Some(moment) = state.due_hooks() {
                let run = HookRun { moment, state: HookState::Running };
                state.status.progress.hooks = Some(Box::new(run));
                let hooks = match moment {
                    HookMoment::PostStart => state.task.deployment.post_start.clone(),
                    HookMoment::PreStop => state.task.deployment.pre_stop.clone(),
                };
                out.push(Output::RunHooks { task: *id, hooks });
            }
        }
    }

    pub(super) fn handle_hook_result(&mut self, task: TaskId, result: Result<(), Problem>) {
        let state = self.tasks.get_mut(&task).filter(|state| !state.is_terminal());
        if let Some(run) = state.and_then(|state| state.status.progress.hooks.as_mut()) {
            run.state = result.map_or_else(HookState::Failed, |()| HookState::Succeeded);
        }
    }
}
