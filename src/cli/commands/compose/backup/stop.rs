//! Stops the services for `compose backup --stop`, and starts them again.
//!
//! **Invariant:** the project's record names a service before the backup stops it. If the command
//! dies, the cluster check reports that service, and the next backup starts it.

use std::collections::BTreeSet;

use skep_model::engine::project::ProjectChange;
use skep_model::engine::service::Service;
use skep_model::problem::Problem;

use crate::attach::signals;
use crate::backup_lock::try_lock_backup;
use crate::commands::compose::lifecycle;
use crate::context::Context;
use crate::deploy::apply::stop;
use crate::deploy::cluster;
use crate::deploy::deployed::Deployed;
use crate::error::{CliError, plain};
use crate::node_warnings::check_can_restart;

/// Starts the services that an interrupted backup has left stopped. A failure is only a warning,
/// because the cluster check still reports them, and their data still needs its backup.
pub(super) fn start_after_interruption(
    project: &Deployed,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Some(_lock) = try_lock_backup(&project.name, ctx)? else { return Ok(()) };
    let names = BTreeSet::from_iter(project.client(&ctx.client).state()?.stopped_by_backup);
    if names.is_empty() {
        return Ok(());
    }
    ctx.print_error("WARNING: the last backup was interrupted, and has left services stopped")?;
    let started = lifecycle::start_named(project, &names, ctx);
    warn_if_failed(&started, ctx)
}

/// Reports the result of a start that is not going to be the command's result.
pub(super) fn warn_if_failed(
    started: &Result<(), CliError>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let Err(error) = started else { return Ok(()) };
    ctx.warn(&error.problem().prefixed("not all services have started again: "))
}

/// Calls `work` while the services are stopped. The inner result is that of their start.
pub(super) fn while_stopped(
    project: &Deployed,
    ctx: &mut Context,
    work: &mut dyn FnMut(&mut Context) -> Result<(), CliError>,
) -> Result<Result<(), CliError>, CliError> {
    let name = &project.name;
    let _lock = try_lock_backup(name, ctx)?.ok_or_else(|| {
        plain(format!("another backup has stopped project {name}: wait until it ends"))
    })?;
    let services: Vec<Service> = cluster::list(&ctx.client, "/services", name)?;
    let tasks = cluster::tasks(&ctx.client, name)?;
    let is_active = |service: &&Service| {
        let mut own = tasks.iter().filter(|task| task.service_id == service.id);
        let runs = own.any(|task| task.should_run() && !task.has_ended());
        !service.spec.stopped
            && !service.spec.kind().is_one_off()
            && (runs || !service.spec.schedule.is_empty())
    };
    let active = Vec::from_iter(services.iter().filter(is_active));
    if active.is_empty() {
        return work(ctx).map(Ok);
    }
    let running = tasks.iter().filter(|task| task.verdict.has_process());
    let remedy = Problem::default().advise("repeat the backup without --stop");
    check_can_restart(&ctx.client, running.map(|task| task.node_id.as_str()), remedy)?;
    let record = project.client(&ctx.client);
    let mut names = BTreeSet::from_iter(active.iter().map(|service| service.spec.name.clone()));
    names.extend(record.state()?.stopped_by_backup);
    let set_stopped = |names: Vec<String>| {
        record.change(&ProjectChange { stopped_by_backup: Some(names), ..<_>::default() })
    };
    set_stopped(names.iter().cloned().collect())?;
    signals::ignore_hangup()?;
    let result = stop::stop(ctx, name, active, None).and_then(|()| work(ctx));
    let started =
        lifecycle::start_named(project, &names, ctx).and_then(|()| set_stopped(Vec::new()));
    if result.is_err() {
        warn_if_failed(&started, ctx)?;
    }
    result.map(|()| started)
}
