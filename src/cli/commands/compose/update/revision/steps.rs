//! Performs the actions of a revision. Each first claims the attempt, and is safe to repeat.

use std::collections::BTreeSet;

use skep_model::engine::service::Service;
use skep_model::revision::{AttemptPhase, Revisions};
use skep_model::update_labels::UpdateLabels;

use super::action::Action;
use super::changes::{self, step_of};
use super::claim::Claim;
use super::folder::{Folder, drop_outdated_tags, has_tag_of, restore_tags};
use super::{is_marked, refusal};
use crate::args::compose::Update;
use crate::commands::compose::update::change::{Change, Scope, edit_labels};
use crate::commands::compose::update::monitor::{self, Monitor};
use crate::commands::compose::update::updater::Updater;
use crate::commands::compose::update::{data, fetch};
use crate::context::Context;
use crate::deploy::apply::{self, project_files, stop};
use crate::deploy::options::{BuildPolicy, DeployOptions, Goal};
use crate::deploy::plan::Plan;
use crate::deploy::removal::list_removals;
use crate::deploy::spec::image_of;
use crate::deploy::wait::paused;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::{deploy_observed, select};
use crate::error::{CliError, plain, report};
use crate::images::move_tags;

/// How an attempt has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Works,
    Failed,
    /// A signal, a node or the network may be the cause.
    Disturbed,
}

pub(super) struct Steps<'a> {
    pub args: &'a Update,
    pub project: &'a str,
    pub folder: Option<&'a Folder>,
    pub claim: Claim,
    /// Of the revision that this run has applied.
    pub plan: Option<Plan>,
}

impl Steps<'_> {
    /// Returns an outcome if the action was an attempt. Does nothing if the record has changed since `seen`.
    pub(super) fn perform(
        &mut self,
        action: Action,
        seen: &Revisions,
        before: &Snapshot,
        ctx: &Context,
    ) -> Result<Option<Outcome>, CliError> {
        let ctx = &mut ctx.for_progress();
        let folder = self.folder.filter(|_| !matches!(action, Action::RollBack | Action::CleanUp));
        let begun =
            seen.attempt.as_ref().map(|it| it.revision).or(seen.current).unwrap_or_default();
        let phase = match action {
            Action::Deploy => AttemptPhase::First,
            Action::CleanUp | Action::Complete => AttemptPhase::Accepted,
            _ => AttemptPhase::Applying,
        };
        if let Some(folder) = folder.filter(|_| action != Action::Complete) {
            let verified = folder.verify();
            let verified =
                verified.and_then(|()| folder.check_input_files(self.args.trust_folder, ctx));
            verified.inspect_err(|_| {
                refusal::record(
                    &ctx.client,
                    self.project,
                    &refusal::of_folder(folder, &self.claim.node),
                );
            })?;
            project_files::check_not_restoring(self.project, &self.claim.record.state()?, "")?;
        }
        if action == Action::Apply {
            let prefix = "the revision waits for a later run, because its volume or bind ";
            data::check_reachable(&ctx.client, self.project, &|_| true)
                .map_err(|error| plain(error.problem().prefixed(prefix)))?;
        }
        if !self.claim.take(seen, folder.map_or(begun, |it| it.revision), phase)? {
            return Ok(None);
        }
        match (action, folder) {
            (Action::Deploy, Some(folder)) => self.deploy(folder, seen, before, ctx).map(Some),
            (Action::Apply, Some(folder)) => self.apply(folder, seen, before, ctx).map(Some),
            (Action::Complete, Some(folder)) => self.complete(folder, before, ctx).map(|()| None),
            (Action::RollBack, _) => self.roll_back(before, ctx).map(|()| None),
            _ => self.clean_up(before, ctx).map(|()| None),
        }
    }

    fn options(&self) -> DeployOptions {
        DeployOptions {
            goal: Goal::Healthy,
            timeout: Some(self.args.wait_timeout),
            prune: true,
            with_registry_auth: true,
            build: BuildPolicy::Never,
            change_addresses: true,
            is_revision: true,
            ..DeployOptions::default()
        }
    }

    /// Ends an attempt that has changed no service.
    fn refuse(
        &self,
        error: CliError,
        refused: &Folder,
        seen: &Revisions,
        before: &Snapshot,
        ctx: &Context,
    ) -> CliError {
        restore_tags(&ctx.client, &before.services);
        report(self.claim.edit(&|revisions| {
            revisions.attempt.clone_from(&seen.attempt);
            if !monitor::is_interrupted() {
                revisions.add_refused(refusal::of_folder(refused, &self.claim.node));
            }
        }));
        error
    }

    fn deploy(
        &self,
        folder: &Folder,
        seen: &Revisions,
        before: &Snapshot,
        ctx: &mut Context,
    ) -> Result<Outcome, CliError> {
        let options = DeployOptions {
            files: Some(folder.files.clone()),
            lacks_recorded_files: project_files::fetch(self.project, &ctx.client)?.is_none(),
            ..self.options()
        };
        let tags = folder
            .load_images(ctx)
            .map_err(|error| self.refuse(error, folder, seen, before, ctx))?;
        let stack = folder.stack_for(&tags, &before.services, &ctx.client);
        let mut has_written = false;
        let deployed = stack.and_then(|stack| {
            deploy_observed(ctx, stack, &options, &mut |_| {
                has_written = true;
                self.claim.check().map(|_| true)
            })
        });
        match deployed {
            Err(error) if !has_written => {
                return Err(self.refuse(error, folder, seen, before, ctx));
            }
            result => result?,
        }
        paused::check_none(&ctx.client, self.project, &select::full_names(&folder.stack, &[]))?;
        self.claim.edit(&|revisions| {
            revisions.set_current(folder.revision);
            (revisions.attempt, revisions.lacks_files) = (None, false);
        })?;
        Ok(Outcome::Works)
    }

    fn plan(
        &self,
        folder: &Folder,
        tags: &BTreeSet<String>,
        before: &Snapshot,
        ctx: &mut Context,
    ) -> Result<(Plan, Vec<Change>), CliError> {
        let mut stack = folder.stack_for(tags, &before.services, &ctx.client)?;
        let mut plan = Plan::new(ctx, &mut stack, &self.options())?;
        let changes = changes::of_plan(&mut plan, before, &ctx.client)?;
        plan.notes.iter().try_for_each(|note| ctx.print_note(note))?;
        Ok((plan, changes))
    }

    fn apply(
        &mut self,
        folder: &Folder,
        seen: &Revisions,
        before: &Snapshot,
        ctx: &mut Context,
    ) -> Result<Outcome, CliError> {
        ctx.print_line(&format!("Applying revision {}", folder.revision.number))?;
        let tags = folder
            .load_images(ctx)
            .map_err(|error| self.refuse(error, folder, seen, before, ctx))?;
        let prepared = self.plan(folder, &tags, before, ctx).and_then(|(plan, changes)| {
            let mut updater =
                Updater::new(self.args, self.project, before, changes, ctx.for_progress())?;
            updater.is_resumed = seen.unfinished().is_some_and(|it| folder.revision.is_copy_of(it));
            Ok((plan, updater.prepare()?, updater))
        });
        let (mut plan, mut monitor, mut updater) =
            prepared.map_err(|error| self.refuse(error, folder, seen, before, ctx))?;
        let fence = || self.claim.check().map(drop);
        updater.fence = &fence;
        let result = self.create_objects(&mut plan, &mut updater.changes, ctx);
        let result = result.and_then(|()| updater.apply(&mut monitor));
        if let Err(error) = result.and_then(|()| updater.update_standbys()) {
            report(Err(error));
            if !self.is_at_fault(&updater.changes, &mut monitor, ctx)? {
                return Ok(Outcome::Disturbed);
            }
            self.claim.edit(&|revisions| revisions.add_failed(folder.revision))?;
            return Ok(Outcome::Failed);
        }
        self.claim.edit(&|revisions| {
            revisions.set_current(folder.revision);
            revisions.lacks_files = true;
            revisions.attempt.iter_mut().for_each(|it| it.phase = AttemptPhase::Accepted);
        })?;
        let updated = updater.changes.iter().filter(|change| change.has_new_image());
        let mut images = BTreeSet::from_iter(updated.map(|change| image_of(&change.new)));
        move_tags(&images, ctx);
        images.retain(|image| has_tag_of(&tags, image));
        drop_outdated_tags(&ctx.client, &images);
        self.plan = Some(plan);
        Ok(Outcome::Works)
    }

    /// Records the names first, so that a rollback finds the objects after any crash.
    fn create_objects(
        &self,
        plan: &mut Plan,
        changes: &mut [Change],
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        self.claim.edit(&|revisions| {
            let Some(attempt) = &mut revisions.attempt else { return };
            revisions.refused.take_if(|it| it.number <= attempt.revision.number);
            let mut created = changes::new_objects(plan);
            created.extend(attempt.created.drain(..));
            attempt.created.extend(created);
        })?;
        apply::create_objects(ctx, plan)?;
        for change in changes.iter_mut().filter(|change| change.scope != Scope::Dropped) {
            let planned = plan.services.iter().find(|it| it.name() == change.name());
            planned.inspect(|it| change.new.clone_from(&it.desired.spec));
        }
        apply::claim_binds(ctx, plan)
    }

    /// Whether a service has failed, and no outage explains that. Also prints its last lines.
    fn is_at_fault(
        &self,
        changes: &[Change],
        monitor: &mut Monitor<'_>,
        ctx: &Context,
    ) -> Result<bool, CliError> {
        let failed = changes.iter().find(|it| Some(it.name()) == monitor.failed.as_deref());
        let Some((failed, outages)) = failed.zip(monitor.outages.as_mut()) else {
            return Ok(false);
        };
        report(monitor::print_log(ctx, failed));
        Ok(!outages.affect_any(&failed.needs)
            && data::check_reachable(&ctx.client, self.project, &|_| true).is_ok()
            && monitor::outage(&ctx.client, failed, &fetch(self.project, ctx)?).is_none())
    }

    fn roll_back(&self, before: &Snapshot, ctx: &mut Context) -> Result<(), CliError> {
        let attempt = self.claim.check()?.attempt.unwrap_or_default();
        if self.args.rollback {
            // The timers would otherwise apply the revision again.
            self.claim.edit(&|revisions| {
                if revisions.current != Some(attempt.revision) {
                    revisions.add_failed(attempt.revision);
                }
            })?;
        }
        let changes = changes::of_marked(before);
        let retagged = changes.iter().filter(|it| it.has_new_image_under_its_tag());
        let retagged = Vec::from_iter(retagged.map(|it| image_of(&it.old).to_owned()));
        if !changes.is_empty() {
            ctx.print_error(&format!("Rolling back revision {}", attempt.revision.number))?;
            monitor::handle_signals()?;
            let mut updater =
                Updater::new(self.args, self.project, before, changes, ctx.for_progress())?;
            let fence = || self.claim.check().map(drop);
            updater.fence = &fence;
            updater.roll_back_revision()?;
        }
        let services = fetch(self.project, ctx)?.services;
        self.remove_marks(&services, ctx)?;
        let created = BTreeSet::from_iter(&attempt.created);
        for object in list_removals(&ctx.client, self.project)? {
            if created.contains(&format!("{} {}", object.kind, object.name)) {
                self.claim.check()?;
                report(object.apply_if_unused(ctx));
            }
        }
        restore_tags(&ctx.client, &services);
        drop_outdated_tags(&ctx.client, &retagged.iter().map(String::as_str).collect());
        self.claim.edit(&|revisions| revisions.attempt = None)
    }

    fn remove_marks(&self, services: &[Service], ctx: &Context) -> Result<(), CliError> {
        for service in services.iter().filter(|service| is_marked(service)) {
            self.claim.check()?;
            edit_labels(&ctx.client, &service.spec.name, &UpdateLabels::finish)?;
        }
        Ok(())
    }

    fn clean_up(&self, before: &Snapshot, ctx: &mut Context) -> Result<(), CliError> {
        let dropped = Vec::from_iter(before.services.iter().filter(|it| step_of(it).is_dropped));
        if !dropped.is_empty() {
            stop::remove(ctx, self.project, &dropped, None)?;
        }
        self.remove_marks(&fetch(self.project, ctx)?.services, ctx)?;
        self.claim.edit(&|revisions| revisions.attempt = None)
    }

    fn complete(
        &mut self,
        folder: &Folder,
        before: &Snapshot,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let plan = match self.plan.take() {
            Some(plan) => Ok(plan),
            None => folder
                .stack_for(&BTreeSet::new(), &before.services, &ctx.client)
                .and_then(|mut stack| Plan::new(ctx, &mut stack, &self.options())),
        };
        let result = plan.and_then(|plan| apply::complete(ctx, &plan, &folder.files));
        let has_failed = result.is_err();
        result.and(self.claim.edit(&|it| (it.attempt, it.lacks_files) = (None, has_failed)))
    }
}
