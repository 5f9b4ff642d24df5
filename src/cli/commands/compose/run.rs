//! `compose run`: deploys a job beside the service, and follows its container as `run` does.
//!
//! The job gets new anonymous volumes.

use skep_model::engine::service::Service;
use skep_model::name::NAME_BYTES_MAX;

use super::{build, job};
use crate::args::compose::Run;
use crate::client::project::ProjectClient;
use crate::context::{Context, Destination};
use crate::deploy::apply::failed_deploy;
use crate::deploy::apply::project_files;
use crate::deploy::load::LoadOptions;
use crate::deploy::one_off::definition::await_client;
use crate::deploy::one_off::{self, Session};
use crate::deploy::options::{BuildPolicy, DeployOptions, parse_pull_policy};
use crate::deploy::select::{load_stack, position};
use crate::deploy::wait::{is_idle, replicas};
use crate::deploy::{cluster, deploy, input_files};
use crate::error::{CliError, report};

/// A project keeps this many exited containers without a name. Older ones are removed.
const KEPT_MAX: usize = 5;

pub(super) fn run(args: &Run, files: LoadOptions, ctx: &mut Context) -> Result<(), CliError> {
    let progress =
        &mut ctx.redirected(if args.quiet { Destination::Nowhere } else { ctx.progress });
    args.name.iter().try_for_each(|name| one_off::take_name(ctx, name))?;
    let job = create(args, files, progress)?;
    let (detach, remove, quiet) = (args.detach, args.rm, args.quiet || args.quiet_pull);
    let session = Session { detach, remove, quiet, failure_status: 1, ..Session::default() };
    let result = one_off::run(ctx, &job, &session);
    if !detach && !remove {
        report(remove_oldest(ctx, &job, KEPT_MAX - usize::from(args.name.is_none())));
    }
    result
}

/// Keeps `count` of the other exited containers whose first start had a client, and that have no name.
/// The managers may not know yet that `own` has exited.
fn remove_oldest(ctx: &Context, own: &Service, count: usize) -> Result<(), CliError> {
    let project = one_off::project_of(own);
    let tasks = cluster::tasks(&ctx.client, project)?;
    let mut kept: Vec<Service> = cluster::list(&ctx.client, "/services", project)?;
    kept.retain(|job @ Service { spec, .. }| {
        let Some(container) = &spec.task_template.container_spec else { return false };
        spec.kind().is_one_off()
            && job.id != own.id
            && is_idle(job, &tasks)
            && (container.await_attach || spec.deployment.await_client == Some(0))
            && container.name.is_empty()
    });
    kept.sort_unstable_by_key(|it| it.version.index);
    kept.iter().rev().skip(count).try_for_each(|it| one_off::remove(ctx, it))
}

/// Deploys the job and its dependencies.
fn create(args: &Run, files: LoadOptions, ctx: &mut Context) -> Result<Service, CliError> {
    let services = args.words[..1].to_vec();
    let files = LoadOptions { services, skip_dependencies: args.no_deps, ..files };
    let (project, mut stack) = input_files::explain(load_stack(&files), &files, &ctx.client)?;
    let state = ProjectClient::new(&ctx.client, &stack.name, &[]).state()?;
    project_files::check_not_restoring(&stack.name, &state, "")?;
    let last_deploy = project_files::fetch(&stack.name, &ctx.client)?;
    input_files::check(&project, &files, last_deploy.as_ref(), false, ctx)?;
    let read = project_files::collect(&project, &files);
    failed_deploy::check_not_older(&stack.name, &read, last_deploy.as_ref(), &ctx.client)?;
    build::set_output(&mut stack, args.quiet_build || args.quiet, false);
    let index = position(&stack, &args.words[0])?;
    let service = &stack.services[index];
    let tasks = cluster::tasks(&ctx.client, &stack.name)?;
    one_off::with_free_name(&mut || {
        let deployed: Vec<Service> = cluster::list(&ctx.client, "/services", &stack.name)?;
        let current = deployed.iter().filter(|it| it.spec.name == service.spec.name);
        let replica = current.flat_map(|it| replicas::of(it, &tasks)).map(|it| it.task);
        let replica =
            replica.filter(|it| !it.node_id.is_empty()).min_by_key(|it| !it.verdict.has_process());
        let specs =
            deployed.iter().map(|it| &it.spec).chain(stack.services.iter().map(|it| &it.spec));
        let name = free_name(&service.spec.name, &specs.map(|it| &it.name).collect::<Vec<_>>());
        let mut job = job::derive(service, &name, replica.map(|it| &**it), &project, args)?;
        job::set_command(&mut job, &project, args)?;
        let mut extended = stack.clone();
        job::add_mounts(&mut job, &args.volume, (&project, &mut extended), &ctx.client)?;
        if !args.detach {
            await_client(&mut job.spec);
        }
        extended.services[index].is_skipped = true;
        extended.services.push(job);
        let options = DeployOptions {
            prune: args.remove_orphans,
            ignore_orphans: true,
            quiet: args.quiet_pull,
            resolve_image: parse_pull_policy(args.pull.as_deref())?,
            with_registry_auth: true,
            build: if args.build { BuildPolicy::Always } else { BuildPolicy::Missing },
            ..DeployOptions::default()
        };
        deploy(ctx, extended, &options)?;
        ctx.client.get(&format!("/services/{name}"))
    })
}

/// Claims outlive a service under its name, so the names are reused instead of random.
fn free_name(service: &str, taken: &[&String]) -> String {
    let name = |number| {
        let suffix = format!("-run-{number}");
        format!(
            "{}{suffix}",
            &service[..service.floor_char_boundary(NAME_BYTES_MAX - suffix.len())]
        )
    };
    (1..=taken.len() + 1).map(name).find(|it| !taken.contains(&it)).unwrap_or_default()
}
