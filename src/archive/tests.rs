//! Tests packing and extraction on real directories.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use proptest::prelude::*;

use super::*;

/// A temporary directory with an empty subdirectory `root`.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("skep-archive-{name}-{}", std::process::id()));
        fs::create_dir_all(path.join("root")).unwrap();
        Self(path)
    }

    fn extract(&self, tar: &[u8], symlinks: Symlinks, from: &str) -> Result<u64, String> {
        let tree = Tree::new(File::open(self.0.join("root")).unwrap(), symlinks);
        let rename = Rename { from: from.as_bytes(), to: from.as_bytes() };
        let options =
            ExtractOptions { directory: b".", rename, owner: Owner::Caller, may_change_type: true };
        extract(tar, &tree, options).map_err(|error| error.full_text())
    }

    /// Restores an archive into the new directory `restored`.
    fn restore(&self, mut tar: &[u8]) -> Result<(), String> {
        let path = self.0.join("restored");
        if path.exists() {
            fs::remove_dir_all(&path).unwrap();
        }
        fs::create_dir(&path).unwrap();
        restore(&mut tar, File::open(path).unwrap()).map(drop).map_err(|error| error.full_text())
    }

    /// Writes these files into `root`, and returns its backup.
    fn backup(&self, files: &[Vec<u8>]) -> Vec<u8> {
        for (index, content) in files.iter().enumerate() {
            fs::write(self.0.join("root").join(index.to_string()), content).unwrap();
        }
        let (mut backup, mut bytes) =
            (Backup::new(self.root(), b".", Vec::new()).unwrap(), Vec::new());
        backup.read_to_end(&mut bytes).unwrap();
        [bytes, backup.trailer()].concat()
    }

    fn root(&self) -> File {
        File::open(self.0.join("root")).unwrap()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

fn entry(kind: Kind, path: &str, link: &str) -> Entry {
    let (path, link) = (path.into(), link.into());
    let (mtime, device, xattrs) = ((0, 0), (0, 0), Vec::new());
    Entry { kind, path, link, mode: 0o755, uid: 0, gid: 0, size: 0, mtime, device, xattrs }
}

fn tar(entries: &[(Kind, &str, &str)]) -> Vec<u8> {
    entries
        .iter()
        .flat_map(|(kind, path, link)| header::encode(&entry(*kind, path, link)))
        .collect()
}

#[test]
fn headers_keep_values_that_ustar_cannot_hold() {
    // The lengths cross the points where a PAX record's length gains a digit.
    for length in (1..130).chain(970..1000) {
        let written = Entry {
            uid: 3_000_000_000,
            size: 9 << 30,
            mtime: (500 - i64::try_from(length).unwrap(), 250),
            xattrs: vec![(b"user.a".to_vec(), vec![b'\n'; length])],
            ..entry(Kind::Regular, &"p".repeat(length), &"l".repeat(length))
        };
        let read = TarStream::new(&header::encode(&written)[..]).next_entry().unwrap().unwrap();
        assert_eq!(format!("{read:?}"), format!("{written:?}"));
    }
}

#[test]
fn an_attribute_name_need_not_be_utf8() {
    let xattrs = vec![(b"user.\xff".to_vec(), b"value".to_vec())];
    let written = Entry { xattrs, ..entry(Kind::Regular, "f", "") };
    let read = TarStream::new(&header::encode(&written)[..]).next_entry().unwrap().unwrap();
    assert_eq!(read.xattrs, written.xattrs);
}

#[test]
fn a_sparse_file_may_have_more_data_than_the_ustar_size_can_hold() {
    let extent = sparse::Extent { offset: 11 << 30, length: 9 << 30 };
    let map = sparse::SparseMap { size: 20 << 30, extents: vec![extent] };
    let size = map.encode().len() as u64 + extent.length;
    let written = Entry { size, ..entry(Kind::Regular, "f", "") };
    let bytes = [header::encode_sparse(&written, map.size), map.encode()].concat();
    let mut tar = TarStream::new(&bytes[..]).with_sparse_files();
    assert_eq!(tar.next_entry().unwrap().unwrap().size, extent.length);
    assert_eq!(tar.take_sparse_map(), Some(map));
}

#[test]
fn a_pax_record_with_a_damaged_length_is_rejected() {
    let mut bytes = tar(&[(Kind::Regular, &"p".repeat(120), "")]);
    bytes[reader::BLOCK] = b'x';
    let error = TarStream::new(&bytes[..]).next_entry().unwrap_err().to_string();
    assert_eq!(error, "invalid tar archive at entry \"PaxHeader\": its PAX header is broken");
}

#[test]
fn the_entries_of_a_released_backup_encode_to_the_same_bytes() {
    let released = include_bytes!("../../tests/data/released/volume-0.10.0.tar");
    let mut tar = TarStream::new(&released[..]).with_sparse_files();
    let mut encoded = header::backup_mark();
    while let Some(mut entry) = tar.next_entry().unwrap() {
        if let Some(map) = tar.take_sparse_map() {
            entry.size += map.encode().len() as u64;
            encoded.extend(header::encode_sparse(&entry, map.size));
            encoded.extend(map.encode());
        } else {
            encoded.extend(header::encode(&entry));
        }
        tar.read_to_end(&mut encoded).unwrap();
        encoded.extend(header::padding(entry.size));
    }
    encoded.extend(header::trailer());
    let checksum_offset = released.len() - reader::BLOCK;
    assert_eq!(encoded, released[..checksum_offset]);
}

#[test]
fn no_entry_writes_outside_the_destination() {
    use Kind::{Directory, HardLink, Regular, Symlink};
    let scratch = Scratch::new("escape");
    let outside = scratch.0.to_str().unwrap();
    fs::write(scratch.0.join("file"), "outside").unwrap();
    fs::write(scratch.0.join("root/sibling"), "sibling").unwrap();
    let directory = (Directory, "d", "");
    for (entries, expected) in [
        (vec![(Regular, "d/../../file", "")], "leaves the destination"),
        (vec![(Regular, "sibling", "")], "leaves the destination"),
        (vec![directory, (HardLink, "d/h", "sibling")], "leaves the destination"),
        (vec![directory, (Symlink, "d/s", outside), (Regular, "d/s/file", "")], "symbolic link"),
        (vec![directory, (Symlink, "d/s", ".."), (Regular, "d/s/sibling", "")], "symbolic link"),
        (
            vec![directory, (Symlink, "d/s", "../.."), (HardLink, "d/h", "d/s/file")],
            "symbolic link",
        ),
    ] {
        let error = scratch.extract(&tar(&entries), Symlinks::Refuse, "d").unwrap_err();
        assert!(error.contains(expected), "{entries:?}: {error}");
    }
    let entries = [(Symlink, "up", "../../.."), (Regular, "up/file", "")];
    scratch.extract(&tar(&entries), Symlinks::InRoot, "").unwrap();
    assert!(scratch.0.join("root/file").is_file(), "the link resolves to the root");
    symlink(scratch.0.join("file"), scratch.0.join("root/link")).unwrap();
    scratch.extract(&tar(&[(Regular, "link", "")]), Symlinks::Refuse, "").unwrap();
    assert_eq!(fs::read_to_string(scratch.0.join("file")).unwrap(), "outside");
    assert_eq!(fs::read_to_string(scratch.0.join("root/sibling")).unwrap(), "sibling");
}

#[test]
fn the_caller_gets_no_set_id_bits() {
    let scratch = Scratch::new("set-id");
    for (kind, name) in [(Kind::Regular, "f"), (Kind::Directory, "d")] {
        let bytes = header::encode(&Entry { mode: 0o6755, ..entry(kind, name, "") });
        scratch.extract(&bytes, Symlinks::Refuse, "").unwrap();
        let metadata = fs::metadata(scratch.0.join("root").join(name)).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::mode(&metadata) & 0o7777, 0o755, "{name}");
    }
}

#[test]
fn a_truncated_stream_leaves_the_existing_file() {
    let scratch = Scratch::new("truncated");
    fs::write(scratch.0.join("root/f"), "old").unwrap();
    let mut bytes = header::encode(&Entry { size: 100, ..entry(Kind::Regular, "f", "") });
    bytes.extend(b"new");
    let error = scratch.extract(&bytes, Symlinks::Refuse, "").unwrap_err();
    assert_eq!(error, "invalid tar archive: it ends in the middle of an entry");
    assert_eq!(fs::read_to_string(scratch.0.join("root/f")).unwrap(), "old");
    assert_eq!(fs::read_dir(scratch.0.join("root")).unwrap().count(), 1);
}

#[test]
fn packing_fails_if_a_file_shrinks_or_the_tree_is_too_deep() {
    let scratch = Scratch::new("pack");
    let pack = |name: &str| Packer::new(File::open(scratch.0.join(name)).unwrap(), b"x").unwrap();
    let error_of = |mut packer: Packer| {
        ArchiveError::from_stream(packer.read_to_end(&mut Vec::new()).unwrap_err()).full_text()
    };
    fs::write(scratch.0.join("f"), "content").unwrap();
    let packer = pack("f");
    fs::write(scratch.0.join("f"), "").unwrap();
    assert!(error_of(packer).contains("truncated during the copy"));
    fs::create_dir_all(scratch.0.join("root").join("d/".repeat(tree::DEPTH_MAX))).unwrap();
    assert!(error_of(pack("root")).contains("nested more than 256 levels"));
}

#[test]
fn a_backup_that_is_cut_after_any_block_ends_inside_an_entry() {
    let scratch = Scratch::new("cut");
    fs::write(scratch.0.join("root/f"), [1; 1_500]).unwrap();
    File::create(scratch.0.join("root/sparse")).unwrap().set_len(1 << 20).unwrap();
    let (mut backup, mut bytes) = (
        Backup::new(File::open(scratch.0.join("root")).unwrap(), b".", Vec::new()).unwrap(),
        Vec::new(),
    );
    backup.read_to_end(&mut bytes).unwrap();
    for length in (0..=bytes.len()).step_by(reader::BLOCK) {
        let mut copy = Vec::new();
        copy_backup(&mut &bytes[..length], &mut copy).unwrap_err();
        let mut tar = TarStream::new(&copy[..]).with_sparse_files();
        let end = std::iter::repeat_with(|| tar.next_entry()).find(|it| !matches!(it, Ok(Some(_))));
        assert!(end.unwrap().is_err(), "cut after {length} bytes");
    }
    bytes.extend(backup.trailer());
    let mut copy = Vec::new();
    copy_backup(&mut &bytes[..], &mut copy).unwrap();
    assert_eq!(copy, bytes);
}

#[test]
fn other_archives_need_no_checksum() {
    let scratch = Scratch::new("unmarked");
    fs::write(scratch.0.join("root/f"), "content").unwrap();
    let mut copied = Vec::new();
    Packer::new(scratch.root(), b".").unwrap().read_to_end(&mut copied).unwrap();
    assert_eq!(scratch.restore(&copied), Ok(()), "the output of skep cp");
    let (uid, gid) = (nix::unistd::geteuid().as_raw(), nix::unistd::getegid().as_raw());
    let mut padded = header::encode(&Entry { uid, gid, ..entry(Kind::Regular, "f", "") });
    padded.resize(20 * reader::BLOCK, 0);
    assert_eq!(scratch.restore(&padded), Ok(()), "GNU tar pads an archive");
}

#[derive(Clone, Copy, Debug)]
enum Damage {
    ZeroEnd,
    ZeroStart,
    ZeroBlock,
    CutEnd,
    CutStart,
    DropBlock,
    Flip(u8),
}

impl Damage {
    fn apply(self, bytes: &mut Vec<u8>, offset: usize) {
        let block = offset..bytes.len().min(offset + reader::BLOCK);
        match self {
            Self::ZeroEnd => bytes[offset..].fill(0),
            Self::ZeroStart => bytes[..offset].fill(0),
            Self::ZeroBlock => bytes[block].fill(0),
            Self::CutEnd => bytes.truncate(offset),
            Self::CutStart => drop(bytes.drain(..offset)),
            Self::DropBlock => drop(bytes.drain(block)),
            Self::Flip(bits) => bytes[offset] ^= bits,
        }
    }
}

fn damage() -> impl Strategy<Value = Damage> {
    use Damage::{CutEnd, CutStart, DropBlock, Flip, ZeroBlock, ZeroEnd, ZeroStart};
    let kinds = vec![ZeroEnd, ZeroStart, ZeroBlock, CutEnd, CutStart, DropBlock];
    prop_oneof![3 => prop::sample::select(kinds), 1 => (1..=u8::MAX).prop_map(Flip)]
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn any_damage_to_a_backup_is_detected(
        files in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..1_500), 0..4),
        damage in damage(),
        within_block in prop_oneof![Just(0), 0..reader::BLOCK],
    ) {
        let scratch = Scratch::new("damage");
        let intact = scratch.backup(&files);
        prop_assert_eq!(scratch.restore(&intact), Ok(()));
        for offset in (within_block..intact.len()).step_by(reader::BLOCK) {
            let mut bytes = intact.clone();
            damage.apply(&mut bytes, offset);
            prop_assert!(bytes == intact || scratch.restore(&bytes).is_err(), "at {offset}");
        }
    }
}

#[test]
fn a_file_does_not_inherit_the_default_acl_of_its_archive() {
    let (scratch, mut directory) = (Scratch::new("acl"), entry(Kind::Directory, "d", ""));
    let default = acl::from_text("user::rwx,user:77:rwx,group::r-x,mask::rwx,other::---").unwrap();
    directory.xattrs = vec![(b"system.posix_acl_default".to_vec(), default)];
    let archive = [header::encode(&directory), tar(&[(Kind::Regular, "d/f", "")])].concat();
    scratch.extract(&archive, Symlinks::Refuse, "").unwrap();
    let acls = |name| metadata::read_xattrs(&File::open(scratch.0.join(name)).unwrap(), is_acl);
    assert_eq!(["root/d", "root/d/f"].map(|it| acls(it).unwrap()), [directory.xattrs, Vec::new()]);
}
