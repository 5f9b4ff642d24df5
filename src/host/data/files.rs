//! Small file operations that fail with a [`DataError`].

use std::path::Path;
use std::time::SystemTime;

use skep_base::time::Wall;
use skep_model::problem::Problem;
use skep_os::disk::state_file::StateFileError;
use skep_os::disk::{Disk as _, HostDisk};
use skep_os::tree;

use super::error::{DataError, IoContext};
use crate::fs::FileError;

/// Converts the error of a state file at `path`.
pub(super) fn failed(path: &Path, err: StateFileError) -> DataError {
    match err {
        StateFileError::Io(failed) => FileError::new("write", path, failed.source).into(),
        err => DataError::Volume(Problem::from_error(&err)),
    }
}

pub(super) fn remove_tree(path: &Path) -> Result<(), DataError> {
    tree::remove_tree(path).context("remove", path)
}

pub(super) fn sync_dir(path: &Path) -> Result<(), DataError> {
    HostDisk.sync_dir(path).context("sync", path)
}

pub(super) fn is_empty(directory: &Path) -> Result<bool, DataError> {
    Ok(std::fs::read_dir(directory).context("list", directory)?.next().is_none())
}

/// Fails with [`DataError::NotMounted`] if `path` is on a file system in fstab that is missing.
pub(super) fn require_mounted(path: &Path) -> Result<(), DataError> {
    match skep_archive::mounts::missing_mount(path).context("read the mount tables for", path)? {
        Some(point) => Err(DataError::NotMounted { point, path: path.to_owned() }),
        None => Ok(()),
    }
}

pub(super) fn to_wall(time: SystemTime) -> Wall {
    let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    Wall(u64::try_from(since.as_micros()).unwrap_or(0))
}
