//! Handles on Linux. Opening one has no side effects, so it is safe in a tree that a container owns.

use std::fs::{File, ReadDir};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{self, fstatfs};
use rustix::fs::{self, AtFlags, CWD, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::{Errno, Result};

use crate::tree::Symlinks;

/// The error for an attribute that a file does not have.
pub(crate) const NO_XATTR: Errno = Errno::NODATA;

/// Maximum retries after `EAGAIN`, which a concurrent rename anywhere on the host can cause.
const RESOLVE_RETRIES_MAX: u32 = 128;

/// Opens a handle for a path that the user has named.
///
/// # Errors
/// As `open`.
pub fn open_handle(path: &Path, follows_link: bool) -> io::Result<File> {
    let mut flags = OFlags::PATH | OFlags::CLOEXEC;
    flags.set(OFlags::NOFOLLOW, !follows_link);
    Ok(fs::open(path, flags, Mode::empty())?.into())
}

pub(crate) fn open_below(root: &File, path: &[u8], symlinks: Symlinks) -> io::Result<File> {
    let resolve = match symlinks {
        Symlinks::InRoot => ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS,
        Symlinks::Refuse => ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS,
    };
    open_path(root, path, resolve)
}

/// Opens a handle for one name in `directory`.
pub(crate) fn open_child(directory: &File, name: &[u8]) -> io::Result<File> {
    open_path(directory, name, ResolveFlag::empty())
}

/// Opens a handle for one name in `directory`.
///
/// # Errors
/// `CrossesDevices` if the name is a mount point.
pub fn open_child_on_same_mount(directory: &File, name: &[u8]) -> io::Result<File> {
    open_path(directory, name, ResolveFlag::RESOLVE_NO_XDEV)
}

fn open_path(directory: &File, path: &[u8], resolve: ResolveFlag) -> io::Result<File> {
    let flags = OFlag::O_PATH | OFlag::O_NOFOLLOW | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags).resolve(resolve);
    Ok(open_with_retries(directory, path, how)?.into())
}

/// Calls `openat2`, and retries if a rename or a mount anywhere on the host has disturbed the lookup.
///
/// # Errors
/// As `openat2`.
pub fn open_with_retries(
    directory: impl AsFd,
    path: &(impl nix::NixPath + ?Sized),
    how: OpenHow,
) -> nix::Result<OwnedFd> {
    let mut retries = 0;
    loop {
        match openat2(&directory, path, how) {
            Err(nix::Error::EAGAIN) if retries < RESOLVE_RETRIES_MAX => retries += 1,
            result => return result,
        }
    }
}

/// A path that leads to exactly this file, for system calls that reject `O_PATH` descriptors.
pub fn descriptor_path(file: &impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Whether the file belongs to a kernel interface. The content of such a file depends on the
/// process that opens it, and a write would act with that process's privileges.
pub(crate) fn is_kernel_file_system(file: &File) -> io::Result<bool> {
    let kernel_types = [
        statfs::PROC_SUPER_MAGIC,
        statfs::SYSFS_MAGIC,
        statfs::CGROUP_SUPER_MAGIC,
        statfs::CGROUP2_SUPER_MAGIC,
        statfs::DEBUGFS_MAGIC,
        statfs::TRACEFS_MAGIC,
        statfs::SECURITYFS_MAGIC,
    ];
    Ok(kernel_types.contains(&fstatfs(file)?.filesystem_type()))
}

pub(crate) fn read_dir(directory: &File) -> io::Result<ReadDir> {
    std::fs::read_dir(descriptor_path(directory))
}

pub(crate) fn read_link(link: &File) -> io::Result<Vec<u8>> {
    Ok(fs::readlinkat(link, c"", Vec::new())?.into_bytes())
}

pub(crate) fn open_for_reading(file: &File) -> io::Result<File> {
    // Without O_NONBLOCK, a lease on the file would block the open.
    File::options().read(true).custom_flags(nix::libc::O_NONBLOCK).open(descriptor_path(file))
}

/// Creates a private file that has no name until [`link_unnamed`] gives it one.
///
/// # Errors
/// Also if the file system has no such files.
pub fn create_unnamed(directory: &File) -> io::Result<File> {
    let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
    Ok(fs::openat(directory, c".", flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// # Errors
/// As `linkat`.
pub fn link_unnamed(file: &File, directory: &File, name: &[u8]) -> io::Result<()> {
    Ok(fs::linkat(CWD, descriptor_path(file), directory, name, AtFlags::SYMLINK_FOLLOW)?)
}

/// Creates a private device or FIFO.
pub(crate) fn create_node(
    directory: &File,
    name: &[u8],
    kind: FileType,
    (major, minor): (u32, u32),
) -> io::Result<()> {
    Ok(fs::mknodat(directory, name, kind, Mode::RUSR | Mode::WUSR, fs::makedev(major, minor))?)
}

/// The major and minor number of a device.
pub(crate) fn device_of(metadata: &std::fs::Metadata) -> (u32, u32) {
    (fs::major(metadata.rdev()), fs::minor(metadata.rdev()))
}

pub(crate) fn set_owner(file: BorrowedFd<'_>, user: Uid, group: Gid) -> Result<()> {
    fs::chownat(file, c"", Some(user), Some(group), AtFlags::EMPTY_PATH)
}

pub(crate) fn set_mode(file: BorrowedFd<'_>, mode: u32) -> Result<()> {
    let mode = Mode::from_raw_mode(mode & 0o7777);
    match fs::fchmod(file, mode) {
        Err(Errno::BADF) => fs::chmod(descriptor_path(&file), mode),
        result => result,
    }
}

pub(crate) fn set_times(file: BorrowedFd<'_>, times: &Timestamps) -> Result<()> {
    match fs::utimensat(file, c"", times, AtFlags::EMPTY_PATH) {
        // The flag needs Linux 5.8.
        Err(Errno::INVAL) => fs::utimensat(CWD, descriptor_path(&file), times, AtFlags::empty()),
        result => result,
    }
}

pub(crate) fn list_xattrs(file: BorrowedFd<'_>, names: &mut [u8]) -> Result<usize> {
    fs::listxattr(descriptor_path(&file), names)
}

pub(crate) fn get_xattr(file: BorrowedFd<'_>, name: &[u8], value: &mut [u8]) -> Result<usize> {
    fs::getxattr(descriptor_path(&file), name, value)
}

pub(crate) fn set_xattr(file: BorrowedFd<'_>, name: &[u8], value: &[u8]) -> Result<()> {
    fs::setxattr(descriptor_path(&file), name, value, XattrFlags::empty())
}

pub(crate) fn remove_xattr(file: BorrowedFd<'_>, name: &[u8]) -> Result<()> {
    fs::removexattr(descriptor_path(&file), name)
}

#[cfg(test)]
mod tests {
    use std::{fs, thread};

    use super::*;

    #[test]
    fn renames_elsewhere_fail_no_lookup() {
        let path = std::env::temp_dir().join(format!("skep-lookup-{}", std::process::id()));
        fs::create_dir_all(path.join("0")).unwrap();
        let root = File::open(&path).unwrap();
        let how = OpenHow::new().flags(OFlag::O_PATH).resolve(ResolveFlag::RESOLVE_IN_ROOT);
        let mut failures = 0;
        thread::scope(|scope| {
            let renames = scope.spawn(|| {
                for n in 0..2_000 {
                    fs::rename(path.join(n.to_string()), path.join((n + 1).to_string())).unwrap();
                    thread::sleep(std::time::Duration::from_micros(50));
                }
            });
            while !renames.is_finished() {
                failures += usize::from(open_with_retries(&root, "../..", how).is_err());
            }
        });
        fs::remove_dir_all(&path).unwrap();
        assert_eq!(failures, 0);
    }
}
