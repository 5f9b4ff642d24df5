//! Handles on macOS, which are descriptors that are open for reading.
//!
//! The client works only in its user's own directories. An archive is still not trusted, so no
//! function follows a symbolic link.

use std::ffi::OsString;
use std::fs::{File, ReadDir};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::{Errno, Result};

use crate::tree::Symlinks;

/// The error for an attribute that a file does not have.
pub(crate) const NO_XATTR: Errno = Errno::NOATTR;

/// With these flags, neither a FIFO nor a terminal affects the process that opens it.
const HANDLE: OFlags = OFlags::NONBLOCK.union(OFlags::NOCTTY).union(OFlags::CLOEXEC);

/// Opens a symbolic link itself.
const SYMLINK: OFlags = OFlags::from_bits_retain(nix::libc::O_SYMLINK.cast_unsigned());

/// Opens a handle for a path that the user has named.
///
/// # Errors
/// As `open`.
pub fn open_handle(path: &Path, follows_link: bool) -> io::Result<File> {
    let flags = if follows_link { HANDLE } else { HANDLE | SYMLINK };
    Ok(fs::open(path, flags, Mode::empty())?.into())
}

pub(crate) fn open_below(root: &File, path: &[u8], _: Symlinks) -> io::Result<File> {
    let mut file = root.try_clone()?;
    // The empty name after a trailing slash makes the last component a directory too.
    for name in path.split(|byte| *byte == b'/') {
        match (file.metadata()?.file_type(), name) {
            (kind, _) if kind.is_symlink() => return Err(Errno::LOOP.into()),
            (kind, _) if !kind.is_dir() => return Err(Errno::NOTDIR.into()),
            (_, b"..") => return Err(Errno::XDEV.into()),
            (_, b"" | b".") => {}
            (_, name) => file = open_child(&file, name)?,
        }
    }
    Ok(file)
}

/// Opens a handle for one name in `directory`. A socket cannot be opened, and counts as missing.
pub(crate) fn open_child(directory: &File, name: &[u8]) -> io::Result<File> {
    match fs::openat(directory, name, HANDLE | SYMLINK, Mode::empty()) {
        Err(Errno::OPNOTSUPP) => Err(Errno::NOENT.into()),
        opened => Ok(opened?.into()),
    }
}

/// Opens a handle for one name in `directory`.
///
/// # Errors
/// `CrossesDevices` if the name is a mount point.
pub fn open_child_on_same_mount(directory: &File, name: &[u8]) -> io::Result<File> {
    let file = open_child(directory, name)?;
    if file.metadata()?.dev() != directory.metadata()?.dev() {
        return Err(Errno::XDEV.into());
    }
    Ok(file)
}

#[expect(clippy::unnecessary_wraps, reason = "the call can fail on Linux")]
pub(crate) const fn is_kernel_file_system(_: &File) -> io::Result<bool> {
    Ok(false)
}

fn current_path(file: &File) -> io::Result<PathBuf> {
    Ok(OsString::from_vec(fs::getpath(file)?.into_bytes()).into())
}

pub(crate) fn read_dir(directory: &File) -> io::Result<ReadDir> {
    std::fs::read_dir(current_path(directory)?)
}

pub(crate) fn read_link(link: &File) -> io::Result<Vec<u8>> {
    Ok(fs::readlink(current_path(link)?, Vec::new())?.into_bytes())
}

pub(crate) fn open_for_reading(file: &File) -> io::Result<File> {
    file.try_clone()
}

/// # Errors
/// Always, because macOS has no files without a name.
pub fn create_unnamed(_directory: &File) -> io::Result<File> {
    Err(io::ErrorKind::Unsupported.into())
}

/// # Errors
/// Always, like [`create_unnamed`].
pub fn link_unnamed(_file: &File, _directory: &File, _name: &[u8]) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Creates a private FIFO. The numbers of a Linux device would name another device here.
pub(crate) fn create_node(
    directory: &File,
    name: &[u8],
    kind: FileType,
    _device: (u32, u32),
) -> io::Result<()> {
    if kind != FileType::Fifo {
        return Err(io::Error::new(io::ErrorKind::Unsupported, "macOS cannot hold a Linux device"));
    }
    let path = current_path(directory)?.join(OsString::from_vec(name.to_vec()));
    Ok(nix::unistd::mkfifo(&path, nix::sys::stat::Mode::from_bits_truncate(0o600))?)
}

/// The major and minor number of a device, which have 8 and 24 bits.
pub(crate) fn device_of(metadata: &std::fs::Metadata) -> (u32, u32) {
    let [.., major, high, middle, low] = metadata.rdev().to_be_bytes();
    (major.into(), u32::from_be_bytes([0, high, middle, low]))
}

pub(crate) fn set_owner(file: BorrowedFd<'_>, user: Uid, group: Gid) -> Result<()> {
    fs::fchown(file, Some(user), Some(group))
}

pub(crate) fn set_mode(file: BorrowedFd<'_>, mode: u32) -> Result<()> {
    fs::fchmod(file, Mode::from_raw_mode((mode & 0o7777) as u16))
}

pub(crate) fn set_times(file: BorrowedFd<'_>, times: &Timestamps) -> Result<()> {
    fs::futimens(file, times)
}

pub(crate) fn list_xattrs(file: BorrowedFd<'_>, names: &mut [u8]) -> Result<usize> {
    match fs::flistxattr(file, names) {
        // This type of file cannot have attributes.
        Err(Errno::PERM) => Ok(0),
        listed => listed,
    }
}

pub(crate) fn get_xattr(file: BorrowedFd<'_>, name: &[u8], value: &mut [u8]) -> Result<usize> {
    fs::fgetxattr(file, name, value)
}

pub(crate) fn set_xattr(file: BorrowedFd<'_>, name: &[u8], value: &[u8]) -> Result<()> {
    // macOS would store a Linux ACL without enforcing it.
    if crate::is_acl(name) {
        return Err(Errno::NOTSUP);
    }
    fs::fsetxattr(file, name, value, XattrFlags::empty())
}

pub(crate) fn remove_xattr(file: BorrowedFd<'_>, name: &[u8]) -> Result<()> {
    fs::fremovexattr(file, name)
}
