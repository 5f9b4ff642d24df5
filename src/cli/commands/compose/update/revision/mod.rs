//! `compose update --from`: applies the revision in a folder, and undoes it as a whole if it fails.
//!
//! ```text
//! apply    performs the actions that need the folder
//! changes  turns a plan into the changes of a rollout
//! result   records the folder's result for the cluster check
//! folder   reads and verifies the folder, and loads its images
//! action   chooses the next action
//! ```
//!
//! The command repeats one loop: wait for a running rollout, read the record, choose an action, act.
//! The timers of several managers may prepare the same revision. The leader starts only one rollout,
//! and the other commands follow that.

mod action;
mod apply;
mod changes;
mod folder;
mod result;

use skep_model::engine::rollout::RolloutStatus;
use skep_model::problem::{Problem, argument};
use skep_model::revision::Revisions;
use skep_model::rollout::{Cause, Phase};

use self::action::{Action, Leftover, Situation, Verdict};
use self::apply::Applier;
use self::folder::{Folder, restore_tags};
use super::{data, fetch, fetch_from_manager, halted, watch};
use crate::args::compose::Update;
use crate::client::project::ProjectClient;
use crate::context::Context;
use crate::deploy::load::LoadOptions;
use crate::error::{CliError, plain, report};
use crate::message::command_line;
use crate::node_warnings::explain_site;

/// How often a run starts again because the command of another manager has got ahead of it.
const RACES_MAX: u32 = 5;

pub(crate) fn apply_folder(
    args: &Update,
    directory: &str,
    files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    check_flags(args, &files)?;
    let folder = Folder::read(directory, files, &ctx.client, args.dry_run)?;
    // A node that is still waiting for its site gets an explanation.
    ctx.client.get_text("/swarm").map_err(|error| explain_site(error, &ctx.client))?;
    Run::new(args, &folder.stack.name, Some(&folder)).finish(ctx)
}

/// Ends a halted revision for an update without a folder.
pub(super) fn resume(args: &Update, project: &str, ctx: &mut Context) -> Result<(), CliError> {
    Run::new(args, project, None).finish(ctx)
}

fn check_flags(args: &Update, files: &LoadOptions) -> Result<(), CliError> {
    if args.rollback || args.loaded || !args.services.is_empty() {
        return Err(plain("--from cannot be combined with --rollback, --loaded or service names"));
    }
    if !files.files.is_empty() || files.project_directory.is_some() {
        return Err(plain(
            "--from reads its own folder: leave out -f and --project-directory, and set \
             COMPOSE_FILE in the folder's .env",
        ));
    }
    if args.wait_timeout == 0 {
        return Err(plain("--wait-timeout must be at least 1"));
    }
    Ok(())
}

/// How a run's attempt at its revision has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Works,
    Failed,
    /// A signal, a node or the network may be the cause.
    Disturbed,
}

/// One run of the command. It makes at most one attempt and one rollback.
#[derive(Clone, Copy)]
struct Run<'a> {
    args: &'a Update,
    project: &'a str,
    folder: Option<&'a Folder>,
    outcome: Option<Outcome>,
    has_rolled_back: bool,
    races: u32,
}

/// What the managers have about the project.
struct Record {
    revisions: Revisions,
    /// Its last rollout, which is not running.
    rollout: Option<RolloutStatus>,
}

impl<'a> Run<'a> {
    const fn new(args: &'a Update, project: &'a str, folder: Option<&'a Folder>) -> Self {
        Self { args, project, folder, outcome: None, has_rolled_back: false, races: 0 }
    }

    fn finish(mut self, ctx: &mut Context) -> Result<(), CliError> {
        loop {
            let state = ProjectClient::new(&ctx.client, self.project, &[]).state()?;
            if state.rollout.as_ref().is_some_and(|rollout| rollout.phase.is_running()) {
                watch::await_idle(self.project, state.rollout, ctx)?;
                continue;
            }
            let record =
                Record { revisions: state.revisions.unwrap_or_default(), rollout: state.rollout };
            match self.next_action(&record, ctx)? {
                Action::End(verdict) => {
                    self.record_result(verdict, &record.revisions, ctx)?;
                    return self.conclude(verdict, &record, ctx);
                }
                action if self.args.dry_run => return self.preview(action, &record, ctx),
                action => self.perform(action, &record, &mut ctx.for_progress())?,
            }
        }
    }

    fn next_action(&self, record: &Record, ctx: &Context) -> Result<Action, CliError> {
        let halted = record.rollout.as_ref().filter(|rollout| rollout.is_halted());
        let may_roll_back = |halted: &RolloutStatus| {
            (self.args.rollback || !halted.may_have_migrated)
                && !self.has_rolled_back
                && self.outcome.is_none()
        };
        let has_failed = self.outcome.is_some_and(|it| it != Outcome::Works);
        let situation = Situation {
            revisions: &record.revisions,
            wanted: self
                .folder
                .map(|it| it.revision)
                .filter(|_| !has_failed && !watch::is_interrupted()),
            leftover: match halted.and_then(|halted| Some((halted, halted.revision?))) {
                None => Leftover::None,
                Some((halted, revision)) if may_roll_back(halted) => Leftover::Reversible(revision),
                Some((_, revision)) => Leftover::Irreversible(revision),
            },
            has_services: !fetch_from_manager(self.project, ctx)?.services.is_empty(),
            is_retry: self.args.retry && self.outcome.is_none(),
        };
        let action = situation.next_action();
        if action == Action::Apply && halted.is_some_and(|halted| halted.revision.is_none()) {
            let command = format!("skep compose -p {} update", argument(self.project));
            let cause = format!("an update of the images of {} is unfinished", self.project);
            return Err(plain(Problem::new(cause).run("end it first with", command)));
        }
        Ok(action)
    }

    fn preview(&self, action: Action, record: &Record, ctx: &mut Context) -> Result<(), CliError> {
        let Some(folder) = self.folder.filter(|_| action != Action::RollBack) else {
            let problem =
                Problem::new(format!("a revision of project {} is unfinished", self.project));
            return Err(plain(problem.advise("run this command without --dry-run")));
        };
        if action == Action::Complete {
            return ctx.print_line(&format!("Would complete revision {}", folder.revision.number));
        }
        let before = fetch(self.project, ctx)?;
        let applier =
            Applier { args: self.args, folder, before: &before, last: record.rollout.as_ref() };
        applier.verify(ctx).and_then(|()| applier.preview(ctx))
    }

    fn perform(
        &mut self,
        action: Action,
        record: &Record,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let last = record.rollout.as_ref();
        let Some(folder) = self.folder.filter(|_| action != Action::RollBack) else {
            self.has_rolled_back = true;
            if let Some(halted) = last {
                halted::roll_back(self.args, self.project, halted, ctx)?;
                restore_tags(&ctx.client, &fetch_from_manager(self.project, ctx)?.services);
            }
            return Ok(());
        };
        let before = fetch(self.project, ctx)?;
        let applier = Applier { args: self.args, folder, before: &before, last };
        if action == Action::Complete {
            return applier.complete(ctx);
        }
        applier.verify(ctx)?;
        let result = match action {
            // Another command may have begun while the folder was verified.
            _ if applier.has_rival(ctx) => return Ok(()),
            Action::Deploy => applier.deploy(ctx).map(|()| Outcome::Works),
            _ => applier.apply(ctx).map(|ended| match (ended.phase, ended.cause) {
                (Phase::Completed, _) => Outcome::Works,
                (_, Some(Cause::Fault)) => Outcome::Failed,
                _ => Outcome::Disturbed,
            }),
        };
        match result {
            Ok(outcome) => self.outcome = Some(outcome),
            Err(error) if self.races < RACES_MAX && self.has_lost_race(&error, &applier, ctx) => {
                self.races += 1;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Whether another command has written what this one was about to write.
    fn has_lost_race(&self, error: &CliError, applier: &Applier<'_>, ctx: &Context) -> bool {
        !watch::is_interrupted() && (applier.has_rival(ctx) || error.is_conflict())
    }

    /// Replaces the folder's result. A change whose number was not raised counts as refused.
    fn record_result(
        &self,
        verdict: Verdict,
        revisions: &Revisions,
        ctx: &Context,
    ) -> Result<(), CliError> {
        let Some(folder) = self.folder.filter(|_| !self.args.dry_run) else { return Ok(()) };
        // A copy that only adds the archives, or that is incomplete, is no change.
        let is_changed =
            revisions.current.is_some_and(|it| it.checksum != folder.revision.checksum);
        if verdict == Verdict::Conflict && is_changed && folder.verify().is_ok() {
            result::record_refused(&ctx.client, folder);
        } else {
            result::record_accepted(&ctx.client, folder, self.args.retry);
        }
        if verdict == Verdict::Failed && folder.archives().next().is_some() {
            // The command that has loaded them may have died before the rollback.
            restore_tags(&ctx.client, &fetch_from_manager(self.project, ctx)?.services);
        }
        Ok(())
    }

    /// Says what the project runs, and sets the exit status.
    fn conclude(
        &self,
        verdict: Verdict,
        record: &Record,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let (Self { project, folder, .. }, revisions) = (*self, &record.revisions);
        let unfinished = record.rollout.as_ref().and_then(RolloutStatus::unfinished_revision);
        let wanted = folder.map_or(0, |it| it.revision.number);
        let current = match revisions.current {
            Some(current) => format!("revision {}", current.number),
            None => "its previous definitions".to_owned(),
        };
        let is_meant =
            |it: &&Folder| unfinished.is_none_or(|next| next.number <= it.revision.number);
        let from = folder
            .filter(is_meant)
            .map_or_else(|| "DIR".to_owned(), |it| argument(&it.files.directory));
        let problem = match (verdict, self.outcome) {
            (Verdict::Unfinished, _) => self.choices(record, &self.retry_command(&from, ctx)?),
            (_, Some(Outcome::Works)) => {
                return ctx.print_line(&format!("Project {project} runs {current}"));
            }
            (Verdict::Failed, _) | (_, Some(Outcome::Failed)) => {
                Problem::new(format!("revision {wanted} has failed, and {project} runs {current}"))
                    .run("send a newer one, or run", self.retry_command(&from, ctx)?)
            }
            (_, Some(Outcome::Disturbed)) => Problem::new(format!(
                "revision {wanted} was not applied, and does not count as failed"
            ))
            .advise("the next run tries it again"),
            (Verdict::Conflict, None) => {
                Problem::new(format!("project {project} has revision {wanted} with other files"))
                    .advise("raise x-skep.revision in this folder, or finish copying it")
            }
            (Verdict::Down, None) => Problem::new(format!("project {project} is down"))
                .mention(
                    "start it with",
                    format!("skep compose{} up -d", folder.map_or_default(Folder::env_options)),
                )
                .advise(format!(" in the folder of {current}")),
            (Verdict::Older { newest }, None) => {
                let text = format!("Nothing to do: revision {wanted} is older than {newest}");
                return ctx.for_progress().print_line(&text);
            }
            (Verdict::Current, None) => {
                let text = format!("Nothing to do: project {project} has {current}");
                return ctx.for_progress().print_line(&text);
            }
            (Verdict::NoFolder, None) => {
                return ctx.print_error(&format!("Project {project} runs {current}"));
            }
        };
        if watch::is_interrupted() {
            report(Err(plain(problem)));
            return Err(watch::failure_status());
        }
        Err(plain(problem))
    }

    /// The command that tries the revision in the folder `from` again. It keeps `--restore-data`
    /// unless that would fail for lack of a standby.
    fn retry_command(&self, from: &str, ctx: &mut Context) -> Result<String, CliError> {
        let site = self.folder.map_or_default(Folder::env_options);
        let command = |flag: &str| format!("skep compose{site} update --from {from}{flag} --retry");
        if !self.args.restore_data {
            return Ok(command(""));
        }
        // This run's own attempt has found the standbys that it needs.
        if self.outcome.is_some() {
            return Ok(command(" --restore-data"));
        }
        let mut services = fetch_from_manager(self.project, ctx)?.services;
        if services.iter().any(|service| service.has_unfinished_update) {
            services.retain(|service| service.has_unfinished_update);
        }
        let specs = Vec::from_iter(services.iter().map(|service| &service.spec));
        let Some(name) = data::without_standby(&ctx.client, &specs)? else {
            return Ok(command(" --restore-data"));
        };
        let cause =
            format!("{} has no standby, so a retry cannot use --restore-data", name.describe());
        ctx.warn(&Problem::new(cause).about(name))?;
        Ok(command(""))
    }

    /// The commands that end a revision which this run cannot roll back.
    fn choices(&self, record: &Record, retry: &str) -> Problem {
        let compose = format!("skep compose -p {}", argument(self.project));
        let halted = record.rollout.as_ref();
        let restore =
            halted.and_then(|it| halted::restore_choice(self.project, it, "revision and its data"));
        let points = if restore.is_some() { "" } else { ", which has no restore point" };
        let text = format!(
            ". Send a newer revision, or choose:\nTry it again from its folder:\n{}\nReturn to the \
             previous revision, if that can read the current data:\n{}{}",
            command_line(retry),
            command_line(&format!("{compose} update --rollback")),
            restore.unwrap_or_default()
        );
        let number = halted.and_then(|it| it.revision).map_or(0, |revision| revision.number);
        let mut cause = format!("Revision {number} is unfinished");
        if halted.is_some_and(|halted| halted.may_have_migrated) {
            cause += &format!(", and may have changed the data{points}");
        }
        Problem::new(cause)
            .separated_by(". ")
            .mention("See", format!("{compose} logs"))
            .advise(text)
    }
}
