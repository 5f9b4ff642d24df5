//! `stack deploy`: loads the files, plans, and applies the plan.
//!
//! **Invariant:** only images are written until the whole plan is valid. Each write brings the cluster
//! closer to the file, and the next plan starts from the cluster's state, so running an interrupted
//! deploy again completes it.
//!
//! A deploy fails if a `service update` or `service scale` changes one of its services while it
//! runs.

use super::load::{self, HostFiles, LoadOptions};
use super::options::{DeployOptions, Goal};
use super::payloads::PayloadPlan;
use super::plan::Plan;
use super::remove;
use super::rollout::{Observer, Rollout};
use super::services::container;
use crate::base::collections::BTreeMap;
use crate::cli::args::stack::Deploy;
use crate::cli::context::Context;
use crate::cli::error::CliError;
use crate::compose::stack::{Defaults, Stack};
use crate::model::engine::Created;

pub(super) fn run(args: &Deploy, ctx: &mut Context) -> Result<(), CliError> {
    let project = load::load(&LoadOptions {
        files: load::split_files(&args.compose_file),
        name: args.stack.clone(),
        env_files: args.env_file.clone(),
        profiles: args.profile.clone(),
        ..LoadOptions::default()
    })?;
    let options = DeployOptions {
        goal: if args.detach == Some(false) { Goal::Stable } else { Goal::Written },
        dry_run: args.dry_run,
        quiet: args.quiet,
        prune: args.prune,
        resolve_image: args.resolve_image,
        with_registry_auth: args.with_registry_auth,
        ..DeployOptions::default()
    };
    deploy(ctx, load::to_stack(&project, &HostFiles::default(), Defaults::Swarm)?, &options)
}

/// Builds the images that are due, plans the changes and applies them.
pub(super) fn deploy(
    ctx: &mut Context,
    stack: Stack,
    options: &DeployOptions,
) -> Result<(), CliError> {
    deploy_observed(ctx, stack, options, &mut |_| Ok(true))
}

pub(super) fn deploy_observed(
    ctx: &mut Context,
    mut stack: Stack,
    options: &DeployOptions,
    observer: Observer<'_>,
) -> Result<(), CliError> {
    super::build::run(ctx, &mut stack, options)?;
    let mut plan = Plan::new(ctx, &mut stack, options)?;
    plan.notes.iter().try_for_each(|note| ctx.print_line(note))?;
    if options.dry_run {
        return plan.describe().iter().try_for_each(|line| ctx.print_line(line));
    }
    if let Some(files) = &options.files {
        super::project_files::store(&plan.stack, files, ctx)?;
    }
    plan.owners.drain(..).try_for_each(|owner| super::owners::update(owner, ctx))?;
    if plan.addresses.is_empty() {
        create_networks(ctx, &plan)?;
    }
    let secrets = write_payloads(ctx, &plan.secrets)?;
    let configs = write_payloads(ctx, &plan.configs)?;
    for service in &mut plan.services {
        let container = container(&mut service.desired.spec);
        for secret in &mut container.secrets {
            secrets.get(&secret.secret_name).inspect(|id| secret.secret_id.clone_from(id));
        }
        for config in &mut container.configs {
            configs.get(&config.config_name).inspect(|id| config.config_id.clone_from(id));
        }
    }
    // A renamed service takes over the ports and volumes of the removed one.
    plan.prune.iter().try_for_each(|service| service.apply(ctx))?;
    let pruned = |id: &str| plan.prune.iter().any(|service| service.id == id);
    if !plan.prune.is_empty() {
        remove::wait_until_stopped(ctx, &plan.stack, pruned)?;
    }
    super::data_plan::copy_files(&plan.data, ctx)?;
    for claim in &plan.data.claims {
        let claimed = ctx.client.post("/skep/bind-claims", claim);
        claimed.map_err(failed_to("claim", "bind source", &claim.path))?;
    }
    if !plan.addresses.is_empty() {
        plan.addresses.detach(ctx, &plan.stack)?;
        create_networks(ctx, &plan)?;
        plan.addresses.attach(&ctx.client, &mut plan.services)?;
    }
    // The services that run need their standbys even if another has failed.
    let rollout = Rollout::new(&plan, options).run(ctx, observer);
    let standbys = super::standbys::apply(&plan.services, ctx);
    if let (Err(_), Err(error)) = (&rollout, &standbys) {
        ctx.print_error(&format!("WARNING: {error}"))?;
    }
    rollout.and(standbys)?;
    plan.obsolete.iter().try_for_each(|version| version.apply(ctx))
}

fn create_networks(ctx: &mut Context, plan: &Plan) -> Result<(), CliError> {
    for network in &plan.networks {
        ctx.print_line(&format!("Creating network {}", network.name))?;
        let created = ctx.client.post("/networks/create", network);
        created.map_err(failed_to("create", "network", &network.name))?;
    }
    Ok(())
}

/// Returns the IDs of the new objects by name.
fn write_payloads(
    ctx: &mut Context,
    plan: &PayloadPlan,
) -> Result<BTreeMap<String, String>, CliError> {
    let kind = plan.kind;
    let mut ids = BTreeMap::new();
    for spec in &plan.create {
        ctx.print_line(&format!("Creating {kind} {}", spec.name))?;
        let created = ctx.client.post_json::<Created>(&format!("/{kind}s/create"), spec);
        ids.insert(spec.name.clone(), created.map_err(failed_to("create", kind, &spec.name))?.id);
    }
    for payload in &plan.relabel {
        ctx.print_line(&format!("Updating {kind} {}", payload.spec.name))?;
        let path = format!("/{kind}s/{}/update?version={}", payload.id, payload.version.index);
        ctx.client.post(&path, &payload.spec).map_err(failed_to(
            "update",
            kind,
            &payload.spec.name,
        ))?;
    }
    Ok(ids)
}

/// Adds the object, and the way to continue, to the error of a write.
pub(super) fn failed_to(verb: &str, kind: &str, name: &str) -> impl FnOnce(CliError) -> CliError {
    let operation = format!("failed to {verb} {kind} {name}");
    move |error| {
        CliError::Coded(error.code().error(format!(
            "{operation}: {error}\nFix the cause, and run the command again to complete it."
        )))
    }
}
