//! The daemon that runs on this machine, as somebody finds it who wants to replace or remove it: which
//! program it is, who started it, and how it is ended and started again.
//!
//! Containers, shims and proxy go on through all of this: only the daemon's own process is ended.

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

use super::disk::lock;
use super::process;
use super::start::{self, StartError};
use super::systemd::{self, SystemdError};

/// How long a daemon may take to end; it takes less than 5 s. Then it is killed, which it is made for.
const END_WAIT: Duration = Duration::from_secs(60);

/// How long a killed one may take to go.
const KILLED_WAIT: Duration = Duration::from_secs(10);

/// Between two looks at one that ends just now.
const LOOK_AGAIN: Duration = Duration::from_millis(10);

/// What may go wrong.
#[derive(Debug, thiserror::Error)]
pub enum InstalledError {
    /// It was found and cannot be looked at.
    #[error("cannot look at the daemon (process {pid})")]
    Look {
        /// Its process.
        pid: u32,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// Nobody here could start it again.
    #[error(
        "the daemon (process {pid}) was started by hand or by a service manager that skep does not \
         know: stop it there first"
    )]
    Foreign {
        /// Its process.
        pid: u32,
    },
    /// It cannot be ended.
    #[error("cannot end the daemon (process {pid})")]
    End {
        /// Its process.
        pid: u32,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// systemd refused.
    #[error(transparent)]
    Systemd(#[from] SystemdError),
    /// It did not start.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Who started a daemon.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Starter {
    /// systemd, as this unit.
    Unit(String),
    /// `skep init` or `skep join`.
    Detached,
}

/// A daemon that runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Running {
    /// Its process.
    pid: u32,
    /// The file that it was started from.
    pub program: PathBuf,
    /// The words behind the program's name: `daemon` and its flags.
    pub words: Vec<String>,
    exec_root: PathBuf,
    starter: Starter,
}

impl Running {
    /// The daemon with this data root, if one runs. `exec_root` tells that folder from a daemon's words.
    ///
    /// # Errors
    /// When it cannot be looked at, or somebody else looks after it.
    pub fn find(
        data_root: &Path,
        exec_root: impl Fn(&[String]) -> PathBuf,
    ) -> Result<Option<Self>, InstalledError> {
        let began = Instant::now();
        loop {
            let Some(pid) = lock::holder_of(data_root) else { return Ok(None) };
            let found = Self::look(pid, &exec_root);
            // One that ends has its lock a little longer than its program, and than what shows who started it.
            let ends = match &found {
                Err(InstalledError::Look { source, .. }) => is_gone(source),
                Err(InstalledError::Foreign { .. }) => {
                    program_of(pid).is_err() || lock::holder_of(data_root) != Some(pid)
                }
                _ => false,
            };
            if !ends || began.elapsed() >= KILLED_WAIT {
                return found.map(Some);
            }
            thread::sleep(LOOK_AGAIN);
        }
    }

    fn look(pid: u32, exec_root: impl Fn(&[String]) -> PathBuf) -> Result<Self, InstalledError> {
        let look = |source| InstalledError::Look { pid, source };
        let program = program_of(pid).map_err(look)?;
        let line = fs::read(format!("/proc/{pid}/cmdline")).map_err(look)?;
        // Its program is gone since.
        if line.is_empty() {
            return Err(look(io::ErrorKind::NotFound.into()));
        }
        let words = line.split(|byte| *byte == 0).skip(1);
        let mut words: Vec<_> = words.map(|it| String::from_utf8_lossy(it).into_owned()).collect();
        // Behind the last zero.
        words.pop();
        let exec_root = exec_root(&words);
        let starter = match systemd::unit_of(pid) {
            Some(unit) => Starter::Unit(unit),
            None if logs_to(pid, &exec_root.join(start::LOG)) => Starter::Detached,
            None => return Err(InstalledError::Foreign { pid }),
        };
        Ok(Self { pid, program: without_mark(program), words, exec_root, starter })
    }

    /// Ends it and starts its program again, which another file may have taken the place of; waits until
    /// that is ready.
    ///
    /// # Errors
    /// Why it is not.
    pub fn restart(&self) -> Result<(), InstalledError> {
        match &self.starter {
            Starter::Unit(unit) => Ok(systemd::restart(unit)?),
            Starter::Detached => {
                end(self.pid, END_WAIT)?;
                let started = self.start();
                // One that never got ready must not be in the way of the next.
                if let Err(InstalledError::Start(StartError::NotReady { pid, .. })) = &started {
                    end(*pid, END_WAIT)?;
                }
                started
            }
        }
    }

    /// Starts it where it has ended or was never ready.
    ///
    /// # Errors
    /// Why it is not ready.
    pub fn start(&self) -> Result<(), InstalledError> {
        match &self.starter {
            Starter::Unit(unit) => Ok(systemd::restart(unit)?),
            Starter::Detached => Ok(start::detach(&self.program, &self.words, &self.exec_root)?),
        }
    }

    /// Ends it for good, and takes its unit away.
    ///
    /// # Errors
    /// When it does not end.
    pub fn remove(&self) -> Result<(), InstalledError> {
        match &self.starter {
            Starter::Unit(unit) => Ok(systemd::remove(unit)?),
            Starter::Detached => end(self.pid, END_WAIT),
        }
    }

    /// The folder of its volatile state.
    #[must_use]
    pub fn exec_root(&self) -> &Path {
        &self.exec_root
    }
}

/// Whether `program` is a file of the Debian package.
#[must_use]
pub fn is_packaged(program: &Path) -> bool {
    // A machine without dpkg has no such package.
    Command::new("dpkg-query").args(["--listfiles", "skep"]).output().is_ok_and(|output| {
        String::from_utf8_lossy(&output.stdout).lines().any(|file| Path::new(file) == program)
    })
}

/// Whether a daemon needs this program: one that runs, or one that systemd may start.
#[must_use]
pub fn is_needed(program: &Path) -> bool {
    let runs = |process: &Path| {
        let exe = fs::read_link(process.join("exe")).map(without_mark);
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        exe.is_ok_and(|exe| exe == program)
            && line.split(|byte| *byte == 0).nth(1) == Some(b"daemon")
    };
    let mut all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.any(|process| runs(&process.path())) || systemd::starts(program)
}

/// Whether something runs that a daemon with this data root has begun: a container, or its proxy. Each is
/// started with paths that are there; the folder counts, whatever it is called by.
#[must_use]
pub fn has_left_something(data_root: &Path) -> bool {
    let folder = |path: &Path| fs::metadata(path).map(|it| (it.dev(), it.ino())).ok();
    let Some(root) = folder(data_root) else { return false };
    let is_below = |path: &Path| path.ancestors().any(|it| folder(it) == Some(root));
    let belongs = |process: &Path| {
        let line = fs::read(process.join("cmdline")).unwrap_or_default();
        let mut words = line.split(|byte| *byte == 0).skip(1);
        matches!(words.next(), Some(b"shim" | b"proxy"))
            && words
                .any(|word| word.starts_with(b"/") && is_below(Path::new(OsStr::from_bytes(word))))
    };
    let mut all = fs::read_dir("/proc").into_iter().flatten().flatten();
    all.any(|process| belongs(&process.path()))
}

/// Ends a process, by force where it takes longer than `limit`; one that is gone is fine.
fn end(pid: u32, limit: Duration) -> Result<(), InstalledError> {
    let failed = |source| InstalledError::End { pid, source };
    let gone = match process::pidfd(pid) {
        Ok(gone) => gone,
        Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => return Ok(()),
        Err(error) => return Err(failed(error)),
    };
    let target = i32::try_from(pid).map_err(|error| failed(io::Error::other(error)))?;
    for (signal, limit) in [(Signal::SIGTERM, limit), (Signal::SIGKILL, KILLED_WAIT)] {
        match kill(Pid::from_raw(target), signal) {
            Ok(()) | Err(Errno::ESRCH) => {}
            Err(errno) => return Err(failed(errno.into())),
        }
        let mut ended = [PollFd::new(gone.as_fd(), PollFlags::POLLIN)];
        let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        if poll(&mut ended, limit).map_err(|errno| failed(errno.into()))? > 0 {
            return Ok(());
        }
    }
    Err(failed(io::ErrorKind::TimedOut.into()))
}

/// The file that a process runs; an error once it ends.
fn program_of(pid: u32) -> io::Result<PathBuf> {
    fs::read_link(format!("/proc/{pid}/exe"))
}

/// Whether there is no such process, or nothing but its name.
fn is_gone(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(nix::libc::ESRCH)
}

/// Whether what a process says goes to this file.
fn logs_to(pid: u32, log: &Path) -> bool {
    fs::read_link(format!("/proc/{pid}/fd/2")).is_ok_and(|target| without_mark(target) == log)
}

/// The kernel marks the path of a file that is gone, as one that was replaced.
fn without_mark(path: PathBuf) -> PathBuf {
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
    fn one_that_ends_just_now_is_none() {
        let root = std::env::temp_dir().join(format!("skep-ends-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let path = root.join("lock");
        // More than the kernel gives out.
        fs::write(&path, "4200000\n").unwrap();
        let held = fs::File::open(&path).unwrap();
        let held = Flock::lock(held, FlockArg::LockExclusiveNonblock).unwrap();
        let ends = thread::spawn(move || {
            thread::sleep(Duration::from_millis(50));
            drop(held);
        });
        let found = Running::find(&root, |_| PathBuf::new());
        assert!(matches!(found, Ok(None)), "{found:?}");
        ends.join().unwrap();
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn one_that_ends_while_it_is_looked_at_is_none() {
        let root = std::env::temp_dir().join(format!("skep-looked-{}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let path = root.join("lock");
        let daemon = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        fs::write(&path, format!("{}\n", daemon.id())).unwrap();
        let held = fs::File::open(&path).unwrap();
        let held = Flock::lock(held, FlockArg::LockExclusiveNonblock).unwrap();
        let found = Running::find(&root, |_| PathBuf::new());
        assert!(matches!(found, Err(InstalledError::Foreign { .. })), "{found:?}");
        let both = RefCell::new(Some((daemon, held)));
        // Called when its words are read, and before it is looked who started it.
        let found = Running::find(&root, |_| {
            if let Some((mut daemon, held)) = both.take() {
                daemon.kill().unwrap();
                daemon.wait().unwrap();
                drop(held);
            }
            PathBuf::new()
        });
        assert!(matches!(found, Ok(None)), "{found:?}");
        fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn one_that_does_not_want_to_end_is_killed() {
        let script = "trap '' TERM; echo; while :; do read -r line; done";
        let mut stubborn = Command::new("sh");
        stubborn.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut stubborn = stubborn.spawn().unwrap();
        // Its word that it listens to nobody.
        stubborn.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        end(stubborn.id(), Duration::from_millis(50)).unwrap();
        assert!(!stubborn.wait().unwrap().success());
        assert!(end(stubborn.id(), Duration::ZERO).is_ok(), "it is gone");
    }
}
