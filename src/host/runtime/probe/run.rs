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
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// Timeouts of one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Until the process runs.
    pub(super) start: Duration,
    /// The process, from then on.
    pub(super) process: Duration,
}

/// The outcome of a run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Run {
    /// runc exited, because the process exited or could not be started.
    Ended {
        status: ExitStatus,
        /// The first bytes of each stream, standard output first.
        output: Vec<u8>,
    },
    /// The process took too long.
    Late,
    /// runc timed out before starting the process.
    NotStarted,
}

/// Runs `command` until it exits, or kills its process group on timeout. Holds the permit `turn`
/// until `pid_file` exists.
pub(super) fn run<T>(
    command: &mut Command,
    pid_file: &Path,
    limits: Limits,
    keep: usize,
    turn: T,
) -> io::Result<Run> {
    command.process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut runc = command.spawn()?;
    let run = follow(&mut runc, pid_file, limits, keep, turn);
    if !matches!(run, Ok(Run::Ended { .. })) {
        child::end(&mut runc);
    }
    run
}

fn follow<T>(
    child: &mut Child,
    pid_file: &Path,
    limits: Limits,
    keep: usize,
    turn: T,
) -> io::Result<Run> {
    let end = process::pidfd(child.id()).ok();
    let mut out = CapturedOutput::new(child.stdout.take())?;
    let mut err = CapturedOutput::new(child.stderr.take())?;
    let mut turn = Some(turn);
    let mut until = Instant::now() + limits.start;
    loop {
        // Check for exit first, so that all earlier output is already in the pipes.
        let status = child.try_wait()?;
        out.take(keep)?;
        err.take(keep)?;
        if let Some(status) = status {
            return Ok(Run::Ended { status, output: [out.bytes, err.bytes].concat() });
        }
        if turn.is_some() && pid_file.exists() {
            turn = None;
            until = Instant::now() + limits.process;
        }
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(if turn.is_some() { Run::NotStarted } else { Run::Late });
        }
        let looks = turn.is_some() || end.is_none();
        // Round up to avoid spinning during the last millisecond.
        let pause = if looks { LOOK_EVERY } else { left + Duration::from_millis(1) };
        let pipes = [&out.pipe, &err.pipe].into_iter().flatten().map(AsFd::as_fd);
        let all = end.iter().map(AsFd::as_fd).chain(pipes);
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

    /// Reads one chunk, retaining at most `keep` bytes in total.
    fn take(&mut self, keep: usize) -> io::Result<()> {
        let Some(pipe) = &mut self.pipe else { return Ok(()) };
        let mut piece = [0; 4096];
        match pipe.read(&mut piece) {
            Ok(0) => self.pipe = None,
            Ok(count) => {
                let room = keep.saturating_sub(self.bytes.len());
                self.bytes.extend_from_slice(&piece[..count.min(room)]);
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

    /// Runs a script that writes the pid file `$0`, using `turn` as the start permit.
    fn script(
        name: &str,
        script: &str,
        start: Duration,
        process: Duration,
        turn: &Mutex<()>,
    ) -> Run {
        let file = std::env::temp_dir().join(format!("skep-run-{name}-{}", std::process::id()));
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&file);
        let held = turn.lock().unwrap();
        let run = run(&mut command, &file, Limits { start, process }, 8, held).unwrap();
        if file.exists() {
            std::fs::remove_file(file).unwrap();
        }
        run
    }

    #[test]
    fn timeout_counts_from_process_start() {
        let turn = Mutex::new(());
        let slow = "sleep 1; echo > $0; echo out; echo err >&2; exit 3";
        let run = script("slow", slow, LONG, Duration::from_millis(900), &turn);
        let Run::Ended { status, output } = run else { panic!("{run:?}") };
        assert_eq!((status.code(), &output[..]), (Some(3), &b"out\nerr\n"[..]));
        let late = script("late", "echo > $0; sleep 1000", LONG, SHORT, &turn);
        assert_eq!(late, Run::Late);
        assert_eq!(script("never", "sleep 1000", SHORT, LONG, &turn), Run::NotStarted);
        // Endless output does not prevent the timeout.
        assert_eq!(script("loud", "echo > $0; yes", LONG, SHORT, &turn), Run::Late);
    }

    #[test]
    fn permit_is_released_when_the_process_starts() {
        let turn = Mutex::new(());
        std::thread::scope(|scope| {
            let first = scope.spawn(|| {
                let waits = "echo > $0; while [ -e $0 ]; do sleep 0.05; done";
                script("first", waits, LONG, LONG, &turn)
            });
            // The permit becomes free while the script still runs. Removing the file ends the
            // script.
            let file = std::env::temp_dir().join(format!("skep-run-first-{}", std::process::id()));
            let until = Instant::now() + LONG;
            while !file.exists() || matches!(turn.try_lock(), Err(TryLockError::WouldBlock)) {
                assert!(Instant::now() < until, "the permit was not released");
                std::thread::yield_now();
            }
            assert!(!first.is_finished());
            std::fs::remove_file(file).unwrap();
            assert!(matches!(first.join().unwrap(), Run::Ended { .. }));
        });
    }
}
