//! Exec endpoints for task containers on any node: create, inspect, resize. The HTTP front end
//! handles start, which needs a bidirectional stream.

use skep_model::engine::exec as json;
use skep_model::event::{Event, Scope};
use skep_model::protocol::peer::ExecRequest;

use super::container;
use crate::Api;
use crate::errors::ApiError;
use crate::execs::window;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// `POST /containers/{name}/exec`. With `attach=1` and no command, the session is connected to the
/// container's first process.
pub(super) fn create(
    api: &Api,
    name_or_id: &str,
    request: &mut ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let options: json::ExecCreate = request.json()?;
    if options.cmd.is_empty() && !request.query.flag("attach") {
        return Err(ApiError::invalid("No exec command specified"));
    }
    let view = container::search_view(api.engine.as_ref(), name_or_id)?;
    let task = container::lookup(&view, name_or_id)?;
    // The node decides about a task that is not known to have exited.
    let node = task.node.filter(|_| !task.status.state.is_terminal());
    let node = node.ok_or_else(|| container::not_running(task))?;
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
    let scope = if view.node == Some(node) { Scope::Local } else { Scope::Remote };
    let id = api.execs.add(node, exec_request, &options, Event::container(scope, "", task))?;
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
