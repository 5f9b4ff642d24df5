//! Opens files below a root directory that no path or symbolic link can leave.

use std::fs::File;
use std::io;

use super::platform::{is_kernel_file_system, open_below};

/// Maximum nesting of directories, each of which holds a descriptor. A deeper tree is an error.
pub(super) const DEPTH_MAX: usize = 256;

/// How a [`Tree`] treats symbolic links in a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Symlinks {
    /// Resolves them as if the tree were the root file system. Magic links fail.
    #[cfg(target_os = "linux")]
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

    /// Opens a handle for `path`. Does not follow a symbolic link in the last component, unless
    /// the path ends with a slash.
    pub fn open(&self, path: &[u8]) -> io::Result<File> {
        let file = open_below(&self.root, path, self.symlinks)?;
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
