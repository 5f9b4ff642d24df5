//! Starts the container of `run` or `compose run`, attaches to it, and removes it.

pub(crate) mod definition;

use std::time::{Duration, Instant};

use nix::libc::EIO;
use skep_model::engine::container::ContainerInspect;
use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::engine::task::{LocalTasks, Task};
use skep_model::error_code::ErrorCode;
use skep_model::image::reference::strip_digest;
use skep_model::problem::Problem;

use super::apply::stop::stop_containers;
use super::cluster;
use super::plan::names;
use super::removal::Removal;
use super::spec::{image_of, stack_of};
use super::wait::wait_until_stopped;
use crate::args::container::Attach;
use crate::attach::{self, Hangup, signals};
use crate::client::container_path;
use crate::context::{Context, Destination};
use crate::error::{CliError, ignore_not_found, plain, report};
use crate::poll::Poller;
use crate::tasks::{LOCAL_PATH, describe};
use crate::text::short_id;

/// The interval of the checks for a start is a tenth of the time waited, within these limits.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

const EXIT_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a task may wait with an error, such as "no suitable node", before the command fails.
const PENDING_TIMEOUT: Duration = Duration::from_secs(15);

/// How long the node may take to delete a removed container. The command then ends without it.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The attempts at a name, which a concurrent command may take first. Then the command fails.
const NAME_ATTEMPTS_MAX: u32 = 16;

/// What the command does with its container.
#[derive(Default)]
pub(crate) struct Session {
    pub detach: bool,
    /// Remove the container after its exit.
    pub remove: bool,
    /// Do not mention a pull.
    pub quiet: bool,
    pub detach_keys: Option<String>,
    pub sig_proxy: Option<bool>,
    /// The command's exit status if the container does not start, or if the connection breaks.
    pub failure_status: u8,
}

/// Checks that a new container can have this name. Removes an exited container with `--rm` that has it.
pub(crate) fn take_name(ctx: &Context, name: &str) -> Result<(), CliError> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.-".contains(c);
    if !name.starts_with(|c: char| c.is_ascii_alphanumeric()) || !name.chars().all(is_allowed) {
        return Err(plain(format!("invalid container name {name:?}: use letters, digits and _.-")));
    }
    let services: Vec<Service> = ctx.client.get("/services")?;
    let Some(holder) = services.iter().find(|it| names::includes(&it.spec, name)) else {
        return Ok(());
    };
    let has_exited = |it: ContainerInspect| it.state.status == RunState::Exited;
    let container = || ctx.client.get(&container_path(&holder.spec.name, "json"));
    if holder.spec.deployment.auto_remove
        && container().map_or_else(|it| it.is_not_found(), has_exited)
    {
        return remove(ctx, holder);
    }
    Err(plain(names::conflict(name, &holder.spec)))
}

/// Repeats `write` while a concurrent command takes the name that it has chosen.
pub(crate) fn with_free_name(
    write: &mut dyn FnMut() -> Result<Service, CliError>,
) -> Result<Service, CliError> {
    for _ in 1..NAME_ATTEMPTS_MAX {
        match write() {
            Err(error) if error.code() == ErrorCode::AlreadyExists => {}
            result => return result,
        }
    }
    write()
}

/// Follows the container of a service that was just created. Removes it if it does not start.
pub(crate) fn run(ctx: &mut Context, service: &Service, session: &Session) -> Result<(), CliError> {
    let started = signals::deferred(|it| wait_for_start(ctx, service, &[], session, it));
    let container = started.inspect_err(|_| report(remove(ctx, service)))?;
    if session.detach {
        return ctx.print_line(&container);
    }
    let (detach_keys, sig_proxy) = (session.detach_keys.clone(), session.sig_proxy);
    let request = Attach { detach_keys, sig_proxy, no_stdin: false, container };
    match attach::follow(&request, Hangup::Forward, ctx) {
        Err(CliError::Detached) => Ok(()),
        // These can mean a broken connection. With `--rm`, the leader removes the container later.
        Err(CliError::Status(status @ (126 | 255)))
            if !await_exit(ctx, service, &[], Some(status)) =>
        {
            let id = short_id(&request.container);
            let problem = Problem::new(format!(
                "the connection to container {id} broke, and it may still run"
            ))
            .run("see", format!("skep wait {id}"));
            Err(fail(plain(problem), session.failure_status))
        }
        // A program whose terminal has closed runs on, and the leader removes it after its exit.
        Err(CliError::Output(error)) if session.remove && error.raw_os_error() != Some(EIO) => {
            report(stop_containers(&ctx.client, project_of(service), &service.id, 1));
            report(remove(ctx, service));
            Err(CliError::Output(error))
        }
        result @ (Ok(()) | Err(CliError::Status(_))) if session.remove => {
            report(remove(ctx, service));
            result
        }
        // The next command must find the container's ports and data free.
        result @ (Ok(()) | Err(CliError::Status(_))) => {
            await_exit(ctx, service, &[], None);
            result
        }
        result => result,
    }
}

/// Waits a moment for the managers to learn of an exit, with this `status` if one is given.
/// Returns whether they have. The `earlier` tasks do not count.
pub(crate) fn await_exit(
    ctx: &Context,
    service: &Service,
    earlier: &[Task],
    status: Option<u8>,
) -> bool {
    let is_awaited = |task: &Task| {
        task.exit_code().is_some_and(|code| status.is_none_or(|expected| code == expected))
    };
    let start = Instant::now();
    while start.elapsed() < EXIT_REPORT_TIMEOUT {
        match cluster::list::<Task>(&ctx.client, "/tasks", project_of(service)) {
            Ok(mut tasks) => {
                tasks.retain(|task| is_new_task(task, service, earlier));
                if tasks.iter().any(is_awaited) {
                    return true;
                } else if tasks.is_empty() {
                    return false;
                }
            }
            // The client already has the container's status, so it does not wait for a leader.
            Err(_) if status.is_none() => return false,
            Err(_) => {}
        }
        std::thread::sleep(POLL_INTERVAL_MIN);
    }
    false
}

fn is_new_task(task: &Task, service: &Service, earlier: &[Task]) -> bool {
    task.service_id == service.id && earlier.iter().all(|it| it.id != task.id)
}

pub(crate) fn project_of(service: &Service) -> &str {
    stack_of(&service.spec.labels).unwrap_or_default()
}

/// Prints the error, and makes `status` the command's exit status.
pub(crate) fn fail(error: CliError, status: u8) -> CliError {
    report(Err(error));
    CliError::Status(status)
}

/// Returns the container's ID once a task other than the `earlier` ones has started.
pub(crate) fn wait_for_start(
    ctx: &mut Context,
    service: &Service,
    earlier: &[Task],
    session: &Session,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<String, CliError> {
    let (start, mut stuck_since, mut quiet) = (Instant::now(), None, session.quiet);
    loop {
        if is_interrupted() {
            return Err(CliError::Status(signals::INTERRUPTED));
        }
        let mut tasks = cluster::tasks(&ctx.client, project_of(service))?;
        tasks.retain(|task| is_new_task(task, service, earlier));
        if let Some(task) =
            tasks.iter().find(|it| it.verdict.has_process() || it.exit_code().is_some())
        {
            return Ok(task.container_id().clone());
        }
        let troubled = tasks.iter().find(|it| it.has_ended() || !it.status.err.is_empty());
        stuck_since = (troubled.is_some() || tasks.is_empty())
            .then(|| stuck_since.unwrap_or_else(Instant::now));
        let is_stuck = stuck_since.is_some_and(|it| it.elapsed() >= PENDING_TIMEOUT);
        match troubled {
            Some(task) if task.has_ended() || is_stuck => {
                return Err(fail(
                    plain(describe(task, service)),
                    start_failure_status(&task.status.err.cause).unwrap_or(session.failure_status),
                ));
            }
            None if is_stuck => {
                return Err(fail(
                    plain("the container was removed or stopped"),
                    session.failure_status,
                ));
            }
            Some(_) | None => {}
        }
        if tasks.iter().any(|it| it.status.pull.is_some()) && !std::mem::replace(&mut quiet, true) {
            ctx.print_error(&format!("Pulling {}", strip_digest(image_of(&service.spec))))?;
        }
        std::thread::sleep((start.elapsed() / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// The shell's statuses for a program that is missing or cannot run. runc reports both only as text.
fn start_failure_status(error: &str) -> Option<u8> {
    let cause = error.split_once("exec: ")?.1;
    Some(if cause.contains("not found") || cause.contains("no such file") { 127 } else { 126 })
}

/// Removes the service and its claims on binds, and waits until its node has deleted the container.
pub(crate) fn remove(ctx: &Context, service: &Service) -> Result<(), CliError> {
    let (client, project) = (&ctx.client, project_of(service));
    let tasks: Vec<Task> = cluster::list(client, "/tasks", project)?;
    ignore_not_found(client.delete(&format!("/services/{}", service.id)))?;
    wait_until_stopped(&mut ctx.redirected(Destination::Nowhere), project, |id| id == service.id)?;
    Removal::of_service(service).release_binds(client)?;
    let is_own = |task: &Task| task.service_id == service.id;
    let poller = Poller::every(POLL_INTERVAL_MIN).with_timeout(CLEANUP_TIMEOUT);
    for node in tasks.iter().filter(|it| is_own(it)).map(|it| client.on_node(&it.node_id)) {
        poller.until_true::<CliError>(|| {
            let local = node.get_within::<LocalTasks>(LOCAL_PATH, 2);
            Ok(!local.is_ok_and(|local| local.tasks.iter().any(is_own)))
        })?;
    }
    Ok(())
}
