//! `run`, `create`, `start --attach` and `rm`.
//!
//! Such a container is the only service of the project `run-NAME`. With `--rm` it is a one-off job.

mod definition;
mod removal;

use std::io::IsTerminal;

use skep_compose::stack::Service as Wanted;
use skep_model::engine::container::ContainerInspect;
use skep_model::engine::service::Service;
use skep_model::engine::task::Task;
use skep_model::label;
use skep_model::problem::Problem;

use crate::args::container::{Attach, Start};
use crate::args::run::{ContainerFlags, Create, Run};
use crate::attach::{self, signals};
use crate::client::{Client, container_path, services};
pub(super) use crate::commands::run::removal::prune;
pub(super) use crate::commands::run::removal::remove;
use crate::context::{Context, Destination};
use crate::deploy::one_off::definition::{KEY, await_client, make_one_off, share_volumes};
use crate::deploy::one_off::{self, Session, fail, project_of};
use crate::deploy::options::{DeployOptions, parse_pull_policy};
use crate::deploy::{cluster, deploy};
use crate::error::{CliError, plain, report};
use crate::output::age::now_micros;

/// Docker's exit status if the command itself has failed.
const NOT_STARTED: u8 = 125;

/// A longer container name is shortened in the name of its service.
const PROJECT_NAME_BYTES_MAX: usize = 40;

pub(super) fn create(args: &Create, ctx: &mut Context) -> Result<(), CliError> {
    let project = project_name(&args.flags);
    let service = write(ctx, &project, &args.flags, &args.words, &|it| {
        it.spec.stopped = true;
        Ok(())
    })?;
    ctx.print_line(
        &ctx.client.get::<ContainerInspect>(&container_path(&service.spec.name, "json"))?.id,
    )
}

pub(super) fn run(args: &Run, ctx: &mut Context) -> Result<(), CliError> {
    let service = write_for_run(args, ctx).map_err(|error| fail(error, NOT_STARTED))?;
    let session = Session {
        detach: args.detach,
        remove: args.rm,
        quiet: args.flags.quiet,
        detach_keys: args.detach_keys.clone(),
        sig_proxy: args.sig_proxy,
        failure_status: NOT_STARTED,
    };
    one_off::run(ctx, &service, &session)
}

fn write_for_run(args: &Run, ctx: &Context) -> Result<Service, CliError> {
    let flags = &args.flags;
    if args.rm && flags.restart.as_ref().is_some_and(|it| it != "no") {
        return Err(plain("--rm cannot be combined with --restart"));
    }
    if flags.tty && flags.interactive && !args.detach && !std::io::stdin().is_terminal() {
        return Err(plain("the input device is not a TTY: omit -t"));
    }
    let adjust = |service: &mut Wanted| {
        if args.rm {
            share_volumes(service, None);
            make_one_off(&mut service.spec, true);
        }
        if !args.detach {
            await_client(&mut service.spec);
        }
        Ok(())
    };
    if !args.rm || flags.name.is_some() {
        return write(ctx, &project_name(flags), flags, &args.words, &adjust);
    }
    // Claims outlive a service under its name, so these names are reused.
    one_off::with_free_name(&mut || {
        let services: Vec<Service> = ctx.client.get("/services")?;
        let mut names = (1..=services.len() + 1).map(|number| format!("run{number}"));
        let free = names.find(|name| services.iter().all(|it| project_of(it) != name));
        write(ctx, &free.unwrap_or_default(), flags, &args.words, &adjust)
    })
}

fn project_name(flags: &ContainerFlags) -> String {
    let Some(name) = &flags.name else { return format!("run-{:x}", now_micros()) };
    let mut short = name.to_lowercase().replace('.', "-");
    short.truncate(short.floor_char_boundary(PROJECT_NAME_BYTES_MAX));
    if short == *name && name.ends_with(char::is_alphanumeric) {
        return format!("run-{name}");
    }
    format!("run-{short}-{:08x}", crc32fast::hash(name.as_bytes()))
}

/// Deploys the container's project, and returns its service.
fn write(
    ctx: &Context,
    project: &str,
    flags: &ContainerFlags,
    words: &[String],
    adjust: &dyn Fn(&mut Wanted) -> Result<(), CliError>,
) -> Result<Service, CliError> {
    let client = &ctx.client;
    require_manager(client)?;
    flags.name.iter().try_for_each(|name| one_off::take_name(ctx, name))?;
    let mut stack = definition::stack(ctx, project, flags, words)?;
    adjust(&mut stack.services[0])?;
    let options = DeployOptions {
        resolve_image: parse_pull_policy(flags.pull.as_deref())?,
        with_registry_auth: true,
        ..DeployOptions::default()
    };
    deploy(&mut ctx.redirected(Destination::Nowhere), stack, &options)?;
    client.get(&format!("/services/{project}_{}", KEY))
}

/// On a worker, this fails with the right advice.
fn require_manager(client: &Client) -> Result<(), CliError> {
    client.get_text("/nodes").map(drop)
}

/// The service of a container that is its only one.
fn service_of(client: &Client, container: &ContainerInspect) -> Result<Service, CliError> {
    let id = label::SERVICE_ID.get(&container.config.labels).unwrap_or_default();
    let service: Service = client.get(&format!("/services/{id}"))?;
    let name = &service.spec.name;
    match service.spec.mode.count() {
        _ if !service.spec.kind().is_compose() => Err(plain(
            Problem::new(format!("the container belongs to service {name}"))
                .run("use the commands of", "skep service"),
        )),
        Some(1) => Ok(service),
        _ => Err(plain(
            Problem::new(format!("the container is one of several of service {name}"))
                .run("use the commands of", "skep compose"),
        )),
    }
}

pub(super) fn start_attached(args: &Start, ctx: &mut Context) -> Result<(), CliError> {
    let [name] = &args.containers[..] else {
        return Err(plain("--attach and --interactive work with only one container"));
    };
    let inspected: ContainerInspect = ctx.client.get(&container_path(name, "json"))?;
    let attach_to = |container: String, ctx: &mut Context| {
        let (detach_keys, no_stdin) = (args.detach_keys.clone(), !args.interactive);
        attach::run(&Attach { detach_keys, no_stdin, sig_proxy: None, container }, ctx)
    };
    if inspected.state.running {
        return attach_to(inspected.id, ctx);
    }
    require_manager(&ctx.client)?;
    let service = service_of(&ctx.client, &inspected)?;
    // The `compose run` of 0.8.0 leaves a job without its command and its mounts.
    let is_emptied = service.spec.task_template.container_spec.iter().any(|it| it.await_attach);
    if service.is_held() || service.spec.deployment.auto_remove || is_emptied {
        return Err(plain(format!("{name} cannot start as it is: create it again")));
    }
    let earlier: Vec<Task> = cluster::list(&ctx.client, "/tasks", project_of(&service))?;
    services::edit(&ctx.client, &service.id, &mut |Service { spec, .. }| {
        let start = spec.task_template.force_update.wrapping_add(1);
        (spec.stopped, spec.task_template.force_update) = (false, start);
        spec.deployment.await_client = Some(start);
        Ok(true)
    })?;
    let session = Session { failure_status: NOT_STARTED, ..Session::default() };
    let started =
        signals::deferred(|it| one_off::wait_for_start(ctx, &service, &earlier, &session, it));
    // A job must not run later, when its node returns.
    if started.is_err() && service.spec.kind().is_one_off() {
        report(services::edit(&ctx.client, &service.id, &mut |it| {
            Ok(!std::mem::replace(&mut it.spec.stopped, true))
        }));
    }
    let result = attach_to(started?, ctx);
    // The next command must find the container stopped.
    if matches!(result, Ok(()) | Err(CliError::Status(_))) {
        one_off::await_exit(ctx, &service, &earlier, None);
    }
    result
}
