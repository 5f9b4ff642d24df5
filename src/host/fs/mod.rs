//! The file system operations that both `runtime` and `data` need, and their error.

pub(crate) mod size;

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag};
use nix::libc;
use nix::mount::{MntFlags, umount2};
use rustix::mount::{OpenTreeFlags, open_tree};
use skep_model::host_error::ErrorKind;

/// Maximum number of stacked mounts removed from one mount point. Only a few ever exist.
const STACKED_MAX: usize = 16;

/// A failed operation on a file or directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {path:?}")]
pub struct FileError {
    pub(crate) operation: &'static str,
    pub(crate) path: PathBuf,
    pub(crate) source: io::Error,
}

impl FileError {
    pub(crate) fn new(
        operation: &'static str,
        path: impl Into<PathBuf>,
        source: impl Into<io::Error>,
    ) -> Self {
        Self { operation, path: path.into(), source: source.into() }
    }

    /// Whether the operation lacked a resource that may become free.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(
            self.source.raw_os_error(),
            Some(
                libc::ENOSPC
                    | libc::EDQUOT
                    | libc::ENOMEM
                    | libc::EAGAIN
                    | libc::EMFILE
                    | libc::ENFILE
                    | libc::EBUSY
            )
        )
    }

    /// The kind that the API reports.
    pub(crate) fn kind(&self) -> ErrorKind {
        match self.source.kind() {
            io::ErrorKind::StorageFull => ErrorKind::NoSpace,
            _ => ErrorKind::Internal,
        }
    }
}

/// Creates a directory unless it exists.
pub(crate) fn create_dir(dir: &Path, mode: u32) -> Result<(), FileError> {
    let created = std::fs::DirBuilder::new().recursive(true).mode(mode).create(dir);
    created.map_err(|error| FileError::new("create the directory", dir, error))
}

/// Unmounts everything at `path`. Succeeds if nothing is mounted.
pub(crate) fn unmount(path: &Path) -> Result<(), FileError> {
    for _ in 0..STACKED_MAX {
        match umount2(path, MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW) {
            Ok(()) => {}
            // Not a mount point, or not there.
            Err(Errno::EINVAL | Errno::ENOENT) => return Ok(()),
            Err(errno) => return Err(FileError::new("unmount", path, errno)),
        }
    }
    Ok(())
}

/// Opens `path` as a process would whose root directory is `root`. No symbolic link leads out of it.
pub(crate) fn open_in_root(root: &dyn AsFd, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    let resolve = ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS;
    let how = OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(resolve);
    let path = if path.as_os_str().is_empty() { Path::new("/") } else { path };
    skep_archive::open_with_retries(root, path, how)
}

/// Returns the target of a mount with single slashes and none at the end.
pub(crate) fn normalize_target(target: &str) -> String {
    let parts: Vec<&str> = target.split('/').filter(|p| !p.is_empty() && *p != ".").collect();
    format!("/{}", parts.join("/"))
}

/// Creates a bind mount of `path` that belongs to no mount namespace. It lacks the mounts below `path`.
pub(crate) fn detached_mount(path: &Path) -> io::Result<OwnedFd> {
    let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    Ok(open_tree(rustix::fs::CWD, path, flags)?)
}
