//! `compose rm`. A container is removed with its service.

use crate::cli::args::compose_containers::Rm;
use crate::cli::context::{Context, confirm};
use crate::cli::deploy::apply::{stop, volumes};
use crate::cli::deploy::cluster;
use crate::cli::deploy::deployed::Deployed;
use crate::cli::deploy::spec::key_of;
use crate::cli::error::CliError;
use crate::model::engine::service::Service;

pub(super) fn run(args: &Rm, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let (mut stopped, progress) = (project.selected(), &mut ctx.for_progress());
    if args.stop {
        stop::stop(progress, &project.name, stopped.clone(), None)?;
    }
    let tasks = cluster::tasks(&ctx.client, &project.name)?;
    stopped.retain(|Service { id, spec, .. }| {
        let has_exited = tasks.iter().all(|it| it.service_id != *id || it.has_ended());
        args.stop || spec.stopped || (has_exited && spec.schedule.is_empty())
    });
    if stopped.is_empty() {
        return progress.print_line("No stopped containers");
    }
    let keys: Vec<_> = stopped.iter().map(|it| key_of(&it.spec)).collect();
    if !args.force && !confirm(ctx, &format!("Going to remove {}", keys.join(", ")))? {
        return Ok(());
    }
    stop::remove(progress, &project.name, &stopped, None)?;
    if args.volumes {
        volumes::remove_anonymous(progress, &project.name, stopped.iter().map(|it| &it.spec))?;
    }
    Ok(())
}
