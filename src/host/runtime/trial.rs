//! Checks that this host can run containers, leaving nothing behind.

use std::path::Path;
use std::thread;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::error::{Doing, RuntimeError};
use super::overlay;
use super::runc::{Runc, RuncVersion};
use crate::host::os::tree;

/// The version of the program runc that a daemon would use.
///
/// # Errors
/// When there is none, or one that is too old.
pub fn runc_version() -> Result<RuncVersion, RuntimeError> {
    Runc::open("runc".as_ref(), "/".as_ref()).map(|runc| runc.version)
}

/// Test-mounts an overlay with its writable layer under `folder`, in a temporary mount namespace.
/// Needs root.
///
/// # Errors
/// Where the kernel has no overlayfs, or none on the file system of `folder`.
pub fn try_overlay(folder: &Path) -> Result<(), RuntimeError> {
    let place = folder.join(format!(".skep-trial-{}", std::process::id()));
    let lower = place.join("lower");
    let tried = overlay::make_dir(&lower, 0o700).and_then(|()| {
        thread::scope(|scope| {
            let thread = thread::Builder::new().spawn_scoped(scope, || mount_at(&place, &lower));
            let thread = thread.doing("start a thread to mount", &place)?;
            thread.join().unwrap_or_else(|_| Err(Errno::EIO).doing("mount at", &place))
        })
    });
    let removed = tree::remove_tree(&place).doing("remove", &place);
    tried.and(removed)
}

fn mount_at(place: &Path, lower: &Path) -> Result<(), RuntimeError> {
    unshare(CloneFlags::CLONE_NEWNS).doing("create a mount namespace for", place)?;
    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>).doing("make mounts private for", place)?;
    let [upper, work, links, root] =
        ["upper", "work", "links", "root"].map(|name| place.join(name));
    overlay::mount_root(&[lower.to_owned()], &upper, &work, &links, &root)
}
