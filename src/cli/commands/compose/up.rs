//! `compose up`, and `create` and `scale`, which are forms of it.

use skep_compose::project::is_enabled;
use skep_compose::stack::Stack;
use skep_model::engine::project::{ProjectChange, ProjectFiles, ProjectStandby, ProjectState};
use skep_model::engine::service::Service;
use skep_model::revision::Revision;

use super::attached::{Attached, aborts};
use super::build;
use crate::args::compose::Up;
use crate::args::compose_containers::{Create, Scale};
use crate::client::project::ProjectClient;
use crate::context::{Context, Destination};
use crate::deploy::apply::failed_deploy;
use crate::deploy::apply::{project_files, stop, volumes};
use crate::deploy::cluster::older_disk;
use crate::deploy::load::LoadOptions;
use crate::deploy::options::{BuildPolicy, DeployOptions, Goal, parse_pull_policy};
use crate::deploy::select::{full_names, load_stack, position};
use crate::deploy::spec::container;
use crate::deploy::wait::paused;
use crate::deploy::{self, cluster, deploy, input_files, revision};
use crate::error::{CliError, plain};

pub(super) fn for_create(args: Create) -> Up {
    Up {
        no_start: true,
        build: args.build,
        dry_run: args.dry_run,
        force_recreate: args.force_recreate,
        no_build: args.no_build,
        no_recreate: args.no_recreate,
        pull: args.pull,
        quiet_pull: args.quiet_pull,
        remove_orphans: args.remove_orphans,
        scale: args.scale,
        trust_folder: args.trust_folder,
        services: args.services,
        ..Up::default()
    }
}

pub(super) fn for_scale(Scale { no_deps, counts: scale }: Scale) -> Up {
    let services = scale.iter().filter_map(|it| it.split('=').next()).map(str::to_owned).collect();
    Up { detach: true, no_recreate: true, no_deps, scale, services, ..Up::default() }
}

pub(super) fn run(args: &Up, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let (goal, build) = check_flags(args)?;
    let files =
        LoadOptions { services: args.services.clone(), skip_dependencies: args.no_deps, ..files };
    let (project, mut stack) = input_files::explain(load_stack(&files), &files, &ctx.client)?;
    let mut stored = project_files::collect(&project, &files);
    if let Some(problem) = older_disk(&ctx.client, stack.services.iter().map(|it| &it.spec)) {
        ctx.warn(&problem)?;
    }
    let revision = revision::of_folder(&stack, &stored)?;
    let last_deploy = project_files::fetch(&stack.name, &ctx.client)?;
    if let Some(last_deploy) = &last_deploy {
        input_files::keep_unread_files(&mut stored, last_deploy, &project);
    }
    if !args.trust_folder {
        failed_deploy::check_not_older(&stack.name, &stored, last_deploy.as_ref(), &ctx.client)?;
    }
    let record = check_record(args, &stack.name, (&stored, revision), ctx)?;
    input_files::check(&project, &files, last_deploy.as_ref(), args.trust_folder, ctx)?;
    let is_recorded = last_deploy.as_ref() == Some(&stored)
        && record.as_ref().is_some_and(|state| project_files::is_last_folder(&stored, state));
    args.scale.iter().try_for_each(|text| scale(&mut stack, text))?;
    let named = full_names(&stack, &args.services);
    build::set_output(&mut stack, args.quiet_build, true);
    let is_recreated = |it: &String| {
        // A dry run does not remove the services whose anonymous volumes are renewed.
        let is_forced = args.force_recreate || (args.renew_anon_volumes && args.dry_run);
        if named.contains(it) { is_forced } else { args.always_recreate_deps }
    };
    let mut options = DeployOptions {
        goal,
        timeout: args.wait_timeout.filter(|seconds| *seconds > 0),
        stop_timeout: args.timeout,
        dry_run: args.dry_run,
        quiet: args.quiet_pull,
        prune: args.remove_orphans || is_enabled(&project.environment, "COMPOSE_REMOVE_ORPHANS"),
        ignore_orphans: is_enabled(&project.environment, "COMPOSE_IGNORE_ORPHANS"),
        resolve_image: parse_pull_policy(args.pull.as_deref())?,
        with_registry_auth: true,
        build,
        recreated: full_names(&stack, &[]).into_iter().filter(is_recreated).collect(),
        keep_definitions: args.no_recreate,
        change_addresses: !args.no_recreate,
        no_start: args.no_start,
        lacks_standby: record.is_some_and(|state| state.standby == ProjectStandby::default()),
        files: (!is_recorded).then_some(stored),
        lacks_recorded_files: last_deploy.is_none(),
        revision: revision.filter(|_| args.services.is_empty()),
        ..DeployOptions::default()
    };
    if let Some(key) = &args.exit_code_from
        && !named.contains(&stack.services[position(&stack, key)?].spec.name)
    {
        return Err(plain(format!("--exit-code-from needs {key} among the named services")));
    }
    if args.renew_anon_volumes && !args.dry_run {
        renew_volumes(ctx, &mut stack, &named, &mut options)?;
    }
    if goal == Goal::Healthy && !args.dry_run {
        let (name, services) = (stack.name.clone(), full_names(&stack, &[]));
        deploy(ctx, stack, &options)?;
        return paused::check_none(&ctx.client, &name, &services);
    }
    if goal != Goal::Written || args.dry_run || args.no_start {
        return deploy(ctx, stack, &options);
    }
    Attached::new(args, &project, &stack)?.run(ctx, stack, &options)
}

/// Refuses a folder that disagrees with the project's record. `--trust-folder` overrules the record.
/// Returns the project's state if it has read that.
fn check_record(
    args: &Up,
    project: &str,
    (files, wanted): (&ProjectFiles, Option<Revision>),
    ctx: &mut Context,
) -> Result<Option<ProjectState>, CliError> {
    let record = ProjectClient::new(&ctx.client, project, &[]);
    if !args.trust_folder {
        let state = record.state()?;
        revision::check_deploy(project, wanted, &state)?;
        project_files::check_folder(project, files, &state, ", or add --trust-folder", ctx)?;
        return Ok(Some(state));
    }
    if !args.dry_run {
        record.change(&ProjectChange { restoring: Some(String::new()), ..<_>::default() })?;
        revision::abandon(&ctx.client, project)?;
    }
    Ok(None)
}

fn check_flags(args: &Up) -> Result<(Goal, BuildPolicy), CliError> {
    let goal = match (args.wait, args.detach) {
        _ if args.no_start => Goal::Written,
        (true, _) => Goal::Healthy,
        (false, true) => Goal::Started,
        (false, false) => Goal::Written,
    };
    if aborts(args) && goal != Goal::Written {
        return Err(plain(
            "--detach and --wait cannot be combined with --abort-on-container-* or --exit-code-from",
        ));
    }
    if args.no_recreate
        && (args.force_recreate || args.always_recreate_deps || args.renew_anon_volumes)
    {
        return Err(plain("--no-recreate cannot be combined with a flag that replaces containers"));
    }
    let build = match (args.build, args.no_build) {
        (true, true) => return Err(plain("--build cannot be combined with --no-build")),
        (true, false) => BuildPolicy::Always,
        (false, true) => BuildPolicy::Never,
        (false, false) => BuildPolicy::Missing,
    };
    Ok((goal, build))
}

/// Removes the `named` services with their anonymous volumes, once the deploy is known to be valid.
fn renew_volumes(
    ctx: &mut Context,
    stack: &mut Stack,
    named: &[String],
    options: &mut DeployOptions,
) -> Result<(), CliError> {
    deploy::build::run(ctx, stack, options)?;
    options.dry_run = true;
    deploy(&mut ctx.redirected(Destination::Nowhere), stack.clone(), options)?;
    options.dry_run = false;
    let deployed: Vec<Service> = cluster::list(&ctx.client, "/services", &stack.name)?;
    let removed: Vec<_> = deployed.iter().filter(|it| named.contains(&it.spec.name)).collect();
    if !removed.is_empty() {
        stop::remove(ctx, &stack.name, &removed, options.stop_timeout)?;
    }
    let specs = stack.services.iter().map(|it| &it.spec).filter(|it| named.contains(&it.name));
    volumes::remove_anonymous(ctx, &stack.name, specs)
}

/// Applies `SERVICE=COUNT`.
fn scale(stack: &mut Stack, text: &str) -> Result<(), CliError> {
    let parsed =
        text.split_once('=').and_then(|(key, count)| Some((key, count.parse::<u64>().ok()?)));
    let (key, count) =
        parsed.ok_or_else(|| plain(format!("invalid --scale {text:?}: write SERVICE=COUNT")))?;
    let index = position(stack, key)?;
    if count > 1 && !container(&mut stack.services[index].spec).name.is_empty() {
        return Err(plain(format!("cannot scale {key}: remove its container_name")));
    }
    let networks = &stack.services[index].spec.task_template.networks;
    if count > 1 && networks.iter().any(|it| !it.ipv4_address.is_empty()) {
        return Err(plain(format!("cannot scale {key}: remove its ipv4_address")));
    }
    let Some(mode) = &mut stack.services[index].spec.mode.replicated else {
        return Err(plain(format!("cannot scale {key}: it is a global service or a job")));
    };
    mode.replicas = Some(count);
    Ok(())
}
