//! Lists the steps of a rollout. Services stop before their dependencies, and start after them.

use std::collections::BTreeSet;

use skep_model::name::Name;
use skep_model::rollout::{Change, Phase, Plan, Rollout, Side, Step, Target};

use super::project::Project;
use crate::data::Catalog;

/// How a rollout protects the data from its migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protection {
    /// A restore point, if the plan has standbys. The services run meanwhile.
    Point,
    /// The migrators stop before the point, but clients can still write.
    PausedPoint,
    /// The project closes, so that the leader may restore the point.
    Closure,
}

struct Builder<'a> {
    project: Project<'a>,
    plan: &'a Plan,
    side: Side,
    steps: Vec<Step>,
    /// The services that are paused after the steps so far.
    paused: BTreeSet<Name>,
    /// The services that have yet to get their definitions.
    unwritten: BTreeSet<Name>,
}

fn names(plan: &Plan, matches: impl Fn(&Change) -> bool) -> BTreeSet<Name> {
    plan.changes.iter().filter(|it| matches(it)).map(|change| change.service.clone()).collect()
}

/// The steps that apply the plan. The services without data come first, so that their failure
/// leaves the data alone.
pub(super) fn forward(
    catalog: &Catalog<'_>,
    rollout: &Rollout,
    plan: &Plan,
    protection: Protection,
) -> Vec<Step> {
    let mut builder = Builder::new(catalog, rollout, plan, Side::New);
    builder.unwritten = names(plan, |change| change.new.is_some());
    builder.stop(&names(plan, |change| change.stops_first || change.new.is_none()));
    let migrators = builder.project.migrators();
    if !migrators.is_empty() {
        let servers = builder.project.servers(&migrators);
        let mut first = builder.unwritten.clone();
        first.retain(|name| !builder.project.has_data(name) || servers.contains(name));
        if !first.is_empty() {
            builder.start(&first);
            builder.steps.push(Step::Monitor);
        }
        builder.protect(&migrators, protection);
    }
    builder.finish_forward()
}

/// The steps that apply the rest of the plan after a failover, whose data may lack the migration.
pub(super) fn repeated(catalog: &Catalog<'_>, rollout: &Rollout, plan: &Plan) -> Vec<Step> {
    let mut builder = Builder::new(catalog, rollout, plan, Side::New);
    let tried = &rollout.services.tried;
    builder.unwritten = names(plan, |it| it.new.is_some() && !tried.contains(&it.service));
    builder.unwritten.extend(builder.project.migrators());
    builder.steps.push(Step::Open);
    builder.finish_forward()
}

/// The steps that bring the previous definitions back, and with `restores_data` the rollout's points.
pub(super) fn backward(
    catalog: &Catalog<'_>,
    rollout: &Rollout,
    plan: &Plan,
    restores_data: bool,
) -> Vec<Step> {
    let mut builder = Builder::new(catalog, rollout, plan, Side::Old);
    let services = &rollout.services;
    // After a halt, `up` gives a service the image of its dependency.
    let has_followed = |Change { service, old, .. }: &Change| {
        let current = catalog.store.service_named(service).map(|it| &it.spec.task.container.image);
        matches!((old, current), (Some(Target::Image(pin)), Some(image)) if pin.image != *image)
    };
    let is_changed = |change: &Change| {
        services.written.contains(&change.service)
            || services.stopped.contains(&change.service)
            || (rollout.phase == Phase::Halted && has_followed(change))
    };
    builder.unwritten = names(plan, |change| is_changed(change) && change.old.is_some());
    let mut restarted = BTreeSet::new();
    if restores_data {
        let project = Project::new(catalog, &rollout.project, plan, Side::New);
        let mut changed = services.tried.clone();
        // A plan without data is from a release that did not record it.
        changed.retain(|name| project.has_data(name) || plan.data.is_empty());
        builder.pause(&changed);
        builder.steps.extend((0..).take(rollout.points.len()).map(Step::Restore));
        builder.steps.extend([Step::UpdateStandbys, Step::ForgetMigration]);
        let waiting = builder.unwritten.iter().chain(&builder.paused);
        restarted.extend(waiting.flat_map(|name| builder.project.needs(name)).cloned());
        restarted.retain(|name| builder.project.is_active(name));
    }
    builder.steps.push(Step::Open);
    let added = names(plan, |change| is_changed(change) && change.old.is_none());
    builder.stop(&added);
    builder.stop(&names(plan, |change| is_changed(change) && changes_ports(change)));
    builder.start(&(&(&(&builder.unwritten | &builder.paused) | &restarted) - &added));
    builder.steps.extend([Step::Monitor, Step::UpdateStandbys]);
    // An added service keeps its log until here, for the command that watches.
    builder.steps.extend(added.into_iter().map(Step::Remove));
    builder.steps.push(Step::End);
    builder.steps
}

/// The steps that let the services run as they are. One whose new definition has never started gets
/// its previous one back.
pub(super) fn halting(rollout: &Rollout, plan: &Plan) -> Vec<Step> {
    let services = &rollout.services;
    let untried = names(plan, |Change { service, old, .. }| {
        old.is_some() && services.written.contains(service) && !services.tried.contains(service)
    });
    let mut steps = vec![Step::Open];
    steps.extend(untried.into_iter().map(|service| Step::Write { service, side: Side::Old }));
    steps.extend(services.paused.iter().cloned().map(Step::Resume));
    steps.push(Step::End);
    steps
}

/// Whether another service may need the ports of the new definition for its previous one.
fn changes_ports(change: &Change) -> bool {
    match (&change.old, &change.new) {
        (Some(Target::Definition(old)), Some(Target::Definition(new))) => {
            old.endpoint != new.endpoint
        }
        _ => false,
    }
}

impl<'a> Builder<'a> {
    fn new(catalog: &'a Catalog<'a>, rollout: &Rollout, plan: &'a Plan, side: Side) -> Self {
        Self {
            project: Project::new(catalog, &rollout.project, plan, side),
            plan,
            side,
            steps: Vec::new(),
            paused: rollout.services.paused.clone(),
            unwritten: BTreeSet::new(),
        }
    }

    fn protect(&mut self, migrators: &BTreeSet<Name>, protection: Protection) {
        if protection == Protection::Point {
            return self.steps.push(Step::CreatePoints);
        }
        let is_closed = protection == Protection::Closure;
        let writers = if is_closed { self.project.writers(migrators) } else { BTreeSet::new() };
        let mut existing = migrators.clone();
        existing.retain(|name| self.plan.change(name).is_some_and(|it| it.old.is_some()));
        self.pause(&(&existing | &writers));
        if is_closed {
            self.steps.extend([Step::Close, Step::AwaitClosed]);
        }
        // A standby creates a point for each new image. Only the last two points outlast its size
        // limit, so all images change before the point that counts.
        existing.iter().for_each(|name| self.write(name));
        self.steps.push(Step::CreatePoints);
        if is_closed {
            let is_writer = |name: &Name| {
                writers.contains(name)
                    && (self.project.is_active(name) || self.unwritten.contains(name))
            };
            let mut behind_gates = migrators.clone();
            behind_gates.retain(|name| !self.project.needs(name).any(is_writer));
            self.start(&behind_gates);
            self.steps.extend([Step::MonitorUnchecked, Step::Open]);
        }
    }

    fn finish_forward(mut self) -> Vec<Step> {
        let dropped = names(self.plan, |change| change.new.is_none());
        self.start(&(&(&self.unwritten | &self.paused) - &dropped));
        self.steps.extend([Step::Monitor, Step::UpdateStandbys, Step::Accept]);
        self.steps.extend(dropped.into_iter().map(Step::Remove));
        self.steps.push(Step::End);
        self.steps
    }

    /// Ends the tasks of each batch with the steps of `end`, after their hooks.
    fn shut_down(&mut self, services: &BTreeSet<Name>, end: fn(&[Name]) -> Vec<Step>) {
        for batch in self.project.batches(services).into_iter().rev() {
            self.steps.push(Step::RunHooks(batch.clone()));
            self.steps.extend(end(&batch));
            self.steps.push(Step::AwaitStopped(batch));
        }
    }

    fn stop(&mut self, services: &BTreeSet<Name>) {
        self.shut_down(services, |batch| batch.iter().cloned().map(Step::Stop).collect());
    }

    fn pause(&mut self, services: &BTreeSet<Name>) {
        self.shut_down(services, |batch| vec![Step::Pause(batch.to_vec())]);
        self.paused.extend(services.iter().cloned());
    }

    fn write(&mut self, service: &Name) {
        if self.unwritten.remove(service) {
            self.steps.push(Step::Write { service: service.clone(), side: self.side });
        }
    }

    fn start(&mut self, services: &BTreeSet<Name>) {
        for batch in self.project.batches(services) {
            let mut replaced = batch.clone();
            replaced.retain(|name| {
                self.unwritten.contains(name) && self.plan.change(name).is_some_and(replaces_tasks)
            });
            if !replaced.is_empty() {
                self.steps.push(Step::RunHooks(replaced));
            }
            for name in &batch {
                self.write(name);
                if self.paused.remove(name) {
                    self.steps.push(Step::Resume(name.clone()));
                }
            }
            self.steps.push(Step::AwaitReady(batch));
        }
    }
}

fn replaces_tasks(change: &Change) -> bool {
    match (&change.old, &change.new) {
        (Some(Target::Definition(old)), Some(Target::Definition(new))) => {
            old.differs_for_tasks(new)
                || old.deployment.dependencies_checksum != new.deployment.dependencies_checksum
        }
        _ => true,
    }
}
