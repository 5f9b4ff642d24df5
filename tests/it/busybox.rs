//! Builds test images as docker-archives, from arbitrary files or a static busybox.

use std::fs;
use std::path::Path;
use std::process::Command;

use crate::node::run_checked;

/// A docker-archive with one busybox image.
pub(crate) fn busybox_archive(tarball: &Path, name: &str, scratch: &Path) {
    busybox_archive_with(tarball, name, scratch, &serde_json::Value::Null);
}

/// The same, with this health check.
pub(crate) fn busybox_archive_with(
    tarball: &Path,
    name: &str,
    scratch: &Path,
    check: &serde_json::Value,
) {
    let root = scratch.join("busybox-root");
    for dir in ["bin", "etc", "tmp", "root", "www"] {
        fs::create_dir_all(root.join(dir)).expect("rootfs");
    }
    fs::copy("/bin/busybox", root.join("bin/busybox")).expect("busybox-static is needed");
    for applet in [
        "sh", "sleep", "echo", "cat", "id", "httpd", "nc", "ls", "wget", "env", "hostname", "dd",
        "true", "false", "test", "trap", "touch", "mount", "ps", "kill", "head", "yes",
    ] {
        let link = root.join("bin").join(applet);
        if fs::symlink_metadata(&link).is_err() {
            std::os::unix::fs::symlink("busybox", &link).expect("applet");
        }
    }
    fs::write(
        root.join("etc/passwd"),
        "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000::/tmp:/bin/sh\n",
    )
    .expect("passwd");
    fs::write(root.join("etc/group"), "root:x:0:\napp:x:1000:\nvideo:x:44:app\n").expect("group");
    fs::write(root.join("www/index.html"), "hello from busybox\n").expect("index");
    let config = serde_json::json!({ "Cmd": ["sh"], "Env": ["PATH=/bin"], "Healthcheck": check });
    archive(tarball, name, &root, &config);
}

/// A docker-archive with one image of the files in `root` and this configuration, whose extra key
/// `Created` dates the image.
pub(crate) fn archive(tarball: &Path, name: &str, root: &Path, config: &serde_json::Value) {
    archive_for(ARCHITECTURE, tarball, name, root, config);
}

/// The OCI name of this machine's architecture.
pub(crate) const ARCHITECTURE: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// Like [`archive`], for an image that declares this architecture whatever its files are.
pub(crate) fn archive_for(
    architecture: &str,
    tarball: &Path,
    name: &str,
    root: &Path,
    config: &serde_json::Value,
) {
    let stage = root.with_extension("image");
    fs::create_dir_all(&stage).expect("stage");
    // The same files must give the same digest on every node.
    let mut tar = Command::new("tar");
    tar.args(["--sort=name", "--mtime=2020-01-01", "-C"]).arg(root);
    run_checked(tar.arg("-cf").arg(stage.join("layer.tar")).arg("."));
    let layer = fs::read(stage.join("layer.tar")).expect("layer");
    let sum = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &layer);
    let digest: String = sum.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let config = serde_json::json!({
        "architecture": architecture,
        "os": "linux",
        "created": config.get("Created").unwrap_or(&"2020-01-01T00:00:00Z".into()),
        "config": config,
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
        "history": [],
    });
    fs::write(stage.join("config.json"), config.to_string()).expect("config");
    let manifest = serde_json::json!([{
        "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"],
    }]);
    fs::write(stage.join("manifest.json"), manifest.to_string()).expect("manifest");
    run_checked(Command::new("tar").arg("-C").arg(&stage).arg("-cf").arg(tarball).args([
        "manifest.json",
        "config.json",
        "layer.tar",
    ]));
}
