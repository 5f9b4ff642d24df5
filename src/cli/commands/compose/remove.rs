//! `compose rm`. A container is removed with its service.

use skep_model::engine::service::Service;

use crate::args::compose_containers::Rm;
use crate::context::{Context, confirm};
use crate::deploy::apply::{stop, volumes};
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::key_of;
use crate::error::CliError;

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
