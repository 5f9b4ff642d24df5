//! Persistent namespaces, pinned by a bind mount on a file.
//!
//! A short-lived helper thread creates and configures each namespace, so the caller's threads never
//! switch namespace. Creation and removal are idempotent.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statfs::{FsType, fstatfs};
use skep_base::io_error::if_exists;
use skep_os::failpoint;
use skep_os::failpoint::Point;

/// File system type of a namespace's file (`linux/magic.h` `NSFS_MAGIC`).
const NSFS_MAGIC: FsType = FsType(0x6e73_6673);

/// A kind of namespace: its flag, and its file for the calling thread.
pub(super) type Kind = (CloneFlags, &'static str);

pub(super) const NETWORK: Kind = (CloneFlags::CLONE_NEWNET, "/proc/thread-self/ns/net");
pub(super) const IPC: Kind = (CloneFlags::CLONE_NEWIPC, "/proc/thread-self/ns/ipc");

/// Maximum number of stacked mounts that `unpin` removes.
const PIN_MOUNTS_MAX: usize = 16;

/// A failed namespace operation.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {path}", path = .path.display())]
pub struct NetnsError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn failed(operation: &'static str, path: &Path, source: impl Into<io::Error>) -> NetnsError {
    NetnsError { operation, path: path.to_owned(), source: source.into() }
}

/// Moves the calling thread into the namespace pinned at `path`, creating and pinning it if
/// necessary. Call only from a short-lived thread.
pub fn enter_or_create(path: &Path) -> Result<File, NetnsError> {
    if let Some(file) = enter(path)? {
        return Ok(file);
    }
    create(path, NETWORK)?;
    open_pinned(path)?.ok_or_else(|| failed("pin the network namespace", path, Errno::ENOENT))
}

/// Like [`enter_or_create`], but returns `None` if no namespace is pinned at `path`.
pub(super) fn enter(path: &Path) -> Result<Option<File>, NetnsError> {
    let Some(file) = open_pinned(path)? else { return Ok(None) };
    setns(&file, CloneFlags::CLONE_NEWNET)
        .map_err(|e| failed("enter the network namespace", path, e))?;
    Ok(Some(file))
}

/// Removes the pin. Returns false if there was none. The namespace is destroyed when its last
/// process exits.
pub fn unpin(path: &Path) -> Result<bool, NetnsError> {
    for _ in 0..PIN_MOUNTS_MAX {
        match umount2(path, MntFlags::MNT_DETACH) {
            Ok(()) => {}
            Err(Errno::EINVAL) => break,
            Err(Errno::ENOENT) => return Ok(false),
            Err(error) => return Err(failed("unmount the network namespace", path, error)),
        }
    }
    failpoint::hit(Point::NetUnmounted);
    let removed = if_exists(fs::remove_file(path));
    Ok(removed.map_err(|error| failed("remove the pin", path, error))?.is_some())
}

/// Opens `path` if a namespace is mounted on it.
fn open_pinned(path: &Path) -> Result<Option<File>, NetnsError> {
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed("open the network namespace", path, error)),
    };
    let stat = fstatfs(&file).map_err(|e| failed("examine the network namespace", path, e))?;
    Ok((stat.filesystem_type() == NSFS_MAGIC).then_some(file))
}

/// Pins a new namespace unless `path` has one. Call only from a short-lived thread.
pub(super) fn ensure(path: &Path, kind: Kind) -> Result<(), NetnsError> {
    open_pinned(path)?.map_or_else(|| create(path, kind), |_| Ok(()))
}

/// Pins the namespace of `source` at `path` too.
pub(super) fn alias(source: &Path, path: &Path) -> Result<(), NetnsError> {
    open_pinned(path)?.map_or_else(|| pin(source, path), |_| Ok(()))
}

fn create(path: &Path, (flag, file): Kind) -> Result<(), NetnsError> {
    unshare(flag).map_err(|e| failed("create the namespace for", path, e))?;
    pin(Path::new(file), path)
}

fn pin(source: &Path, path: &Path) -> Result<(), NetnsError> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(path)
        .map_err(|e| failed("create the pin", path, e))?;
    failpoint::hit(Point::NetPinFile);
    mount(Some(source), path, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .map_err(|e| failed("pin the namespace", path, e))
}
