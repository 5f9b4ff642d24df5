//! Identifies the content of a small file or directory, such as a service's configuration.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

use nix::libc::{O_NOFOLLOW, O_NONBLOCK, S_IFMT};
use ring::digest::{Context, SHA256};

use super::volume::to_wall;
use crate::base::collections::{BTreeMap, BTreeSet};
use crate::model::engine::volume::DataVersion;

/// A path with more bytes or entries has no version.
const BYTES_MAX: u64 = 16 << 20;
const FILES_MAX: usize = 1_000;

/// `None` if the path is missing, too large or unreadable.
pub(super) fn read(path: &Path) -> Option<DataVersion> {
    hash_tree(path, false)
}

/// Whether both paths are small, and have the same content, owners and modes.
pub(super) fn are_identical(a: &Path, b: &Path) -> bool {
    hash_tree(a, true).is_some_and(|a| hash_tree(b, true).is_some_and(|b| a.digest == b.digest))
}

fn hash_tree(root: &Path, with_access: bool) -> Option<DataVersion> {
    let root = root.canonicalize().ok().filter(|it| it.is_dir() || it.is_file())?;
    let (mut hash, mut pending) = (Context::new(&SHA256), BTreeSet::from([root.clone()]));
    let (mut bytes_left, mut files_left, mut modified) = (BYTES_MAX, FILES_MAX, 0);
    let (mut buffer, mut changed, mut files) = ([0; 8 << 10], 0, BTreeMap::new());
    while let Some(path) = pending.pop_first() {
        let status = path.symlink_metadata().ok()?;
        let mut own = DataVersion {
            modified: to_wall(status.modified().ok()?).0,
            changed: (status.ctime().saturating_mul(1_000_000) + status.ctime_nsec() / 1_000)
                .unsigned_abs(),
            ..<_>::default()
        };
        (modified, changed) = (modified.max(own.modified), changed.max(own.changed));
        let name = path.strip_prefix(&root).ok()?;
        let size = if status.is_dir() { 0 } else { status.len() };
        bytes_left = bytes_left.checked_sub(size)?;
        let [mode, uid, gid] = if with_access {
            [status.mode(), status.uid(), status.gid()]
        } else {
            [status.mode() & S_IFMT, 0, 0]
        };
        hash.update(name.as_os_str().as_bytes());
        hash.update(format!("\0{mode} {uid} {gid} {size}\0").as_bytes());
        if status.is_symlink() {
            hash.update(fs::read_link(&path).ok()?.as_os_str().as_bytes());
        } else if status.is_dir() {
            for entry in fs::read_dir(&path).ok()? {
                files_left = files_left.checked_sub(1)?;
                pending.insert(entry.ok()?.path());
            }
        } else if status.is_file() {
            // A container may have replaced the file with a link or a pipe.
            let file = File::options().read(true).custom_flags(O_NOFOLLOW | O_NONBLOCK).open(&path);
            let (mut file, mut checksum) = (file.ok()?.take(size), crc32fast::Hasher::new());
            while let count @ 1.. = file.read(&mut buffer).ok()? {
                hash.update(&buffer[..count]);
                checksum.update(&buffer[..count]);
            }
            own.digest = format!("{:08x}", checksum.finalize());
            files.extend((path != root).then(|| (name.to_string_lossy().into_owned(), own)));
        }
    }
    let digest = hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    Some(DataVersion { digest, modified, changed, files })
}
