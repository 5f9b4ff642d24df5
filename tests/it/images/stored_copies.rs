//! Which platform a pull stores and a task uses, and which blobs the store keeps and serves.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::atomic::AtomicBool;

use serde_json::Value;
use skep_host::images::PullRequest;
use skep_host::images::{ImageStore, InUse, Peer, PeerCopies, RegistryConfig};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;

use super::archive::{Tar, docker_archive, gzip, sha256};
use super::layouts::{Layout, digest, path};
use super::mock_registry::{MockRegistry, MockResponse};
use super::pull::{blob_path, image_paths, noise_layer, pull};
use super::store::flip_bit;
use super::{TempDir, config};

fn open(root: &Path, architecture: &str) -> ImageStore {
    let config = RegistryConfig { parallel_max: 1, ..config() };
    super::open_with(root, Platform::linux(architecture, ""), config)
}

/// Serves the blobs of `layout`, and the given indexes under their tags.
fn serve(layout: Layout, tags: &[(&'static str, &Value)]) -> MockRegistry {
    let tags: BTreeMap<_, _> =
        tags.iter().map(|(tag, it)| (*tag, digest(it).to_string())).collect();
    MockRegistry::start(move |request, _| {
        let name = request.path.rsplit('/').next().unwrap();
        let blob = layout.get(tags.get(name).map_or(name, String::as_str));
        blob.map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    })
}

/// Serves a layout, and returns an error of the given kind for the blobs that it lacks.
struct LayoutPeer(Layout, io::ErrorKind);

impl Peer for LayoutPeer {
    fn name(&self) -> &str {
        "peer"
    }

    fn open(&self, blob: &Digest, _: u64) -> io::Result<Box<dyn Read + Send>> {
        Ok(Box::new(Cursor::new(self.0.get(&blob.to_string()).ok_or(self.1)?.clone())))
    }

    fn open_layer(&self, _: &Digest, _: &[Digest], _: u64) -> io::Result<Box<dyn Read + Send>> {
        Err(io::ErrorKind::NotFound.into())
    }
}

#[test]
fn pull_falls_back_to_another_platform_only_if_a_loaded_image_lacks_the_best() {
    use io::ErrorKind::{NotFound, PermissionDenied, TimedOut};
    let mut layout = Layout::default();
    let [arm64, arm] = ["arm64", "arm"].map(|name| layout.image(name, name));
    let root = digest(&layout.index(&[&arm64.manifest, &arm.manifest]));
    layout.remove(&arm64.manifest);
    let registry = MockRegistry::start(|_, _| MockResponse::new(503, b""));
    let reference = Reference::parse(&format!("{}/a:1", registry.address)).unwrap();
    for (loaded, second_error, expected) in [
        (true, NotFound, Ok(digest(&arm.config))),
        (true, TimedOut, Err(ErrorKind::Unavailable)),
        (true, PermissionDenied, Err(ErrorKind::Unavailable)),
        (false, NotFound, Err(ErrorKind::Unavailable)),
    ] {
        let dir = TempDir::new();
        let store = open(&dir.path("store"), "arm64");
        let [first, second] = [NotFound, second_error].map(|it| LayoutPeer(layout.clone(), it));
        let copies = PeerCopies { digest: root, loaded, peers: &[&first, &second] };
        let cancelled = AtomicBool::new(false);
        let result = store.pull_for_task(&reference, None, &cancelled, Some(&copies), &mut |_| {});
        let result = result.map(|image| image.id).map_err(|error| error.kind());
        assert_eq!(result, expected, "loaded: {loaded}, {second_error}");
    }
}

#[test]
fn pinned_task_uses_the_platform_of_the_node() {
    let (dir, mut layout) = (TempDir::new(), Layout::default());
    let [amd64, arm64] = ["amd64", "arm64"].map(|name| layout.image(name, name));
    let index = layout.index(&[&amd64.manifest, &arm64.manifest]);
    let registry = serve(layout, &[("1", &index)]);
    let store = open(&dir.path("store"), "amd64");
    let tag = format!("{}/a:1", registry.address);
    let pinned = format!("{tag}@{}", digest(&index));
    let pull_arm64 = || {
        let (platform, reference) = (Platform::linux("arm64", ""), Reference::parse(&tag).unwrap());
        let cancelled = AtomicBool::new(false);
        store
            .pull_for_user(
                &PullRequest {
                    platform: Some(&platform),
                    ..PullRequest::new(&reference, &cancelled)
                },
                &mut |_| {},
            )
            .unwrap();
    };
    pull_arm64();
    assert_eq!(store.resolve_for_task(&pinned).unwrap_err().kind(), ErrorKind::NotFound);
    pull(&store, &pinned).0.unwrap();
    pull_arm64();
    assert_eq!(store.resolve_for_task(&pinned).unwrap().id, digest(&amd64.config));
    assert_eq!(store.resolve_for_task(&tag).unwrap().id, digest(&arm64.config));
}

#[test]
fn tag_resolves_offline_to_the_index_that_it_was_pulled_with() {
    let (dir, mut layout) = (TempDir::new(), Layout::default());
    let amd64 = layout.image("amd64", "amd64");
    let [one, two] = ["one", "two"].map(|content| {
        let arm64 = layout.image("arm64", content);
        layout.index(&[&amd64.manifest, &arm64.manifest])
    });
    let tags = [("1", &one), ("2", &two)];
    let (registry, store) = (serve(layout, &tags), open(&dir.path("store"), "amd64"));
    let name = |tag| format!("{}/a:{tag}", registry.address);
    for (tag, _) in tags {
        pull(&store, &name(tag)).0.unwrap();
    }
    for (tag, index) in tags {
        let local = store.local_distribution(&Reference::parse(&name(tag)).unwrap());
        assert_eq!(local.unwrap().digest, digest(index), "{tag}");
    }
}

#[test]
fn pull_restores_a_missing_index_and_a_layer_that_save_found_damaged() {
    let (dir, mut layout) = (TempDir::new(), Layout::default());
    let amd64 = layout.image("amd64", "amd64");
    let index = layout.index(&[&amd64.manifest]);
    let (registry, root) = (serve(layout, &[("1", &index)]), dir.path("store"));
    let name = format!("{}/a:1", registry.address);
    pull(&open(&root, "amd64"), &name).0.unwrap();

    // Earlier releases did not store the index.
    fs::remove_file(root.join(path(&index))).unwrap();
    let store = open(&root, "amd64");
    assert!(store.resolve_for_task(&name).is_ok() && !store.can_serve(&name));
    pull(&store, &name).0.unwrap();
    assert!(store.can_serve(&name) && store.inventory().len() == 1);

    let save = || store.save(&[&name], &[]).unwrap().write_to(&mut io::sink());
    flip_bit(&store.layers(&store.resolve(&name).unwrap()).unwrap()[0].join("f"));
    save().unwrap_err();
    pull(&store, &name).0.unwrap();
    save().unwrap();
}

#[test]
fn a_stored_layer_is_not_downloaded_in_another_compression() {
    let (dir, layers) = (TempDir::new(), [noise_layer(1 << 20)]);
    let store = open(&dir.path("store"), "amd64");
    store.load(&docker_archive(&layers, &["base:1"])[..], &mut |_| {}).unwrap();
    let paths = image_paths("a", &layers);
    let blob = blob_path(&paths);
    let registry = MockRegistry::start(move |request, _| {
        let bytes = paths.get(&request.path);
        bytes.map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    let name = format!("{}/a:1", registry.address);
    pull(&store, &name).0.unwrap();
    assert!(registry.requests().iter().all(|request| request.path != blob));
    assert!(store.can_serve(&name));
}

#[test]
fn complete_layers_of_a_denied_pull_are_kept_until_space_is_needed() {
    let layers = ["one", "two"].map(|name| Tar::default().file(name, b"x").finish());
    let [first, second] = layers.each_ref().map(|layer| sha256(&gzip(layer)));
    let paths = image_paths("a", &layers);
    // The token expires before the second layer, in each of the first three pulls.
    let registry = MockRegistry::start(move |request, attempt| match paths.get(&request.path) {
        Some(_) if request.path.ends_with(&second) && attempt < 3 => MockResponse::new(403, b""),
        Some(bytes) => MockResponse::new(200, bytes),
        None => MockResponse::new(404, b""),
    });
    let (dir, name) = (TempDir::new(), format!("{}/a:1", registry.address));
    let store = open(&dir.path("store"), "amd64");
    let unpacked = || fs::read_dir(dir.path("store/layers")).unwrap().count();
    let interrupt = || {
        pull(&store, &name).0.unwrap_err();
        assert_eq!(unpacked(), 1);
    };
    interrupt();
    store.remove_orphans().unwrap();
    assert_eq!(unpacked(), 0);
    interrupt();
    store.prune(false, &|_| false, &InUse::new).unwrap();
    assert_eq!(unpacked(), 0);

    interrupt();
    let other = docker_archive(&[Tar::default().file("f", b"x").finish()], &["other:1"]);
    store.load(&other[..], &mut |_| {}).unwrap();
    store.remove("other:1", false, &InUse::new).unwrap();
    pull(&store, &name).0.unwrap();
    let downloads = registry.requests().iter().filter(|it| it.path.ends_with(&first)).count();
    assert_eq!(downloads, 3, "the last pull must reuse the first layer");
    store.remove(&name, false, &InUse::new).unwrap();
    assert_eq!(unpacked(), 0);
}
