//! Shows the progress of a rollout: on the live view, in lines that a terminal redraws, or in plain lines.

use skep_base::collections::{BTreeMap, BTreeSet};
use skep_compose::stack::Defaults;
use skep_model::dependency::Condition;

use crate::context::{Context, columns};
use crate::deploy::options::{DeployOptions, Goal};
use crate::deploy::plan::Plan;
use crate::deploy::plan::services::ServicePlan;
use crate::deploy::spec::row_name;
use crate::deploy::wait::progress::Progress;
use crate::error::CliError;
use crate::live_view::{self, Mark};
use crate::output::screen::Screen;
use crate::output::task_pull;
use crate::text::ellipsis;

pub(super) struct Display<'a> {
    plan: &'a Plan,
    options: &'a DeployOptions,
    /// The messages that were printed and must not be repeated.
    announced: BTreeSet<String>,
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

impl<'a> Display<'a> {
    pub(super) fn new(plan: &'a Plan, options: &'a DeployOptions) -> Self {
        Self { plan, options, announced: BTreeSet::new(), screen: Screen::default() }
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
        self.print(ctx, &line)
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

    pub(super) fn failed(&self, ctx: &Context, name: &'a str, state: &str) {
        ctx.show(self.row(name), Mark::Failed, state);
    }

    pub(super) fn draw(
        &mut self,
        ctx: &mut Context,
        all: &BTreeMap<&str, Progress>,
    ) -> Result<(), CliError> {
        if self.options.goal == Goal::Written {
            return Ok(());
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
