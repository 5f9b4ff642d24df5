//! Closes the site file to other users, because its key grants root access to the whole site.
//!
//! A FAT partition or a read-only file system cannot store another mode. A refusal would leave an
//! unattended site without a cluster, so a private copy is mounted over such a file instead. The
//! copy is read-only, because an edit of it would be lost at the next boot.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use nix::mount::{MsFlags, mount};
use skep_base::io_error::ignore_not_found;

/// The permission bits of the group and of all other users.
const OTHER_USERS: u32 = 0o077;

/// The name of the copy in the exec root. It is deleted once it is mounted.
const COPY: &str = "site-copy";

/// Leaves only the owner's permissions on the file that `path` leads to.
///
/// # Errors
/// If the mode cannot be changed, and the copy cannot be mounted either.
pub fn make_private(path: &Path, exec_root: &Path) -> io::Result<()> {
    let mut file = File::open(path)?;
    let mode = file.metadata()?.mode();
    if mode & OTHER_USERS == 0 {
        return Ok(());
    }
    let changed = file.set_permissions(Permissions::from_mode(mode & 0o700));
    // FAT may report success and keep the old mode.
    if changed.is_ok() && file.metadata()?.mode() & OTHER_USERS == 0 {
        log::info!("other users could access the site file {path:?}, so its mode is now private");
        return Ok(());
    }
    mount_private_copy(&mut file, path, &exec_root.join(COPY))?;
    log::info!(
        "the mode of the site file {path:?} cannot be changed, so a private copy is mounted over \
         it; unmount the file before you edit it"
    );
    Ok(())
}

fn mount_private_copy(original: &mut File, path: &Path, copy: &Path) -> io::Result<()> {
    ignore_not_found(fs::remove_file(copy))?;
    let mut output = File::options().write(true).create_new(true).mode(0o400).open(copy)?;
    io::copy(original, &mut output)?;
    drop(output);
    let none = None::<&str>;
    let read_only = MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY;
    let mounted = mount(Some(copy), path, none, MsFlags::MS_BIND, none)
        .and_then(|()| mount(none, path, none, read_only, none));
    fs::remove_file(copy)?;
    Ok(mounted?)
}
