//! Checks that pulling or loading an image again repairs its corrupt files.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use skep_host::images::ImageStore;

use super::archive::{Tar, docker_archive, sha256};
use super::mock_registry::{MockRegistry, MockResponse};
use super::pull::{image_paths, pull};
use super::store::flip_bit;
use super::{TempDir, inventory, open};
use crate::node::Node;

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

    assert_eq!(blobs(&root).len(), 2);
    corrupt_blobs(&root);
    fs::remove_dir_all(layer.join("fs")).unwrap();
    assert!(store.configuration(image.id).is_err());
    assert!(store.has_lost_layer(&image) && content(&store, &name).is_err());
    pull(&store, &name).0.unwrap();
    check_blobs(&root);
    assert!(store.configuration(image.id).unwrap().is_some() && !store.has_lost_layer(&image));
    assert_eq!(content(&store, &name).unwrap(), "x");

    let before = mock.requests().len();
    pull(&store, &name).0.unwrap();
    let requests = mock.requests().split_off(before);
    assert!(
        !requests.iter().any(|it| it.path.contains("/blobs/")),
        "an intact layer was downloaded"
    );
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

/// A layer with every common kind of entry. The second `twice` replaces the first.
fn varied_layer() -> Vec<u8> {
    let tar = Tar::default().dir("d", 0o750).file("d/.wh..wh..opq", b"").file(".wh.gone", b"");
    let tar = tar.file("f", &[7; 100_000]).hard_link("d/link", "f").symlink("s", "f");
    tar.file("twice", b"").file("twice", b"second").finish()
}

/// The mode and content of every file in a store, apart from backups and damaged files.
fn snapshot(root: &Path) -> Vec<(PathBuf, u32, String)> {
    let is_kept = |path: &PathBuf| {
        !["damaged", ".prev"].iter().any(|part| path.to_string_lossy().contains(part))
    };
    let describe = |path: PathBuf| {
        let meta = path.symlink_metadata().unwrap();
        let content =
            if meta.is_file() { sha256(&fs::read(&path).unwrap()) } else { String::new() };
        (path, meta.mode(), content)
    };
    inventory(root).into_keys().filter(is_kept).map(describe).collect()
}

fn zero(path: &Path) {
    let length = path.metadata().unwrap().len();
    fs::write(path, vec![0; usize::try_from(length).unwrap()]).unwrap();
}

/// Damages a file or directory in the way that `kind` names. Returns false if that does not apply.
fn damage(path: &Path, kind: &str) -> bool {
    let meta = path.symlink_metadata().unwrap();
    match kind {
        "missing" if meta.is_dir() => fs::remove_dir_all(path).unwrap(),
        "missing" => fs::remove_file(path).unwrap(),
        "empty" if meta.is_dir() => {
            fs::remove_dir_all(path).unwrap();
            fs::write(path, "").unwrap();
        }
        "empty" if meta.is_file() => fs::write(path, "").unwrap(),
        "zeroed" if meta.is_file() => zero(path),
        _ => return false,
    }
    true
}

/// Damages each file of a store in turn, and checks that `add` restores the store.
fn assert_repairs_every_file(add: impl Fn(&ImageStore)) {
    let dir = TempDir::new();
    let root = dir.path("store");
    add(&open(&root));
    let intact = snapshot(&root);
    for (path, ..) in &intact {
        for (kind, restarts) in
            ["missing", "empty", "zeroed"].into_iter().flat_map(|it| [(it, false), (it, true)])
        {
            // Only opening the store creates its own directories.
            let is_own =
                path.is_dir() && (path.parent() == Some(&root) || path.ends_with("sha256"));
            let store = open(&root);
            if (restarts || !is_own) && damage(path, kind) {
                add(&if restarts { open(&root) } else { store });
                assert_eq!(snapshot(&root), intact, "{path:?} {kind}, restart: {restarts}");
            }
        }
    }
}

#[test]
fn loading_again_repairs_every_file() {
    let archive = docker_archive(&[varied_layer()], &["a:1"]);
    assert_repairs_every_file(|store| drop(store.load(&archive[..], &mut |_| {}).unwrap()));
}

#[test]
fn pulling_again_repairs_every_file() {
    let paths = image_paths("a", &[varied_layer()]);
    let mock = MockRegistry::start(move |request, _| {
        let found = paths.get(&request.path);
        found.map_or(MockResponse::new(404, b""), |bytes| MockResponse::new(200, bytes))
    });
    assert_repairs_every_file(|store| {
        drop(pull(store, &format!("{}/a:1", mock.address)).0.unwrap())
    });
}

#[test]
fn only_a_damaged_layer_is_replaced_and_its_files_stay_until_a_reboot() {
    let archive = docker_archive(&[varied_layer()], &["a:1"]);
    let dir = TempDir::new();
    let root = dir.path("store");
    let repairs = || {
        let mut count = 0;
        let mut progress = |event: skep_model::image::report::PullEvent| {
            count += usize::from(event.status.starts_with("Repaired layer"));
        };
        open(&root).load(&archive[..], &mut progress).unwrap();
        count
    };
    assert_eq!([repairs(), repairs()], [0, 0]);
    let store = open(&root);
    let files = store.layers(&store.resolve("a:1").unwrap()).unwrap().remove(0);
    fs::set_permissions(files.join("f"), fs::Permissions::from_mode(0o000)).unwrap();
    assert_eq!([repairs(), repairs()], [1, 0]);
    let layer = files.parent().unwrap();
    let kept = || {
        let paths = fs::read_dir(layer).unwrap().map(|item| item.unwrap().path());
        paths.filter(|path| path.is_dir() && *path != files).collect::<Vec<_>>()
    };
    assert_eq!(kept().len(), 1);
    fs::rename(&kept()[0], layer.join("damaged-another-boot-1")).unwrap();
    open(&root);
    assert_eq!(kept().len(), 0);
}

#[test]
fn a_lost_record_is_rebuilt_before_its_layers_are_collected() {
    let archive = docker_archive(&[varied_layer()], &["a:1"]);
    let dir = TempDir::new();
    let root = dir.path("store");
    open(&root).load(&archive[..], &mut |_| {}).unwrap();
    let intact = snapshot(&root);
    fs::remove_dir_all(root.join("records")).unwrap();
    open(&root);
    assert_eq!(snapshot(&root), intact);
}

#[test]
fn a_repair_reaches_the_next_task_and_spares_the_running_one() {
    let node = Node::swarm();
    node.load_busybox("box");
    let create = "service create -d --no-resolve-image --stop-signal KILL --name web box sleep 600";
    node.ok(&create.split(' ').collect::<Vec<_>>());
    let first = node.wait_running("web", 1).remove(0);
    let layers = node.data_root().join("images/layers");
    let find = |name: &str| {
        let mut paths = fs::read_dir(&layers).unwrap().map(|it| it.unwrap().path().join(name));
        paths.find(|path| path.exists()).unwrap()
    };
    zero(&find("fs/www/index.html"));
    let tarball = node.dir.join("busybox.tar");
    let output = node.ok(&["image", "load", "-q", "-i", tarball.to_str().unwrap()]);
    assert!(output.contains("Repaired layer"), "{output}");
    assert!(node.ok(&["exec", "web.1", "cat", "/etc/group"]).contains("video"));
    assert_eq!(node.wait_running("web", 1)[0]["ID"], first["ID"]);
    node.ok(&["service", "update", "-d", "--force", "web"]);
    node.wait("a new task", || {
        node.tasks("web", "running").pop().filter(|it| it["ID"] != first["ID"])
    });
    assert_eq!(node.ok(&["exec", "web.1", "cat", "/www/index.html"]), "hello from busybox");

    node.ok(&["pull", "skep/hello"]);
    let program = find("fs/skep");
    fs::write(&program, "").unwrap();
    assert!(node.ok(&["pull", "skep/hello"]).contains("Repaired layer"));
    assert_eq!(program.metadata().unwrap().len(), node.program.metadata().unwrap().len());
}
