//! A container's secrets and configs: files on the task's own tmpfs, each bind-mounted read-only.
//!
//! The exec root may be on a disk, so the tmpfs is always mounted. It belongs to the task and
//! outlives the daemon.

use std::fs::{OpenOptions, Permissions};
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _, chown, fchown};
use std::path::Path;

use nix::errno::Errno;
use nix::mount::{MsFlags, mount};
use skep_model::protocol::delivery::TaskFile;

use super::error::{IoContext, RuntimeError};
use super::mounts::BindMount;
use crate::fs::{create_dir, unmount};

/// Writes `files` to a new tmpfs at `dir`, and returns their mounts.
pub(super) fn write(dir: &Path, files: &[TaskFile]) -> Result<Vec<BindMount>, RuntimeError> {
    if files.is_empty() {
        return Ok(Vec::new());
    }
    create_dir(dir, 0o700)?;
    // An interrupted attempt may have left one.
    unmount(dir)?;
    mount_tmpfs(dir).context("mount a tmpfs for secrets at", dir)?;
    let mounts = files.iter().enumerate().map(|(index, file)| {
        let path = dir.join(index.to_string());
        write_file(&path, file).context("write the secret or config for", &file.path)?;
        Ok(BindMount::bind(&path, &file.path, true))
    });
    mounts.collect()
}

/// Gives the files without a numeric owner to the container's user, once that user is known.
pub(super) fn give_to_user(dir: &Path, files: &[TaskFile], uid: u32) -> Result<(), RuntimeError> {
    for (index, file) in files.iter().enumerate().filter(|(_, file)| file.uid.is_none()) {
        let path = dir.join(index.to_string());
        chown(path, Some(uid), None).context("set the owner of the copy for", &file.path)?;
    }
    Ok(())
}

fn mount_tmpfs(dir: &Path) -> nix::Result<()> {
    // Without noexec, because a config may be a script.
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let attempt = |options| mount(Some("tmpfs"), dir, Some("tmpfs"), flags, Some(options));
    match attempt("mode=700,noswap") {
        // `noswap` needs Linux 6.4 and the initial user namespace.
        Err(Errno::EINVAL) => attempt("mode=700"),
        result => result,
    }
}

fn write_file(path: &Path, file: &TaskFile) -> io::Result<()> {
    let mut out = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    out.write_all(&file.data)?;
    fchown(&out, file.uid, Some(file.gid))?;
    out.set_permissions(Permissions::from_mode(file.mode & 0o7777))
}
