//! `compose start`, `stop` and `restart`. They keep the definitions that the cluster has.

use std::collections::BTreeSet;

use skep_compose::diagnostic::Diagnostics;
use skep_compose::project::closure;
use skep_compose::stack::Defaults;
use skep_model::engine::service::Service;
use skep_model::problem::Problem;

use crate::args::compose::{Restart, Start, Stop};
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::apply::rollout::Rollout;
use crate::deploy::apply::{files, stop};
use crate::deploy::deployed::Deployed;
use crate::deploy::options::{DeployOptions, Goal};
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::plan::{Plan, order, restarts};
use crate::deploy::spec::{dependencies, key_of};
use crate::deploy::wait::paused;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::{load, revision};
use crate::error::{CliError, plain};

/// A start could run a rollout's migration a second time.
fn check_no_rollout(project: &Deployed, ctx: &Context) -> Result<(), CliError> {
    let state = ProjectClient::new(&ctx.client, &project.name, &[]).state()?;
    revision::check_not_running(&project.name, state.rollout.as_ref())
}

pub(super) fn start(args: &Start, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    check_no_rollout(project, ctx)?;
    let names = closure(existing(project)?, &|name| {
        let service = project.services.iter().filter(|it| it.spec.name == name);
        service.flat_map(|it| dependencies(&it.spec)).map(|it| it.service).collect()
    });
    let goal = if args.wait { Goal::Healthy } else { Goal::Started };
    startable(project, &names)?;
    let timeout = args.wait_timeout.filter(|seconds| *seconds > 0);
    let options = DeployOptions { goal, timeout, dry_run: args.dry_run, ..<_>::default() };
    roll_out(ctx, project, &names, options)?;
    if args.wait && !args.dry_run {
        paused::check_none(&ctx.client, &project.name, &Vec::from_iter(names))?;
    }
    Ok(())
}

/// Starts only the services with these full names.
pub(super) fn start_named(
    project: &Deployed,
    names: &BTreeSet<String>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    start_in_order(
        ctx,
        &project.name,
        names,
        DeployOptions { goal: Goal::Started, ..<_>::default() },
    )
}

pub(super) fn stop(args: &Stop, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    if args.dry_run {
        return stop::preview(ctx, &project.selected());
    }
    stop::stop(ctx, &project.name, project.selected(), args.timeout)
}

pub(super) fn restart(
    args: &Restart,
    project: &Deployed,
    ctx: &mut Context,
) -> Result<(), CliError> {
    check_no_rollout(project, ctx)?;
    if project.keys.is_empty() && project.selected().is_empty() && !project.services.is_empty() {
        return ctx.print_error(&format!("No service to restart in project: {}", project.name));
    }
    let names = closure(existing(project)?, &|name| {
        let follows = |service: &&Service| {
            !args.no_deps
                && dependencies(&service.spec).iter().any(|it| it.restart && it.service == name)
        };
        project.services.iter().filter(follows).map(|it| it.spec.name.clone()).collect()
    });
    let mut services = startable(project, &names)?;
    services.retain(|it| it.runs().is_none());
    if args.timeout.is_some() && !args.dry_run {
        stop::stop(ctx, &project.name, services, args.timeout)?;
    }
    let options = DeployOptions {
        goal: Goal::Started,
        restarted: names.clone(),
        dry_run: args.dry_run,
        ..<_>::default()
    };
    roll_out(ctx, project, &names, options)
}

/// The full names of the selected services, which must have been created.
fn existing(project: &Deployed) -> Result<Vec<String>, CliError> {
    let selected = project.selected();
    let missing =
        project.keys.iter().find(|key| selected.iter().all(|it| key_of(&it.spec) != *key));
    match missing.or(selected.is_empty().then_some(&project.name)) {
        Some(name) => Err(plain(
            Problem::new(format!("{name} has no container to start"))
                .run("run", "skep compose up -d"),
        )),
        None => Ok(selected.iter().map(|it| it.spec.name.clone()).collect()),
    }
}

/// The services with these names. Fails for a held one, whose definition may be older than its data.
fn startable<'a>(
    project: &'a Deployed,
    names: &BTreeSet<String>,
) -> Result<Vec<&'a Service>, CliError> {
    let services: Vec<_> =
        project.services.iter().filter(|it| names.contains(&it.spec.name)).collect();
    match services.iter().find(|it| it.is_held()) {
        Some(held) => Err(held_error(held)),
        None => Ok(services),
    }
}

/// The refusal to start or update a service that is held.
pub(super) fn held_error(service: &Service) -> CliError {
    let name = &service.spec.name;
    plain(
        Problem::new(format!("service {name} is held since the cluster was recovered"))
            .about(name)
            .mention("run", "skep compose up -d")
            .advise(" with its current file"),
    )
}

/// Starts the services that are down or in `options.restarted`, in the order of their dependencies.
fn roll_out(
    ctx: &mut Context,
    deployed: &Deployed,
    names: &BTreeSet<String>,
    options: DeployOptions,
) -> Result<(), CliError> {
    let in_file = deployed.file.iter().flat_map(|it| it.root.entries_at("services")).map(|it| it.0);
    let is_missing = |key: &&str| deployed.services.iter().all(|it| key_of(&it.spec) != *key);
    let missing = Vec::from_iter(in_file.filter(is_missing).filter(|_| deployed.keys.is_empty()));
    if !missing.is_empty() {
        let names = missing.join(", ");
        ctx.print_error(&format!(
            "WARNING: no container exists for {names}: 'skep compose up -d' creates it"
        ))?;
    }
    // A running container would keep the old files, and a later `up` would see no reason to restart it.
    let is_stopped =
        |name: &String| deployed.services.iter().any(|it| it.spec.name == *name && it.spec.stopped);
    let starting =
        names.iter().filter(|name| options.restarted.contains(*name) || is_stopped(name));
    let directory = deployed.file.as_ref().map(|it| it.directory.as_path());
    if !options.dry_run {
        files::refresh(&deployed.name, directory, &starting.cloned().collect(), ctx)?;
    }
    start_in_order(ctx, &deployed.name, names, options)
}

fn start_in_order(
    ctx: &mut Context,
    project: &str,
    names: &BTreeSet<String>,
    options: DeployOptions,
) -> Result<(), CliError> {
    let options = DeployOptions { keep_definitions: true, ..options };
    let mut snapshot = Snapshot::fetch_confirmed(&ctx.client, project)?;
    snapshot.services.retain(|it| names.contains(&it.spec.name));
    let plan_service = |current: &Service| {
        let mut plan = ServicePlan { current: Some(current.clone()), ..<_>::default() };
        (plan.desired.spec, plan.desired.depends_on) =
            (current.spec.clone(), dependencies(&current.spec));
        plan.desired.depends_on.retain(|dependency| {
            snapshot.services.iter().any(|other| other.spec.name == dependency.service)
        });
        plan
    };
    let mut diagnostics = Diagnostics::default();
    let mut services =
        order::sort(snapshot.services.iter().map(plan_service).collect(), &mut diagnostics);
    load::report(diagnostics)?;
    let defaults = Defaults::Compose;
    restarts::add(&mut services, &snapshot, defaults, &options);
    if options.dry_run {
        return services.iter().try_for_each(|service| preview(service, &options, ctx));
    }
    let plan = Plan { stack: project.to_owned(), defaults, services, ..Plan::default() };
    Rollout::new(&plan, &options).run(ctx, &mut |_| Ok(true))
}

fn preview(
    service: &ServicePlan,
    options: &DeployOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let name = service.name();
    if service.needs_write() {
        let verb = if options.restarted.contains(name) { "restart" } else { "start" };
        ctx.print_line(&format!("Would {verb} service {name}"))?;
    }
    ctx.emit(service.events())
}
