//! Finds the running daemon for upgrade or uninstall, determines its binary and who started it, and
//! stops or restarts it.
//!
//! Only the daemon process is stopped. Containers, shims and the proxy keep running.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_os::disk::lock;
use skep_os::process;

use crate::install::start::{self, StartError};
use crate::install::systemd::{self, SystemdError};

/// Grace period before SIGKILL, which the daemon is designed to tolerate. A normal shutdown takes
/// under 5 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Time to wait for the exit after SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Poll interval while a daemon is exiting.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// An error inspecting, stopping or starting the daemon.
#[derive(Debug, thiserror::Error)]
pub enum InstalledError {
    /// The daemon's process cannot be inspected.
    #[error("cannot inspect the daemon (process {pid})")]
    Inspect { pid: u32, source: io::Error },
    /// skep did not start the daemon and so cannot restart it.
    #[error(
        "the daemon (process {pid}) was started by hand or by a service manager that skep does not \
         know: stop it there first"
    )]
    Unmanaged { pid: u32 },
    /// The daemon cannot be stopped.
    #[error("cannot stop the daemon (process {pid})")]
    Stop { pid: u32, source: io::Error },
    /// The daemon runs, but is not connected to its swarm.
    #[error("{0}")]
    Disconnected(String),
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// How a daemon was started.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Starter {
    /// systemd, as this unit.
    Unit(String),
    /// `skep init` or `skep join`.
    Detached,
}

/// A running daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunningDaemon {
    pid: u32,
    /// Path of the daemon's binary.
    pub program: PathBuf,
    /// Command-line arguments: `daemon` and its flags.
    pub args: Vec<String>,
    data_root: PathBuf,
    exec_root: PathBuf,
    starter: Starter,
}

impl RunningDaemon {
    /// Finds the running daemon with this data root. `exec_root` extracts the exec root from the
    /// daemon's arguments.
    ///
    /// # Errors
    /// The process cannot be inspected, or skep does not manage it.
    pub fn find(
        data_root: &Path,
        exec_root: impl Fn(&[String]) -> PathBuf,
    ) -> Result<Option<Self>, InstalledError> {
        let started_at = Instant::now();
        loop {
            let Some(pid) = lock::holder_of(data_root) else { return Ok(None) };
            let found = Self::inspect(pid, data_root, &exec_root);
            // An exiting daemon holds its lock slightly longer than its `/proc` entries stay
            // readable.
            let is_exiting = match &found {
                Err(InstalledError::Inspect { source, .. }) => is_gone(source),
                Err(InstalledError::Unmanaged { .. }) => {
                    program_of(pid).is_err() || lock::holder_of(data_root) != Some(pid)
                }
                _ => false,
            };
            if !is_exiting || started_at.elapsed() >= KILL_TIMEOUT {
                return found.map(Some);
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    fn inspect(
        pid: u32,
        data_root: &Path,
        exec_root: impl Fn(&[String]) -> PathBuf,
    ) -> Result<Self, InstalledError> {
        let inspect_error = |source| InstalledError::Inspect { pid, source };
        let program = program_of(pid).map_err(inspect_error)?;
        let args = args_of(pid).map_err(inspect_error)?;
        let exec_root = exec_root(&args);
        let starter = match systemd::unit_of(pid) {
            Some(unit) => Starter::Unit(unit),
            None if logs_to(pid, &exec_root.join(start::LOG)) => Starter::Detached,
            None => return Err(InstalledError::Unmanaged { pid }),
        };
        let (program, data_root) = (strip_deleted_suffix(program), data_root.to_owned());
        Ok(Self { pid, program, args, data_root, exec_root, starter })
    }

    /// Stops the daemon or its successor, starts the binary at the same path (which may have been
    /// replaced) and waits until it is ready.
    pub(crate) fn restart(&self) -> Result<(), InstalledError> {
        match &self.starter {
            Starter::Unit(unit) => Ok(systemd::restart(unit)?),
            Starter::Detached => {
                if let Some(pid) = lock::holder_of(&self.data_root) {
                    terminate(pid, STOP_TIMEOUT)?;
                }
                let started = start::detach(&self.program, &self.args, &self.exec_root);
                // Stop a daemon that never became ready, so that it does not block the next start.
                if let Err(StartError::NotReady { pid, .. }) = &started {
                    terminate(*pid, STOP_TIMEOUT)?;
                }
                Ok(started?)
            }
        }
    }

    /// Stops the daemon permanently and removes its systemd unit.
    pub(crate) fn remove(&self) -> Result<(), InstalledError> {
        match &self.starter {
            Starter::Unit(unit) => Ok(systemd::remove(unit)?),
            Starter::Detached => terminate(self.pid, STOP_TIMEOUT),
        }
    }

    /// The directory for the daemon's volatile state.
    #[must_use]
    pub fn exec_root(&self) -> &Path {
        &self.exec_root
    }
}

/// The arguments of the running daemon with this data root, whoever started it.
#[must_use]
pub fn daemon_args(data_root: &Path) -> Option<Vec<String>> {
    args_of(lock::holder_of(data_root)?).ok()
}

/// Whether `program` is a file of the Debian package.
#[must_use]
pub fn is_packaged(program: &Path) -> bool {
    // If dpkg is missing, the package is not installed.
    Command::new("dpkg-query").args(["--listfiles", "skep"]).output().is_ok_and(|output| {
        String::from_utf8_lossy(&output.stdout).lines().any(|file| Path::new(file) == program)
    })
}

/// The version of the Debian package that contains `program`. If dpkg has not completed the
/// installation, its status follows.
pub fn package_version(program: &Path) -> Option<String> {
    let query = ["--show", "--showformat=${Version} ${db:Status-Status}", "skep"];
    let output = is_packaged(program).then(|| Command::new("dpkg-query").args(query).output())?;
    Some(String::from_utf8_lossy(&output.ok()?.stdout).trim_end_matches(" installed").to_owned())
}

/// Whether a running daemon uses this binary, or a systemd unit may start it.
#[must_use]
pub(crate) fn is_needed(program: &Path) -> bool {
    let runs = |process: &Path| {
        let exe = fs::read_link(process.join("exe")).map(strip_deleted_suffix);
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        exe.is_ok_and(|exe| exe == program)
            && line.split(|byte| *byte == 0).nth(1) == Some(b"daemon")
    };
    let mut all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.any(|process| runs(&process.path())) || systemd::any_unit_starts(program)
}

/// Whether a shim or proxy of this data root is still running. They are recognised by paths in
/// their arguments. Directories are compared by device and inode, so aliases match too.
#[must_use]
pub fn has_leftover_processes(data_root: &Path) -> bool {
    let dir_id = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).ok();
    let Some(root) = dir_id(data_root) else { return false };
    let is_below = |path: &Path| path.ancestors().any(|it| dir_id(it) == Some(root));
    let belongs = |process: &Path| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        let mut args = line.split(|byte| *byte == 0).skip(1);
        matches!(args.next(), Some(b"shim" | b"proxy"))
            && args.any(|arg| arg.starts_with(b"/") && is_below(Path::new(OsStr::from_bytes(arg))))
    };
    let mut all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.any(|process| belongs(&process.path()))
}

/// Stops a process with SIGTERM, then with SIGKILL after `timeout`. Succeeds if it has already
/// exited.
fn terminate(pid: u32, timeout: Duration) -> Result<(), InstalledError> {
    let failed = |source| InstalledError::Stop { pid, source };
    let pidfd = match process::pidfd(pid) {
        Ok(pidfd) => pidfd,
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    let target = i32::try_from(pid).map_err(|error| failed(io::Error::other(error)))?;
    for (signal, timeout) in [(Signal::SIGTERM, timeout), (Signal::SIGKILL, KILL_TIMEOUT)] {
        match kill(Pid::from_raw(target), signal) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(errno) => return Err(failed(errno.into())),
        }
        let mut poll_fds = [PollFd::new(pidfd.as_fd(), PollFlags::POLLIN)];
        let timeout = PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX);
        if poll(&mut poll_fds, timeout).map_err(|errno| failed(errno.into()))? > 0 {
            return Ok(());
        }
    }
    Err(failed(io::ErrorKind::TimedOut.into()))
}

/// The arguments of a process, without the program.
fn args_of(pid: u32) -> io::Result<Vec<String>> {
    let line = fs::read(format!("/proc/{pid}/cmdline"))?;
    // The process has exited in the meantime.
    if line.is_empty() {
        return Err(io::ErrorKind::NotFound.into());
    }
    let args = line.split(|byte| *byte == 0).skip(1);
    let mut args: Vec<_> = args.map(|it| String::from_utf8_lossy(it).into_owned()).collect();
    // Drop the empty string after the final NUL.
    args.pop();
    Ok(args)
}

/// The binary of a process. Fails once the process is exiting.
fn program_of(pid: u32) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/exe"))
}

/// Whether the error means that the process is gone or a zombie.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ESRCH)
}

/// Whether the process's stderr is this file.
fn logs_to(pid: u32, log: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/fd/2"))
        .is_ok_and(|target| strip_deleted_suffix(target) == log)
}

/// Strips the ` (deleted)` suffix that the kernel adds for a removed or replaced file.
fn strip_deleted_suffix(path: PathBuf) -> PathBuf {
    match path.to_str().and_then(|text| text.strip_suffix(" (deleted)")) {
        Some(text) => PathBuf::from(text),
        None => path,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io::Read as _;
    use std::process::Stdio;

    use nix::fcntl::{Flock, FlockArg};

    use super::*;

    #[test]
    fn exiting_daemon_is_not_found() {
        let root = std::env::temp_dir().join(format!("skep-ends-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let path = root.join("lock");
        // Above the kernel's maximum PID.
        fs::write(&path, "4200000\n").unwrap();
        let lock_file = fs::File::open(&path).unwrap();
        let lock_file = Flock::lock(lock_file, FlockArg::LockExclusiveNonblock).unwrap();
        let exiting = thread::spawn(move || {
            thread::sleep(Duration::from_millis(50));
            drop(lock_file);
        });
        let found = RunningDaemon::find(&root, |_| PathBuf::new());
        assert!(matches!(found, Ok(None)), "{found:?}");
        exiting.join().unwrap();
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn daemon_that_exits_during_inspection_is_not_found() {
        let root = std::env::temp_dir().join(format!("skep-looked-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let path = root.join("lock");
        let daemon = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        fs::write(&path, format!("{}\n", daemon.id())).unwrap();
        let lock_file = fs::File::open(&path).unwrap();
        let lock_file = Flock::lock(lock_file, FlockArg::LockExclusiveNonblock).unwrap();
        let found = RunningDaemon::find(&root, |_| PathBuf::new());
        assert!(matches!(found, Err(InstalledError::Unmanaged { .. })), "{found:?}");
        let both = RefCell::new(Some((daemon, lock_file)));
        // The callback runs after the arguments are read and before the starter is determined.
        let found = RunningDaemon::find(&root, |_| {
            if let Some((mut daemon, lock_file)) = both.take() {
                daemon.kill().unwrap();
                daemon.wait().unwrap();
                drop(lock_file);
            }
            PathBuf::new()
        });
        assert!(matches!(found, Ok(None)), "{found:?}");
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn process_that_ignores_sigterm_is_killed() {
        let script = "trap '' TERM; echo; while :; do read -r line; done";
        let mut stubborn = Command::new("sh");
        stubborn.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut stubborn = stubborn.spawn().unwrap();
        // Wait until the trap is installed.
        stubborn.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        terminate(stubborn.id(), Duration::from_millis(50)).unwrap();
        assert!(!stubborn.wait().unwrap().success());
        assert!(terminate(stubborn.id(), Duration::ZERO).is_ok(), "it is gone");
    }
}
