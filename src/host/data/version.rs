//! Identifies the content of a small file or directory, such as a service's configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use nix::libc::{O_NOFOLLOW, O_NONBLOCK, S_IFMT};
use skep_base::hex;
use skep_model::edits::DIRECTORY;
use skep_model::engine::volume::DataVersion;

use super::files::to_wall;

/// A path with more bytes or entries has no version.
const BYTES_MAX: u64 = 16 << 20;
const FILES_MAX: usize = 1_000;

/// The length to which the SHA-256 digest of each entry is cut, to keep responses small.
const ENTRY_DIGEST_BYTES: usize = 16;

/// The version of a path, and the relative path of each of its entries.
pub(super) struct Content {
    pub(super) version: DataVersion,
    /// Has the keys of [`DataVersion::entries`], which escape the bytes that are not UTF-8.
    pub(super) paths: BTreeMap<String, PathBuf>,
}

impl Content {
    /// `None` if the path is missing, too large or unreadable.
    pub(super) fn read(path: &Path) -> Option<Self> {
        hash_tree(path, false)
    }
}

/// `None` if the path is missing, too large or unreadable.
pub(super) fn read(path: &Path) -> Option<DataVersion> {
    Content::read(path).map(|content| content.version)
}

/// Whether both paths are small, and have the same content, owners and modes.
pub(super) fn are_identical(a: &Path, b: &Path) -> bool {
    let digest = |path| hash_tree(path, true).map(|content| content.version.digest);
    digest(a).is_some_and(|first| digest(b) == Some(first))
}

fn hash_tree(root: &Path, with_access: bool) -> Option<Content> {
    let root = root.canonicalize().ok().filter(|it| it.is_dir() || it.is_file())?;
    let (mut hash, mut pending) = (Context::new(&SHA256), BTreeSet::from([root.clone()]));
    let (mut bytes_left, mut files_left) = (BYTES_MAX, FILES_MAX);
    let (mut version, mut paths) = (DataVersion::default(), BTreeMap::new());
    let mut buffer = [0; 8 << 10];
    while let Some(path) = pending.pop_first() {
        let status = path.symlink_metadata().ok()?;
        let changed = status.ctime().saturating_mul(1_000_000) + status.ctime_nsec() / 1_000;
        version.modified = version.modified.max(to_wall(status.modified().ok()?).0);
        version.changed = version.changed.max(changed.unsigned_abs());
        let name = path.strip_prefix(&root).ok()?;
        let size = if status.is_dir() { 0 } else { status.len() };
        bytes_left = bytes_left.checked_sub(size)?;
        let [mode, uid, gid] = if with_access {
            [status.mode(), status.uid(), status.gid()]
        } else {
            [status.mode() & S_IFMT, 0, 0]
        };
        hash.update(name.as_os_str().as_bytes());
        let mut entry_hash = Context::new(&SHA256);
        let mut add = |bytes: &[u8]| {
            hash.update(bytes);
            entry_hash.update(bytes);
        };
        add(format!("\0{mode} {uid} {gid} {size}\0").as_bytes());
        if status.is_symlink() {
            add(fs::read_link(&path).ok()?.as_os_str().as_bytes());
        } else if status.is_dir() {
            for entry in fs::read_dir(&path).ok()? {
                files_left = files_left.checked_sub(1)?;
                pending.insert(entry.ok()?.path());
            }
        } else if status.is_file() {
            // A container may have replaced the file with a link or a pipe.
            let file = File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&path);
            let mut file = file.ok()?.take(size);
            while let count @ 1.. = file.read(&mut buffer).ok()? {
                add(&buffer[..count]);
            }
        }
        let digest = match status.is_dir() {
            true => DIRECTORY.to_owned(),
            false => hex::encode(&entry_hash.finish().as_ref()[..ENTRY_DIGEST_BYTES]),
        };
        version.entries.insert(entry_key(name), digest);
        paths.insert(entry_key(name), name.to_owned());
    }
    version.digest = hex::encode(hash.finish());
    Some(Content { version, paths })
}

fn entry_key(relative: &Path) -> String {
    let chunks = relative.as_os_str().as_bytes().utf8_chunks();
    let escape = |chunk: std::str::Utf8Chunk<'_>| {
        chunk.valid().replace('\\', "\\\\") + &chunk.invalid().escape_ascii().to_string()
    };
    chunks.map(escape).collect()
}
