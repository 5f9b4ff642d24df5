//! Populates an empty volume from a directory of the image, preserving contents, owners, modes,
//! ACLs, times, extended attributes, links and device nodes.
//!
//! The copy cannot escape the image: nothing runs in its tree during the copy, and symlinks are
//! never followed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::sys::stat::{Mode, SFlag, mknod};
use skep_archive::metadata::{
    Fidelity, Metadata, is_portable_xattr, mtime_of, read_xattrs, set_mtime,
};
use skep_archive::origin;
use skep_archive::{descriptor_path, is_acl};

use super::error::{DataError, IoContext};
use crate::fs::open_in_root;

/// A source directory in an image.
#[derive(Debug)]
pub(crate) struct Source {
    /// Keeps `path`, which is under `/proc/self/fd`, valid.
    _fd: OwnedFd,
    path: PathBuf,
}

impl Source {
    /// Returns `None` if the image has no directory at `target`.
    pub(crate) fn open(root: &dyn AsFd, target: &Path) -> Result<Option<Self>, DataError> {
        match open_in_root(root, target, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Ok(fd) => {
                let path = descriptor_path(&fd).join(".");
                Ok(Some(Self { _fd: fd, path }))
            }
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => Ok(None),
            Err(err) => Err(err).context("open the image directory", target),
        }
    }

    pub(super) fn is_empty(&self) -> Result<bool, DataError> {
        Ok(fs::read_dir(&self.path).context("list", &self.path)?.next().is_none())
    }

    /// Copies the directory's owner, mode and attributes to `to`.
    pub(crate) fn copy_metadata(&self, to: &Path) -> Result<(), DataError> {
        copy_metadata(&self.path, to)
    }

    /// Copies the directory's contents recursively.
    pub(super) fn copy_into(&self, to: &Path) -> Result<(), DataError> {
        let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
        let mut directories = vec![(self.path.clone(), to.to_owned())];
        let mut visited = 0;
        while let Some((from, into)) = directories.get(visited).cloned() {
            visited += 1;
            for entry in fs::read_dir(&from).context("list", &from)? {
                let name = entry.context("list", &from)?.file_name();
                let (source, copy) = (from.join(&name), into.join(&name));
                let meta = fs::symlink_metadata(&source).context("inspect", &source)?;
                if meta.nlink() > 1 && !meta.is_dir() {
                    let first =
                        links.entry((meta.dev(), meta.ino())).or_insert_with(|| copy.clone());
                    if *first != copy {
                        fs::hard_link(&*first, &copy).context("link", &copy)?;
                        continue;
                    }
                }
                copy_entry(&source, &copy, &meta)?;
                if meta.is_dir() {
                    directories.push((source, copy));
                }
            }
        }
        // Set directory times last, innermost first. Doing so does not change the parent's time.
        for (from, into) in directories.iter().skip(1).rev() {
            let meta = fs::symlink_metadata(from).context("inspect", from)?;
            set_mtime(open(into)?.as_fd(), mtime_of(&meta), Fidelity::BestEffort)
                .context("set the time of", into)?;
        }
        Ok(())
    }
}

fn copy_entry(source: &Path, copy: &Path, meta: &fs::Metadata) -> Result<(), DataError> {
    let kind = meta.file_type();
    if kind.is_dir() {
        fs::create_dir(copy).context("create the directory", copy)?;
    } else if kind.is_symlink() {
        let target = fs::read_link(source).context("read the link", source)?;
        symlink(target, copy).context("create the symlink", copy)?;
    } else if kind.is_file() {
        fs::copy(source, copy).context("copy to", copy)?;
    } else {
        let flag = SFlag::from_bits_truncate(meta.mode()) & SFlag::S_IFMT;
        mknod(copy, flag, Mode::S_IRUSR, meta.rdev()).context("create", copy)?;
    }
    copy_metadata_with(source, copy, is_portable_xattr, Some(mtime_of(meta)))
}

/// Copies the owner, mode, ACLs, capabilities and user attributes of a directory. Follows both
/// paths, because the user may have replaced the root of a volume with a symlink.
pub(super) fn copy_metadata(from: &Path, to: &Path) -> Result<(), DataError> {
    copy_metadata_with(&from.join("."), &to.join("."), is_portable_xattr, None)
}

/// Copies the owner and mode of directory `from` to `to`, with the ACLs that the mode summarizes.
/// `to` also gets the origin, because it stands for the same data.
pub(super) fn copy_owner_and_mode(from: &Path, to: &Path) -> Result<(), DataError> {
    origin::set(to, &origin::get(from)).context("set the origin of", to)?;
    copy_metadata_with(&from.join("."), &to.join("."), is_acl, None)
}

/// Like [`copy_owner_and_mode`], for any kind of file. Follows neither path if it is a symlink.
pub(super) fn copy_access(from: &Path, to: &Path) -> Result<(), DataError> {
    copy_metadata_with(from, to, is_acl, None)
}

fn copy_metadata_with(
    from: &Path,
    to: &Path,
    is_copied: fn(&[u8]) -> bool,
    mtime: Option<(i64, u32)>,
) -> Result<(), DataError> {
    let source = open(from)?;
    let meta = source.metadata().context("inspect", from)?;
    let metadata = Metadata {
        owner: Some((meta.uid(), meta.gid())),
        mode: (!meta.is_symlink()).then(|| meta.mode()),
        // Some file servers cannot set the time of a symlink.
        mtime: mtime.filter(|_| !meta.is_symlink()),
        xattrs: read_xattrs(&source, is_copied).context("read the attributes of", from)?,
    };
    if !metadata.apply(open(to)?.as_fd(), Fidelity::BestEffort).context("copy to", to)? {
        log::warn!("{} loses its ACL, which the file system does not support", to.display());
    }
    Ok(())
}

fn open(path: &Path) -> Result<File, DataError> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    nix::fcntl::open(path, flags, Mode::empty()).map(File::from).context("open", path)
}

/// Whether a directory still has the owner and mode with which skep creates it.
pub(crate) fn has_default_permissions(directory: &Path) -> Result<bool, DataError> {
    let meta = fs::metadata(directory).context("inspect", directory)?;
    Ok((meta.uid(), meta.gid(), meta.mode() & 0o7777) == (0, 0, 0o755))
}

/// Makes the whole file system that holds `directory` durable.
pub(super) fn sync(directory: &Path) -> Result<(), DataError> {
    let fd = File::open(directory).context("open", directory)?;
    nix::unistd::syncfs(fd).context("sync", directory)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_symlink_as_the_root_of_a_volume_is_followed() {
        let dir = std::env::temp_dir().join(format!("skep-copyup-{}", std::process::id()));
        let [image, disk, staging, link] = ["a", "b", "c", "d"].map(|name| dir.join(name));
        [&image, &disk, &staging].iter().for_each(|it| fs::create_dir_all(it).unwrap());
        fs::set_permissions(&image, fs::Permissions::from_mode(0o731)).unwrap();
        symlink(&disk, &link).unwrap();
        copy_metadata(&image, &link).unwrap();
        copy_owner_and_mode(&link, &staging).unwrap();
        assert_eq!([disk, staging].map(|it| it.metadata().unwrap().mode() & 0o777), [0o731; 2]);
        fs::remove_dir_all(dir).unwrap();
    }
}
