//! Ensures one daemon per data root and exec root, using an flock that is released however the
//! process exits.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};
use nix::sys::signal::kill;
use nix::unistd::Pid;

use super::FileError;

/// How long to wait for a lock whose daemon has died. A child that the daemon had just forked shares
/// the lock until it calls exec.
const ORPHANED_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Error from locking a root directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// Another daemon holds the lock.
    #[error("another skep daemon ({holder}) uses {} (stop it, or choose another --{kind}-root)", root.display())]
    Held {
        /// `data` or `exec`.
        kind: &'static str,
        root: PathBuf,
        /// `pid N`, if the lock file contains one.
        holder: String,
    },
}

/// Holds the lock until dropped. The descriptor is close-on-exec, so children do not inherit it.
#[derive(Debug)]
pub struct RootLock {
    _file: Flock<File>,
}

impl RootLock {
    /// Locks the `data` or `exec` root. Fails immediately if a running daemon holds it.
    pub fn acquire(kind: &'static str, root: &Path) -> Result<Self, LockError> {
        let path = root.join("lock");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let deadline = Instant::now() + ORPHANED_LOCK_TIMEOUT;
        let mut lock = loop {
            let file = options.open(&path).map_err(|e| FileError::new("open", &path, e))?;
            let pid = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(lock) => break lock,
                Err((file, Errno::EWOULDBLOCK)) => read_pid(file),
                Err((_, errno)) => return Err(FileError::new("lock", &path, errno.into()).into()),
            };
            if !pid.is_some_and(has_exited) || Instant::now() >= deadline {
                let holder =
                    pid.map_or_else(|| "pid unknown".to_owned(), |pid| format!("pid {pid}"));
                return Err(LockError::Held { kind, root: root.to_owned(), holder });
            }
            std::thread::sleep(POLL_INTERVAL);
        };
        let pid_text = format!("{}\n", std::process::id());
        // The PID is informational; a full disk must not prevent startup.
        let result = lock.set_len(0).and_then(|()| lock.write_all(pid_text.as_bytes()));
        log_err!(warn, result, "cannot write the process id to {}", path.display());
        Ok(Self { _file: lock })
    }
}

/// The PID of the daemon that holds a root's lock, if any.
#[must_use]
pub fn holder_of(root: &Path) -> Option<u32> {
    let file = File::open(root.join("lock")).ok()?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((file, Errno::EWOULDBLOCK)) => read_pid(file),
        // Not held; our probe lock is released here.
        Ok(_) | Err(_) => None,
    }
}

fn has_exited(pid: u32) -> bool {
    i32::try_from(pid).is_ok_and(|pid| kill(Pid::from_raw(pid), None) == Err(Errno::ESRCH))
}

fn read_pid(file: File) -> Option<u32> {
    let mut text = String::new();
    file.take(16).read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_only_for_a_lock_whose_daemon_has_exited() {
        let root = std::env::temp_dir().join(format!("skep-lock-{}", std::process::id()));
        std::fs::create_dir_all(&root).unwrap();
        let inherited = RootLock::acquire("data", &root).unwrap();
        assert!(matches!(RootLock::acquire("data", &root), Err(LockError::Held { .. })));
        // No process can have this pid.
        std::fs::write(root.join("lock"), i32::MAX.to_string()).unwrap();
        let child = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(200));
            drop(inherited);
        });
        RootLock::acquire("data", &root).unwrap();
        child.join().unwrap();
        std::fs::remove_dir_all(&root).unwrap();
    }
}
