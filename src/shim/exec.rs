//! `skep shim exec`: supervises one process that a user runs in a container.
//!
//! It runs `runc exec`, inherits the new process as a child and reports its exit to the daemon.
//! When the control socket closes because the user or the daemon is gone, it hangs up the process.
//! After the user detaches ([`DETACH`]), the process runs until it or the container exits; the shim
//! also holds its terminal and drains it once the daemon stops reading.
//!
//! Invariant: the process stays an unreaped child until its exit is reported, so a signal never
//! reaches another process.

use std::ffi::OsString;
use std::io::{IoSlice, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::sys::signalfd::SignalFd;
use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nix::unistd::Pid;
use skep_base::exec_protocol::{DETACH, FAILED, PROCESS_FILE, STARTED};

use super::reap::{self, ChildExit};
use super::{KeyValueArgs, SetupError, child, context, parse_value};

/// Delay between SIGHUP and SIGKILL.
const HANGUP_GRACE: Duration = Duration::from_secs(10);

/// Maximum exits remembered before the process's pid is known.
const EARLY_EXITS_MAX: usize = 8;

/// `skep shim exec KEY VALUE…`; its standard input is the control socket.
struct Args {
    /// A private directory with `process.json`, removed after runc exits.
    dir: PathBuf,
    runc: PathBuf,
    runc_root: PathBuf,
    /// The container.
    id: OsString,
    tty: bool,
    /// How long `runc exec` may take.
    timeout: Duration,
}

struct Exec {
    args: Args,
    signals: SignalFd,
    /// The daemon's end of the control socket is open.
    daemon_connected: bool,
    /// The user has detached.
    detached: bool,
    console: Option<UnixListener>,
    /// The terminal's master. When its last holder closes it, the kernel hangs up the process.
    terminal: Option<OwnedFd>,
    runc: Option<Pid>,
    /// The user's process.
    pid: Option<Pid>,
    /// The deadline for killing runc or the process.
    deadline: Option<Instant>,
    early_exits: Vec<(Pid, ChildExit)>,
}

pub(super) fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let setup = parse(args).and_then(|args| Ok((args, super::daemonize()?)));
    let (args, signals) = match setup {
        Ok((args, Some(signals))) => (args, signals),
        Ok((_, None)) => return ExitCode::SUCCESS,
        Err(err) => return fail(std::io::stdin(), &err.to_string()),
    };
    let stdin = super::open_null()
        .and_then(|null| super::take_stdin(&null).map_err(context("duplicate the control socket")));
    let control = match stdin {
        Ok(control) => UnixStream::from(control),
        Err(err) => return fail(std::io::stdin(), &err.to_string()),
    };
    match Exec::start(args, signals, &control) {
        Ok(mut exec) => {
            while exec.run_once(&control) {}
            ExitCode::SUCCESS
        }
        Err(err) => fail(&control, &err.to_string()),
    }
}

/// Reports an error to the daemon, if it is still there.
fn fail(control: impl AsFd, reason: &str) -> ExitCode {
    report_failure(control, reason);
    ExitCode::FAILURE
}

fn report_failure(control: impl AsFd, reason: &str) {
    let text = [&[FAILED], reason.as_bytes()].concat();
    let (Ok(_) | Err(_)) = nix::unistd::write(control, &text);
}

fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Args, SetupError> {
    let pairs = KeyValueArgs::parse(args)?;
    Ok(Args {
        dir: pairs.path("dir")?,
        runc: pairs.path("runc")?,
        runc_root: pairs.path("runc-root")?,
        id: pairs.find("id").ok_or(SetupError::Missing("id"))?.to_owned(),
        tty: pairs.find("tty").is_some_and(|value| value == "1"),
        timeout: Duration::from_secs(parse_value(pairs.find("seconds"), "seconds")?),
    })
}

fn io_context(operation: &'static str) -> impl Fn(std::io::Error) -> SetupError {
    move |err| {
        let source = Errno::from_raw(err.raw_os_error().unwrap_or(nix::libc::EIO));
        SetupError::System { operation, source }
    }
}

impl Exec {
    /// Starts `runc exec` with the streams that come over the socket.
    fn start(args: Args, signals: SignalFd, control: &UnixStream) -> Result<Self, SetupError> {
        // Use relative paths, because a socket address is limited to 107 bytes.
        nix::unistd::chdir(&args.dir).map_err(context("change to the exec directory"))?;
        let streams =
            child::receive_fds(control).map_err(io_context("receive the standard streams"))?;
        let mut runc = Command::new(&args.runc);
        runc.arg("--root").arg(&args.runc_root);
        runc.args(["--log", child::RUNC_LOG, "--log-format", "json", "exec", "--detach"]);
        runc.args(["--process", PROCESS_FILE, "--pid-file", child::PID_FILE]);
        let mut console = None;
        if args.tty {
            console = Some(
                child::bind_console(Path::new(""))
                    .map_err(io_context("create a console socket"))?,
            );
            runc.args(["--console-socket", child::CONSOLE_SOCKET]);
        }
        let mut streams = streams.into_iter().map(Stdio::from);
        runc.stdin(streams.next().unwrap_or_else(Stdio::null));
        runc.stdout(streams.next().unwrap_or_else(Stdio::null));
        runc.stderr(streams.next().unwrap_or_else(Stdio::null));
        let runc = child::spawn(runc.arg(&args.id)).map_err(io_context("run runc"))?;
        let deadline = Some(Instant::now() + args.timeout);
        Ok(Self {
            args,
            signals,
            daemon_connected: true,
            detached: false,
            console,
            terminal: None,
            runc: Some(runc),
            pid: None,
            deadline,
            early_exits: Vec::new(),
        })
    }

    /// One loop iteration. Returns false when the shim should exit.
    fn run_once(&mut self, control: &UnixStream) -> bool {
        let mut polls = vec![PollFd::new(self.signals.as_fd(), PollFlags::POLLIN)];
        if self.daemon_connected {
            polls.push(PollFd::new(control.as_fd(), PollFlags::POLLIN));
        } else if let Some(terminal) = &self.terminal {
            polls.push(PollFd::new(terminal.as_fd(), PollFlags::POLLIN));
        }
        let remaining =
            self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        // Round up to avoid spinning through the last millisecond.
        let timeout = remaining.map_or(PollTimeout::NONE, |remaining| {
            PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
        });
        if poll(&mut polls, timeout).is_err() {
            return true;
        }
        let is_readable = polls.get(1).is_some_and(|poll| poll.any().unwrap_or(true));
        drop(polls);
        match is_readable {
            true if self.daemon_connected => self.read_control(control),
            true => self.drain(),
            false => {}
        }
        if self.deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            self.deadline = None;
            if let Some(runc) = self.runc {
                signal_group(runc, Signal::SIGKILL);
                let timeout = self.args.timeout.as_secs();
                report_failure(
                    control,
                    &format!("runc exec did not exit within {timeout} s and was killed"),
                );
                return false;
            }
            self.signal(Signal::SIGKILL);
        }
        self.reap(control)
    }

    fn read_control(&mut self, mut control: &UnixStream) {
        let mut message = [0];
        match control.read(&mut message) {
            Ok(1) if message[0] == DETACH => self.detached = true,
            Ok(1) => {}
            Ok(_) | Err(_) => {
                self.daemon_connected = false;
                self.hang_up();
            }
        }
    }

    /// Discards terminal output, so that the process does not block on it.
    fn drain(&mut self) {
        let mut bytes = [0; 4096];
        let read = self.terminal.as_ref().map(|terminal| nix::unistd::read(terminal, &mut bytes));
        match read {
            Some(Ok(1..) | Err(Errno::EAGAIN | Errno::EINTR)) => {}
            // All writers have closed the terminal.
            Some(Ok(_) | Err(_)) | None => self.terminal = None,
        }
    }

    /// Hangs up the process if the daemon has disconnected and the user has not detached.
    fn hang_up(&mut self) {
        if self.pid.is_some() && !self.daemon_connected && !self.detached {
            self.terminal = None;
            self.signal(Signal::SIGHUP);
            // A stopped process would not handle SIGHUP.
            self.signal(Signal::SIGCONT);
            self.deadline = Some(Instant::now() + HANGUP_GRACE);
        }
    }

    /// runc makes each process the leader of a session.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid {
            signal_group(pid, signal);
        }
    }

    /// Reaps exited children. Returns false if the user's process has exited or failed to start.
    fn reap(&mut self, control: &UnixStream) -> bool {
        // Drain the signalfd. Only child exits matter.
        while let Ok(Some(_)) = self.signals.read_signal() {}
        while let Some((pid, status)) = reap::reap_one() {
            if self.runc == Some(pid) {
                (self.runc, self.deadline) = (None, None);
                if !self.on_runc_exit(status == ChildExit::Exited(0), control) {
                    return false;
                }
            } else if self.pid == Some(pid)
                || self.pid.is_none() && self.early_exits.len() < EARLY_EXITS_MAX
            {
                self.early_exits.push((pid, status));
            }
        }
        let exited = self.early_exits.iter().find(|(pid, _)| Some(*pid) == self.pid);
        let Some((_, status)) = exited else { return true };
        match nix::unistd::write(control, &[status.code()]) {
            Ok(_) | Err(_) => false,
        }
    }

    /// Handles runc's exit. Returns whether the process started.
    fn on_runc_exit(&mut self, succeeded: bool, control: &UnixStream) -> bool {
        self.pid = if succeeded { child::read_pid(Path::new("")) } else { None };
        let reason = child::runc_message(Path::new(""));
        let master = self.console.take().map(|listener| child::receive_master(&listener));
        // The directory contains the environment, which may include secrets.
        if std::fs::remove_dir_all(&self.args.dir).is_err() {
            // It is removed with the task.
        }
        let reason = match (self.pid, master) {
            (None, _) => reason.unwrap_or_else(|| "runc logged no error".to_owned()),
            (Some(_), Some(Err(err))) => format!("runc sent no terminal: {err}"),
            (Some(_), Some(Ok(master))) => {
                let fds = [master.as_raw_fd()];
                send_started(control, &[ControlMessage::ScmRights(&fds)]);
                self.terminal = Some(master);
                self.hang_up();
                return true;
            }
            (Some(_), None) => {
                send_started(control, &[]);
                self.hang_up();
                return true;
            }
        };
        self.signal(Signal::SIGKILL);
        report_failure(control, &reason);
        false
    }
}

/// Signals the process group of an unreaped child, whose pid cannot have been reused.
fn signal_group(group: Pid, signal: Signal) {
    if killpg(group, signal).is_err() {
        // It has just exited.
    }
}

fn send_started(control: &UnixStream, ancillary: &[ControlMessage<'_>]) {
    let sent = sendmsg::<()>(
        control.as_raw_fd(),
        &[IoSlice::new(&[STARTED])],
        ancillary,
        MsgFlags::MSG_NOSIGNAL,
        None,
    );
    if sent.is_err() {
        // The daemon is gone, which the next iteration detects.
    }
}
