//! Reads and applies the owner, mode, modification time and extended attributes of any type of file.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Timespec, Timestamps, UTIME_OMIT, XattrFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::protocol::FileKind;
use crate::archive::descriptor_path;

/// The most bytes of extended attributes on one file. More fail the pass.
const XATTR_BYTES_MAX: usize = 128 << 10;

/// The kernel's limit on one value and on the list of names.
const KERNEL_XATTR_BYTES_MAX: usize = 64 << 10;

/// The kernel's security modules assign these attributes on each host.
const HOST_XATTRS: [&[u8]; 4] =
    [b"security.selinux", b"security.ima", b"security.evm", b"security.SMACK64"];

/// Attributes outside these namespaces configure one type of file system.
const COPIED_XATTRS: [&[u8]; 4] = [b"user.", b"trusted.", b"security.", b"system.posix_acl_"];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    owner: (u32, u32),
    /// `None` for a symbolic link.
    mode: Option<u32>,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
    xattrs: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// The type of an open file, with the properties that belong to that type.
pub(super) fn kind_of(file: &File, stat: &fs::Metadata) -> io::Result<FileKind> {
    Ok(match FileType::from_raw_mode(stat.mode()) {
        FileType::Directory => FileKind::Directory,
        FileType::RegularFile => FileKind::Regular { size: stat.len() },
        FileType::Symlink => {
            FileKind::Symlink { target: nix::fcntl::readlinkat(file, "")?.into_vec() }
        }
        FileType::Fifo => FileKind::Fifo,
        FileType::Socket => FileKind::Socket,
        FileType::CharacterDevice => FileKind::CharacterDevice { device: stat.rdev() },
        FileType::BlockDevice => FileKind::BlockDevice { device: stat.rdev() },
        FileType::Unknown => return Err(io::Error::other("unknown file type")),
    })
}

impl Metadata {
    pub(super) fn read(file: &File) -> io::Result<Self> {
        let stat = file.metadata()?;
        Ok(Self {
            owner: (stat.uid(), stat.gid()),
            mode: (!stat.is_symlink()).then(|| stat.mode() & 0o7777),
            mtime: (stat.mtime(), stat.mtime_nsec()),
            xattrs: read_xattrs(&descriptor_path(file))?,
        })
    }

    /// Gives the file this metadata. With `verify`, fails if the file system stored something else.
    pub(super) fn apply(&self, file: &File, verify: bool) -> io::Result<()> {
        let current = Self::read(file)?;
        if current == *self {
            return Ok(());
        }
        // This path leads to a symbolic link itself, not to its target.
        let path = descriptor_path(file);
        // Changing the owner clears the setuid bit and the capabilities, so it comes first.
        if current.owner != self.owner {
            chown(&path, Some(self.owner.0), Some(self.owner.1))?;
        }
        self.apply_xattrs(&path, &current)?;
        if let (Some(mode), Some(_)) = (self.mode, current.mode) {
            fs::set_permissions(&path, Permissions::from_mode(mode & 0o7777))?;
        }
        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: UTIME_OMIT },
            last_modification: Timespec {
                tv_sec: self.mtime.0,
                tv_nsec: self.mtime.1.clamp(0, 999_999_999) as _,
            },
        };
        rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty())?;
        if verify && !self.is_stored_as(&Self::read(file)?) {
            return Err(io::Error::other("the file system does not store its metadata unchanged"));
        }
        Ok(())
    }

    fn apply_xattrs(&self, path: &Path, current: &Self) -> io::Result<()> {
        for name in current.xattrs.keys().filter(|name| !self.xattrs.contains_key(*name)) {
            match rustix::fs::removexattr(path, name.as_slice()) {
                Ok(()) | Err(Errno::NODATA) => {}
                Err(error) => return Err(error.into()),
            }
        }
        for (name, value) in self.xattrs.iter().filter(|(name, _)| is_copied(name)) {
            let set = rustix::fs::setxattr(path, name.as_slice(), value, XattrFlags::empty());
            set.map_err(|error| {
                let name = String::from_utf8_lossy(name);
                io::Error::other(format!("extended attribute {name:?}: {error}"))
            })?;
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn sample() -> Self {
        let xattrs = [(b"user.a".to_vec(), b"v".to_vec())].into();
        Self { owner: (70, 71), mode: Some(0o4755), mtime: (-1, 2), xattrs }
    }

    /// Accepts lost nanoseconds, because ext4 with small inodes stores none.
    fn is_stored_as(&self, stored: &Self) -> bool {
        (self.owner, self.mode, self.mtime.0) == (stored.owner, stored.mode, stored.mtime.0)
            && [self.mtime.1, 0].contains(&stored.mtime.1)
            && self.xattrs == stored.xattrs
    }
}

fn is_copied(name: &[u8]) -> bool {
    COPIED_XATTRS.iter().any(|prefix| name.starts_with(prefix))
        && !HOST_XATTRS.iter().any(|prefix| name.starts_with(prefix))
}

fn read_xattrs(path: &Path) -> io::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let (mut xattrs, mut bytes) = (BTreeMap::new(), 0);
    // Most files have none, and need no buffer.
    if matches!(rustix::fs::listxattr(path, &mut [0u8; 1]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(xattrs);
    }
    let mut buffer = vec![0u8; KERNEL_XATTR_BYTES_MAX];
    let length = rustix::fs::listxattr(path, &mut buffer[..])?;
    let names = buffer[..length].to_vec();
    for name in names.split(|byte| *byte == 0).filter(|name| is_copied(name)) {
        let length = match rustix::fs::getxattr(path, name, &mut buffer[..]) {
            // A writer has removed it since.
            Err(Errno::NODATA) => continue,
            result => result?,
        };
        bytes += name.len() + length;
        if bytes > XATTR_BYTES_MAX {
            let limit = XATTR_BYTES_MAX >> 10;
            return Err(io::Error::other(format!("its extended attributes exceed {limit} KiB")));
        }
        xattrs.insert(name.to_vec(), buffer[..length].to_vec());
    }
    Ok(xattrs)
}
