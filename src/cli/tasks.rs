//! What the tasks of a service are doing.

use crate::cli::client::query::Filters;
use crate::cli::client::{Client, encode};
use crate::cli::output::age::parse_micros;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// The task whose failure paused the service's update or rolled it back.
pub(crate) fn failed_task(client: &Client, service: &Service) -> Option<Task> {
    if let Some(id) = service.failed_task() {
        return client.get(&format!("/tasks/{}", encode(id))).ok().filter(|_| !id.is_empty());
    }
    service.update_status.as_ref().filter(|update| update.state == "rollback_completed")?;
    let path = Filters::default().with("service", &service.id).append_to("/tasks").ok()?;
    let tasks: Vec<Task> = client.get(&path).ok()?;
    rollback_cause(service, &Vec::from_iter(&tasks)).cloned()
}

/// The newest of the service's `tasks` that failed with the spec that a completed rollback has
/// replaced. Docker's status message names that task only until the rollback completes.
pub(crate) fn rollback_cause<'a>(service: &Service, tasks: &[&'a Task]) -> Option<&'a Task> {
    let update =
        service.update_status.as_ref().filter(|update| update.state == "rollback_completed")?;
    let started = parse_micros(update.started_at.as_deref()?);
    let created = |task: &&Task| parse_micros(&task.created_at);
    let earlier = tasks.iter().copied().filter(|task| created(task) < started);
    let replaced = &earlier.clone().max_by_key(created)?.spec;
    let has_failed = |task: &Task| !task.status.err.is_empty() || task.status.state == "complete";
    earlier.filter(|task| task.spec == *replaced && has_failed(task)).max_by_key(created)
}
