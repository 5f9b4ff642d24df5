//! Derives Docker's container events from one step of the worker.
//!
//! An input changes the container of at most one task. Comparing that task before and after the
//! step gives the events, and the step's outputs give the signals.

use std::sync::Arc;

use skep_base::time::{Now, Span};
use skep_model::event::{Event, Scope};
use skep_model::task::{Task, TaskState};

use super::Worker;
use super::io::{Action, Exit, Input, Outcome, Output};
use super::task_machine::{HostState, TaskMachine};

/// The parts of a task's state that events depend on.
#[derive(Clone, Debug)]
struct Snapshot {
    task: Arc<Task>,
    host: HostState,
    /// The result of its health check, once there is one.
    healthy: Option<bool>,
    exit: Option<Exit>,
    /// Time since the start, if this daemon saw it.
    uptime: Option<Span>,
    stopping: bool,
    /// No container was ever created.
    rejected: bool,
}

impl Snapshot {
    fn of(state: &TaskMachine, now: Now) -> Self {
        let has_result = state.health.is_some() && (state.is_healthy() || state.is_unhealthy());
        Self {
            task: Arc::clone(&state.task),
            host: state.host,
            healthy: has_result.then(|| state.is_healthy()),
            exit: state.exit.clone(),
            uptime: state.started_at.map(|at| now.mono.since(at)),
            stopping: state.stopping.is_some(),
            rejected: state.status.state == TaskState::Rejected,
        }
    }
}

impl Worker {
    /// As [`Worker::step`], and returns the resulting container events.
    pub(crate) fn step_with_events(
        &mut self,
        now: Now,
        input: Input,
        out: &mut Vec<Output>,
    ) -> Vec<Event> {
        let started =
            matches!(input, Input::ActionFinished { outcome: Outcome::Started { .. }, .. });
        let id = match &input {
            Input::ActionFinished { task, .. }
            | Input::ProbeFinished { task, .. }
            | Input::Exited { task, .. } => Some(*task),
            _ => None,
        };
        let snapshot = |worker: &Self| Some(Snapshot::of(worker.tasks.get(&id?)?, now));
        let (before, first_output) = (snapshot(self), out.len());
        self.step(now, input, out);
        let after = snapshot(self);
        let mut events = before.map_or_else(Vec::new, |it| changes(&it, after.as_ref(), started));
        // A container exists from its first task to its last.
        let has_other_task = |event: &Event| {
            let mut others = self.tasks.values().filter(|it| Some(it.task.id) != id);
            others.any(|it| {
                it.host != HostState::Empty && it.task.container_id().to_string() == event.id
            })
        };
        events.retain(|it| !(matches!(&*it.action, "create" | "destroy") && has_other_task(it)));
        for output in out.iter().skip(first_output) {
            if let Output::RunAction {
                task, action: action @ (Action::Stop | Action::Kill), ..
            } = output
                && let Some(state) = self.tasks.get(task)
            {
                let kill = Event::container(Scope::Local, "kill", &state.task);
                // The image may define the stop signal, so only the runtime knows it.
                let is_sigkill = matches!(action, Action::Kill);
                events.push(if is_sigkill { kill.with("signal", "9") } else { kill });
            }
        }
        events
    }
}

/// The events that lead from `before` to `after`, which is `None` if the task is gone. `started`
/// is set if the step's input was the start of the container.
fn changes(before: &Snapshot, after: Option<&Snapshot>, started: bool) -> Vec<Event> {
    let event = |action| Event::container(Scope::Local, action, &before.task);
    let Some(after) = after.filter(|after| after.host != HostState::Empty) else {
        let existed = before.host != HostState::Empty && !before.rejected;
        return existed.then(|| event("destroy")).into_iter().collect();
    };
    let mut events = Vec::new();
    if after.host == HostState::Created && before.host != HostState::Created {
        events.push(event("create"));
    }
    if started {
        events.push(event("start"));
    }
    match after.healthy.filter(|_| after.healthy != before.healthy) {
        Some(true) => events.push(event("health_status: healthy")),
        Some(false) => events.push(event("health_status: unhealthy")),
        None => {}
    }
    let ran = started || before.host == HostState::Running;
    if let Some(exit) = after.exit.as_ref().filter(|_| ran && after.host == HostState::Exited) {
        events.extend(exit.oom.then(|| event("oom")));
        let mut die = event("die");
        if !exit.shim_lost {
            die = die.with("exitCode", &exit.code);
        }
        if let Some(uptime) = after.uptime {
            die = die.with("execDuration", &uptime.as_std().as_secs());
        }
        events.push(die);
        events.extend(before.stopping.then(|| event("stop")));
    }
    events
}

#[cfg(test)]
mod tests {
    use skep_base::time::Wall;

    use super::HostState::{Cleaned, Created, Empty, Exited, Partial, Running};
    use super::*;
    use crate::fixture;

    fn state(host: HostState) -> Snapshot {
        let (healthy, exit, uptime, stopping, rejected) = Default::default();
        let task = Arc::new(fixture::task(1, 2));
        Snapshot { task, host, healthy, exit, uptime, stopping, rejected }
    }

    fn exited(code: i32, oom: bool, shim_lost: bool) -> Snapshot {
        let exit =
            Exit { code, oom, shim_lost, lease_expired: false, was_stopped: false, at: Wall(0) };
        Snapshot { exit: Some(exit), ..state(Exited) }
    }

    fn probed(healthy: bool) -> Snapshot {
        Snapshot { healthy: Some(healthy), ..state(Running) }
    }

    #[test]
    fn state_changes_give_dockers_actions() {
        let stopping = Snapshot { stopping: true, ..state(Running) };
        for (before, after, started, expected) in [
            (state(Empty), Some(state(Created)), false, "create"),
            (state(Empty), Some(state(Partial)), false, ""),
            (state(Created), Some(state(Created)), false, ""),
            (state(Created), Some(state(Running)), true, "start"),
            (state(Created), Some(exited(0, false, false)), true, "start, die 0"),
            (state(Created), Some(exited(1, false, false)), false, ""),
            (state(Running), Some(probed(true)), false, "health_status: healthy"),
            (probed(true), Some(probed(true)), false, ""),
            (probed(true), Some(probed(false)), false, "health_status: unhealthy"),
            (state(Running), Some(exited(137, true, false)), false, "oom, die 137"),
            (state(Running), Some(exited(255, false, true)), false, "die"),
            (stopping, Some(exited(143, false, false)), false, "die 143, stop"),
            (exited(1, false, false), Some(exited(1, false, false)), false, ""),
            (exited(1, false, false), Some(state(Cleaned)), false, ""),
            (state(Cleaned), None, false, "destroy"),
            (state(Cleaned), Some(state(Empty)), false, "destroy"),
            (state(Empty), None, false, ""),
            (Snapshot { rejected: true, ..state(Cleaned) }, None, false, ""),
        ] {
            let text = |it: &Event| format!("{} {}", it.action, it.attribute("exitCode"));
            let events = changes(&before, after.as_ref(), started);
            let actions: Vec<_> = events.iter().map(|it| text(it).trim().to_owned()).collect();
            assert_eq!(actions.join(", "), expected, "{:?}", before.host);
        }
    }
}
