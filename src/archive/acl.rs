//! Converts POSIX ACLs between the kernel's extended attributes and the text in PAX records, which
//! `tar --acls` and bsdtar use.

pub(super) const ACCESS_ACL: &[u8] = b"system.posix_acl_access";
const DEFAULT_ACL: &[u8] = b"system.posix_acl_default";

/// The PAX key and the attribute name of each kind of ACL.
pub(super) const ACL_NAMES: [(&[u8], &[u8]); 2] =
    [(b"SCHILY.acl.access", ACCESS_ACL), (b"SCHILY.acl.default", DEFAULT_ACL)];

/// An attribute is this version, followed by a tag, permissions and an ID for each entry.
const VERSION: u32 = 2;
const ENTRY_BYTES: usize = 8;

const OWNING_GROUP: u16 = 0x04;

/// Each tag's number and name, and whether its entries have an ID.
const TAGS: [(u16, &str, bool); 6] = [
    (0x01, "user", false),
    (0x02, "user", true),
    (OWNING_GROUP, "group", false),
    (0x08, "group", true),
    (0x10, "mask", false),
    (0x20, "other", false),
];

const PERMISSIONS: [(u16, char); 3] = [(4, 'r'), (2, 'w'), (1, 'x')];

pub fn is_acl(name: &[u8]) -> bool {
    name == ACCESS_ACL || name == DEFAULT_ACL
}

/// The text of an attribute, with numeric IDs. `None` if the attribute is malformed.
pub(super) fn to_text(attribute: &[u8]) -> Option<String> {
    let mut text = String::new();
    for entry in attribute.strip_prefix(&VERSION.to_le_bytes())?.as_chunks::<ENTRY_BYTES>().0 {
        let (tag, bits) = (u16::from_le_bytes([entry[0], entry[1]]), u16::from(entry[2]));
        let (_, name, has_id) = TAGS.into_iter().find(|known| known.0 == tag)?;
        let id = u32::from_le_bytes(entry[4..].try_into().ok()?);
        let id = if has_id { id.to_string() } else { String::new() };
        text.extend([name, ":", id.as_str(), ":"]);
        text.extend(PERMISSIONS.map(|(bit, letter)| if bits & bit == 0 { '-' } else { letter }));
        text.push('\n');
    }
    Some(text)
}

/// The mode for a file that cannot keep its access ACL `attribute`. The group bits of `mode` are
/// the ACL's mask, which may allow more than the owning group had.
pub(super) fn mode_without_acl(mode: u32, attribute: &[u8]) -> u32 {
    let entries = attribute.strip_prefix(&VERSION.to_le_bytes()).unwrap_or_default();
    let mut entries = entries.as_chunks::<ENTRY_BYTES>().0.iter();
    let group = entries.find(|entry| entry.starts_with(&OWNING_GROUP.to_le_bytes()));
    mode & (!0o070 | group.map_or(0, |entry| u32::from(entry[2]) << 3))
}

/// The attribute for a text. User and group names are an error, because only the machine that
/// created the archive knows their IDs.
pub(super) fn from_text(text: &str) -> Result<Vec<u8>, String> {
    let mut entries = Vec::new();
    for line in text.split([',', '\n']) {
        let line = line.split('#').next().unwrap_or_default().trim();
        let malformed = || format!("its ACL entry {line:?} is malformed");
        let (name, qualifier, letters, id) = match line.split(':').collect::<Vec<_>>()[..] {
            [""] => continue,
            [name, qualifier, letters] => (name, qualifier, letters, qualifier),
            [name, qualifier, letters, id] => (name, qualifier, letters, id),
            _ => return Err(malformed()),
        };
        let tag = TAGS.into_iter().find(|tag| tag.1 == name && tag.2 != qualifier.is_empty());
        let (tag, _, has_id) = tag.ok_or_else(malformed)?;
        let id = if has_id { id.parse().ok() } else { Some(u32::MAX) };
        let id = id.ok_or_else(|| {
            format!("its ACL has no ID for {qualifier:?}: create the archive with tar --xattrs")
        })?;
        let granted = PERMISSIONS.into_iter().filter(|(_, letter)| letters.contains(*letter));
        entries.push((tag, id, granted.map(|(bit, _)| bit).sum::<u16>()));
    }
    // The kernel requires this order.
    entries.sort_unstable();
    let mut attribute = VERSION.to_le_bytes().to_vec();
    for (tag, id, bits) in entries {
        attribute.extend([&tag.to_le_bytes()[..], &bits.to_le_bytes(), &id.to_le_bytes()].concat());
    }
    Ok(attribute)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_gnu_tar_and_bsdtar_convert() {
        let expected = "user::rw-\nuser:7:r-x\ngroup::r--\nmask::r--\nother::---\n";
        for text in [
            expected,
            "user::rw-\nuser:7:r-x\t#effective:r--\ngroup::r--\nmask::r--\nother::---",
            "user::rw-,group::r--,other::---,user:lp:r-x:7,mask::r--",
        ] {
            assert_eq!(to_text(&from_text(text).unwrap()).unwrap(), expected);
        }
        assert!(from_text("user:lp:r-x").unwrap_err().contains("no ID for \"lp\""));
        assert!(from_text("mask:7:r--").unwrap_err().contains("malformed"));
    }
}
