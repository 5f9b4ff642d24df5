//! Checks that pulling or loading an image again repairs its corrupt files.

use std::fs;
use std::path::{Path, PathBuf};

use skep::host::images::ImageStore;

use super::archive::{Tar, docker_archive, sha256};
use super::mock_registry::{MockRegistry, MockResponse};
use super::pull::{image_paths, pull};
use super::store::flip_bit;
use super::{TempDir, open};

fn blobs(root: &Path) -> Vec<PathBuf> {
    let items = fs::read_dir(root.join("blobs/sha256")).unwrap();
    items.map(|item| item.unwrap().path()).collect()
}

fn corrupt_blobs(root: &Path) {
    for path in blobs(root) {
        flip_bit(&path);
    }
}

/// Asserts that every blob matches its digest and no temporary files remain.
fn check_blobs(root: &Path) {
    for path in blobs(root) {
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        assert_eq!(sha256(&fs::read(&path).unwrap()), name);
    }
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0, "tmp");
}

/// The file `f` in the only layer of the image.
fn content(store: &ImageStore, name: &str) -> Result<String, String> {
    let layers = store.layers(&store.resolve(name).unwrap()).map_err(|e| e.to_string())?;
    Ok(fs::read_to_string(layers[0].join("f")).unwrap())
}

#[test]
fn pulling_again_repairs_corruption() {
    let paths = image_paths("a", &[Tar::default().file("f", b"x").finish()]);
    let mock = MockRegistry::start(move |request, _| {
        paths
            .get(&request.path)
            .map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    let dir = TempDir::new();
    let root = dir.path("store");
    let store = open(&root);
    let name = format!("{}/a:1", mock.address);
    pull(&store, &name).0.unwrap();
    let image = store.resolve(&name).unwrap();
    let layer = root.join("layers").join(image.layers[0].diff_id.hex());

    // Corrupt the manifest, configuration and layer blobs. Remove the unpacked layer so that its
    // blob is needed.
    assert_eq!(blobs(&root).len(), 3);
    corrupt_blobs(&root);
    fs::remove_dir_all(layer.join("fs")).unwrap();
    assert!(store.configuration(image.id).is_err());
    assert!(content(&store, &name).unwrap_err().contains("is damaged"));
    pull(&store, &name).0.unwrap();
    check_blobs(&root);
    assert!(store.configuration(image.id).unwrap().is_some());
    assert_eq!(content(&store, &name).unwrap(), "x");

    // Only the layer's metadata remains, but its blob is intact.
    fs::remove_dir_all(layer.join("fs")).unwrap();
    let before = mock.requests().len();
    assert_eq!(content(&store, &name).unwrap(), "x", "unpacked again");
    assert_eq!(mock.requests().len(), before, "without the registry");
    check_blobs(&root);
}

#[test]
fn loading_again_repairs_corruption() {
    let archive = docker_archive(&[Tar::default().file("f", b"x").finish()], &["a:1"]);
    let dir = TempDir::new();
    let root = dir.path("store");
    let store = open(&root);
    store.load(&archive[..], &mut |_| {}).unwrap();
    corrupt_blobs(&root);
    store.load(&archive[..], &mut |_| {}).unwrap();
    check_blobs(&root);
    assert_eq!(content(&store, "a:1").unwrap(), "x");
}
