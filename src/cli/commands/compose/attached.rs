//! `compose up` without `--detach`: watches the containers from before the first write until they
//! have exited, one of them aborts the command, or the user interrupts it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use skep_compose::node::Value;
use skep_compose::project::Project;
use skep_compose::stack::Stack;
use skep_model::engine::service::Service;
use skep_model::engine::state::RunState;
use skep_model::problem::Problem;
use skep_model::verdict::Verdict;

use super::follower::{Follower, Outage, State, Style};
use super::logs;
use crate::args::compose::Up;
use crate::attach::signals::{self, INTERRUPTED};
use crate::client::Client;
use crate::context::Context;
use crate::deploy::apply::replacement;
use crate::deploy::apply::stop;
use crate::deploy::options::DeployOptions;
use crate::deploy::select::{full_names, position};
use crate::deploy::spec::key_of;
use crate::deploy::spec::row_name;
use crate::deploy::wait::replicas;
use crate::deploy::wait::snapshot::Snapshot;
use crate::deploy::{cluster, deploy_observed};
use crate::error::{CliError, exit_with, plain, report};
use crate::live_view::{self, Mark};
use crate::message::{own_name, own_names, with_own_names};
use crate::output::age::parse_micros;
use crate::output::task_pull;
use crate::tasks::{ObservedTask, explain};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The command ends after this many polls without a task. A successor may appear one poll late.
const IDLE_POLLS: u32 = 3;

/// How long the tasks of a service may fail to start before the command gives up.
const RETRY_PERIOD: Duration = Duration::from_secs(15);

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Whether the exit of one container can stop the others.
pub(super) const fn aborts(args: &Up) -> bool {
    args.abort_on_container_exit || args.abort_on_container_failure || args.exit_code_from.is_some()
}

pub(super) struct Attached<'a> {
    args: &'a Up,
    project: String,
    /// The full names of the services whose exits count, and which stop with the command.
    names: Vec<String>,
    /// Those of the services whose logs are printed.
    logged: Vec<String>,
    follower: Follower,
    /// The tasks from before the deploy. `None` before the first poll.
    earlier: Option<BTreeSet<String>>,
    /// The tasks whose end has been handled.
    ended: BTreeSet<String>,
    /// The services from before the deploy.
    previous: Vec<Service>,
    /// The last reported error of each service whose task waits or cannot start.
    errors: BTreeMap<String, String>,
    /// Since when the tasks of each service have failed without running.
    unstartable: BTreeMap<String, Instant>,
    /// The services without `restart` whose program has failed.
    failed: BTreeSet<String>,
    /// The status of the container whose exit stops the others.
    abort_status: Option<u8>,
    /// The first status of the service of `--exit-code-from`.
    selected_status: Option<u8>,
    has_rejected_task: bool,
    /// The output of a task that has ended is not completely printed.
    is_printing: bool,
}

impl<'a> Attached<'a> {
    pub(super) fn new(args: &'a Up, project: &Project, stack: &Stack) -> Result<Self, CliError> {
        args.attach
            .iter()
            .chain(&args.no_attach)
            .try_for_each(|it| position(stack, it).map(drop))?;
        let mut names =
            full_names(stack, if args.attach_dependencies { &[] } else { &args.services });
        names
            .retain(|name| stack.services.iter().any(|it| it.spec.name == *name && !it.is_skipped));
        let mut logged = Vec::new();
        for ((key, file), service) in project.root.entries_at("services").zip(&stack.services) {
            let (name, key) = (&service.spec.name, key.to_owned());
            let is_hidden = file.get("attach").is_some_and(|it| it.value == Value::Bool(false));
            let by_default = args.attach.is_empty() && names.contains(name) && !is_hidden;
            if (by_default || args.attach.contains(&key)) && !args.no_attach.contains(&key) {
                logged.push(name.clone());
            }
        }
        let specs = stack.services.iter().map(|it| &it.spec).filter(|it| logged.contains(&it.name));
        let width = (!args.no_log_prefix).then(|| logs::prefix_width(specs));
        let style = Style { width, timestamps: args.timestamps, merges_streams: false };
        Ok(Self {
            args,
            project: stack.name.clone(),
            names,
            logged,
            follower: Follower::new(style, None),
            earlier: None,
            ended: BTreeSet::new(),
            previous: Vec::new(),
            errors: BTreeMap::new(),
            unstartable: BTreeMap::new(),
            failed: BTreeSet::new(),
            abort_status: None,
            selected_status: None,
            has_rejected_task: false,
            is_printing: false,
        })
    }

    pub(super) fn run(
        mut self,
        ctx: &mut Context,
        stack: Stack,
        options: &DeployOptions,
    ) -> Result<(), CliError> {
        let deployed = deploy_observed(ctx, stack, options, &mut |ctx| {
            self.poll(ctx)?;
            Ok(self.early_status().is_none())
        });
        if deployed.is_err() && self.earlier.is_none() {
            return deployed;
        }
        let (mut idle_polls, mut outage) = (0, Outage::default());
        while deployed.is_ok() && idle_polls < IDLE_POLLS && self.early_status().is_none() {
            let is_active = outage.tolerate(self.poll(ctx))?.unwrap_or(true);
            idle_polls = if is_active { 0 } else { idle_polls + 1 };
            if self.unstartable.values().any(|since| since.elapsed() >= RETRY_PERIOD) {
                return Err(self.undo_unstartable(ctx)?);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let unstarted =
            (!self.unstartable.is_empty()).then(|| self.undo_unstartable(ctx)).transpose()?;
        let status = self.early_status();
        if status.is_some() {
            let services = list(&ctx.client, &self.project, &self.names)?;
            stop::stop(ctx, &self.project, services.iter().collect(), self.args.timeout)?;
        }
        self.poll(ctx)?;
        while self.is_printing {
            std::thread::sleep(POLL_INTERVAL / 4);
            self.poll(ctx)?;
        }
        match (status, &self.args.exit_code_from, self.selected_status) {
            _ if IS_INTERRUPTED.load(Ordering::Relaxed) => exit_with(INTERRUPTED),
            (Some(status), None, _) | (_, _, Some(status)) if status != 0 => exit_with(status),
            _ if deployed.is_err() => deployed,
            _ if self.has_rejected_task => {
                Err(unstarted.unwrap_or_else(|| plain("a container could not be started")))
            }
            (_, Some(key), None) => Err(plain(format!("service {key} has ended without a status"))),
            (None, ..) if !self.failed.is_empty() => Err(self.describe_failed()),
            _ => Ok(()),
        }
    }

    fn early_status(&self) -> Option<u8> {
        self.abort_status.or(IS_INTERRUPTED.load(Ordering::Relaxed).then_some(INTERRUPTED))
    }

    fn describe_failed(&self) -> CliError {
        let names = Vec::from_iter(self.failed.iter().cloned());
        plain(format!("these services have failed: {}", own_names(&names)))
    }

    /// A second interrupt kills the containers.
    fn handle_interrupts(&self, client: &Client) -> Result<(), CliError> {
        let (client, project, names) = (client.clone(), self.project.clone(), self.names.clone());
        signals::on_interrupt(Box::new(move |_, count| {
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
            if count > 1 {
                for service in list(&client, &project, &names).unwrap_or_default() {
                    report(stop::stop_containers(&client, &project, &service.id, 0));
                }
            }
        }))
    }

    /// Reports the tasks that wait or have ended. Returns whether any is active.
    fn poll(&mut self, ctx: &mut Context) -> Result<bool, CliError> {
        let mut state = State::fetch(&ctx.client, &self.project)?;
        if self.earlier.is_none() {
            self.handle_interrupts(&ctx.client)?;
            self.previous.clone_from(&state.services);
            self.earlier = Some(state.tasks.iter().map(|it| it.id.clone()).collect());
            self.ended
                .extend(state.tasks.iter().filter(|it| it.has_ended()).map(|it| it.id.clone()));
        }
        advance_rows(&state, &self.project);
        self.ended.retain(|id| state.tasks.iter().any(|task| task.id == *id));
        let mut tasks: Vec<_> =
            state.tasks.iter().filter(|it| !self.ended.contains(&it.id)).collect();
        tasks.sort_by_key(|it| parse_micros(&it.status.timestamp));
        for task in tasks {
            let Some(service) =
                state.service_of(task).filter(|it| self.names.contains(&it.spec.name))
            else {
                continue;
            };
            self.report_obstacle(ctx, task, service)?;
            if task.has_ended() {
                self.handle_exit(task, service);
            }
        }
        let is_active = |service: &Service| {
            self.names.contains(&service.spec.name)
                && replicas::of(service, &state.tasks).iter().any(|it| it.state != RunState::Exited)
        };
        let is_active = state.services.iter().any(is_active);
        state.services.retain(|it| self.logged.contains(&it.spec.name));
        self.is_printing = self.follower.poll(&ctx.client, &state)?;
        Ok(is_active)
    }

    fn report_obstacle(
        &mut self,
        ctx: &mut Context,
        task: &ObservedTask,
        Service { spec, .. }: &Service,
    ) -> Result<(), CliError> {
        if task.verdict.has_process() || task.exit_code().is_some() {
            if self.earlier.iter().all(|it| !it.contains(&task.id)) {
                self.errors.remove(&spec.name);
                self.unstartable.remove(&spec.name);
            }
            return Ok(());
        }
        if task.verdict == Verdict::Failed {
            self.unstartable.entry(spec.name.clone()).or_insert_with(Instant::now);
        }
        let error = format!("service {}: {}", own_name(&spec.name), with_own_names(&explain(task)));
        if task.status.err.is_empty() || self.errors.get(&spec.name) == Some(&error) {
            return Ok(());
        }
        ctx.print_error(&error)?;
        self.errors.insert(spec.name.clone(), error);
        Ok(())
    }

    /// Returns the error for the services that cannot start, after giving them their definitions back.
    fn undo_unstartable(&self, ctx: &Context) -> Result<CliError, CliError> {
        let (mut lines, now) = (Vec::new(), Snapshot::fetch(&ctx.client, &self.project)?);
        for name in self.unstartable.keys() {
            ctx.show(row_name(name, &self.project), Mark::Failed, "Failed");
            let old = self.previous.iter().find(|it| it.spec.name == *name);
            let is_undone = old.map_or(Ok(false), |old| replacement::undo(ctx, old, &now))?;
            let undone = if is_undone { replacement::UNDONE } else { "" };
            lines.push(
                Problem::new(format!("a container of service {name} could not be started{undone}"))
                    .about(name),
            );
        }
        Ok(plain(Problem::join(lines, "\n")))
    }

    fn handle_exit(&mut self, task: &ObservedTask, service: &Service) {
        self.ended.insert(task.id.clone());
        let (name, key) = (&service.spec.name, key_of(&service.spec));
        let (status, args) = (task.exit_code().unwrap_or(1), self.args);
        self.has_rejected_task |= task.verdict == Verdict::Failed && task.exit_code().is_none();
        let policy = service.spec.task_template.restart_policy.as_ref();
        if task.verdict != Verdict::Failed {
            self.failed.remove(name);
        } else if policy.is_some_and(|it| it.on_interruption) {
            self.failed.insert(name.clone());
        }
        // The deploy itself shuts down the tasks that it replaces.
        let is_earlier = self.earlier.iter().any(|it| it.contains(&task.id));
        if task.verdict == Verdict::Stopped && self.abort_status.is_none() && is_earlier {
            return;
        }
        if args.exit_code_from.as_deref() == Some(key) {
            self.selected_status.get_or_insert(status);
        }
        // Other services wait for a job to complete.
        let is_expected = task.job_iteration.is_some() && self.selected_status.is_none();
        let on_any_exit = args.abort_on_container_exit
            || (args.exit_code_from.is_some() && !args.abort_on_container_failure);
        let aborts = if status == 0 {
            on_any_exit && !is_expected
        } else {
            on_any_exit || args.abort_on_container_failure
        };
        if aborts {
            self.abort_status.get_or_insert(status);
        }
    }
}

/// Follows the services that the deploy has written until they start.
fn advance_rows(state: &State, project: &str) {
    for service @ Service { spec, .. } in &state.services {
        let replicas = replicas::of(service, &state.tasks);
        let tasks = || replicas.iter().map(|it| it.task);
        let has_started = match replicas.is_empty() {
            true => !spec.schedule.is_empty() || spec.mode.count() == Some(0),
            false => tasks().all(|it| it.spec == spec.task_template && it.verdict.has_started()),
        };
        let name = row_name(&spec.name, project);
        match task_pull::combined(tasks().map(|it| &**it)) {
            _ if has_started => live_view::advance(name, Mark::Done, "Started"),
            Some(pull) => live_view::advance(name, Mark::Working, &task_pull::state(&pull)),
            None => {}
        }
    }
}

fn list(client: &Client, project: &str, names: &[String]) -> Result<Vec<Service>, CliError> {
    let mut services: Vec<Service> = cluster::list(client, "/services", project)?;
    services.retain(|it| names.contains(&it.spec.name));
    Ok(services)
}
