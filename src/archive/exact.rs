//! The metadata of exact copies, such as volume exports.
//!
//! In addition to what every archive has, an exact copy keeps holes, the metadata of the root
//! directory, and the attributes of all kinds of files. An attribute that cannot be set is an error.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

use rustix::fs::{self, Mode, XattrFlags};
use rustix::io::Errno;

use super::acl::{self, ACL_NAMES};
use super::extract::{set_mtime, set_owner};
use super::reader::{Entry, Kind};
use super::tree::{descriptor_path, is_portable_xattr};

/// GNU tar's escapes in attribute names, because a PAX key ends at the first equals sign.
const ESCAPES: [(u8, &[u8]); 2] = [(b'%', b"%25"), (b'=', b"%3D")];

/// Leaves out the attributes that belong to the host, such as SELinux labels.
pub(super) fn is_kept_xattr(name: &[u8]) -> bool {
    is_portable_xattr(name) || name.starts_with(b"user.") || name.starts_with(b"trusted.")
}

/// Escapes the names of attributes, and adds the text of each ACL.
pub(super) fn encode_xattrs(xattrs: Vec<(Vec<u8>, Vec<u8>)>) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut encoded = Vec::new();
    for (name, value) in xattrs {
        if let Some((key, _)) = ACL_NAMES.into_iter().find(|(_, acl)| *acl == name) {
            encoded.extend(acl::to_text(&value).map(|text| (key.to_vec(), text.into_bytes())));
        }
        let escape = |byte: &u8| {
            let escape = ESCAPES.into_iter().find(|(escaped, _)| escaped == byte);
            escape.map_or(vec![*byte], |(_, text)| text.to_vec())
        };
        encoded.push((name.iter().flat_map(escape).collect(), value));
    }
    encoded
}

fn unescape(mut name: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::new();
    while let Some(first) = name.first() {
        let escape = ESCAPES.into_iter().find(|(_, text)| name.starts_with(text));
        bytes.push(escape.map_or(*first, |(byte, _)| byte));
        name = &name[escape.map_or(1, |(_, text)| text.len())..];
    }
    bytes
}

/// Gives a file the metadata of `entry`. The owner is first, because a change of owner clears
/// capabilities and set-ID bits. ACLs follow the mode, which would change their mask.
pub(super) fn apply_metadata(file: &File, entry: &Entry) -> io::Result<()> {
    let path = descriptor_path(file);
    let set_xattr = |name: &[u8], value: &[u8]| {
        fs::setxattr(&path, name, value, XattrFlags::empty()).map_err(|errno| {
            let (name, error) = (String::from_utf8_lossy(name), io::Error::from(errno));
            io::Error::new(error.kind(), format!("cannot set its attribute {name:?}: {error}"))
        })
    };
    set_owner(file, entry.uid, entry.gid)?;
    if entry.kind != Kind::Symlink {
        // A new file inherits the default ACL of its directory.
        for (_, name) in &ACL_NAMES[..if entry.kind == Kind::Directory { 2 } else { 1 }] {
            match fs::removexattr(&path, *name) {
                Err(Errno::NODATA | Errno::NOTSUP) => {}
                removed => removed?,
            }
        }
        fs::chmod(&path, Mode::from_raw_mode(entry.mode))?;
    }
    for (name, value) in &entry.xattrs {
        match ACL_NAMES.into_iter().find(|(key, _)| key == name) {
            Some((_, acl)) if entry.xattrs.iter().any(|(other, _)| other == acl) => {}
            Some((_, acl)) => {
                let attribute = acl::from_text(&String::from_utf8_lossy(value));
                let invalid = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
                set_xattr(acl, &attribute.map_err(invalid)?)?;
            }
            None if is_kept_xattr(name) => set_xattr(&unescape(name), value)?,
            None => {}
        }
    }
    Ok(set_mtime(file, entry.mtime)?)
}

/// Changes the content of a directory and restores its time, so that the order of an archive's
/// entries does not matter.
pub(super) fn keeping_mtime(
    directory: &File,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let metadata = directory.metadata()?;
    change()?;
    let nanos = u32::try_from(metadata.mtime_nsec()).unwrap_or_default();
    Ok(set_mtime(directory, (metadata.mtime(), nanos))?)
}
