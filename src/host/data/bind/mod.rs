//! Bind sources that hold a service's data.
//!
//! `stamps` identifies this node's copies, `publish` puts new files at a path, `import` does that
//! for an archive and `originals` for a move, and `superseded` renames a copy that services have left.
//! For configuration, `merge` keeps the files that this node has changed since their `baselines`,
//! and `replaced_edits` reports those that a move has to set aside.
//!
//! **Invariant:** the user's files are renamed, never deleted or overwritten. Only a switchover
//! moves them away, into the standby copy, and a deploy drops the unedited copies of the files that
//! it replaces. A path may be on a file system that hangs, so no lock that other data needs is held
//! while it is accessed.

pub(super) mod baselines;
mod import;
mod merge;
mod originals;
pub(super) mod publish;
pub(super) mod replaced_edits;
mod stamps;
mod superseded;

use std::fs::Metadata;
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use skep_archive::mounts::resolve;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::problem::Problem;
use skep_model::protocol::delivery::clean_path;
use skep_os::clock;
use skep_os::mount_table;

use super::error::{DataError, IoContext};
use super::files::require_mounted;
use super::fs_timeout;
use super::volume::Volumes;

/// Why a path should keep its name, from the strongest reason to the weakest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("it holds the data root")]
    DataRoot,
    #[error("it is a mount point")]
    MountPoint,
    #[error("it contains a mount point")]
    InnerMount,
    #[error("it is or contains a home directory")]
    Home,
    #[error("it is a project folder")]
    Project,
}

/// The path of a bind source without symbolic links, and its status if it exists. Fails if its file
/// system is not mounted or does not respond.
pub(super) fn locate(name: &DataName) -> Result<(PathBuf, Option<Metadata>), DataError> {
    fs_timeout::access(name, |path| {
        require_mounted(path)?;
        let status = match path.metadata() {
            Err(err) if matches!(err.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                None
            }
            result => Some(result.context("inspect the bind source", path)?),
        };
        Ok((resolve(path), status))
    })
}

/// Checks that the source of a bind mount exists and responds. With `create`, creates a missing one.
pub(crate) fn prepare_source(source: &DataName, create: bool) -> Result<(), DataError> {
    fs_timeout::access(source, move |path| {
        require_mounted(path)?;
        if create && !path.exists() {
            let created = std::fs::DirBuilder::new().recursive(true).mode(0o755).create(path);
            created.context("create the bind source", path)?;
        }
        match fs_timeout::probe(path) {
            Ok(()) => Ok(()),
            Err(Errno::ENOENT) => Err(DataError::NoBindSource(path.to_owned())),
            Err(errno) => Err(errno).context("inspect the bind source", path),
        }
    })
}

/// An inode number that is mixed with the disk and the running kernel, because two disks that were
/// filled alike use the same numbers.
fn local_inode(status: &Metadata) -> u64 {
    let disk = format!("{} {}", clock::boot_id().unwrap_or_default(), status.dev());
    status.ino() ^ (u64::from(crc32fast::hash(disk.as_bytes())) << 32)
}

impl Volumes {
    /// Like [`locate`], but refuses a path that an export, an import or a move must not copy.
    pub(super) fn locate_data(
        &self,
        name: &DataName,
    ) -> Result<(PathBuf, Option<Metadata>), DataError> {
        let ((path, status), data_root) = (locate(name)?, resolve(&self.mounter.data_root));
        let reason = if *name != clean_path(name.as_str()).as_str() {
            "its path is not normalized"
        } else if !may_hold_data(name.as_str()) || !may_hold_data(&path.to_string_lossy()) {
            "it belongs to the node's system"
        } else if path.starts_with(&data_root) || data_root.starts_with(&path) {
            "it overlaps skep's data root"
        } else if status.as_ref().is_some_and(|it| !it.is_dir() && !it.is_file()) {
            "it is neither a directory nor a regular file"
        } else {
            return Ok((path, status));
        };
        Err(DataError::Volume(
            Problem::new(format!(
                "cannot copy {name:?}, because {reason}: name a path with an application's data"
            ))
            .about(name),
        ))
    }

    /// The strongest reason not to rename a path that [`locate`] has returned.
    fn obstacle(&self, path: &Path) -> Result<Option<Obstacle>, DataError> {
        let mounts = mount_table::mounted().context("read the mount table for", path)?;
        let has_file =
            |stem| ["yaml", "yml"].iter().any(|it| path.join(format!("{stem}.{it}")).exists());
        let reasons = [
            (Obstacle::DataRoot, resolve(&self.root).starts_with(path)),
            (Obstacle::MountPoint, mounts.iter().any(|it| it == path)),
            (Obstacle::InnerMount, mounts.iter().any(|it| it.starts_with(path))),
            (
                Obstacle::Home,
                holds_home(path, &std::fs::read_to_string("/etc/passwd").unwrap_or_default()),
            ),
            (Obstacle::Project, has_file("compose") || has_file("docker-compose")),
        ];
        Ok(reasons.into_iter().find(|it| it.1).map(|it| it.0))
    }
}

/// Ignores system accounts, whose home is often an application's data directory.
fn holds_home(path: &Path, passwd: &str) -> bool {
    passwd.lines().any(|line| {
        let mut fields = line.split(':');
        let uid = fields.nth(2).and_then(|it| it.parse::<u32>().ok());
        matches!(uid, Some(0 | 1_000..65_534))
            && fields.nth(2).is_some_and(|it| Path::new(it).starts_with(path))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_homes_of_people_keep_their_names() {
        let passwd = "pi:x:1000:1000::/home/pi:/bin/sh\nmysql:x:105:105::/var/lib/mysql:/bin/false";
        let paths = ["/home", "/home/pi", "/home/pi/data", "/var/lib/mysql"];
        assert_eq!(paths.map(|it| holds_home(Path::new(it), passwd)), [true, true, false, false]);
    }
}
