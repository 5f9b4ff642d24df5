//! Shows the progress of a rollout until the leader has ended it. The rollout does not depend on this
//! command, which only passes a Ctrl-C on.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use skep_base::escape;
use skep_model::engine::rollout::{ActionKind, RolloutAction, RolloutEvent, RolloutStatus};
use skep_model::engine::task::Task;
use skep_model::problem::Problem;
use skep_model::rollout::{EventKind, Phase};

use crate::attach::signals::{INTERRUPTED, ignore_hangup, on_interrupt};
use crate::client::project::ProjectClient;
use crate::context::{Context, Destination};
use crate::deploy::spec::row_name;
use crate::error::{CliError, error_line, plain, report};
use crate::images::NODE_TIMEOUT_SECS;
use crate::live_view::{self, Mark};
use crate::output::log_stream::copy_frames;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How many lines of a failed task are printed.
const LOG_LINES: u32 = 10;

/// The exit status after SIGTERM.
const TERMINATED: i32 = 143;

static IS_INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// The first Ctrl-C aborts the rollout. A second one, or SIGTERM, only ends this command: the host may
/// be shutting down, which is no reason to undo an update. A hangup does not end it.
#[expect(clippy::exit, reason = "the main thread may be waiting for the leader")]
pub(super) fn handle_signals() -> Result<(), CliError> {
    static IS_HANDLED: AtomicBool = AtomicBool::new(false);
    if IS_HANDLED.swap(true, Ordering::Relaxed) {
        return Ok(());
    }
    ignore_hangup()?;
    on_interrupt(Box::new(|signal, _| {
        if signal == Signal::SIGTERM {
            std::process::exit(TERMINATED);
        }
        if IS_INTERRUPTED.swap(true, Ordering::Relaxed) {
            std::process::exit(INTERRUPTED.into());
        }
        report(error_line("Ending the update; press Ctrl-C again to leave that to the leader"));
    }))
}

pub(super) fn is_interrupted() -> bool {
    IS_INTERRUPTED.load(Ordering::Relaxed)
}

/// The error that only sets the exit status of a failed update.
pub(super) fn failure_status() -> CliError {
    CliError::Status(if is_interrupted() { INTERRUPTED } else { 1 })
}

/// The project's last rollout, once that is not running. `last` is its state from an earlier request.
pub(super) fn await_idle(
    project: &str,
    mut last: Option<RolloutStatus>,
    ctx: &mut Context,
) -> Result<Option<RolloutStatus>, CliError> {
    while let Some(running) = last.take_if(|status| status.phase.is_running()) {
        let subject =
            running.revision.map_or("images".to_owned(), |it| format!("revision {}", it.number));
        ctx.print_error(&format!("Waiting for the running update of {project} ({subject})"))?;
        follow(project, running, ctx)?;
        last = ProjectClient::new(&ctx.client, project, &[]).rollout()?;
    }
    Ok(last)
}

/// Returns the last state of this rollout. Fails if the leader stays out of reach.
pub(super) fn follow(
    project: &str,
    mut status: RolloutStatus,
    ctx: &mut Context,
) -> Result<RolloutStatus, CliError> {
    let ctx = &mut ctx.for_progress();
    let record = ProjectClient::new(&ctx.client, project, &[]);
    let mut display = Display { project, shown: 0, rows: BTreeMap::new() };
    let (patience, mut answered) = (status.options.wait_timeout_secs, Instant::now());
    loop {
        display.update(&status, ctx)?;
        if !status.phase.is_running() {
            return Ok(status);
        }
        std::thread::sleep(POLL_INTERVAL);
        let fetched = if is_interrupted() && status.phase == Phase::Applying {
            let abort =
                RolloutAction { id: status.id.clone(), kind: ActionKind::Abort, ..<_>::default() };
            record.act_on_rollout(&abort).map(Some).or_else(|_ended| record.rollout())
        } else {
            record.rollout()
        };
        match fetched {
            Ok(Some(current)) if current.id == status.id => {
                (status, answered) = (current, Instant::now())
            }
            Ok(_) => {
                let problem = Problem::new("another command has started the next update already");
                return Err(plain(problem.run("see", "skep check --cluster")));
            }
            // The daemon may be restarting, or the managers may be electing a leader.
            Err(_) if answered.elapsed().as_secs() < patience => {}
            Err(error) => {
                let note =
                    "\nThe leader goes on with the update. Run this command again to follow it.";
                return Err(plain(error.problem().suffixed(note)));
            }
        }
    }
}

struct Display<'a> {
    project: &'a str,
    /// The number of events that were shown.
    shown: usize,
    /// For each service that has started: its final text, and since when it is ready.
    rows: BTreeMap<String, (&'static str, Option<Instant>)>,
}

impl Display<'_> {
    fn update(&mut self, status: &RolloutStatus, ctx: &mut Context) -> Result<(), CliError> {
        for event in status.events.iter().skip(self.shown) {
            self.show(event, status, ctx)?;
        }
        self.shown = status.events.len();
        for (service, (done, ready_since)) in &self.rows {
            let Some(since) = ready_since else { continue };
            let left = status.options.monitor_secs.saturating_sub(since.elapsed().as_secs());
            let row = row_name(service, self.project);
            if status.phase == Phase::Applying && left > 0 && *done != "Started" {
                live_view::set(row, Mark::Working, &format!("Watching, {left} s left"));
            } else {
                live_view::set(row, Mark::Done, done);
            }
        }
        Ok(())
    }

    fn show(
        &mut self,
        RolloutEvent { kind, subject, detail, .. }: &RolloutEvent,
        status: &RolloutStatus,
        ctx: &mut Context,
    ) -> Result<(), CliError> {
        let note = |text: String| Problem::new(text).about_all(subject.split(", ")).single_line();
        let (verb, done) = match kind {
            EventKind::Creating => ("Creating", "Created"),
            EventKind::Updating => ("Updating", "Updated"),
            EventKind::Restarting => ("Restarting", "Restarted"),
            EventKind::RollingBack => ("Rolling back", "Rolled back"),
            EventKind::Starting => ("Starting", "Started"),
            EventKind::Stopping => ("Stopping", "Stopped"),
            EventKind::Removing => ("Removing", "Removed"),
            EventKind::Ready => {
                self.rows.entry(subject.clone()).and_modify(|row| row.1 = Some(Instant::now()));
                return Ok(());
            }
            EventKind::Closed => return ctx.print_step("Closing the project to its clients"),
            EventKind::Opened => return ctx.print_step("Opening the project to its clients"),
            EventKind::CreatingPoint => {
                return ctx.print_note(&note(format!("Creating a restore point of {subject}")));
            }
            EventKind::UpdatingStandby => {
                return ctx.print_note(&note(format!("Updating the standby of {subject}")));
            }
            EventKind::Restoring => {
                return ctx.print_note(&note(format!("Restoring {subject} as of {detail}")));
            }
            EventKind::Warning => return ctx.warn(detail),
            EventKind::Failed => return self.show_failure(status, ctx),
        };
        let ready_since = (*kind == EventKind::Removing).then(Instant::now);
        self.rows.insert(subject.clone(), (done, ready_since));
        ctx.show(row_name(subject, self.project), Mark::Working, verb);
        ctx.print_step(&format!("{verb} service {subject}"))
    }

    fn show_failure(&mut self, status: &RolloutStatus, ctx: &mut Context) -> Result<(), CliError> {
        if self.rows.remove(&status.failed_service).is_some() {
            live_view::set(row_name(&status.failed_service, self.project), Mark::Failed, "Failed");
        }
        report(Err(plain(status.failure.clone())));
        if !status.failed_task.is_empty() {
            // The rollback may have removed the task already.
            report(
                print_log(ctx, &status.failed_task)
                    .or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) }),
            );
        }
        match status.revision {
            Some(revision) if !matches!(status.phase, Phase::Halting | Phase::Halted) => {
                ctx.print_error(&format!("Rolling back revision {}", revision.number))
            }
            _ => Ok(()),
        }
    }
}

/// Prints the last lines of a task. `compose logs` omits them after a rollback.
fn print_log(ctx: &Context, id: &str) -> Result<(), CliError> {
    let task: Task = ctx.client.get(&format!("/tasks/{id}"))?;
    let path = format!("/tasks/{id}/logs?stdout=1&stderr=1&tail={LOG_LINES}");
    let log =
        ctx.client.follow(&path, NODE_TIMEOUT_SECS, Duration::from_secs(NODE_TIMEOUT_SECS))?;
    let (mut log, ctx) = (BufReader::new(log), &mut ctx.redirected(Destination::Stderr));
    let quote = |line: &[u8]| {
        format!("  | {}\n", escape::single_line(String::from_utf8_lossy(line).trim_end()))
    };
    if task.spec.container_spec.is_some_and(|container| container.tty) {
        let mut lines = log.split(b'\n').map_while(Result::ok);
        return lines.try_for_each(|line| ctx.print(&quote(&line)));
    }
    copy_frames(&mut log, ctx, true, |line| quote(line).into_bytes())
}
