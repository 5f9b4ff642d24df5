//! Tests image tags, removal, pruning, corrupt files, full disks and the built-in `skep/hello`
//! image.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_base::encoding::wire::Kind;
use skep_host::images::{ImageStore, InUse};
use skep_model::host_error::ErrorKind;
use skep_model::image::reference::Reference;
use skep_model::image::report::Removed;
use skep_os::disk::state_file;

use super::archive::{Tar, docker_archive};
use super::registry::{Registry, copy};
use super::{TempDir, inventory, open};
use crate::budgets::rounds;

fn none_in_use() -> InUse {
    InUse::new()
}

fn load(store: &ImageStore, files: &[(&str, &str)], tags: &[&str]) {
    let layers: Vec<_> = files
        .iter()
        .map(|(name, text)| Tar::default().file(name, text.as_bytes()).finish())
        .collect();
    store.load(&docker_archive(&layers, tags)[..], &mut |_| {}).unwrap();
}

fn count(dir: &Path) -> usize {
    fs::read_dir(dir).unwrap().count()
}

#[test]
fn removal_uses_docker_messages_and_keeps_needed_layers() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    load(&store, &[("base", "x"), ("top", "1")], &["a:1", "a:2", "b:1"]);
    load(&store, &[("base", "x"), ("top", "2")], &["c:1"]);
    let (a, c) = (store.resolve("a:1").unwrap(), store.resolve("c:1").unwrap());

    let unknown = store.remove("nope:1", false, &none_in_use).unwrap_err();
    assert_eq!(
        (unknown.to_string().as_str(), unknown.kind()),
        ("No such image: nope:1", ErrorKind::NotFound)
    );
    assert_eq!(store.resolve("nope").unwrap_err().to_string(), "No such image: nope:latest");
    let untagged = |name: &str| Removed::Untagged(name.to_owned());
    assert_eq!(store.remove("a:2", false, &none_in_use).unwrap(), [untagged("a:2")]);
    let several = store.remove(&a.id.short(), false, &none_in_use).unwrap_err();
    assert_eq!(
        several.to_string(),
        format!(
            "conflict: unable to delete {} (must be forced) - image is referenced in multiple \
             repositories",
            a.id.short()
        )
    );
    let used = || InUse::from([(c.id, "0123456789abcdef".to_owned())]);
    let conflict = store.remove("c:1", false, &used).unwrap_err();
    assert_eq!(
        conflict.to_string(),
        format!(
            "conflict: unable to remove repository reference \"c:1\" (must force) - container \
             0123456789ab is using its referenced image {}",
            c.id.short()
        )
    );
    assert_eq!(conflict.kind(), ErrorKind::Conflict);
    let by_id = store.remove(&c.id.hex(), true, &used).unwrap_err();
    assert!(
        by_id.to_string().contains("(cannot be forced) - image is being used by container 0123")
    );

    let lease = store.lease(c.id).unwrap();
    assert!(store.remove("c:1", false, &none_in_use).is_err(), "a lease must block removal");
    drop(lease);
    let removed = store.remove("c:1", false, &none_in_use).unwrap();
    assert_eq!(removed[..2], [untagged("c:1"), Removed::Deleted(c.id)]);
    assert_eq!(removed.len(), 3, "only the unshared layer is removed: {removed:?}");
    assert_eq!(removed[0].to_string(), "Untagged: c:1");
    assert_eq!(removed[1].to_string(), format!("Deleted: {}", c.id));
    assert_eq!(store.layers(&a).unwrap().iter().filter(|path| path.is_dir()).count(), 2);
    assert!(store.lease(c.id).is_err());

    store.remove(&a.id.short(), true, &none_in_use).unwrap();
    assert!(store.list().is_empty());
    for subdir in ["layers", "blobs/sha256", "records", "tmp"] {
        assert_eq!(count(&dir.path("store").join(subdir)), 0, "{subdir}");
    }
}

#[test]
fn prefixes_must_be_unique_and_prune_spares_what_is_tagged_or_used() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    for n in 0..40 {
        load(&store, &[("f", &n.to_string())], &[]);
    }
    load(&store, &[("f", "tagged")], &["keep:1"]);
    let ids: Vec<_> = store.list().into_iter().map(|record| record.id).collect();
    let first: char = ids[0].hex().chars().next().unwrap();
    let same = ids.iter().filter(|id| id.hex().starts_with(first)).count();
    assert!(same > 1, "40 images share a first digit");
    let error = store.resolve(&first.to_string()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Conflict);
    assert!(error.to_string().contains("ambiguous") && error.to_string().contains(&ids[0].short()));
    assert!(store.remove(&first.to_string(), true, &none_in_use).is_err());
    assert_eq!(store.list().len(), 41, "an ambiguous prefix removes nothing");

    let used = ids.iter().find(|id| store.resolve(&id.hex()).unwrap().repo_tags.is_empty());
    let used = *used.unwrap();
    let in_use = || InUse::from([(used, "c".to_owned())]);
    let report = store.prune(false, &|_| false, &in_use).unwrap();
    assert_eq!(store.list().len(), 2);
    assert!(report.bytes > 0 && report.removed.len() == 39 * 2, "{report:?}");
    let report =
        store.prune(true, &|image| image.repo_tags.contains(&"keep:1".to_owned()), &none_in_use);
    assert_eq!(report.unwrap().removed.len(), 2);
    store.prune(true, &|_| false, &none_in_use).unwrap();
    assert_eq!((store.list().len(), count(&dir.path("store/layers"))), (0, 0));
}

#[test]
fn prune_in_a_loop_during_pulls_and_creates_loses_nothing() {
    const PULLERS: usize = 4;
    let pulls = rounds(5, 25);
    let (dir, registry) = (TempDir::new(), Registry::start(""));
    // Five images that share layers with their neighbours.
    for n in 0..5usize {
        let layers: Vec<_> = (n..n + 3)
            .map(|l| Tar::default().file(&format!("layer{l}"), &vec![0; 9_000 + l]).finish())
            .collect();
        let tar = dir.path(&format!("{n}.tar"));
        fs::write(&tar, docker_archive(&layers, &[&format!("shared:{n}")])).unwrap();
        let from = format!("docker-archive:{}:shared:{n}", tar.display());
        copy(&from, &format!("docker://{}", registry.name(&format!("shared:{n}"))), &[]);
    }
    let store = open(&dir.path("store"));
    let used: Mutex<BTreeMap<usize, _>> = Mutex::new(BTreeMap::new());
    let in_use =
        || -> InUse { used.lock().unwrap().iter().map(|(n, id)| (*id, n.to_string())).collect() };
    let (done, retries, prunes) =
        (AtomicBool::new(false), AtomicUsize::new(0), AtomicUsize::new(0));
    let check = |id| {
        let record = store.resolve(&format!("{id}")).unwrap();
        for path in store.layers(&record).unwrap() {
            assert_eq!(fs::read_dir(&path).unwrap().count(), 1, "{} is empty", path.display());
        }
    };
    let create = |puller: usize, round: usize| {
        let reference = registry.name(&format!("shared:{}", (puller + round) % 5));
        let reference = Reference::parse(&reference).unwrap();
        let (id, lease) = loop {
            let id = store.pull(&reference, None, &mut |_| {}).unwrap().id;
            // A prune can run between the pull and the lease, in which case the caller pulls again.
            match store.lease(id) {
                Ok(lease) => break (id, lease),
                Err(e) => assert_eq!(e.kind(), ErrorKind::NotFound),
            }
            retries.fetch_add(1, Ordering::Relaxed);
        };
        check(id);
        used.lock().unwrap().insert(puller, id); // Stands in for the task directory.
        drop(lease);
        check(id);
        used.lock().unwrap().remove(&puller);
    };
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                store.prune(true, &|_| false, &in_use).unwrap();
                prunes.fetch_add(1, Ordering::Relaxed);
            }
        });
        let pullers: Vec<_> = (0..PULLERS)
            .map(|puller| {
                let create = &create;
                scope.spawn(move || (0..pulls).for_each(|round| create(puller, round)))
            })
            .collect();
        let failed = pullers.into_iter().filter_map(|puller| puller.join().err()).count();
        done.store(true, Ordering::Relaxed);
        assert_eq!(failed, 0);
    });
    assert!(prunes.load(Ordering::Relaxed) > 50, "prune ran all the time");
    store.prune(true, &|_| false, &none_in_use).unwrap();
    for subdir in ["layers", "blobs/sha256", "records", "tmp"] {
        assert_eq!(count(&dir.path("store").join(subdir)), 0, "{subdir}");
    }
}

pub(super) fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn corrupt_files_are_detected_and_rebuilt_from_copies() {
    let dir = TempDir::new();
    let root = dir.path("store");
    load(&open(&root), &[("f", "one"), ("g", "two")], &["a:1"]);
    load(&open(&root), &[("h", "three")], &["b:1"]);
    let record = |store: &ImageStore| store.resolve("a:1").unwrap();
    let original = record(&open(&root));
    let path = root.join("records").join(original.id.hex());

    flip_bit(&path);
    assert_eq!(record(&open(&root)), original, "rebuilt from the blobs");
    fs::write(&path, b"").unwrap();
    assert_eq!(record(&open(&root)), original, "rebuilt after truncation");
    assert!(path.metadata().unwrap().len() > 0, "the record must be rewritten");
    flip_bit(&root.join("names"));
    assert_eq!(record(&open(&root)).id, original.id, "from the copy of the names");
    assert!(open(&root).resolve("b:1").is_err(), "the copy is from before the last change");
    assert_eq!(open(&root).list().len(), 2);

    let layer_metadata = root.join("layers").join(original.layers[0].diff_id.hex()).join("layer");
    flip_bit(&layer_metadata);
    flip_bit(&path);
    assert_eq!(record(&open(&root)), original, "layer metadata must be rebuilt");
    // Without an intact copy the image is dropped, and the others remain.
    flip_bit(&path);
    flip_bit(&root.join("blobs/sha256").join(original.id.hex()));
    let store = open(&root);
    assert!(store.resolve("a:1").is_err());
    assert_eq!(store.list().len(), 1);
}

#[test]
fn unreadable_or_incompatible_file_is_treated_as_corrupt() {
    let dir = TempDir::new();
    let root = dir.path("store");
    load(&open(&root), &[("f", "one")], &["a:1"]);
    load(&open(&root), &[("g", "two")], &["b:1"]);
    let original = open(&root).resolve("a:1").unwrap();
    let record = root.join("records").join(original.id.hex());
    let layer_metadata = root.join("layers").join(original.layers[0].diff_id.hex()).join("layer");
    for (path, kind) in [(&record, Kind::IMAGE), (&layer_metadata, Kind::IMAGE_LAYER)] {
        state_file::write(path, kind, 99, "of another release").unwrap();
        assert_eq!(open(&root).resolve("a:1").unwrap(), original);
    }
    // Reading a directory simulates a bad block.
    for path in [record, root.join("names")] {
        fs::remove_file(&path).unwrap();
        fs::create_dir(&path).unwrap();
        assert_eq!(open(&root).resolve("a:1").unwrap().id, original.id, "{path:?}");
    }
}

#[test]
fn task_images_do_not_resolve_by_id_prefix() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    load(&store, &[("f", "one")], &["a:1"]);
    let id = store.resolve("a:1").unwrap().id;
    for name in ["a:1".to_owned(), id.to_string(), id.hex()] {
        assert_eq!(store.resolve_for_task(&name).unwrap().id, id, "{name}");
    }
    assert_eq!(store.resolve(&id.hex()[..3]).unwrap().id, id);
    assert_eq!(store.resolve_for_task(&id.hex()[..3]).unwrap_err().kind(), ErrorKind::NotFound);
}

#[test]
fn leftovers_of_power_loss_are_removed() {
    let dir = TempDir::new();
    let root = dir.path("store");
    load(&open(&root), &[("f", "one")], &["a:1"]);
    let before = inventory(&root);
    fs::create_dir_all(root.join("tmp/layer-0/fs/half")).unwrap();
    fs::write(root.join("tmp/blob-1"), b"half").unwrap();
    fs::write(root.join("records").join(format!("{}.tmp", "a".repeat(64))), b"half").unwrap();
    fs::write(root.join("blobs/sha256").join("b".repeat(64)), b"whole, but of no image").unwrap();
    fs::create_dir_all(root.join("layers").join("c".repeat(64)).join("fs/x")).unwrap();
    let store = open(&root);
    assert_eq!(inventory(&root), before);
    assert_eq!(store.list().len(), 1);
}

/// A small tmpfs, unmounted on drop.
pub(super) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(super) fn new(at: &Path, size: &str) -> Self {
        fs::create_dir_all(at).unwrap();
        let options = format!("size={size}");
        mount(Some("tmpfs"), at, Some("tmpfs"), MsFlags::empty(), Some(options.as_str())).unwrap();
        Self(at.to_owned())
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

#[test]
fn full_disk_is_reported_and_leaves_no_partial_files() {
    let (dir, registry) = (TempDir::new(), Registry::start(""));
    let disk = SmallDisk::new(&dir.path("small"), "3900k");
    let root = disk.0.join("store");
    let store = open(&root);
    load(&store, &[("f", "small")], &["small:1"]);
    let mut rng = skep_base::rng::Rng::new(7);
    let noise: Vec<u8> = (0..500_000).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    let big = docker_archive(&[Tar::default().file("big", &noise).finish()], &["big:1"]);
    let tar = dir.path("big.tar");
    fs::write(&tar, &big).unwrap();
    let name = registry.name("big:1");
    copy(&format!("docker-archive:{}:big:1", tar.display()), &format!("docker://{name}"), &[]);
    let before = inventory(&root);
    let reference = Reference::parse(&name).unwrap();
    for round in 0..2 {
        let error = store.load(&big[..], &mut |_| {}).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
        assert!(error.to_string().contains("no space left on device"), "{error}");
        assert_eq!(inventory(&root), before, "round {round}");
        let error = store.pull(&reference, None, &mut |_| {}).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
        assert_eq!(inventory(&root), before, "round {round}");
    }
    // With no space at all, tagging fails and existing tags remain.
    let filler = disk.0.join("filler");
    let mut file = fs::File::create(&filler).unwrap();
    while file.write_all(&[1; 4096]).is_ok() {}
    let error = store.tag("small:1", &Reference::parse("other:1").unwrap()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
    assert_eq!(store.resolve("small:1").unwrap().repo_tags, ["small:1"]);
    drop(file);
    fs::remove_file(&filler).unwrap();
    mount(None::<&str>, &disk.0, None::<&str>, MsFlags::MS_REMOUNT, Some("size=32m")).unwrap();
    store.pull(&reference, None, &mut |_| {}).unwrap();
    store.load(&big[..], &mut |_| {}).unwrap();
    assert_eq!(store.resolve("big:1").unwrap().size, noise.len() as u64);
}

#[test]
fn disk_reserve_is_enforced() {
    let dir = TempDir::new();
    let mut config = super::config();
    config.limits.disk_reserve_bytes = u64::MAX / 2;
    let platform = skep_host::images::host_platform();
    let store = super::open_with(&dir.path("store"), platform, config);
    let layer = Tar::default().file("f", b"x").finish();
    let error = store.load(&docker_archive(&[layer], &["a:1"])[..], &mut |_| {}).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
}

/// A child process that is killed and reaped on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if self.0.try_wait().unwrap().is_none() {
            self.0.kill().unwrap();
            self.0.wait().unwrap();
        }
    }
}

#[test]
fn hello_image_contains_the_binary_and_runs_as_pid_1() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    let program = dir.path("program");
    fs::copy(env!("CARGO_BIN_EXE_skep"), &program).unwrap();
    let record = store.ensure_hello_from(&program).unwrap();
    assert_eq!(record.repo_tags, ["skep/hello:latest"]);
    assert!(record.repo_digests.is_empty());
    assert_eq!(record.config.entrypoint, ["/skep", "hello"]);
    assert_eq!(record.config.exposed_ports, ["80/tcp"]);
    assert_eq!(store.ensure_hello_from(&program).unwrap(), record);
    let root = store.layers(&record).unwrap().remove(0);
    assert_eq!(fs::read(root.join("skep")).unwrap(), fs::read(&program).unwrap());

    // The port must be free on every address, because hello listens on all of them.
    let port = TcpListener::bind("0.0.0.0:0").unwrap().local_addr().unwrap().port();
    let child = Command::new("unshare")
        .args([
            "--fork",
            "--pid",
            "--uts",
            "--kill-child",
            "sh",
            "-c",
            "hostname pi-9; exec chroot \"$0\" /skep hello",
        ])
        .arg(&root)
        .env("PORT", port.to_string())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut child = ChildGuard(child);
    let deadline = Instant::now() + Duration::from_secs(30);
    let mut stream = loop {
        match TcpStream::connect(("127.0.0.1", port)) {
            Ok(stream) => break stream,
            Err(e) => assert!(Instant::now() < deadline, "hello does not listen: {e}"),
        }
        thread::sleep(Duration::from_millis(10));
    };
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.ends_with("\r\n\r\nHello from pi-9\n"), "{response}");
    let pid = child.0.id();
    let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap();
    let init: i32 = children.trim().parse().unwrap();
    kill(Pid::from_raw(init), Signal::SIGTERM).unwrap();
    assert!(child.0.wait().unwrap().success(), "PID 1 must exit on SIGTERM");

    // After an upgrade, a new image takes the tag and the old image can be pruned.
    fs::remove_file(&program).unwrap();
    fs::write(&program, b"another version").unwrap();
    let newer = store.ensure_hello_from(&program).unwrap();
    assert_ne!(newer.id, record.id);
    assert!(store.resolve(&record.id.hex()).unwrap().repo_tags.is_empty());
    store.prune(false, &|_| false, &none_in_use).unwrap();
    assert_eq!(store.list(), [newer]);
}

#[test]
fn hello_image_is_built_in_one_pass_and_reused_after_a_restart() {
    const PROGRAM_BYTES: u64 = 1 << 20;
    let dir = TempDir::new();
    let program = dir.path("program");
    fs::File::create(&program).unwrap().set_len(PROGRAM_BYTES).unwrap();
    let bytes_read = || {
        let counters = fs::read_to_string("/proc/thread-self/io").unwrap();
        counters.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap()
    };
    let store = open(&dir.path("store"));
    let before = bytes_read();
    let record = store.ensure_hello_from(&program).unwrap();
    assert_eq!((bytes_read() - before) / PROGRAM_BYTES, 1, "passes over the program");
    drop(store);

    // Staging a layer would change this directory.
    let store = open(&dir.path("store"));
    let staging = dir.path("store").join("tmp");
    fs::File::open(&staging).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    assert_eq!(store.ensure_hello_from(&program).unwrap(), record);
    assert_eq!(fs::metadata(&staging).unwrap().modified().unwrap(), std::time::UNIX_EPOCH);
}

#[test]
fn hello_image_is_built_on_demand() {
    let dir = TempDir::new();
    let store = open(&dir.path("store"));
    for name in ["skep/hello", "skep/hello:latest", "docker.io/skep/hello"] {
        assert_eq!(store.resolve(name).unwrap().repo_tags, ["skep/hello:latest"], "{name}");
    }
    let reference = |name: &str| Reference::parse(name).unwrap();
    let record = store.pull(&reference("skep/hello"), None, &mut |_| {}).unwrap();
    assert_eq!(record.repo_tags, ["skep/hello:latest"]);
    let error = store.pull(&reference("skep/hello:2"), None, &mut |_| {}).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}
