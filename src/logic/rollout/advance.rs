//! Performs the current step of a rollout, or says how long to wait for it.

use skep_base::time::{Span, Time};
use skep_model::name::Name;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::rollout::{
    Cause, EventKind, Failure, HookMoment, HookState, Phase, Plan, Rollout, Side, Step, Target,
};
use skep_model::service::ServiceSpec;
use skep_model::task::Task;

use super::project::{Project, is_intruder, mounts_data, services_of};
use super::readiness::{Observed, Readiness};
use super::{Decision, Effect, Transition, Watch, next_id};
use crate::data::Catalog;

/// How long the previous definitions must work, unless the monitor period is shorter.
const ROLLBACK_MONITOR: Span = Span::from_secs(5);

/// One evaluation of a running rollout.
pub(super) struct Run<'a> {
    pub catalog: &'a Catalog<'a>,
    pub now: Time,
    pub rollout: &'a Rollout,
    pub plan: &'a Plan,
    pub watch: &'a mut Watch,
}

/// The next decision for a running rollout. `catalog` has the planned store and the nodes' states.
pub(crate) fn advance(
    catalog: &Catalog<'_>,
    now: Time,
    (rollout, plan): (&Rollout, &Plan),
    watch: &mut Watch,
) -> Decision {
    let mut run = Run { catalog, now, rollout, plan, watch };
    run.observe();
    if let Some(transition) = run.check() {
        return transition.into();
    }
    match run.step() {
        Some(step) => run.perform(step),
        None => run.end().into(),
    }
}

impl<'a> Run<'a> {
    pub(super) fn step(&self) -> Option<&'a Step> {
        self.plan.steps.get(self.rollout.step as usize)
    }

    pub(super) fn observed(&self, name: &Name) -> Option<Observed<'a>> {
        let service = self.catalog.store.service_named(name)?;
        Some(Observed::new(self.catalog, (self.rollout, self.plan), service))
    }

    /// The services that this attempt has started with a definition of the plan, unless it has
    /// paused them again.
    pub(super) fn monitored(&self) -> impl Iterator<Item = &'a Name> + use<'a> {
        let (services, plan) = (&self.rollout.services, self.plan);
        let running = services.started.difference(&services.paused);
        running.filter(move |name| plan.change(name).is_some())
    }

    /// Updates what the leader remembers.
    fn observe(&mut self) {
        let position = (self.rollout.attempt, self.rollout.step);
        if self.watch.step.is_none_or(|(known, _)| known != position) {
            self.watch.step = Some((position, self.now));
            self.watch.failed_restores = 0;
        }
        for service in services_of(self.catalog, &self.rollout.project) {
            let mut tasks = self.catalog.store.tasks_of_service(service.id);
            if tasks.any(|task| task.is_active() && self.is_node_absent(task)) {
                self.watch.outages.insert(service.spec.name.clone());
            }
        }
        let earlier = std::mem::take(&mut self.watch.ready);
        for name in self.monitored() {
            if let Some(Readiness::Running(tasks)) = self.observed(name).map(|it| it.readiness()) {
                let same = earlier.get(name).filter(|(earlier, _)| *earlier == tasks);
                let since = same.map_or(self.now, |(_, since)| *since);
                self.watch.ready.insert(name.clone(), (tasks, since));
            }
        }
    }

    fn is_node_absent(&self, task: &Task) -> bool {
        let is_absent = |node| self.catalog.node_state(node) != NodeState::Ready;
        task.is_assigned() && task.node.is_some_and(is_absent)
    }

    /// The rollout with its next step.
    pub(super) fn next(&self) -> Rollout {
        Rollout { step: self.rollout.step + 1, request: None, ..self.rollout.clone() }
    }

    fn step_start(&self) -> Time {
        self.watch.step.map_or(self.now, |(_, since)| since)
    }

    /// When the current step has waited too long.
    pub(super) fn deadline(&self) -> Time {
        self.step_start() + self.rollout.options.wait_timeout
    }

    pub(super) fn timeout_text(&self) -> String {
        format!("after {} s (--wait-timeout)", self.rollout.options.wait_timeout.as_std().as_secs())
    }

    /// Waits, and fails with `failure` at the deadline.
    pub(super) fn wait_or_fail(&self, failure: impl FnOnce() -> Failure) -> Decision {
        let deadline = self.deadline();
        if self.now < deadline {
            Decision::Wait(Some(deadline))
        } else {
            self.fail(failure()).into()
        }
    }

    /// Waits for a node, which is not the fault of a definition.
    pub(super) fn wait_for_node(&self, obstacle: &Problem) -> Decision {
        self.wait_or_fail(|| {
            let problem = obstacle.clone().suffixed(&format!(" {}", self.timeout_text()));
            Failure { cause: Cause::Outage, problem, service: None, task: None }
        })
    }

    fn perform(&mut self, step: &'a Step) -> Decision {
        let mut next = self.next();
        match step {
            Step::RunHooks(services) => return self.run_hooks(services),
            Step::Stop(service) => return self.stop(service).into(),
            Step::Pause(services) => self.pause(services, &mut next),
            Step::AwaitStopped(services) => return self.await_stopped(services),
            Step::Close => {
                (next.closure, next.holds_clients) = (Some(next_id(self.catalog)), true);
                next.record(EventKind::Closed, &self.rollout.project);
            }
            Step::AwaitClosed => return self.await_closed(),
            Step::Open => {
                next.are_points_exact = false;
                if next.closure.take().is_some() {
                    next.record(EventKind::Opened, &self.rollout.project);
                }
            }
            Step::CreatePoints => return self.create_points(),
            Step::Write { service, side } => return self.write(service, *side).into(),
            Step::Resume(service) => {
                next.services.paused.remove(service);
                self.record_start(service, &mut next);
            }
            Step::AwaitReady(services) => return self.await_ready(services),
            Step::Monitor => return self.monitor(|_| true),
            Step::MonitorUnchecked => return self.monitor(|it| !it.has_health_check()),
            Step::Restore(position) => return self.restore(*position),
            Step::UpdateStandbys => return self.update_standbys(),
            Step::ForgetMigration => (next.may_have_migrated, next.points) = (false, Vec::new()),
            Step::Accept => return self.accept().into(),
            Step::Remove(service) => return self.remove(service).into(),
            Step::End => return self.end().into(),
        }
        Transition::to(next).into()
    }

    /// The tasks of these services. The services themselves may have been removed.
    fn tasks_of(&self, services: &'a [Name]) -> impl Iterator<Item = &'a Task> + use<'a> {
        let tasks = self.catalog.store.tasks().map(AsRef::as_ref);
        tasks.filter(move |task: &&Task| services.contains(&task.service_name))
    }

    /// A hook that fails or hangs must not keep its service from stopping.
    fn run_hooks(&self, services: &'a [Name]) -> Decision {
        let has_hooks = |task: &&Task| {
            task.is_active()
                && task.has_running_container()
                && !self.is_node_absent(task)
                && !task.deployment.pre_stop.is_empty()
        };
        let tasks = Vec::from_iter(self.tasks_of(services).filter(has_hooks));
        if !tasks.is_empty() && self.rollout.services.stopping.is_empty() {
            let mut asking = self.rollout.clone();
            asking.services.stopping = services.iter().cloned().collect();
            return Transition::to(asking).into();
        }
        let mut next = self.next();
        next.services.stopping.clear();
        for task in tasks {
            let name = &task.service_name;
            let problem = match task.status.progress.hook_state(HookMoment::PreStop) {
                Some(HookState::Succeeded) => continue,
                Some(HookState::Failed(problem)) => problem.clone(),
                Some(HookState::Interrupted) => "its node's daemon has restarted".into(),
                _ if self.now < self.deadline() => return Decision::Wait(Some(self.deadline())),
                _ => format!("it still runs {}", self.timeout_text()).into(),
            };
            let context = format!("a pre_stop hook of service {name} has failed: ");
            next.warn(problem.prefixed(context).about(name));
        }
        Transition::to(next).into()
    }

    fn stop(&self, name: &Name) -> Transition {
        let mut next = self.next();
        let Some(service) = self.catalog.store.service_named(name).filter(|it| !it.spec.stopped)
        else {
            return Transition::to(next);
        };
        next.services.stopped.insert(name.clone());
        next.services.started.remove(name);
        next.record(EventKind::Stopping, name);
        let spec = ServiceSpec { stopped: true, ..service.spec.clone() };
        Transition::to(next).with(Effect::PutService(Box::new(spec)))
    }

    fn pause(&self, services: &'a [Name], next: &mut Rollout) {
        next.holds_clients = true;
        for name in services {
            let is_new = next.services.paused.insert(name.clone());
            if is_new && self.tasks_of(std::slice::from_ref(name)).any(Task::is_active) {
                next.record(EventKind::Stopping, name);
            }
        }
    }

    /// Whether a step must wait for this task. One that was ordered to stop on an absent node may
    /// still run, but no gate admits it. It matters only if it mounts the data, and a rollback leaves
    /// even that wait to its restore.
    fn is_awaited(&self, task: &Task) -> bool {
        let has_ended = task.status.state.is_terminal() && !task.may_start(&task.status);
        let is_lost = self.is_node_absent(task) && !task.should_run();
        let holds_data =
            || self.rollout.phase == Phase::Applying && mounts_data(self.catalog, self.plan, task);
        task.is_assigned() && !has_ended && (!is_lost || holds_data())
    }

    fn await_stopped(&self, services: &'a [Name]) -> Decision {
        let Some(task) = self.tasks_of(services).find(|task| self.is_awaited(task)) else {
            return Transition::to(self.next()).into();
        };
        let name = &task.service_name;
        self.wait_for_node(&Problem::new(format!("service {name} has not stopped")).about(name))
    }

    /// Waits until the project's tasks have their gates, and the intruders have stopped.
    fn await_closed(&self) -> Decision {
        let own = services_of(self.catalog, &self.rollout.project).map(|service| service.id);
        let own = Vec::from_iter(own);
        let lacks_gate = |task: &Task| {
            own.contains(&task.service)
                && !task.status.state.is_terminal()
                && task.spec.has_own_network()
                && Some(task.status.progress.gate) != self.rollout.closure
        };
        let Some(task) = self.catalog.store.tasks().find(|task| {
            self.is_awaited(task)
                && (lacks_gate(task) || is_intruder(self.catalog, (self.rollout, self.plan), task))
        }) else {
            return Transition::to(self.next()).into();
        };
        let name = &task.service_name;
        let cause = format!("the node of service {name} has not closed it to its clients");
        self.wait_for_node(&Problem::new(cause).about(name))
    }

    fn write(&self, name: &Name, side: Side) -> Transition {
        let mut next = self.next();
        let current = self.catalog.store.service_named(name).map(|service| &service.spec);
        let change = self.plan.change(name);
        let spec = match (change, change.and_then(|change| change.target(side)), current) {
            (_, Some(target), Some(current)) => self.next_spec(target, current),
            (Some(change), Some(Target::Definition(spec)), None)
                if side == Side::New && change.old.is_none() =>
            {
                ServiceSpec::clone(spec)
            }
            _ if side == Side::New => return self.fail(super::failure::interference(name)),
            // The user has removed the service, and a rollback does not undo that.
            _ => return Transition::to(next),
        };
        next.services.stopped.remove(name);
        if side == Side::New {
            next.services.written.insert(name.clone());
        } else if self.rollout.phase == Phase::Halting {
            next.services.written.remove(name);
        }
        if !next.services.paused.contains(name) {
            self.record_start(name, &mut next);
        }
        Transition::to(next).with(Effect::PutService(Box::new(spec)))
    }

    fn next_spec(&self, target: &Target, current: &ServiceSpec) -> ServiceSpec {
        let mut spec = target.applied_to(current);
        spec.stopped &= !self.rollout.services.stopped.contains(&spec.name);
        let follows_dependency =
            spec.deployment.dependencies_checksum != current.deployment.dependencies_checksum;
        // A retry runs the definition again, and so does a failover that may have lost its work.
        let is_repeated = self.rollout.phase == Phase::Applying
            && self.rollout.services.tried.contains(&spec.name)
            && self.rollout.may_have_migrated;
        let is_forced =
            target.definition().is_some_and(|it| it.task.force_update > current.task.force_update);
        // After a rollback that has failed, the tasks may be waiting out a long restart delay.
        let is_stuck = self.rollout.phase == Phase::RollingBack
            && self
                .observed(&spec.name)
                .is_some_and(|it| matches!(it.readiness(), Readiness::Waiting(_)));
        let keeps_tasks = spec.task == current.task;
        // A restart would run a scheduled job outside its schedule.
        if keeps_tasks
            && spec.schedule.is_none()
            && (follows_dependency || is_repeated || is_forced || is_stuck)
        {
            spec.task.force_update = spec.task.force_update.wrapping_add(1);
        }
        spec
    }

    fn record_start(&self, name: &Name, next: &mut Rollout) {
        next.services.started.insert(name.clone());
        let change = self.plan.change(name).filter(|_| next.services.written.contains(name));
        let project = Project::new(self.catalog, &self.rollout.project, self.plan, Side::New);
        let kind = match change {
            None if !project.is_active(name) => return,
            None => EventKind::Starting,
            Some(_) if self.rollout.phase == Phase::RollingBack => EventKind::RollingBack,
            Some(_) if self.rollout.phase == Phase::Halting => EventKind::Starting,
            Some(change) if change.old.is_none() => EventKind::Creating,
            Some(change) if self.rollout.revision.is_none() && !change.has_new_image() => {
                EventKind::Restarting
            }
            Some(_) => EventKind::Updating,
        };
        next.record(kind, name);
        if change.is_some() && self.rollout.phase == Phase::Applying {
            next.services.tried.insert(name.clone());
            next.may_have_migrated |= project.migrators().contains(name);
        }
    }

    /// An unchanged service may have been unhealthy before, so its failure only ends the wait.
    fn await_ready(&self, services: &[Name]) -> Decision {
        let mut next = self.next();
        for observed in services.iter().filter_map(|name| self.observed(name)) {
            let name = &observed.service.spec.name;
            let is_monitored = self.monitored().any(|it| it == name);
            match observed.readiness() {
                Readiness::Waiting(_) if observed.failure().is_some() => {}
                Readiness::Waiting(obstacle) if is_monitored => {
                    return self.wait_or_fail(|| self.timeout(&observed, obstacle));
                }
                Readiness::Waiting(_) if observed.is_starting() && self.now < self.deadline() => {
                    return Decision::Wait(Some(self.deadline()));
                }
                Readiness::Waiting(_) => {}
                _ if self.rollout.services.started.contains(name) => {
                    next.record(EventKind::Ready, name);
                }
                _ => {}
            }
        }
        Transition::to(next).into()
    }

    fn timeout(&self, observed: &Observed<'_>, obstacle: Problem) -> Failure {
        // A revision's own constraints may leave a task without a node. Those of an image cannot.
        let is_outage = self.rollout.revision.is_none() && observed.lacks_node();
        let cause = if is_outage { Cause::Outage } else { Cause::Fault };
        let problem = obstacle.prefixed(format!("not ready {}: ", self.timeout_text()));
        observed.failure_with(cause, problem, observed.last_task())
    }

    fn monitor(&self, matches: fn(&Observed<'_>) -> bool) -> Decision {
        let mut period = self.rollout.options.monitor;
        let mut end = self.now;
        if self.rollout.phase != Phase::Applying {
            if !self.rollout.rollback_failure.is_empty() {
                return Transition::to(self.next()).into();
            }
            period = period.min(ROLLBACK_MONITOR);
            end = self.step_start() + period;
        }
        for observed in self.monitored().filter_map(|name| self.observed(name)).filter(matches) {
            if let Readiness::Waiting(obstacle) = observed.readiness() {
                return self.wait_or_fail(|| self.timeout(&observed, obstacle));
            }
            if let Some((_, since)) = self.watch.ready.get(&observed.service.spec.name) {
                end = end.max(*since + period);
            }
        }
        if self.now < end { Decision::Wait(Some(end)) } else { Transition::to(self.next()).into() }
    }

    fn accept(&self) -> Transition {
        let mut transition = Transition::to(Rollout { phase: Phase::Finishing, ..self.next() });
        if let Some(revision) = self.rollout.revision {
            let (folder, needs_completion) = (self.plan.folder.clone(), self.plan.needs_completion);
            transition.effects.push(Effect::AcceptRevision { revision, folder, needs_completion });
        }
        for change in self.plan.changes.iter().filter(|change| change.has_new_image()) {
            transition.effects.push(Effect::SetFailedImage(change.service.clone(), None));
        }
        transition
    }

    fn remove(&self, name: &Name) -> Transition {
        let mut next = self.next();
        next.services.paused.remove(name);
        if self.catalog.store.service_named(name).is_none() {
            return Transition::to(next);
        }
        next.record(EventKind::Removing, name);
        Transition::to(next).with(Effect::RemoveService(name.clone()))
    }

    fn end(&self) -> Transition {
        let mut next = self.next();
        (next.closure, next.holds_clients, next.are_points_exact) = (None, false, false);
        next.services.paused.clear();
        next.services.started.clear();
        next.services.stopping.clear();
        // A revision whose predecessor fails too counts as failed, and a newer one may follow.
        let needs_user = !next.rollback_failure.is_empty()
            && (next.may_have_migrated || next.revision.is_none());
        let (phase, unused) = match next.phase {
            Phase::Finishing => (Phase::Completed, &self.plan.obsolete[..]),
            Phase::RollingBack if !needs_user => (Phase::RolledBack, &self.plan.created[..]),
            _ => (Phase::Halted, &[][..]),
        };
        let effects = unused.iter().copied().map(Effect::RemoveIfUnused).collect();
        Transition { rollout: Rollout { phase, ..next }, plan: None, effects }
    }
}
