//! Performs the actions of a run that need its folder.

use std::collections::BTreeSet;

use skep_model::engine::rollout::{RolloutRequest, RolloutStatus};
use skep_model::engine::service::Service;
use skep_model::problem::Problem;
use skep_model::revision::Attempt;
use skep_model::rollout::Phase;

use super::changes::{self, Changes};
use super::folder::{Folder, drop_outdated_tags, has_tag_of, restore_tags};
use super::result;
use crate::args::compose::Update;
use crate::client::project::ProjectClient;
use crate::commands::compose::update::change::{Change, Scope};
use crate::commands::compose::update::submit::{self, Submission};
use crate::commands::compose::update::{data, fetch, halted, watch};
use crate::context::Context;
use crate::deploy::apply::{self, project_files};
use crate::deploy::options::{BuildPolicy, DeployOptions, Goal};
use crate::deploy::plan::Plan;
use crate::deploy::removal::list_removals;
use crate::deploy::spec::image_of;
use crate::deploy::wait::paused;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::{revision, select};
use crate::error::{CliError, plain};
use crate::images::move_tags;

/// Only the leader decides whether a rollout closes the project.
const MAY_CLOSE: &str =
    "May close the project to its clients, because a new program can reach its data";

pub(super) struct Applier<'a> {
    pub args: &'a Update,
    pub folder: &'a Folder,
    /// The project's services and its last rollout, before the action.
    pub before: &'a Snapshot,
    pub last: Option<&'a RolloutStatus>,
}

impl Applier<'_> {
    fn project(&self) -> &str {
        &self.folder.stack.name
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
            dry_run: self.args.dry_run,
            ..DeployOptions::default()
        }
    }

    /// Checks the folder before an action that changes services.
    pub(super) fn verify(&self, ctx: &mut Context) -> Result<(), CliError> {
        let folder = self.folder;
        let mut verified = folder.verify();
        if self.before.services.is_empty() && !self.args.trust_folder {
            verified = verified.and_then(|()| result::check_same_project(&ctx.client, folder));
        }
        verified
            .and_then(|()| folder.check_input_files(self.args.trust_folder, ctx))
            .map_err(|error| self.refuse(error, ctx))?;
        let state = ProjectClient::new(&ctx.client, self.project(), &[]).state()?;
        project_files::check_not_restoring(self.project(), &state, "")
    }

    /// Ends an action that has changed no service.
    fn refuse(&self, error: CliError, ctx: &Context) -> CliError {
        if !self.args.dry_run && !self.has_rival(ctx) {
            restore_tags(&ctx.client, &self.before.services);
            result::record_refused(&ctx.client, self.folder);
        }
        error
    }

    /// Whether the command of another manager has started a rollout since the action began.
    pub(super) fn has_rival(&self, ctx: &Context) -> bool {
        let current = ProjectClient::new(&ctx.client, self.project(), &[]).rollout();
        current.is_ok_and(|it| it.map(|it| it.id).as_ref() != self.last.map(|it| &it.id))
    }

    /// Says what the revision would change. It loads no archive, so it cannot compare their images.
    pub(super) fn preview(&self, ctx: &mut Context) -> Result<(), CliError> {
        ctx.print_line(&format!("Would apply revision {}", self.folder.revision.number))?;
        let mut stack =
            self.folder.stack_for(&BTreeSet::new(), &self.before.services, &ctx.client)?;
        for archive in self.folder.archives() {
            let text =
                format!("Would load {}, and update the services with its tags", archive.display());
            ctx.print_note(&Problem::new(text).single_line())?;
            // As the image of a build, that of an archive need not exist yet.
            stack.services.iter_mut().for_each(|it| it.is_built |= it.pin.is_none());
        }
        let plan = Plan::new(ctx, &mut stack, &self.options())?;
        let mut lines = plan.describe();
        if !self.before.services.is_empty() {
            let changes = changes::of_plan(&plan, self.before, &ctx.client)?;
            let standbys = self.submission().standbys(&changes.services, &ctx.client)?;
            if self.args.restore_data && !standbys.is_empty() {
                lines.push(MAY_CLOSE.to_owned());
            }
        }
        plan.notes.iter().try_for_each(|note| ctx.print_note(note))?;
        lines.iter().try_for_each(|line| ctx.print_line(line))
    }

    /// Deploys the first revision as `up` would. There is nothing to roll back to.
    pub(super) fn deploy(&self, ctx: &mut Context) -> Result<(), CliError> {
        let (folder, project) = (self.folder, self.project());
        let options = DeployOptions {
            files: Some(folder.files.clone()),
            lacks_recorded_files: project_files::fetch(project, &ctx.client)?.is_none(),
            ..self.options()
        };
        let tags = folder.load_images(ctx).map_err(|error| self.refuse(error, ctx))?;
        let planned =
            folder.stack_for(&tags, &self.before.services, &ctx.client).and_then(|mut stack| {
                let plan = Plan::new(ctx, &mut stack, &options)?;
                plan.notes.iter().try_for_each(|note| ctx.print_note(note)).map(|()| plan)
            });
        let plan = planned.map_err(|error| self.refuse(error, ctx))?;
        result::record_accepted(&ctx.client, folder, false);
        revision::edit(&ctx.client, project, &|revisions| {
            if revisions.current.is_none() {
                revisions.attempt =
                    Some(Attempt { revision: folder.revision, ..Attempt::default() });
            }
        })?;
        apply::apply(ctx, plan, &options, &mut |_| Ok(true))?;
        paused::check_none(&ctx.client, project, &select::full_names(&folder.stack, &[]))?;
        revision::record_deploy(&ctx.client, project, folder.revision)
    }

    fn submission(&self) -> Submission<'_> {
        Submission {
            args: self.args,
            project: self.project(),
            before: self.before,
            last: self.last,
        }
    }

    /// Has the leader apply the revision. Returns the last state of its rollout.
    pub(super) fn apply(&self, ctx: &mut Context) -> Result<RolloutStatus, CliError> {
        let (folder, project) = (self.folder, self.project());
        submit::check_level(&ctx.client).map_err(|error| self.refuse(error, ctx))?;
        let prefix = "the revision waits for a later run, because its volume or bind ";
        data::check_reachable(&ctx.client, project)
            .map_err(|error| plain(error.problem().prefixed(prefix)))?;
        if self.last.is_some_and(|last| last.was_disturbed(folder.revision)) {
            ctx.print_line(
                "The last attempt does not count as failed, because a node, the leader or a user \
                 has disturbed it",
            )?;
        }
        ctx.print_line(&format!("Applying revision {}", folder.revision.number))?;
        let tags = folder.load_images(ctx).map_err(|error| self.refuse(error, ctx))?;
        let (changes, started) = self.start(&tags, ctx).map_err(|error| self.refuse(error, ctx))?;
        result::record_accepted(&ctx.client, folder, false);
        let ended = watch::follow(project, started, ctx)?;
        if ended.phase == Phase::Completed {
            let updated =
                changes.iter().filter(|it| it.scope != Scope::Dropped && it.has_new_image());
            let mut images = BTreeSet::from_iter(updated.map(|change| image_of(&change.new)));
            move_tags(&images, ctx);
            images.retain(|image| has_tag_of(&tags, image));
            drop_outdated_tags(&ctx.client, &images);
        } else if ended.phase == Phase::RolledBack {
            restore_tags(&ctx.client, &fetch(project, ctx)?.services);
            let retagged = changes.iter().filter(|change| change.has_new_image_under_its_tag());
            drop_outdated_tags(&ctx.client, &retagged.map(|it| image_of(&it.old)).collect());
        }
        halted::report_rollback(&ended, ctx).map(|()| ended)
    }

    /// Plans the revision, creates its networks, secrets and configs, and submits it.
    fn start(
        &self,
        tags: &BTreeSet<String>,
        ctx: &mut Context,
    ) -> Result<(Vec<Change>, RolloutStatus), CliError> {
        let mut stack = self.folder.stack_for(tags, &self.before.services, &ctx.client)?;
        let mut plan = Plan::new(ctx, &mut stack, &self.options())?;
        let Changes { services: mut changes, data } =
            changes::of_plan(&plan, self.before, &ctx.client)?;
        plan.notes.iter().try_for_each(|note| ctx.print_note(note))?;
        let prepared = self.submission().prepare(&changes, ctx)?;
        apply::create_objects(ctx, &mut plan)?;
        for change in changes.iter_mut().filter(|change| change.scope != Scope::Dropped) {
            let planned = plan.services.iter().find(|it| it.name() == change.name());
            planned.inspect(|it| change.new.clone_from(&it.desired.spec));
        }
        apply::claim_binds(ctx, &plan)?;
        let request = RolloutRequest {
            revision: Some(self.folder.revision),
            changes: submit::requested(&changes, ctx)?,
            data,
            created: self.new_objects(&changes, ctx)?,
            obsolete: plan.obsolete.iter().map(|object| object.id.clone()).collect(),
            files: Some(project_files::within_limit(&self.folder.files, ctx)?),
            needs_completion: apply::needs_completion(&plan, &ctx.client)?,
            ..prepared
        };
        watch::handle_signals()?;
        let started =
            ProjectClient::new(&ctx.client, self.project(), &[]).start_rollout(&request)?;
        Ok((changes, started))
    }

    /// The IDs of the project's objects that only the new definitions use. An earlier run that has
    /// died may have created them.
    fn new_objects(&self, changes: &[Change], ctx: &Context) -> Result<Vec<String>, CliError> {
        let as_service =
            |change: &Change| Service { spec: change.new.clone(), ..Service::default() };
        let new = Vec::from_iter(changes.iter().map(as_service));
        let mut objects = list_removals(&ctx.client, self.project())?;
        objects.retain(|object| {
            let is_named = |service: &Service| {
                let mut networks = service.spec.task_template.networks.iter();
                object.kind == "network" && networks.any(|it| it.target == object.name)
            };
            new.iter().any(|service| object.is_used_by(service) || is_named(service))
                && !self.before.services.iter().any(|service| object.is_used_by(service))
        });
        Ok(objects.into_iter().map(|object| object.id).collect())
    }

    /// Does what the leader cannot do for the current revision.
    pub(super) fn complete(&self, ctx: &mut Context) -> Result<(), CliError> {
        let mut stack =
            self.folder.stack_for(&BTreeSet::new(), &self.before.services, &ctx.client)?;
        let plan = Plan::new(ctx, &mut stack, &self.options())?;
        apply::complete(ctx, &plan, &self.folder.files)?;
        revision::edit(&ctx.client, self.project(), &|revisions| revisions.lacks_files = false)
    }
}
