//! Measures the files of a volume or of a writable layer.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The total length of the files below `root`, as Docker counts it: without directories, and each
/// hard-linked file once. Follows no symbolic link, and skips what it cannot read.
pub(crate) fn total_bytes(root: &Path) -> u64 {
    let (mut bytes, mut linked, mut pending) = (0u64, BTreeSet::new(), Vec::new());
    pending.extend(fs::symlink_metadata(root).is_ok_and(|it| it.is_dir()).then(|| root.to_owned()));
    while let Some(directory) = pending.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let Ok(meta) = entry.metadata() else { continue };
            if meta.is_dir() {
                pending.push(entry.path());
            } else if meta.nlink() == 1 || linked.insert((meta.dev(), meta.ino())) {
                bytes = bytes.saturating_add(meta.len());
            }
        }
    }
    bytes
}
