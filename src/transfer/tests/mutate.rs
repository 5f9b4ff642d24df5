//! Changes a tree at random. Owners, devices and privileged attributes need root.

use std::ffi::OsStr;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, FallocateFlags, FileType, Mode, Timespec, Timestamps, XattrFlags};
use skep_base::rng::Rng;
use skep_os::tree::remove_tree;

/// Few names, so that a name often changes its type.
const NAMES: [&[u8]; 8] =
    [b"a", b"a.b", b"ab", b"b", b"-", b"\xff\xfe", b"new\nline", &[b'x'; 255]];

/// Grants read access to user 1000.
const ACL: &[u8] = b"\x02\0\0\0\x01\0\x07\0\xff\xff\xff\xff\x02\0\x04\0\xe8\x03\0\0\
    \x04\0\x04\0\xff\xff\xff\xff\x10\0\x04\0\xff\xff\xff\xff\x20\0\0\0\xff\xff\xff\xff";

/// `cap_net_raw=ep`.
const CAPABILITY: &[u8] = b"\x01\0\0\x02\0\x20\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

pub(super) const XATTRS: [(&str, &[u8]); 7] = [
    ("user.a", b"one"),
    ("user.a", b"\0\xff"),
    ("user.empty", b""),
    ("system.posix_acl_access", ACL),
    ("system.posix_acl_default", ACL),
    ("trusted.overlay.opaque", b"y"),
    ("security.capability", CAPABILITY),
];

pub(super) fn random_bytes(rng: &mut Rng, length: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    while (bytes.len() as u64) < length {
        bytes.extend_from_slice(&rng.next_u128().to_le_bytes());
    }
    bytes.truncate(usize::try_from(length).unwrap());
    bytes
}

fn pick<'a, T>(rng: &mut Rng, items: &'a [T]) -> &'a T {
    &items[usize::try_from(rng.below(items.len() as u64)).unwrap()]
}

fn list(path: &Path, all: &mut Vec<(PathBuf, fs::Metadata)>) {
    let stat = fs::symlink_metadata(path).unwrap();
    let is_dir = stat.is_dir();
    all.push((path.to_owned(), stat));
    if is_dir {
        let mut children: Vec<_> =
            fs::read_dir(path).unwrap().map(|it| it.unwrap().path()).collect();
        children.sort();
        children.iter().for_each(|child| list(child, all));
    }
}

/// Makes `count` changes. Symbolic links may lead to `outside`.
pub(super) fn mutate(root: &Path, outside: &Path, rng: &mut Rng, count: u32) {
    let mut done = 0;
    while done < count {
        let mut all = Vec::new();
        list(root, &mut all);
        let directories: Vec<_> = all.iter().filter(|(_, stat)| stat.is_dir()).collect();
        let new = pick(rng, &directories).0.join(OsStr::from_bytes(pick::<&[u8]>(rng, &NAMES)));
        let (old, stat) = pick(rng, &all);
        // Many combinations are impossible, such as a hard link to a directory.
        let result = match rng.below(10) {
            0..=3 => remove_tree(&new).and_then(|()| create(&new, old, outside, rng)),
            4 if old != root => fs::rename(old, &new),
            5 if old != root && rng.one_in(2) => remove_tree(old),
            5..=7 if stat.is_file() => change_content(old, stat, rng),
            _ => change_metadata(old, stat, rng),
        };
        done += u32::from(result.is_ok());
    }
}

fn create(path: &Path, other: &Path, outside: &Path, rng: &mut Rng) -> io::Result<()> {
    let node = |kind, device| Ok(rustix::fs::mknodat(CWD, path, kind, Mode::RWXU, device)?);
    match rng.below(16) {
        0..=3 => fs::create_dir(path),
        4..=7 => {
            let scale = *pick(rng, &[1, 100, 40_000, 700_000]);
            let length = rng.below(scale);
            fs::write(path, random_bytes(rng, length))
        }
        8..=11 => fs::hard_link(other, path),
        12 => symlink(outside, path),
        13 => symlink(pick(rng, &["..", "a", "missing"]), path),
        14 => node(*pick(rng, &[FileType::Fifo, FileType::Socket]), 0),
        // Major number 60 is reserved for local use, so no driver has it.
        _ => {
            let kind = *pick(rng, &[FileType::CharacterDevice, FileType::BlockDevice]);
            node(kind, (60 << 8) + rng.below(2))
        }
    }
}

/// Restores the modification time, so that only the content reveals the change.
fn change_content(path: &Path, stat: &fs::Metadata, rng: &mut Rng) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let (offset, length) = (rng.below(stat.len() + 1), 1 + rng.below(60_000));
    match rng.below(6) {
        0 => file.set_len(offset),
        1 => file.set_len(stat.len() + length),
        2 => file.write_all_at(b"after a hole", stat.len() + 30 * length),
        3 => file.write_all_at(&vec![0; usize::try_from(length).unwrap()], offset),
        4 => {
            let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            Ok(rustix::fs::fallocate(&file, flags, offset, length)?)
        }
        _ => file.write_all_at(&random_bytes(rng, 1), offset),
    }?;
    file.set_modified(stat.modified()?)
}

fn change_metadata(path: &Path, stat: &fs::Metadata, rng: &mut Rng) -> io::Result<()> {
    match rng.below(6) {
        0 => lchown(path, Some(*pick(rng, &[0, 999, 3_000_000])), Some(stat.gid() ^ 1)),
        1 if !stat.is_symlink() => {
            let mode = u32::try_from(rng.below(0o10000)).unwrap() | 0o700;
            fs::set_permissions(path, Permissions::from_mode(mode))
        }
        2 => {
            let tv_sec = *pick(rng, &[-1, 0, stat.mtime(), 2_000_000_000]);
            let time = Timespec { tv_sec, tv_nsec: rng.below(1_000_000_000).try_into().unwrap() };
            let times = Timestamps { last_access: time, last_modification: time };
            Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
        }
        3 => Ok(rustix::fs::lremovexattr(path, pick(rng, &XATTRS).0)?),
        _ => {
            let (name, value) = *pick(rng, &XATTRS);
            Ok(rustix::fs::lsetxattr(path, name, value, XattrFlags::empty())?)
        }
    }
}
