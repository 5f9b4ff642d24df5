//! `compose update --from`: applies the revision in a folder, and undoes it as a whole if it fails.
//!
//! ```text
//! steps    performs each action
//! changes  turns a plan, or the marked services, into the updater's changes
//! folder   reads and verifies the folder, and loads its images
//! refusal  records a refused folder for the cluster check
//! claim    owns the attempt in the project's record
//! action   chooses the next action
//! ```
//!
//! The command repeats one loop: read the record and the services, choose an action, claim the
//! attempt, act. A failure and a power cut therefore lead to the same rollback.
//!
//! **Invariant:** each write of a definition also marks the service, whose previous spec is then that
//! of the current revision. The record's change to `Accepted` is the commit point: the next run rolls
//! back before it, and cleans up after it.

mod action;
mod changes;
mod claim;
mod folder;
mod refusal;
mod steps;

use std::time::{Duration, Instant};

use skep_model::engine::service::Service;
use skep_model::label;
use skep_model::problem::{Problem, argument};
use skep_model::revision::Revisions;

use self::action::{Action, Journal, Situation, Verdict};
use self::claim::{Claim, Owner};
use self::folder::Folder;
use self::steps::{Outcome, Steps};
use super::{data, fetch, fetch_from_manager, is_unfinished, monitor};
use crate::args::compose::Update;
use crate::attach::signals::INTERRUPTED;
use crate::context::Context;
use crate::deploy::load::LoadOptions;
use crate::error::{CliError, plain, report};
use crate::message::command_line;
use crate::node_warnings::explain_site;
use crate::update_lock::lock;

/// The time between two looks at another manager's attempt, or at the nodes of a rollback.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

const STANDBY_SUBJECT: &str = "the nodes of the data and its standby";

/// Whether an unfinished revision has written this service.
pub(super) fn is_marked(service: &Service) -> bool {
    label::REVISION_STEP.is_set(&service.spec.labels)
}

pub(crate) fn apply_folder(
    args: &Update,
    directory: &str,
    files: LoadOptions,
    ctx: &mut Context,
) -> Result<(), CliError> {
    check_flags(args, &files)?;
    let folder = Folder::read(directory, files, &ctx.client)?;
    // A node that is still waiting for its site gets an explanation.
    ctx.client.get_text("/swarm").map_err(|error| explain_site(error, &ctx.client))?;
    let _lock = lock(&folder.stack.name, ctx)?;
    let run = Run::new(args, &folder.stack.name, Some(&folder), ctx)?;
    report(refusal::withdraw_misnamed(&ctx.client, &folder, &run.steps.claim.node, args.retry));
    run.finish(ctx)
}

/// Ends an unfinished revision for an update without a folder, which holds the lock.
pub(super) fn resume(args: &Update, project: &str, ctx: &mut Context) -> Result<(), CliError> {
    if args.dry_run {
        let problem = Problem::new(format!("a revision of project {project} is unfinished"));
        return Err(plain(problem.advise("run this command without --dry-run")));
    }
    Run::new(args, project, None, ctx)?.finish(ctx)
}

fn check_flags(args: &Update, files: &LoadOptions) -> Result<(), CliError> {
    if args.dry_run {
        let problem = Problem::new("--from has no dry run");
        return Err(plain(problem.run("in the folder, run", "skep compose up --dry-run")));
    }
    if args.rollback || args.loaded || !args.services.is_empty() {
        return Err(plain("--from cannot be combined with --rollback, --loaded or service names"));
    }
    if !files.files.is_empty() || !files.env_files.is_empty() || files.project_directory.is_some() {
        return Err(plain(
            "--from reads only its folder: leave out -f, --env-file and --project-directory, and \
             set COMPOSE_FILE in the folder's .env",
        ));
    }
    if args.wait_timeout == 0 {
        return Err(plain("--wait-timeout must be at least 1"));
    }
    Ok(())
}

/// One run of the command.
struct Run<'a> {
    steps: Steps<'a>,
    /// Of this run's own attempt. It makes at most one.
    outcome: Option<Outcome>,
    /// What the run is waiting for, and since when.
    waiting: Option<(String, Instant)>,
}

impl<'a> Run<'a> {
    fn new(
        args: &'a Update,
        project: &'a str,
        folder: Option<&'a Folder>,
        ctx: &Context,
    ) -> Result<Self, CliError> {
        let claim = Claim::new(&ctx.client, project)?;
        let steps = Steps { args, project, folder, claim, plan: None };
        Ok(Self { steps, outcome: None, waiting: None })
    }

    fn finish(mut self, ctx: &mut Context) -> Result<(), CliError> {
        loop {
            match self.step(ctx) {
                Ok(Some((verdict, revisions))) => {
                    self.update_refusal(verdict, &revisions, ctx);
                    return self.conclude(verdict, &revisions, ctx);
                }
                Ok(None) if !monitor::is_interrupted() || self.waiting.is_none() => {}
                Ok(None) => return Err(CliError::Status(INTERRUPTED)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Performs one action. Returns the verdict once there is none.
    fn step(&mut self, ctx: &mut Context) -> Result<Option<(Verdict, Revisions)>, CliError> {
        let Steps { args, project, folder, ref claim, .. } = self.steps;
        let seen = claim.revisions()?;
        match claim.other_owner(&seen)? {
            Owner::None => {}
            Owner::Unknown(text) if self.has_waited_for(&text) => {
                let problem = Problem::new(format!("gave up waiting for {text}"));
                return Err(plain(problem.run("see", "skep check --cluster")));
            }
            Owner::Running(text) | Owner::Unknown(text) => return self.wait(text, ctx),
        }
        let before = fetch_from_manager(project, ctx)?;
        let journal = match changes::journal(args, &before, &ctx.client)? {
            // The longer the services run meanwhile, the more writes a restore would remove.
            Journal::Blocked if self.has_waited_for(STANDBY_SUBJECT) => Journal::Irreversible,
            journal => journal,
        };
        // The other command may have ended between these reads.
        if (seen.attempt.is_some() || journal != Journal::Empty) && claim.revisions()? != seen {
            return Ok(None);
        }
        let has_failed = self.outcome.is_some_and(|it| it != Outcome::Works);
        let situation = Situation {
            revisions: &seen,
            wanted: folder
                .map(|it| it.revision)
                .filter(|_| !has_failed && !monitor::is_interrupted()),
            journal,
            has_services: !before.services.is_empty(),
            is_retry: args.retry && self.outcome.is_none(),
        };
        let action = match situation.next_action() {
            Action::End(verdict) => return Ok(Some((verdict, seen))),
            Action::Wait => return self.wait(STANDBY_SUBJECT.to_owned(), ctx),
            action => action,
        };
        self.waiting = None;
        let before = fetch(project, ctx)?;
        if action == Action::Apply
            && before.services.iter().any(|it| is_unfinished(it) && !is_marked(it))
        {
            let command = format!("skep compose -p {} update", argument(project));
            let problem =
                Problem::new(format!("an update of the images of {project} is unfinished"));
            return Err(plain(problem.run("end it first with", command)));
        }
        let outcome = self.steps.perform(action, &seen, &before, ctx)?;
        self.outcome = self.outcome.or(outcome);
        Ok(None)
    }

    /// Whether the wait for this has reached `--wait-timeout`.
    fn has_waited_for(&self, subject: &str) -> bool {
        self.waiting.as_ref().is_some_and(|(current, since)| {
            current == subject && since.elapsed().as_secs() >= self.steps.args.wait_timeout
        })
    }

    fn wait<T>(&mut self, subject: String, ctx: &mut Context) -> Result<Option<T>, CliError> {
        if self.waiting.as_ref().is_none_or(|(old, _)| *old != subject) {
            ctx.print_error(&format!("Waiting for {subject}"))?;
            self.waiting = Some((subject, Instant::now()));
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(None)
    }

    /// Lets the cluster check report a change whose number was not raised. The report of a refusal
    /// ends once its folder has nothing new, or after `--retry` with any such folder.
    fn update_refusal(&self, verdict: Verdict, revisions: &Revisions, ctx: &Context) {
        let Steps { args, project, folder, ref claim, .. } = self.steps;
        let Some((folder, current)) = folder.zip(revisions.current) else { return };
        // A copy that only adds the archives, or that is incomplete, is no change.
        let is_changed = || folder.revision.checksum != current.checksum && folder.verify().is_ok();
        let own = refusal::of_folder(folder, &claim.node);
        let refused = revisions.refused.as_ref();
        let can_replace = refused.is_none_or(|it| *it != own && it.has_folder_of(&own));
        match verdict {
            Verdict::Conflict if can_replace && is_changed() => {
                refusal::record(&ctx.client, project, &own);
            }
            Verdict::Current | Verdict::Older { .. }
                if let Some(refused) = refused
                    && (args.retry || refused.has_folder_of(&own)) =>
            {
                refusal::withdraw(&ctx.client, project, refused);
            }
            _ => {}
        }
    }

    /// Says what the project runs, and sets the exit status.
    fn conclude(
        &self,
        verdict: Verdict,
        revisions: &Revisions,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let Steps { project, folder, .. } = self.steps;
        let wanted = folder.map_or(0, |it| it.revision.number);
        let current = match revisions.current {
            Some(current) => format!("revision {}", current.number),
            None => "its previous definitions".to_owned(),
        };
        let is_meant = |it: &&Folder| {
            revisions.unfinished().is_none_or(|next| next.number <= it.revision.number)
        };
        let from = folder
            .filter(is_meant)
            .map_or_else(|| "DIR".to_owned(), |it| argument(&it.files.directory));
        let problem = match (verdict, self.outcome) {
            (Verdict::Unfinished, _) => {
                self.choices(revisions, &self.retry_command(&from, ctx)?, ctx)?
            }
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
                .mention("start it with", "skep compose up -d")
                .advise(format!(" in the folder of {current}")),
            (Verdict::Older { newest }, None) => {
                let text = format!("Nothing to do: revision {wanted} is older than {newest}");
                return ctx.for_progress().print_line(&text);
            }
            (Verdict::Current, None) => {
                let text = format!("Nothing to do: project {project} has {current}");
                return ctx.for_progress().print_line(&text);
            }
            (Verdict::NoFolder, None) => return Ok(()),
        };
        if monitor::is_interrupted() {
            report(Err(plain(problem)));
            return Err(CliError::Status(INTERRUPTED));
        }
        Err(plain(problem))
    }

    /// The command that tries the revision in the folder `from` again. It keeps `--restore-data`
    /// unless that would fail for lack of a standby.
    fn retry_command(&self, from: &str, ctx: &mut Context) -> Result<String, CliError> {
        let command = |flag: &str| format!("skep compose update --from {from}{flag} --retry");
        if !self.steps.args.restore_data {
            return Ok(command(""));
        }
        // This run's own attempt has found the standbys that it needs.
        if self.outcome.is_some() {
            return Ok(command(" --restore-data"));
        }
        let mut services = fetch_from_manager(self.steps.project, ctx)?.services;
        if services.iter().any(is_marked) {
            services.retain(is_marked);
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
    fn choices(
        &self,
        revisions: &Revisions,
        retry: &str,
        ctx: &Context,
    ) -> Result<Problem, CliError> {
        let project = self.steps.project;
        let compose = format!("skep compose -p {}", argument(project));
        let mut text = format!(
            ". Send a newer revision, or choose:\nTry it again from its folder:\n{}\nReturn to the previous revision, \
             if that can read the current data:\n{}",
            command_line(retry),
            command_line(&format!("{compose} update --rollback"))
        );
        let has_points =
            changes::restore_points(&fetch_from_manager(project, ctx)?, &ctx.client)?.is_some();
        if has_points {
            text += &format!(
                "\nReturn to the previous revision and its data, and lose the writes since then:\n{}",
                command_line(&format!("{compose} update --rollback --restore-data"))
            );
        }
        let number = revisions.unfinished().map(|it| format!(" {}", it.number)).unwrap_or_default();
        let points = if has_points { "" } else { ", which has no restore point" };
        let cause =
            format!("Revision{number} is unfinished, and may have changed the data{points}");
        let problem = Problem::new(cause).separated_by(". ");
        Ok(problem.mention("See", format!("{compose} logs")).advise(text))
    }
}
