//! `rm` and `container prune`. A container is removed with its service.

use skep_model::engine::container::ContainerInspect;
use skep_model::engine::service::Service;

use super::service_of;
use crate::args::container::{Prune, Rm};
use crate::client::{Payload, container_path};
use crate::commands::service::logs::parse_time;
use crate::context::{Context, Destination, confirm};
use crate::deploy::apply::{stop, volumes};
use crate::deploy::one_off::{self, project_of};
use crate::deploy::wait::is_idle;
use crate::error::{CliError, plain, report};
use crate::output::age;

pub(in crate::commands) fn remove(
    name: &str,
    args: &Rm,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let container: ContainerInspect = match ctx.client.get(&container_path(name, "json")) {
        Err(error) if args.force && error.is_not_found() => {
            return ctx.print_error(&error.to_string());
        }
        found => found?,
    };
    let service = match service_of(&ctx.client, &container) {
        // Its removal is under way, as after `--rm`.
        Err(error) if error.is_not_found() => return ctx.print_line(name),
        found => found?,
    };
    // A replaced container keeps its ID, but the service has another one now.
    if ctx.client.get::<ContainerInspect>(&container_path(&service.spec.name, "json"))?.id
        != container.id
    {
        return Err(plain(format!(
            "container {name} was replaced, and goes with the task history"
        )));
    }
    match (container.state.running, args.force) {
        (true, false) => {
            return Err(plain(format!(
                "container {name} is running: stop it first, or use --force"
            )));
        }
        // The removal also stops it, once its node is reachable.
        (true, true) => report(
            ctx.client
                .stream("POST", &container_path(&container.id, "stop?signal=KILL"), Payload::None)
                .map(drop),
        ),
        (false, _) => {}
    }
    let (silent, project) = (&mut ctx.redirected(Destination::Nowhere), project_of(&service));
    if service.spec.kind().is_standalone() || service.spec.kind().is_one_off() {
        one_off::remove(ctx, &service)?;
    } else {
        stop::remove(silent, project, &[&service], None)?;
    }
    if args.volumes {
        volumes::remove_anonymous(silent, project, [&service.spec].into_iter())?;
    }
    ctx.print_line(name)
}

pub(in crate::commands) fn prune(args: &Prune, ctx: &mut Context) -> Result<(), CliError> {
    let until = args.filter.as_deref().map(parse_until).transpose()?.unwrap_or(i64::MAX);
    let is_old = |service: &Service| {
        age::parse_micros(&service.created_at).is_some_and(|micros| micros / 1_000_000 < until)
    };
    let warning =
        "WARNING! This will remove the stopped containers of 'run' and 'create' on all nodes.";
    if !args.force && !confirm(ctx, warning)? {
        return Ok(());
    }
    let services: Vec<Service> = ctx.client.get("/services")?;
    let tasks = crate::tasks::fetch(&ctx.client, &<_>::default())?;
    let is_from_run = |it: &&Service| it.spec.kind().is_standalone() || it.spec.kind().is_one_off();
    for service in
        services.iter().filter(is_from_run).filter(|it| is_idle(it, &tasks) && is_old(it))
    {
        let container =
            ctx.client.get::<ContainerInspect>(&container_path(&service.spec.name, "json"));
        one_off::remove(ctx, service)?;
        container.iter().try_for_each(|it| ctx.print_line(&it.id))?;
    }
    Ok(())
}

/// In Unix seconds.
fn parse_until(filter: &str) -> Result<i64, CliError> {
    let invalid = || plain(format!("invalid filter {filter:?}: write until=TIME"));
    let time = parse_time(
        "filter",
        filter.strip_prefix("until=").ok_or_else(invalid)?,
        age::now(),
        age::local_zone,
    )?;
    time.split('.').next().and_then(|it| it.parse().ok()).ok_or_else(invalid)
}
