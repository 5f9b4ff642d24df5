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

use super::error::{IoContext, RuntimeError};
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
            Err(err) => Err(err).context("open the image directory", target),
        }
    }

    pub(super) fn is_empty(&self) -> Result<bool, RuntimeError> {
        Ok(fs::read_dir(&self.path).context("list", &self.path)?.next().is_none())
    }

    /// Copies the directory's owner and mode to `to`.
    pub(super) fn copy_owner_and_mode(&self, to: &Path) -> Result<(), RuntimeError> {
        copy_owner_and_mode(&self.path, to)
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
    lchown(copy, Some(meta.uid()), Some(meta.gid())).context("change the owner of", copy)?;
    if kind.is_symlink() {
        return Ok(());
    }
    // This must follow chown, which clears set-id bits and capabilities.
    fs::set_permissions(copy, fs::Permissions::from_mode(meta.mode() & 0o7777))
        .context("change the mode of", copy)?;
    copy_xattrs(source, copy).context("copy the attributes of", source)?;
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

/// Copies user attributes and file capabilities, skipping those that the target file system does
/// not support.
fn copy_xattrs(source: &Path, copy: &Path) -> io::Result<()> {
    let (source, copy) = (c_path(source)?, c_path(copy)?);
    let mut names = vec![0u8; XATTR_BYTES_MAX];
    // SAFETY: the path is NUL-terminated, and the length passed is that of the buffer.
    let len = unsafe { libc::llistxattr(source.as_ptr(), names.as_mut_ptr().cast(), names.len()) };
    let Ok(len) = usize::try_from(len) else { return ignore_unsupported() };
    let mut value = vec![0u8; XATTR_BYTES_MAX];
    for name in names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()) {
        if !name.starts_with(b"user.") && name != b"security.capability" {
            continue;
        }
        let name = CString::new(name).map_err(io::Error::from)?;
        let (pointer, size) = (value.as_mut_ptr().cast(), value.len());
        // SAFETY: both strings are NUL-terminated, and the length passed is that of the buffer.
        let len = unsafe { libc::lgetxattr(source.as_ptr(), name.as_ptr(), pointer, size) };
        let Ok(len) = usize::try_from(len) else { continue };
        let pointer = value.as_ptr().cast();
        // SAFETY: both strings end with a NUL and `len` bytes of the buffer were just written.
        if unsafe { libc::lsetxattr(copy.as_ptr(), name.as_ptr(), pointer, len, 0) } < 0 {
            ignore_unsupported()?;
        }
    }
    Ok(())
}

/// Returns the last OS error, unless it means that xattrs are unsupported.
fn ignore_unsupported() -> io::Result<()> {
    match Errno::last() {
        Errno::ENOTSUP | Errno::EPERM => Ok(()),
        err => Err(err.into()),
    }
}

fn c_path(path: &Path) -> io::Result<CString> {
    CString::new(OsStr::as_bytes(path.as_os_str())).map_err(io::Error::from)
}

/// Copies the owner and mode of directory `from` to `to`.
pub(super) fn copy_owner_and_mode(from: &Path, to: &Path) -> Result<(), RuntimeError> {
    let meta = fs::metadata(from).context("inspect", from)?;
    lchown(to, Some(meta.uid()), Some(meta.gid())).context("change the owner of", to)?;
    fs::set_permissions(to, fs::Permissions::from_mode(meta.mode() & 0o7777))
        .context("change the mode of", to)
}

/// Makes the whole file system that holds `directory` durable.
pub(super) fn sync(directory: &Path) -> Result<(), RuntimeError> {
    let fd = fs::File::open(directory).context("open", directory)?;
    // SAFETY: syncfs only reads the descriptor, which is open.
    Errno::result(unsafe { libc::syncfs(fd.as_raw_fd()) }).map(drop).context("sync", directory)
}
