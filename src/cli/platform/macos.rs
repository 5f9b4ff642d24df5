//! The counterparts on macOS of the CLI's calls that only Linux has.

use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

/// How to get a program that builds images.
pub(crate) const BUILDER_REMEDY: &str = "install and start one, such as Docker Desktop or Colima";

/// Takes a lock until the descriptor is closed. `None` if another process holds it. The lock is a
/// file in the user's own temporary directory.
pub(crate) fn try_lock(name: &str) -> io::Result<Option<OwnedFd>> {
    let file = File::options().create(true).append(true).open(std::env::temp_dir().join(name))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file.into())),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// The rest of the name of each held lock that starts with `prefix`.
pub(crate) fn held_locks(prefix: &str) -> Vec<String> {
    let entries = std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
    let held = entries.filter_map(|entry| {
        let rest = entry.file_name().to_str()?.strip_prefix(prefix)?.to_owned();
        let attempt = File::open(entry.path()).ok()?.try_lock_shared();
        matches!(attempt, Err(TryLockError::WouldBlock)).then_some(rest)
    });
    held.collect()
}

/// macOS has no parent death signal. After a `SIGKILL`, the program runs until its next write fails.
pub(crate) const fn kill_with_parent(_: &mut Command) {}

/// macOS has no overlay file system.
pub(crate) const fn is_on_overlay_in_memory(_: &Path) -> bool {
    false
}

/// A Mac runs no services whose cached files an archive could evict.
pub(crate) const fn release_cache(_: &File) {}

pub(crate) fn sync_file_system(directory: &File) -> io::Result<()> {
    nix::unistd::sync();
    // This also flushes the disk's own cache.
    directory.sync_all()
}

/// The builders run in a virtual machine that brings its own emulators.
pub(crate) const fn lacks_emulation(_architecture: &str) -> bool {
    false
}
