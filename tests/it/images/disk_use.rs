//! A layer is stored once, and an image that does not fit is downloaded once.

use std::fs;

use nix::sys::statvfs::statvfs;
use skep_host::images::{ImageStore, RegistryConfig, host_platform};

use super::archive::{Tar, docker_archive, gzip, sha256};
use super::layouts::MultiPlatform;
use super::mock_registry::{MockRegistry, MockResponse};
use super::patches::{files_of, noise, saved};
use super::pull::{blob_path, image_paths, pull};
use super::store::{SmallDisk, flip_bit};
use super::{TempDir, config, inventory, open, open_with};

/// Returns the image's name, and the path of its largest blob.
fn serve(layers: &[Vec<u8>]) -> (MockRegistry, String, String) {
    let paths = image_paths("a", layers);
    let blob = blob_path(&paths);
    let registry = MockRegistry::start(move |request, _| match paths.get(&request.path) {
        Some(bytes) => MockResponse::range(bytes, request.range_start()),
        None => MockResponse::new(404, b""),
    });
    let name = format!("{}/a:1", registry.address);
    (registry, name, blob)
}

#[test]
fn a_pulled_image_keeps_its_digest_through_an_archive() {
    let (dir, layers) = (TempDir::new(), [Tar::default().file("f", &noise(1, 100_000)).finish()]);
    let ((_registry, name, _), store) = (serve(&layers), open(&dir.path("store")));
    pull(&store, &name).0.unwrap();
    assert!(!dir.path("store/blobs/sha256").join(sha256(&gzip(&layers[0]))).exists());
    let (archive, copy) = (saved(&store, &name), open(&dir.path("copy")));
    copy.load(&archive[..], &mut |_| {}).unwrap();
    let roots = |store: &ImageStore| Vec::from_iter(store.inventory().iter().map(|it| it.digest));
    assert_eq!(roots(&copy), roots(&store));

    fs::write(dir.path("a.tar"), archive).unwrap();
    for format in ["oci-archive", "docker-archive"] {
        let source = format!("{format}:{}", dir.path("a.tar").display());
        let target = format!("dir:{}", dir.path(format).display());
        super::run("skopeo", &["copy", "-q", "--insecure-policy", &source, &target]);
    }
}

#[test]
fn the_blobs_of_an_earlier_release_go_once_the_cluster_cannot_roll_back() {
    let (dir, app) = (TempDir::new(), MultiPlatform::new("arm64"));
    let layer = |seed| Tar::default().file("f", &noise(seed, 100_000)).finish();
    let replacing = Tar::default().file("g", b"old").file("g", b"new").finish();
    let (root, layers) = (dir.path("store"), [layer(1), layer(2), replacing]);
    let ((_registry, name, _), names) = (serve(&layers), ["app:1"]);
    let reopen = || ImageStore::open(&root, host_platform(), config()).unwrap();
    let store = reopen();
    pull(&store, &name).0.unwrap();
    store.load(&app.archive[..], &mut |_| {}).unwrap();
    // Release 0.10.0 stores no recipes, and unpacks only its own platform.
    let own = store.list().into_iter().flat_map(|image| image.layers);
    let own = Vec::from_iter(own.map(|layer| root.join("layers").join(layer.diff_id.hex())));
    for directory in fs::read_dir(root.join("layers")).unwrap().map(|it| it.unwrap().path()) {
        fs::remove_file(directory.join("recipe")).unwrap();
        if !own.contains(&directory) {
            fs::remove_dir_all(directory).unwrap();
        }
    }
    flip_bit(&files_of(&root, &layers[1]).join("f"));
    let blobs = || inventory(&root.join("blobs/sha256")).len();
    let (store, count) = (reopen(), blobs());
    store.drop_blobs();
    assert_eq!(blobs(), count);

    store.set_keeps_blobs(false);
    store.drop_blobs();
    let store = reopen();
    assert_eq!((blobs(), store.keeps_blobs()), (count - 5, false));
    assert_eq!(fs::read(files_of(&root, &layers[1]).join("f")).unwrap(), noise(2, 100_000));
    let copy = open(&dir.path("copy"));
    for name in names.into_iter().chain([name.as_str()]) {
        copy.load(&saved(&store, name)[..], &mut |_| {}).unwrap();
    }
    let holdings = |store: &ImageStore| {
        Vec::from_iter(store.inventory().into_iter().map(|it| (it.digest, it.platforms)))
    };
    assert_eq!(holdings(&copy), holdings(&store));
}

fn open_with_reserve(dir: &TempDir, bytes: u64) -> ImageStore {
    let mut config: RegistryConfig = config();
    config.limits.disk_reserve_bytes = bytes;
    open_with(&dir.path("small/store"), host_platform(), config)
}

#[test]
fn a_pull_that_does_not_fit_downloads_once_and_says_what_it_lacks() {
    let dir = TempDir::new();
    let _disk = SmallDisk::new(&dir.path("small"), "12m");
    // It unpacks to four times the size of its blob.
    let content = [noise(1, 1 << 20), vec![0; 3 << 20]].concat();
    let (registry, name, blob) = serve(&[Tar::default().file("f", &content).finish()]);
    let store = open_with_reserve(&dir, 1 << 20);
    fs::write(dir.path("small/filler"), vec![1; 8 << 20]).unwrap();
    let downloads = || {
        let requests = registry.requests().into_iter();
        requests.filter(|it| it.path == blob && it.range_start() == 0).count()
    };
    for _ in 0..3 {
        let error = pull(&store, &name).0.unwrap_err();
        assert!(error.contains("needs at least 5.") && error.contains("but only 3.1"), "{error}");
        assert_eq!(downloads(), 1);
    }
    fs::write(dir.path("small/filler"), vec![1; 5_800_000]).unwrap();
    pull(&store, &name).0.unwrap();
}

#[test]
fn small_files_leave_the_reserved_blocks_and_inodes() {
    const RESERVE: u64 = 4 << 20;
    for (size, content, expected) in
        [("12m", &b"x"[..], "beyond the disk reserve of"), ("12m,nr_inodes=2000", b"", "inodes")]
    {
        let dir = TempDir::new();
        let _disk = SmallDisk::new(&dir.path("small"), size);
        let store = open_with_reserve(&dir, RESERVE);
        let load = |count: u64| {
            let files = (0..count).fold(Tar::default(), |tar, n| tar.file(&n.to_string(), content));
            store.load(&docker_archive(&[files.finish()], &["a:1"])[..], &mut |_| {})
        };
        // The disk has room for these files, but only with its reserve.
        let error = load(if content.is_empty() { 1_900 } else { 2_500 }).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
        load(1_500).unwrap();
        let stat = statvfs(&dir.path("small")).unwrap();
        assert!(stat.blocks_available() * 4096 >= RESERVE && stat.files_available() >= 256);
    }
}
