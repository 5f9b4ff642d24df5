//! Runs a process in a task's container, attached to this terminal or these streams.
//!
//! The main thread prints the process's output. Other threads forward input and terminal resizes.
//! They end with the command.

use std::io::{self, IsTerminal, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use skep_model::engine::exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
use skep_model::engine::stream::{FRAME_HEADER, StdStream};

use super::{Hangup, signals};
use crate::args::exec::Exec;
use crate::client::encode;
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
    if args.tty {
        let (client, path) = (ctx.client.clone(), path.to_owned());
        signals::on_resize(move || {
            if let [rows, cols] = terminal_size()[..]
                && client.post_empty(&format!("{path}/resize?h={rows}&w={cols}")).is_err()
            {
                // The process has not started yet, or has just exited.
            }
        })?;
    }
    let (socket, mut output) = ctx.client.upgrade(&format!("{path}/start"), start)?;
    let raw = if args.tty && args.interactive { RawModeGuard::enable() } else { None };
    let has_input = args.interactive;
    let forward = move || {
        if has_input {
            forward_input(&socket, hangup);
        }
        if socket.shutdown(Shutdown::Write).is_err() {
            // The process has just exited.
        }
    };
    let thread = std::thread::Builder::new().name("exec-input".to_owned());
    thread.spawn(forward).map_err(CliError::Input)?;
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

/// Forwards standard input until it ends, or until the process takes no more.
fn forward_input(mut socket: &UnixStream, hangup: Hangup) {
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    loop {
        // std's reader would keep standard input locked after the process has exited.
        match nix::unistd::read(io::stdin(), &mut buffer) {
            Ok(count @ 1..) if socket.write_all(&buffer[..count]).is_ok() => {}
            Ok(1..) => return,
            Err(nix::Error::EINTR) => {}
            // Another program has made the shared descriptor non-blocking.
            Err(nix::Error::EAGAIN) => std::thread::sleep(Duration::from_millis(10)),
            Ok(0) | Err(_) => break,
        }
    }
    // A shell discards the keys that arrive while it runs a command.
    while hangup == Hangup::Forward && socket.write_all(END_OF_INPUT).is_ok() {
        std::thread::sleep(Duration::from_secs(1));
    }
}
