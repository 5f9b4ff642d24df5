//! `compose update`: moves the deployed services to the newest images of their tags, or to the
//! revision in a folder.
//!
//! ```text
//! revision  chooses what to do with a folder, and plans whole definitions instead of images
//! halted    the ways out of a halted rollout
//! plan      finds the outdated services
//! submit    checks the cluster, and builds the request for the leader
//! watch     shows the rollout's progress
//! images    looks up and pulls images
//! data      finds the services' data and its standbys
//! ```
//!
//! The leader runs the update (`logic::rollout`), so the command may die at any time.

mod change;
mod data;
mod halted;
mod images;
mod plan;
pub(super) mod revision;
mod submit;
mod watch;

use std::collections::BTreeSet;

use skep_model::engine::rollout::{ActionKind, RolloutAction, RolloutRequest, RolloutStatus};
use skep_model::engine::service::Service;
use skep_model::kind::ServiceKind;
use skep_model::problem::{Problem, argument};
use skep_model::rollout::{Cause, Phase};

use self::change::Change;
use self::plan::UpdatePlan;
use self::submit::Submission;
use crate::args::compose::Update;
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::{image_of, key_of};
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::images::move_tags;
use crate::message::with_own_names;

pub(super) fn run(args: &Update, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let project = project.name.as_str();
    let record = ProjectClient::new(&ctx.client, project, &[]);
    let last = record.rollout()?;
    if args.rollback && last.as_ref().is_some_and(|it| it.phase.is_running()) {
        return Err(plain(format!(
            "another update of project {project} is running: wait until it ends"
        )));
    }
    let last = watch::await_idle(project, last, ctx)?;
    let mut before = fetch(project, ctx)?;
    let halted = last.as_ref().filter(|last| last.is_halted());
    check_not_down(args, project, halted, &before.services)?;
    check_request(args, project, &before.services)?;
    match halted {
        Some(halted) if halted.revision.is_some() => revision::resume(args, project, ctx)?,
        Some(halted) => end_halted(args, project, (halted, &before), ctx)?,
        None if args.rollback => {
            let problem = Problem::new(format!("project {project} has no unfinished update"));
            return Err(plain(problem.mention(
                "to undo a finished one, put the older tag or digest in the file, and run",
                "skep compose up -d",
            )));
        }
        None => {}
    }
    if args.rollback {
        return Ok(());
    }
    let mut last = last.clone();
    if halted.is_some() {
        (last, before) = (record.rollout()?, fetch(project, ctx)?);
    }
    update_images(&Submission { args, project, before: &before, last: last.as_ref() }, ctx)
}

/// Aborts the project's running rollout, and waits until it has ended. Otherwise `down` would record
/// definitions that are still on trial, and the next `up` would start those. Returns whether one
/// was running.
pub(super) fn abort(project: &str, ctx: &mut Context) -> Result<bool, CliError> {
    let record = ProjectClient::new(&ctx.client, project, &[]);
    let Some(running) = record.rollout()?.filter(|rollout| rollout.phase.is_running()) else {
        return Ok(false);
    };
    ctx.print_error(&format!("Ending the running update of {project} first"))?;
    let abort = RolloutAction { id: running.id.clone(), kind: ActionKind::Abort, ..<_>::default() };
    match record.act_on_rollout(&abort) {
        // A rollout that is no longer applying ends by itself.
        Err(error) if !error.is_conflict() => Err(error),
        _ => watch::follow(project, running, ctx).map(|_| true),
    }
}

/// Rolls a halted update of images back or accepts its repair. Fails unless it has ended then, or
/// `--retry` continues it.
fn end_halted(
    args: &Update,
    project: &str,
    (halted, before): (&RolloutStatus, &Snapshot),
    ctx: &mut Context,
) -> Result<(), CliError> {
    if !args.rollback {
        if halted::accept_repair(args, project, (halted, before), ctx)? {
            return Ok(());
        }
        let choices = halted::choices(args, project, halted);
        if args.retry && args.restore_data && halted.may_have_migrated {
            return Err(plain(choices.prefixed(
                "--retry cannot restore data that the unfinished update may have migrated: roll \
                 back first, or leave out --restore-data.\n",
            )));
        } else if args.retry {
            return Ok(());
        } else if halted.may_have_migrated || args.dry_run {
            return Err(plain(choices));
        }
        ctx.print_error("The last update was interrupted before a new image could change data.")?;
    }
    let ended = halted::roll_back(args, project, halted, ctx)?;
    let previous = halted.written().map(|change| change.previous_image.as_str());
    report_end(args, project, &ended, &previous.collect(), ctx)?;
    let works = ended.phase == Phase::RolledBack && ended.rollback_failure.is_empty();
    if works { Ok(()) } else { Err(watch::failure_status()) }
}

fn update_images(submission: &Submission<'_>, ctx: &mut Context) -> Result<(), CliError> {
    let Submission { args, project, before, .. } = *submission;
    let UpdatePlan { changes, failed_lookups, skipped, data } =
        plan::plan(args, project, before, ctx)?;
    if args.dry_run {
        submission.standbys(&changes, &ctx.client)?;
    } else if !changes.is_empty() {
        submit::check_level(&ctx.client)?;
        let ctx = &mut ctx.for_progress();
        let prepared = submission.prepare(&changes, ctx)?;
        let request =
            RolloutRequest { changes: submit::requested(&changes, ctx)?, data, ..prepared };
        watch::handle_signals()?;
        let started = ProjectClient::new(&ctx.client, project, &[]).start_rollout(&request)?;
        conclude(args, project, &changes, &watch::follow(project, started, ctx)?, ctx)?;
    }
    let verb = if args.dry_run { "Would update" } else { "Updated" };
    for change in changes.iter().filter(|change| change.has_new_image()) {
        ctx.print_note(&change.describe().prefixed(format!("{verb} ")))?;
    }
    if !failed_lookups.is_empty() {
        let result = if changes.is_empty() { "nothing was" } else { "not all services were" };
        let tags = failed_lookups.join(", ");
        return Err(plain(format!("cannot look up {tags}, so {result} updated: try again later")));
    }
    if !skipped.is_empty() {
        return Err(outdated_error(args, project, &skipped));
    }
    if changes.is_empty() { ctx.for_progress().print_line("Nothing to update") } else { Ok(()) }
}

/// Status 0 means that the services are up to date, so a skipped image is an error at every run.
fn outdated_error(args: &Update, project: &str, skipped: &[String]) -> CliError {
    let flags = [(args.loaded, " --loaded"), (args.restore_data, " --restore-data")];
    let flags =
        String::from_iter(flags.into_iter().filter_map(|(is_set, flag)| is_set.then_some(flag)));
    let verb = if skipped.len() == 1 { "is" } else { "are" };
    let problem = Problem::new(format!("{} {verb} not up to date", skipped.join(", ")));
    plain(problem.about_all(skipped).run(
        "wait for a newer image, put the digest of the running one in the file, or run",
        format!("skep compose -p {} update{flags} --retry", argument(project)),
    ))
}

/// Moves the tags to the images that run now. Fails unless those are the new ones.
fn conclude(
    args: &Update,
    project: &str,
    changes: &[Change],
    ended: &RolloutStatus,
    ctx: &mut Context,
) -> Result<(), CliError> {
    let updated = changes.iter().filter(|change| change.has_new_image());
    let services = fetch_from_manager(project, ctx)?;
    if ended.phase == Phase::Completed {
        let retried = changes.iter().filter(|change| change.has_new_image() || args.retry);
        move_tags(&retried.map(|change| image_of(&change.new)).collect(), ctx);
        return Ok(());
    }
    if ended.cause == Some(Cause::Outage) {
        ctx.print_error(
            "The cause may be a node, the network or a stopped service, so the image does not \
             count as failed.",
        )?;
    }
    for change in updated.clone().filter(|_| ended.cause == Some(Cause::Fault)) {
        let failed =
            services.service(change.name()).and_then(|it| it.spec.deployment.failed_image.as_ref());
        if let Some(failed) = failed.filter(|failed| failed.image == image_of(&change.new)) {
            ctx.print_error(&format!(
                "Later updates skip {} unless you pass --retry.",
                failed.image
            ))?;
        }
    }
    halted::report_rollback(ended, ctx)?;
    let current = updated.filter_map(|change| services.service(change.name()));
    report_end(args, project, ended, &current.map(|it| image_of(&it.spec)).collect(), ctx)?;
    Err(watch::failure_status())
}

/// Says where an update of images that has not succeeded has ended.
fn report_end(
    args: &Update,
    project: &str,
    ended: &RolloutStatus,
    previous_images: &BTreeSet<&str>,
    ctx: &mut Context,
) -> Result<(), CliError> {
    if ended.phase == Phase::RolledBack {
        move_tags(previous_images, ctx);
        return ctx.print_error("The services have their previous images.");
    }
    if ended.rollback_failure.is_empty() {
        ctx.print_error("The new images stay, because they may have changed the data.")?;
    }
    ctx.print_error(&with_own_names(&halted::choices(args, project, ended)))
}

fn fetch(project: &str, ctx: &Context) -> Result<Snapshot, CliError> {
    Snapshot::fetch_confirmed(&ctx.client, project).map(with_updatable_services)
}

/// Like [`fetch`], but asks no other node, so the states of the tasks may be outdated. A timer's runs
/// without work must cost a metered worker no traffic.
fn fetch_from_manager(project: &str, ctx: &Context) -> Result<Snapshot, CliError> {
    Snapshot::fetch(&ctx.client, project).map(with_updatable_services)
}

fn with_updatable_services(mut snapshot: Snapshot) -> Snapshot {
    snapshot.services.retain(|Service { spec, .. }| {
        matches!(spec.kind(), ServiceKind::Compose | ServiceKind::Standalone)
    });
    snapshot.services.sort_by(|a, b| a.spec.name.cmp(&b.spec.name));
    snapshot
}

/// The usual advice, `up`, would run the image of the unfinished update again.
fn check_not_down(
    args: &Update,
    project: &str,
    halted: Option<&RolloutStatus>,
    services: &[Service],
) -> Result<(), CliError> {
    let Some(halted) = halted.filter(|_| services.is_empty()) else { return Ok(()) };
    if halted.revision.is_some() {
        let cause = format!("project {project} is down, and its previous definitions are gone");
        let problem = Problem::new(cause)
            .mention("in the folder of a good revision, run", "skep compose up -d --trust-folder");
        return Err(plain(problem.mention(". For its earlier data, see", "skep volume history")));
    }
    if args.rollback {
        return Err(plain(
            Problem::new(format!("project {project} is down"))
                .mention("run", "skep compose create")
                .mention(
                    ", which starts nothing, then this command, and then",
                    "skep compose up -d",
                ),
        ));
    }
    Ok(())
}

fn check_request(args: &Update, project: &str, services: &[Service]) -> Result<(), CliError> {
    if args.rollback && (args.retry || args.dry_run || !args.services.is_empty()) {
        return Err(plain(
            "--rollback cannot be combined with --retry, --dry-run or service names",
        ));
    }
    if args.wait_timeout == 0 {
        return Err(plain("--wait-timeout must be at least 1"));
    }
    let mut keys = args.services.iter().map(String::as_str);
    let missing = keys.find(|key| services.iter().all(|service| key_of(&service.spec) != *key));
    if let Some(name) = missing.or(services.is_empty().then_some(project)) {
        return Err(plain(
            Problem::new(format!("{name} has no container to update"))
                .mention("check the name with", "skep compose ls")
                .mention(", or run", "skep compose up -d")
                .advise(" in the project's folder"),
        ));
    }
    if let Some(held) = services.iter().find(|service| service.is_held()) {
        return Err(super::lifecycle::held_error(held));
    }
    Ok(())
}
