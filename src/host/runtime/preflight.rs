//! Checks that this host can run containers, leaving nothing behind.

use std::path::Path;
use std::thread;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use skep_os::tree;

use super::error::{IoContext, RuntimeError};
use super::overlay;
use super::runc::{Runc, RuncVersion};
use crate::fs::create_dir;

/// The version of the program runc that a daemon would use.
///
/// # Errors
/// When there is none, or one that is too old.
pub(crate) fn runc_version() -> Result<RuncVersion, RuntimeError> {
    Runc::open("runc".as_ref(), "/".as_ref()).map(|runc| runc.version)
}

/// Test-mounts an overlay with its writable layer under `directory`, in a temporary mount namespace.
/// Needs root.
///
/// # Errors
/// Where the kernel has no overlayfs, or none on the file system of `directory`.
pub(crate) fn try_overlay(directory: &Path) -> Result<(), RuntimeError> {
    let scratch = directory.join(format!(".skep-trial-{}", std::process::id()));
    let lower = scratch.join("lower");
    let mounted = create_dir(&lower, 0o700).map_err(RuntimeError::from).and_then(|()| {
        thread::scope(|scope| {
            let thread = thread::Builder::new().spawn_scoped(scope, || mount_at(&scratch, &lower));
            let thread = thread.context("start a thread to mount", &scratch)?;
            thread.join().unwrap_or_else(|_| Err(Errno::EIO).context("mount at", &scratch))
        })
    });
    let removed = tree::remove_tree(&scratch).context("remove", &scratch);
    mounted.and(removed)
}

fn mount_at(scratch: &Path, lower: &Path) -> Result<(), RuntimeError> {
    unshare(CloneFlags::CLONE_NEWNS).context("create a mount namespace for", scratch)?;
    let flags = MsFlags::MS_REC | MsFlags::MS_PRIVATE;
    mount(None::<&str>, "/", None::<&str>, flags, None::<&str>)
        .context("make mounts private for", scratch)?;
    let [upper, work, links, root] =
        ["upper", "work", "links", "root"].map(|name| scratch.join(name));
    overlay::mount_root(&[lower.to_owned()], &upper, &work, &links, &root)
}
