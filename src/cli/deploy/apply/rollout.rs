//! Writes the services of a plan as their dependencies become ready, and waits for the result.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_compose::stack::Defaults;
use skep_model::dependency::Condition;
use skep_model::engine::service::Service;
use skep_model::kind::ServiceKind;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use super::display::Display;
use super::{failed_to, hooks, replacement};
use crate::client::query::Filters;
use crate::client::{encode, services};
use crate::context::Context;
use crate::deploy::apply::hooks::Hook;
use crate::deploy::cluster;
use crate::deploy::options::{DeployOptions, Goal};
use crate::deploy::plan::Plan;
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::spec::{image_of, key_of};
use crate::deploy::wait::progress::Progress;
use crate::deploy::wait::snapshot::Snapshot;
use crate::error::{CliError, plain};
use crate::message::{command_line, own_names};
use crate::node_warnings;
use crate::tasks::{ObservedTask, describe_reported, failed_task};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Is called before each round of writes. If it returns false, the rollout ends.
pub(crate) type Observer<'a> = &'a mut dyn FnMut(&mut Context) -> Result<bool, CliError>;

/// Whether a service can be written.
enum Readiness {
    Ready,
    /// Not before this dependency meets this condition.
    Waiting(String, Condition),
    /// Never, for this reason.
    Blocked(Problem),
}

pub(crate) struct Rollout<'a> {
    plan: &'a Plan,
    /// Wait until all services have converged.
    attached: bool,
    options: &'a DeployOptions,
    /// The services that are not yet written, in the plan's order.
    pending: Vec<&'a ServicePlan>,
    /// The written services whose `post_start` hooks have not run.
    hooked: Vec<&'a ServicePlan>,
    /// The written services.
    progress: BTreeMap<&'a str, Progress>,
    /// Services that are not written because a dependency failed, and why.
    skipped: BTreeMap<&'a str, Problem>,
    display: Display<'a>,
}

impl<'a> Rollout<'a> {
    pub(crate) fn new(plan: &'a Plan, options: &'a DeployOptions) -> Self {
        Self {
            plan,
            attached: options.goal != Goal::Written,
            options,
            pending: plan.services.iter().collect(),
            hooked: Vec::new(),
            progress: BTreeMap::new(),
            skipped: BTreeMap::new(),
            display: Display::new(plan, options),
        }
    }

    pub(crate) fn run(
        &mut self,
        ctx: &mut Context,
        observer: Observer<'_>,
    ) -> Result<(), CliError> {
        let before = match &self.plan.unchanged {
            Some(snapshot) => snapshot.clone(),
            None => Snapshot::fetch(&ctx.client, &self.plan.stack)?,
        };
        let (mut start, mut snapshot) = (None, Snapshot::default());
        // If no service changes, the first poll would only repeat `before`.
        let mut first_poll =
            self.pending.iter().all(|service| !service.needs_write()).then(|| before.clone());
        loop {
            if !observer(ctx)? {
                return Ok(());
            }
            self.write_ready(ctx, &before)?;
            if self.pending.is_empty() && self.hooked.is_empty() && !self.attached {
                break;
            }
            snapshot = match first_poll.take() {
                Some(unchanged) => unchanged,
                None => Snapshot::fetch(&ctx.client, &self.plan.stack)?,
            };
            let now = start.map_or(0, |start: Instant| start.elapsed().as_millis());
            start.get_or_insert_with(Instant::now);
            self.step(ctx, u64::try_from(now).unwrap_or(u64::MAX), &snapshot);
            self.run_hooks(ctx, &before)?;
            self.display.draw(ctx, &self.progress)?;
            let has_settled = |it: &Progress| it.converged || it.failure.is_some();
            if self.pending.is_empty() && self.progress.values().all(has_settled) {
                break;
            }
            if let Some(seconds) = self.options.timeout.filter(|it| now / 1_000 >= (*it).into()) {
                let waiting = self.progress.iter().filter(|it| !it.1.converged).map(|it| *it.0);
                let names: Vec<_> =
                    waiting.chain(self.pending.iter().map(|it| it.name())).collect();
                self.pending.iter().try_for_each(|it| self.create_stopped(ctx, it))?;
                return Err(plain(format!("not ready after {seconds} s: {}", own_names(names))));
            }
            if self.pending.iter().all(|it| matches!(self.readiness(it), Readiness::Waiting(..))) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.undo_failed(ctx, &snapshot)?;
        self.report_node_warnings(ctx)?;
        self.excuse_optional(ctx)?;
        self.result(&snapshot)
    }

    /// The services that get a new definition if the rollout succeeds.
    pub(crate) fn planned_services(&self) -> Vec<String> {
        let services = self.plan.services.iter();
        let changed = services.filter(|it| it.current.is_none() || it.changes_definition());
        changed.map(|service| service.name().to_owned()).collect()
    }

    /// The services that the rollout has given a new definition, unless that has failed to start.
    pub(crate) fn changed_services(&self) -> Vec<String> {
        let mut names = self.planned_services();
        let may_have_run = |progress: &Progress| progress.has_run || progress.failure.is_none();
        names.retain(|name| self.progress.get(name.as_str()).is_some_and(may_have_run));
        names
    }

    fn run_hooks(&mut self, ctx: &mut Context, before: &Snapshot) -> Result<(), CliError> {
        let is_due = |service: &mut &ServicePlan| {
            let progress = &self.progress[service.name()];
            progress.satisfies(Condition::Started) || progress.failure.is_some()
        };
        let mut due = self.hooked.extract_if(.., is_due);
        due.try_for_each(|it| hooks::run(ctx, &it.desired.spec, Hook::PostStart, &before.tasks))
    }

    fn undo_failed(&mut self, ctx: &Context, snapshot: &Snapshot) -> Result<(), CliError> {
        let applies = self.is_compose() && self.attached;
        for service in self.plan.services.iter().filter(|_| applies) {
            let failure = self.progress.get_mut(service.name()).and_then(|it| it.failure.as_mut());
            if let Some((failure, old)) = failure.zip(service.current.as_ref())
                && replacement::undo(ctx, old, snapshot)?
            {
                *failure = std::mem::take(failure).suffixed(replacement::UNDONE);
            }
        }
        Ok(())
    }

    fn is_compose(&self) -> bool {
        self.plan.defaults == Defaults::Compose
    }

    /// As in Compose, a port that is closed on the service's own node fails the service.
    fn report_node_warnings(&mut self, ctx: &mut Context) -> Result<(), CliError> {
        // A repeated `up` starts nothing, so it checks the nodes only for published ports.
        let needs_check = |plan: &ServicePlan| {
            plan.needs_write()
                || plan.desired.spec.endpoint_spec.iter().any(|endpoint| !endpoint.ports.is_empty())
        };
        if self.plan.defaults == Defaults::Compose && !self.plan.services.iter().any(needs_check) {
            return Ok(());
        }
        let stack = &self.plan.stack;
        let services = cluster::list(&ctx.client, "/services", stack).unwrap_or_default();
        let tasks = Filters::default().with("label", &cluster::label_filter(stack));
        let findings = node_warnings::collect(&ctx.client, &services, &tasks, !self.attached);
        let fails = self.is_compose() && self.attached;
        for finding in findings {
            let is_affected = |name: &str| fails && finding.closed_for.iter().any(|it| it == name);
            let mut affected = self.progress.iter_mut().filter(|it| is_affected(it.0)).peekable();
            if affected.peek().is_none() {
                ctx.print_error(&finding.as_warning())?;
            }
            for (name, progress) in affected {
                progress.failure = Some(finding.as_failure());
                self.display.failed(ctx, name, "Port in use")?;
            }
        }
        Ok(())
    }

    fn step(&mut self, ctx: &Context, now: u64, snapshot: &Snapshot) {
        for (name, progress) in &mut self.progress {
            let Some(service) = snapshot.services.iter().find(|it| it.spec.name == *name) else {
                progress.failure = Some("the service was removed".into());
                continue;
            };
            let had_failed = progress.failure.is_some();
            progress.step(now, service, snapshot);
            let is_update_failure = progress.update_failure(service).is_some();
            if let Some(failure) = progress.failure.as_mut().filter(|_| !had_failed)
                && is_update_failure
                && let Some(task) = failed_task(&ctx.client, service)
            {
                *failure =
                    std::mem::take(failure).followed_by("; ", describe_reported(&task, service));
                // A task that runs and is rolled back between two polls is in no snapshot.
                progress.has_run |= task.exit_code().is_some() || task.verdict(false).has_process();
            }
        }
    }

    fn readiness(&self, service: &ServicePlan) -> Readiness {
        // As in Compose, a running service also needs its dependencies to be healthy.
        if !service.needs_write() && !self.is_compose() {
            return Readiness::Ready;
        }
        let ports = service.port_predecessors.iter().map(|name| (name, None, true));
        let dependencies = service.awaited();
        let dependencies = dependencies.map(|it| (&it.service, Some(it.condition), it.required));
        let mut readiness = Readiness::Ready;
        for (name, condition, required) in ports.chain(dependencies) {
            let progress = self.progress.get(name.as_str());
            if progress.is_some_and(|progress| condition.is_none_or(|it| progress.satisfies(it))) {
                continue;
            }
            let problem = progress
                .and_then(Progress::health_problem)
                .filter(|_| condition == Some(Condition::Healthy));
            let has_failed = problem.is_some() || progress.is_some_and(|it| it.failure.is_some());
            if !has_failed && !self.skipped.contains_key(name.as_str()) {
                readiness =
                    Readiness::Waiting(name.clone(), condition.unwrap_or(Condition::Started));
            } else if required
                && !(problem.is_some() && self.options.restarted.contains(service.name()))
            {
                // As in Compose, `restart` goes on although a dependency is unhealthy.
                let state = problem.map(|it| format!(", which {it}")).unwrap_or_default();
                let effect = match service.current.is_none() || service.changes_definition() {
                    true => "not deployed, because ",
                    false if service.needs_write() => "not started, because ",
                    false => "",
                };
                return Readiness::Blocked(
                    Problem::new(format!("{effect}it needs {name}{state}")).about(name),
                );
            }
        }
        readiness
    }

    fn write_ready(&mut self, ctx: &mut Context, before: &Snapshot) -> Result<(), CliError> {
        for service in std::mem::take(&mut self.pending) {
            match self.readiness(service) {
                Readiness::Ready => {
                    self.write(ctx, service, before)?;
                    let spec = &service.desired.spec;
                    if service.needs_write()
                        && !spec.stopped
                        && !spec.deployment.post_start.is_empty()
                    {
                        self.hooked.push(service);
                    }
                    let progress = Progress::new(
                        self.options.goal,
                        service.needs_write(),
                        service.current.as_ref(),
                        before,
                    );
                    self.progress.insert(service.name(), progress);
                }
                Readiness::Waiting(dependency, condition) => {
                    let is_underway = self
                        .progress
                        .get(dependency.as_str())
                        .is_some_and(|it| !it.summary.is_empty());
                    let names = (service.name(), dependency.as_str());
                    self.display.waiting(ctx, names, condition, is_underway)?;
                    self.pending.push(service);
                }
                Readiness::Blocked(reason) => {
                    self.create_stopped(ctx, service)?;
                    self.display.failed(ctx, service.name(), "Blocked")?;
                    self.skipped.insert(service.name(), reason);
                }
            }
        }
        ctx.flush()
    }

    /// Creates a new service that cannot start yet, so that a later `compose start` finds it.
    fn create_stopped(&self, ctx: &Context, service: &ServicePlan) -> Result<(), CliError> {
        let mut spec = service.desired.spec.clone();
        // Another service may still have its ports.
        let is_free = service.port_predecessors.is_empty();
        if spec.kind() == ServiceKind::Compose && service.current.is_none() && is_free {
            spec.stopped = true;
            let client = ctx.client.with_registry_auth(service.registry_auth.as_deref());
            client
                .post("/services/create", &spec)
                .map_err(failed_to("create", "service", &spec.name))?;
        }
        Ok(())
    }

    /// The plan has printed the daemon's warnings about the spec, so they are not printed again.
    fn write(
        &mut self,
        ctx: &mut Context,
        service: &'a ServicePlan,
        before: &Snapshot,
    ) -> Result<(), CliError> {
        let (name, spec) = (service.name(), &service.desired.spec);
        let client = ctx.client.with_registry_auth(service.registry_auth.as_deref());
        self.display.writing(ctx, service)?;
        match &service.current {
            None => {
                client
                    .post("/services/create", spec)
                    .map_err(failed_to("create", "service", name))?;
            }
            Some(Service { id, spec: planned_against, .. }) if service.needs_write() => {
                let is_replaced = !spec.keeps_containers_of(planned_against);
                let stop_timeout = self.options.stop_timeout.filter(|_| is_replaced);
                if is_replaced {
                    hooks::before_stop(ctx, planned_against)?;
                }
                if let Some(seconds) = stop_timeout {
                    replacement::stop_old(ctx, &self.plan.stack, service, before, seconds)?;
                }
                // The version also changes with the service's status.
                let written = services::edit(&client, id, &mut |newest| {
                    if stop_timeout.is_some() {
                        newest.spec.stopped = planned_against.stopped;
                    }
                    if newest.spec != *planned_against && newest.spec != *spec {
                        return Err(plain("another client has changed it during this deploy"));
                    }
                    newest.spec.clone_from(spec);
                    Ok(true)
                });
                written.map_err(failed_to("update", "service", name))?;
            }
            Some(_) if service.registry_auth.is_some() => {
                let path = format!("/skep/registry-auth?image={}", encode(image_of(spec)));
                client.post_empty(&path).map_err(failed_to("store", "the login of", name))?;
            }
            Some(_) => {}
        }
        self.display.written(ctx, service)
    }

    /// As in Compose, an awaited dependency that no service requires may fail, except with `--wait`.
    fn excuse_optional(&mut self, ctx: &mut Context) -> Result<(), CliError> {
        if self.plan.defaults != Defaults::Compose || self.options.goal == Goal::Healthy {
            return Ok(());
        }
        for (name, progress) in &mut self.progress {
            let all = self.plan.services.iter().flat_map(|it| &it.desired.depends_on);
            let mut uses = all.filter(|it| it.service == *name);
            let is_optional = uses.clone().all(|it| !it.required)
                && uses.any(|it| it.condition != Condition::Started);
            if let Some(cause) = progress.failure.take_if(|_| is_optional) {
                ctx.warn(&cause.prefixed(format!("optional dependency {name}: ")).about(name))?;
            }
        }
        Ok(())
    }

    /// A detached deploy fails only if it could not write a service.
    fn result(&self, snapshot: &Snapshot) -> Result<(), CliError> {
        let failed = self.progress.iter().filter(|_| self.attached || !self.skipped.is_empty());
        let failed = failed.filter_map(|(name, progress)| Some((name, progress.failure.as_ref()?)));
        let line = |(name, cause): (&&str, &Problem)| {
            cause.clone().prefixed(format!("service {name}: ")).about(name)
        };
        let mut lines: Vec<Problem> = failed.chain(&self.skipped).map(line).collect();
        if lines.is_empty() {
            return Ok(());
        }
        let stack = &self.plan.stack;
        // Only a program that has run can have left a reason.
        let has_log = |service: &&Service| {
            let is_suspect = |it: &Progress| it.is_unhealthy || it.failure.is_some();
            let has_failed =
                |it: &ObservedTask| it.exit_code().is_some() || it.verdict == Verdict::Unhealthy;
            self.progress.get(service.spec.name.as_str()).is_some_and(is_suspect)
                && snapshot.tasks_of(&service.id).any(has_failed)
        };
        let keys =
            Vec::from_iter(snapshot.services.iter().filter(has_log).map(|it| key_of(&it.spec)));
        if !self.is_compose() {
            let logs = Problem::default().mention("See", format!("skep stack logs {stack}"));
            lines.push(logs.advise(", fix the cause, and run the command again."));
        } else if !keys.is_empty() {
            let command = command_line(&format!("skep compose -p {stack} logs {}", keys.join(" ")));
            lines.push(format!("The log may say why:\n{command}").into());
        }
        Err(plain(Problem::join(lines, "\n")))
    }
}
