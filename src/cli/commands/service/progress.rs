//! Waits for convergence after `create`, `update`, `scale` and `rollback`, showing progress.
//!
//! [`Watch`] is a pure state machine: it takes the daemon's state and the time, and returns lines
//! to show and the outcome. [`wait`] polls every [`POLL_INTERVAL`], draws, and handles Ctrl-C, which
//! leaves the operation running. Its result is then unknown, so the status is not 0.
//! On a pipe, only changed lines are printed.

use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use skep_model::engine::service::Service;

use super::path;
use super::watch::{ServiceSnapshot, WaitOutcome, Watch};
use crate::attach::signals::{self, INTERRUPTED};
use crate::client::Client;
use crate::client::query::Filters;
use crate::context::{Context, columns};
use crate::error::{CliError, exit_with, plain};
use crate::node_warnings;
use crate::output::screen::Screen;
use crate::tasks::failed_task;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Waits until a service converges. `name` is the name that the user typed.
pub(crate) fn wait(ctx: &mut Context, id: &str, name: &str, quiet: bool) -> Result<(), CliError> {
    wait_with(ctx, id, Watch::new(name), quiet)
}

/// Waits until `watch` has an outcome.
pub(crate) fn wait_with(
    ctx: &mut Context,
    id: &str,
    watch: Watch,
    quiet: bool,
) -> Result<(), CliError> {
    signals::deferring(Signal::SIGINT.into(), |it| poll_service(ctx, id, watch, quiet, it))
}

fn poll_service(
    ctx: &mut Context,
    id: &str,
    mut watch: Watch,
    quiet: bool,
    is_interrupted: &dyn Fn() -> bool,
) -> Result<(), CliError> {
    let start = Instant::now();
    let mut screen = Screen::default();
    ctx.flush()?;
    loop {
        let snapshot = fetch_snapshot(&ctx.client, id)?;
        if let Some(text) = crate::output::schedule::describe(&snapshot.service) {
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
        std::thread::sleep(POLL_INTERVAL);
        if is_interrupted() {
            if !quiet {
                let name = watch.name();
                ctx.print_line("Operation continuing in background.")?;
                ctx.print_line(&format!("Use `skep service ps {name}` to check progress."))?;
            }
            return exit_with(INTERRUPTED);
        }
    }
}

fn fetch_snapshot(client: &Client, id: &str) -> Result<ServiceSnapshot, CliError> {
    let service: Service = client.get(&path(id)).map_err(|error| super::not_found(error, id))?;
    let filters = Filters::default().with("service", id).with("_up-to-date", "true");
    let tasks = crate::tasks::fetch(client, &filters)?;
    // After a rollback the failed task is not up to date, so the list does not contain it.
    let failed = failed_task(client, &service);
    Ok(ServiceSnapshot { service, tasks, failed })
}
