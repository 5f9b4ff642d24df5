//! Directory layout of the data root and the exec root.
//!
//! The data root survives a reboot; the exec root does not. Both are owner-only, except that others
//! may traverse the exec root to reach the API socket, whose own mode controls access.
//!
//! ```text
//! DATA_ROOT/lock       held by the root's one daemon
//!           node/      identity, credentials, autolock vault, peers, gossip keys, fence, claims, VIPs
//!           raft/      log segments, the newest's number, snapshots, key, disk reserve, `retired`
//!           tasks/ID/  assignment, writable layer, exit record, container log
//!           sealed/    encrypted secrets, configs and registry credentials; absent with autolock
//!           images/    image records, blobs, unpacked layers
//!           volumes/   named volumes, and the staging copies of volume moves
//!           upgrade/   a release that `upgrade --cluster` has staged
//!           allow-direct-upgrade   created by the user, and removed by the upgraded daemon
//! EXEC_ROOT/           sockets, network namespaces, mounts, runc's state, the shims' lease
//! ```

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::sys::statfs::{FsType, statfs};
use nix::unistd::geteuid;
use skep_base::id::TaskId;

use super::FileError;
use crate::file_system::FileSystem;

/// Persistent state; `/var/lib/skep` by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DataRoot(PathBuf);

/// Runtime state, lost on reboot; `/run/skep` by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExecRoot(PathBuf);

/// Why a directory cannot be used as a root.
#[derive(Debug, thiserror::Error)]
pub enum LayoutError {
    #[error(transparent)]
    Io(#[from] FileError),
    /// The path or its file system is unsuitable.
    #[error("{} cannot be the {what} root: {reason} (choose another with --{what}-root)", path.display())]
    Unsuitable {
        /// `data` or `exec`.
        what: &'static str,
        path: PathBuf,
        reason: &'static str,
    },
}

impl DataRoot {
    /// Names the directories without creating or checking them.
    #[must_use]
    pub fn at(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Creates missing directories. Rejects an unsuitable location.
    pub fn prepare(path: &Path) -> Result<Self, LayoutError> {
        prepare("data", path)?;
        let root = Self::at(path);
        for dir in [root.node(), root.raft(), root.tasks(), root.images(), root.volumes()] {
            create_private_dir(&dir)?;
        }
        Ok(root)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Identity and keys of the node.
    #[must_use]
    pub fn node(&self) -> PathBuf {
        self.0.join("node")
    }

    /// The log and its snapshots.
    #[must_use]
    pub fn raft(&self) -> PathBuf {
        self.0.join("raft")
    }

    /// One directory per task.
    #[must_use]
    pub fn tasks(&self) -> PathBuf {
        self.0.join("tasks")
    }

    #[must_use]
    pub fn task(&self, id: TaskId) -> PathBuf {
        self.tasks().join(id.to_string())
    }

    /// The image store.
    #[must_use]
    pub fn images(&self) -> PathBuf {
        self.0.join("images")
    }

    /// The named volumes.
    #[must_use]
    pub(crate) fn volumes(&self) -> PathBuf {
        self.0.join("volumes")
    }
}

impl ExecRoot {
    /// Creates missing directories.
    pub fn prepare(path: &Path) -> Result<Self, LayoutError> {
        prepare("exec", path)?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o711))
            .map_err(|e| FileError::new("set the mode of", path, e))?;
        let root = Self(path.to_owned());
        for dir in [root.tasks(), root.netns()] {
            create_private_dir(&dir)?;
        }
        Ok(root)
    }

    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// One directory per running task.
    #[must_use]
    pub fn tasks(&self) -> PathBuf {
        self.0.join("tasks")
    }

    /// The tasks' network namespaces, pinned by mounts.
    #[must_use]
    pub fn netns(&self) -> PathBuf {
        self.0.join("netns")
    }
}

fn prepare(what: &'static str, path: &Path) -> Result<(), LayoutError> {
    let refuse = |reason| Err(LayoutError::Unsuitable { what, path: path.to_owned(), reason });
    if !path.is_absolute() {
        return refuse("it is not an absolute path");
    }
    if path.components().any(|part| part.as_os_str() == "..") {
        return refuse("it contains \"..\"");
    }
    if path.parent().is_none() {
        return refuse("it is the root of the file system");
    }
    create_private_dir(path)?;
    let meta = fs::metadata(path).map_err(|e| FileError::new("stat", path, e))?;
    if meta.uid() != geteuid().as_raw() {
        return refuse("it belongs to another user");
    }
    if meta.permissions().mode() & 0o022 != 0 {
        return refuse("others may write to it");
    }
    let kind = statfs(path).map_err(|e| FileError::new("stat", path, e.into()))?;
    if let Some(reason) = unsuitable_reason(kind.filesystem_type()) {
        return refuse(reason);
    }
    if FileSystem::of(path).map_err(|e| FileError::new("stat", path, e))?.is_read_only {
        return refuse(
            "it is on a read-only file system. After a disk error, copy its files to another disk",
        );
    }
    Ok(())
}

/// Rejects file systems that cannot store a log or an unpacked image.
fn unsuitable_reason(kind: FsType) -> Option<&'static str> {
    const TABLE: &[(i64, &str)] = &[
        (0x4d44, "a FAT file system does not store owners or modes"),
        (0x2011_bab0, "an exFAT file system does not store owners or modes"),
        (0x5346_544e, "an NTFS file system does not store owners or modes"),
        (0x6969, "a network file system (NFS) may lose synced data when it is disconnected"),
        (0xfe53_4d42, "a network file system (SMB) does not store owners or modes"),
        (0xff53_4d42, "a network file system (CIFS) does not store owners or modes"),
        (0x9fa0, "it is a proc file system (/proc)"),
        (0x6265_6572, "it is a sysfs file system (/sys)"),
        (0x0027_e0eb, "it is a cgroup file system"),
        (0x6367_7270, "it is a cgroup file system"),
        (0x1cd1, "it is a devpts file system"),
    ];
    let found = TABLE.iter().find(|(magic, _)| i128::from(*magic) == i128::from(kind.0));
    found.map(|(_, reason)| *reason)
}

/// Creates an owner-only directory; an existing one is left unchanged.
fn create_private_dir(path: &Path) -> Result<(), FileError> {
    let mut builder = fs::DirBuilder::new();
    match builder.recursive(true).mode(0o700).create(path) {
        Ok(()) => Ok(()),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            Err(FileError::new("create directory", path, io::ErrorKind::NotADirectory.into()))
        }
        Err(error) => Err(FileError::new("create directory", path, error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_roots_are_refused_with_their_reason() {
        for (path, reason) in [
            ("var/lib/skep", "absolute"),
            ("/var/../lib", ".."),
            ("/", "root of the file system"),
            ("/proc/self", "/proc"),
        ] {
            let error = DataRoot::prepare(Path::new(path)).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains("--data-root"), "{path}: {error}");
        }
    }
}
