//! Keeps a restored project folder as private as the folder of its backup was.
//!
//! A private folder protects files that have a wide mode themselves, such as `.env` or a mounted
//! configuration file. Containers depend on the modes of those files, so only the folder changes.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

/// The permission bits of the group and of all other users.
const OTHER_USERS: u32 = 0o077;

/// The bit that marks a directory which all users share, such as `/tmp`.
const STICKY: u32 = 0o1000;

/// Removes from `target` the permissions that other users did not have for `original`. The root
/// directory and a shared directory stay as they are, because other programs need them.
pub(super) fn restrict(target: &Path, original: &Path) -> io::Result<()> {
    let mode = target.metadata()?.mode();
    let excess = mode & !original.metadata()?.mode() & OTHER_USERS;
    if excess == 0 || mode & STICKY != 0 || target.parent().is_none() {
        return Ok(());
    }
    fs::set_permissions(target, Permissions::from_mode(mode & !excess))
}
