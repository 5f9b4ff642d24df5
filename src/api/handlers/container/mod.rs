//! Container endpoints. A container's ID is that of its task.
//!
//! The handlers serve this node's containers. The HTTP front end forwards a request for another
//! node's container to that node, after asking [`locate`].

pub(super) mod inspect;
pub(super) mod lifecycle;
pub(super) mod list;

use std::sync::Arc;

use super::task;
use crate::api::convert;
use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::base::id::NodeId;
pub(super) use crate::daemon::exports::Container;
use crate::daemon::handle::{RequestError, SwarmState, View};
use crate::model::node::NodeState;
use crate::model::protocol::peer::ExecFailure;
use crate::model::task::Task;

/// This node's containers.
pub(super) fn list_local(engine: &dyn Engine) -> Result<Vec<Container>, ApiError> {
    Ok(engine.containers()?.containers)
}

/// Finds a container of this node.
pub(super) fn find(engine: &dyn Engine, name_or_id: &str) -> Result<Container, ApiError> {
    find_in(list_local(engine)?, name_or_id)
}

/// As [`find`], but fails with 409 unless the container runs.
pub(super) fn find_running(engine: &dyn Engine, name_or_id: &str) -> Result<Container, ApiError> {
    let container = find(engine, name_or_id)?;
    if container.pid.is_none() {
        return Err(not_running(&container.task));
    }
    Ok(container)
}

fn find_in(containers: Vec<Container>, name_or_id: &str) -> Result<Container, ApiError> {
    let tasks: Vec<_> = containers.iter().map(|it| Arc::clone(&it.task)).collect();
    let id = lookup(&tasks, name_or_id)?.id;
    containers.into_iter().find(|it| it.task.id == id).ok_or_else(|| no_container(name_or_id))
}

/// Where a container is.
pub(in crate::api) struct Location {
    pub(in crate::api) node: NodeId,
    pub(in crate::api) is_down: bool,
    /// The container's full ID if the user gave an ID, otherwise its full name.
    pub(in crate::api) name_or_id: String,
}

/// Finds the node of a container. `None` leaves the lookup to this node's handlers.
pub(in crate::api) fn locate(
    engine: &dyn Engine,
    name_or_id: &str,
) -> Result<Option<Location>, ApiError> {
    let is_exact = |it: &Container| {
        it.task.id.to_string() == name_or_id || convert::task::name(&it.task) == name_or_id
    };
    let is_manager = matches!(engine.swarm(), SwarmState::Active { manager: true, .. });
    if !is_manager || list_local(engine)?.iter().any(is_exact) {
        return Ok(None);
    }
    let view = search_view(engine, name_or_id)?;
    let task = match lookup(&view.tasks, name_or_id) {
        Err(error) if error.status == 404 => return Ok(None),
        found => found?,
    };
    let id = Some(task.id.to_string()).filter(|id| id.starts_with(name_or_id));
    Ok(task.node.map(|node| Location {
        node,
        is_down: view.nodes.iter().any(|(it, state)| it.id == node && *state == NodeState::Down),
        name_or_id: id.unwrap_or_else(|| convert::task::name(task)),
    }))
}

/// The view in which to look for `name_or_id`. It has the tasks of all nodes, or only this node's
/// on a worker and without a quorum.
pub(super) fn search_view(engine: &dyn Engine, name_or_id: &str) -> Result<Arc<View>, ApiError> {
    match engine.view_if_quorum() {
        Ok(Some(view)) => Ok(view),
        Ok(None) => {
            let view = super::local::view(engine)?;
            match lookup(&view.tasks, name_or_id) {
                // It may run elsewhere. Wait for a leader, or report why there is none.
                Err(error) if error.status == 404 => Ok(engine.view()?),
                Ok(_) | Err(_) => Ok(Arc::new(view)),
            }
        }
        Err(RequestError::NotManager) => Ok(Arc::new(super::local::view(engine)?)),
        Err(RequestError::NoSwarm) => Err(no_container(name_or_id)),
        Err(failure) => Err(failure.into()),
    }
}

/// Resolves an ID, a container name, or `service.slot`, which selects that slot's running task.
pub(super) fn lookup<'a>(tasks: &'a [Arc<Task>], name_or_id: &str) -> Result<&'a Task, ApiError> {
    let name_or_id = name_or_id.trim_start_matches('/');
    let in_slot = tasks.iter().filter(|task| {
        let name = convert::task::name(task);
        let is_slot = name.rsplit_once('.').is_some_and(|(slot, _)| slot == name_or_id);
        is_slot && !task.status.state.is_terminal()
    });
    match in_slot.max_by_key(|task| (task.status.state, task.meta.created.0)) {
        Some(task) => Ok(task),
        // `stop db` must not stop an unrelated container whose ID starts with the service's name.
        None if tasks.iter().any(|task| task.service_name.as_str() == name_or_id) => {
            Err(no_container(name_or_id))
        }
        None => task::lookup_in(tasks, name_or_id).map_err(|error| match error.status {
            404 => no_container(name_or_id),
            _ => error,
        }),
    }
}

fn no_container(name_or_id: &str) -> ApiError {
    ApiError::not_found(format!("No such container: {name_or_id}"))
}

pub(super) fn not_running(task: &Task) -> ApiError {
    ApiError::new(409, ExecFailure::NotRunning(task.id).to_string())
}
