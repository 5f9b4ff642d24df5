//! Multi-platform archives, root digests and the inventory.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::path::Path;

use serde_json::json;
use skep_base::encoding::wire::Kind;
use skep_host::images::{Holding, ImageStore, InUse};
use skep_model::host_error::ErrorKind;
use skep_model::image::digest::Digest;
use skep_model::image::platform::Platform;
use skep_model::image::reference::Reference;
use skep_model::image::report::Removed;
use skep_os::disk::state_file;

use super::archive::{Tar, docker_archive, sha256};
use super::layouts::{Layout, MultiPlatform, digest, named};
use super::store::flip_bit;
use super::{TempDir, config};

fn open(root: &Path, architecture: &str) -> ImageStore {
    super::open_with(root, Platform::linux(architecture, ""), config())
}

/// Returns the notices.
fn load(store: &ImageStore, archive: &[u8]) -> Vec<String> {
    let mut events = Vec::new();
    store.load(archive, &mut |event| events.push(event)).unwrap();
    events.into_iter().filter(|event| event.id.is_none()).map(|event| event.status).collect()
}

fn save(store: &ImageStore, names: &[&str], architectures: &[&str]) -> Vec<u8> {
    let platforms: Vec<_> = architectures.iter().map(|it| Platform::linux(it, "")).collect();
    let (archive, mut bytes) = (store.save(names, &platforms).unwrap(), Vec::new());
    archive.write_to(&mut bytes).unwrap();
    assert_eq!(archive.bytes(), bytes.len() as u64);
    bytes
}

/// The file `f` of the image that a task would run.
fn content(store: &ImageStore, name: &str) -> String {
    let layers = store.layers(&store.resolve_for_task(name).unwrap()).unwrap();
    fs::read_to_string(layers[0].join("f")).unwrap()
}

/// Each holding as `TAGS ARCHITECTURES`, sorted.
fn holdings(store: &ImageStore) -> Vec<String> {
    let lines = store.inventory().into_iter().map(|holding| {
        let architectures: Vec<_> =
            holding.platforms.into_iter().map(|it| it.architecture).collect();
        let tags = holding.tags.join(",").replace("docker.io/library/", "");
        format!("{tags} {}", architectures.join(","))
    });
    let mut lines: Vec<_> = lines.collect();
    lines.sort();
    lines
}

fn count(directory: &Path) -> usize {
    fs::read_dir(directory).unwrap().count()
}

#[test]
fn all_platforms_are_stored_and_one_gets_the_record() {
    let (dir, app) = (TempDir::new(), MultiPlatform::new("arm64"));
    let root = dir.path("store");
    assert_eq!(load(&open(&root, "amd64"), &app.archive), [""; 0]);
    // Opening collects garbage.
    let store = open(&root, "amd64");
    assert_eq!(holdings(&store), ["app:1 arm64,amd64"]);
    let holding = store.inventory().remove(0);
    assert_eq!((holding.digest, holding.id), (app.root, digest(&app.amd64.config)));
    assert!(holding.loaded && holding.bytes == "amd64".len() as u64);
    assert_eq!((count(&root.join("layers")), count(&root.join("blobs/sha256"))), (2, 5));
    assert_eq!(content(&store, &format!("any/name:7@{}", app.root)), "amd64");
    assert!(store.resolve("app:1").unwrap().repo_digests.is_empty());
    for blob in [app.root, digest(&app.arm64.manifest), digest(&app.arm64.config)] {
        let mut bytes = Vec::new();
        store.open_blob(&app.root, &blob, 0).unwrap().read_to_end(&mut bytes).unwrap();
        assert_eq!(sha256(&bytes), blob.hex());
    }

    // A build that differs only on arm64 has the same image ID here.
    let next = MultiPlatform::new("arm64, fixed");
    load(&store, &next.archive);
    store.tag(&format!("app@{}", app.root), &Reference::parse("old").unwrap()).unwrap();
    let store = open(&root, "amd64");
    let tags = |root| store.inventory().into_iter().find(|it| it.digest == root).unwrap().tags;
    assert_eq!(tags(next.root), ["docker.io/library/app:1"]);
    assert_eq!(tags(app.root), ["docker.io/library/old:latest"]);
    for blob in [digest(&next.arm64.config), digest(&app.attestation)] {
        assert_eq!(store.open_blob(&app.root, &blob, 0).err().unwrap().kind(), ErrorKind::NotFound);
    }

    let removed = store.remove("old", false, &InUse::new).unwrap();
    assert_eq!(removed, [Removed::Untagged("old:latest".to_owned())]);
    load(&store, &docker_archive(&[Tar::default().file("f", b"new").finish()], &["app:1"]));
    let dangling = store.resolve_for_task(&format!("app@{}", app.root)).unwrap();
    assert!(dangling.repo_tags.is_empty() && dangling.repo_digests.is_empty());
    let pruned = store.prune(false, &|_| false, &InUse::new).unwrap().removed;
    assert!(pruned.len() == 4 && pruned[0] == Removed::Deleted(dangling.id), "{pruned:?}");
    assert_eq!(store.remove("app:1", false, &InUse::new).unwrap().len(), 3);
    assert_eq!(count(&root.join("blobs/sha256")), 0);
    assert!(store.inventory().is_empty() && open(&root, "amd64").inventory().is_empty());
}

#[test]
fn an_image_for_other_nodes_is_stored_and_saved_with_its_digest() {
    let (dir, app) = (TempDir::new(), MultiPlatform::new("arm64"));
    let (root, pinned) = (dir.path("arm"), format!("app@{}", app.root));
    let warning = "WARNING: app:1 is only for linux/arm64, linux/amd64, but this node is \
                   linux/arm. The image is stored for the other nodes.";
    assert_eq!(load(&open(&root, "arm"), &app.archive), [warning]);
    flip_bit(&root.join("records").join(digest(&app.arm64.config).hex()));
    let store = open(&root, "arm");
    assert_eq!(holdings(&store), ["app:1 arm64,amd64"]);
    assert_eq!(count(&root.join("layers")), 2);
    assert!(store.resolve_for_task(&pinned).is_err(), "a 32-bit node cannot run it");
    // The index lists s390x, so such a node must fetch it instead of running another platform.
    assert!(open(&root, "s390x").resolve_for_task(&pinned).is_err());

    let saved = save(&store, &["app:1"], &[]);
    let arm64 = open(&dir.path("arm64"), "arm64");
    load(&arm64, &saved);
    assert_eq!(content(&arm64, &pinned), "arm64");
    assert_eq!(save(&arm64, &["app"], &[]), saved);

    for (index, (selected, expected)) in
        [(&["amd64"][..], "app:1 amd64"), (&["amd64", "arm64"], "app:1 arm64,amd64")]
            .iter()
            .enumerate()
    {
        let copy = open(&dir.path(&index.to_string()), "amd64");
        load(&copy, &save(&store, &["app:1"], selected));
        assert_eq!(holdings(&copy), [*expected]);
        assert_eq!(content(&copy, "app:1"), "amd64");
    }
    let error = store.save(&["app:1"], &[Platform::linux("s390x", "")]).unwrap_err().to_string();
    assert!(error.contains("(linux/arm64, linux/amd64) does not match"), "{error}");

    // A layer that is being saved outlives its image.
    let archive = arm64.save(&["app:1"], &[]).unwrap();
    let error = arm64.remove("app:1", false, &InUse::new).unwrap_err().to_string();
    assert!(error.contains("a running pull, load or save"), "{error}");
    flip_bit(&arm64.layers(&arm64.resolve("app:1").unwrap()).unwrap()[0].join("f"));
    let mut partial = Vec::new();
    let error = skep_base::error_chain::format(&archive.write_to(&mut partial).unwrap_err());
    assert!(error.contains("it is damaged"), "{error}");
    assert!(saved.starts_with(&partial), "no damaged byte may be sent");
}

#[test]
fn a_tag_keeps_its_index_when_the_record_of_another_platform_is_removed() {
    let (dir, mut layout) = (TempDir::new(), Layout::default());
    let [amd64, arm64] = ["amd64", "arm64"].map(|name| layout.image(name, name));
    let index = layout.index(&[&amd64.manifest, &arm64.manifest]);
    let complete = layout.archive(&json!([named(&index, "both:1")]), &[]);
    layout.remove(&amd64.layer);
    let store = open(&dir.path("store"), "amd64");
    load(&store, &layout.archive(&json!([named(&index, "arm:1")]), &[]));
    load(&store, &complete);
    store.remove("both:1", false, &InUse::new).unwrap();
    let inventory = open(&dir.path("store"), "amd64").inventory();
    assert_eq!((inventory[0].digest, inventory[0].id), (digest(&index), digest(&arm64.config)));
}

#[test]
fn layouts_of_other_tools_are_recognized() {
    let mut layout = Layout::default();
    let [one, two] = ["one", "two"].map(|content| layout.image("amd64", content));
    let arm = layout.image("arm64", "arm");
    let attestation = layout.attestation();
    let wrong_layers = layout.manifest(&one.config, &two.layer);
    let index = layout.index(&[&arm.manifest, &one.manifest, &attestation]);
    let mut skopeo = index.clone();
    skopeo["annotations"] = json!({ "org.opencontainers.image.ref.name": "a:1" });
    let tag = |image: &super::layouts::Image, name| named(&image.manifest, name);
    let none: &[&str] = &[];
    let dir = TempDir::new();
    for (case, manifests, docker, expected) in [
        ("skopeo --all", json!([skopeo]), vec![], &["a:1 arm64,amd64"][..]),
        ("buildx without a name", json!([index]), vec![], &[" arm64,amd64"]),
        ("flat", json!([arm.manifest, one.manifest, attestation]), vec![], &[" arm64,amd64"]),
        ("flat, named", json!([tag(&arm, "a:1"), tag(&one, "a:1")]), vec![], &["a:1 arm64,amd64"]),
        (
            "Docker 25",
            json!([tag(&one, "a:1"), tag(&one, "b:1"), tag(&arm, "c:1")]),
            vec![(&one, &["a:1", "b:1"][..]), (&arm, &["c:1"]), (&two, none)],
            &[" amd64", "a:1,b:1 amd64", "c:1 arm64"],
        ),
        (
            "two IDs",
            json!([one.manifest, arm.manifest]),
            vec![(&one, none), (&arm, none)],
            &[" amd64", " arm64"],
        ),
        ("null index", json!(null), vec![(&one, none)], &[" amd64"]),
        ("tag in manifest.json", json!([index]), vec![(&arm, &["a:1"])], &["a:1 arm64,amd64"]),
        (
            "wrong layers in index.json",
            json!([named(&wrong_layers, "a:1")]),
            vec![(&one, &["a:1"])],
            &["a:1 amd64"],
        ),
    ] {
        let store = open(&dir.path(case), "amd64");
        load(&store, &layout.archive(&manifests, &docker));
        assert_eq!(holdings(&store), expected, "{case}");
    }

    let store = open(&dir.path("refused"), "amd64");
    let error = |archive: Vec<u8>| store.load(&archive[..], &mut |_| {}).unwrap_err().to_string();
    assert!(error(layout.archive(&json!([]), &[])).contains("contains no Linux image"));
    let huge = layout.index(&[&one.manifest; 257]);
    assert!(error(layout.archive(&json!([huge]), &[])).contains("limit of 256 platforms"));
    // Another image has the layer, but other nodes would unpack this blob.
    load(&store, &layout.archive(&json!([one.manifest]), &[]));
    assert!(error(layout.archive(&json!([wrong_layers]), &[])).contains("failed verification"));
    layout.remove(&arm.layer);
    layout.remove(&one.layer);
    let text = error(layout.archive(&json!([named(&index, "a:1")]), &[]));
    assert!(text.contains("no complete Linux platform of a:1"), "{text}");
}

#[test]
fn roots_are_derived_for_a_store_of_an_earlier_release() {
    let dir = TempDir::new();
    let root = dir.path("store");
    let store = open(&root, "amd64");
    let ids = ["loaded", "pulled"].map(|name| {
        load(
            &store,
            &docker_archive(&[Tar::default().file("f", name.as_bytes()).finish()], &[name]),
        );
        store.resolve(name).unwrap().id
    });
    let loaded = store.inventory().into_iter().find(|it| it.id == ids[0]).unwrap();
    // That release has no `roots`, no digest name for a loaded image, and does not store indexes.
    let index = Digest([9; 32]);
    let names = BTreeMap::from([
        ("docker.io/library/loaded:latest".to_owned(), ids[0]),
        ("docker.io/library/pulled:latest".to_owned(), ids[1]),
        (format!("docker.io/library/pulled@{index}"), ids[1]),
    ]);
    state_file::write(&root.join("names"), Kind(80), 1, &names).unwrap();
    fs::remove_file(root.join("roots")).unwrap();
    fs::remove_file(root.join("roots.prev")).unwrap();

    let store = open(&root, "amd64");
    assert_eq!(store.inventory(), std::slice::from_ref(&loaded));
    assert_eq!(content(&store, &format!("x@{}", loaded.digest)), "loaded");
    assert_eq!(content(&store, &format!("x@{index}")), "pulled");
    let copy = open(&dir.path("copy"), "amd64");
    load(&copy, &save(&store, &["loaded", "pulled"], &[]));
    assert_eq!(holdings(&copy), ["loaded:latest amd64", "pulled:latest amd64"]);

    fs::write(dir.path("copy/roots"), "damaged").unwrap();
    // The store can no longer know whether an image was loaded here or on another node.
    let without_origin = |store: &ImageStore| -> Vec<_> {
        store.inventory().into_iter().map(|it| Holding { original: false, ..it }).collect()
    };
    let inventory = without_origin(&open(&dir.path("copy"), "amd64"));
    assert_eq!(inventory, without_origin(&copy), "the images must still count as loaded");
}
