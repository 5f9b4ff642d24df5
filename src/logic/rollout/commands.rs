//! Checks a user's command for a rollout, and returns the transition that it causes.

use std::collections::BTreeSet;

use skep_base::time::Time;
use skep_model::problem::{Problem, argument};
use skep_model::rollout::{
    Cause, Change, Failure, LEVEL, Options, Phase, Pin, Plan, Point, Request, Rollout,
    RolloutCommand, Side, Target,
};
use skep_model::service::Service;
use skep_model::verdict::Verdict;

use super::advance::Run;
use super::failure::redirect;
use super::project::{Project, services_of};
use super::steps::{self, Protection};
use super::{Effect, Transition, Watch, next_id};
use crate::command::CommandError;
use crate::data::Catalog;

/// # Errors
/// `OutOfSequence` if the project has another rollout than the one that the client has seen.
pub(crate) fn execute(
    catalog: &Catalog<'_>,
    now: Time,
    command: RolloutCommand,
) -> Result<Transition, CommandError> {
    let find = |project: &str, id: u64, phase: Phase| {
        let stored = catalog.store.rollout(project);
        let stored = stored.filter(|it| it.state.id == id && it.state.phase == phase);
        stored.map(|it| (&*it.state, &*it.plan)).ok_or(CommandError::OutOfSequence)
    };
    match command {
        RolloutCommand::Start(request) => start(catalog, *request),
        RolloutCommand::Abort { project, id } => {
            let (rollout, plan) = find(&project, id, Phase::Applying)?;
            let run = Run { catalog, now, rollout, plan, watch: &mut Watch::default() };
            let problem = Problem::new("the update was interrupted");
            Ok(run.fail(Failure { cause: Cause::Interruption, problem, service: None, task: None }))
        }
        RolloutCommand::RollBack { project, id, options, points } => {
            Ok(roll_back(catalog, find(&project, id, Phase::Halted)?, options, points))
        }
        RolloutCommand::Dismiss { project, id } => {
            let (rollout, plan) = find(&project, id, Phase::Halted)?;
            let mut transition =
                Transition::to(Rollout { phase: Phase::Completed, ..rollout.clone() });
            for service in plan.changes.iter().filter_map(|it| catalog.service(it.service.as_str()))
            {
                let (spec, failed) = (&service.spec, &service.spec.deployment.failed_image);
                if failed.as_ref().is_some_and(|it| it.image == spec.task.container.image) {
                    transition.effects.push(Effect::SetFailedImage(spec.name.clone(), None));
                }
            }
            Ok(transition)
        }
    }
}

fn start(catalog: &Catalog<'_>, request: Request) -> Result<Transition, CommandError> {
    let Request { project, previous, revision, options, mut plan, files } = request;
    let last = catalog.store.rollout(&project);
    if last.map_or(0, |it| it.state.id) != previous
        || last.is_some_and(|it| it.state.phase.is_running())
    {
        return Err(CommandError::OutOfSequence);
    }
    for change in &mut plan.changes {
        fill_in(catalog, change, revision.is_some())?;
    }
    let id = next_id(catalog);
    let mut rollout = Rollout { id, project, revision, options, ..Rollout::default() };
    if let Some(halted) = last.filter(|it| it.state.phase == Phase::Halted) {
        take_over(catalog, &mut rollout, &mut plan, (&halted.state, &halted.plan));
    }
    let protection = choose_protection(catalog, &mut rollout, &plan);
    check_nodes(catalog, &rollout, &plan, protection)?;
    let steps = steps::forward(catalog, &rollout, &plan, protection);
    let transition = redirect(catalog, (rollout, &plan), Phase::Applying, steps);
    Ok(if plan.folder.is_some() { transition.with(Effect::StageFiles(files)) } else { transition })
}

/// Records what the service has now.
fn fill_in(catalog: &Catalog<'_>, change: &mut Change, is_whole: bool) -> Result<(), CommandError> {
    let name = &change.service;
    let Some(service) = catalog.store.service_named(name) else {
        change.old = None;
        if change.new.as_ref().and_then(Target::definition).is_none() {
            let problem = Problem::new(format!("service {name} not found")).about(name);
            return Err(CommandError::NotFound(problem));
        }
        return Ok(());
    };
    change.is_server = was_running(catalog, service);
    change.old = Some(current_target(service, is_whole));
    Ok(())
}

fn current_target(service: &Service, is_whole: bool) -> Target {
    if is_whole {
        Target::Definition(Box::new(service.spec.clone()))
    } else {
        Target::Image(Pin::of(&service.spec))
    }
}

/// Whether the service's tasks show that its program is meant to keep running.
fn was_running(catalog: &Catalog<'_>, service: &Service) -> bool {
    let tasks = catalog.store.tasks_of_service(service.id);
    let last = tasks.max_by_key(|task| (task.is_active(), task.meta.version));
    last.map(|task| task.status.verdict(false))
        .is_some_and(|verdict| verdict.has_process() || verdict == Verdict::Stopped)
}

/// Continues a halted rollout, so that a rollback still returns to the state from before that one.
fn take_over(
    catalog: &Catalog<'_>,
    rollout: &mut Rollout,
    plan: &mut Plan,
    (halted, halted_plan): (&Rollout, &Plan),
) {
    let services = &halted.services;
    for earlier in &halted_plan.changes {
        let name = &earlier.service;
        let is_changed = services.written.contains(name) || services.stopped.contains(name);
        let Some(service) = catalog.store.service_named(name).filter(|_| is_changed) else {
            continue;
        };
        if let Some(change) = plan.changes.iter_mut().find(|change| change.service == *name) {
            change.old.clone_from(&earlier.old);
            change.is_server = earlier.is_server;
        } else {
            let new = Some(current_target(service, rollout.revision.is_some()));
            plan.changes.push(Change { new, ..earlier.clone() });
        }
        rollout.services.written.insert(name.clone());
        rollout.services.tried.extend(services.tried.get(name).cloned());
        rollout.services.stopped.extend(services.stopped.get(name).cloned());
    }
    let created = BTreeSet::from_iter(plan.created.iter().chain(&halted_plan.created).copied());
    plan.created = created.into_iter().collect();
    rollout.may_have_migrated = halted.may_have_migrated;
    rollout.follows_migration = halted.may_have_migrated;
    if halted.may_have_migrated {
        rollout.points.clone_from(&halted.points);
    }
    // A further point would displace those from the history.
    if !rollout.points.is_empty() {
        plan.standbys.clear();
    }
}

fn choose_protection(catalog: &Catalog<'_>, rollout: &mut Rollout, plan: &Plan) -> Protection {
    if !rollout.options.restore_data || rollout.follows_migration {
        return Protection::Point;
    }
    let project = Project::new(catalog, &rollout.project, plan, Side::New);
    let Some(name) = project.service_without_gate(&project.migrators()) else {
        return Protection::Closure;
    };
    let cause = format!(
        "service {name} has no network of its own, so the project cannot be closed to clients, and \
         only you can restore its data after a failure"
    );
    rollout.warn(Problem::new(cause).about(&name));
    Protection::PausedPoint
}

/// The nodes of release 0.10.0 know neither gates nor hooks.
fn check_nodes(
    catalog: &Catalog<'_>,
    rollout: &Rollout,
    plan: &Plan,
    protection: Protection,
) -> Result<(), CommandError> {
    let planned = plan.changes.iter().filter_map(|change| change.new.as_ref()?.definition());
    let mut specs = services_of(catalog, &rollout.project).map(|it| &it.spec).chain(planned);
    let has_hooks =
        specs.any(|it| !it.deployment.post_start.is_empty() || !it.deployment.pre_stop.is_empty());
    if !has_hooks && protection == Protection::Point {
        return Ok(());
    }
    let mut nodes = catalog.store.nodes().filter(|node| !catalog.is_gone(node.id));
    let Some(node) = nodes.find(|node| node.feature_level() < LEVEL) else { return Ok(()) };
    let cause = format!(
        "{} runs an older release, which supports neither --restore-data nor hooks in an update of {}",
        node.display_name(),
        argument(&rollout.project)
    );
    Err(CommandError::Precondition(Problem::new(cause).run("run", "skep upgrade --cluster")))
}

fn roll_back(
    catalog: &Catalog<'_>,
    (halted, plan): (&Rollout, &Plan),
    options: Options,
    points: Option<Vec<Point>>,
) -> Transition {
    let mut rollout = Rollout {
        options,
        failure: None,
        rollback_failure: Problem::default(),
        events: Vec::new(),
        ..halted.clone()
    };
    let restores_data = points.is_some();
    rollout.points = points.unwrap_or(rollout.points);
    let steps = steps::backward(catalog, &rollout, plan, restores_data);
    let mut transition = redirect(catalog, (rollout, plan), Phase::RollingBack, steps);
    // The timers would otherwise apply the revision again.
    transition.effects.extend(halted.revision.map(Effect::FailRevision));
    transition
}
