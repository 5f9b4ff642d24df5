//! Shows each slot of a service as the one container that Docker Compose would have.

use super::snapshot::{correct_states, has_ended};
use crate::base::collections::BTreeMap;
use crate::cli::client::Client;
use crate::cli::deploy::cluster;
pub(crate) use crate::cli::deploy::wait::snapshot::is_running;
use crate::cli::error::CliError;
use crate::cli::output::age::parse_micros;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// The states that a replica can have, as Docker names them.
pub(crate) const STATES: [&str; 4] = ["created", "exited", "restarting", "running"];

/// One slot.
pub(crate) struct Replica<'a> {
    /// The task that runs or waits to start. During a restart delay, the one that has exited.
    pub task: &'a Task,
    /// One of [`STATES`].
    pub state: &'static str,
}

/// The project's tasks, oldest first, and the cluster's nodes.
pub(crate) fn fetch_tasks(
    client: &Client,
    project: &str,
) -> Result<(Vec<Task>, Vec<Node>), CliError> {
    let mut tasks: Vec<Task> = cluster::list(client, "/tasks", project)?;
    let nodes: Vec<Node> = client.get("/nodes")?;
    correct_states(&mut tasks, &nodes);
    tasks.sort_by_key(|task| parse_micros(&task.created_at));
    Ok((tasks, nodes))
}

/// The service's replicas, in the order of their slots. `tasks` is sorted by age.
pub(crate) fn of<'a>(service: &Service, tasks: &'a [Task]) -> Vec<Replica<'a>> {
    let is_global = service.spec.mode.global.is_some() || service.spec.mode.global_job.is_some();
    let mut slots: BTreeMap<(u64, &str), Vec<&Task>> = BTreeMap::new();
    for task in
        tasks.iter().filter(|it| it.service_id == service.id && it.desired_state != "remove")
    {
        slots
            .entry((task.slot, if is_global { &task.node_id } else { "" }))
            .or_default()
            .push(task);
    }
    let replica = |tasks: Vec<&'a Task>| {
        let newest = |matches: fn(&Task) -> bool| tasks.iter().copied().rfind(|it| matches(it));
        let waiting = newest(|it| !has_ended(it) && it.desired_state != "shutdown");
        let ended =
            newest(|it| has_ended(it) && (exit_code(it).is_some() || !it.status.err.is_empty()));
        let (task, state) = match (newest(is_running), waiting, ended) {
            (Some(task), ..) => (task, "running"),
            (_, Some(next), Some(task)) if !next.not_before.is_empty() => (task, "restarting"),
            (_, Some(task), _) => (task, "created"),
            (_, None, task) => (task.or(tasks.last().copied())?, "exited"),
        };
        Some(Replica { task, state })
    };
    slots.into_values().filter_map(replica).collect()
}

/// The ID of the task's container. The task's own ID also names it, until it has started.
pub(crate) fn container_id(task: &Task) -> &String {
    task.status.container_status.as_ref().map_or(&task.id, |it| &it.container_id)
}

/// The exit status of a task that has ended. `None` if it never ran, or if its status is lost.
pub(crate) fn exit_code(task: &Task) -> Option<u8> {
    let code = u8::try_from(task.status.container_status.as_ref()?.exit_code).ok()?;
    (code != 0 || matches!(task.status.state.as_str(), "complete" | "shutdown")).then_some(code)
}
