//! Container endpoints. A container's ID is that of its task, unless it outlives the task.
//!
//! The handlers serve this node's containers. The HTTP front end forwards a request for another
//! node's container to that node, after asking [`locate`].

pub(super) mod inspect;
pub(super) mod lifecycle;
pub(super) mod list;
mod managed;
mod names;
mod unmanaged;

use std::sync::Arc;

use skep_base::id::NodeId;
use skep_daemon::engine::Engine;
use skep_daemon::error::RequestError;
use skep_daemon::handle::SwarmState;
use skep_logic::data::sample_task;
use skep_logic::view::View;
pub(super) use skep_logic::worker::Container;
use skep_model::node::NodeState;
use skep_model::protocol::peer::ExecFailure;
use skep_model::service::Service;
use skep_model::task::{Task, TaskState};

pub(super) use self::names::lookup;
use crate::Api;
use crate::errors::ApiError;

/// This node's containers.
pub(super) fn list_local(engine: &dyn Engine) -> Result<Vec<Container>, ApiError> {
    Ok(engine.containers()?.containers)
}

/// Leaves out the earlier tasks of Compose's containers.
pub(super) fn listed(all: &[Container]) -> Vec<Container> {
    all.iter().filter(|it| it.is_listed(all)).cloned().collect()
}

/// A stand-in task for each container that was created but never started. It has no node yet.
fn created(view: &View) -> impl Iterator<Item = Arc<Task>> {
    let is_created = |Service { id, spec, .. }: &Service| {
        let has_task = || view.tasks.iter().any(|it| it.service == *id);
        spec.stopped && spec.keeps_containers() && spec.has_one_slot() && !has_task()
    };
    view.services.iter().filter(move |it| is_created(it)).map(|service| {
        let (id, desired) = (service.created_container(), TaskState::Shutdown);
        Arc::new(Task { id, container: Some(id), desired, ..sample_task(service, 1) })
    })
}

/// Adds the tasks of [`created`].
fn with_created(mut view: Arc<View>) -> Arc<View> {
    let tasks: Vec<_> = created(&view).collect();
    if !tasks.is_empty() {
        Arc::make_mut(&mut view).tasks.extend(tasks);
    }
    view
}

/// Whether the container is one of [`created`].
pub(super) fn is_created(engine: &dyn Engine, name_or_id: &str) -> bool {
    let Ok(Some(view)) = engine.view_if_quorum() else { return false };
    lookup(&with_created(view), name_or_id)
        .is_ok_and(|it| it.container.is_some() && it.node.is_none())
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
    let id = lookup(&View { tasks, ..View::default() }, name_or_id)?.id;
    containers.into_iter().find(|it| it.task.id == id).ok_or_else(|| no_container(name_or_id))
}

/// Where a container is.
pub(crate) struct Location {
    pub(crate) node: NodeId,
    pub(crate) is_down: bool,
    /// The container's full ID if the user gave an ID, otherwise its full name.
    pub(crate) name_or_id: String,
}

/// Finds the node that serves `action` for a container. `None` leaves the lookup to this node's
/// handlers.
pub(crate) fn locate(
    api: &Api,
    name_or_id: &str,
    action: &str,
) -> Result<Option<Location>, ApiError> {
    let engine = api.engine.as_ref();
    let is_exact = |task: &Task| {
        [task.id, task.container_id()].iter().any(|id| id.to_string() == name_or_id)
            || task.container_name() == name_or_id
    };
    let SwarmState::Active { manager: true, node: local, .. } = engine.swarm() else {
        return Ok(None);
    };
    let containers = list_local(engine)?;
    if containers.iter().any(|it| is_exact(&it.task) && (it.pid.is_some() || action != "archive")) {
        return Ok(None);
    }
    // A container that the cluster view lists without a quorum can also be inspected.
    let listed = api.cluster_view.last_view().filter(|view| {
        view.tasks.iter().any(|it| is_exact(it)) && matches!(engine.view_if_quorum(), Ok(None))
    });
    let view = listed.map_or_else(|| search_view(engine, name_or_id), Ok)?;
    let has_prefix = |it: &Container| it.task.container_id().to_string().starts_with(name_or_id);
    let is_service = names::is_service(&view, name_or_id);
    let task = match lookup(&view, name_or_id) {
        // A container can outlive its task in the store. It then keeps its ID, but not its names.
        Err(error) if error.status == 404 && !is_service && containers.iter().any(has_prefix) => {
            return Ok(None);
        }
        // After a 404, `docker inspect` goes on to the service with this name.
        Err(error) if action == "json" && is_service => {
            return Err(ApiError::not_found(error.problem));
        }
        found => found?,
    };
    // An earlier container of the slot keeps its own files.
    if action == "archive"
        && lookup(&view, &task.slot_name()).is_ok_and(|it| it.container_id() == task.container_id())
        && let Some(service) = managed::awaits_creation(&view, task)
    {
        managed::create(api, &view, service)?;
        return locate(api, service.spec.name.as_str(), "");
    }
    let is_managed = managed::service_for(&view, task, action).is_some();
    let node = task.node.filter(|_| !is_managed).unwrap_or(local);
    let mut ids = [task.container_id(), task.id].into_iter().map(|id| id.to_string());
    let id = ids.find(|id| id.starts_with(name_or_id));
    Ok(Some(Location {
        node,
        is_down: view.nodes.iter().any(|(it, state)| it.id == node && *state == NodeState::Down),
        name_or_id: id.unwrap_or_else(|| task.container_name()),
    }))
}

/// The view in which to look for `name_or_id`. It has the tasks of all nodes, or only this node's
/// on a worker and without a quorum.
pub(super) fn search_view(engine: &dyn Engine, name_or_id: &str) -> Result<Arc<View>, ApiError> {
    match engine.view_if_quorum() {
        Ok(Some(view)) => Ok(with_created(view)),
        Ok(None) => {
            let view = super::local::view(engine)?;
            match lookup(&view, name_or_id) {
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

fn no_container(name_or_id: &str) -> ApiError {
    ApiError::not_found(format!("No such container: {name_or_id}"))
}

pub(super) fn not_running(task: &Task) -> ApiError {
    ApiError::new(409, ExecFailure::NotRunning(task.container_id()).to_string())
}
