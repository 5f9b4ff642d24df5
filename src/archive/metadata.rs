//! Reads and sets the owner, mode, modification time and extended attributes of a file. Image
//! layers, `cp`, the first copy into a volume, imports and moves all use this module.
//!
//! **Invariant:** the owning group of a file that loses its ACL gains no access.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;

use rustix::fs::{self, Gid, Timespec, Timestamps, Uid};
use rustix::io::Errno;

use super::acl::{ACCESS_ACL, is_acl, mode_without_acl};
use super::origin::is_origin;
use super::platform::{self, NO_XATTR};
use super::reader::{Entry, Kind};

/// The kernel's limit for both a list of attribute names and an attribute value.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// Maximum size of all attributes of one file. A file with more is an error.
const XATTRS_BYTES_MAX: usize = 512 << 10;

pub(super) const CAPABILITY: &[u8] = b"security.capability";

/// The kernel's security modules assign these attributes on each host.
const HOST_XATTRS: [&[u8]; 4] =
    [b"security.selinux", b"security.ima", b"security.evm", b"security.SMACK64"];

/// The names and values of extended attributes.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Allows capabilities, user attributes and ACLs. Rejects `trusted.*` and overlayfs attributes,
/// which would let an archive redirect lookups into other layers.
pub fn is_portable_xattr(name: &[u8]) -> bool {
    name == CAPABILITY
        || is_acl(name)
        || (name.starts_with(b"user.") && !name.starts_with(b"user.overlay."))
}

/// Allows all attributes except those that belong to the host or to one type of file system.
pub fn is_volume_xattr(name: &[u8]) -> bool {
    let is_in = |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| name.starts_with(prefix));
    is_acl(name) || (is_in(&[b"user.", b"trusted.", b"security."]) && !is_in(&HOST_XATTRS))
}

/// What a copy may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fidelity {
    /// Image layers and `cp` keep portable attributes. The file system may lack any of them except
    /// capabilities. A file keeps the ACL that it has inherited.
    Portable,
    /// The first copy into a volume keeps portable attributes. A file server may refuse any.
    BestEffort,
    /// Imports and moves keep all attributes of a volume, or fail. The file system may lack the origin.
    Exact,
}

impl Fidelity {
    fn keeps(self, name: &[u8]) -> bool {
        if self == Self::Exact { is_volume_xattr(name) } else { is_portable_xattr(name) }
    }

    fn may_lose(self, name: &[u8], errno: Errno) -> bool {
        match self {
            Self::Portable => errno == Errno::NOTSUP && name != CAPABILITY,
            Self::BestEffort => matches!(errno, Errno::NOTSUP | Errno::PERM),
            Self::Exact => is_origin(name) && matches!(errno, Errno::NOTSUP | Errno::PERM),
        }
    }
}

/// The metadata of a file. [`Self::apply`] skips the fields that are `None`.
#[derive(Clone, Debug, Default)]
pub struct Metadata {
    pub owner: Option<(u32, u32)>,
    /// `None` for a symbolic link.
    pub mode: Option<u32>,
    /// Seconds and nanoseconds.
    pub mtime: Option<(i64, u32)>,
    pub xattrs: Xattrs,
}

impl Metadata {
    /// The metadata in a tar header. Only regular files and directories get attributes.
    pub fn of_entry(entry: &Entry) -> Self {
        let has_xattrs = matches!(entry.kind, Kind::Regular | Kind::Directory);
        Self {
            owner: Some((entry.uid, entry.gid)),
            mode: (entry.kind != Kind::Symlink).then_some(entry.mode),
            mtime: Some(entry.mtime),
            xattrs: if has_xattrs { entry.xattrs.clone() } else { Vec::new() },
        }
    }

    /// Gives this metadata to `file`, which may be an `O_PATH` descriptor. Returns false if the
    /// file system did not take the access ACL.
    pub fn apply(&self, file: BorrowedFd<'_>, fidelity: Fidelity) -> io::Result<bool> {
        // The owner is first, because a change of owner clears capabilities and set-ID bits.
        if let Some((uid, gid)) = self.owner {
            let (user, group) = (Uid::from_raw_unchecked(uid), Gid::from_raw_unchecked(gid));
            platform::set_owner(file, user, group)
                .map_err(|errno| failed(&format!("change its owner to {uid}:{gid}"), errno))?;
        }
        match fidelity {
            Fidelity::Portable => {}
            Fidelity::BestEffort => remove_xattrs(file, is_acl)?,
            // A copy must not keep the origin of the data that it replaces.
            Fidelity::Exact => remove_xattrs(file, |name| is_acl(name) || is_origin(name))?,
        }
        // Attributes precede the mode, because only root may set them on a read-only file.
        let mut acl = None;
        for (name, value) in &self.xattrs {
            if name == ACCESS_ACL && !value.is_empty() {
                acl = Some(value);
            } else if fidelity.keeps(name) {
                set_xattr(file, name, value, fidelity)?;
            }
        }
        if let Some(mode) = self.mode {
            // Setting the ACL then widens the group bits to its mask.
            platform::set_mode(file, acl.map_or(mode, |acl| mode_without_acl(mode, acl)))?;
        }
        let has_acl = acl.map_or(Ok(true), |acl| set_xattr(file, ACCESS_ACL, acl, fidelity))?;
        if let Some(mtime) = self.mtime {
            set_mtime(file, mtime, fidelity)?;
        }
        Ok(has_acl)
    }
}

pub fn mtime_of(stat: &std::fs::Metadata) -> (i64, u32) {
    (stat.mtime(), u32::try_from(stat.mtime_nsec()).unwrap_or_default())
}

/// Also sets the access time, except in an exact copy: its files must not look unused.
pub fn set_mtime(
    file: BorrowedFd<'_>,
    (seconds, nanos): (i64, u32),
    fidelity: Fidelity,
) -> io::Result<()> {
    let time = Timespec { tv_sec: seconds, tv_nsec: nanos.into() };
    let mut times = Timestamps { last_access: time, last_modification: time };
    if fidelity == Fidelity::Exact {
        times.last_access.tv_nsec = fs::UTIME_OMIT;
    }
    Ok(platform::set_times(file, &times)?)
}

/// Returns false if the file system refused an attribute that the copy may lose.
fn set_xattr(
    file: BorrowedFd<'_>,
    name: &[u8],
    value: &[u8],
    fidelity: Fidelity,
) -> io::Result<bool> {
    match platform::set_xattr(file, name, value) {
        Ok(()) => Ok(true),
        Err(errno) if fidelity.may_lose(name, errno) => Ok(false),
        Err(errno) => {
            Err(failed(&format!("set its attribute {:?}", String::from_utf8_lossy(name)), errno))
        }
    }
}

/// Names the operation, except after a shortage, which callers detect by its number and retry.
fn failed(operation: &str, errno: Errno) -> io::Error {
    let error = io::Error::from(errno);
    match errno {
        Errno::NOSPC | Errno::DQUOT | Errno::NOMEM | Errno::AGAIN | Errno::BUSY => error,
        _ => io::Error::new(error.kind(), format!("cannot {operation}: {error}")),
    }
}

/// The names of a file's attributes, each followed by a zero byte.
fn list_xattrs(file: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    // Most files have no attributes, so try a tiny buffer before allocating.
    if matches!(platform::list_xattrs(file, &mut [0]), Ok(0) | Err(Errno::NOTSUP)) {
        return Ok(Vec::new());
    }
    let mut names = vec![0u8; XATTR_BYTES_MAX];
    let length = platform::list_xattrs(file, &mut names)?;
    names.truncate(length);
    Ok(names)
}

pub fn remove_xattrs(file: BorrowedFd<'_>, is_removed: fn(&[u8]) -> bool) -> io::Result<()> {
    for name in list_xattrs(file)?.split(|byte| *byte == 0).filter(|name| is_removed(name)) {
        match platform::remove_xattr(file, name) {
            Err(NO_XATTR | Errno::NOTSUP) => {}
            removed => removed?,
        }
    }
    Ok(())
}

/// Reads attributes in the order of their names. `file` may be an `O_PATH` descriptor.
pub fn read_xattrs(file: &File, is_kept: fn(&[u8]) -> bool) -> io::Result<Xattrs> {
    let file = file.as_fd();
    let (mut xattrs, mut value, mut bytes) = (Xattrs::new(), Vec::new(), 0);
    for name in list_xattrs(file)?.split(|byte| *byte == 0).filter(|name| is_kept(name)) {
        value.resize(XATTR_BYTES_MAX, 0u8);
        let length = match platform::get_xattr(file, name, &mut value) {
            // Another process has removed it since.
            Err(NO_XATTR) => continue,
            read => read?,
        };
        bytes += name.len() + length;
        if bytes > XATTRS_BYTES_MAX {
            let reason = format!("its extended attributes exceed {XATTRS_BYTES_MAX} bytes");
            return Err(io::Error::other(reason));
        }
        let position = xattrs.partition_point(|(other, _)| other[..] < *name);
        xattrs.insert(position, (name.to_vec(), value[..length].to_vec()));
    }
    Ok(xattrs)
}
