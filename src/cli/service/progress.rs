//! Waits for convergence after `create`, `update`, `scale` and `rollback`, showing progress.
//!
//! [`Watch`] is a pure state machine: it takes the daemon's state and the time, and returns lines
//! to show and the outcome. [`wait`] polls every [`POLL_MILLIS`], draws, and handles Ctrl-C, which
//! leaves the operation running. On a pipe, only changed lines are printed.

use std::os::fd::AsFd;
use std::time::Instant;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};

use super::path;
use super::watch::{End, Seen, Watch};
use crate::cli::CliError;
use crate::cli::client::Client;
use crate::cli::context::{Context, columns};
use crate::cli::error::plain;
use crate::cli::query::Filters;
use crate::cli::tasks::Names;
use crate::model::engine::node::Node;
use crate::model::engine::service::Service;
use crate::model::engine::task::Task;

/// Poll interval in milliseconds.
const POLL_MILLIS: u16 = 200;

/// Waits until a service converges. `name` is the name that the user typed.
pub fn wait(ctx: &mut Context, id: &str, name: &str, quiet: bool) -> Result<(), CliError> {
    let mut interrupted = SigSet::empty();
    interrupted.add(Signal::SIGINT);
    let signals = interrupted
        .thread_block()
        .and_then(|()| SignalFd::with_flags(&interrupted, SfdFlags::SFD_CLOEXEC))
        .map_err(|error| plain(format!("wait for signals: {error}")))?;
    let ended = watch(ctx, id, name, quiet, &signals);
    if let Err(error) = interrupted.thread_unblock() {
        return Err(plain(format!("wait for signals: {error}")));
    }
    ended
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
        let seen = look(&ctx.client, id)?;
        let millis = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        let end = watch.step(millis, &seen);
        if !quiet {
            screen.draw(ctx, &watch.lines(ctx.terminal, columns()))?;
        }
        for message in watch.take_messages(quiet) {
            ctx.error(&message)?;
            // The progress lines continue below the message.
            if ctx.terminal {
                screen.drawn.clear();
            }
        }
        match end {
            Some(End::Converged) => return Ok(()),
            Some(End::Failed(why)) => return Err(plain(why)),
            None => {}
        }
        let mut fds = [PollFd::new(signals.as_fd(), PollFlags::POLLIN)];
        match poll(&mut fds, PollTimeout::from(POLL_MILLIS)) {
            Ok(0) | Err(nix::errno::Errno::EINTR) => {}
            Ok(_) => {
                // Consume the signal, or it would kill the process once it is unblocked.
                signals
                    .read_signal()
                    .map_err(|error| plain(format!("wait for signals: {error}")))?;
                if !quiet {
                    ctx.line("Operation continuing in background.")?;
                    ctx.line(&format!("Use `skep service ps {name}` to check progress."))?;
                }
                return Ok(());
            }
            Err(error) => return Err(plain(format!("wait for signals: {error}"))),
        }
    }
}

fn look(client: &Client, id: &str) -> Result<Seen, CliError> {
    let service: Service = client.get(&path(id)).map_err(|error| super::not_found(error, id))?;
    let filters = Filters::default().with("service", id).with("_up-to-date", "true");
    let tasks: Vec<Task> = client.get(&filters.on("/tasks")?)?;
    let nodes: Vec<Node> = client.get("/nodes")?;
    // After a rollback the failed task is not up to date, so the list does not contain it.
    let failed = failed_task(client, &service);
    Ok(Seen { service, tasks, nodes, failed })
}

/// The task whose failure paused the service's update or rolled it back.
pub fn failed_task(client: &Client, service: &Service) -> Option<Task> {
    let (_, rest) = service.update_status.as_ref()?.message.split_once(" of task ")?;
    let id = rest.split(|c: char| !c.is_ascii_alphanumeric()).next()?;
    Names::new(client, false).find_task(id)
}

/// The lines currently on screen.
#[derive(Debug, Default)]
pub struct Screen {
    drawn: Vec<String>,
}

impl Screen {
    /// Redraws in place on a terminal; otherwise prints only new lines.
    pub fn draw(&mut self, ctx: &mut Context, lines: &[String]) -> Result<(), CliError> {
        if lines == self.drawn {
            return Ok(());
        }
        if ctx.terminal {
            if !self.drawn.is_empty() {
                ctx.bytes(format!("\x1b[{}A", self.drawn.len()).as_bytes())?;
            }
            for line in lines {
                ctx.bytes(b"\x1b[2K")?;
                ctx.line(line)?;
            }
            for _ in lines.len()..self.drawn.len() {
                ctx.bytes(b"\x1b[2K\n")?;
            }
            if lines.len() < self.drawn.len() {
                ctx.bytes(format!("\x1b[{}A", self.drawn.len() - lines.len()).as_bytes())?;
            }
        } else {
            for line in lines.iter().filter(|line| !self.drawn.contains(line)) {
                ctx.line(line)?;
            }
        }
        self.drawn = lines.to_vec();
        ctx.flush()
    }
}
