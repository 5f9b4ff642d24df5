//! Adds the files that Docker puts in every container: `/.dockerenv`, by which programs detect a
//! container, and the link `/etc/mtab`.
//!
//! They go into the writable layer before runc makes the root read-only.

use std::path::Path;

use nix::errno::Errno;
use nix::fcntl::{OFlag, readlinkat};
use nix::sys::stat::{Mode, SFlag, mkdirat, mknodat};
use nix::unistd::{UnlinkatFlags, symlinkat, unlinkat};

use super::error::{IoContext, RuntimeError};
use super::mounts::BindMount;
use super::rootdir::RootDir;

const MTAB: &str = "/etc/mtab";
const MTAB_TARGET: &str = "/proc/mounts";

pub(super) fn create(root: &RootDir, mounts: &[BindMount]) -> Result<(), RuntimeError> {
    let directory = root.open_at(Path::new("/"), OFlag::O_PATH).context("open", "/")?;
    let mode = Mode::from_bits_truncate(0o755);
    ignore(Errno::EEXIST, mknodat(&directory, ".dockerenv", SFlag::S_IFREG, mode, 0))
        .context("create the container's", "/.dockerenv")?;
    // runc would follow the link and refuse to mount inside /proc.
    if mounts.iter().any(|mount| mount.target == MTAB) {
        return Ok(());
    }
    ignore(Errno::EEXIST, mkdirat(&directory, "etc", mode))
        .and_then(|()| link_mtab(root))
        .context("create the container's", MTAB)
}

/// The size of these files in a writable layer. Docker does not count them as the container's.
pub(super) fn bytes_in(upper: &Path) -> u64 {
    let target = std::fs::read_link(upper.join("etc/mtab"));
    if target.is_ok_and(|it| it == Path::new(MTAB_TARGET)) { MTAB_TARGET.len() as u64 } else { 0 }
}

/// Keeps an image's own link, and replaces a regular file, which lists the mounts of its build.
fn link_mtab(root: &RootDir) -> nix::Result<()> {
    let etc = match root.open_at(Path::new("/etc"), OFlag::O_PATH | OFlag::O_DIRECTORY) {
        Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP) => return Ok(()),
        other => other?,
    };
    if readlinkat(&etc, "mtab").is_ok() {
        return Ok(());
    }
    match unlinkat(&etc, "mtab", UnlinkatFlags::NoRemoveDir) {
        Ok(()) | Err(Errno::ENOENT) => symlinkat(MTAB_TARGET, &etc, "mtab"),
        other => ignore(Errno::EISDIR, other),
    }
}

fn ignore(errno: Errno, result: nix::Result<()>) -> nix::Result<()> {
    if result == Err(errno) { Ok(()) } else { result }
}
