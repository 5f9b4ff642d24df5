//! Writes the services of a plan as their dependencies become ready, and waits for the result.

use std::time::{Duration, Instant};

use super::{failed_to, hooks};
use crate::base::collections::{BTreeMap, BTreeSet};
use crate::cli::client::query::Filters;
use crate::cli::client::{encode, services};
use crate::cli::context::{Context, columns};
use crate::cli::deploy::cluster;
use crate::cli::deploy::options::{DeployOptions, Goal};
use crate::cli::deploy::plan::Plan;
use crate::cli::deploy::plan::services::ServicePlan;
use crate::cli::deploy::spec::image_of;
use crate::cli::deploy::wait::progress::Progress;
use crate::cli::deploy::wait::snapshot::Snapshot;
use crate::cli::error::{CliError, plain};
use crate::cli::node_warnings;
use crate::cli::output::screen::Screen;
use crate::cli::output::task_pull;
use crate::cli::tasks::{describe, failed_task};
use crate::cli::text::ellipsis;
use crate::compose::stack::{Condition, Defaults};
use crate::model::compose_labels::POST_START;
use crate::model::engine::service::Service;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Is called before each round of writes. If it returns false, the rollout ends.
pub(crate) type Observer<'a> = &'a mut dyn FnMut(&mut Context) -> Result<bool, CliError>;

/// Whether a service can be written.
enum Readiness {
    Ready,
    /// Not before this dependency meets this condition.
    Waiting(String, Condition),
    /// Never, for this reason.
    Blocked(String),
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
    skipped: BTreeMap<&'a str, String>,
    /// The messages that were printed and must not be repeated.
    announced: BTreeSet<String>,
    screen: Screen,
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
            announced: BTreeSet::new(),
            screen: Screen::default(),
        }
    }

    pub(crate) fn run(mut self, ctx: &mut Context, observer: Observer<'_>) -> Result<(), CliError> {
        let before = Snapshot::fetch(&ctx.client, &self.plan.stack)?;
        let mut start = None;
        loop {
            if !observer(ctx)? {
                return Ok(());
            }
            self.write_ready(ctx, &before)?;
            if self.pending.is_empty() && self.hooked.is_empty() && !self.attached {
                break;
            }
            let snapshot = Snapshot::fetch(&ctx.client, &self.plan.stack)?;
            let now = start.map_or(0, |start: Instant| start.elapsed().as_millis());
            start.get_or_insert_with(Instant::now);
            self.step(ctx, u64::try_from(now).unwrap_or(u64::MAX), &snapshot);
            self.run_hooks(ctx, &before)?;
            self.draw(ctx)?;
            let has_settled = |it: &Progress| it.converged || it.failure.is_some();
            if self.pending.is_empty() && self.progress.values().all(has_settled) {
                break;
            }
            if let Some(seconds) = self.options.timeout.filter(|it| now / 1_000 >= (*it).into()) {
                let waiting = self.progress.iter().filter(|it| !it.1.converged).map(|it| *it.0);
                let names: Vec<_> =
                    waiting.chain(self.pending.iter().map(|it| it.name())).collect();
                return Err(plain(format!("not ready after {seconds} s: {}", names.join(", "))));
            }
            if self.pending.iter().all(|it| matches!(self.readiness(it), Readiness::Waiting(..))) {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        self.report_node_warnings(ctx)?;
        self.excuse_optional(ctx)?;
        self.result()
    }

    fn run_hooks(&mut self, ctx: &mut Context, before: &Snapshot) -> Result<(), CliError> {
        let is_due = |service: &mut &ServicePlan| {
            let progress = &self.progress[service.name()];
            progress.satisfies(Condition::Started) || progress.failure.is_some()
        };
        let mut due = self.hooked.extract_if(.., is_due);
        due.try_for_each(|it| hooks::run(ctx, &it.desired.spec, POST_START, &before.tasks))
    }

    fn report_node_warnings(&self, ctx: &mut Context) -> Result<(), CliError> {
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
        node_warnings::report(ctx, &services, &tasks, !self.attached)
    }

    fn step(&mut self, ctx: &Context, now: u64, snapshot: &Snapshot) {
        for (name, progress) in &mut self.progress {
            let Some(service) = snapshot.services.iter().find(|it| it.spec.name == *name) else {
                progress.failure = Some("the service was removed".to_owned());
                continue;
            };
            let had_failed = progress.failure.is_some();
            progress.step(now, service, snapshot);
            let is_update_failure = progress.update_failure(service).is_some();
            if let Some(failure) = progress.failure.as_mut().filter(|_| !had_failed)
                && is_update_failure
                && let Some(task) = failed_task(&ctx.client, service)
            {
                failure.push_str(&format!("; {}", describe(&task, service)));
            }
        }
    }

    fn readiness(&self, service: &ServicePlan) -> Readiness {
        if !service.needs_write() {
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
            } else if required {
                let state = problem.map(|it| format!(", which {it}")).unwrap_or_default();
                return Readiness::Blocked(format!("not deployed, because it needs {name}{state}"));
            }
        }
        readiness
    }

    fn write_ready(&mut self, ctx: &mut Context, before: &Snapshot) -> Result<(), CliError> {
        for service in std::mem::take(&mut self.pending) {
            match self.readiness(service) {
                Readiness::Ready => {
                    self.write(ctx, service)?;
                    let spec = &service.desired.spec;
                    if service.needs_write()
                        && !spec.stopped
                        && spec.labels.contains_key(POST_START)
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
                    let goal = match condition {
                        Condition::Started => "start",
                        Condition::Healthy => "be healthy",
                        Condition::Completed => "complete",
                    };
                    let message = format!("Waiting for service {dependency} to {goal}");
                    let is_underway = self
                        .progress
                        .get(dependency.as_str())
                        .is_some_and(|it| !it.summary.is_empty());
                    if is_underway && !self.options.quiet && self.announced.insert(message.clone())
                    {
                        self.print_line(ctx, &message)?;
                    }
                    self.pending.push(service);
                }
                Readiness::Blocked(reason) => drop(self.skipped.insert(service.name(), reason)),
            }
        }
        ctx.flush()
    }

    /// The plan has printed the daemon's warnings about the spec, so they are not printed again.
    fn write(&mut self, ctx: &mut Context, service: &ServicePlan) -> Result<(), CliError> {
        let (name, spec) = (service.name(), &service.desired.spec);
        let client = ctx.client.with_registry_auth(service.registry_auth.as_deref());
        match &service.current {
            None => {
                self.print_line(ctx, &format!("Creating service {name}"))?;
                client
                    .post("/services/create", spec)
                    .map_err(failed_to("create", "service", name))?;
            }
            Some(Service { id, spec: planned_against, .. }) if service.needs_write() => {
                let line = match self.plan.defaults {
                    Defaults::Swarm => format!("Updating service {name} (id: {id})"),
                    _ if service.changes_definition() => format!("Updating service {name}"),
                    _ if service.retry || planned_against.stopped => {
                        format!("Starting service {name}")
                    }
                    _ => format!("Restarting service {name}"),
                };
                self.print_line(ctx, &line)?;
                if spec.task_template != planned_against.task_template {
                    hooks::before_stop(ctx, planned_against)?;
                }
                // The version also changes with the service's status.
                let written = services::edit(&client, id, &mut |newest| {
                    if newest.spec != *planned_against && newest.spec != *spec {
                        return Err(plain("another client has changed it during this deploy"));
                    }
                    newest.spec.clone_from(spec);
                    Ok(true)
                });
                written.map_err(failed_to("update", "service", name))?;
            }
            Some(_) => {
                self.print_line(ctx, &format!("Service {name} is up to date"))?;
                if service.registry_auth.is_some() {
                    let path = format!("/skep/registry-auth?image={}", encode(image_of(spec)));
                    client.post_empty(&path).map_err(failed_to("store", "the login of", name))?;
                }
            }
        }
        Ok(())
    }

    /// Prints a line above the progress lines.
    fn print_line(&mut self, ctx: &mut Context, line: &str) -> Result<(), CliError> {
        if ctx.is_terminal {
            self.screen.draw(ctx, &[])?;
        }
        ctx.print_line(line)
    }

    fn draw(&mut self, ctx: &mut Context) -> Result<(), CliError> {
        if self.options.quiet || !self.attached {
            return Ok(());
        }
        let width = if ctx.is_terminal { columns().max(2) - 1 } else { usize::MAX };
        let line = |(name, progress): (&&str, &Progress)| {
            let outcome = match (&progress.failure, progress.converged) {
                (Some(_), _) => "failed: ",
                (None, true) if self.plan.defaults == Defaults::Swarm => "converged: ",
                (None, _) => "",
            };
            let pull = progress.pull.as_ref().map(|pull| task_pull::format(pull, ctx.is_terminal));
            let pull = pull.map(|text| format!(": {text}")).unwrap_or_default();
            ellipsis(&format!("{name}: {outcome}{}{pull}", progress.summary), width)
        };
        // Without a terminal, each intermediate state would be a line of its own.
        let shows_all = ctx.is_terminal || self.plan.defaults == Defaults::Swarm;
        let shown =
            self.progress.iter().filter(|(_, it)| shows_all || it.converged || it.pull.is_some());
        let lines: Vec<String> = shown.map(line).collect();
        self.screen.draw(ctx, &lines)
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
                ctx.print_error(&format!("WARNING: optional dependency {name}: {cause}"))?;
            }
        }
        Ok(())
    }

    /// A detached deploy fails only if it could not write a service.
    fn result(&self) -> Result<(), CliError> {
        let failed = self.progress.iter().filter(|_| self.attached || !self.skipped.is_empty());
        let failed = failed.filter_map(|(name, progress)| Some((name, progress.failure.as_ref()?)));
        let line = |(name, cause)| format!("service {name}: {cause}");
        let mut lines: Vec<String> = failed.chain(&self.skipped).map(line).collect();
        if lines.is_empty() {
            return Ok(());
        }
        let stack = &self.plan.stack;
        let logs = match self.plan.defaults {
            Defaults::Swarm => format!("stack logs {stack}"),
            Defaults::Compose => format!("compose -p {stack} logs"),
        };
        lines.push(format!("See 'skep {logs}', fix the cause, and run the command again."));
        Err(plain(lines.join("\n")))
    }
}
