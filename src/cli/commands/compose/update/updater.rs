//! Applies the changes of an update, and rolls them back.
//!
//! The services without data come first, so that their failure costs no restore. None of them
//! depends on a service with data.
//!
//! A revision uses the same steps with whole definitions. [`super::revision`] decides what follows an
//! attempt, and always plans a rollback from the cluster's state.

use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::standby::Standby;
use skep_model::problem::Problem;
use skep_model::update_labels::{RestorePoints, UpdateLabels};

use super::change::{Change, Scope, Stage, edit_labels};
use super::monitor::{self, Monitor};
use super::outages::Outages;
use super::{choices, data, images, is_unfinished};
use crate::args::compose::Update;
use crate::attach::signals::INTERRUPTED;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::apply::{failed_to, hooks, stop};
use crate::deploy::cluster;
use crate::deploy::spec::image_of;
use crate::deploy::spec::key_of;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::wait::{is_idle, wait_until_stopped};
use crate::error::{CliError, plain, report};
use crate::images::move_tags;
use crate::live_view::Mark;
use crate::message::with_own_names;

/// Fails if another command has taken over. It is called before each write to a service or its data.
pub(super) type Fence<'a> = &'a dyn Fn() -> Result<(), CliError>;

pub(super) struct Updater<'a> {
    args: &'a Update,
    project: &'a str,
    before: &'a Snapshot,
    pub changes: Vec<Change>,
    pub fence: Fence<'a>,
    /// The changes finish an interrupted revision, whose migration has already begun.
    pub is_resumed: bool,
    points: RestorePoints,
    ctx: Context,
}

impl<'a> Updater<'a> {
    /// Fails if `--restore-data` lacks a standby.
    pub(super) fn new(
        args: &'a Update,
        project: &'a str,
        before: &'a Snapshot,
        changes: Vec<Change>,
        ctx: Context,
    ) -> Result<Self, CliError> {
        let points = data::recorded_points(before);
        let updater = Self {
            args,
            project,
            before,
            changes,
            fence: &|| Ok(()),
            is_resumed: false,
            points,
            ctx,
        };
        if args.restore_data && !updater.follows_migration() {
            updater.standbys(Change::has_new_program)?;
        }
        Ok(updater)
    }

    /// A new restore point would then have data that the previous revision may not read.
    fn follows_migration(&self) -> bool {
        self.changes.iter().any(|change| change.has_migrated)
    }

    fn standbys(&self, matches: fn(&Change) -> bool) -> Result<Vec<Standby>, CliError> {
        let changes = self.changes.iter().filter(|change| matches(change));
        let names = changes.flat_map(|change| change.data.iter().cloned()).collect();
        data::standbys(&self.ctx.client, &names, &self.points)
    }

    /// Pulls the images, and changes nothing else. Returns the monitor for [`Self::apply`].
    pub(super) fn prepare(&mut self) -> Result<Monitor<'a>, CliError> {
        self.check_cluster()?;
        if self.follows_migration() {
            self.keep_points_if_complete()?;
            self.standbys_without_points()?;
        }
        images::pull(&self.changes, self.before, &mut self.ctx)?;
        self.check_cluster()?;
        monitor::handle_signals()?;
        let mut monitor = Monitor::new(self.project, self.args);
        monitor.outages = Some(Outages::watch(&self.ctx.client)?);
        Ok(monitor)
    }

    pub(super) fn run(&mut self) -> Result<(), CliError> {
        let mut monitor = self.prepare()?;
        let Err(error) = self.apply(&mut monitor) else { return self.finish() };
        report(Err(error));
        if let (Some(name), Some(outages)) = (&monitor.failed, &mut monitor.outages) {
            report(self.record_failure(name, outages));
        }
        report(self.recover());
        self.fail()
    }

    pub(super) fn run_rollback(&mut self) -> Result<(), CliError> {
        let result = images::pull_previous(&self.changes, &mut self.ctx)
            .and_then(|()| monitor::handle_signals())
            .and_then(|()| self.roll_back());
        result.or_else(|error| {
            report(Err(error));
            self.fail()
        })
    }

    /// Prints the choices if the update is unfinished, and sets the exit status.
    fn fail(&mut self) -> Result<(), CliError> {
        let services: Vec<Service> = cluster::list(&self.ctx.client, "/services", self.project)?;
        if let Some(problem) = choices(self.args, self.project, &services, &self.ctx) {
            self.ctx.print_error(&with_own_names(&problem))?;
        }
        Err(CliError::Status(if monitor::is_interrupted() { INTERRUPTED } else { 1 }))
    }

    fn check_cluster(&self) -> Result<(), CliError> {
        let now = Snapshot::fetch(&self.ctx.client, self.project)?;
        for change in &self.changes {
            let [current, planned] =
                [&now, self.before].map(|it| it.service(change.name()).map(|it| &it.spec));
            let obstacle = match current == planned {
                true => monitor::outage(&self.ctx.client, change, &now),
                false => Some(
                    Problem::new(format!("another client has changed service {}", change.name()))
                        .about(change.name()),
                ),
            };
            if let Some(obstacle) = obstacle {
                return Err(plain(obstacle.suffixed("\nNothing was updated: try again later.")));
            }
        }
        Ok(())
    }

    pub(super) fn apply(&mut self, monitor: &mut Monitor<'_>) -> Result<(), CliError> {
        self.stop(|change| change.stops_first)?;
        self.update(|change| change.data.is_empty() && change.scope != Scope::Dropped, monitor)?;
        if self.follows_migration() {
            // The previous revision may not read this data, so no rollback uses these points.
            for standby in self.standbys_without_points()? {
                data::create_point(&standby, &mut self.ctx)?;
            }
        } else if self.args.restore_data {
            let standbys = self.standbys(Change::has_new_program)?;
            self.stop(|change| change.has_new_program() && !change.data.is_empty())?;
            self.create_points(&standbys)?;
        } else if !self.before.services.iter().any(is_unfinished)
            && let Ok(standbys) = self.standbys(Change::has_new_program)
        {
            // These points only give the user another choice after a failure.
            report(self.create_points(&standbys));
        }
        self.update(|change| !change.data.is_empty(), monitor)
    }

    /// The standbys that `--restore-data` needs if the points of an earlier attempt are gone.
    fn standbys_without_points(&self) -> Result<Vec<Standby>, CliError> {
        let is_needed = self.args.restore_data && self.points.is_empty();
        if is_needed { self.standbys(Change::has_new_program) } else { Ok(Vec::new()) }
    }

    /// Copies the data that [`Self::apply`] may have migrated to its standbys.
    pub(super) fn update_standbys(&mut self) -> Result<(), CliError> {
        let migrated = self.changes.iter().filter(|change| change.may_have_migrated());
        let names = Vec::from_iter(migrated.flat_map(|change| &change.data));
        (self.fence)()?;
        let is_affected = |standby: &Standby| names.iter().any(|name| standby.covers(name));
        data::update_standbys(self.project, &is_affected, &mut self.ctx)
    }

    /// The points of an earlier attempt also serve the services that start now, if they have all their data.
    fn keep_points_if_complete(&mut self) -> Result<(), CliError> {
        let client = &self.ctx.client;
        let mut standbys = data::with_points(client, &self.points)?.unwrap_or_default();
        // A new migration needs a standby that is up. One that has begun cannot wait for it.
        standbys.retain(|standby| match data::has_point(client, standby, &self.points) {
            Ok(has_point) => has_point,
            Err(_) => self.is_resumed,
        });
        let changed = self.changes.iter().filter(|change| change.has_new_program());
        let mut names = changed.flat_map(|change| &change.data);
        let is_known = |standby: &Standby, name| {
            standby.covers(name) || standby.excluded.iter().any(|outer| outer.contains(name))
        };
        if !names.all(|name| standbys.iter().any(|standby| is_known(standby, name))) {
            self.points.clear();
        }
        Ok(())
    }

    fn create_points(&mut self, standbys: &[Standby]) -> Result<(), CliError> {
        (self.fence)()?;
        let points =
            standbys.iter().map(|it| Ok((it.id.clone(), data::create_point(it, &mut self.ctx)?)));
        self.points = points.collect::<Result<_, CliError>>()?;
        Ok(())
    }

    /// The indices of the matching changes, in batches that depend only on earlier batches.
    fn batches(&self, matches: fn(&Change) -> bool) -> Vec<Vec<usize>> {
        let mut batches: Vec<Vec<usize>> = Vec::new();
        for (index, change) in self.changes.iter().enumerate().filter(|(_, change)| matches(change))
        {
            let is_needed = |other: &usize| change.needs.contains(self.changes[*other].name());
            match batches.last_mut().filter(|batch| !batch.iter().any(is_needed)) {
                Some(batch) => batch.push(index),
                None => batches.push(vec![index]),
            }
        }
        batches
    }

    fn update(
        &mut self,
        matches: fn(&Change) -> bool,
        monitor: &mut Monitor<'_>,
    ) -> Result<(), CliError> {
        for batch in self.batches(matches) {
            monitor::pause()?;
            for index in batch {
                self.changes[index].stage = Stage::Started;
                let change = &self.changes[index];
                let verb = match change.scope {
                    Scope::Added => "Creating",
                    Scope::Image if !change.has_new_image() => "Restarting",
                    _ => "Updating",
                };
                announce(&mut self.ctx, verb, change)?;
                self.start(change, &change.new, monitor)?;
            }
            monitor.wait(&mut self.ctx)?;
        }
        Ok(())
    }

    /// Starts new tasks with the image or the definition of `target`.
    fn start(
        &self,
        change: &Change,
        target: &ServiceSpec,
        monitor: &mut Monitor<'_>,
    ) -> Result<(), CliError> {
        monitor.add(&self.ctx.client, target)?;
        let written = self.write(change, target, &|spec| {
            // A restart would run a scheduled job outside its schedule.
            let is_restart = image_of(spec) == image_of(target) && spec.schedule.is_empty();
            if is_restart && change.scope == Scope::Image {
                spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
            }
            change.apply(spec, target);
            spec.stopped = false;
            self.record_points(change, spec);
        });
        // The manager would refuse this definition at every later attempt too.
        if change.scope != Scope::Image
            && matches!(written, Err(CliError::Daemon { status: 400 | 409, .. }))
        {
            monitor.failed = Some(change.name().to_owned());
        }
        written.map_err(failed_to("update", "service", change.name()))
    }

    /// Runs the hooks of the containers that `target` replaces, and then applies `modify`.
    fn write(
        &self,
        change: &Change,
        target: &ServiceSpec,
        modify: &dyn Fn(&mut ServiceSpec),
    ) -> Result<(), CliError> {
        let ctx = &mut self.ctx.for_progress();
        let other = if *target == change.new { &change.old } else { &change.new };
        let keeps_tasks = change.scope == Scope::Definition && target.keeps_containers_of(other);
        if !change.id.is_empty() && !keeps_tasks {
            hooks::before_stop(ctx, other)?;
        }
        let login = registry_auth::header_or_warn(ctx, image_of(target))?;
        (self.fence)()?;
        change.write(&ctx.client.with_registry_auth(login.as_deref()), modify)
    }

    fn record_points(&self, change: &Change, spec: &mut ServiceSpec) {
        if !change.may_have_migrated() || change.has_migrated {
            return;
        }
        let is_restorable = !self.follows_migration() || !self.points.is_empty();
        let restores_data = self.args.restore_data && is_restorable;
        UpdateLabels::edit(&mut spec.labels, |it| {
            if !self.points.is_empty() {
                it.restore_points.clone_from(&self.points);
            }
            it.revision_step.iter_mut().for_each(|step| step.restores_data = restores_data);
        });
    }

    /// Stops services before their dependencies. They get their new images now, because each later
    /// change would add a restore point, and only the last two outlast the history's size limit.
    fn stop(&mut self, matches: fn(&Change) -> bool) -> Result<(), CliError> {
        for index in self.batches(matches).concat().into_iter().rev() {
            if self.changes[index].stage == Stage::Planned {
                self.changes[index].stage = Stage::Stopped;
            }
            let change = &self.changes[index];
            if !change.id.is_empty() {
                announce(&mut self.ctx, "Stopping", change)?;
            }
            self.stop_with(change, &change.new)?;
        }
        Ok(())
    }

    fn stop_with(&self, change: &Change, target: &ServiceSpec) -> Result<(), CliError> {
        let written = self.write(change, target, &|spec| {
            change.apply(spec, target);
            spec.stopped = true;
        });
        written.map_err(failed_to("stop", "service", change.name()))?;
        wait_until_stopped(&mut self.ctx.for_progress(), self.project, |id| id == change.id)
    }

    fn finish(&self) -> Result<(), CliError> {
        for change in &self.changes {
            edit_labels(&self.ctx.client, change.name(), &|it| {
                it.finish();
                it.failed_image.take_if(|_| change.has_new_image());
            })?;
        }
        let updated = self.changes.iter().filter(|change| change.has_new_image());
        move_tags(&updated.map(|change| image_of(&change.new)).collect(), &self.ctx);
        Ok(())
    }

    /// Marks the service's new image as failed. If it has only restarted, marks its dependencies'.
    fn record_failure(&mut self, name: &str, outages: &mut Outages) -> Result<(), CliError> {
        let Some(failed) = self.changes.iter().find(|change| change.name() == name) else {
            return Ok(());
        };
        report(monitor::print_log(&self.ctx, failed));
        if outages.affect_any(&failed.needs)
            || !monitor::is_image_at_fault(&self.ctx.client, self.project, failed)?
        {
            return self.ctx.print_error(
                "The cause may be a node or the network, so the image does not count as failed.",
            );
        }
        for change in self.changes.iter().filter(|change| change.has_new_image()) {
            if change.name() == name
                || (!failed.has_new_image() && failed.needs.contains(change.name()))
            {
                let image = image_of(&change.new);
                edit_labels(&self.ctx.client, change.name(), &|it| {
                    it.failed_image = Some(image.to_owned());
                    it.failed_manifests.extend(&change.manifests);
                })?;
                self.ctx
                    .print_error(&format!("Later updates skip {image} unless you pass --retry."))?;
            }
        }
        Ok(())
    }

    /// Undoes as much of a failed update as is safe for the data.
    fn recover(&mut self) -> Result<(), CliError> {
        let may_restore = self.args.restore_data && !monitor::is_interrupted();
        if may_restore || !self.changes.iter().any(Change::may_have_migrated) {
            return self.roll_back();
        }
        self.ctx.print_error("The new images stay, because they may have changed the data.")?;
        self.revert(|change| change.stage == Stage::Stopped)
    }

    fn roll_back(&mut self) -> Result<(), CliError> {
        if self.args.restore_data && self.changes.iter().any(Change::may_have_migrated) {
            self.restore_data(&self.standbys(Change::may_have_migrated)?)?;
            self.wait_for_dependencies()?;
        }
        self.revert(|change| change.stage != Stage::Planned)?;
        self.ctx.print_error("The services have their previous images.")
    }

    /// Gives the services of a revision their previous definitions, and removes the added ones. The
    /// caller ends the revision, even if the previous definitions do not work either.
    pub(super) fn roll_back_revision(&mut self) -> Result<(), CliError> {
        images::pull_previous(&self.changes, &mut self.ctx)?;
        let restores_data = self.args.restore_data && self.follows_migration();
        if restores_data {
            let standbys = data::with_points(&self.ctx.client, &self.points)?;
            self.restore_data(&standbys.ok_or_else(|| plain("the restore points are gone"))?)?;
            let is_restored = |standby: &Standby| self.points.contains_key(&standby.id);
            data::update_standbys(self.project, &is_restored, &mut self.ctx)?;
        }
        // From here on, a repeated rollback must not restore the data again.
        for change in self.changes.iter_mut().filter(|change| change.has_migrated) {
            change.has_migrated = false;
            (self.fence)()?;
            edit_labels(&self.ctx.client, change.name(), &|it| {
                it.revision_step.iter_mut().for_each(|step| step.has_migrated = false);
                it.restore_points.clear();
            })?;
        }
        if restores_data {
            self.wait_for_dependencies()?;
        }
        let added = Vec::from_iter(self.changes.extract_if(.., |it| it.scope == Scope::Added));
        if !added.is_empty() {
            (self.fence)()?;
            let services = added.iter().filter_map(|change| self.before.service(change.name()));
            stop::remove(&mut self.ctx, self.project, &Vec::from_iter(services), None)?;
        }
        for change in self.changes.iter().filter(|change| change.stops_first) {
            self.stop_with(change, &change.old)?;
        }
        let (written, recovered) = self.start_previous(|_| true);
        report(
            recovered
                .map_err(|it| plain(it.problem().prefixed("the previous revision fails too: "))),
        );
        written
    }

    /// Leaves the services with data stopped, so that no new image sees the restored data.
    fn restore_data(&mut self, standbys: &[Standby]) -> Result<(), CliError> {
        let mut requests = Vec::new();
        for standby in standbys {
            requests.push(data::plan_restore(&self.ctx.client, standby, &self.points)?);
        }
        self.stop(Change::may_have_migrated)?;
        (self.fence)()?;
        requests.iter().try_for_each(|request| data::restore(request, &mut self.ctx))
    }

    /// Waits for the dependencies that a restore has restarted, and that the update has not changed.
    fn wait_for_dependencies(&mut self) -> Result<(), CliError> {
        let mut monitor = Monitor::for_rollback(self.project, self.args);
        let now = Snapshot::fetch(&self.ctx.client, self.project)?;
        for service in now.services.iter().filter(|service| !is_idle(service, &now.tasks)) {
            let name = &service.spec.name;
            let is_changed =
                |change: &Change| change.stage != Stage::Planned && change.name() == name;
            if self.changes.iter().any(|change| change.needs.contains(name))
                && !self.changes.iter().any(is_changed)
            {
                monitor.add(&self.ctx.client, &service.spec)?;
            }
        }
        report(monitor.wait(&mut self.ctx));
        Ok(())
    }

    /// Starts the previous specs. A service that does not recover keeps no other one down. Returns the
    /// result of the writes, and that of the waits.
    fn start_previous(
        &mut self,
        matches: fn(&Change) -> bool,
    ) -> (Result<(), CliError>, Result<(), CliError>) {
        let (mut written, mut recovered) = (Ok(()), Ok(()));
        for batch in self.batches(matches) {
            let mut monitor = Monitor::for_rollback(self.project, self.args);
            for change in batch.into_iter().map(|index| &self.changes[index]) {
                report(announce(&mut self.ctx, "Rolling back", change));
                written = written.and(self.start(change, &change.old, &mut monitor));
            }
            recovered = recovered.and(monitor.wait(&mut self.ctx));
        }
        (written, recovered)
    }

    /// Returns to the previous images. The update stays unfinished unless they work.
    fn revert(&mut self, matches: fn(&Change) -> bool) -> Result<(), CliError> {
        let (written, recovered) = self.start_previous(matches);
        written
            .and(recovered)
            .map_err(|error| plain(error.problem().prefixed("the rollback has failed: ")))?;
        let mut reverted = self.changes.iter().filter(|change| matches(change));
        let previous = reverted.clone().filter(|it| it.has_new_image()).map(|it| image_of(&it.old));
        move_tags(&previous.collect(), &self.ctx);
        reverted.try_for_each(|change| {
            edit_labels(&self.ctx.client, change.name(), &UpdateLabels::finish)
        })
    }
}

fn announce(ctx: &mut Context, verb: &str, change: &Change) -> Result<(), CliError> {
    ctx.show(key_of(&change.new), Mark::Working, verb);
    ctx.print_step(&format!("{verb} service {}", change.name()))
}
