//! Puts the files of a move, a promotion or an import at the path of a bind source.
//!
//! The files are staged in a hidden directory beside the path, so that one rename publishes them on
//! any disk. A symbolic link stays, and its target is replaced.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};

use skep_archive::mounts::resolve;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::volume_copy::Stamp;
use skep_os::clock;
use skep_transfer::rounds::Tree;

use super::{Obstacle, locate};
use crate::data::copyup;
use crate::data::error::{DataError, IoContext};
use crate::data::files::{remove_tree, sync_dir};
use crate::data::version::are_identical;
use crate::data::volume::Volumes;
use crate::fs::create_dir;

/// What a publication found at the path.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Previous {
    /// Nothing, or an empty directory.
    Nothing,
    /// Files that stay in place.
    Kept,
    /// Other files, which now have this path.
    SetAside(PathBuf),
}

impl Volumes {
    /// Fails if `weakest` or a stronger obstacle forbids replacing a path that [`locate`] returned.
    pub(in crate::data) fn check_replaceable(
        &self,
        path: &Path,
        weakest: Obstacle,
    ) -> Result<(), DataError> {
        self.obstacle(path)?.filter(|it| *it <= weakest).map_or(Ok(()), |obstacle| {
            let remedy = match obstacle {
                Obstacle::InnerMount => "unmount the disks below it first",
                _ => "bind a directory inside it",
            };
            Err(DataError::Volume(
                Problem::new(format!("cannot replace {path:?}, because {obstacle}: {remedy}"))
                    .about(path.display()),
            ))
        })
    }

    /// Fails if a disk below this bind source keeps new files from replacing it.
    pub(in crate::data) fn check_no_inner_mount(&self, path: &Path) -> Result<(), DataError> {
        let path = resolve(path);
        match self.obstacle(&path)? {
            Some(obstacle @ Obstacle::InnerMount) => self.check_replaceable(&path, obstacle),
            _ => Ok(()),
        }
    }

    /// Renames `staged`, which is synced and on the same mount, to the bind source. Safe to repeat
    /// while `staged` exists. Other files never have the new stamp, even after a crash.
    pub(in crate::data) fn publish_bind(
        &self,
        name: &DataName,
        staged: &Path,
        stamp: Option<Stamp>,
    ) -> Result<Previous, DataError> {
        self.with_bind_locked(name, || {
            let (path, status) = locate(name)?;
            let store_stamp = |file: &Path| {
                let inode = file.metadata().context("inspect", file)?.ino();
                self.set_bind_stamp(name, stamp.map(|it| (it, inode)))
            };
            if are_identical(&path, staged) {
                copyup::sync(&path)?;
                return store_stamp(&path).map(|()| Previous::Kept);
            }
            let is_in_the_way = status.is_some() && fs::remove_dir(&path).is_err();
            let aside = is_in_the_way.then(|| set_aside(&path)).transpose()?;
            let old_stamp = self.index.stamp(name).zip(status.map(|it| it.ino()));
            if let Err(err) = store_stamp(staged).and_then(|()| rename(staged, &path)) {
                if staged.exists() {
                    self.set_bind_stamp(name, old_stamp)?;
                    aside.iter().try_for_each(|it| rename(it, &path))?;
                }
                return Err(err);
            }
            log_err_chain!(warn, self.record_replacement(name));
            Ok(aside.map_or(Previous::Nothing, Previous::SetAside))
        })
    }

    /// Calls `work` while no other thread renames this bind source.
    pub(in crate::data) fn with_bind_locked<T>(
        &self,
        name: &DataName,
        work: impl FnOnce() -> Result<T, DataError>,
    ) -> Result<T, DataError> {
        let subject = format!("rename {name}");
        let turn = self.transfers.wait_for_turn(&subject);
        let _turn = turn.map_err(|err| DataError::Unavailable(err.problem()))?;
        work()
    }
}

/// The name of the hidden directory in which an operation stages a bind source.
pub(crate) fn staging_name(operation: &str, name: &DataName) -> String {
    format!(".skep-{operation}-{}", Tree::key(name))
}

/// Creates a private directory, or keeps the one that an earlier call has created.
pub(crate) fn create_staging(path: &Path) -> Result<(), DataError> {
    create_private_parents(path)?;
    let is_own = |found: fs::Metadata| {
        found.is_dir()
            && (found.uid() == nix::unistd::geteuid().as_raw()
                || owner_of_new_file(path) == Some(found.uid()))
    };
    if !path.symlink_metadata().is_ok_and(is_own) {
        remove_tree(path)?;
    }
    Ok(create_dir(path, 0o700)?)
}

/// The owner that the file system gives a file which this process creates beside `path`. It is
/// another user with the mount option `uid=`, or on a file server that maps root.
fn owner_of_new_file(path: &Path) -> Option<u32> {
    let probe = path.with_file_name(format!(".skep-owner-{:x}", getrandom::u64().ok()?));
    let status = fs::File::create_new(&probe).and_then(|file| file.metadata()).ok()?;
    log_err!(warn, fs::remove_file(&probe), "cannot remove {probe:?}");
    Some(status.uid())
}

/// Creates a missing directory and its parents, with the owner of the directory above them.
pub(crate) fn create_user_dir(path: &Path) -> Result<(), DataError> {
    create_with_parents_owner(path, 0o755)
}

/// Creates the missing directories above a copy. They are private, because a private directory
/// above the original may be all that protects its files. A mount does not depend on their modes.
fn create_private_parents(path: &Path) -> Result<(), DataError> {
    path.parent().map_or(Ok(()), |parent| create_with_parents_owner(parent, 0o700))
}

fn create_with_parents_owner(path: &Path, mode: u32) -> Result<(), DataError> {
    let Some(parent) = path.parent().filter(|_| !path.exists()) else { return Ok(()) };
    create_private_parents(path)?;
    create_dir(path, mode)?;
    let owned = parent.metadata().and_then(|it| lchown(path, Some(it.uid()), Some(it.gid())));
    log_err!(warn, owned, "cannot set the owner of {path:?}");
    sync_dir(parent)
}

/// Renames a path to its [`unused_name`], and returns the new path.
pub(crate) fn set_aside(path: &Path) -> Result<PathBuf, DataError> {
    let aside = unused_path(path);
    rename(path, &aside)?;
    log::warn!("keeping the previous {path:?} of this node as {aside:?}");
    Ok(aside)
}

/// Moves the entries that `staged` does not have alike to the new directory `aside`.
/// Those whose names start with one of `kept` stay. The directory itself stays for its mounts.
pub(super) fn set_differences_aside(
    path: &Path,
    staged: &Path,
    aside: &Path,
    kept: &[&str],
) -> Result<(), DataError> {
    for entry in entries(path)? {
        let is_kept = kept.iter().any(|it| entry.to_string_lossy().starts_with(it));
        if !is_kept && !are_identical(&path.join(&entry), &staged.join(&entry)) {
            create_user_dir(aside)?;
            copyup::copy_owner_and_mode(path, aside)?;
            rename(&path.join(&entry), &aside.join(&entry))?;
        }
    }
    Ok(())
}

/// Moves the entries of `staged` that a directory lacks into it.
pub(super) fn add_missing(path: &Path, staged: &Path) -> Result<(), DataError> {
    let mut missing =
        entries(staged)?.into_iter().filter(|it| path.join(it).symlink_metadata().is_err());
    missing.try_for_each(|entry| rename(&staged.join(&entry), &path.join(&entry)))
}

pub(super) fn entries(path: &Path) -> Result<Vec<OsString>, DataError> {
    let names =
        fs::read_dir(path).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    names.context("list", path)
}

/// Renames durably.
pub(crate) fn rename(from: &Path, to: &Path) -> Result<(), DataError> {
    fs::rename(from, to).context("rename", from)?;
    to.parent().map_or(Ok(()), sync_dir)
}

/// The path beside `path` that has its [`unused_name`].
pub(super) fn unused_path(path: &Path) -> PathBuf {
    path.with_file_name(unused_name(path))
}

/// `NAME.replaced-DATE-NUMBER`.
pub(crate) fn unused_name(path: &Path) -> String {
    let date = clock::wall().civil().strftime("%Y%m%d").to_string();
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let name = &name[..name.floor_char_boundary(220)];
    let mut names = (1..u32::MAX).map(|number| format!("{name}.replaced-{date}-{number}"));
    names.find(|it| path.with_file_name(it).symlink_metadata().is_err()).unwrap_or_default()
}
