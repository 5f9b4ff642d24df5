//! Describes a tree for comparison. Shares no code with the transfer.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::unistd::{Whence, lseek};

/// Fails with the first path at which the trees differ.
#[track_caller]
pub(super) fn assert_identical(source: &Path, target: &Path, context: &str) {
    let (source, target) = (snapshot(source), snapshot(target));
    for path in source.keys().chain(target.keys()) {
        assert_eq!(source.get(path), target.get(path), "{context}: {path:?}");
    }
}

fn snapshot(root: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    visit(root, Path::new("/"), &mut files, &mut BTreeMap::new());
    files
}

/// `first_names` has the first name of each inode, which identifies a group of hard links.
fn visit(
    path: &Path,
    name: &Path,
    files: &mut BTreeMap<PathBuf, String>,
    first_names: &mut BTreeMap<u64, PathBuf>,
) {
    let stat = fs::symlink_metadata(path).unwrap();
    let first_name = first_names.entry(stat.ino()).or_insert_with(|| name.to_owned());
    let description = format!(
        "mode {:o}, owner {}:{}, mtime {}.{}, device {}, {} links as {first_name:?}, target {:?}, \
         xattrs {:?}, content {:?}",
        stat.mode(),
        stat.uid(),
        stat.gid(),
        stat.mtime(),
        stat.mtime_nsec(),
        stat.rdev(),
        stat.nlink(),
        fs::read_link(path).ok(),
        xattrs(path),
        stat.is_file().then(|| (stat.len(), extents(path))),
    );
    files.insert(name.to_owned(), description);
    if stat.is_dir() {
        // The real path may be longer than PATH_MAX.
        let directory = File::open(path).unwrap();
        let short = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
        let mut children: Vec<_> =
            fs::read_dir(&short).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        children.sort();
        for child in children {
            visit(&short.join(&child), &name.join(&child), files, first_names);
        }
    }
}

fn xattrs(path: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut buffer = [0u8; 4_096];
    let length = rustix::fs::llistxattr(path, &mut buffer).unwrap();
    let names = String::from_utf8(buffer[..length].to_vec()).unwrap();
    let read = |name: &str| {
        let length = rustix::fs::lgetxattr(path, name, &mut buffer).unwrap();
        (name.to_owned(), buffer[..length].to_vec())
    };
    names.split_terminator('\0').map(read).collect()
}

/// The start, end and checksum of each range that is not a hole.
fn extents(path: &Path) -> Vec<(i64, i64, u32)> {
    let (file, mut extents, mut end) = (File::open(path).unwrap(), Vec::new(), 0);
    while let Ok(start) = lseek(&file, end, Whence::SeekData) {
        end = lseek(&file, start, Whence::SeekHole).unwrap();
        let mut bytes = vec![0; usize::try_from(end - start).unwrap()];
        file.read_exact_at(&mut bytes, start.try_into().unwrap()).unwrap();
        extents.push((start, end, crc32fast::hash(&bytes)));
    }
    extents
}

/// Like the comparison of [`assert_identical`], but a hole equals zeros.
pub(super) fn without_holes(root: &Path) -> Vec<(PathBuf, String)> {
    let describe = |(name, text): (PathBuf, String)| {
        let (head, content) = text.rsplit_once(", content ").unwrap();
        let read =
            || crc32fast::hash(&fs::read(root.join(name.strip_prefix("/").unwrap())).unwrap());
        let text = format!("{head} {:?}", (content != "None").then(read));
        (name, text)
    };
    snapshot(root).into_iter().map(describe).collect()
}
