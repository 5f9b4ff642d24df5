//! `exec`: runs a process in a task's container, attached to this terminal or these streams.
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

use super::args::exec::Exec;
use super::client::{Client, encode};
use super::context::Context;
use super::error::{CliError, plain};
use super::service::environment;
use crate::model::engine::exec::{ExecCreate, ExecCreated, ExecInspect, ExecStart};
use crate::model::engine::stream::{FRAME_HEADER, StdStream};

/// Size of the copy buffer.
const COPY_BYTES: usize = 32 << 10;

/// Exit code used when the process's status is unknown.
const UNKNOWN: u8 = 255;

/// Runs the process; its exit status is the command's.
pub fn run(args: &Exec, ctx: &mut Context) -> Result<(), CliError> {
    let Some((target, cmd)) = args.words.split_first() else { return Err(CliError::Reported) };
    let attached = !args.detach;
    if args.tty && args.interactive && attached && !io::stdin().is_terminal() {
        return Err(plain("the input device is not a TTY"));
    }
    let size = if args.tty { window() } else { Vec::new() };
    let wanted = ExecCreate {
        user: args.user.clone().unwrap_or_default(),
        privileged: args.privileged,
        tty: args.tty,
        console_size: size.clone(),
        attach_stdin: args.interactive && attached,
        attach_stderr: attached,
        attach_stdout: attached,
        detach_keys: args.detach_keys.clone().unwrap_or_default(),
        env: environment::merged(&args.env_file, &args.env)?,
        working_dir: args.workdir.clone().unwrap_or_default(),
        cmd: cmd.to_vec(),
    };
    let made: ExecCreated =
        ctx.client.post_for(&format!("/containers/{}/exec", encode(target)), &wanted)?;
    let path = format!("/exec/{}", made.id);
    let start = ExecStart { detach: args.detach, tty: args.tty, console_size: size };
    if args.detach {
        return ctx.client.post(&format!("{path}/start"), &start).map(drop);
    }
    talk(args, ctx, &path, &start)?;
    let ended: ExecInspect = ctx.client.get(&format!("{path}/json"))?;
    match ended.exit_code {
        Some(0) => Ok(()),
        // The user detached. Fail, so that a script does not mistake this for completion.
        None if ended.running => Err(plain("read escape sequence")),
        status => Err(CliError::Status(
            status.and_then(|status| u8::try_from(status).ok()).unwrap_or(UNKNOWN),
        )),
    }
}

/// Relays input and output until the process exits.
fn talk(args: &Exec, ctx: &mut Context, path: &str, start: &ExecStart) -> Result<(), CliError> {
    let sizes = if args.tty { Some(resizes()?) } else { None };
    let (socket, mut said) = ctx.client.upgrade(&format!("{path}/start"), start)?;
    let raw = if args.tty && args.interactive { Raw::set() } else { None };
    let typing = Typing {
        socket,
        client: ctx.client.clone(),
        path: path.to_owned(),
        reads: args.interactive,
        sizes,
    };
    let thread = std::thread::Builder::new().name("exec-input".to_owned());
    thread.spawn(move || typing.run()).map_err(CliError::Input)?;
    let heard = if args.tty { copy(&mut said, ctx) } else { frames(&mut said, ctx) };
    drop(raw);
    heard
}

/// Copies raw TTY output as it arrives.
fn copy(said: &mut impl Read, ctx: &mut Context) -> Result<(), CliError> {
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        match said.read(&mut buffer).map_err(broken)? {
            0 => return Ok(()),
            count => {
                ctx.bytes(&buffer[..count])?;
                ctx.flush()?;
            }
        }
    }
}

/// Demultiplexes frames to standard output and standard error.
fn frames(said: &mut impl Read, ctx: &mut Context) -> Result<(), CliError> {
    loop {
        let mut header = [0; FRAME_HEADER];
        if said.read(&mut header[..1]).map_err(broken)? == 0 {
            return Ok(());
        }
        said.read_exact(&mut header[1..]).map_err(broken)?;
        let (from, length) =
            StdStream::parse(header).map_err(|unknown| plain(unknown.to_string()))?;
        let mut piece = said.take(u64::from(length));
        let mut buffer = vec![0; COPY_BYTES];
        loop {
            let count = piece.read(&mut buffer).map_err(broken)?;
            if count == 0 {
                break;
            }
            match from {
                StdStream::Stdin | StdStream::Stdout => ctx.bytes(&buffer[..count])?,
                StdStream::Stderr | StdStream::SystemError => {
                    io::stderr().write_all(&buffer[..count]).map_err(CliError::Output)?;
                }
            }
        }
        ctx.flush()?;
    }
}

fn broken(source: io::Error) -> CliError {
    CliError::Connection { request: "exec".to_owned(), source }
}

/// This terminal's `[rows, columns]`; empty without a terminal.
fn window() -> Vec<u16> {
    let size = tcgetwinsize(io::stdout()).or_else(|_none| tcgetwinsize(io::stdin()));
    size.map(|size| vec![size.ws_row, size.ws_col]).unwrap_or_default()
}

/// Returns a signalfd for `SIGWINCH`. Threads spawned later inherit the blocked signal.
fn resizes() -> Result<SignalFd, CliError> {
    let mut mask = SigSet::empty();
    mask.add(Signal::SIGWINCH);
    sigprocmask(SigmaskHow::SIG_BLOCK, Some(&mask), None)
        .and_then(|()| SignalFd::with_flags(&mask, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK))
        .map_err(|error| CliError::Input(error.into()))
}

/// Puts the terminal in raw mode and restores it on drop.
struct Raw(Termios);

impl Raw {
    fn set() -> Option<Self> {
        let before = tcgetattr(io::stdin()).ok()?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw).ok()?;
        Some(Self(before))
    }
}

impl Drop for Raw {
    fn drop(&mut self) {
        if tcsetattr(io::stdin(), OptionalActions::Now, &self.0).is_err() {
            // The terminal is gone.
        }
    }
}

/// The state of the input thread.
struct Typing {
    socket: UnixStream,
    client: Client,
    path: String,
    /// Whether standard input is forwarded to the process.
    reads: bool,
    sizes: Option<SignalFd>,
}

impl Typing {
    fn run(mut self) {
        let stdin = io::stdin();
        if !self.reads {
            self.close();
        }
        while self.reads || self.sizes.is_some() {
            let (mut typed, mut resized) = (false, false);
            let mut polls = Vec::with_capacity(2);
            polls.extend(self.sizes.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN)));
            if self.reads {
                polls.push(PollFd::new(stdin.as_fd(), PollFlags::POLLIN));
            }
            if poll(&mut polls, PollTimeout::NONE).is_err() {
                continue;
            }
            for (at, poll) in polls.iter().enumerate() {
                let ready = poll.any().unwrap_or(true);
                if at == 0 && self.sizes.is_some() {
                    resized = ready;
                } else {
                    typed = ready;
                }
            }
            if resized {
                self.resize();
            }
            if typed {
                self.pass();
            }
        }
    }

    fn resize(&self) {
        // Drain pending signals; one resize covers them all.
        while let Some(Ok(Some(_))) = self.sizes.as_ref().map(SignalFd::read_signal) {}
        if let [rows, cols] = window()[..]
            && self.client.post_empty(&format!("{}/resize?h={rows}&w={cols}", self.path)).is_err()
        {
            // The process has just exited.
        }
    }

    /// Forwards available input, or signals EOF.
    fn pass(&mut self) {
        let mut buffer = vec![0; COPY_BYTES];
        // Bypass std's buffer, which would hold data that `poll` cannot see.
        let count = nix::unistd::read(io::stdin().as_fd(), &mut buffer).unwrap_or(0);
        if count == 0 || self.socket.write_all(&buffer[..count]).is_err() {
            self.reads = false;
            self.close();
        }
    }

    fn close(&self) {
        if self.socket.shutdown(Shutdown::Write).is_err() {
            // The process has just exited.
        }
    }
}
