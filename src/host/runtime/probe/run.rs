//! Supervises the program that starts a probe, which is `skep shim probe` or `runc exec`.
//!
//! A busy host can take seconds to start the probe's process, which must not count against the
//! container. The start therefore has its own timeout, and the probe's timeout begins after it.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout};
use nix::sys::socket::{MsgFlags, recv};
use skep_base::probe_protocol::STARTED;
use skep_os::child;
use skep_os::poll;
use skep_os::process;

/// Polling interval for the pid file, and for runc's exit on kernels without pidfd (before 5.3).
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Timeouts of one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timeouts {
    /// Until the process runs.
    pub(super) start: Duration,
    /// The process, from then on.
    pub(super) process: Duration,
}

/// How the program reports that the probe's process runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum StartSignal<'a> {
    /// runc creates this file.
    PidFile(&'a Path),
    /// The shim sends [`STARTED`] on this socket.
    Socket(&'a UnixStream),
}

impl StartSignal<'_> {
    fn has_arrived(self) -> bool {
        match self {
            Self::PidFile(path) => path.exists(),
            Self::Socket(socket) => {
                let mut byte = [0];
                recv(socket.as_raw_fd(), &mut byte, MsgFlags::MSG_DONTWAIT) == Ok(1)
                    && byte == [STARTED]
            }
        }
    }
}

/// The outcome of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    /// The program exited, because the process exited or could not be started.
    Exited {
        /// Whether the start signal arrived.
        started: bool,
        status: ExitStatus,
        /// The first bytes of each stream, standard output first.
        output: Vec<u8>,
    },
    /// The process took too long.
    TimedOut,
    /// The program timed out before starting the process.
    NotStarted,
}

/// Starts the program in its own process group, with pipes for its output.
pub(super) fn spawn(command: &mut Command) -> io::Result<Child> {
    command.process_group(0).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
}

/// Waits until the program exits, or kills its process group on timeout. Holds `permit` until the
/// start signal arrives.
pub(super) fn wait<T>(
    mut program: Child,
    signal: StartSignal<'_>,
    timeouts: Timeouts,
    bytes_max: usize,
    permit: T,
) -> io::Result<RunOutcome> {
    let run = supervise(&mut program, signal, timeouts, bytes_max, permit);
    if !matches!(run, Ok(RunOutcome::Exited { .. })) {
        child::kill_group(&mut program);
    }
    run
}

fn supervise<T>(
    child: &mut Child,
    signal: StartSignal<'_>,
    timeouts: Timeouts,
    bytes_max: usize,
    permit: T,
) -> io::Result<RunOutcome> {
    let pidfd = process::pidfd(child.id()).ok();
    let mut out = CapturedOutput::new(child.stdout.take())?;
    let mut err = CapturedOutput::new(child.stderr.take())?;
    let mut permit = Some(permit);
    let mut deadline = Instant::now() + timeouts.start;
    loop {
        // Check for exit first, so that all earlier output is already in the pipes.
        let status = child.try_wait()?;
        out.read_chunk(bytes_max)?;
        err.read_chunk(bytes_max)?;
        if permit.is_some() && signal.has_arrived() {
            permit = None;
            deadline = Instant::now() + timeouts.process;
        }
        let started = permit.is_none();
        if let Some(status) = status {
            let output = [out.bytes, err.bytes].concat();
            return Ok(RunOutcome::Exited { started, status, output });
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(if started { RunOutcome::TimedOut } else { RunOutcome::NotStarted });
        }
        let socket = match signal {
            StartSignal::Socket(socket) if !started => Some(socket.as_fd()),
            StartSignal::Socket(_) | StartSignal::PidFile(_) => None,
        };
        let must_poll = (!started && socket.is_none()) || pidfd.is_none();
        // Round up to avoid spinning during the last millisecond.
        let pause = if must_poll { POLL_INTERVAL } else { remaining + Duration::from_millis(1) };
        let pipes = [&out.pipe, &err.pipe].into_iter().flatten().map(AsFd::as_fd);
        let all = pidfd.iter().map(AsFd::as_fd).chain(pipes).chain(socket);
        let mut polls: Vec<PollFd<'_>> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        poll::wait(&mut polls, PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX))?;
    }
}

/// Captured output of one stream.
struct CapturedOutput {
    /// `None` after EOF.
    pipe: Option<File>,
    bytes: Vec<u8>,
}

impl CapturedOutput {
    fn new(pipe: Option<impl Into<OwnedFd>>) -> io::Result<Self> {
        let pipe = pipe.map(|pipe| File::from(pipe.into()));
        if let Some(pipe) = &pipe {
            fcntl(pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
        }
        Ok(Self { pipe, bytes: Vec::new() })
    }

    /// Reads one chunk, retaining at most `bytes_max` bytes in total.
    fn read_chunk(&mut self, bytes_max: usize) -> io::Result<()> {
        let Some(pipe) = &mut self.pipe else { return Ok(()) };
        let mut chunk = [0; 4096];
        match pipe.read(&mut chunk) {
            Ok(0) => self.pipe = None,
            Ok(count) => {
                let capacity = bytes_max.saturating_sub(self.bytes.len());
                self.bytes.extend_from_slice(&chunk[..count.min(capacity)]);
            }
            Err(err) if matches!(err.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(err) => return Err(err),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Mutex, TryLockError};

    use super::*;

    const LONG: Duration = Duration::from_secs(60);
    const SHORT: Duration = Duration::from_millis(300);

    /// Runs a script that writes the pid file `$0`, using `permit` as the start permit.
    fn script(
        name: &str,
        script: &str,
        start: Duration,
        process: Duration,
        permit: &Mutex<()>,
    ) -> RunOutcome {
        let file = std::env::temp_dir().join(format!("skep-run-{name}-{}", std::process::id()));
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&file);
        let guard = permit.lock().unwrap();
        let (child, signal) = (spawn(&mut command).unwrap(), StartSignal::PidFile(&file));
        let run = wait(child, signal, Timeouts { start, process }, 8, guard).unwrap();
        if file.exists() {
            std::fs::remove_file(file).unwrap();
        }
        run
    }

    #[test]
    fn timeout_counts_from_process_start() {
        let permit = Mutex::new(());
        let slow = "sleep 1; echo > $0; echo out; echo err >&2; exit 3";
        let run = script("slow", slow, LONG, Duration::from_millis(900), &permit);
        let RunOutcome::Exited { started: true, status, output } = run else { panic!("{run:?}") };
        assert_eq!((status.code(), &output[..]), (Some(3), &b"out\nerr\n"[..]));
        let late = script("late", "echo > $0; sleep 1000", LONG, SHORT, &permit);
        assert_eq!(late, RunOutcome::TimedOut);
        assert_eq!(script("never", "sleep 1000", SHORT, LONG, &permit), RunOutcome::NotStarted);
        // Endless output does not prevent the timeout.
        assert_eq!(script("loud", "echo > $0; yes", LONG, SHORT, &permit), RunOutcome::TimedOut);
    }

    #[test]
    fn permit_is_released_when_the_process_starts() {
        let permit = Mutex::new(());
        std::thread::scope(|scope| {
            let first = scope.spawn(|| {
                let waits = "echo > $0; while [ -e $0 ]; do sleep 0.05; done";
                script("first", waits, LONG, LONG, &permit)
            });
            // The permit becomes free while the script still runs. Removing the file ends the
            // script.
            let file = std::env::temp_dir().join(format!("skep-run-first-{}", std::process::id()));
            let deadline = Instant::now() + LONG;
            while !file.exists() || matches!(permit.try_lock(), Err(TryLockError::WouldBlock)) {
                assert!(Instant::now() < deadline, "the permit was not released");
                std::thread::yield_now();
            }
            assert!(!first.is_finished());
            std::fs::remove_file(file).unwrap();
            assert!(matches!(first.join().unwrap(), RunOutcome::Exited { .. }));
        });
    }
}
