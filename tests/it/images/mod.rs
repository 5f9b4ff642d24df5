//! Tests the image store against Debian's registry on loopback, images written by umoci and skopeo,
//! and hand-built malformed archives.

mod archive;
mod certs;
mod collection;
mod commands;
mod connect;
mod crash;
mod deploy;
mod disk_use;
pub(crate) mod layouts;
mod lists;
mod load;
mod loaded_platforms;
mod malformed;
mod mirror;
mod mock_registry;
mod name_servers;
mod partial;
mod patches;
mod peers;
mod platforms;
mod private_registry;
mod prune;
mod pull;
mod pull_progress;
mod redirect;
mod registry;
mod registry_errors;
mod registry_login;
mod repair;
mod service_image;
mod slow;
mod slow_registry;
mod store;
mod stored_copies;
mod transfer;
mod unpack;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, setns, unshare};
use skep_host::images::{ImageStore, Limits, RegistryConfig, host_platform};
use skep_model::image::platform::Platform;

/// A temporary directory, removed on drop.
struct TempDir(PathBuf);

impl TempDir {
    fn new() -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path =
            std::env::temp_dir().join(format!("skep-images-{}-{number}", std::process::id()));
        fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

fn run(program: &str, args: &[&str]) -> String {
    let output = Command::new(program)
        .args(args)
        .output()
        .unwrap_or_else(|e| panic!("{program} is needed by this test: {e}"));
    assert!(
        output.status.success(),
        "{program} {args:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn config() -> RegistryConfig {
    let limits = Limits { disk_reserve_bytes: 0, ..Limits::default() };
    let backoff = std::time::Duration::from_millis(5);
    RegistryConfig { backoff, limits, certs_dirs: Vec::new(), ..Default::default() }
}

/// Moves this thread to a new network namespace that has the non-loopback address 10.99.0.1.
fn enter_private_network() {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    run("ip", &["link", "set", "lo", "up"]);
    run("ip", &["address", "add", "10.99.0.1/32", "dev", "lo"]);
}

/// Moves this thread to a node's network namespace.
fn enter_network_of(node: &crate::node::Node) {
    let netns = fs::File::open(format!("/run/netns/{}", node.netns)).unwrap();
    setns(netns, CloneFlags::CLONE_NEWNET).unwrap();
}

/// Moves this thread to a new mount namespace in which the file at `path` has this text.
fn replace_file(dir: &TempDir, path: &str, text: &str) {
    let (replacement, none) = (dir.path("replacement"), None::<&str>);
    fs::write(&replacement, text).unwrap();
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(Some(&replacement), path, none, MsFlags::MS_BIND, none).unwrap();
}

fn open(root: &Path) -> ImageStore {
    open_with(root, host_platform(), config())
}

/// The store of a node whose cluster has today's feature level.
fn open_with(root: &Path, platform: Platform, config: RegistryConfig) -> ImageStore {
    let store = ImageStore::open(root, platform, config).unwrap();
    store.set_keeps_blobs(false);
    store
}

/// Builds a two-layer OCI layout `layout:latest` with umoci from Debian's static busybox.
fn busybox_layout(dir: &TempDir) -> String {
    let layout = dir.path("layout").display().to_string();
    let image = format!("{layout}:latest");
    if Path::new(&layout).exists() {
        return image;
    }
    let files = dir.path("files");
    fs::create_dir_all(&files).unwrap();
    fs::write(files.join("motd"), "made on the spot\n").unwrap();
    std::os::unix::fs::symlink("busybox", files.join("sh")).unwrap();
    run("umoci", &["init", "--layout", &layout]);
    run("umoci", &["new", "--image", &image]);
    run("umoci", &["insert", "--image", &image, "/bin/busybox", "/bin/busybox"]);
    run("umoci", &["insert", "--image", &image, &files.display().to_string(), "/etc/own"]);
    run(
        "umoci",
        &[
            "config",
            "--image",
            &image,
            "--config.entrypoint",
            "/bin/busybox",
            "--config.cmd",
            "sh",
            "--config.env",
            "A=b c",
            "--config.workingdir",
            "/etc",
            "--config.user",
            "7:8",
            "--config.exposedports",
            "80/tcp",
            "--config.label",
            "x=y",
        ],
    );
    image
}

/// Lists every file in a store with its size. A failed operation must not change this list.
fn inventory(root: &Path) -> BTreeMap<PathBuf, u64> {
    let mut files = BTreeMap::new();
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        for item in fs::read_dir(&directory).unwrap() {
            let path = item.unwrap().path();
            let meta = fs::symlink_metadata(&path).unwrap();
            if meta.is_dir() {
                pending.push(path.clone());
            }
            let bytes = if meta.is_file() { meta.size() } else { 0 };
            files.insert(path, bytes);
        }
    }
    files
}
