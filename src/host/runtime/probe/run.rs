//! One run of `runc exec`, with a limit for runc and another for the process that it starts.
//!
//! A busy host can take seconds to start the process, which must not count against the container.
//! The process's timeout starts when runc writes the pid file.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::host::os::child;
use crate::host::os::process;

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

/// The outcome of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RunOutcome {
    /// runc exited, because the process exited or could not be started.
    Exited {
        status: ExitStatus,
        /// The first bytes of each stream, standard output first.
        output: Vec<u8>,
    },
    /// The process took too long.
    TimedOut,
    /// runc timed out before starting the process.
    NotStarted,
}

/// Runs `command` until it exits, or kills its process group on timeout. Holds the permit `permit`
/// until `pid_file` exists.
pub(super) fn run<T>(
    command: &mut Command,
    pid_file: &Path,
    timeouts: Timeouts,
    bytes_max: usize,
    permit: T,
) -> io::Result<RunOutcome> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut runc = command.spawn()?;
    let run = supervise(&mut runc, pid_file, timeouts, bytes_max, permit);
    if !matches!(run, Ok(RunOutcome::Exited { .. })) {
        child::kill_group(&mut runc);
    }
    run
}

fn supervise<T>(
    child: &mut Child,
    pid_file: &Path,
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
        if let Some(status) = status {
            return Ok(RunOutcome::Exited { status, output: [out.bytes, err.bytes].concat() });
        }
        if permit.is_some() && pid_file.exists() {
            permit = None;
            deadline = Instant::now() + timeouts.process;
        }
        let remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(if permit.is_some() {
                RunOutcome::NotStarted
            } else {
                RunOutcome::TimedOut
            });
        }
        let must_poll = permit.is_some() || pidfd.is_none();
        // Round up to avoid spinning during the last millisecond.
        let pause = if must_poll { POLL_INTERVAL } else { remaining + Duration::from_millis(1) };
        let pipes = [&out.pipe, &err.pipe].into_iter().flatten().map(AsFd::as_fd);
        let all = pidfd.iter().map(AsFd::as_fd).chain(pipes);
        let mut polls: Vec<PollFd<'_>> = all.map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
        match poll(&mut polls, PollTimeout::try_from(pause).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(err) => return Err(err.into()),
        }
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
        let run = run(&mut command, &file, Timeouts { start, process }, 8, guard).unwrap();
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
        let RunOutcome::Exited { status, output } = run else { panic!("{run:?}") };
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
