//! Stops, kills, restarts, pauses and waits for this node's containers.
//!
//! To the orchestrator these are ordinary exits: it replaces the task according to the service's
//! restart policy. Where that would be the wrong result, a manager uses [`managed`] instead,
//! and any other node [`super::unmanaged`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use skep_base::id::TaskId;
use skep_base::time::Span;
use skep_daemon::engine::containers::parse_signal;
use skep_logic::worker::LocalCommand;
use skep_model::compose_labels;
use skep_model::engine::container::ContainerWait;
use skep_model::event::{Event, Scope};
use skep_model::kind::ServiceKind;
use skep_model::service::RestartCondition;
use skep_model::task::{Task, TaskState};

use super::{Container, find, find_running, list_local, managed, not_running};
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Docker's default time between the stop signal and SIGKILL.
pub(super) const STOP_GRACE: Duration = Duration::from_secs(10);

/// How long to wait for the exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval of the checks for an exit doubles from the first of these to the second.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// Has a manager perform the action, or else this node's worker. `None` if neither can.
fn delegate(
    api: &Api,
    name_or_id: &str,
    (action, command): (&str, LocalCommand),
    request: &ApiRequest<'_>,
) -> Result<Option<Reply>, ApiError> {
    match managed::run(api, name_or_id, action, request)? {
        None => super::unmanaged::run(api, name_or_id, command, request),
        reply => Ok(reply),
    }
}

/// `POST /containers/{id}/start`. Returns 304 for a running container.
pub(in crate::handlers) fn start(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    if let Some(reply) = delegate(api, name_or_id, ("start", LocalCommand::Start), request)? {
        return Ok(reply);
    }
    let container = find(api.engine.as_ref(), name_or_id)?;
    if container.pid.is_some() {
        return Ok(Reply::empty(304));
    }
    Err(needs_update(
        api,
        &container.task,
        "start",
        "only a manager with a quorum starts this container, and of a swarm service only a single replica",
    ))
}

/// `POST /containers/{id}/stop`.
pub(in crate::handlers) fn stop(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    if let Some(reply) = delegate(api, name_or_id, ("stop", LocalCommand::Stop), request)? {
        return Ok(reply);
    }
    let task = find(api.engine.as_ref(), name_or_id)?.task;
    let would_restart = task.kind().is_compose()
        && task.desired == TaskState::Running
        && task.spec.restart.restarts_interrupted();
    if would_restart && !request.is_forwarded() {
        let text = "the container would restart at once: stop it on a manager that has a quorum, or \
                    use `skep pause` here";
        return Err(ApiError::new(409, text));
    }
    stop_process(api, name_or_id, request)
}

/// Stops the container without telling the managers why.
pub(super) fn stop_process(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let container = find(api.engine.as_ref(), name_or_id)?;
    if container.pid.is_none() {
        return Ok(Reply::empty(304));
    }
    stop_gracefully(api, &container.task, request)
}

/// `POST /containers/{id}/restart`: stops the container, provided that its task will be replaced.
pub(in crate::handlers) fn restart(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    if let Some(reply) = delegate(api, name_or_id, ("restart", LocalCommand::Restart), request)? {
        return Ok(reply);
    }
    let container = find(api.engine.as_ref(), name_or_id)?;
    let task = &container.task;
    if container.pid.is_none() {
        return Err(needs_update(api, task, "restart", "the container is not running"));
    }
    if !is_always_replaced(task) {
        return Err(needs_update(
            api,
            task,
            "restart",
            "the restart policy might not replace the stopped task",
        ));
    }
    stop_gracefully(api, task, request)
}

/// Whether the restart policy replaces the task, whatever its exit code.
pub(super) fn is_always_replaced(task: &Task) -> bool {
    let policy = &task.spec.restart;
    policy.condition == RestartCondition::Any
        && policy.max_attempts == 0
        && task.desired == TaskState::Running
}

/// `POST /containers/{id}/kill`. Waits for the exit only after SIGKILL, as Docker does.
pub(in crate::handlers) fn kill(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let signal = signal(request)?.filter(|signal| *signal != nix::libc::SIGKILL);
    let task = find_running(api.engine.as_ref(), name_or_id)?.task;
    match signal {
        Some(signal) if send_signal(api, &task, signal)? => Ok(Reply::empty(204)),
        Some(_) => Err(not_running(&task)),
        None => kill_and_wait(api, &task),
    }
}

/// `POST /containers/{id}/pause` and `unpause`.
pub(in crate::handlers) fn set_paused(
    api: &Api,
    name_or_id: &str,
    paused: bool,
) -> Result<Reply, ApiError> {
    let task = find_running(api.engine.as_ref(), name_or_id)?.task;
    let (action, state) = if paused { ("pause", "already") } else { ("unpause", "not") };
    if !api.engine.container(task.id)?.set_paused(paused)? {
        let text = format!("container {} is {state} paused", task.display_name());
        return Err(ApiError::new(409, text));
    }
    api.engine.events().publish([event(action, &task)]);
    Ok(Reply::empty(204))
}

/// `POST /containers/{id}/wait`.
pub(in crate::handlers) fn wait(
    api: &Api,
    name_or_id: &str,
    request: &ApiRequest<'_>,
) -> Result<Reply, ApiError> {
    let Container { task, pid, .. } = find(api.engine.as_ref(), name_or_id)?;
    match (request.query.text("condition"), pid) {
        ("" | "not-running", _) | ("next-exit", Some(_)) => {}
        _ => return Err(ApiError::unimplemented("waiting for a later start or a removal")),
    }
    let disconnected = api.clients.disconnected(request.connection);
    let give_up = || disconnected.load(Ordering::Acquire) || api.stopping.load(Ordering::Acquire);
    if !wait_for_exit(api, task.id, give_up) {
        return Err(ApiError::new(503, "the daemon is stopping: wait again"));
    }
    let exit = find(api.engine.as_ref(), &task.container_name())?.exit;
    Ok(Reply::json(&ContainerWait { status_code: exit.map_or(0, |it| it.code.into()) }))
}

/// Returns false if the container has already exited.
fn send_signal(api: &Api, task: &Task, signal: i32) -> Result<bool, ApiError> {
    api.engine.events().publish([event("kill", task).with("signal", &signal)]);
    Ok(api.engine.container(task.id)?.signal(signal)?)
}

fn event(action: &str, task: &Task) -> Event {
    Event::container(Scope::Local, action, task)
}

fn stop_gracefully(api: &Api, task: &Task, request: &ApiRequest<'_>) -> Result<Reply, ApiError> {
    let grace = match request.query.text("t") {
        "" => Some(task.spec.container.stop_grace.map_or(STOP_GRACE, Span::as_std)),
        text => {
            let invalid =
                |_| ApiError::invalid(format!("invalid timeout \"{text}\": give seconds"));
            // A negative timeout means no limit.
            u64::try_from(text.parse::<i32>().map_err(invalid)?).ok().map(Duration::from_secs)
        }
    };
    let (signal, mut kill) = (signal(request)?, event("kill", task));
    if let Some(signal) = signal {
        kill = kill.with("signal", &signal);
    }
    api.engine.events().publish([kill]);
    api.engine.container(task.id)?.stop(signal)?;
    let disconnected = api.clients.disconnected(request.connection);
    let started = Instant::now();
    // With a timeout, the stop completes even if the client disconnects.
    let give_up = || match grace {
        Some(grace) => started.elapsed() >= grace,
        None => disconnected.load(Ordering::Acquire),
    };
    match (wait_for_exit(api, task.id, give_up), grace) {
        (true, _) => {}
        (false, None) => return Ok(Reply::empty(204)),
        (false, Some(_)) => _ = kill_and_wait(api, task)?,
    }
    api.engine.events().publish([event("stop", task)]);
    Ok(Reply::empty(204))
}

fn kill_and_wait(api: &Api, task: &Task) -> Result<Reply, ApiError> {
    api.engine.events().publish([event("kill", task).with("signal", &nix::libc::SIGKILL)]);
    let task = task.id;
    api.engine.container(task)?.kill()?;
    let started = Instant::now();
    if wait_for_exit(api, task, || started.elapsed() >= KILL_TIMEOUT) {
        return Ok(Reply::empty(204));
    }
    let text = format!("container {task} did not exit after SIGKILL: it may be blocked on a mount");
    Err(ApiError::new(500, text))
}

/// Waits until the worker has seen the exit. Returns false if `give_up` returns true first.
fn wait_for_exit(api: &Api, task: TaskId, give_up: impl Fn() -> bool) -> bool {
    let is_running = |it: &Container| it.task.id == task && it.pid.is_some();
    let mut interval = POLL_INTERVAL_MIN;
    // A busy daemon must not cancel the SIGKILL that follows, so an error counts as running.
    while list_local(api.engine.as_ref()).map_or(true, |all| all.iter().any(is_running)) {
        if give_up() {
            return false;
        }
        std::thread::sleep(interval);
        interval = (interval * 2).min(POLL_INTERVAL_MAX);
    }
    true
}

fn signal(request: &ApiRequest<'_>) -> Result<Option<i32>, ApiError> {
    let text = Some(request.query.text("signal")).filter(|text| !text.is_empty());
    text.map(parse_signal).transpose().map_err(ApiError::invalid)
}

fn needs_update(api: &Api, task: &Task, action: &str, reason: &str) -> ApiError {
    let labels = &task.spec.container.labels;
    if task.kind() == ServiceKind::StandaloneOnce {
        return ApiError::new(409, "a container with --rm starts only once: repeat `skep run`");
    }
    let action = if task.kind().is_one_off() { "run" } else { action };
    let command = match compose_labels::project_and_service(labels) {
        Some((project, service)) if task.kind().is_compose() => {
            format!("skep compose -p {project} {action} {service}")
        }
        _ => format!("service update --force {}", task.service_name),
    };
    let has_quorum = matches!(api.engine.view_if_quorum(), Ok(Some(_)));
    let place = if has_quorum { "" } else { ", on a manager with a leader" };
    ApiError::new(409, format!("{reason}: use `{command}` instead{place}"))
}
