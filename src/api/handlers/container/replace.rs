//! Starts or restarts the only replica of a service by raising its `ForceUpdate`. Needs a manager.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::lifecycle::{self, STOP_GRACE, is_always_replaced};
use super::{find, lookup};
use crate::api::Api;
use crate::api::errors::ApiError;
use crate::api::request::ApiRequest;
use crate::api::respond::Reply;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::logic::manager::io::{Command, View};
use crate::logic::restore::hold_reason;
use crate::model::service::{Mode, Service};
use crate::model::task::Task;

/// How long the new task may take to start, in addition to the old task's grace period.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval of the checks for that start.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The task's service, if `action` on the task is performed by an update of that service.
pub(super) fn service_to_update<'a>(
    view: &'a View,
    task: &Task,
    action: &str,
) -> Option<&'a Service> {
    let needs_update = match action {
        "start" => true,
        "restart" => !(task.has_running_container() && is_always_replaced(task)),
        _ => false,
    };
    let service = view.services.iter().find(|it| needs_update && it.id == task.service)?;
    // An update would confirm the stored definition of a held service.
    let is_held = hold_reason(service).is_some();
    // An update would also resume a failed one, and so replace a working definition.
    let would_change =
        task.has_running_container() && task.is_outdated(service) && !task.awaits_restart(service);
    (service.spec.mode == Mode::Replicated { replicas: 1 } && !is_held && !would_change)
        .then_some(service)
}

/// Performs `action` and waits for the new task. `None` if an update cannot perform it.
pub(super) fn run(
    api: &Api,
    name_or_id: &str,
    action: &str,
    request: &ApiRequest<'_>,
) -> Result<Option<Reply>, ApiError> {
    let Ok(Some(view)) = api.engine.view_if_quorum() else { return Ok(None) };
    let task = lookup(&view, name_or_id).ok();
    let Some(service) = task.and_then(|task| service_to_update(&view, task, action)) else {
        return Ok(None);
    };
    let tasks = view.tasks.iter().filter(|it| it.service == service.id && it.should_run());
    // An older task may be on a node that is down.
    if let Some(task) =
        tasks.filter(|it| it.has_running_container()).max_by_key(|it| it.meta.created)
    {
        let (id, remote) = (task.id.to_string(), task.node.filter(|_| task.node != view.node));
        if action == "restart" {
            stop_as_requested(api, &id, remote, request)?;
        } else if is_running(api, &id, remote)? {
            return Ok(Some(Reply::empty(304)));
        }
    }
    // The stop may have changed the service's update status, and so its version.
    let view = api.engine.view()?;
    let service = crate::api::handlers::service::lookup(&view, &service.id.to_string())?;
    let mut spec = service.spec.clone();
    let force_update = spec.task.force_update.wrapping_add(1);
    (spec.stopped, spec.task.force_update) = (false, force_update);
    let spec = spec.validate().map_err(|error| ApiError::invalid(error.to_string()))?;
    let (id, version) = (service.id, service.meta.version);
    api.engine.command(Command::UpdateService { id, version, spec: Some(Box::new(spec)) })?;
    wait_for_start(api, service, &view, request).map(Some)
}

/// Asks the task's node, because the store may not have an exit that the client has just caused.
fn is_running(api: &Api, id: &str, remote: Option<NodeId>) -> Result<bool, ApiError> {
    let Some(node) = remote else { return Ok(find(api.engine.as_ref(), id)?.pid.is_some()) };
    api.engine.peers().is_container_running(node, id, START_TIMEOUT).map_err(|it| failed(node, &it))
}

/// Stops the container if the request has a signal or a timeout, which an update would not use.
fn stop_as_requested(
    api: &Api,
    id: &str,
    remote: Option<NodeId>,
    request: &ApiRequest<'_>,
) -> Result<(), ApiError> {
    let [signal, seconds] = ["signal", "t"].map(|name| request.query.text(name));
    if signal.is_empty() && seconds.is_empty() {
        return Ok(());
    }
    let Some(node) = remote else { return lifecycle::stop(api, id, request).map(drop) };
    let timeout = Duration::from_secs(seconds.parse::<u32>().unwrap_or(0).into()) + START_TIMEOUT;
    let stopped = api.engine.peers().stop_container(node, id, [signal, seconds], timeout);
    stopped.map_err(|it| failed(node, &it))
}

fn failed(node: NodeId, error: &std::io::Error) -> ApiError {
    ApiError::new(503, format!("node {node}: {error}"))
}

/// Waits for a task that replaces those of `service`. `before` is the view before the update.
fn wait_for_start(
    api: &Api,
    service: &Service,
    before: &View,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let (name, started) = (&service.spec.name, Instant::now());
    let grace = service.spec.task.container.stop_grace.map_or(STOP_GRACE, Span::as_std);
    let disconnected = api.clients.disconnected(request.connection);
    let is_new = |task: &Task| task.service == service.id && task.spec_version > before.index;
    while started.elapsed() < grace + START_TIMEOUT && !disconnected.load(Ordering::Acquire) {
        std::thread::sleep(POLL_INTERVAL);
        for task in api.engine.view()?.tasks.iter().filter(|task| is_new(task)) {
            if task.has_run() {
                return Ok(Reply::empty(204));
            }
            if task.status.state.is_terminal() && !task.status.err.is_empty() {
                return Err(ApiError::new(
                    500,
                    format!("cannot start {name}: {}", task.status.err),
                ));
            }
        }
    }
    Err(ApiError::new(500, format!("{name} has not started yet: see `service ps {name}`")))
}
