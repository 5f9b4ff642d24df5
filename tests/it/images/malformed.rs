//! Tests malformed archives, path traversal and decompression bombs. Each must give a clear error
//! and leave no files behind.

use std::fs;

use serde_json::json;
use skep_host::images::{ImageStore, Limits, RegistryConfig, host_platform};
use skep_model::host_error::ErrorKind;

use super::archive::{Tar, TarHeader, configuration, docker_archive, gzip, manifest, sha256, zstd};
use super::{TempDir, config, inventory, open};

/// Asserts that the archive is rejected with this text and the store is unchanged.
fn assert_rejected(store: &ImageStore, dir: &TempDir, case: &str, archive: &[u8], expected: &str) {
    let before = inventory(&dir.path("store"));
    let error = store.load(archive, &mut |_| {}).expect_err(case);
    let text = error.to_string();
    assert!(text.contains(expected), "{case}: {text:?} has no {expected:?}");
    assert_eq!(error.kind(), ErrorKind::Invalid, "{case}");
    assert_eq!(inventory(&dir.path("store")), before, "{case} left files behind");
    assert!(store.list().is_empty(), "{case}");
}

/// The case name, the archive or layer, and the expected error text.
type Case<'a> = (&'a str, Vec<u8>, &'a str);

fn assert_layers_rejected(cases: Vec<Case<'_>>) {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    for (case, layer, expected) in cases {
        assert_rejected(&store, &dir, case, &docker_archive(&[layer], &["evil:1"]), expected);
    }
}

fn small_limits() -> RegistryConfig {
    let limits = Limits {
        layer_bytes_max: 1 << 20,
        layer_entries_max: 100,
        blob_bytes_max: 2 << 20,
        archive_bytes_max: 3 << 20,
        archive_entries_max: 50,
        document_bytes_max: 64 << 10,
        disk_reserve_bytes: 0,
        ..Limits::default()
    };
    RegistryConfig { limits, ..config() }
}

#[test]
fn layers_cannot_leave_their_root() {
    let new = Tar::default;
    assert_layers_rejected(vec![
        ("dotdot", new().file("../evil", b"x").finish(), "leaves the layer"),
        ("inner dotdot", new().file("a/../../evil", b"x").finish(), "leaves the layer"),
        ("dotdot dir", new().dir("..", 0o777).finish(), "leaves the layer"),
        (
            "pax dotdot",
            new().pax(&[("path", b"a/../../evil")]).file("f", b"x").finish(),
            "leaves the layer",
        ),
        ("hard link out", new().hard_link("a", "../../../etc/passwd").finish(), "leaves the layer"),
        (
            "hard link to absolute",
            new().hard_link("a", "/etc/passwd").finish(),
            "hard link to nothing",
        ),
        (
            "hard link by symlink",
            new().symlink("s", "/").hard_link("a", "s/etc/passwd").finish(),
            "hard link to nothing",
        ),
        ("hard link to itself", new().hard_link("a", "a").finish(), "hard link to nothing"),
        ("file as parent", new().file("a", b"x").file("a/b", b"x").finish(), "not a directory"),
        (
            "dangling parent",
            new().symlink("a", "nowhere").file("a/b", b"x").finish(),
            "symbolic link",
        ),
        (
            "looping parent",
            new().symlink("a", "b").symlink("b", "a").file("a/b", b"x").finish(),
            "symbolic links",
        ),
        ("whiteout of dotdot", new().file("a/.wh...", b"").finish(), "whiteout of nothing"),
        ("whiteout of nothing", new().file(".wh.", b"").finish(), "whiteout of nothing"),
        ("root as file", new().file(".", b"x").finish(), "the root is not a directory"),
    ]);
}

/// Returns a tar of one file with these raw bytes in its size field.
fn tar_with_size_field(size: &[u8]) -> Vec<u8> {
    let mut tar = Tar::default().file("f", b"data").finish();
    tar[124..124 + size.len()].copy_from_slice(size);
    tar[148..156].copy_from_slice(b"        ");
    let sum: u32 = tar[..512].iter().map(|b| u32::from(*b)).sum();
    tar[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    tar
}

#[test]
fn invalid_layer_headers_are_rejected() {
    let new = Tar::default;
    let huge = "x".repeat(5_000);
    let mut flipped = new().file("f", b"x").finish();
    flipped[0] = b'g';
    assert_layers_rejected(vec![
        ("sparse", new().raw(&TarHeader::new("s", b'S'), b"").finish(), "sparse"),
        ("pax sparse", new().pax(&[("GNU.sparse.major", b"1")]).file("s", b"").finish(), "sparse"),
        (
            "unknown type",
            new().raw(&TarHeader::new("s", b'M'), b"").finish(),
            "type 'M' is not supported",
        ),
        ("long name", new().gnu_long(b'L', &huge).file("s", b"").finish(), "name is too long"),
        (
            "long part",
            new().gnu_long(b'L', &huge[..300]).file("s", b"").finish(),
            "name is too long",
        ),
        ("zero byte", new().pax(&[("path", b"a\0b")]).file("s", b"").finish(), "zero byte"),
        (
            "pax nonsense",
            new().raw(&TarHeader { size: 9, ..TarHeader::new("p", b'x') }, b"999 a=b\nx").finish(),
            "PAX header is broken",
        ),
        ("pax uid", new().pax(&[("uid", b"-1")]).file("s", b"").finish(), "uid is not a number"),
        (
            "huge owner",
            new().pax(&[("uid", b"4294967295")]).file("s", b"").finish(),
            "owner is out of range",
        ),
        (
            "huge pax",
            new()
                .raw(
                    &TarHeader { size: 2 << 20, ..TarHeader::new("p", b'x') },
                    &vec![b' '; 2 << 20],
                )
                .finish(),
            "limit of 1048576 bytes",
        ),
        ("checksum", flipped, "checksum"),
        ("size is text", tar_with_size_field(b"zzzzzzzzzzz"), "size is not a number"),
        ("size is negative", tar_with_size_field(&[0xff; 12]), "size is not a number"),
        (
            "size is enormous",
            tar_with_size_field(&[0x80, 0, 0, 0, 0x7f, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff]),
            "end",
        ),
        ("cut in data", new().file("f", &[7; 4000]).truncated(1024), "middle"),
        ("cut in header", new().file("f", b"x").file("g", b"x").truncated(1024 + 100), "middle"),
    ]);
}

#[test]
fn writes_through_symlinks_stay_inside_the_layer() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let sentinel = dir.path("sentinel");
    let absolute = sentinel.display().to_string();
    let through = Tar::default()
        .symlink("out", "/")
        .symlink("up", "../../../../../../..")
        .file("out/through-absolute", b"x")
        .file("up/through-relative", b"x")
        .file(&format!("out{absolute}/file"), b"x")
        .symlink("etc", "/etc")
        .dir("real", 0o755)
        .symlink("real/proc", "/proc/self/root/tmp")
        .finish();
    store.load(&docker_archive(&[through], &["inside:1"])[..], &mut |_| {}).unwrap();
    let root = store.layers(&store.resolve("inside:1").unwrap()).unwrap().remove(0);
    assert!(root.join("through-absolute").is_file() && root.join("through-relative").is_file());
    assert!(root.join(absolute.trim_start_matches('/')).join("file").is_file());
    assert!(!sentinel.exists(), "a layer wrote outside its root");
}

fn archive_of(files: &[(&str, &[u8])]) -> Vec<u8> {
    files.iter().fold(Tar::default(), |tar, (name, data)| tar.file(name, data)).finish()
}

fn assert_archives_rejected(cases: Vec<Case<'_>>) {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    for (case, archive, expected) in cases {
        assert_rejected(&store, &dir, case, &archive, expected);
    }
}

#[test]
fn archive_digests_are_verified() {
    let layer = Tar::default().file("f", b"honest").finish();
    let other = Tar::default().file("f", b"other").finish();
    let config = configuration(std::slice::from_ref(&layer));
    let named = format!("{}.json", sha256(&config));
    let wrong = format!("{}.json", "0".repeat(64));
    let list = |config: &str, tag: &str, layers: &[&str]| {
        let one = json!([{ "Config": config, "RepoTags": [tag], "Layers": layers }]);
        one.to_string().into_bytes()
    };
    let valid = list(&named, "a:1", &["l"]);
    let with = |config_name: &str, layer: &[u8], list: &[u8]| {
        archive_of(&[(config_name, &config), ("l", layer), ("manifest.json", list)])
    };
    let no_layer = archive_of(&[(&named, &config), ("manifest.json", &valid)]);
    assert_archives_rejected(vec![
        ("no layer", no_layer, "not in it"),
        ("other layer", with(&named, &other, &valid), "should have digest"),
        ("wrong name", with(&wrong, &layer, &list(&wrong, "a:1", &["l"])), "should have digest"),
        ("none", with(&named, &layer, &list(&named, "a:1", &[])), "names 1 layers, but it has 0"),
        ("bad name", with(&named, &layer, &list(&named, "UP", &["l"])), "must be lowercase"),
        ("path out", with(&named, &layer, &list("../../x", "a:1", &["l"])), "leaves the archive"),
    ]);
}

#[test]
fn escaping_or_truncated_archives_are_rejected() {
    let valid = docker_archive(&[Tar::default().file("f", b"x").finish()], &["a:1"]);
    let name = "manifest.json";
    let link = |to: &str| Tar::default().symlink(name, to);
    let device = TarHeader { device: (1, 5), ..TarHeader::new(name, b'3') };
    let oversized = TarHeader { size: 1 << 30, ..TarHeader::new("f", b'0') };
    assert_archives_rejected(vec![
        ("nothing", archive_of(&[]), "neither manifest.json"),
        ("no input", Vec::new(), "it is empty"),
        ("UTF-16", [b"\xff\xfe", &valid[..]].concat(), "PowerShell"),
        ("in a directory", archive_of(&[("a/index.json", b"{}")]), "the contents of \"a\""),
        ("damaged index", archive_of(&[(name, b"[]"), ("index.json", b"{")]), "invalid index.json"),
        ("no tar", b"hello world, no archive at all".repeat(100), "not a tar archive"),
        ("entry out", archive_of(&[("../x", b"x")]), "leaves the archive"),
        ("twice", archive_of(&[("a", b"x"), ("./a", b"y")]), "duplicate entry name"),
        ("link out", link("../../../etc/passwd").finish(), "link escapes the archive"),
        ("absolute link", link("/etc/passwd").finish(), "link escapes the archive"),
        ("link loop", link("b").symlink("b", name).finish(), "neither"),
        ("device", Tar::default().raw(&device, b"").finish(), "device"),
        ("no json", archive_of(&[(name, b"{")]), "invalid manifest.json"),
        ("wrong size", Tar::default().raw(&oversized, b"x").finish(), "middle"),
        ("torn gzip", gzip(&valid)[..200].to_vec(), "cannot read the archive"),
    ]);
}

#[test]
fn oci_layout_digests_and_sizes_are_verified() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let layer = Tar::default().file("f", b"honest").finish();
    let other = Tar::default().file("f", b"other").finish();
    let config = configuration(std::slice::from_ref(&layer));
    let manifest_bytes = manifest(&config, std::slice::from_ref(&layer));
    let blob = |bytes: &[u8]| format!("blobs/sha256/{}", sha256(bytes));
    let layout = |digest: &str, size: usize, data: &[u8]| {
        let digest = format!("sha256:{digest}");
        let index = json!({
            "schemaVersion": 2, "manifests": [{ "digest": digest, "size": size }],
        });
        archive_of(&[
            ("index.json", index.to_string().as_bytes()),
            (&blob(&manifest_bytes), &manifest_bytes),
            (&blob(&config), &config),
            (&blob(&layer), data),
        ])
    };
    let (digest, size) = (sha256(&manifest_bytes), manifest_bytes.len());
    let check = |case: &str, archive: Vec<u8>, expected: &str| {
        assert_rejected(&store, &dir, case, &archive, expected);
    };
    check("index's size", layout(&digest, size + 1, &layer), "bytes but has");
    check("no manifest", layout(&"0".repeat(64), size, &layer), "not in it");
    check("layer's bytes", layout(&digest, size, &other), "should have digest");
    check("layer's size", layout(&digest, size, &layer[..600]), "bytes but has");
    store.load(&layout(&digest, size, &layer)[..], &mut |_| {}).unwrap();
}

#[test]
fn bombs_hit_named_limits() {
    let dir = TempDir::new();
    let store = super::open_with(&dir.path("store"), host_platform(), small_limits());
    let zeros = Tar::default().file("zeros", &vec![0; 2 << 20]).finish();
    let many = (0..101).fold(Tar::default(), |tar, n| tar.file(&format!("f{n}"), b"")).finish();
    let compressed = |plain: &Vec<u8>, packed: Vec<u8>| {
        let config = configuration(std::slice::from_ref(plain));
        let name = format!("{}.json", sha256(&config));
        let manifest = json!([{ "Config": name, "RepoTags": ["b:1"], "Layers": ["l"] }]);
        Tar::default()
            .file(&name, &config)
            .file("l", &packed)
            .file("manifest.json", manifest.to_string().as_bytes())
            .finish()
    };
    let bomb = compressed(&zeros, gzip(&zeros));
    assert_rejected(
        &store,
        &dir,
        "gzip bomb",
        &bomb,
        "the unpacked layer exceeds the limit of 1048576 bytes",
    );
    let bomb = compressed(&zeros, zstd(&zeros, 18));
    assert_rejected(
        &store,
        &dir,
        "zstd bomb",
        &bomb,
        "the unpacked layer exceeds the limit of 1048576 bytes",
    );
    let bomb = docker_archive(&[many], &["b:1"]);
    assert_rejected(&store, &dir, "entries", &bomb, "the layer exceeds the limit of 100 entries");
    let big = Tar::default().file("a", &vec![0; (2 << 20) + 1]).finish();
    assert_rejected(
        &store,
        &dir,
        "one file",
        &gzip(&big),
        "the archive exceeds the limit of 2097152 bytes",
    );
    let three =
        (0..3).fold(Tar::default(), |t, n| t.file(&format!("{n}"), &vec![b' '; (1 << 20) + 1]));
    assert_rejected(
        &store,
        &dir,
        "all files",
        &gzip(&three.finish()),
        "the archive exceeds the limit",
    );
    let many = (0..51).fold(Tar::default(), |t, n| t.file(&format!("{n}"), b"")).finish();
    assert_rejected(
        &store,
        &dir,
        "many files",
        &many,
        "the archive exceeds the limit of 50 entries",
    );
    let long = Tar::default().file("manifest.json", &vec![b' '; 65 << 10]).finish();
    assert_rejected(
        &store,
        &dir,
        "long manifest",
        &long,
        "manifest.json in the archive exceeds the limit",
    );
    // The window exceeds the memory of a small board.
    let wide = zstd(&vec![0; 40 << 20], 27);
    assert_rejected(&store, &dir, "zstd window", &compressed(&zeros, wide), "archive");
}

#[test]
fn trees_deeper_than_descriptors_are_unpacked_and_removed() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    // Each symlink points to the deepest directory so far, so the tree outgrows the maximum path
    // length.
    let step = vec!["d"; 200].join("/");
    let mut tar = Tar::default().gnu_long(b'L', &step).dir("x", 0o755);
    tar = tar.gnu_long(b'K', &step).symlink("s0", "x");
    for n in 0..20 {
        let below = format!("s{n}/{step}");
        tar = tar.gnu_long(b'L', &below).dir("x", 0o755);
        tar = tar.gnu_long(b'K', &below).symlink(&format!("s{}", n + 1), "x");
    }
    let archive = docker_archive(&[tar.finish()], &["deep:1"]);
    store.load(&archive[..], &mut |_| {}).unwrap();
    store.remove("deep:1", false, &Default::default).unwrap();
    let left = fs::read_dir(dir.path("store/layers")).unwrap().count();
    assert_eq!(left + fs::read_dir(dir.path("store/tmp")).unwrap().count(), 0);
}
