//! The labels of a task's container.

use crate::model::engine::Labels;
use crate::model::task::Task;

/// The spec's container labels, and those by which Docker's clients recognize a swarm task.
#[must_use]
pub(crate) fn labels(task: &Task) -> Labels {
    let swarm = [
        ("node.id", task.node.map(|node| node.to_string()).unwrap_or_default()),
        ("service.id", task.service.to_string()),
        ("service.name", task.service_name.to_string()),
        ("task", String::new()),
        ("task.id", task.id.to_string()),
        ("task.name", super::task::name(task)),
    ];
    let mut labels = task.spec.container.labels.clone();
    labels.extend(swarm.map(|(key, value)| (format!("com.docker.swarm.{key}"), value)));
    labels
}
