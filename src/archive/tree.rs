//! Opens files below a root directory that no path or symbolic link can leave.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::PathBuf;

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::statfs::{self, fstatfs};

/// Maximum nesting of directories, each of which holds a descriptor. A deeper tree is an error.
pub(super) const DEPTH_MAX: usize = 256;

/// Maximum retries after `EAGAIN`, which a concurrent rename anywhere on the host can cause.
const RESOLVE_RETRIES_MAX: u32 = 128;

/// How a [`Tree`] treats symbolic links in a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symlinks {
    /// Resolves them as if the tree were the root file system. Magic links fail.
    InRoot,
    /// Fails with `ELOOP`.
    Refuse,
}

/// An open root directory.
#[derive(Debug)]
pub struct Tree {
    root: File,
    symlinks: Symlinks,
}

impl Tree {
    pub const fn new(root: File, symlinks: Symlinks) -> Self {
        Self { root, symlinks }
    }

    /// Opens `path` with `O_PATH`. Does not follow a symbolic link in the last component, unless
    /// the path ends with a slash.
    pub fn open(&self, path: &[u8]) -> io::Result<File> {
        let resolve = match self.symlinks {
            Symlinks::InRoot => ResolveFlag::RESOLVE_IN_ROOT | ResolveFlag::RESOLVE_NO_MAGICLINKS,
            Symlinks::Refuse => ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS,
        };
        let file = open_path(&self.root, path, resolve)?;
        if is_kernel_file_system(&file)? {
            let reason = "files in kernel file systems such as /proc and /sys cannot be copied";
            return Err(io::Error::new(io::ErrorKind::Unsupported, reason));
        }
        Ok(file)
    }

    /// Opens the directory with these path components.
    pub(super) fn open_directory(&self, parts: &[&[u8]]) -> io::Result<File> {
        self.open(&[b"./", parts.join(&b'/').as_slice(), b"/"].concat())
    }
}

/// Opens one name in `directory` with `O_PATH`, without following a symbolic link.
pub(super) fn open_child(directory: &File, name: &[u8]) -> io::Result<File> {
    open_path(directory, name, ResolveFlag::empty())
}

/// Like [`open_child`], but fails with `CrossesDevices` if the name is a mount point.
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
            Err(Errno::EAGAIN) if retries < RESOLVE_RETRIES_MAX => retries += 1,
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
pub(super) fn is_kernel_file_system(file: &File) -> io::Result<bool> {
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
