//! `compose update`: moves the deployed services to the newest images of their tags, or to the
//! revision in a folder.
//!
//! ```text
//! revision  chooses what to do with a folder, and plans whole definitions instead of images
//! repaired  finishes an earlier update that works by now
//! plan      finds the outdated services and orders them
//! images    looks up and pulls their images
//! updater   applies the plan, and rolls it back
//! change    writes one service
//! monitor   decides whether the new tasks work
//! outages   records the outages that may explain a failure
//! data      finds the services' data, creates restore points and restores them
//! ```
//!
//! **Invariant:** the write that changes an image also records the previous one in a label. The
//! update is *unfinished* until that label is removed, so the command may die at any time.

mod change;
mod data;
mod images;
mod monitor;
mod outages;
mod plan;
mod repaired;
pub(super) mod revision;
mod updater;

use skep_model::engine::service::Service;
use skep_model::kind::ServiceKind;
use skep_model::problem::{Problem, argument};

use self::change::Change;
use self::plan::UpdatePlan;
use self::updater::Updater;
use crate::args::compose::Update;
use crate::client::standbys;
use crate::context::Context;
use crate::deploy::cluster::removed_services;
use crate::deploy::deployed::Deployed;
use crate::deploy::spec::key_of;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::message::command_line;
use crate::update_lock::lock;

pub(super) fn run(args: &Update, project: &Deployed, ctx: &mut Context) -> Result<(), CliError> {
    let _lock = lock(&project.name, ctx)?;
    let mut before = fetch(&project.name, ctx)?;
    if before.services.iter().any(revision::is_marked) {
        check_request(args, &project.name, &before.services)?;
        revision::resume(args, &project.name, ctx)?;
        if args.rollback {
            return Ok(());
        }
        before = fetch(&project.name, ctx)?;
    }
    repaired::finish(args, &mut before, &mut ctx.for_progress())?;
    check_not_down(args, &project.name, &before.services, ctx)?;
    check_request(args, &project.name, &before.services)?;
    if undo_interrupted(args, &project.name, &before, ctx)? {
        before = fetch(&project.name, ctx)?;
    }
    check_unfinished(args, &project.name, &before.services, ctx)?;
    let UpdatePlan { changes, failed_lookups } = plan::plan(args, &project.name, &before, ctx)?;
    let result = if changes.is_empty() { "nothing was" } else { "not all services were" };
    if !changes.is_empty() {
        apply(args, Updater::new(args, &project.name, &before, changes, ctx.for_progress())?, ctx)?;
    } else if failed_lookups.is_empty() {
        ctx.for_progress().print_line("Nothing to update")?;
    }
    if failed_lookups.is_empty() {
        return Ok(());
    }
    Err(plain(format!(
        "cannot look up {}, so {result} updated: try again later",
        failed_lookups.join(", ")
    )))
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

fn apply(args: &Update, mut updater: Updater<'_>, ctx: &mut Context) -> Result<(), CliError> {
    if args.rollback {
        return updater.run_rollback();
    }
    if !args.dry_run {
        updater.run()?;
    }
    let verb = if args.dry_run { "Would update" } else { "Updated" };
    let mut lines =
        updater.changes.iter().filter(|change| change.has_new_image()).map(Change::describe);
    lines.try_for_each(|line| ctx.print_note(&line.prefixed(format!("{verb} "))))
}

/// Rolls an unfinished update back if no new image has run on data. Returns whether it did.
fn undo_interrupted(
    args: &Update,
    project: &str,
    before: &Snapshot,
    ctx: &mut Context,
) -> Result<bool, CliError> {
    if args.rollback
        || (args.retry && !args.restore_data)
        || args.dry_run
        || !before.services.iter().any(is_unfinished)
    {
        return Ok(false);
    }
    let args = &Update { rollback: true, restore_data: false, ..args.clone() };
    let changes = plan::plan(args, project, before, ctx)?.changes;
    if changes.iter().any(Change::may_have_migrated) {
        return Ok(false);
    }
    ctx.print_error("The last update was interrupted before a new image could change data.")?;
    Updater::new(args, project, before, changes, ctx.for_progress())?.run_rollback().map(|()| true)
}

/// The usual advice, `up`, would run the image of the unfinished update again.
fn check_not_down(
    args: &Update,
    project: &str,
    services: &[Service],
    ctx: &Context,
) -> Result<(), CliError> {
    if args.rollback
        && services.is_empty()
        && removed_services(&ctx.client, project)?
            .iter()
            .any(|it| it.update_labels().is_unfinished())
    {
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
                .run("run", "skep compose up -d"),
        ));
    }
    if let Some(held) = services.iter().find(|service| service.is_held()) {
        return Err(super::lifecycle::held_error(held));
    }
    Ok(())
}

fn check_unfinished(
    args: &Update,
    project: &str,
    services: &[Service],
    ctx: &Context,
) -> Result<(), CliError> {
    match choices(args, project, services, ctx) {
        None if args.rollback => {
            Err(plain(Problem::new(format!("project {project} has no unfinished update")).mention(
                "to undo a finished one, put the older tag or digest in the file, and run",
                "skep compose up -d",
            )))
        }
        Some(choices) if args.retry && args.restore_data => Err(plain(choices.prefixed(
            "--retry cannot restore data that the unfinished update may have migrated: roll back \
             first, or leave out --restore-data.\n",
        ))),
        Some(choices) if !args.rollback && !args.retry => Err(plain(choices)),
        Some(_) | None => Ok(()),
    }
}

fn is_unfinished(service: &Service) -> bool {
    service.spec.update_labels().is_unfinished()
}

/// The commands that end an unfinished update, if there is one.
fn choices(args: &Update, project: &str, services: &[Service], ctx: &Context) -> Option<Problem> {
    let unfinished = services.iter().filter(|service| is_unfinished(service));
    let names: Vec<&str> = unfinished.map(|service| service.spec.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    let command = format!("skep compose -p {}", argument(project));
    let keys: String = args.services.iter().map(|key| format!(" {}", argument(key))).collect();
    let update = |flags: &str| command_line(&format!("{command} update {flags}"));
    let mut text = format!(
        ". Fix the cause and run 'up', or choose:\nTry again with the newest images:\n{}\n\
         Return to the previous images, if they can read the current data:\n{}",
        update(&format!("--retry{keys}")),
        update("--rollback")
    );
    let points =
        Vec::from_iter(services.iter().flat_map(|it| it.spec.update_labels().restore_points));
    // A promotion gives the standby another ID, so the recorded points no longer name it.
    let standbys = standbys::fetch(&ctx.client);
    let is_kept = |id: &String| standbys.iter().all(|all| all.iter().any(|it| it.id == *id));
    if let Some(time) =
        points.iter().map(|it| &it.1).min().filter(|_| points.iter().all(|it| is_kept(&it.0)))
    {
        text += &format!(
            "\nReturn to the previous images and data, and lose the writes since {time}:\n{}",
            update("--rollback --restore-data")
        );
    }
    let cause = format!("The update of {} is unfinished", names.join(", "));
    let problem = Problem::new(cause).about_all(names).separated_by(". ");
    Some(problem.mention("See", format!("{command} logs")).advise(text))
}
