//! Shows the progress of a rollout: on the live view, in lines that a terminal redraws, in plain
//! lines, or as JSON events.

use std::collections::{BTreeMap, BTreeSet};

use skep_compose::stack::Defaults;
use skep_model::dependency::Condition;

use crate::context::{Context, columns};
use crate::deploy::options::{DeployOptions, Goal};
use crate::deploy::plan::Plan;
use crate::deploy::plan::events::ContainerChange;
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::spec::row_name;
use crate::deploy::wait::progress::Progress;
use crate::error::CliError;
use crate::json_progress::Event;
use crate::live_view::{self, Mark};
use crate::output::screen::Screen;
use crate::output::task_pull;
use crate::text::ellipsis;

pub(super) struct Display<'a> {
    plan: &'a Plan,
    options: &'a DeployOptions,
    /// The messages that were printed and must not be repeated.
    announced: BTreeSet<String>,
    /// The services whose last JSON events were written.
    concluded: BTreeSet<&'a str>,
    screen: Screen,
}

/// What a deploy does with the service, and the state afterwards.
fn verbs(service: &ServicePlan) -> (&'static str, &'static str) {
    match &service.current {
        None if service.desired.spec.stopped => ("Creating", "Created"),
        None => ("Creating", "Started"),
        Some(_) if !service.needs_write() => ("Checking", "Up to date"),
        Some(_) if service.changes_definition() => ("Updating", "Updated"),
        Some(current) if service.retry || current.spec.stopped => ("Starting", "Started"),
        Some(_) => ("Restarting", "Restarted"),
    }
}

/// Writes the JSON events that `select` returns for each container of the service.
fn emit(
    ctx: &Context,
    service: &ServicePlan,
    select: impl Fn(&ContainerChange) -> Vec<Event>,
) -> Result<(), CliError> {
    if !ctx.has_events() {
        return Ok(());
    }
    ctx.emit(service.container_changes().iter().flat_map(select))
}

impl<'a> Display<'a> {
    pub(super) fn new(plan: &'a Plan, options: &'a DeployOptions) -> Self {
        let (announced, concluded) = (BTreeSet::new(), BTreeSet::new());
        Self { plan, options, announced, concluded, screen: Screen::default() }
    }

    fn row(&self, name: &'a str) -> &'a str {
        row_name(name, &self.plan.stack)
    }

    /// Prints a line above the progress lines.
    fn print(&mut self, ctx: &mut Context, line: &str) -> Result<(), CliError> {
        if ctx.is_terminal {
            self.screen.draw(ctx, &[])?;
        }
        ctx.print_step(line)
    }

    pub(super) fn writing(
        &mut self,
        ctx: &mut Context,
        service: &'a ServicePlan,
    ) -> Result<(), CliError> {
        let (name, (working, done)) = (service.name(), verbs(service));
        let is_final =
            self.options.goal == Goal::Written && (self.options.no_start || !service.needs_write());
        let (mark, state) = if is_final { (Mark::Done, done) } else { (Mark::Working, working) };
        ctx.show(self.row(name), mark, state);
        let line = match &service.current {
            Some(_) if !service.needs_write() => format!("Service {name} is up to date"),
            Some(current) if self.plan.defaults == Defaults::Swarm => {
                format!("Updating service {name} (id: {})", current.id)
            }
            _ => format!("{working} service {name}"),
        };
        emit(ctx, service, ContainerChange::before_write)?;
        self.print(ctx, &line)
    }

    pub(super) fn written(
        &mut self,
        ctx: &Context,
        service: &'a ServicePlan,
    ) -> Result<(), CliError> {
        emit(ctx, service, ContainerChange::after_write)?;
        if self.options.goal == Goal::Written && self.concluded.insert(service.name()) {
            emit(ctx, service, ContainerChange::on_success)?;
        }
        Ok(())
    }

    /// `is_underway` says that the dependency has not met the condition at a first look.
    pub(super) fn waiting(
        &mut self,
        ctx: &mut Context,
        (name, dependency): (&'a str, &str),
        condition: Condition,
        is_underway: bool,
    ) -> Result<(), CliError> {
        let goal = match condition {
            Condition::Started => "start",
            Condition::Healthy => "be healthy",
            Condition::Completed => "complete",
        };
        let state = format!("Waiting for {} to {goal}", row_name(dependency, &self.plan.stack));
        ctx.show(self.row(name), Mark::Working, &state);
        let line = format!("Waiting for service {dependency} to {goal}");
        if is_underway && !self.options.quiet && self.announced.insert(line.clone()) {
            self.print(ctx, &line)?;
        }
        Ok(())
    }

    pub(super) fn failed(&self, ctx: &Context, name: &'a str, state: &str) -> Result<(), CliError> {
        ctx.show(self.row(name), Mark::Failed, state);
        let mut named = self.plan.services.iter().filter(|service| service.name() == name);
        named.try_for_each(|service| emit(ctx, service, |container| container.on_failure(state)))
    }

    /// Writes the last JSON events of the services that have converged or failed.
    fn conclude(&mut self, ctx: &Context, all: &BTreeMap<&str, Progress>) -> Result<(), CliError> {
        for service in &self.plan.services {
            let Some(progress) = all.get(service.name()) else { continue };
            let has_settled = progress.converged || progress.failure.is_some();
            if !has_settled || !self.concluded.insert(service.name()) {
                continue;
            }
            match progress.failure {
                Some(_) => emit(ctx, service, |container| container.on_failure("Failed"))?,
                None => emit(ctx, service, ContainerChange::on_success)?,
            }
            if self.options.goal == Goal::Healthy && progress.satisfies(Condition::Healthy) {
                emit(ctx, service, ContainerChange::on_healthy)?;
            }
        }
        Ok(())
    }

    pub(super) fn draw(
        &mut self,
        ctx: &mut Context,
        all: &BTreeMap<&str, Progress>,
    ) -> Result<(), CliError> {
        if self.options.goal == Goal::Written {
            return Ok(());
        }
        if ctx.has_events() {
            return self.conclude(ctx, all);
        }
        if ctx.has_live_view() {
            for service in &self.plan.services {
                all.get(service.name()).inspect(|progress| self.advance_row(service, progress));
            }
            return Ok(());
        }
        if self.options.quiet {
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
        let shown = all.iter().filter(|(_, it)| shows_all || it.converged || it.pull.is_some());
        let lines: Vec<String> = shown.map(line).collect();
        self.screen.draw(ctx, &lines)
    }

    fn advance_row(&self, service: &'a ServicePlan, progress: &Progress) {
        let (name, (working, done)) = (self.row(service.name()), verbs(service));
        let pull = progress.pull.as_ref().filter(|_| !self.options.quiet);
        let state = match (&progress.failure, pull, &progress.obstacle) {
            (Some(_), ..) => return live_view::set(name, Mark::Failed, "Failed"),
            _ if progress.converged && progress.is_unhealthy => {
                return live_view::set(name, Mark::Failed, "Unhealthy");
            }
            _ if progress.converged => {
                let state = progress.outcome().unwrap_or(match self.options.goal {
                    Goal::Healthy => "Healthy",
                    _ => done,
                });
                return live_view::set(name, Mark::Done, state);
            }
            (_, Some(pull), _) => task_pull::state(pull),
            (.., Some(obstacle)) => format!("Retrying: {obstacle}"),
            _ if progress.satisfies(Condition::Started) => progress.awaited().to_owned(),
            _ => working.to_owned(),
        };
        live_view::set(name, Mark::Working, &state);
    }
}
