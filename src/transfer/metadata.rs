//! The metadata of a file as a transfer sends, compares and verifies it.
//!
//! Access times, `chattr` flags and SELinux labels are not kept.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};
use skep_archive::metadata::{self, Fidelity, Xattrs, is_volume_xattr};
use skep_archive::origin::is_origin;

use super::protocol::FileKind;

/// The most bytes of extended attributes on one file. More fail the pass.
const XATTR_BYTES_MAX: usize = 128 << 10;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    owner: (u32, u32),
    /// `None` for a symbolic link.
    mode: Option<u32>,
    /// Seconds and nanoseconds.
    mtime: (i64, i64),
    /// Sorted by name.
    xattrs: Xattrs,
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
        let xattrs = metadata::read_xattrs(file, is_volume_xattr)?;
        let bytes: usize = xattrs.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > XATTR_BYTES_MAX {
            let limit = XATTR_BYTES_MAX >> 10;
            return Err(io::Error::other(format!("its extended attributes exceed {limit} KiB")));
        }
        Ok(Self {
            owner: (stat.uid(), stat.gid()),
            mode: (!stat.is_symlink()).then(|| stat.mode() & 0o7777),
            mtime: (stat.mtime(), stat.mtime_nsec()),
            xattrs,
        })
    }

    /// The modification time, in seconds and nanoseconds.
    pub(super) const fn modified(&self) -> (i64, i64) {
        self.mtime
    }

    /// Gives the file this metadata. With `verify`, fails if the file system stored something else.
    pub(super) fn apply(&self, file: &File, verify: bool) -> io::Result<()> {
        let current = Self::read(file)?;
        if current == *self {
            return Ok(());
        }
        if !current.xattrs.is_empty() {
            metadata::remove_xattrs(file.as_fd(), is_volume_xattr)?;
        }
        let nanos = u32::try_from(self.mtime.1.min(999_999_999)).unwrap_or_default();
        let changes = metadata::Metadata {
            owner: (current.owner != self.owner).then_some(self.owner),
            mode: current.mode.and(self.mode),
            mtime: Some((self.mtime.0, nanos)),
            xattrs: self.xattrs.clone(),
        };
        changes.apply(file.as_fd(), Fidelity::Exact)?;
        if verify && !self.is_stored_as(&Self::read(file)?) {
            return Err(io::Error::other("the file system does not store its metadata unchanged"));
        }
        Ok(())
    }

    #[cfg(test)]
    pub(super) fn sample() -> Self {
        let xattrs = [(b"user.a".to_vec(), b"v".to_vec())].into();
        Self { owner: (70, 71), mode: Some(0o4755), mtime: (-1, 2), xattrs }
    }

    /// Accepts lost nanoseconds, because ext4 with small inodes stores none. Also accepts a lost
    /// origin, which is skep's own attribute.
    fn is_stored_as(&self, stored: &Self) -> bool {
        let [wanted, found] = [self, stored]
            .map(|metadata| metadata.xattrs.iter().filter(|(name, _)| !is_origin(name)));
        (self.owner, self.mode, self.mtime.0) == (stored.owner, stored.mode, stored.mtime.0)
            && [self.mtime.1, 0].contains(&stored.mtime.1)
            && wanted.eq(found)
    }
}
