//! Waits for convergence after `create`, `update`, `scale` and `rollback`, showing progress.
//!
//! [`Watch`] is a pure state machine: it takes the daemon's state and the time, and returns lines
//! to show and the outcome. [`wait`] polls every [`POLL_INTERVAL_MILLIS`], draws, and handles Ctrl-C, which
//! leaves the operation running. On a pipe, only changed lines are printed.

use std::os::fd::AsFd;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::path;
use super::watch::{ServiceSnapshot, WaitOutcome, Watch};
use crate::cli::client::Client;
use crate::cli::client::query::Filters;
use crate::cli::commands::tasks::NameResolver;
use crate::cli::context::{Context, columns};
use crate::cli::error::{CliError, plain};
use crate::cli::node_warnings;
use crate::cli::output::age::parse_micros;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// Poll interval in milliseconds.
const POLL_INTERVAL_MILLIS: u16 = 200;

/// Waits until a service converges. `name` is the name that the user typed.
pub(crate) fn wait(ctx: &mut Context, id: &str, name: &str, quiet: bool) -> Result<(), CliError> {
    let mut sigint = SigSet::empty();
    sigint.add(Signal::SIGINT);
    let signals = sigint
        .thread_block()
        .and_then(|()| SignalFd::with_flags(&sigint, SfdFlags::SFD_CLOEXEC))
        .map_err(|error| plain(format!("wait for signals: {error}")))?;
    let result = watch(ctx, id, name, quiet, &signals);
    if let Err(error) = sigint.thread_unblock() {
        return Err(plain(format!("wait for signals: {error}")));
    }
    result
}

fn watch(
    ctx: &mut Context,
    id: &str,
    name: &str,
    quiet: bool,
    signals: &SignalFd,
) -> Result<(), CliError> {
    let start = Instant::now();
    let mut watch = Watch::new(name);
    let mut screen = Screen::default();
    ctx.flush()?;
    loop {
        let snapshot = fetch_snapshot(&ctx.client, id)?;
        if let Some(text) = super::schedule::describe(&snapshot.service) {
            return if quiet { Ok(()) } else { ctx.print_line(&format!("Schedule: {text}")) };
        }
        let millis = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let outcome = watch.step(millis, &snapshot);
        if !quiet {
            screen.draw(ctx, &watch.lines(ctx.is_terminal, columns()))?;
        }
        for message in watch.take_messages(quiet) {
            ctx.print_error(&message)?;
            // The progress lines continue below the message.
            if ctx.is_terminal {
                screen.drawn.clear();
            }
        }
        if outcome.is_some() {
            node_warnings::report_service(ctx, id, false)?;
        }
        match outcome {
            Some(WaitOutcome::Converged) => return Ok(()),
            Some(WaitOutcome::Failed(reason)) => return Err(plain(reason)),
            None => {}
        }
        let mut fds = [PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::from(POLL_INTERVAL_MILLIS)) {
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => {
                // Consume the signal, or it would kill the process once it is unblocked.
                signals
                    .read_signal()
                    .map_err(|error| plain(format!("wait for signals: {error}")))?;
                if !quiet {
                    ctx.print_line("Operation continuing in background.")?;
                    ctx.print_line(&format!("Use `skep service ps {name}` to check progress."))?;
                }
                return Ok(());
            }
            Err(error) => return Err(plain(format!("wait for signals: {error}"))),
        }
    }
}

fn fetch_snapshot(client: &Client, id: &str) -> Result<ServiceSnapshot, CliError> {
    let service: Service = client.get(&path(id)).map_err(|error| super::not_found(error, id))?;
    let filters = Filters::default().with("service", id).with("_up-to-date", "true");
    let tasks: Vec<Task> = client.get(&filters.append_to("/tasks")?)?;
    let nodes: Vec<Node> = client.get("/nodes")?;
    // After a rollback the failed task is not up to date, so the list does not contain it.
    let failed = failed_task(client, &service);
    Ok(ServiceSnapshot { service, tasks, nodes, failed })
}

/// The task whose failure paused the service's update or rolled it back.
pub(crate) fn failed_task(client: &Client, service: &Service) -> Option<Task> {
    if let Some(id) = service.failed_task() {
        return NameResolver::new(client, false).find_task(id);
    }
    service.update_status.as_ref().filter(|update| update.state == "rollback_completed")?;
    let path = Filters::default().with("service", &service.id).append_to("/tasks").ok()?;
    let tasks: Vec<Task> = client.get(&path).ok()?;
    rollback_cause(service, &Vec::from_iter(&tasks)).cloned()
}

/// The newest of the service's `tasks` that failed with the spec that a completed rollback has
/// replaced. Docker's status message names that task only until the rollback completes.
pub(crate) fn rollback_cause<'a>(service: &Service, tasks: &[&'a Task]) -> Option<&'a Task> {
    let update =
        service.update_status.as_ref().filter(|update| update.state == "rollback_completed")?;
    let started = parse_micros(update.started_at.as_deref()?);
    let created = |task: &&Task| parse_micros(&task.created_at);
    let earlier = tasks.iter().copied().filter(|task| created(task) < started);
    let replaced = &earlier.clone().max_by_key(created)?.spec;
    let has_failed = |task: &Task| !task.status.err.is_empty() || task.status.state == "complete";
    earlier.filter(|task| task.spec == *replaced && has_failed(task)).max_by_key(created)
}

/// The lines currently on screen.
#[derive(Debug, Default)]
pub(crate) struct Screen {
    drawn: Vec<String>,
}

impl Screen {
    /// Redraws in place on a terminal; otherwise prints only new lines.
    pub(crate) fn draw(&mut self, ctx: &mut Context, lines: &[String]) -> Result<(), CliError> {
        if lines == self.drawn {
            return Ok(());
        }
        if ctx.is_terminal {
            if !self.drawn.is_empty() {
                ctx.write_bytes(format!("\x1b[{}A", self.drawn.len()).as_bytes())?;
            }
            for line in lines {
                ctx.write_bytes(b"\x1b[2K")?;
                ctx.print_line(line)?;
            }
            for _ in lines.len()..self.drawn.len() {
                ctx.write_bytes(b"\x1b[2K\n")?;
            }
            if lines.len() < self.drawn.len() {
                ctx.write_bytes(format!("\x1b[{}A", self.drawn.len() - lines.len()).as_bytes())?;
            }
        } else {
            for line in lines.iter().filter(|line| !self.drawn.contains(line)) {
                ctx.print_line(line)?;
            }
        }
        self.drawn = lines.to_vec();
        ctx.flush()
    }
}
