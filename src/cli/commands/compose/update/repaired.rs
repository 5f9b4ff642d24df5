//! Finishes an unfinished update whose services work by now, as after a repair and `up`. Otherwise a
//! rollback of the next update would return to this one's images and data.

use skep_model::dependency::Condition;
use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::problem::Problem;
use skep_model::update_labels::UpdateLabels;
use skep_model::verdict::Verdict;

use super::change::edit;
use super::is_unfinished;
use crate::args::compose::Update;
use crate::context::Context;
use crate::deploy::spec::{dependencies, image_of};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::CliError;
use crate::output::age::{now_micros, parse_micros};
use crate::tasks::ObservedTask;

/// A service does not work while its current definition has exited within this time.
const CRASH_WINDOW_SECS: u64 = 3600;

/// Also changes `snapshot`, and in a dry run only that.
pub(super) fn finish(
    args: &Update,
    snapshot: &mut Snapshot,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let mut unfinished = snapshot.services.iter().filter(|service| is_unfinished(service));
    if args.rollback || !unfinished.all(|service| works(service, snapshot, args.monitor)) {
        return Ok(());
    }
    for Service { spec, .. } in
        snapshot.services.iter_mut().filter(|service| is_unfinished(service))
    {
        let note = Problem::new(format!("Service {} works since its last update", spec.name));
        ctx.print_note(&note.about(&spec.name))?;
        accept(spec);
        if !args.dry_run {
            edit(&ctx.client, &spec.name, &accept)?;
        }
    }
    Ok(())
}

fn accept(spec: &mut ServiceSpec) {
    let image = image_of(spec).to_owned();
    UpdateLabels::edit(&mut spec.labels, |it| {
        it.finish();
        it.failed_image.take_if(|failed| *failed == image);
    });
}

/// Whether the service has run its new image for `secs`, or has completed it as a one-shot service.
fn works(service: &Service, snapshot: &Snapshot, secs: u64) -> bool {
    let spec = &service.spec;
    let UpdateLabels { failed_image, previous_image, .. } = spec.update_labels();
    let is_rolled_back =
        failed_image.is_some() && previous_image.as_deref() == Some(image_of(spec));
    // No task shows the result of a hook.
    let has_hook = !spec.deployment.post_start.is_empty();
    if spec.stopped || has_hook || is_rolled_back || snapshot.has_outdated(service) {
        return false;
    }
    let tasks = snapshot.tasks_of(&service.id);
    let mut awaited = snapshot.services.iter().flat_map(|other| dependencies(&other.spec));
    if service.job_status.is_some()
        || awaited.any(|it| it.service == spec.name && it.condition == Condition::Completed)
    {
        let last = tasks.last();
        return last.map_or(service.runs().is_some(), |task| task.verdict == Verdict::Completed);
    }
    let age = |task: &ObservedTask| {
        let micros = now_micros() - parse_micros(&task.status.timestamp).unwrap_or(0);
        u64::try_from(micros).unwrap_or(0) / 1_000_000
    };
    let has_exited = |task: &ObservedTask| task.has_ended() && task.verdict != Verdict::Stopped;
    if tasks.clone().any(|task| has_exited(task) && age(task) < CRASH_WINDOW_SECS) {
        return false;
    }
    let is_stable = |task: &ObservedTask| task.verdict == Verdict::Running && age(task) >= secs;
    let mut current = tasks.filter(|task| !task.has_ended()).peekable();
    current.peek().is_some() && current.all(is_stable)
}
