//! Populates an empty volume from a directory of the image, preserving contents, owners, modes,
//! ACLs, times, extended attributes, links and device nodes.
//!
//! The copy cannot escape the image: nothing runs in its tree during the copy, and symlinks are
//! never followed.

use std::collections::HashMap;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{
    FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, lchown, symlink,
};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;
use rustix::fs::{XattrFlags, removexattr, setxattr};

use super::error::{IoContext, RuntimeError};
use super::rootdir::RootDir;
use crate::archive::{ACCESS_ACL, DEFAULT_ACL, is_portable_xattr, mode_without_acl, read_xattrs};

/// A source directory in an image.
#[derive(Debug)]
pub(super) struct Source {
    /// Keeps `path`, which is under `/proc/self/fd`, valid.
    _fd: OwnedFd,
    path: PathBuf,
}

impl Source {
    /// Returns `None` if the image has no directory at `target`.
    pub(super) fn open(root: &RootDir, target: &Path) -> Result<Option<Self>, RuntimeError> {
        match root.open_at(target, OFlag::O_RDONLY | OFlag::O_DIRECTORY) {
            Ok(fd) => {
                let path = PathBuf::from(format!("/proc/self/fd/{}/.", fd.as_raw_fd()));
                Ok(Some(Self { _fd: fd, path }))
            }
            Err(Errno::ENOENT | Errno::ENOTDIR | Errno::ELOOP | Errno::EXDEV) => Ok(None),
            Err(err) => Err(err).context("open the image directory", target),
        }
    }

    pub(super) fn is_empty(&self) -> Result<bool, RuntimeError> {
        Ok(fs::read_dir(&self.path).context("list", &self.path)?.next().is_none())
    }

    /// Copies the directory's owner, mode and attributes to `to`.
    pub(super) fn copy_metadata(&self, to: &Path) -> Result<(), RuntimeError> {
        copy_metadata(&self.path, to)
    }

    /// Copies the directory's contents recursively.
    pub(super) fn copy_into(&self, to: &Path) -> Result<(), RuntimeError> {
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
            copy_times(into, &meta).context("set the time of", into)?;
        }
        Ok(())
    }
}

fn copy_entry(source: &Path, copy: &Path, meta: &Metadata) -> Result<(), RuntimeError> {
    let kind = meta.file_type();
    if kind.is_dir() {
        fs::create_dir(copy).context("create the directory", copy)?;
    } else if kind.is_symlink() {
        let target = fs::read_link(source).context("read the link", source)?;
        symlink(target, copy).context("create the symlink", copy)?;
    } else if kind.is_file() {
        fs::copy(source, copy).context("copy to", copy)?;
    } else {
        let flag = match () {
            () if kind.is_fifo() => SFlag::S_IFIFO,
            () if kind.is_char_device() => SFlag::S_IFCHR,
            () if kind.is_block_device() => SFlag::S_IFBLK,
            () => SFlag::S_IFSOCK,
        };
        mknod(copy, flag, Mode::S_IRUSR, meta.rdev()).context("create", copy)?;
    }
    if kind.is_symlink() {
        return lchown(copy, Some(meta.uid()), Some(meta.gid()))
            .context("change the owner of", copy);
    }
    copy_metadata(source, copy)?;
    copy_times(copy, meta).context("set the time of", copy)
}

fn copy_times(path: &Path, meta: &Metadata) -> nix::Result<()> {
    let access = timespec(meta.atime(), meta.atime_nsec());
    let change = timespec(meta.mtime(), meta.mtime_nsec());
    utimensat(nix::fcntl::AT_FDCWD, path, &access, &change, UtimensatFlags::NoFollowSymlink)
}

#[allow(
    clippy::useless_conversion,
    clippy::unnecessary_fallible_conversions,
    reason = "the fields are 32 bits wide on some targets"
)]
fn timespec(seconds: i64, nanos: i64) -> TimeSpec {
    TimeSpec::new(seconds.try_into().unwrap_or(0), nanos.try_into().unwrap_or(0))
}

/// Copies the owner, mode, ACLs, capabilities and user attributes. Neither path may be a symlink.
pub(super) fn copy_metadata(from: &Path, to: &Path) -> Result<(), RuntimeError> {
    copy_metadata_with(from, to, is_portable_xattr)
}

/// Copies the owner and mode of directory `from` to `to`, with the ACLs that the mode summarizes.
pub(super) fn copy_owner_and_mode(from: &Path, to: &Path) -> Result<(), RuntimeError> {
    copy_metadata_with(from, to, |name| name == ACCESS_ACL || name == DEFAULT_ACL)
}

fn copy_metadata_with(
    from: &Path,
    to: &Path,
    is_copied: fn(&[u8]) -> bool,
) -> Result<(), RuntimeError> {
    let source = File::options().read(true).custom_flags(libc::O_PATH).open(from);
    let source = source.context("open", from)?;
    let meta = source.metadata().context("inspect", from)?;
    let xattrs = read_xattrs(&source, is_copied).context("read the attributes of", from)?;
    let set_mode = |mode: u32| {
        fs::set_permissions(to, fs::Permissions::from_mode(mode & 0o7777))
            .context("change the mode of", to)
    };
    // The owner is first, because chown clears set-ID bits and capabilities.
    lchown(to, Some(meta.uid()), Some(meta.gid())).context("change the owner of", to)?;
    // A new file inherits the default ACL of its directory.
    for name in [ACCESS_ACL].into_iter().chain(meta.is_dir().then_some(DEFAULT_ACL)) {
        if_supported(removexattr(to, name)).context("remove the ACL of", to)?;
    }
    set_mode(meta.mode())?;
    for (name, value) in &xattrs {
        let is_set = if_supported(setxattr(to, &name[..], value, XattrFlags::empty()));
        if !is_set.context("set the attributes of", to)? && name == ACCESS_ACL {
            log::warn!("{} loses its ACL, which the file system does not support", to.display());
            set_mode(mode_without_acl(meta.mode(), value))?;
        }
    }
    Ok(())
}

/// Whether an operation on an attribute had an effect. A file system may lack the attribute's kind.
fn if_supported(result: rustix::io::Result<()>) -> io::Result<bool> {
    use rustix::io::Errno;
    match result {
        Ok(()) => Ok(true),
        Err(Errno::NOTSUP | Errno::PERM | Errno::NODATA) => Ok(false),
        Err(err) => Err(err.into()),
    }
}

/// Whether a directory still has the owner and mode with which skep creates it.
pub(super) fn has_default_permissions(directory: &Path) -> Result<bool, RuntimeError> {
    let meta = fs::metadata(directory).context("inspect", directory)?;
    Ok((meta.uid(), meta.gid(), meta.mode() & 0o7777) == (0, 0, 0o755))
}

/// Makes the whole file system that holds `directory` durable.
pub(super) fn sync(directory: &Path) -> Result<(), RuntimeError> {
    let fd = File::open(directory).context("open", directory)?;
    // SAFETY: syncfs only reads the descriptor, which is open.
    Errno::result(unsafe { libc::syncfs(fd.as_raw_fd()) }).map(drop).context("sync", directory)
}
