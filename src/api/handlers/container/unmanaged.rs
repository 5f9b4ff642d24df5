//! Starts, stops and restarts Compose containers through this node's worker, on a worker node and on a
//! manager without a quorum. The managers learn of it from the task's status.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use skep_logic::view::View;
use skep_logic::worker::LocalCommand;
use skep_model::container::ContainerStanding;
use skep_model::problem::Problem;
use skep_model::task::Task;
use skep_model::verdict::Verdict;

use super::lifecycle::stop_process;
use super::managed::{POLL_INTERVAL, START_TIMEOUT};
use super::{Container, list_local, lookup};
use crate::Api;
use crate::errors::ApiError;
use crate::request::ApiRequest;
use crate::respond::Reply;

/// Performs `command` and waits for its result. `None` if it is not for this module.
pub(super) fn run(
    api: &Api,
    name_or_id: &str,
    command: LocalCommand,
    request: &ApiRequest<'_>,
) -> Result<Option<Reply>, ApiError> {
    let engine = api.engine.as_ref();
    let view = View { tasks: engine.local_tasks().unwrap_or_default(), ..View::default() };
    let Ok(named) = lookup(&view, name_or_id) else { return Ok(None) };
    let task = current_task(&view.tasks, named);
    // A manager leaves the end of a local stop to the container's node.
    let ends_stop =
        command == LocalCommand::Start && task.is_some_and(|it| it.status.is_stopped_locally());
    if !ends_stop && (request.is_forwarded() || matches!(engine.view_if_quorum(), Ok(Some(_)))) {
        return Ok(None);
    }
    let task = match task {
        Some(task) => task,
        None if named.standing == ContainerStanding::Superseded => {
            let cause = format!("{} has moved to another node", named.display_name());
            let remedy = "run the command there, or on a manager with a leader";
            return Err(ApiError::new(409, format!("{cause}: {remedy}")).about(&named.service_name));
        }
        None => return Ok(None),
    };
    let old_pid = pid_of(api, task)?;
    engine.command_locally(task, command)?;
    if command != LocalCommand::Start && old_pid.is_some() {
        stop_process(api, &task.container_name(), request)?;
    }
    let is_unchanged = match command {
        LocalCommand::Stop => task.status.is_stopped_locally(),
        LocalCommand::Start if old_pid.is_some() => true,
        LocalCommand::Start | LocalCommand::Restart => {
            wait_for_start(api, task, old_pid, request).map(|()| false)?
        }
    };
    Ok(Some(Reply::empty(if is_unchanged { 304 } else { 204 })))
}

/// The task that runs in the slot of `named`, or is about to. It may get a new container.
fn current_task<'a>(tasks: &'a [Arc<Task>], named: &Task) -> Option<&'a Task> {
    let own = tasks.iter().filter(|it| it.shares_slot(named) && it.is_lasting_service());
    let is_current =
        |it: &&Arc<Task>| it.is_active() || (it.should_run() && it.may_start(&it.status));
    own.filter(is_current).max_by_key(|it| (it.is_active(), it.meta.created)).map(AsRef::as_ref)
}

fn pid_of(api: &Api, task: &Task) -> Result<Option<u32>, ApiError> {
    let is_own = |it: &Container| it.task.container == task.container;
    Ok(list_local(api.engine.as_ref())?.into_iter().filter(is_own).find_map(|it| it.pid))
}

fn wait_for_start(
    api: &Api,
    task: &Task,
    old_pid: Option<u32>,
    request: &ApiRequest<'_>,
) -> Result<(), ApiError> {
    let (disconnected, started) = (api.clients.disconnected(request.connection), Instant::now());
    let mut cause = Problem::new("it needs more time");
    while started.elapsed() < START_TIMEOUT && !disconnected.load(Ordering::Acquire) {
        std::thread::sleep(POLL_INTERVAL);
        if pid_of(api, task)?.is_some_and(|pid| Some(pid) != old_pid) {
            return Ok(());
        }
        let tasks = api.engine.local_tasks()?;
        let Some(Task { status, .. }) = tasks.iter().find(|it| it.id == task.id).map(AsRef::as_ref)
        else {
            break;
        };
        match status.verdict(false) {
            _ if task.status.state.is_terminal() => {}
            // As in Docker, a program that exits at once has started.
            Verdict::Completed | Verdict::Failed if status.exit_code.is_some() => return Ok(()),
            Verdict::Blocked | Verdict::Failed => {
                cause = status.err.clone();
                break;
            }
            _ => {}
        }
    }
    let problem = cause.prefixed(format!("{} has not started: ", task.display_name()));
    Err(ApiError::new(500, problem).about(&task.service_name))
}
