//! Ensures one daemon per data root and exec root, using an flock that is released however the
//! process exits.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg};

use super::FileError;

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
    /// Locks the `data` or `exec` root, or fails immediately with the current holder.
    pub fn acquire(kind: &'static str, root: &Path) -> Result<Self, LockError> {
        let path = root.join("lock");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false).mode(0o600);
        let file = options.open(&path).map_err(|e| FileError::new("open", &path, e))?;
        let mut lock = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
            Ok(lock) => lock,
            Err((file, Errno::EWOULDBLOCK)) => {
                let (root, holder) = (root.to_owned(), holder(file));
                return Err(LockError::Held { kind, root, holder });
            }
            Err((_, errno)) => return Err(FileError::new("lock", &path, errno.into()).into()),
        };
        let pid_text = format!("{}\n", std::process::id());
        // The PID is informational; a full disk must not prevent startup.
        if let Err(error) = lock.set_len(0).and_then(|()| lock.write_all(pid_text.as_bytes())) {
            log::warn!("cannot write the process id to {}: {error}", path.display());
        }
        Ok(Self { _file: lock })
    }
}

/// The PID of the daemon that holds a root's lock, if any.
#[must_use]
pub(crate) fn holder_of(root: &Path) -> Option<u32> {
    let file = File::open(root.join("lock")).ok()?;
    match Flock::lock(file, FlockArg::LockSharedNonblock) {
        Err((file, Errno::EWOULDBLOCK)) => read_pid(file),
        // Not held; our probe lock is released here.
        Ok(_) | Err(_) => None,
    }
}

fn holder(file: File) -> String {
    read_pid(file).map_or_else(|| "pid unknown".to_owned(), |pid_text| format!("pid {pid_text}"))
}

fn read_pid(file: File) -> Option<u32> {
    let mut text = String::new();
    file.take(16).read_to_string(&mut text).ok().and_then(|_| text.trim().parse().ok())
}
