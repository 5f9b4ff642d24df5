//! Runs a process in a task's container, attached to this terminal or these streams.
//!
//! The main thread prints the process's output. A second thread forwards input and terminal
//! resizes. Both end with the command.

use std::io::{self, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use skep_model::engine::exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
use skep_model::engine::stream::{FRAME_HEADER, StdStream};

use super::Hangup;
use crate::args::exec::Exec;
use crate::client::{Client, encode};
use crate::context::Context;
use crate::error::{CliError, plain};
use crate::input::environment;

/// Size of the copy buffer.
const COPY_BUFFER_BYTES: usize = 32 << 10;

/// Ctrl-U and Ctrl-D, which end a shell whatever its line holds.
const END_OF_INPUT: &[u8] = b"\x15\x04";

/// Exit code used when the process's status is unknown.
const UNKNOWN_EXIT_CODE: u8 = 255;

/// Runs the process; its exit status is the command's. Without a command, attaches to the container.
pub(crate) fn run(args: &Exec, ctx: &mut Context) -> Result<(), CliError> {
    run_with(args, Hangup::Detach, ctx)
}

pub(super) fn run_with(args: &Exec, hangup: Hangup, ctx: &mut Context) -> Result<(), CliError> {
    let Some((target, cmd)) = args.words.split_first() else { return Err(CliError::Reported) };
    let attached = !args.detach;
    if args.tty && args.interactive && attached && !io::stdin().is_terminal() {
        return Err(plain("the input device is not a TTY"));
    }
    let size = if args.tty { terminal_size() } else { Vec::new() };
    let request = ExecCreate {
        user: args.user.clone().unwrap_or_default(),
        privileged: args.privileged,
        tty: args.tty,
        console_size: size.clone(),
        attach_stdin: args.interactive && attached,
        attach_stderr: attached,
        attach_stdout: attached,
        detach_keys: args.detach_keys.clone().unwrap_or_default(),
        env: environment::merge(&args.env_file, &args.env)?,
        working_dir: args.workdir.clone().unwrap_or_default(),
        cmd: cmd.to_vec(),
    };
    let query = if cmd.is_empty() { "?attach=1" } else { "" };
    let created: ExecCreated =
        ctx.client.post_json(&format!("/containers/{}/exec{query}", encode(target)), &request)?;
    let path = format!("/exec/{}", created.id);
    let start = ExecStart { detach: args.detach, tty: args.tty, console_size: size };
    if args.detach {
        return ctx.client.post(&format!("{path}/start"), &start).map(drop);
    }
    relay_streams(args, hangup, ctx, &path, &start)?;
    let inspected: ExecInspect = ctx.client.get(&format!("{path}/json"))?;
    match inspected.exit_code {
        Some(0) => Ok(()),
        // The user detached. Fail, so that a script does not mistake this for completion.
        None if inspected.running => Err(CliError::Detached),
        status => Err(CliError::Status(
            status.and_then(|status| u8::try_from(status).ok()).unwrap_or(UNKNOWN_EXIT_CODE),
        )),
    }
}

/// Relays input and output until the process exits.
fn relay_streams(
    args: &Exec,
    hangup: Hangup,
    ctx: &mut Context,
    path: &str,
    start: &ExecStart,
) -> Result<(), CliError> {
    let resize_signals = if args.tty { Some(watch_resizes()?) } else { None };
    let (socket, mut output) = ctx.client.upgrade(&format!("{path}/start"), start)?;
    let raw = if args.tty && args.interactive { RawModeGuard::enable() } else { None };
    let forwarder = InputForwarder {
        socket,
        client: ctx.client.clone(),
        path: path.to_owned(),
        forward_stdin: args.interactive,
        hangup,
        resize_signals,
    };
    let thread = std::thread::Builder::new().name("exec-input".to_owned());
    thread.spawn(move || forwarder.run()).map_err(CliError::Input)?;
    let result = if args.tty { copy_raw(&mut output, ctx) } else { copy_frames(&mut output, ctx) };
    drop(raw);
    result
}

/// Copies raw TTY output as it arrives.
fn copy_raw(output: &mut impl Read, ctx: &mut Context) -> Result<(), CliError> {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        match output.read(&mut buffer).map_err(connection_error)? {
            0 => return Ok(()),
            count => {
                ctx.write_bytes(&buffer[..count])?;
                ctx.flush()?;
            }
        }
    }
}

/// Demultiplexes frames to standard output and standard error.
fn copy_frames(output: &mut impl Read, ctx: &mut Context) -> Result<(), CliError> {
    loop {
        let mut header = [0; FRAME_HEADER];
        if output.read(&mut header[..1]).map_err(connection_error)? == 0 {
            return Ok(());
        }
        output.read_exact(&mut header[1..]).map_err(connection_error)?;
        let (stream, length) =
            StdStream::parse(header).map_err(|unknown| plain(unknown.to_string()))?;
        let mut chunk = output.take(u64::from(length));
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        loop {
            let count = chunk.read(&mut buffer).map_err(connection_error)?;
            if count == 0 {
                break;
            }
            match stream {
                StdStream::Stdin | StdStream::Stdout => ctx.write_bytes(&buffer[..count])?,
                // The output of a hook is a part of the progress.
                _ if ctx.has_events() => ctx.write_bytes(&buffer[..count])?,
                StdStream::Stderr | StdStream::SystemError => {
                    io::stderr().write_all(&buffer[..count]).map_err(CliError::Output)?;
                }
            }
        }
        ctx.flush()?;
    }
}

fn connection_error(source: io::Error) -> CliError {
    CliError::Connection { request: "exec".to_owned(), source }
}

/// This terminal's `[rows, columns]`; empty without a terminal.
pub(crate) fn terminal_size() -> Vec<u16> {
    let size = tcgetwinsize(io::stdout()).or_else(|_none| tcgetwinsize(io::stdin()));
    size.map(|size| vec![size.ws_row, size.ws_col]).unwrap_or_default()
}

/// Returns a signalfd for `SIGWINCH`. Threads spawned later inherit the blocked signal.
fn watch_resizes() -> Result<SignalFd, CliError> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGWINCH);
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)
        .and_then(|()| SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK))
        .map_err(|error| CliError::Input(error.into()))
}

/// Puts the terminal in raw mode and restores it on drop.
struct RawModeGuard(Termios);

impl RawModeGuard {
    fn enable() -> Option<Self> {
        let original = tcgetattr(io::stdin()).ok()?;
        let mut raw = original.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(Self(original))
    }
}

impl Drop for RawModeGuard {
    fn drop(&mut self) {
        if tcsetattr(io::stdin(), OptionalActions::Now, &self.0).is_err() {
            // The terminal is gone.
        }
    }
}

/// The state of the input thread.
struct InputForwarder {
    socket: UnixStream,
    client: Client,
    path: String,
    /// Whether standard input is forwarded to the process.
    forward_stdin: bool,
    hangup: Hangup,
    resize_signals: Option<SignalFd>,
}

impl InputForwarder {
    fn run(mut self) {
        let stdin = io::stdin();
        if !self.forward_stdin {
            self.close();
        }
        while self.forward_stdin || self.resize_signals.is_some() {
            let (mut has_input, mut resized) = (false, false);
            let mut polls = Vec::with_capacity(2);
            polls.extend(
                self.resize_signals.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)),
            );
            if self.forward_stdin {
                polls.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
            }
            if poll(&mut polls, PollTimeout::NONE).is_err() {
                continue;
            }
            for (index, poll) in polls.iter().enumerate() {
                let ready = poll.any().unwrap_or(true);
                if index == 0 && self.resize_signals.is_some() {
                    resized = ready;
                } else {
                    has_input = ready;
                }
            }
            if resized {
                self.resize();
            }
            if has_input {
                self.forward_input();
            }
        }
    }

    fn resize(&self) {
        // Drain pending signals; one resize covers them all.
        while let Some(Ok(Some(_))) = self.resize_signals.as_ref().map(SignalFd::read_signal) {}
        if let [rows, cols] = terminal_size()[..]
            && self.client.post_empty(&format!("{}/resize?h={rows}&w={cols}", self.path)).is_err()
        {
            // The process has just exited.
        }
    }

    /// Forwards available input, or signals EOF.
    fn forward_input(&mut self) {
        let mut buffer = vec![0; COPY_BUFFER_BYTES];
        // Bypass std's buffer, which would hold data that `poll` cannot see.
        let count = nix::unistd::read(io::stdin().as_fd(), &mut buffer).unwrap_or(0);
        // A shell discards the keys that arrive while it runs a command.
        let is_hangup = count == 0 && self.hangup == Hangup::Forward;
        while is_hangup && self.socket.write_all(END_OF_INPUT).is_ok() {
            std::thread::sleep(std::time::Duration::from_secs(1));
        }
        if count == 0 || self.socket.write_all(&buffer[..count]).is_err() {
            self.forward_stdin = false;
            self.close();
        }
    }

    fn close(&self) {
        if self.socket.shutdown(Shutdown::Write).is_err() {
            // The process has just exited.
        }
    }
}
