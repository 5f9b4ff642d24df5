//! Shows each slot of a service as the one container that Docker Compose would have.

use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::task::TaskState;

use crate::tasks::{ObservedTask, by_slot};

/// One slot.
pub(crate) struct Replica<'a> {
    /// The task that runs or waits to start. During a restart delay, the one that has exited.
    pub task: &'a ObservedTask,
    pub state: RunState,
}

/// The service's replicas, in the order of their slots. `tasks` is sorted by age.
pub(crate) fn of<'a>(service: &Service, tasks: &'a [ObservedTask]) -> Vec<Replica<'a>> {
    let is_listed = |it: &&ObservedTask| {
        it.desired_state != TaskState::Remove && !(it.superseded && it.has_ended())
    };
    let slots = by_slot(service, tasks.iter().filter(is_listed));
    let replica = |tasks: Vec<&'a ObservedTask>| {
        let newest =
            |matches: fn(&ObservedTask) -> bool| tasks.iter().copied().rfind(|it| matches(it));
        let waiting = newest(|it| !it.has_ended() && it.desired_state != TaskState::Shutdown);
        let ended =
            newest(|it| it.has_ended() && (it.exit_code().is_some() || !it.status.err.is_empty()));
        let (task, state) = match (newest(|it| it.verdict.has_process()), waiting, ended) {
            (Some(task), ..) => (task, RunState::Running),
            (_, Some(next), Some(task)) if !next.not_before.is_empty() => {
                (task, RunState::Restarting)
            }
            (_, Some(task), _) => (task, RunState::Created),
            (_, None, task) => (task.or(tasks.last().copied())?, RunState::Exited),
        };
        Some(Replica { task, state })
    };
    slots.into_values().filter_map(replica).collect()
}
