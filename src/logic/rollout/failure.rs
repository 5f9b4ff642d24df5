//! Notices that a rollout has failed, and decides how much of it is undone.
//!
//! | The data | The leader |
//! |---|---|
//! | No migration has started | returns to the previous definitions |
//! | The project has stayed closed since the restore points | restores those first |
//! | It has opened, with `--restore-data` | tries the previous definitions, and halts if they fail |
//! | Otherwise | halts with the new definitions |

use std::collections::BTreeMap;

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::deployment::FailedImage;
use skep_model::name::Name;
use skep_model::problem::Problem;
use skep_model::rollout::{Cause, EventKind, Failure, Phase, Plan, Rollout, Side, Step};
use skep_model::volume_move::{EPOCH_SHIFT, ERROR_BYTES_MAX};

use super::advance::Run;
use super::project::Project;
use super::{Decision, Effect, Transition, Watch, next_id, steps};
use crate::data::Catalog;
use crate::restore_state::latest_restore;

pub(super) fn interference(name: &Name) -> Failure {
    let cause = format!("another client has stopped, removed or changed service {name}");
    let problem = Problem::new(cause).about(name);
    Failure { cause: Cause::Interruption, problem, service: None, task: None }
}

/// The node on which services use each volume or bind source of the plan.
pub(super) fn holders(catalog: &Catalog<'_>, plan: &Plan) -> BTreeMap<DataName, NodeId> {
    let holder = |name: &DataName| Some((name.clone(), catalog.record(name).claims.first()?.node));
    plan.data.values().flatten().filter_map(holder).collect()
}

/// Gives the rollout other steps, which it begins as a new attempt.
pub(super) fn redirect(
    catalog: &Catalog<'_>,
    (mut rollout, plan): (Rollout, &Plan),
    phase: Phase,
    steps: Vec<Step>,
) -> Transition {
    (rollout.phase, rollout.attempt) = (phase, next_id(catalog));
    (rollout.step, rollout.request) = (0, None);
    rollout.holders = holders(catalog, plan);
    rollout.services.started.clear();
    rollout.services.stopping.clear();
    Transition { rollout, plan: Some(Plan { steps, ..plan.clone() }), effects: Vec::new() }
}

/// What follows if the manager has refused the effect of the current step.
pub(crate) fn after_refusal(
    catalog: &Catalog<'_>,
    now: skep_base::time::Time,
    (rollout, plan): (&Rollout, &Plan),
    watch: &mut Watch,
    problem: Problem,
) -> Decision {
    let run = Run { catalog, now, rollout, plan, watch };
    let name = match run.step() {
        Some(Step::Write { service, .. } | Step::Stop(service) | Step::Remove(service)) => service,
        Some(Step::Restore(_)) => return run.retry_restore(&problem),
        _ => return run.wait_for_node(&problem),
    };
    let problem = problem.prefixed(format!("failed to update service {name}: ")).about(name);
    let service = Some(name.clone());
    match rollout.phase {
        Phase::Applying => run.fail(Failure { cause: Cause::Fault, problem, service, task: None }),
        Phase::RollingBack => run.halt(problem),
        _ => {
            let mut next = run.next();
            next.warn(problem);
            Transition::to(next)
        }
    }
    .into()
}

impl Run<'_> {
    /// A transition that takes precedence over the current step.
    pub(super) fn check(&self) -> Option<Transition> {
        let rollout = self.rollout;
        if rollout.are_points_exact && self.has_store_gone_back() {
            // The lost entries may have opened the project.
            return Some(Transition::to(Rollout { are_points_exact: false, ..rollout.clone() }));
        }
        match rollout.phase {
            Phase::Applying => self.check_holders().or_else(|| Some(self.fail(self.failure()?))),
            Phase::RollingBack if rollout.may_have_migrated && self.has_new_holder() => {
                let is_restoring = self.plan.steps.contains(&Step::ForgetMigration);
                let problem = "the data has changed its node before its restore was complete";
                is_restoring.then(|| self.halt(problem.into()))
            }
            Phase::RollingBack if rollout.rollback_failure.is_empty() => {
                let failure = self.monitored().find_map(|name| self.observed(name)?.failure())?;
                let rollback_failure = failure.problem.truncated(ERROR_BYTES_MAX);
                Some(Transition::to(Rollout { rollback_failure, ..rollout.clone() }))
            }
            _ => None,
        }
    }

    /// Whether a takeover or a restore of the cluster has replaced the log since the closure.
    pub(super) fn has_store_gone_back(&self) -> bool {
        let Some(closure) = self.rollout.closure else { return false };
        let store = self.catalog.store;
        store.cluster().is_some_and(|cluster| cluster.epoch != closure >> EPOCH_SHIFT)
            || latest_restore(store).is_some_and(|it| it.index >= closure % (1 << EPOCH_SHIFT))
    }

    fn has_new_holder(&self) -> bool {
        let current = holders(self.catalog, self.plan);
        let mut earlier = self.rollout.holders.iter();
        earlier.any(|(name, node)| current.get(name).is_some_and(|current| current != node))
    }

    /// A promotion ends the restore points, and its copy may lack a migration that has completed.
    fn check_holders(&self) -> Option<Transition> {
        if !self.has_new_holder() {
            return None;
        }
        let problem = Problem::new("the data has changed its node during the update");
        if !self.rollout.may_have_migrated {
            let failure = Failure { cause: Cause::Outage, problem, service: None, task: None };
            return Some(self.fail(failure));
        }
        let mut rollout = Rollout { are_points_exact: false, ..self.rollout.clone() };
        let standbys = self.catalog.standbys();
        if !rollout.points.iter().all(|point| standbys.iter().any(|it| it.id == point.standby)) {
            rollout.points.clear();
        }
        rollout.warn(problem.suffixed(", so its services start again"));
        let steps = steps::repeated(self.catalog, &rollout, self.plan);
        let started = rollout.services.started.clone();
        let mut transition = redirect(self.catalog, (rollout, self.plan), Phase::Applying, steps);
        // The services that do not start again are still monitored.
        let migrators =
            Project::new(self.catalog, &self.rollout.project, self.plan, Side::New).migrators();
        transition.rollout.services.started = &started - &migrators;
        Some(transition)
    }

    fn failure(&self) -> Option<Failure> {
        self.monitored().find_map(|name| {
            let image = self.plan.change(name)?.new.as_ref()?.image();
            match self.observed(name) {
                Some(observed)
                    if !observed.service.spec.stopped
                        && observed.service.spec.task.container.image == image =>
                {
                    observed.failure()
                }
                _ => Some(interference(name)),
            }
        })
    }

    /// Turns an applying rollout back. A rollback records the failure, and goes on with its next step.
    pub(super) fn fail(&self, mut failure: Failure) -> Transition {
        failure.problem = failure.problem.truncated(ERROR_BYTES_MAX);
        if self.rollout.phase != Phase::Applying {
            let mut next = self.next();
            if next.rollback_failure.is_empty() {
                next.rollback_failure = failure.problem;
            }
            return Transition::to(next);
        }
        if failure.cause == Cause::Fault && self.may_be_outage(&failure) {
            failure.cause = Cause::Outage;
        }
        let effects = self.marks(&failure);
        let mut rollout = Rollout { failure: Some(failure), ..self.rollout.clone() };
        rollout.record(EventKind::Failed, &self.rollout.project);
        let restores_data = rollout.may_have_migrated
            && rollout.are_points_exact
            && !rollout.follows_migration
            && !self.has_store_gone_back();
        let may_downgrade = rollout.options.restore_data && !rollout.follows_migration;
        let (phase, steps) = if !rollout.may_have_migrated || may_downgrade {
            (Phase::RollingBack, steps::backward(self.catalog, &rollout, self.plan, restores_data))
        } else {
            (Phase::Halting, steps::halting(&rollout, self.plan))
        };
        Transition { effects, ..redirect(self.catalog, (rollout, self.plan), phase, steps) }
    }

    /// Ends a rollback that cannot go on.
    pub(super) fn halt(&self, problem: Problem) -> Transition {
        let rollback_failure = problem.truncated(ERROR_BYTES_MAX);
        let rollout = Rollout { rollback_failure, ..self.rollout.clone() };
        let steps = steps::halting(&rollout, self.plan);
        redirect(self.catalog, (rollout, self.plan), Phase::Halting, steps)
    }

    fn may_be_outage(&self, failure: &Failure) -> bool {
        let project = Project::new(self.catalog, &self.rollout.project, self.plan, Side::New);
        let is_stopped = |name: &Name| {
            let service = self.catalog.store.service_named(name);
            service.is_some_and(|it| it.spec.stopped)
                && !self.rollout.services.stopped.contains(name)
        };
        let mut related = failure.service.iter().flat_map(|it| project.needs(it).chain([it]));
        self.watch.has_changed_leader
            || related.any(|name| self.watch.outages.contains(name) || is_stopped(name))
    }

    /// Marks the revision or the image that is at fault. If the failed service has only restarted,
    /// that is the image of a dependency.
    fn marks(&self, failure: &Failure) -> Vec<Effect> {
        let (Cause::Fault, Some(name)) = (failure.cause, &failure.service) else {
            return Vec::new();
        };
        if let Some(revision) = self.rollout.revision {
            return vec![Effect::FailRevision(revision)];
        }
        let project = Project::new(self.catalog, &self.rollout.project, self.plan, Side::New);
        let has_own_image = self.plan.change(name).is_some_and(|change| change.has_new_image());
        let suspects = if has_own_image { vec![name] } else { project.needs(name).collect() };
        let mark = |name: &Name| {
            let change = self.plan.change(name).filter(|change| change.has_new_image())?;
            let earlier = project.spec(name)?.deployment.failed_image.as_deref();
            let failed =
                FailedImage::after(earlier, change.new.as_ref()?.image(), &change.manifests);
            Some(Effect::SetFailedImage(name.clone(), Some(failed)))
        };
        suspects.into_iter().filter_map(mark).collect()
    }
}
