//! The `compose` commands on a worker, and on a manager without a quorum. They see and change only
//! this node's containers.

use std::time::{Duration, Instant};

use skep_model::dependency::Condition;
use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use crate::args::compose::ComposeCommand;
use crate::commands::container::post_each;
use crate::context::Context;
use crate::deploy::apply::hooks;
use crate::deploy::apply::hooks::Hook;
use crate::deploy::cluster;
use crate::deploy::deployed::{Deployed, is_of_service, name_of};
use crate::deploy::spec::{dependencies, key_of};
use crate::error::{CliError, plain};
use crate::json_progress::{Action, Resource};
use crate::poll::Poller;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Gives the context a local view if the command can work with one, and no leader can serve it.
pub(super) fn fall_back(command: &ComposeCommand, ctx: &mut Context) -> Result<(), CliError> {
    use ComposeCommand::{Exec, Logs, Ls, Ps, Restart, Start, Stop};
    if !matches!(command, Exec(_) | Logs(_) | Ls(_) | Ps(_) | Restart(_) | Start(_) | Stop(_)) {
        return Ok(());
    }
    let info = ctx.client.brief_info()?;
    let cause = match (info.swarm.control_available, info.swarm.error.is_empty()) {
        (false, _) if !info.swarm.node_id.is_empty() => "this node is a worker",
        (true, false) => "the swarm has no leader",
        _ => return Ok(()),
    };
    if super::is_dry_run(command) {
        return Err(plain(format!("--dry-run needs a manager with a leader, but {cause}")));
    }
    ctx.client = ctx.client.with_local_view();
    ctx.print_error(&format!(
        "WARNING: {cause}, so this covers only the containers on {}",
        info.name
    ))
}

pub(super) fn stop(
    project: &Deployed,
    timeout: Option<u64>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for service in in_order(project, ctx)?.into_iter().rev() {
        hooks::before_stop(ctx, &service.spec)?;
        post(project, service, Action::Stop, timeout, ctx)?;
    }
    Ok(())
}

pub(super) fn restart(
    project: &Deployed,
    timeout: Option<u64>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    for service in in_order(project, ctx)? {
        hooks::before_stop(ctx, &service.spec)?;
        post(project, service, Action::Restart, timeout, ctx)?;
        hooks::run(ctx, &service.spec, Hook::PostStart, &[])?;
    }
    Ok(())
}

/// With `wait`, all services have to become healthy, otherwise those that another one needs so.
pub(super) fn start(
    project: &Deployed,
    wait: bool,
    timeout: Option<u64>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let deadline = timeout.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let (services, mut before) =
        (in_order(project, ctx)?, cluster::tasks(&ctx.client, &project.name)?);
    before.retain(|it| it.verdict.has_process());
    let needs = Vec::from_iter(services.iter().flat_map(|it| dependencies(&it.spec)));
    for service in services {
        let is_needed = |condition| {
            needs.iter().any(|it| it.service == service.spec.name && it.condition == condition)
        };
        // Only a manager runs a job again, and it has completed before.
        if is_needed(Condition::Completed) {
            continue;
        }
        post(project, service, Action::Start, None, ctx)?;
        hooks::run(ctx, &service.spec, Hook::PostStart, &before)?;
        if wait || is_needed(Condition::Healthy) {
            wait_until_healthy(project, service, deadline, ctx)?;
        }
    }
    Ok(())
}

/// The selected services, each after its dependencies. Fails if a named one is not on this node.
fn in_order<'a>(project: &'a Deployed, ctx: &mut Context) -> Result<Vec<&'a Service>, CliError> {
    let (mut rest, mut sorted) = (project.selected(), Vec::new());
    let is_absent = |key: &&str| rest.iter().all(|it| key_of(&it.spec) != *key);
    let named = project.keys.iter().map(String::as_str).find(is_absent);
    if let Some(name) = named.or(rest.is_empty().then_some(&project.name)) {
        return Err(plain(format!(
            "{name} has no container on this node: run the command on its node, or on a manager with a leader"
        )));
    }
    let in_file = project.file.iter().flat_map(|it| it.root.entries_at("services")).map(|it| it.0);
    for key in in_file.filter(is_absent).filter(|key| project.selects(key)) {
        ctx.print_error(&format!(
            "WARNING: {key} has no container on this node, and stays as it is"
        ))?;
    }
    while !rest.is_empty() {
        let is_free = |service: &&Service| {
            dependencies(&service.spec)
                .iter()
                .all(|it| rest.iter().all(|other| other.spec.name != it.service))
        };
        // Services from different versions of a file can form a cycle.
        sorted.push(rest.remove(rest.iter().position(is_free).unwrap_or(0)));
    }
    Ok(sorted)
}

fn post(
    project: &Deployed,
    service: &Service,
    action: Action,
    timeout: Option<u64>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut containers = project.containers(&ctx.client)?;
    containers.retain(|it| is_of_service(&it.0, service));
    let mut names = Vec::from_iter(containers.iter().map(|it| name_of(&it.0)));
    // A task that waits for its data may have no container yet.
    if names.is_empty() {
        names.push(service.spec.name.clone());
    }
    let seconds = timeout.map(|it| it.to_string()).unwrap_or_default();
    let is_running = |state| matches!(state, RunState::Running | RunState::Paused);
    let route = match action {
        Action::Start => "start",
        Action::Stop => "stop",
        _ => "restart",
    };
    // A start changes only a stopped container, and a stop only a running one.
    containers.retain(|it| {
        action == Action::Restart || is_running(it.0.state) == (action == Action::Stop)
    });
    let changed =
        Vec::from_iter(containers.iter().map(|it| Resource::new("container", &name_of(&it.0))));
    ctx.emit(changed.iter().map(|container| container.begin(action)))?;
    post_each(&names, &format!("{route}?t={seconds}"), ctx)?;
    ctx.emit(changed.iter().map(|container| container.end(action)))
}

fn wait_until_healthy(
    project: &Deployed,
    service: &Service,
    deadline: Option<Instant>,
    ctx: &Context,
) -> Result<(), CliError> {
    let poller = Poller::every(POLL_INTERVAL).with_deadline(deadline);
    poller.until_some(|| {
        let mut tasks = cluster::tasks(&ctx.client, &project.name)?;
        tasks.retain(|it| it.service_id == service.id && it.should_run() && !it.has_ended());
        let cause = match tasks.iter().map(|it| it.verdict).find(|it| *it != Verdict::Running) {
            None if !tasks.is_empty() => return Ok(Some(())),
            Some(Verdict::Waiting | Verdict::Starting) if !poller.is_expired() => return Ok(None),
            Some(_) => "is not healthy",
            None => "has exited",
        };
        let key = key_of(&service.spec);
        Err(plain(
            Problem::new(format!("service {key} {cause}"))
                .run("see", format!("skep compose logs {key}")),
        ))
    })
}
