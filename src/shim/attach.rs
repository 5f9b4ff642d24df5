//! Connects the program of a one-off task to a client's streams. Both halves run in the container.
//! Only the `compose run` of releases 0.7.0 and 0.8.0 uses this.
//!
//! The container's first process waits on an abstract socket. The client starts a second process
//! with `exec`, which passes its standard streams and its terminal over that socket. The first
//! process then becomes the program, which so is PID 1 and determines the task's exit status.
//!
//! **Invariant:** the program never runs without a client, so a task that is started again after a
//! reboot or on another node does not repeat it.

use std::ffi::OsString;
use std::io::{self, IoSlice, IsTerminal};
use std::os::fd::{AsFd, AsRawFd};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::SigSet;
use nix::sys::socket::{ControlMessage, MsgFlags, getsockopt, sendmsg, sockopt};
use nix::unistd::{dup2_stderr, dup2_stdin, dup2_stdout, geteuid, pause};

use super::child::receive_fds;
use super::container::errno;
use super::init::{exec_failure, fail};

/// How long each half waits for the other before it fails.
const TIMEOUT: Duration = Duration::from_secs(60);

const CONNECT_INTERVAL: Duration = Duration::from_millis(10);

/// Docker's exit code for a container whose program was not started.
const NOT_STARTED: u8 = 125;

/// Runs as the first process: waits for the client, and executes `argv`.
pub(super) fn await_client(mut argv: impl Iterator<Item = OsString>) -> ExitCode {
    let program = argv.next().unwrap_or_default();
    if let Err(error) = take_streams() {
        return not_started(&error);
    }
    let mut command = Command::new(&program);
    if io::stdin().is_terminal() && std::env::var_os("TERM").is_none() {
        command.env("TERM", "xterm");
    }
    fail(exec_failure(&program, errno(&command.args(argv).exec())))
}

/// Runs as the client's process. Without `attach`, the program keeps the container's streams.
pub(super) fn start_program(attach: bool) -> ExitCode {
    match send_streams(attach) {
        Err(error) => not_started(&error),
        // The client's session lasts as long as this process, which ends with the container.
        Ok(()) if attach => loop {
            pause();
        },
        Ok(()) => ExitCode::SUCCESS,
    }
}

fn not_started(error: &io::Error) -> ExitCode {
    fail((format!("skep: the program was not started: {error}\n"), NOT_STARTED))
}

/// Containers on the host network share abstract names, but not their mount namespace.
fn address() -> io::Result<SocketAddr> {
    let namespace = std::fs::read_link("/proc/self/ns/mnt")?;
    SocketAddr::from_abstract_name(format!("skep-attach-{}", namespace.display()))
}

/// A process outside the container's PID namespace has the ID 0.
fn is_trusted(peer: &UnixStream) -> bool {
    let credentials = getsockopt(peer, sockopt::PeerCredentials);
    credentials.is_ok_and(|it| it.pid() != 0 && it.uid() == geteuid().as_raw())
}

fn take_streams() -> io::Result<()> {
    let (listener, start) = (UnixListener::bind_addr(&address()?)?, Instant::now());
    let client = loop {
        let remaining = TIMEOUT.saturating_sub(start.elapsed());
        let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::ZERO);
        let mut polls = [PollFd::new(listener.as_fd(), PollFlags::POLLIN)];
        if remaining.is_zero() || poll(&mut polls, timeout)? == 0 {
            return Err(io::Error::other(
                "no client has attached, and a one-off task is not retried",
            ));
        }
        if let Some(client) = Some(listener.accept()?.0).filter(is_trusted) {
            break client;
        }
    };
    match receive_fds(&client)?.as_slice() {
        [stdin, stdout, stderr] => {
            dup2_stdin(stdin).and(dup2_stdout(stdout)).and(dup2_stderr(stderr))?;
            if stdin.is_terminal() {
                // SAFETY: the request takes an integer, and has no memory effects.
                Errno::result(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })?;
            }
            Ok(())
        }
        [_unused] => Ok(()),
        _ => Err(io::Error::other("the client has disconnected")),
    }
}

fn send_streams(attach: bool) -> io::Result<()> {
    let (address, start) = (address()?, Instant::now());
    let first_process = loop {
        match UnixStream::connect_addr(&address) {
            Ok(stream) if is_trusted(&stream) => break stream,
            Err(_) if start.elapsed() < TIMEOUT => std::thread::sleep(CONNECT_INTERVAL),
            Ok(_) | Err(_) => return Err(io::Error::other("the task does not wait for a client")),
        }
    };
    // An init system may signal all processes, and giving the terminal away raises SIGHUP.
    SigSet::all().thread_block()?;
    if attach && io::stdin().is_terminal() {
        // SAFETY: the request takes no argument, and has no memory effects.
        Errno::result(unsafe { libc::ioctl(0, libc::TIOCNOTTY) })?;
    }
    // A single descriptor distinguishes a detached start from a closed connection.
    let streams = [ControlMessage::ScmRights(if attach { &[0, 1, 2] } else { &[0] })];
    let socket = first_process.as_raw_fd();
    sendmsg::<()>(socket, &[IoSlice::new(&[0])], &streams, MsgFlags::empty(), None)?;
    Ok(())
}
