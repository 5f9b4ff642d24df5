//! Writes a plan to the cluster.

mod addresses;
pub(crate) mod bind_copy;
mod display;
pub(crate) mod failed_deploy;
pub(crate) mod files;
pub(crate) mod hooks;
pub(crate) mod project_files;
pub(crate) mod replacement;
pub(crate) mod rollout;
pub(crate) mod round;
pub(super) mod standbys;
pub(crate) mod stop;
pub(crate) mod volumes;

use std::collections::BTreeMap;

use skep_compose::stack::Defaults;
use skep_model::engine::Created;
use skep_model::engine::payload::Payload;
use skep_model::engine::project::ProjectFiles;
use skep_model::problem::Problem;

use self::rollout::{Observer, Rollout};
use super::options::{DeployOptions, Goal};
use super::plan::Plan;
use super::plan::notes::kill_switch_note;
use super::plan::payloads::PayloadPlan;
use super::plan::services::ServicePlan;
use super::revision;
use super::spec::{container, image_of, row_name, stack_of};
use super::wait::wait_until_stopped;
use crate::client::Client;
use crate::context::Context;
use crate::error::{CliError, report};
use crate::images::move_tags;
use crate::json_progress::{Action, Resource};
use crate::live_view::Mark;
use crate::message::{own_name, with_own_names};

pub(crate) fn apply(
    ctx: &mut Context,
    mut plan: Plan,
    options: &DeployOptions,
    observer: Observer<'_>,
) -> Result<(), CliError> {
    // A first deploy that fails halfway may have initialised a database with a password from its
    // files. There is no earlier record to protect, so the managers record these files at once.
    if let Some(files) = &options.files
        && options.lacks_recorded_files
    {
        project_files::store(&plan.stack, files, ctx)?;
    }
    let may_have_standby = plan.standby_names.is_some() && !options.lacks_standby;
    // An unchanged project without a standby needs no update of its record.
    plan.standby_names
        .take_if(|names| names.is_empty() && options.lacks_standby && plan.unchanged.is_some());
    standbys::record_pending(&plan, ctx)?;
    plan.owners.drain(..).try_for_each(|owner| share_network(owner, ctx))?;
    create_objects(ctx, &mut plan)?;
    relabel_payloads(ctx, &plan)?;
    // A renamed service takes over the ports and volumes of the removed one.
    prune(ctx, &plan, options.stop_timeout)?;
    files::copy(&plan.data, ctx)?;
    claim_binds(ctx, &plan)?;
    if !plan.addresses.is_empty() {
        addresses::detach(&plan.addresses, ctx, &plan.stack)?;
        create_networks(ctx, &plan)?;
        addresses::attach(&plan.addresses, &ctx.client, &mut plan.services)?;
    }
    // The services that run need their standbys even if another has failed.
    let rollout = roll_out(&plan, options, ctx, observer);
    // Another node's tag would otherwise undo the change at the next deploy from there.
    let moved = plan.services.iter().filter(|it| it.moves_tag && rollout.is_ok());
    move_tags(&moved.map(|it| image_of(&it.desired.spec)).collect(), ctx);
    let mut standbys = standbys::apply(&plan, options.no_start, ctx);
    if may_have_standby && round::is_needed(&plan) {
        standbys = standbys.and_then(|()| round::update_standbys(&plan.stack, ctx, observer));
    }
    if let (Err(_), Err(error)) = (&rollout, &standbys) {
        ctx.warn(&error.problem())?;
    }
    rollout.and(standbys)?;
    plan.obsolete.iter().try_for_each(|version| version.apply(ctx))
}

/// Writes the services, and records the outcome with the project's files.
fn roll_out(
    plan: &Plan,
    options: &DeployOptions,
    ctx: &mut Context,
    observer: Observer<'_>,
) -> Result<(), CliError> {
    let mut rollout = Rollout::new(plan, options);
    let attempt = match &options.files {
        Some(files) if !options.is_revision => failed_deploy::Attempt::begin(
            &plan.stack,
            files,
            rollout.planned_services(),
            &ctx.client,
        )?,
        _ => None,
    };
    let result = rollout.run(ctx, observer);
    if result.is_err()
        && let Some(attempt) = attempt
    {
        report(attempt.fail(rollout.changed_services(), &ctx.client));
    }
    result.and_then(|()| record_success(&plan.stack, options, ctx))
}

/// Records the input files and the revision of the version that runs now.
fn record_success(
    project: &str,
    options: &DeployOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if let Some(files) = &options.files
        && !options.lacks_recorded_files
    {
        project_files::store(project, files, ctx)?;
    }
    match options.revision {
        Some(current) => revision::record_deploy(&ctx.client, project, current),
        None => Ok(()),
    }
}

/// Creates the new networks, secrets and configs, and gives the planned specs their IDs.
pub(crate) fn create_objects(ctx: &mut Context, plan: &mut Plan) -> Result<(), CliError> {
    if plan.addresses.is_empty() {
        create_networks(ctx, plan)?;
    }
    let secrets = create_payloads(ctx, &plan.secrets)?;
    let configs = create_payloads(ctx, &plan.configs)?;
    for service in &mut plan.services {
        let container = container(&mut service.desired.spec);
        for secret in &mut container.secrets {
            secrets.get(&secret.secret_name).inspect(|id| secret.secret_id.clone_from(id));
        }
        for config in &mut container.configs {
            configs.get(&config.config_name).inspect(|id| config.config_id.clone_from(id));
        }
    }
    Ok(())
}

pub(crate) fn claim_binds(ctx: &Context, plan: &Plan) -> Result<(), CliError> {
    for claim in &plan.data.claims {
        let claimed = ctx.client.post("/skep/bind-claims", claim);
        claimed.map_err(failed_to("claim", "bind source", claim.path.as_str()))?;
    }
    Ok(())
}

/// Whether [`complete`] would change more than the leader does at the end of a rollout.
pub(crate) fn needs_completion(plan: &Plan, client: &Client) -> Result<bool, CliError> {
    let relabels = !plan.secrets.relabel.is_empty() || !plan.configs.relabel.is_empty();
    Ok(relabels || standbys::may_change(plan, client)?)
}

/// Writes what a revision cannot undo, once its services work.
pub(crate) fn complete(
    ctx: &mut Context,
    plan: &Plan,
    files: &ProjectFiles,
) -> Result<(), CliError> {
    project_files::store(&plan.stack, files, ctx)?;
    standbys::record_pending(plan, ctx)?;
    relabel_payloads(ctx, plan)?;
    prune(ctx, plan, None)?;
    standbys::apply(plan, false, ctx)?;
    plan.obsolete.iter().try_for_each(|version| version.apply_if_unused(ctx))
}

fn prune(ctx: &mut Context, plan: &Plan, timeout: Option<u64>) -> Result<(), CliError> {
    let rows = || plan.prune.iter().map(|it| row_name(&it.name, &plan.stack));
    rows().for_each(|name| ctx.show(name, Mark::Working, "Removing"));
    for service in &plan.prune {
        if let Some(seconds) = timeout {
            stop::stop_containers(&ctx.client, &plan.stack, &service.id, seconds)?;
        }
        service.apply(ctx)?;
    }
    if !plan.prune.is_empty() {
        wait_until_stopped(ctx, &plan.stack, |id| plan.prune.iter().any(|it| it.id == id))?;
    }
    rows().for_each(|name| ctx.show(name, Mark::Done, "Removed"));
    plan.prune.iter().try_for_each(|service| service.release_binds(&ctx.client))
}

fn create_networks(ctx: &mut Context, plan: &Plan) -> Result<(), CliError> {
    for network in &plan.networks {
        ctx.print_step(&format!("Creating network {}", network.name))?;
        let created = ctx.client.post("/networks/create", network);
        created.map_err(failed_to("create", "network", &network.name))?;
        ctx.emit(Resource::new("network", &network.name).change(Action::Create))?;
    }
    Ok(())
}

/// Returns the IDs of the new objects by name.
fn create_payloads(
    ctx: &mut Context,
    plan: &PayloadPlan,
) -> Result<BTreeMap<String, String>, CliError> {
    let kind = plan.kind;
    let mut ids = BTreeMap::new();
    for spec in &plan.create {
        ctx.print_step(&format!("Creating {kind} {}", spec.name))?;
        let created = ctx.client.post_json::<Created>(&format!("/{kind}s/create"), spec);
        ids.insert(spec.name.clone(), created.map_err(failed_to("create", kind, &spec.name))?.id);
        ctx.emit(Resource::new(kind, &spec.name).change(Action::Create))?;
    }
    Ok(ids)
}

fn relabel_payloads(ctx: &mut Context, plan: &Plan) -> Result<(), CliError> {
    for PayloadPlan { kind, relabel, .. } in [&plan.secrets, &plan.configs] {
        for Payload { id, version, spec, .. } in relabel {
            ctx.print_step(&format!("Updating {kind} {}", spec.name))?;
            let path = format!("/{kind}s/{id}/update?version={}", version.index);
            ctx.client.post(&path, spec).map_err(failed_to("update", kind, &spec.name))?;
            ctx.emit(Resource::new(kind, &spec.name).change(Action::Recreate))?;
        }
    }
    Ok(())
}

/// Adds the object, and the way to continue, to the error of a write.
pub(crate) fn failed_to(verb: &str, kind: &str, name: &str) -> impl FnOnce(CliError) -> CliError {
    let operation = Problem::new(format!("failed to {verb} {kind} {name}")).about(name);
    move |error| {
        let problem = operation.followed_by(": ", error.problem());
        CliError::Coded(
            error.code().error(
                problem.suffixed("\nFix the cause, and run the command again to complete it."),
            ),
        )
    }
}

/// Writes an owner, and waits until it is healthy, so that a member finds its tunnel up.
fn share_network(owner: ServicePlan, ctx: &mut Context) -> Result<(), CliError> {
    // `run` hides the other output of its deploy.
    let name = own_name(owner.name());
    ctx.print_error(&format!("Restarting service {name} once, to share its network"))?;
    kill_switch_note(&owner).iter().try_for_each(|note| ctx.print_error(&with_own_names(note)))?;
    let stack = stack_of(&owner.desired.spec.labels).unwrap_or_default().to_owned();
    let plan =
        Plan { stack, defaults: Defaults::Compose, services: vec![owner], ..Plan::default() };
    let options = DeployOptions { goal: Goal::Healthy, ..DeployOptions::default() };
    Rollout::new(&plan, &options).run(ctx, &mut |_| Ok(true))
}
