//! Applies the changes of an update, and rolls them back.
//!
//! The services without data come first, so that their failure costs no restore. None of them
//! depends on a service with data.

use skep_model::engine::service::{Service, ServiceSpec};
use skep_model::engine::standby::Standby;
use skep_model::problem::Problem;
use skep_model::update_labels::{RestorePoints, UpdateLabels};

use super::change::{Change, Stage, edit, edit_labels};
use super::monitor::{self, Monitor};
use super::outages::Outages;
use super::{choices, data, images, is_unfinished};
use crate::args::compose::Update;
use crate::attach::signals::INTERRUPTED;
use crate::context::Context;
use crate::credentials::registry_auth;
use crate::deploy::apply::hooks;
use crate::deploy::cluster;
use crate::deploy::spec::image_of;
use crate::deploy::spec::key_of;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::wait::{is_idle, wait_until_stopped};
use crate::error::{CliError, plain, report};
use crate::images::move_tags;
use crate::live_view::Mark;
use crate::message::with_own_names;

pub(super) struct Updater<'a> {
    args: &'a Update,
    project: &'a str,
    before: &'a Snapshot,
    pub changes: Vec<Change>,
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
        let points = changes.iter().flat_map(|it| it.new.update_labels().restore_points).collect();
        let updater = Self { args, project, before, changes, points, ctx };
        if args.restore_data {
            updater.standbys(Change::has_new_image)?;
        }
        Ok(updater)
    }

    fn standbys(&self, matches: fn(&Change) -> bool) -> Result<Vec<Standby>, CliError> {
        let changes = self.changes.iter().filter(|change| matches(change));
        let names = changes.flat_map(|change| change.data.iter().cloned()).collect();
        data::standbys(&self.ctx.client, &names, &self.points)
    }

    pub(super) fn run(&mut self) -> Result<(), CliError> {
        self.check_cluster()?;
        images::pull(&self.changes, self.before, &mut self.ctx)?;
        self.check_cluster()?;
        monitor::handle_signals()?;
        let mut monitor = Monitor::new(self.project, self.args);
        monitor.outages = Some(Outages::watch(&self.ctx.client)?);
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

    fn apply(&mut self, monitor: &mut Monitor<'_>) -> Result<(), CliError> {
        self.update(|change| change.data.is_empty(), monitor)?;
        if self.args.restore_data {
            let standbys = self.standbys(Change::has_new_image)?;
            self.stop(|change| change.has_new_image() && !change.data.is_empty())?;
            self.create_points(&standbys)?;
        } else if !self.before.services.iter().any(is_unfinished)
            && let Ok(standbys) = self.standbys(Change::has_new_image)
        {
            // These points only give the user another choice after a failure.
            report(self.create_points(&standbys));
        }
        self.update(|change| !change.data.is_empty(), monitor)
    }

    fn create_points(&mut self, standbys: &[Standby]) -> Result<(), CliError> {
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
                let verb = if change.has_new_image() { "Updating" } else { "Restarting" };
                announce(&mut self.ctx, verb, change)?;
                self.start(change, &change.new, monitor)?;
            }
            monitor.wait(&mut self.ctx)?;
        }
        Ok(())
    }

    /// Starts new tasks with the image of `target`.
    fn start(
        &self,
        change: &Change,
        target: &ServiceSpec,
        monitor: &mut Monitor<'_>,
    ) -> Result<(), CliError> {
        let ctx = &mut self.ctx.for_progress();
        monitor.add(&ctx.client, target)?;
        hooks::before_stop(ctx, target)?;
        let login = registry_auth::header_or_warn(ctx, image_of(target))?;
        edit(&ctx.client.with_registry_auth(login.as_deref()), change.name(), &|spec| {
            // A restart would run a scheduled job outside its schedule.
            if image_of(spec) == image_of(target) && spec.schedule.is_empty() {
                spec.task_template.force_update = spec.task_template.force_update.wrapping_add(1);
            }
            change.set_image(spec, target);
            spec.stopped = false;
            self.record_points(change, spec);
        })
    }

    fn record_points(&self, change: &Change, spec: &mut ServiceSpec) {
        if !self.points.is_empty() && change.may_have_migrated() {
            UpdateLabels::edit(&mut spec.labels, |it| it.restore_points.clone_from(&self.points));
        }
    }

    /// Stops services before their dependencies. They get their new images now, because each later
    /// change would add a restore point, and only the last two outlast the history's size limit.
    fn stop(&mut self, matches: fn(&Change) -> bool) -> Result<(), CliError> {
        for change in self.changes.iter_mut().rev().filter(|change| matches(change)) {
            announce(&mut self.ctx, "Stopping", change)?;
            hooks::before_stop(&mut self.ctx, &change.new)?;
            if change.stage == Stage::Planned {
                change.stage = Stage::Stopped;
            }
            edit(&self.ctx.client, change.name(), &|spec| {
                change.set_image(spec, &change.new);
                spec.stopped = true;
            })?;
            wait_until_stopped(&mut self.ctx, self.project, |id| id == change.id)?;
        }
        Ok(())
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
            self.restore_data()?;
        }
        self.revert(|change| change.stage != Stage::Planned)?;
        self.ctx.print_error("The services have their previous images.")
    }

    /// Leaves the services with data stopped, so that no new image sees the restored data.
    fn restore_data(&mut self) -> Result<(), CliError> {
        let mut requests = Vec::new();
        for standby in self.standbys(Change::may_have_migrated)? {
            requests.push(data::plan_restore(&self.ctx.client, &standby, &self.points)?);
        }
        self.stop(Change::may_have_migrated)?;
        requests.iter().try_for_each(|request| data::restore(request, &mut self.ctx))?;
        // The restore has restarted the dependencies that the update does not change.
        let mut monitor = Monitor::for_rollback(self.project, self.args);
        let now = Snapshot::fetch(&self.ctx.client, self.project)?;
        for service in now.services.iter().filter(|service| !is_idle(service, &now.tasks)) {
            if self.changes.iter().any(|change| change.needs.contains(&service.spec.name)) {
                monitor.add(&self.ctx.client, &service.spec)?;
            }
        }
        report(monitor.wait(&mut self.ctx));
        Ok(())
    }

    /// Starts the previous images. A service that does not recover keeps no other one down, but
    /// leaves the update unfinished.
    fn revert(&mut self, matches: fn(&Change) -> bool) -> Result<(), CliError> {
        let mut result = Ok(());
        for batch in self.batches(matches) {
            let mut monitor = Monitor::for_rollback(self.project, self.args);
            for change in batch.into_iter().map(|index| &self.changes[index]) {
                report(announce(&mut self.ctx, "Rolling back", change));
                result = result.and(self.start(change, &change.old, &mut monitor));
            }
            result = result.and(monitor.wait(&mut self.ctx));
        }
        result.map_err(|error| plain(error.problem().prefixed("the rollback has failed: ")))?;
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
