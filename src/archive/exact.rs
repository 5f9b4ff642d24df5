//! The metadata of exact copies, such as volume exports.
//!
//! In addition to what every archive has, an exact copy keeps holes, the metadata of the root
//! directory, and the attributes of all kinds of files. An attribute that cannot be set is an error.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use super::acl::{self, ACL_NAMES};
use super::metadata::{Fidelity, Metadata, Xattrs, mtime_of, set_mtime};
use super::reader::Entry;

/// GNU tar's escapes in attribute names, because a PAX key ends at the first equals sign.
const ESCAPES: [(u8, &[u8]); 2] = [(b'%', b"%25"), (b'=', b"%3D")];

/// Escapes the names of attributes, and adds the text of each ACL.
pub(super) fn encode_xattrs(xattrs: Xattrs) -> Xattrs {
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

/// Gives a file the metadata of `entry`.
pub(super) fn apply_metadata(file: &File, entry: &Entry) -> io::Result<()> {
    let mut xattrs = Vec::new();
    for (name, value) in &entry.xattrs {
        match ACL_NAMES.into_iter().find(|(key, _)| key == name) {
            Some((_, acl)) if entry.xattrs.iter().any(|(other, _)| other == acl) => {}
            Some((_, acl)) => {
                let attribute = acl::from_text(&String::from_utf8_lossy(value));
                let invalid = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
                xattrs.push((acl.to_vec(), attribute.map_err(invalid)?));
            }
            None => xattrs.push((unescape(name), value.clone())),
        }
    }
    Metadata { xattrs, ..Metadata::of_entry(entry) }.apply(file.as_fd(), Fidelity::Exact).map(drop)
}

/// Changes the content of a directory and restores its time, so that the order of an archive's
/// entries does not matter.
pub(super) fn keeping_mtime(
    directory: &File,
    change: impl FnOnce() -> io::Result<()>,
) -> io::Result<()> {
    let mtime = mtime_of(&directory.metadata()?);
    change()?;
    set_mtime(directory.as_fd(), mtime, Fidelity::Exact)
}
