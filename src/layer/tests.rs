//! Round trips of patches, recipes and archives, and patches that are wrong.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::sync::atomic::{AtomicU32, Ordering};

use expect_test::expect_file;
use proptest::prelude::*;
use skep_archive::{Kind, header};
use skep_model::image::digest::Digest;

use crate::archive::{self, Item};
use crate::delta::{CHUNK_BYTES_MAX, PREFIX_BYTES_MAX, prefix_range};
use crate::encode::Encoder;
use crate::operations::{Operation, OperationWriter};
use crate::recipe::{Recipe, RecipeWriter};
use crate::*;

fn unnamed_file() -> File {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let name =
        format!("skep-layer-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let path = std::env::temp_dir().join(name);
    let file = File::options().read(true).write(true).create_new(true).open(&path).unwrap();
    std::fs::remove_file(path).unwrap();
    file
}

fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let words = (0..bytes.div_ceil(8) as u64).map(|n| hashing::quick_hash(seed, &n.to_le_bytes()));
    words.flat_map(u64::to_le_bytes).take(bytes).collect()
}

struct TestLayer {
    tar: Vec<u8>,
    listing: Listing,
    files: BTreeMap<Vec<u8>, Region>,
}

impl Files for TestLayer {
    fn open(&self, path: &[u8]) -> io::Result<Region> {
        self.files.get(path).cloned().ok_or(io::ErrorKind::NotFound.into())
    }
}

impl TestLayer {
    fn new(files: &[(impl AsRef<str>, Vec<u8>)]) -> Self {
        let mut tar = header::plain(Kind::Directory, "directory/", 0);
        for (path, content) in files {
            let size = content.len() as u64;
            let header = header::plain(Kind::Regular, path.as_ref(), size);
            tar.extend([header, content.clone(), header::padding(size)].concat());
        }
        tar.extend([header::trailer(), b"after the end".to_vec()].concat());
        let listing = Listing::scan(&mut &tar[..]).unwrap();
        let mut file = unnamed_file();
        file.write_all(&tar).unwrap();
        let whole = Region::whole(file).unwrap();
        let region = |it: &FileInfo| (it.path.clone(), whole.part(it.offset, it.bytes).unwrap());
        Self { files: listing.files.iter().map(region).collect(), tar, listing }
    }

    fn as_base(&self) -> Base<'_> {
        Base::from_files(self.listing.files.clone(), self)
    }

    fn as_keys(&self) -> Base<'_> {
        Base::from_keys(self.listing.files.iter().map(Base::key).collect())
    }

    fn recipe_in(&self, file: File) -> Recipe {
        let (mut writer, mut position) = (RecipeWriter::new(file).unwrap(), 0);
        for FileInfo { path, bytes, hash, offset } in &self.listing.files {
            writer.write_all(&self.tar[position..usize::try_from(*offset).unwrap()]).unwrap();
            writer.refer(path.clone(), *bytes, *hash).unwrap();
            position = usize::try_from(offset + bytes).unwrap();
        }
        writer.write_all(&self.tar[position..]).unwrap();
        writer.finish(self.listing.totals).unwrap()
    }

    /// The uncompressed operations.
    fn patch(&self, base: &Base<'_>) -> Vec<u8> {
        let mut patch = Vec::new();
        let encoder = Encoder::new(&mut patch, base, Effort::Interactive, 0);
        encoder.encode_tar(&mut &self.tar[..], &self.listing.files).unwrap();
        patch
    }
}

fn read_all(mut reader: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    reader.read_to_end(&mut bytes).map(|_| bytes)
}

fn apply(patch: &[u8], base: &TestLayer) -> io::Result<Vec<u8>> {
    read_all(PatchReader::new(patch, base))
}

#[test]
fn a_patch_costs_what_has_changed() {
    const SIZE: usize = 200_000;
    let content = noise(1, SIZE);
    let old = TestLayer::new(&[("./lib/a.so.1", content.clone())]);
    let edited = [&content[..500], b"one more line", &content[500..]].concat();
    // Whether the patch is small for a sender that has the base, and for one that has its keys.
    for (path, content, expected) in [
        ("lib/a.so.1", &content, [true, true]),
        ("moved", &content, [true, false]),
        ("lib/a.so.1", &edited, [true, false]),
        ("lib/a.so.2", &edited, [true, false]),
        ("lib/a.so.1", &noise(2, SIZE), [false, false]),
    ] {
        let new = TestLayer::new(&[(path, content.clone())]);
        let is_small = [old.as_base(), old.as_keys()].map(|base| {
            let patch = new.patch(&base);
            assert!(apply(&patch, &old).unwrap() == new.tar, "{path}");
            patch.len() < SIZE / 20
        });
        assert_eq!(is_small, expected, "{path}");
    }
}

#[test]
fn a_large_file_has_a_delta_for_each_chunk() {
    let content = noise(1, 1 << 20);
    let rotated = |n: usize| [&content[n * 1_000..], &noise(n as u64, n * 1_000)].concat();
    let content = Vec::from_iter((0..20).flat_map(rotated));
    let old = TestLayer::new(&[("large", content.clone())]);
    let new = TestLayer::new(&[("large", [noise(99, 30_000), content].concat())]);
    let patch = new.patch(&old.as_base());
    assert!(patch.len() < 100_000, "{} bytes", patch.len());
    assert!(apply(&patch, &old).unwrap() == new.tar);
}

#[test]
fn the_prefix_follows_the_chunk_and_stays_within_the_old_file() {
    const MIB: u64 = 1 << 20;
    for (old, new, offset, expected) in [
        (10, 100, 0, (0, 10)),
        (100, 100, 0, (0, 16)),
        (100, 100, 48, (44, 16)),
        (100, 100, 96, (84, 16)),
        (100, 200, 96, (42, 16)),
    ] {
        let (start, length) = prefix_range(old * MIB, new * MIB, offset * MIB);
        assert_eq!((start / MIB, length / MIB), expected, "{old} to {new} at {offset}");
    }
}

#[test]
fn the_most_similar_layer_becomes_the_base() {
    let layer = |files: &[(&str, usize)]| {
        TestLayer::new(&Vec::from_iter(files.iter().map(|(path, size)| (*path, noise(1, *size)))))
    };
    let sample = Sample::of(&layer(&[("binary", 90_000), ("a", 100), ("b", 100)]).listing.files);
    assert_eq!(sample.0.len(), Sample::FILES_MAX);
    let candidates = [
        ("unrelated", layer(&[("other", 90_000)])),
        ("small files", layer(&[("a", 100), ("b", 100)])),
        ("other architecture", layer(&[("binary", 70_000)])),
        ("previous", layer(&[("binary", 89_000)])),
        ("older", layer(&[("binary", 89_000)])),
    ];
    let best = |count: usize| {
        let candidates = candidates[..count].iter().map(|(name, layer)| (*name, layer));
        sample.best_base(candidates).map(|(name, _)| name)
    };
    assert_eq!([1, 3, 5].map(best), [None, Some("other architecture"), Some("previous")]);
}

#[test]
fn a_recipe_notices_a_damaged_file() {
    let layer = TestLayer::new(&[("file", noise(1, 1_000))]);
    let recipe = layer.recipe_in(unnamed_file());
    for damaged in [noise(2, 1_000), noise(1, 999), Vec::new()] {
        let files = TestLayer::new(&[("file", damaged)]);
        let rebuilt = read_all(recipe.clone().rebuild(&files).unwrap());
        let sent = stream::send((recipe.clone(), &files), None, 0, &mut io::sink());
        for error in [rebuilt.unwrap_err(), sent.unwrap_err()] {
            assert!(matches!(PatchError::within(&error), Some(PatchError::Base { .. })), "{error}");
        }
    }
}

#[test]
fn operations_beyond_the_limits_are_refused() {
    let base = TestLayer::new(&[("file", noise(1, 1_000))]);
    let delta = |prefix_offset, prefix_bytes, frame_bytes, bytes| {
        let path = b"file".to_vec();
        Operation::Delta { path, prefix_offset, prefix_bytes, frame_bytes, bytes }
    };
    for (operation, expected) in [
        (Operation::Literal(0), "an operation is empty"),
        (Operation::Copy { path: b"file".to_vec(), bytes: 5, hash: None }, "another size"),
        (delta(0, PREFIX_BYTES_MAX + 1, 1, 1), "too large"),
        (delta(0, 1, 1, CHUNK_BYTES_MAX + 1), "too large"),
        (delta(0, 1, u32::MAX, 1), "too large"),
        (delta(1, 1_000, 1, 1), "too short"),
        (delta(u64::MAX, 1, 1, 1), "too short"),
        (delta(0, 1_000, 1, 1), "malformed"),
    ] {
        let mut writer = OperationWriter::new(Vec::new());
        writer.push(&operation, &[0]).unwrap();
        let error = apply(&writer.finish().unwrap(), &base).unwrap_err().to_string();
        assert!(error.contains(expected), "{operation:?}: {error}");
    }
}

/// Compressed bytes may change with zstd's version, so the golden files have the frames' content.
#[test]
fn the_stored_formats_do_not_change() {
    let hex = |file: &[u8], header_bytes: usize| {
        let content = zstd::decode_all(&file[header_bytes..]).unwrap();
        data_encoding::HEXLOWER.encode(&[&file[..header_bytes], &content].concat()) + "\n"
    };
    let file = unnamed_file();
    let mut recipe = RecipeWriter::new(file.try_clone().unwrap()).unwrap();
    recipe.write_all(b"header").unwrap();
    recipe.refer(b"a/b".to_vec(), 300, 7).unwrap();
    let totals = Totals { tar_bytes: 1, disk_bytes: 2, inodes: 3 };
    recipe.finish(totals).unwrap();
    let bytes = Region::whole(file).unwrap().to_vec().unwrap();
    expect_file!["../../tests/data/wire/layer-recipe-1.hex"].assert_eq(&hex(&bytes, 32));

    let header = archive::Header { base_images: vec!["app:1".to_owned()], whole_layers: totals };
    let mut writer = archive::Writer::new(Vec::new(), &header, Effort::Offline).unwrap();
    let (name, target, base) = (b"name".to_vec(), b"target".to_vec(), Digest([3; 32]));
    let (blob, diff_id, compression) = (Digest([1; 32]), Digest([2; 32]), Compression::Zstd);
    let layer = archive::Layer { blob, blob_bytes: 300, compression, diff_id };
    writer.add_file(&name, 2, &mut &b"{}"[..]).unwrap();
    writer.add(&Item::Symlink { name: name.clone(), target: target.clone() }).unwrap();
    writer.add(&Item::HardLink { name: name.clone(), target }).unwrap();
    writer.add(&Item::Known { name: name.clone(), layer }).unwrap();
    writer.add(&Item::Patch { name: name.clone(), layer, base }).unwrap();
    let mut golden = hex(&writer.finish().unwrap(), archive::MAGIC.len());
    let mut operations = OperationWriter::new(Vec::new());
    let delta = Operation::Delta {
        path: name,
        prefix_offset: 1,
        prefix_bytes: 2,
        frame_bytes: 3,
        bytes: 4,
    };
    operations.push(&delta, b"abc").unwrap();
    golden += &(data_encoding::HEXLOWER.encode(&operations.finish().unwrap()) + "\n");
    expect_file!["../../tests/data/wire/patch-archive-1.hex"].assert_eq(&golden);
}

/// Files with few different names and contents, so that two layers share some.
fn layers() -> impl Strategy<Value = TestFiles> {
    let content = (0..3_u64, 0..3_usize, 0..2_usize).prop_map(|(seed, size, edits)| {
        [noise(seed, [0, 100, 5_000][size]), vec![b'!'; edits]].concat()
    });
    proptest::collection::btree_map("[ab][12]", content, 0..4).prop_map(Vec::from_iter)
}

type TestFiles = Vec<(String, Vec<u8>)>;

proptest! {
    #[test]
    fn a_stream_yields_the_layer_from_any_offset(
        old in layers(),
        new in layers(),
        offset in any::<prop::sample::Index>(),
        has_base in any::<bool>(),
    ) {
        let (old, new) = (TestLayer::new(&old), TestLayer::new(&new));
        let recipe = new.recipe_in(unnamed_file());
        prop_assert_eq!(&recipe.files().unwrap(), &new.listing.files);
        prop_assert_eq!(&read_all(recipe.clone().rebuild(&new).unwrap()).unwrap(), &new.tar);
        prop_assert_eq!(&apply(&new.patch(&old.as_keys()), &old).unwrap(), &new.tar);

        let (offset, mut sent) = (offset.index(new.tar.len() + 1), Vec::new());
        let base = has_base.then(|| (Digest([1; 32]), old.as_base()));
        stream::send((recipe, &new), base, offset as u64, &mut sent).unwrap();
        let (header, operations) = stream::receive(&sent[..]).unwrap();
        prop_assert_eq!((header.base.is_some(), header.totals), (has_base, new.listing.totals));
        let base = has_base.then_some(&old);
        prop_assert_eq!(&read_all(PatchReader::new(operations, base)).unwrap(), &new.tar[offset..]);
    }

    #[test]
    fn a_truncated_patch_is_an_error(old in layers(), new in layers(), cut in any::<prop::sample::Index>()) {
        let (old, new) = (TestLayer::new(&old), TestLayer::new(&new));
        let patch = new.patch(&old.as_base());
        prop_assert!(apply(&patch[..cut.index(patch.len())], &old).is_err());
    }
}
