//! `compose up` without `--detach`: follows the logs until the containers exit or the user interrupts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::project::key_of;
use super::replicas::{self, exit_code};
use super::{lifecycle, logs, signals};
use crate::base::collections::{BTreeMap, BTreeSet};
use crate::cli::args::compose::Up;
use crate::cli::args::service::Logs;
use crate::cli::client::Client;
use crate::cli::commands::service::logs::{ProjectStyle, run_for_project};
use crate::cli::commands::stack::cluster;
use crate::cli::commands::stack::progress::{describe, has_ended};
use crate::cli::context::Context;
use crate::cli::error::{CliError, error_line, plain};
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// How long to wait for the last log lines of a task that has ended.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// The command ends after this many polls without a task. A successor may appear one poll late.
const IDLE_POLLS: u32 = 3;

/// The shell's exit status after Ctrl-C.
const INTERRUPTED: u8 = 130;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

pub(super) struct Attached<'a> {
    args: &'a Up,
    project: String,
    /// The full names of the services to follow.
    names: Vec<String>,
    /// The tasks from before the deploy. Their earlier lines are not printed.
    earlier: BTreeSet<String>,
    /// The tasks whose end needs no further report.
    ended: BTreeSet<String>,
    /// The last reported error of each waiting task.
    errors: BTreeMap<String, String>,
    log_threads: BTreeMap<String, JoinHandle<()>>,
    /// The status of the container whose exit stops the others.
    abort_status: Option<u8>,
    /// The first status of the service of `--exit-code-from`.
    selected_status: Option<u8>,
    has_rejected_task: bool,
}

impl<'a> Attached<'a> {
    /// Call this before the deploy.
    pub(super) fn new(
        client: &Client,
        args: &'a Up,
        project: &str,
        names: Vec<String>,
    ) -> Result<Self, CliError> {
        let tasks: Vec<Task> = cluster::list(client, "/tasks", project)?;
        Ok(Self {
            args,
            project: project.to_owned(),
            names,
            ended: tasks.iter().filter(|it| has_ended(it)).map(|it| it.id.clone()).collect(),
            earlier: tasks.into_iter().map(|it| it.id).collect(),
            errors: BTreeMap::new(),
            log_threads: BTreeMap::new(),
            abort_status: None,
            selected_status: None,
            has_rejected_task: false,
        })
    }

    pub(super) fn follow(mut self, ctx: &mut Context) -> Result<(), CliError> {
        let mut services: Vec<Service> = cluster::list(&ctx.client, "/services", &self.project)?;
        services.retain(|it| self.names.contains(&it.spec.name));
        let (client, project, owned) = (ctx.client.clone(), self.project.clone(), services.clone());
        signals::on_interrupt(Box::new(move |_, count| {
            IS_INTERRUPTED.store(true, Ordering::Relaxed);
            if count > 1 {
                owned
                    .iter()
                    .for_each(|it| report(lifecycle::stop_containers(&client, &project, it, 0)));
            }
        }))?;
        let mut idle_polls = 0;
        while idle_polls < IDLE_POLLS {
            idle_polls = if self.poll(ctx, &services)? { 0 } else { idle_polls + 1 };
            let interrupted = IS_INTERRUPTED.load(Ordering::Relaxed).then_some(INTERRUPTED);
            if let Some(status) = self.abort_status.or(interrupted) {
                lifecycle::stop(ctx, &self.project, services.iter().collect(), None)?;
                self.poll(ctx, &services)?;
                if interrupted.is_none() && self.args.exit_code_from.is_some() {
                    break;
                }
                return exit_with(interrupted.unwrap_or(status));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if self.has_rejected_task {
            return Err(plain("a container could not be started"));
        }
        match (&self.args.exit_code_from, self.selected_status) {
            (Some(key), None) => Err(plain(format!("service {key} has ended without a status"))),
            (_, status) => exit_with(status.unwrap_or(0)),
        }
    }

    /// Follows new tasks and reports those that wait or have ended. Returns whether any is active.
    fn poll(&mut self, ctx: &mut Context, services: &[Service]) -> Result<bool, CliError> {
        let (tasks, _) = replicas::fetch_tasks(&ctx.client, &self.project)?;
        self.ended.retain(|id| tasks.iter().any(|task| task.id == *id));
        let mut is_active = false;
        for task in &tasks {
            let service = services.iter().find(|it| it.id == task.service_id);
            let Some(service) = service.filter(|_| !self.ended.contains(&task.id)) else {
                continue;
            };
            let has_run =
                replicas::is_running(task) || (has_ended(task) && exit_code(task).is_some());
            if has_run && !self.log_threads.contains_key(&task.id) {
                self.follow_log(&ctx.client, task, logs::prefix_width(services))?;
            }
            let error = &task.status.err;
            if !has_run && !error.is_empty() && self.errors.get(&task.id) != Some(error) {
                self.errors.insert(task.id.clone(), error.clone());
                ctx.print_error(&describe(task, service))?;
            }
            if has_ended(task) {
                self.report_exit(ctx, task, key_of(&service.spec))?;
            } else {
                is_active = true;
            }
        }
        Ok(is_active)
    }

    fn follow_log(&mut self, client: &Client, task: &Task, width: usize) -> Result<(), CliError> {
        let tty = task.spec.container_spec.as_ref().is_some_and(|it| it.tty);
        let options = Logs {
            follow: true,
            raw: self.args.no_log_prefix || tty,
            timestamps: self.args.timestamps,
            tail: self.earlier.contains(&task.id).then(|| "0".to_owned()),
            ..Logs::default()
        };
        let (route, project) = (format!("/tasks/{}/logs?", task.id), self.project.clone());
        let mut ctx = Context::with_client(client.clone());
        let thread = std::thread::Builder::new().spawn(move || {
            let style = ProjectStyle { name: &project, width };
            report(run_for_project(&route, tty, style, &options, &mut ctx));
        });
        self.log_threads.insert(task.id.clone(), thread.map_err(CliError::Output)?);
        Ok(())
    }

    fn report_exit(&mut self, ctx: &mut Context, task: &Task, key: &str) -> Result<(), CliError> {
        self.ended.insert(task.id.clone());
        self.errors.remove(&task.id);
        let (log, start) = (self.log_threads.remove(&task.id), Instant::now());
        while log.as_ref().is_some_and(|it| !it.is_finished()) && start.elapsed() < LOG_TIMEOUT {
            std::thread::sleep(POLL_INTERVAL / 10);
        }
        if let Some(status) = exit_code(task) {
            ctx.print_line(&format!("{key}-{} exited with code {status}", task.slot.max(1)))?;
        }
        self.has_rejected_task |= task.status.state == "rejected";
        // The deploy itself shuts down the tasks that it replaces.
        if task.status.state == "shutdown"
            && self.abort_status.is_none()
            && self.earlier.contains(&task.id)
        {
            return Ok(());
        }
        let (status, args) = (exit_code(task).unwrap_or(1), self.args);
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
        Ok(())
    }
}

/// Makes `status` the command's exit status.
pub(super) fn exit_with(status: u8) -> Result<(), CliError> {
    if status == 0 { Ok(()) } else { Err(CliError::Status(status)) }
}

/// Prints the error of a background thread.
pub(super) fn report(result: Result<(), CliError>) {
    if result.or_else(|error| error_line(&error.to_string())).is_err() {
        // Standard error is closed.
    }
}
