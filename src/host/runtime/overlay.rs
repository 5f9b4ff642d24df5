//! Mounts a container's root file system: an overlay of the image layers and a writable layer.
//!
//! Layers are mounted through short symlinks in the task's directory. This keeps the option string
//! well below the kernel's one-page limit and avoids escaping paths.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};

use super::error::{IoContext, RuntimeError, ignore_not_found};
use crate::fs::create_dir;

/// Layers of an image; Docker's limit is 127.
const LAYERS_MAX: usize = 250;

/// Mounts the overlay at `target` unless it is already a mount point. `links` is the directory for
/// the symlinks. Creates `upper` and `work` if missing.
pub(super) fn mount_root(
    lowerdirs: &[PathBuf],
    upper: &Path,
    work: &Path,
    links: &Path,
    target: &Path,
) -> Result<(), RuntimeError> {
    if lowerdirs.is_empty() {
        return Err(RuntimeError::Spec("the image has no layers".to_owned()));
    }
    if lowerdirs.len() > LAYERS_MAX {
        return Err(RuntimeError::Spec(format!(
            "the image has {} layers, at most {LAYERS_MAX} can be mounted",
            lowerdirs.len()
        )));
    }
    for (dir, mode) in [(upper, 0o755), (work, 0o700), (links, 0o700), (target, 0o755)] {
        create_dir(dir, mode)?;
    }
    if is_mounted(target)? {
        return Ok(());
    }
    let mut names = Vec::with_capacity(lowerdirs.len());
    for (index, dir) in lowerdirs.iter().enumerate() {
        // The error from mount would not name the missing layer.
        std::fs::metadata(dir).context("find the image layer", dir)?;
        let name = index.to_string();
        link(dir, &links.join(&name))?;
        names.push(name);
    }
    link(upper, &links.join("u"))?;
    link(work, &links.join("w"))?;
    let options = format!("lowerdir={},upperdir=u,workdir=w", names.join(":"));
    mount_in(links, target, &options)
}

fn link(target: &Path, path: &Path) -> Result<(), RuntimeError> {
    ignore_not_found(std::fs::remove_file(path)).context("remove", path)?;
    symlink(target, path).context("create the symlink", path)
}

/// Mounts with `dir` as the working directory of the mounting thread only.
fn mount_in(dir: &Path, target: &Path, options: &str) -> Result<(), RuntimeError> {
    let mounted = std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().stack_size(64 * 1024).spawn_scoped(scope, || {
            unshare(CloneFlags::CLONE_FS)?;
            nix::unistd::chdir(dir)?;
            mount(Some("overlay"), target, Some("overlay"), MsFlags::empty(), Some(options))
        });
        thread.map(|thread| thread.join().unwrap_or(Err(Errno::EIO)))
    });
    mounted
        .context("start a thread to mount", target)?
        .context("mount the root file system at", target)
}

/// Whether `path` is on a different file system than its parent.
pub(super) fn is_mounted(path: &Path) -> Result<bool, RuntimeError> {
    use std::os::unix::fs::MetadataExt;
    let parent = path.parent().unwrap_or(Path::new("/"));
    let metadata = std::fs::symlink_metadata(path).context("inspect", path)?;
    let parent_metadata = std::fs::symlink_metadata(parent).context("inspect", parent)?;
    Ok(metadata.dev() != parent_metadata.dev())
}
