//! The steps of `compose up` around the replacement of a service's containers.

use super::stop::stop_containers;
use crate::cli::client::services;
use crate::cli::context::{Context, Destination};
use crate::cli::deploy::plan::services::ServicePlan;
use crate::cli::deploy::spec::image_of;
use crate::cli::deploy::wait::snapshot::Snapshot;
use crate::cli::error::CliError;
use crate::cli::images::pull_pinned;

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
    let silent = &mut ctx.redirected(Destination::Nowhere);
    for task in before.tasks_of(&current.id).filter(|it| it.verdict.has_process()) {
        if image != image_of(&current.spec) && image.contains('@') {
            // The new task has more ways to get the image, and reports a failure.
            pull_pinned(&ctx.client.on_node(&task.node_id), image, silent).unwrap_or_default();
        }
    }
    stop_containers(&ctx.client, project, &current.id, seconds)
}

/// Gives a service that was running its previous definition back, if no container of the new one has
/// run. Otherwise it would stay down after its next exit. Returns whether it did.
pub(super) fn undo(
    ctx: &Context,
    service: &ServicePlan,
    [before, now]: [&Snapshot; 2],
) -> Result<bool, CliError> {
    let new = &service.desired.spec;
    let Some(old) =
        service.current.as_ref().filter(|it| it.spec.task_template != new.task_template)
    else {
        return Ok(false);
    };
    let may_have_run = now
        .tasks_of(&old.id)
        .any(|it| it.verdict.has_process() || it.exit_code().is_some() || it.is_node_absent);
    let was_running = before.tasks_of(&old.id).any(|it| it.verdict.has_process());
    if may_have_run || !was_running || !service.changes_definition() || old.is_held() {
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
