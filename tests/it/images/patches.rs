//! Layers travel as patches: between stores, from the CLI, and in patch archives.

use std::fs;
use std::io::{self, Cursor, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use skep_host::images::{ImageStore, Peer, PeerCopies};
use skep_layer::archive::{Header, Layer, Writer};
use skep_layer::{Base, Compression, Effort, FileInfo, Listing};
use skep_model::image::digest::Digest;
use skep_model::image::reference::Reference;

use super::archive::{Tar, TarHeader, configuration, docker_archive, gzip, sha256};
use super::mock_registry::{MockRegistry, MockResponse};
use super::store::flip_bit;
use super::{TempDir, inventory, open};
use crate::node::Node;

const FILE_BYTES: usize = 400_000;

pub(super) fn noise(seed: u64, bytes: usize) -> Vec<u8> {
    let mut rng = skep_base::rng::Rng::new(seed);
    (0..bytes / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect()
}

/// Only the end of `app/binary` depends on the version.
fn app_layer(version: &str) -> Vec<u8> {
    let binary = [&noise(1, FILE_BYTES), version.as_bytes()].concat();
    let tar = Tar::default().file("app/library", &noise(2, FILE_BYTES)).file("app/binary", &binary);
    tar.file("etc/crontab", b"* * * * * root true").finish()
}

fn base_layer() -> Vec<u8> {
    Tar::default().file("base", &noise(3, FILE_BYTES)).finish()
}

fn app(version: &str) -> Vec<u8> {
    docker_archive(&[base_layer(), app_layer(version)], &[&format!("app:{version}")])
}

fn digest(bytes: &[u8]) -> Digest {
    Digest::from_hex(&sha256(bytes)).unwrap()
}

pub(super) fn files_of(root: &Path, layer: &[u8]) -> PathBuf {
    root.join("layers").join(sha256(layer)).join("fs")
}

pub(super) fn saved(store: &ImageStore, name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.save(&[name], &[]).unwrap().write_to(&mut bytes).unwrap();
    bytes
}

fn load(store: &ImageStore, archive: &[u8]) {
    store.load(archive, &mut |_| {}).unwrap();
}

/// Another store, whose responses end after `cut` bytes.
struct StorePeer {
    store: ImageStore,
    root: Digest,
    cut: usize,
    /// The size of each response with a layer.
    responses: Mutex<Vec<usize>>,
}

impl Peer for StorePeer {
    fn name(&self) -> &str {
        "peer"
    }

    fn open(&self, blob: &Digest, offset: u64) -> io::Result<Box<dyn Read + Send>> {
        let (opened, mut bytes) = (self.store.open_blob(&self.root, blob, offset), Vec::new());
        opened
            .map_err(|it| io::Error::new(io::ErrorKind::NotFound, it))?
            .read_to_end(&mut bytes)?;
        Ok(Box::new(Cursor::new(bytes)))
    }

    fn open_layer(
        &self,
        diff_id: &Digest,
        bases: &[Digest],
        offset: u64,
    ) -> io::Result<Box<dyn Read + Send>> {
        let mut bytes = Vec::new();
        let sent = self.store.send_layer((self.root, *diff_id), bases, offset, &mut bytes);
        sent.map_err(|it| io::Error::new(io::ErrorKind::NotFound, it))?;
        bytes.truncate(self.cut);
        self.responses.lock().unwrap().push(bytes.len());
        Ok(Box::new(Cursor::new(bytes)))
    }
}

/// Copies `app:VERSION`, and returns the sizes of the responses with layers.
fn copy(source: &ImageStore, target: &ImageStore, version: &str, cut: usize) -> Vec<usize> {
    let tag = format!("docker.io/library/app:{version}");
    let root = source.inventory().into_iter().find(|it| it.tags.contains(&tag)).unwrap().digest;
    let peer = StorePeer { store: source.clone(), root, cut, responses: Mutex::default() };
    let registry = MockRegistry::start(|_, _| MockResponse::new(404, b""));
    let name = format!("{}/app:{version}", registry.address);
    let copies = PeerCopies { digest: root, loaded: true, peers: &[&peer] };
    let (reference, cancelled) = (Reference::parse(&name).unwrap(), AtomicBool::new(false));
    target.pull_for_task(&reference, None, &cancelled, Some(&copies), &mut |_| {}).unwrap();
    // A save verifies the diff ID of every layer.
    saved(target, &name);
    peer.responses.into_inner().unwrap()
}

fn two_stores(dir: &TempDir, versions: &[&str]) -> (ImageStore, ImageStore) {
    let (source, target) = (open(&dir.path("source")), open(&dir.path("target")));
    versions.iter().for_each(|version| load(&source, &app(version)));
    (source, target)
}

#[test]
fn a_node_receives_and_writes_only_what_has_changed() {
    let dir = TempDir::new();
    let (source, target) = two_stores(&dir, &["1", "2"]);
    assert_eq!(copy(&source, &target, "1", usize::MAX).len(), 2);
    let sizes = copy(&source, &target, "2", usize::MAX);
    assert!(matches!(sizes[..], [..1_000]), "{sizes:?}");
    let is_shared = |path: &str| {
        let [old, new] = ["1", "2"].map(|it| files_of(&dir.path("target"), &app_layer(it)));
        old.join(path).metadata().unwrap().ino() == new.join(path).metadata().unwrap().ino()
    };
    assert_eq!(["app/library", "app/binary", "etc/crontab"].map(is_shared), [true, false, false]);
    let blobs = inventory(&dir.path("target/blobs")).into_values().sum::<u64>();
    assert!(blobs < 5_000, "the blobs have {blobs} bytes");
}

#[test]
fn a_broken_copy_goes_on_where_it_was() {
    let dir = TempDir::new();
    let (source, target) = two_stores(&dir, &["1"]);
    let sizes = copy(&source, &target, "1", 300_000);
    assert!(sizes.len() >= 5 && sizes.iter().sum::<usize>() < 5 * FILE_BYTES, "{sizes:?}");
}

#[test]
fn a_node_with_a_damaged_base_asks_for_the_whole_layer() {
    for damage in [flip_bit, |path: &Path| fs::remove_file(path).unwrap()] {
        for file in ["app/library", "app/binary"] {
            let dir = TempDir::new();
            let (source, target) = two_stores(&dir, &["1", "2"]);
            copy(&source, &target, "1", usize::MAX);
            damage(&files_of(&dir.path("target"), &app_layer("1")).join(file));
            let sizes = copy(&source, &target, "2", usize::MAX);
            assert!(matches!(sizes[..], [..1_000, (FILE_BYTES..)]), "{file}: {sizes:?}");
        }
    }
}

#[test]
fn files_with_other_metadata_are_not_shared() {
    let (dir, content) = (TempDir::new(), noise(1, 1_000));
    let header = TarHeader { size: content.len() as u64, ..TarHeader::new("f", b'0') };
    let plain = || Tar::default().file("other", b"");
    let layers = [
        Tar::default().raw(&header, &content),
        plain().raw(&TarHeader { mode: 0o600, ..header }, &content),
        plain().raw(&TarHeader { owner: (1, 0), ..header }, &content),
        plain().pax(&[("mtime", b"5")]).raw(&header, &content),
        plain().pax(&[("SCHILY.xattr.user.a", b"b")]).raw(&header, &content),
        plain().raw(&header, &noise(2, 1_000)),
    ];
    let store = open(&dir.path("store"));
    for layer in layers.map(Tar::finish) {
        load(&store, &docker_archive(std::slice::from_ref(&layer), &["a:1"]));
        let file = files_of(&dir.path("store"), &layer).join("f");
        assert_eq!(file.metadata().unwrap().nlink(), 1);
    }
}

#[test]
fn every_layer_is_rebuilt_byte_for_byte() {
    let tar = || Tar::default().file("first", b"one");
    let layers = [
        tar().file("first", b"replaced").file("last", b"two").finish(),
        tar().file("d/f", b"below").file("d", b"no longer a directory").finish(),
        tar().dir("a", 0o755).symlink("l", "a").file("l/f", b"x").symlink("l", "b").finish(),
        tar().dir("a", 0o755).symlink("l", "/a").file("l/f", b"through a link").finish(),
        tar().file(".wh.gone", b"content").hard_link("link", "first").finish(),
        [tar().finish(), b"after the end".to_vec()].concat(),
        tar().truncated(515),
        Vec::new(),
    ];
    for (number, layer) in layers.into_iter().enumerate() {
        let dir = TempDir::new();
        let store = open(&dir.path("store"));
        load(&store, &docker_archive(std::slice::from_ref(&layer), &["a:1"]));
        let mut rebuilt = Vec::new();
        let root = store.inventory()[0].digest;
        store.open_blob(&root, &digest(&layer), 0).unwrap().read_to_end(&mut rebuilt).unwrap();
        assert!(rebuilt == layer, "layer {number}");
    }
}

/// A patch archive of an image with `layer`, which claims that the base has its file at `path`.
fn forged_archive(layer: &[u8], path: &str, base: Digest) -> Vec<u8> {
    let listing = Listing::scan(&mut &layer[..]).unwrap();
    let forged = FileInfo { path: path.into(), ..listing.files[0].clone() };
    let base_files = Base::from_files(vec![forged], &None::<&dyn skep_layer::Files>);
    let mut writer = Writer::new(Vec::new(), &Header::default(), Effort::Local).unwrap();
    let (diff_id, blob_bytes) = (digest(layer), layer.len() as u64);
    let described = Layer { blob: diff_id, blob_bytes, compression: Compression::None, diff_id };
    let tar = (&mut &layer[..] as &mut dyn Read, &listing.files[..]);
    writer.add_patch((b"layer", described), tar, (base, &base_files)).unwrap();
    let manifest = br#"[{"Config":"config","RepoTags":["new:1"],"Layers":["layer"]}]"#;
    for (name, bytes) in
        [("config", &configuration(&[layer.to_vec()])[..]), ("manifest.json", manifest)]
    {
        writer.add_file(name.as_bytes(), bytes.len() as u64, &mut &*bytes).unwrap();
    }
    writer.finish().unwrap()
}

#[test]
fn a_patch_reads_no_file_outside_its_base() {
    let (dir, secret) = (TempDir::new(), b"the host's secret");
    let (store, outside) = (open(&dir.path("store")), dir.path("secret"));
    fs::write(&outside, secret).unwrap();
    let outside = outside.to_str().unwrap();
    let base = Tar::default().file("inside", secret).file("wrong", b"another 17 bytes!");
    let base = base.symlink("absolute", outside).symlink("up", "../../../..");
    let base = base.raw(&TarHeader::new("fifo", b'6'), b"").finish();
    load(&store, &docker_archive(std::slice::from_ref(&base), &["base:1"]));
    let (layer, before) = (Tar::default().file("f", secret).finish(), inventory(&dir.0));
    for path in [outside, "../../../../secret", "absolute", "up/secret", "fifo", "wrong"] {
        let result = store.load(&forged_archive(&layer, path, digest(&base))[..], &mut |_| {});
        assert!(result.is_err() && inventory(&dir.0) == before, "{path}: {result:?}");
    }
    load(&store, &forged_archive(&layer, "inside", digest(&base)));
}

fn write_archives(node: &Node, archives: &[(&str, Vec<u8>)]) {
    for (name, bytes) in archives {
        fs::write(node.dir.join(name), bytes).unwrap();
    }
}

fn path_in(node: &Node, name: &str) -> String {
    node.dir.join(name).display().to_string()
}

/// The number of bytes that the command says it has sent or written.
fn reported_bytes(errors: &str) -> f64 {
    let size = errors.split_once(" instead of ").unwrap_or_else(|| panic!("{errors}")).0;
    let size = size.rsplit(' ').next().unwrap();
    let (number, factor) =
        size.strip_suffix("kB").map_or((size.trim_suffix("B"), 1.0), |it| (it, 1e3));
    number.parse::<f64>().unwrap() * factor
}

#[test]
fn a_load_sends_only_changed_files_and_recovers_from_a_damaged_base() {
    let node = Node::swarm();
    let compressed = |version: &str| {
        let (layers, config) = ([base_layer(), app_layer(version)], "config");
        let manifest = r#"[{"Config":"config","RepoTags":["app:3"],"Layers":["0","1"]}]"#;
        let tar = Tar::default().file(config, &configuration(&layers));
        let tar = tar.file("0", &gzip(&layers[0])).file("1", &gzip(&layers[1]));
        tar.file("manifest.json", manifest.as_bytes()).finish()
    };
    write_archives(
        &node,
        &[("1", app("1")), ("2", app("2")), ("3", compressed("3")), ("4", app("4"))],
    );
    let load = |name: &str| {
        let output = node.skep(&["image", "load", "-i", &path_in(&node, name)]);
        assert!(output.code == 0 && output.out.contains(&format!("app:{name}")), "{output:?}");
        output.err
    };
    assert_eq!(load("1"), "");
    for name in ["2", "3"] {
        assert!(reported_bytes(&load(name)) < FILE_BYTES as f64 * 1.1);
    }
    assert!(reported_bytes(&load("2")) < 2_000.0);

    let images = node.data_root().join("images");
    flip_bit(&files_of(&images, &app_layer("1")).join("app/library"));
    assert!(load("4").contains("all layers are sent whole"));
    node.ok(&["image", "save", "-o", &path_in(&node, "saved"), "app:4"]);
}

#[test]
fn a_patch_archive_needs_its_base_and_names_it() {
    let node = Node::swarm();
    write_archives(&node, &[("old.tar.gz", gzip(&app("1"))), ("new.tar", app("2"))]);
    let [old, new, patch] = ["old.tar.gz", "new.tar", "app.patch"].map(|it| path_in(&node, it));
    let made = node.skep(&["-H", "unix:///no/daemon", "image", "patch", "-o", &patch, &old, &new]);
    assert!(made.code == 0 && reported_bytes(&made.err) < 2_000.0, "{made:?}");
    let refused = node.fails(&["image", "patch", "-o", &path_in(&node, "other"), &old, &patch]).err;
    assert!(refused.contains("is no whole image archive"), "{refused}");

    let (images, load) = (node.data_root().join("images"), ["image", "load", "-i", &patch]);
    let assert_refused = |cause: &str| {
        let (before, error) = (inventory(&images), node.fails(&load).err);
        assert!(
            error.contains("needs the image app:1 of old.tar.gz") && error.contains(cause),
            "{error}"
        );
        assert_eq!(inventory(&images), before);
    };
    assert_refused("lacks layer");
    node.ok(&["image", "load", "-i", &old]);
    flip_bit(&files_of(&images, &app_layer("1")).join("app/binary"));
    assert_refused("is damaged");

    node.ok(&["image", "load", "-i", &old]);
    let mut truncated = fs::read(&patch).unwrap();
    truncated.pop();
    assert_eq!(node.skep_with_input(&["image", "load"], &truncated).code, 1);
    assert_eq!(node.ok(&load), "Loaded image: app:2");
    let binary = fs::read(files_of(&images, &app_layer("2")).join("app/binary")).unwrap();
    assert!(binary.ends_with(b"2"));
    // A timer may load it again after the base is gone.
    node.ok(&["image", "rm", "app:1"]);
    assert_eq!(node.ok(&load), "Loaded image: app:2");
}

#[test]
fn a_pipe_loads_like_a_file() {
    let node = Node::swarm();
    for version in ["1", "2"] {
        let mut load = node.command(crate::node::SKEP);
        let mut child =
            load.args(["image", "load"]).stdin(std::process::Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(&app(version)).unwrap();
        assert!(child.wait().unwrap().success());
    }
    let library = files_of(&node.data_root().join("images"), &app_layer("2")).join("app/library");
    assert_eq!(library.metadata().unwrap().nlink(), 2);
}
