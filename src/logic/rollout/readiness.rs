//! Decides whether the tasks of a service work, and whether its new tasks have failed.

use std::collections::BTreeMap;

use skep_base::id::{NodeId, TaskId};
use skep_base::time::Span;
use skep_model::node::NodeState;
use skep_model::problem::Problem;
use skep_model::rollout::{Cause, Failure, HookMoment, HookState, Phase, Plan, Rollout};
use skep_model::service::{Mode, RestartCondition, Service, UpdateState};
use skep_model::task::{Task, TaskState};
use skep_model::verdict::Verdict;

use super::project::{must_complete, services_of};
use crate::data::Catalog;

/// A service fails once this many tasks have failed in a way that a node could have caused.
const FAILED_TASKS_MAX: usize = 3;

/// A service with a longer restart delay than this default runs periodically, so it may exit.
const RESTART_DELAY: Span = Span::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Readiness {
    /// With what the service waits for.
    Waiting(Problem),
    /// The IDs and process IDs of its tasks, which run and are healthy.
    Running(Vec<(TaskId, u32)>),
    /// It has completed, or it has nothing to run now.
    Done,
}

/// One service of a rollout, with the tasks of its present definition.
pub(super) struct Observed<'a> {
    catalog: &'a Catalog<'a>,
    rollout: &'a Rollout,
    pub service: &'a Service,
    tasks: Vec<&'a Task>,
    /// A dependent waits for its exit.
    must_complete: bool,
    is_server: bool,
}

impl<'a> Observed<'a> {
    pub(super) fn new(
        catalog: &'a Catalog<'a>,
        (rollout, plan): (&'a Rollout, &Plan),
        service: &'a Service,
    ) -> Self {
        let spec = &service.spec;
        let iteration = service.job.map(|job| job.iteration);
        let is_current = |task: &&Task| {
            !task.is_outdated(service)
                && task.desired != TaskState::Remove
                && iteration.is_none_or(|iteration| iteration == task.job_iteration)
        };
        let tasks = catalog.store.tasks_of_service(service.id).map(AsRef::as_ref);
        let mut tasks = Vec::from_iter(tasks.filter(is_current));
        tasks.sort_by_key(|task| (task.should_run(), task.meta.version));
        let others = services_of(catalog, &rollout.project).map(|other| &other.spec);
        let planned = plan.changes.iter().filter_map(|change| change.new.as_ref()?.definition());
        let must_complete = must_complete(spec, others.chain(planned));
        let was_running = plan.change(&spec.name).is_some_and(|change| change.is_server);
        let restarts = spec.task.restart.condition == RestartCondition::Any;
        let is_periodic = spec.task.restart.delay > RESTART_DELAY;
        let is_server = (was_running || restarts) && !must_complete && !is_periodic;
        Self { catalog, rollout, service, tasks, must_complete, is_server }
    }

    fn verdict(&self, task: &Task) -> Verdict {
        let is_absent = |node: NodeId| self.catalog.node_state(node) != NodeState::Ready;
        task.status.verdict(task.is_assigned() && task.node.is_some_and(is_absent))
    }

    /// The tasks that the current attempt has created.
    fn new_tasks(&self) -> impl Iterator<Item = &'a Task> + Clone {
        let attempt = self.rollout.attempt;
        self.tasks
            .iter()
            .copied()
            .filter(move |it| it.trial.is_some_and(|it| it.attempt == attempt))
    }

    /// Whether the nodes have reported a health check for all running tasks.
    pub(super) fn has_health_check(&self) -> bool {
        let mut running = self.tasks.iter().filter(|task| task.is_active());
        running.all(|task| task.status.progress.has_health_check)
    }

    pub(super) fn readiness(&self) -> Readiness {
        let spec = &self.service.spec;
        if spec.schedule.is_some() || spec.stopped {
            return Readiness::Done;
        }
        let mut slots: BTreeMap<(u64, Option<NodeId>), Vec<&Task>> = BTreeMap::new();
        for task in &self.tasks {
            let node = if spec.mode.is_global() { task.node } else { None };
            slots.entry((task.slot, node)).or_default().push(task);
        }
        let wanted = match spec.mode {
            Mode::Replicated { replicas } => replicas,
            Mode::ReplicatedJob { total, .. } => total,
            Mode::Global | Mode::GlobalJob => {
                // Such a service needs no task on a node that is down, or that it has left.
                slots.retain(|(_, node), tasks| {
                    !node.is_some_and(|node| self.catalog.is_gone(node))
                        && tasks.iter().any(|it| self.verdict(it) != Verdict::Stopped)
                });
                slots.len().max(1) as u64
            }
        };
        let (mut running, mut ready) = (Vec::new(), 0);
        for tasks in slots.values() {
            if !self.is_server && tasks.iter().any(|it| self.verdict(it) == Verdict::Completed) {
                ready += 1;
            } else if let Some(task) = tasks.iter().find(|task| self.is_working(task)) {
                running.push((task.id, task.status.pid));
                ready += 1;
            }
        }
        let mut all = self.catalog.store.tasks_of_service(self.service.id);
        if ready < wanted || all.any(|task| task.is_active() && task.is_outdated(self.service)) {
            return Readiness::Waiting(self.obstacle());
        }
        if running.is_empty() { Readiness::Done } else { Readiness::Running(running) }
    }

    fn is_working(&self, task: &Task) -> bool {
        let asked = task.trial.and_then(|trial| trial.hooks);
        let has_run_hooks = asked != Some(HookMoment::PostStart)
            || task.status.progress.hook_state(HookMoment::PostStart)
                == Some(&HookState::Succeeded);
        !self.must_complete
            && task.should_run()
            && self.verdict(task) == Verdict::Running
            && has_run_hooks
    }

    fn obstacle(&self) -> Problem {
        let mut unready = self.tasks.iter().rev().filter(|task| !self.is_working(task));
        let Some(task) = unready.next() else { return "its tasks are being replaced".into() };
        match (self.verdict(task), task.node) {
            (Verdict::Lost, Some(node)) => {
                format!("{} is not connected", self.catalog.node_name(node)).into()
            }
            _ if !task.status.err.is_empty() => task.status.err.clone(),
            (Verdict::Starting, _) => "its health check has not passed yet".into(),
            (Verdict::Running, _) if self.must_complete => "it is still running".into(),
            (Verdict::Running, _) => "its post_start hook is still running".into(),
            _ => format!("its task is {}", task.status.state).into(),
        }
    }

    /// Whether a task is on its way to running, or to completing.
    pub(super) fn is_starting(&self) -> bool {
        self.tasks.iter().filter(|task| task.is_active()).any(|task| match self.verdict(task) {
            Verdict::Waiting | Verdict::Blocked | Verdict::Starting => true,
            Verdict::Running => !self.is_working(task),
            _ => false,
        })
    }

    /// Whether a task has no node.
    pub(super) fn lacks_node(&self) -> bool {
        self.tasks.iter().any(|task| task.is_active() && !task.is_assigned())
    }

    /// The last task that has got as far as its node.
    pub(super) fn last_task(&self) -> Option<TaskId> {
        self.new_tasks().filter(|task| task.is_assigned()).last().map(|task| task.id)
    }

    /// Why the new tasks do not work. A new definition may not exit even once. A previous one has
    /// worked before, so it may restart a few times.
    pub(super) fn failure(&self) -> Option<Failure> {
        let is_strict = self.rollout.phase == Phase::Applying;
        let has_failed = |task: &&Task| match self.verdict(task) {
            Verdict::Completed => self.is_server,
            verdict => verdict == Verdict::Failed,
        };
        let status = self.service.update_status.as_ref();
        let is_paused = status.is_some_and(|status| status.state == UpdateState::Paused);
        let has_successor = self.new_tasks().any(|task| task.may_start(&task.status));
        let is_final = self.new_tasks().filter(has_failed).count() >= FAILED_TASKS_MAX
            || !has_successor
            || (is_paused && self.new_tasks().all(|task| task.status.state.is_terminal()));
        self.new_tasks().find_map(|task| {
            let has_exited = task.status.exit_code.is_some();
            let hooks = task.status.progress.hook_state(HookMoment::PostStart);
            let (cause, problem) = match (self.verdict(task), hooks) {
                (_, Some(HookState::Failed(problem))) => {
                    (Cause::Fault, problem.clone().prefixed("a post_start hook has failed: "))
                }
                (_, Some(HookState::Interrupted)) => (
                    Cause::Outage,
                    "its node's daemon has restarted during a post_start hook".into(),
                ),
                (Verdict::Unhealthy, _) => (Cause::Fault, "its health check fails".into()),
                _ if !has_failed(&task) || !(is_final || (is_strict && has_exited)) => return None,
                (Verdict::Completed, _) => (Cause::Fault, "it has exited with status 0".into()),
                _ => (Cause::Fault, task.status.err.clone()),
            };
            Some(self.failure_with(cause, problem, Some(task.id)))
        })
    }

    pub(super) fn failure_with(
        &self,
        cause: Cause,
        problem: Problem,
        task: Option<TaskId>,
    ) -> Failure {
        let name = &self.service.spec.name;
        let problem = problem.prefixed(format!("service {name}: ")).about(name);
        Failure { cause, problem, service: Some(name.clone()), task }
    }
}
