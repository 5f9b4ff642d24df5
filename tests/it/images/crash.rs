//! Checks that the store stays consistent after `kill -9` at random points while images are loaded
//! and removed.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use skep_base::rng::Rng;
use skep_host::images::{ImageStore, InUse};
use skep_model::image::record::ImageRecord;

use super::archive::{Tar, docker_archive, gzip, sha256};
use super::{TempDir, open};

const ROUNDS: u64 = 25;
const FILES: usize = 40;

/// The line that the child prints after each image.
const LOADED: &str = "an image is loaded";

/// An archive whose layers all hold the same number of files.
fn archive(n: u64) -> Vec<u8> {
    let layer = |l: u64| {
        let files = (0..FILES).fold(Tar::default(), |tar, file| {
            tar.file(&format!("dir{file}/file"), format!("{l} {file}").repeat(100).as_bytes())
        });
        files.finish()
    };
    gzip(&docker_archive(&[layer(n), layer(n + 1)], &[&format!("crash:{n}")]))
}

/// The subprocess that [`store_is_consistent_after_random_kills`] kills.
#[test]
#[ignore = "runs as a subprocess of another test"]
fn busy_child() {
    let root = std::env::var("SKEP_TEST_STORE").unwrap();
    let store = open(Path::new(&root));
    for n in (0..6).cycle() {
        store.load(&archive(n)[..], &mut |_| {}).unwrap();
        println!("{LOADED}");
        if n % 2 == 0 {
            store.remove(&format!("crash:{n}"), true, &InUse::new).unwrap();
        }
        if n == 5 {
            let should_prune =
                |image: &ImageRecord| !image.repo_tags.contains(&"crash:1".to_owned());
            store.prune(true, &should_prune, &InUse::new).unwrap();
        }
    }
}

fn assert_consistent(store: &ImageStore, root: &Path) {
    for image in store.list() {
        // An image is untagged if the kill came between writing its record and its tag. Prune
        // removes it.
        for name in &image.repo_tags {
            assert_eq!(store.resolve(name).unwrap(), image);
        }
        for layer in store.layers(&image).unwrap() {
            assert_eq!(fs::read_dir(&layer).unwrap().count(), FILES);
            for item in fs::read_dir(&layer).unwrap() {
                let path = item.unwrap().path().join("file");
                assert!(fs::metadata(&path).unwrap().len() >= 300, "{}", path.display());
            }
        }
    }
    for item in fs::read_dir(root.join("blobs/sha256")).unwrap() {
        let path = item.unwrap().path();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        assert_eq!(sha256(&fs::read(&path).unwrap()), name);
    }
    assert_eq!(fs::read_dir(root.join("tmp")).unwrap().count(), 0, "tmp");
}

/// The subprocess that [`files_are_synced_before_rename`] traces.
#[test]
#[ignore = "runs as a subprocess of another test"]
fn traced_child() {
    let root = std::env::var("SKEP_TEST_TRACED").unwrap();
    open(Path::new(&root)).load(&archive(1)[..], &mut |_| {}).unwrap();
}

#[test]
fn files_are_synced_before_rename() {
    let dir = TempDir::new();
    let (root, trace) = (dir.path("store"), dir.path("trace"));
    fs::create_dir_all(&root).unwrap();
    let calls = "trace=fsync,fdatasync,syncfs,rename,renameat,renameat2";
    let output = Command::new("strace")
        .args(["-f", "-y", "-s", "4096", "-e", calls, "-o"])
        .arg(&trace)
        .arg(std::env::current_exe().unwrap())
        .args(["--exact", "--ignored", "images::crash::traced_child"])
        .env("SKEP_TEST_TRACED", &root)
        .output()
        .expect("strace is needed by this test");
    assert!(output.status.success(), "{output:?}");
    let text = fs::read_to_string(&trace).unwrap();
    let calls: Vec<&str> = text.lines().filter(|line| line.contains("store")).collect();
    let mut renamed = Vec::new();
    for (at, call) in calls.iter().enumerate().filter(|(_, call)| call.contains("rename")) {
        let paths: Vec<&str> = call.split('"').skip(1).step_by(2).collect();
        let [from, to] = paths[..] else { panic!("{call}") };
        let kind =
            ["/layers/", "/blobs/", "/records/", "/names"].iter().find(|it| to.contains(**it));
        let Some(kind) = kind else { continue };
        renamed.push(*kind);
        let before = calls[..at].iter().any(|earlier| {
            let is_same_file = earlier.contains(&format!("<{from}>")) && earlier.ends_with("= 0");
            is_same_file && (earlier.contains("sync(") || earlier.contains("syncfs("))
        });
        assert!(before, "{call} is not preceded by its sync:\n{text}");
        let parent = Path::new(to).parent().unwrap().display().to_string();
        let after = calls[at..]
            .iter()
            .any(|later| later.contains("fsync(") && later.contains(&format!("<{parent}>")));
        assert!(after, "{call} is not followed by the sync of {parent}:\n{text}");
    }
    let last = |kind: &str| renamed.iter().rposition(|other| *other == kind);
    let first = |kind: &str| renamed.iter().position(|other| *other == kind);
    assert_eq!(renamed.iter().filter(|kind| **kind == "/layers/").count(), 2, "{renamed:?}");
    // A record depends on its layers, and a tag on its record.
    assert!(last("/layers/") < first("/records/"), "{renamed:?}");
    assert!(first("/records/").is_some() && last("/records/") < first("/names"), "{renamed:?}");
}

#[test]
fn store_is_consistent_after_random_kills() {
    let dir = TempDir::new();
    let root = dir.path("store");
    let seed = std::env::var("SEED").ok().and_then(|text| text.parse().ok());
    let seed = seed.unwrap_or(1);
    println!("SEED={seed}");
    let mut rng = Rng::new(seed);
    let mut image_count = 0;
    for _ in 0..ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "--ignored", "images::crash::busy_child", "--nocapture"])
            .env("SKEP_TEST_STORE", &root)
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        // Kill the child after a random number of loads plus a random delay. However slow the disk
        // is, some rounds end with a complete image and some during a load.
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        for _ in 0..=rng.below(4) {
            let found = lines.by_ref().find(|line| line.as_ref().unwrap().contains(LOADED));
            assert!(found.is_some(), "the child exited early");
        }
        std::thread::sleep(Duration::from_micros(rng.below(120_000)));
        assert!(child.try_wait().unwrap().is_none(), "the child exited early");
        child.kill().unwrap();
        child.wait().unwrap();
        let store = open(&root);
        assert_consistent(&store, &root);
        image_count += store.list().len();
    }
    assert!(image_count > 0, "no round left an image to check");
}
