//! `GET /skep/usage`: the resource usage of this node and all its containers in one response.

use std::sync::Arc;

use skep_daemon::engine::Engine;
use skep_model::engine::usage::ContainerUsage;
use skep_model::task::Task;

use super::container::{self, Container};
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `GET /skep/usage`.
pub(super) fn get(engine: &dyn Engine, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let mut usage = engine.usage();
    if request.query.flag_or("containers", true) {
        let containers = containers(engine, usage.node.memory_total)?;
        usage.containers = Some(containers.into_iter().map(|(_, usage)| usage).collect());
    }
    Ok(Reply::json(&usage))
}

/// The tasks that run on this node, with their usage. Empty outside a swarm.
pub(crate) fn containers(
    engine: &dyn Engine,
    node_memory: u64,
) -> Result<Vec<(Arc<Task>, ContainerUsage)>, ApiError> {
    let read = |Container { task, pid, .. }| {
        let usage = engine.container(task.id).ok()?.usage(pid?, node_memory)?;
        let (id, name) = (task.container_id().to_string(), task.display_name());
        Some((task, ContainerUsage { id, name, task_id: usage.id, ..usage }))
    };
    Ok(container::list_local(engine)?.into_iter().filter_map(read).collect())
}
