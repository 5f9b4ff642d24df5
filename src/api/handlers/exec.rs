//! Exec endpoints for task containers on any node: create, inspect, resize. The HTTP front end
//! handles start, which needs a bidirectional stream.

use std::sync::Arc;

use super::task;
use crate::api::Api;
use crate::api::convert;
use crate::api::engine::Engine;
use crate::api::errors::ApiError;
use crate::api::execs::window;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::base::id::NodeId;
use crate::daemon::handle::RequestError;
use crate::model::engine::exec as json;
use crate::model::protocol::peer::{ExecFailure, ExecRequest};
use crate::model::task::{Task, TaskState};

/// `POST /containers/{name}/exec`.
pub(super) fn create(
    api: &Api,
    name_or_id: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let options: json::ExecCreate = request.json()?;
    if options.cmd.is_empty() {
        return Err(ApiError::invalid("No exec command specified"));
    }
    let tasks = tasks(api.engine.as_ref(), name_or_id)?;
    let (task, node) = lookup(&tasks, name_or_id)?;
    if !may_be_running(task) {
        return Err(ApiError::new(409, ExecFailure::NotRunning(task.id).to_string()));
    }
    let exec_request = ExecRequest {
        task: task.id,
        argv: options.cmd.clone(),
        env: options.env.clone(),
        user: options.user.clone(),
        workdir: options.working_dir.clone(),
        privileged: options.privileged,
        tty: options.tty,
        window: window(&options.console_size),
        stdin: options.attach_stdin,
        detached: false,
    };
    let id = api.execs.add(node, exec_request, &options)?;
    Ok(Reply::json_with(201, &json::ExecCreated { id }))
}

/// `GET /exec/{id}/json`.
pub(super) fn inspect(api: &Api, id: &str) -> Result<Reply, ApiError> {
    Ok(Reply::json(&api.execs.inspect(id)?))
}

/// `POST /exec/{id}/resize`.
pub(super) fn resize(api: &Api, id: &str, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let size = |name: &str| {
        let text = request.query.text(name);
        text.parse().map_err(|_nan| ApiError::invalid(format!("invalid resize {name}: \"{text}\"")))
    };
    api.execs.resize(id, size("h")?, size("w")?)?;
    Ok(Reply::empty(200))
}

/// `GET /containers/{name}/json`, which clients call before creating an exec. Matches by name only,
/// so that `docker inspect` resolves a task ID as a task.
pub(super) fn container(engine: &dyn Engine, name_or_id: &str) -> Result<Reply, ApiError> {
    let tasks = tasks(engine, name_or_id)?;
    let (task, _) = lookup(&tasks, name_or_id)?;
    if task.id.to_string().starts_with(name_or_id) {
        return Err(no_container(name_or_id));
    }
    let spec = &task.spec.container;
    let running = task.status.state == TaskState::Running;
    let mut argv = spec.command.iter().chain(&spec.args).cloned();
    Ok(Reply::json(&json::ContainerInspect {
        id: task.id.to_string(),
        created: task.meta.created.to_string(),
        path: argv.next().unwrap_or_default(),
        args: argv.collect(),
        state: json::ContainerState {
            status: if running { "running" } else { "exited" }.to_owned(),
            running,
            pid: i64::from(task.status.pid),
            exit_code: i64::from(task.status.exit_code.unwrap_or(0)),
        },
        image: spec.image.clone(),
        name: format!("/{}", convert::task::name(task)),
        config: json::ContainerConfig {
            user: spec.user.clone(),
            tty: spec.tty,
            open_stdin: spec.open_stdin,
            env: spec.env.clone(),
            image: spec.image.clone(),
            working_dir: spec.dir.clone(),
            labels: spec.labels.clone(),
        },
    }))
}

/// The tasks in which to look for `name_or_id`: those of all nodes, or only this node's on a worker and
/// without a quorum.
fn tasks(engine: &dyn Engine, name_or_id: &str) -> Result<Vec<Arc<Task>>, ApiError> {
    match engine.view_if_quorum() {
        Ok(Some(view)) => Ok(view.tasks.clone()),
        Ok(None) => {
            let tasks = engine.local_tasks()?;
            match lookup(&tasks, name_or_id) {
                // It may run elsewhere. Wait for a leader, or report why there is none.
                Err(error) if error.status == 404 => Ok(engine.view()?.tasks.clone()),
                Ok(_) | Err(_) => Ok(tasks),
            }
        }
        Err(RequestError::NotManager) => engine.stored_tasks(),
        Err(failure) => Err(failure.into()),
    }
}

fn no_container(name_or_id: &str) -> ApiError {
    ApiError::not_found(format!("No such container: {name_or_id}"))
}

/// Whether the task is not known to have exited. Its node has the authoritative state.
fn may_be_running(task: &Task) -> bool {
    !task.status.state.is_terminal()
}

/// Resolves `name_or_id` to a task and its node: by ID, by container name, or by `service.slot`, which
/// selects that slot's running task.
fn lookup<'a>(tasks: &'a [Arc<Task>], name_or_id: &str) -> Result<(&'a Task, NodeId), ApiError> {
    let name_or_id = name_or_id.trim_start_matches('/');
    let in_slot = tasks.iter().filter(|task| {
        let name = convert::task::name(task);
        may_be_running(task) && name.rsplit_once('.').is_some_and(|(slot, _)| slot == name_or_id)
    });
    let newest = in_slot.max_by_key(|task| (task.status.state, task.meta.created.0));
    let task = match newest {
        Some(task) => task,
        None => task::lookup_in(tasks, name_or_id).map_err(|error| match error.status {
            404 => no_container(name_or_id),
            _ => error,
        })?,
    };
    task.node
        .map(|node| (task, node))
        .ok_or_else(|| ApiError::new(409, ExecFailure::NotRunning(task.id).to_string()))
}
