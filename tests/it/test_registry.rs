//! Builds test images and pushes them to a registry that a node can reach.

use std::path::Path;
use std::process::{Child, Stdio};

use crate::node::{Node, run_checked};

/// Debian's registry inside a node's network, on port 5000.
pub(crate) struct Registry {
    child: Child,
}

impl Registry {
    pub(crate) fn start(node: &Node) -> Self {
        Self::start_with(node, "")
    }

    /// Starts a registry that requires this user's login.
    pub(crate) fn start_private(node: &Node, user: &str, password: &str) -> Self {
        set_password(node, user, password);
        let users = node.dir.join("htpasswd");
        Self::start_with(node, &format!("auth: {{htpasswd: {{realm: r, path: {users:?}}}}}"))
    }

    /// Starts a registry with extra configuration, reusing any earlier registry's storage.
    pub(crate) fn start_with(node: &Node, extra: &str) -> Self {
        let config = node.dir.join("registry.yml");
        let text = format!(
            "version: 0.1\nlog: {{level: error}}\nstorage:\n  filesystem:\n    rootdirectory: {}\n\
             http:\n  addr: 0.0.0.0:5000\n{extra}\n",
            node.dir.join("registry").display()
        );
        std::fs::write(&config, text).expect("configuration");
        let child = node
            .command("docker-registry")
            .args(["serve", config.to_str().expect("path")])
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("docker-registry");
        let registry = Self { child };
        // Accept any HTTP status, so that this also works when login is required.
        let curl_args = ["-s", "-m", "5", "-o", "/dev/null", "http://127.0.0.1:5000/v2/"];
        node.wait("the registry responds", || {
            node.command("curl").args(curl_args).status().expect("curl").success().then_some(())
        });
        registry
    }
}

/// Replaces the user of a private registry, which rereads the file when it changes.
pub(crate) fn set_password(node: &Node, user: &str, password: &str) {
    run_checked(
        node.command("htpasswd").arg("-Bbc").arg(node.dir.join("htpasswd")).args([user, password]),
    );
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait");
    }
}

/// Builds an image from `root` with buildah and pushes it as `127.0.0.1:5000/NAME`. `configuration`
/// holds options for `buildah config`.
pub(crate) fn push(node: &Node, name: &str, root: &Path, configuration: &[&str]) {
    let storage = node.dir.join("buildah");
    let buildah = |args: &[&str]| {
        let mut command = node.command("buildah");
        command.arg("--root").arg(storage.join("root")).arg("--runroot").arg(storage.join("run"));
        let output = run_checked(command.args(["--storage-driver", "vfs"]).args(args));
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    };
    let container = buildah(&["from", "scratch"]);
    buildah(&["add", "-q", &container, root.to_str().expect("path"), "/"]);
    buildah(&[&["config"], configuration, &[&container]].concat());
    buildah(&["commit", "-q", &container, name]);
    let to = format!("docker://127.0.0.1:5000/{name}");
    buildah(&["push", "-q", "--tls-verify=false", name, &to]);
}

/// Writes an archive of busybox with `bytes` of incompressible data, and returns its path. Images
/// with different seeds share no layer.
pub(crate) fn noise_archive(node: &Node, name: &str, seed: u64, bytes: usize) -> String {
    let root = node.dir.join("busybox-root");
    std::fs::create_dir_all(&root).expect("rootfs");
    let mut rng = skep_base::rng::Rng::new(seed);
    let noise: Vec<u8> = (0..=bytes / 8).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
    std::fs::write(root.join("noise"), noise).expect("noise");
    let archive = node.dir.join("noise.tar");
    crate::busybox::busybox_archive(&archive, name, &node.dir);
    archive.display().to_string()
}

/// Copies an archive's image to a registry that the node can reach.
pub(crate) fn push_archive(node: &Node, archive: &str, image: &str) {
    let mut copy = node.command("skopeo");
    copy.args(["copy", "-q", "--insecure-policy", "--dest-tls-verify=false"]);
    run_checked(copy.arg(format!("docker-archive:{archive}")).arg(format!("docker://{image}")));
}
