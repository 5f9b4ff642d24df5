//! The ways out of a halted rollout: its rollback, and the repair of its services with `up`.

use skep_model::dependency::Condition;
use skep_model::engine::rollout::{ActionKind, RolloutAction, RolloutStatus};
use skep_model::engine::service::Service;
use skep_model::engine::standby::Standby;
use skep_model::problem::{Problem, argument};
use skep_model::rollout::{Cause, EventKind, Phase};
use skep_model::verdict::Verdict;

use super::{data, images, submit, watch};
use crate::args::compose::Update;
use crate::client::project::ProjectClient;
use crate::client::standbys;
use crate::commands::standby::history::undo_time;
use crate::context::Context;
use crate::deploy::spec::{dependencies, image_of};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain, report};
use crate::message::command_line;
use crate::output::age::{now_micros, parse_micros};
use crate::tasks::ObservedTask;

/// A service does not work while its current definition has exited within this time.
const CRASH_WINDOW_SECS: u64 = 3600;

/// Has the leader roll the rollout back. Returns its last state.
pub(super) fn roll_back(
    args: &Update,
    project: &str,
    halted: &RolloutStatus,
    ctx: &mut Context,
) -> Result<RolloutStatus, CliError> {
    submit::check_level(&ctx.client)?;
    let mut action = RolloutAction {
        id: halted.id.clone(),
        kind: ActionKind::RollBack,
        options: submit::options(args),
        ..RolloutAction::default()
    };
    action.options.restore_data &= halted.may_have_migrated;
    if action.options.restore_data {
        action.points = data::point_numbers(&ctx.client, &halted.points)?;
    }
    images::pull_previous(halted, &mut ctx.for_progress())?;
    if let Some(revision) = halted.revision {
        ctx.print_error(&format!("Rolling back revision {}", revision.number))?;
    }
    watch::handle_signals()?;
    let started = ProjectClient::new(&ctx.client, project, &[]).act_on_rollout(&action)?;
    let ended = watch::follow(project, started, ctx)?;
    if ended.events.iter().any(|event| event.kind == EventKind::Restoring) {
        let mut restored = standbys::fetch(&ctx.client)?;
        restored.retain(|standby| action.points.contains_key(&standby.id));
        restored.iter().try_for_each(|standby| report_undo(standby, ctx))?;
    }
    report_rollback(&ended, ctx).map(|()| ended)
}

/// Names the command that brings back the writes which a restore has removed.
fn report_undo(standby: &Standby, ctx: &mut Context) -> Result<(), CliError> {
    let name = standby.data.first().unwrap_or(&standby.name);
    let Some(time) = undo_time(&ctx.client, name, None) else { return Ok(()) };
    ctx.print_error(&format!(
        "To undo the restore, run 'skep volume restore {} --at {time}'",
        name.argument()
    ))
}

/// Says what a rollback has not brought back.
pub(super) fn report_rollback(ended: &RolloutStatus, ctx: &mut Context) -> Result<(), CliError> {
    if !ended.rollback_failure.is_empty() {
        let is_revision = ended.revision.is_some() && ended.phase == Phase::RolledBack;
        let context = if is_revision {
            "the previous revision fails too: "
        } else {
            "the rollback has failed: "
        };
        report(Err(plain(ended.rollback_failure.clone().prefixed(context))));
    } else if ended.phase == Phase::RolledBack && ended.may_have_migrated && ended.cause.is_some() {
        ctx.print_error(
            "The data was not restored, because clients may have written to it since.",
        )?;
    }
    let has_restored = ended.events.iter().any(|event| event.kind == EventKind::Restoring);
    if ended.cause == Some(Cause::Fault) && has_restored {
        ctx.print_error(
            "A closed project cannot connect to other hosts. If a service needs that to become \
             healthy, leave out --restore-data.",
        )?;
    }
    Ok(())
}

/// The command that restores the data, if the rollout has restore points.
pub(super) fn restore_choice(project: &str, halted: &RolloutStatus, what: &str) -> Option<String> {
    let time = halted.points.iter().map(|point| &point.time).min()?;
    let command = format!("skep compose -p {} update --rollback --restore-data", argument(project));
    Some(format!(
        "\nReturn to the previous {what}, and lose the writes since {time}:\n{}",
        command_line(&command)
    ))
}

/// The commands that end a halted update of images.
pub(super) fn choices(args: &Update, project: &str, halted: &RolloutStatus) -> Problem {
    let names = Vec::from_iter(halted.written().map(|change| change.service.as_str()));
    let command = format!("skep compose -p {}", argument(project));
    let keys: String = args.services.iter().map(|key| format!(" {}", argument(key))).collect();
    let update = |flags: &str| command_line(&format!("{command} update {flags}"));
    let text = format!(
        ". Fix the cause and run 'up', or choose:\nTry again with the newest images:\n{}\n\
         Return to the previous images, if they can read the current data:\n{}{}",
        update(&format!("--retry{keys}")),
        update("--rollback"),
        restore_choice(project, halted, "images and data").unwrap_or_default()
    );
    let cause = format!("The update of {} is unfinished", names.join(", "));
    let problem = Problem::new(cause).about_all(names).separated_by(". ");
    problem.mention("See", format!("{command} logs")).advise(text)
}

/// Ends a halted update of images whose services work by now, as after a repair and `up`. Otherwise a
/// rollback of the next update would return to this one's images and data. Returns whether they work.
pub(super) fn accept_repair(
    args: &Update,
    project: &str,
    (halted, snapshot): (&RolloutStatus, &Snapshot),
    ctx: &mut Context,
) -> Result<bool, CliError> {
    let written = Vec::from_iter(snapshot.services.iter().filter(|it| it.has_unfinished_update));
    if written.is_empty()
        || !written.iter().all(|service| works(service, (halted, snapshot), args.monitor))
    {
        return Ok(false);
    }
    for Service { spec, .. } in written {
        let note = Problem::new(format!("Service {} works since its last update", spec.name));
        ctx.for_progress().print_note(&note.about(&spec.name))?;
    }
    if !args.dry_run {
        let dismiss =
            RolloutAction { id: halted.id.clone(), kind: ActionKind::Dismiss, ..<_>::default() };
        ProjectClient::new(&ctx.client, project, &[]).act_on_rollout(&dismiss)?;
    }
    Ok(true)
}

/// Whether the service has run its new image for `secs`, or has completed it as a one-shot service.
fn works(service: &Service, (halted, snapshot): (&RolloutStatus, &Snapshot), secs: u64) -> bool {
    let spec = &service.spec;
    let has_previous_image =
        halted.written().any(|it| it.service == spec.name && it.previous_image == image_of(spec));
    let failed = spec.deployment.failed_image.as_ref();
    let is_rolled_back = failed.is_some_and(|it| it.image != image_of(spec)) && has_previous_image;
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
