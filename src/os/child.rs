//! Runs an external program with a timeout.
//!
//! A hung program (dead disk, lock never released) must not block the calling thread forever, so it
//! is killed along with its process group.

use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Output, Stdio};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use crate::poll;
use crate::process;

/// Maximum output captured per stream; the rest is read and discarded.
const OUTPUT_BYTES_MAX: usize = 4 << 20;

/// Exit poll interval on kernels without pidfd (before 5.3).
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// How long to wait for a killed program. One stuck in the kernel is abandoned: it exits when the
/// kernel releases it and runs no more code.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

/// Error from running a program.
#[derive(Debug, thiserror::Error)]
pub enum ChildError {
    /// Spawning or pipe I/O failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The program timed out.
    #[error("it did not exit within {} s and was killed", .0.as_secs())]
    Timeout(Duration),
}

/// Runs a program in its own process group, writes `input` to it and waits for it to exit. Kills
/// the group after `timeout`.
pub fn run(command: &mut Command, input: &[u8], timeout: Duration) -> Result<Output, ChildError> {
    let deadline = Instant::now() + timeout;
    let stdin = if input.is_empty() { Stdio::null() } else { Stdio::piped() };
    command.process_group(0).stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let result = communicate(&mut child, input, deadline);
    if !matches!(result, Ok(Some(_))) {
        kill_group(&mut child);
    }
    result?.ok_or(ChildError::Timeout(timeout))
}

/// Drives the child's pipes until it exits. Returns `None` on timeout.
fn communicate(
    child: &mut Child,
    mut input: &[u8],
    deadline: Instant,
) -> io::Result<Option<Output>> {
    let pidfd = process::pidfd(child.id()).ok();
    let mut stdin = child.stdin.take();
    let (mut stdout, mut stderr) = (child.stdout.take(), child.stderr.take());
    let pipes = [
        stdin.as_ref().map(AsFd::as_fd),
        stdout.as_ref().map(AsFd::as_fd),
        stderr.as_ref().map(AsFd::as_fd),
    ];
    for pipe in pipes.into_iter().flatten() {
        fcntl(pipe, FcntlArg::F_SETFL(OFlag::O_NONBLOCK))?;
    }
    let (mut out, mut err) = (Vec::new(), Vec::new());
    loop {
        write_input(&mut stdin, &mut input)?;
        // Check for exit before reading, so that all output is already in the pipes. Grandchildren
        // may keep the pipes open afterwards.
        let status = child.try_wait()?;
        read_output(&mut stdout, &mut out)?;
        read_output(&mut stderr, &mut err)?;
        if let Some(status) = status {
            return Ok(Some(Output { status, stdout: out, stderr: err }));
        }
        let mut remaining = deadline.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(None);
        }
        let mut polls = Vec::with_capacity(4);
        let mut add = |fd, flags| polls.push(PollFd::new(fd, flags));
        match &pidfd {
            Some(pidfd) => add(pidfd.as_fd(), PollFlags::POLLIN),
            None => remaining = remaining.min(POLL_INTERVAL),
        }
        stdin.iter().for_each(|pipe| add(pipe.as_fd(), PollFlags::POLLOUT));
        stdout.iter().for_each(|pipe| add(pipe.as_fd(), PollFlags::POLLIN));
        stderr.iter().for_each(|pipe| add(pipe.as_fd(), PollFlags::POLLIN));
        poll::wait(&mut polls, PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX))?;
    }
}

/// Writes as much as fits, and closes the pipe after the last byte.
fn write_input(pipe: &mut Option<ChildStdin>, input: &mut &[u8]) -> io::Result<()> {
    let Some(open) = pipe else { return Ok(()) };
    match open.write(input) {
        Ok(n) => *input = &input[n..],
        Err(err) if matches!(err.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
        // A child that stops reading explains why on stderr.
        Err(err) if err.kind() == ErrorKind::BrokenPipe => *input = &[],
        Err(err) => return Err(err),
    }
    if input.is_empty() {
        *pipe = None;
    }
    Ok(())
}

/// Reads what is available, and closes the pipe at EOF.
fn read_output<R: Read + Into<OwnedFd>>(
    pipe: &mut Option<R>,
    into: &mut Vec<u8>,
) -> io::Result<()> {
    let mut buf = [0; 4096];
    while let Some(open) = pipe {
        match open.read(&mut buf) {
            Ok(0) => *pipe = None,
            Ok(n) => {
                let capacity = OUTPUT_BYTES_MAX.saturating_sub(into.len());
                into.extend_from_slice(&buf[..n.min(capacity)]);
            }
            Err(err) if err.kind() == ErrorKind::WouldBlock => return Ok(()),
            Err(err) if err.kind() == ErrorKind::Interrupted => {}
            Err(err) => return Err(err),
        }
    }
    Ok(())
}

/// Kills a child and its process group. The child is not reaped yet, so its PID cannot have been
/// reused.
pub fn kill_group(child: &mut Child) {
    let group = Pid::from_raw(i32::try_from(child.id()).unwrap_or(i32::MAX));
    log_err!(debug, killpg(group, Signal::SIGKILL), "cannot kill process group {group}");
    let deadline = Instant::now() + KILL_TIMEOUT;
    while matches!(child.try_wait(), Ok(None)) && Instant::now() < deadline {
        let pause = PollTimeout::try_from(POLL_INTERVAL).unwrap_or(PollTimeout::ZERO);
        if poll(&mut [], pause).is_err() {
            // Interrupted by a signal: just check again early.
        }
    }
}

/// Creates a program that hangs regardless of its arguments.
#[cfg(any(test, feature = "fixtures"))]
pub fn hanging_program(name: &str) -> std::path::PathBuf {
    let path = std::env::temp_dir().join(format!("skep-{name}-{}", std::process::id()));
    // Written by a separate process, so that no other thread can hold it open for writing
    // (ETXTBSY).
    let script = "printf '#!/bin/sh\\nsleep 1000\\n' > $0 && chmod +x $0";
    let created = Command::new("sh").args(["-c", script]).arg(&path).status();
    assert!(created.is_ok_and(|status| status.success()), "{path:?}");
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG_TIMEOUT: Duration = Duration::from_secs(60);

    fn shell(script: &str) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        command
    }

    #[test]
    fn output_input_and_status() {
        let output = run(&mut shell("echo out; echo err >&2; exit 3"), b"", LONG_TIMEOUT).unwrap();
        assert_eq!((&output.stdout[..], &output.stderr[..]), (&b"out\n"[..], &b"err\n"[..]));
        assert_eq!(output.status.code(), Some(3));
        let input = vec![b'x'; 1 << 20];
        assert_eq!(run(&mut Command::new("cat"), &input, LONG_TIMEOUT).unwrap().stdout, input);
        // A child that ignores its input is not an error.
        assert!(
            run(&mut shell("exec <&-; sleep 0.1"), &input, LONG_TIMEOUT).unwrap().status.success()
        );
        assert!(matches!(
            run(&mut Command::new("/nonexistent"), b"", LONG_TIMEOUT),
            Err(ChildError::Io(_))
        ));
    }

    #[test]
    fn does_not_wait_for_grandchildren() {
        let started = Instant::now();
        let output = run(&mut shell("sleep 30 & echo $!"), b"", LONG_TIMEOUT).unwrap();
        assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
        let pid: i32 = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
        nix::sys::signal::kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    }

    #[test]
    fn timeout_kills_the_process_group() {
        let name = format!("1{}", std::process::id());
        let timeout = Duration::from_millis(300);
        // The child never reads, so writing its input never completes either.
        let result =
            run(&mut shell(&format!("sleep {name} & sleep {name}")), &vec![0; 1 << 20], timeout);
        assert!(matches!(result, Err(ChildError::Timeout(_))), "{result:?}");
        let deadline = Instant::now() + LONG_TIMEOUT;
        let command_line = format!("sleep\0{name}\0").into_bytes();
        let is_sleep = |process: std::fs::DirEntry| {
            std::fs::read(process.path().join("cmdline")).is_ok_and(|it| it == command_line)
        };
        while std::fs::read_dir("/proc").unwrap().flatten().any(is_sleep) {
            assert!(Instant::now() < deadline, "sleep {name} is still running");
        }
    }
}
