//! Populates an empty volume from a directory of the image, preserving contents, owners, modes,
//! times, extended attributes, links and device nodes.
//!
//! The copy cannot escape the image: nothing runs in its tree during the copy, and symlinks are
//! never followed.

use std::collections::HashMap;
use std::ffi::{CString, OsStr};
use std::fs::{self, Metadata};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::OFlag;
use nix::libc;
use nix::sys::stat::{Mode, SFlag, UtimensatFlags, mknod, utimensat};
use nix::sys::time::TimeSpec;

use super::error::{Doing, RuntimeError};
use super::rootdir::RootDir;

/// The kernel's limit for both an xattr name list and an xattr value.
const XATTR_BYTES_MAX: usize = 64 * 1024;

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
            Err(err) => Err(err).doing("open the image's", target),
        }
    }

    pub(super) fn is_empty(&self) -> Result<bool, RuntimeError> {
        Ok(fs::read_dir(&self.path).doing("list", &self.path)?.next().is_none())
    }

    /// Copies the directory's owner and mode to `to`.
    pub(super) fn copy_owner(&self, to: &Path) -> Result<(), RuntimeError> {
        copy_owner(&self.path, to)
    }

    /// Copies the directory's contents recursively.
    pub(super) fn copy_into(&self, to: &Path) -> Result<(), RuntimeError> {
        let mut links: HashMap<(u64, u64), PathBuf> = HashMap::new();
        let mut folders = vec![(self.path.clone(), to.to_owned())];
        let mut done = 0;
        while let Some((from, into)) = folders.get(done).cloned() {
            done += 1;
            for entry in fs::read_dir(&from).doing("list", &from)? {
                let name = entry.doing("list", &from)?.file_name();
                let (source, copy) = (from.join(&name), into.join(&name));
                let meta = fs::symlink_metadata(&source).doing("inspect", &source)?;
                if meta.nlink() > 1 && !meta.is_dir() {
                    let first =
                        links.entry((meta.dev(), meta.ino())).or_insert_with(|| copy.clone());
                    if *first != copy {
                        fs::hard_link(&*first, &copy).doing("link", &copy)?;
                        continue;
                    }
                }
                copy_one(&source, &copy, &meta)?;
                if meta.is_dir() {
                    folders.push((source, copy));
                }
            }
        }
        // Set directory times last, innermost first. Doing so does not change the parent's time.
        for (from, into) in folders.iter().skip(1).rev() {
            let meta = fs::symlink_metadata(from).doing("inspect", from)?;
            copy_times(into, &meta).doing("set the time of", into)?;
        }
        Ok(())
    }
}

fn copy_one(source: &Path, copy: &Path, meta: &Metadata) -> Result<(), RuntimeError> {
    let kind = meta.file_type();
    if kind.is_dir() {
        fs::create_dir(copy).doing("create the directory", copy)?;
    } else if kind.is_symlink() {
        let target = fs::read_link(source).doing("read the link", source)?;
        symlink(target, copy).doing("create the symlink", copy)?;
    } else if kind.is_file() {
        fs::copy(source, copy).doing("copy to", copy)?;
    } else {
        let flag = match () {
            () if kind.is_fifo() => SFlag::S_IFIFO,
            () if kind.is_char_device() => SFlag::S_IFCHR,
            () if kind.is_block_device() => SFlag::S_IFBLK,
            () => SFlag::S_IFSOCK,
        };
        mknod(copy, flag, Mode::S_IRUSR, meta.rdev()).doing("create", copy)?;
    }
    lchown(copy, Some(meta.uid()), Some(meta.gid())).doing("change the owner of", copy)?;
    if kind.is_symlink() {
        return Ok(());
    }
    // This must follow chown, which clears set-id bits and capabilities.
    fs::set_permissions(copy, fs::Permissions::from_mode(meta.mode() & 0o7777))
        .doing("change the mode of", copy)?;
    copy_xattrs(source, copy).doing("copy the attributes of", source)?;
    copy_times(copy, meta).doing("set the time of", copy)
}

fn copy_times(path: &Path, meta: &Metadata) -> nix::Result<()> {
    let access = time(meta.atime(), meta.atime_nsec());
    let change = time(meta.mtime(), meta.mtime_nsec());
    utimensat(nix::fcntl::AT_FDCWD, path, &access, &change, UtimensatFlags::NoFollowSymlink)
}

#[allow(
    clippy::useless_conversion,
    clippy::unnecessary_fallible_conversions,
    reason = "the fields are 32 bits wide on some targets"
)]
fn time(seconds: i64, nanos: i64) -> TimeSpec {
    TimeSpec::new(seconds.try_into().unwrap_or(0), nanos.try_into().unwrap_or(0))
}

/// Copies user attributes and file capabilities, skipping those that the target file system does
/// not support.
fn copy_xattrs(source: &Path, copy: &Path) -> io::Result<()> {
    let (source, copy) = (c_path(source)?, c_path(copy)?);
    let mut names = vec![0u8; XATTR_BYTES_MAX];
    // SAFETY: the path is NUL-terminated, and the length passed is that of the buffer.
    let len = unsafe { libc::llistxattr(source.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    let Ok(len) = usize::try_from(len) else { return unless_unsupported() };
    let mut value = vec![0u8; XATTR_BYTES_MAX];
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if !name.starts_with(b"user.") && name != b"security.capability" {
            continue;
        }
        let name = CString::new(name).map_err(io::Error::from)?;
        let (at, size) = (value.as_mut_ptr().cast(), value.len());
        // SAFETY: both strings are NUL-terminated, and the length passed is that of the buffer.
        let len = unsafe { libc::lgetxattr(source.as_ptr(), name.as_ptr(), at, size) };
        let Ok(len) = usize::try_from(len) else { continue };
        let at = value.as_ptr().cast();
        // SAFETY: both strings end with a NUL and `len` bytes of the buffer were just written.
        if unsafe { libc::lsetxattr(copy.as_ptr(), name.as_ptr(), at, len, 0) } < 0 {
            unless_unsupported()?;
        }
    }
    Ok(())
}

/// Returns the last OS error, unless it means that xattrs are unsupported.
fn unless_unsupported() -> io::Result<()> {
    match Errno::last() {
        Errno::ENOTSUP | Errno::EPERM => Ok(()),
        err => Err(err.into()),
    }
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(OsStr::as_bytes(path.as_os_str())).map_err(io::Error::from)
}

/// Copies the owner and mode of directory `from` to `to`.
pub(super) fn copy_owner(from: &Path, to: &Path) -> Result<(), RuntimeError> {
    let meta = fs::metadata(from).doing("inspect", from)?;
    lchown(to, Some(meta.uid()), Some(meta.gid())).doing("change the owner of", to)?;
    fs::set_permissions(to, fs::Permissions::from_mode(meta.mode() & 0o7777))
        .doing("change the mode of", to)
}

/// Makes the whole file system that holds `folder` durable.
pub(super) fn sync(folder: &Path) -> Result<(), RuntimeError> {
    let fd = fs::File::open(folder).doing("open", folder)?;
    // SAFETY: syncfs only reads the descriptor, which is open.
    Errno::result(unsafe { libc::syncfs(fd.as_raw_fd()) }).map(drop).doing("sync", folder)
}
