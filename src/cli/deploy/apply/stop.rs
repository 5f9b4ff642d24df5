//! Stops or removes services, each after its dependents.

use skep_model::engine::service::Service;

use super::hooks;
use crate::client::{Client, Payload, services};
use crate::context::Context;
use crate::deploy::cluster;
use crate::deploy::removal::Removal;
use crate::deploy::spec::{containers, dependencies, row_name};
use crate::deploy::wait::wait_until_stopped;
use crate::error::CliError;
use crate::json_progress::{Action, Resource};
use crate::live_view::Mark;

/// The services, and the containers of each, that a timeout stops at once. The others wait.
const CONCURRENT_STOPS_MAX: usize = 8;

/// The write that ends a service's tasks.
type Shutdown = fn(&mut Context, &Service) -> Result<(), CliError>;

pub(crate) fn stop(
    ctx: &mut Context,
    project: &str,
    services: Vec<&Service>,
    timeout: Option<u64>,
) -> Result<(), CliError> {
    let stopping = running_containers(&services);
    ctx.emit(stopping.iter().map(|container| container.begin(Action::Stop)))?;
    shut_down(
        ctx,
        project,
        services,
        timeout,
        ["Stopping", "Stopped"],
        |ctx, Service { id, spec, .. }| {
            ctx.print_step(&format!("Stopping service {}", spec.name))?;
            services::edit(&ctx.client, id, &mut |it| {
                Ok(!std::mem::replace(&mut it.spec.stopped, true))
            })
            .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
        },
    )?;
    ctx.emit(stopping.iter().map(|container| container.end(Action::Stop)))
}

/// Says what [`stop`] would change.
pub(crate) fn preview(ctx: &mut Context, services: &[&Service]) -> Result<(), CliError> {
    for service in services.iter().filter(|service| !service.spec.stopped) {
        ctx.print_line(&format!("Would stop service {}", service.spec.name))?;
    }
    ctx.emit(running_containers(services).iter().flat_map(|it| it.change(Action::Stop)))
}

/// The containers of the services that have not been stopped.
fn running_containers(services: &[&Service]) -> Vec<Resource> {
    let running = services.iter().filter(|service| !service.spec.stopped);
    running.flat_map(|service| containers(&service.spec)).collect()
}

/// Removes the services, each after its dependents, and waits for their tasks.
pub(crate) fn remove(
    ctx: &mut Context,
    project: &str,
    removed: &[&Service],
    timeout: Option<u64>,
) -> Result<(), CliError> {
    shut_down(ctx, project, removed.to_vec(), timeout, ["Removing", "Removed"], |ctx, service| {
        Removal::of_service(service).apply(ctx)
    })?;
    removed.iter().try_for_each(|it| Removal::of_service(it).release_binds(&ctx.client))
}

/// Applies `write` to each service once its dependents have stopped, and waits for its tasks.
fn shut_down(
    ctx: &mut Context,
    project: &str,
    mut services: Vec<&Service>,
    timeout: Option<u64>,
    [working, done]: [&str; 2],
    write: Shutdown,
) -> Result<(), CliError> {
    if services.is_empty() {
        return ctx.print_error(&format!("No service to stop in project: {project}"));
    }
    while !services.is_empty() {
        let needed: Vec<_> = services.iter().flat_map(|it| dependencies(&it.spec)).collect();
        let is_unneeded =
            |service: &mut &Service| needed.iter().all(|it| it.service != service.spec.name);
        let mut batch: Vec<_> = services.extract_if(.., is_unneeded).collect();
        if batch.is_empty() {
            // Services from different versions of a file can form a cycle.
            batch.append(&mut services);
        }
        let rows = || batch.iter().map(|it| row_name(&it.spec.name, project));
        rows().for_each(|name| ctx.show(name, Mark::Working, working));
        batch.iter().try_for_each(|service| hooks::before_stop(ctx, &service.spec))?;
        match timeout {
            None => batch.iter().try_for_each(|service| write(ctx, service))?,
            // After the write, the node would kill a container at the end of its own grace period.
            Some(seconds) => concurrently(batch.len(), &|index| {
                stop_containers(&ctx.client, project, &batch[index].id, seconds)?;
                write(&mut ctx.for_progress(), batch[index])
            })?,
        }
        wait_until_stopped(ctx, project, |id| batch.iter().any(|it| it.id == id))?;
        rows().for_each(|name| ctx.show(name, Mark::Done, done));
    }
    Ok(())
}

/// Stops the service's containers, and kills them after `seconds`.
pub(crate) fn stop_containers(
    client: &Client,
    project: &str,
    service_id: &str,
    seconds: u64,
) -> Result<(), CliError> {
    let mut tasks = cluster::tasks(client, project)?;
    tasks.retain(|task| task.service_id == service_id && task.verdict.has_process());
    concurrently(tasks.len(), &|index| {
        let path = format!("/containers/{}/stop?t={seconds}", tasks[index].id);
        match client.stream("POST", &path, Payload::None) {
            Err(error) if !error.is_not_found() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    })
}

/// Runs `action` for each index below `count`, and returns the first error.
fn concurrently(
    count: usize,
    action: &(dyn Fn(usize) -> Result<(), CliError> + Sync),
) -> Result<(), CliError> {
    std::thread::scope(|scope| {
        let work = |first| {
            scope.spawn(move || (first..count).step_by(CONCURRENT_STOPS_MAX).try_for_each(action))
        };
        let threads: Vec<_> = (0..count.min(CONCURRENT_STOPS_MAX)).map(work).collect();
        threads.into_iter().try_for_each(|it| it.join().unwrap_or(Err(CliError::Reported)))
    })
}
