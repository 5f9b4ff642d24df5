//! The steps of `compose up` around the replacement of a service's containers.

use skep_model::engine::service::Service;
use skep_model::engine::task::TaskSpec;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use super::stop::stop_containers;
use crate::client::services;
use crate::context::{Context, Destination};
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::spec::image_of;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::CliError;
use crate::images::pull_pinned;
use crate::node_warnings::check_can_restart;

/// Stops the old containers with the user's timeout, once their nodes have the new image.
pub(super) fn stop_old(
    ctx: &Context,
    project: &str,
    service: &ServicePlan,
    before: &Snapshot,
    seconds: u64,
) -> Result<(), CliError> {
    let Some(current) = &service.current else { return Ok(()) };
    let image = image_of(&service.desired.spec);
    let running = || before.tasks_of(&current.id).filter(|it| it.verdict.has_process());
    let remedy = Problem::default().mention("first run", "skep compose move NODE");
    check_can_restart(&ctx.client, running().map(|it| it.node_id.as_str()), remedy)?;
    let silent = &mut ctx.redirected(Destination::Nowhere);
    for task in running() {
        if image != image_of(&current.spec) && image.contains('@') {
            // The new task has more ways to get the image, and reports a failure.
            pull_pinned(&ctx.client.on_node(&task.node_id), image, silent).unwrap_or_default();
        }
    }
    stop_containers(&ctx.client, project, &current.id, seconds)
}

/// What an error adds after [`undo`].
pub(crate) const UNDONE: &str = "\nIt keeps its previous definition.";

/// Gives a service its `old` definition back, if no container of the new one has run. Otherwise it
/// would stay down after its next exit. Returns whether it did.
pub(crate) fn undo(ctx: &Context, old: &Service, now: &Snapshot) -> Result<bool, CliError> {
    let Some(Service { spec: new, .. }) = now.service(&old.spec.name).filter(|it| it.id == old.id)
    else {
        return Ok(false);
    };
    let force_update = old.spec.task_template.force_update;
    let is_changed =
        old.spec.task_template != TaskSpec { force_update, ..new.task_template.clone() };
    let mut tasks = now.tasks_of(&old.id);
    let may_have_run = tasks
        .clone()
        .any(|it| it.verdict.has_process() || it.exit_code().is_some() || it.is_node_absent);
    // A task that only waits, as for its data, may yet start, and keeps nothing else from running.
    let does_harm = now.has_outdated(old) || tasks.any(|it| it.verdict == Verdict::Failed);
    if !is_changed || may_have_run || !does_harm || old.is_held() {
        return Ok(false);
    }
    let mut is_undone = false;
    services::edit(&ctx.client, &old.id, &mut |newest| {
        is_undone = newest.spec == *new;
        newest.spec.clone_from(&old.spec);
        Ok(is_undone)
    })?;
    Ok(is_undone)
}
