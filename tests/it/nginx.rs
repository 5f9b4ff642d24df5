//! Builds an image from Debian's nginx, laid out like the official image.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::busybox::archive;
use crate::node::{Node, run_checked};

/// The official image's configuration, without the parts that need Debian's modules.
const CONFIG: &str = "user www-data;
worker_processes auto;
events { worker_connections 64; }
http {
  access_log /var/log/nginx/access.log;
  server {
    listen 80;
    listen [::]:80;
    root /usr/share/nginx/html;
    location /host { return 200 $hostname; }
    location /slow { limit_rate 64k; }
  }
}
";

/// The size of a page that takes more than a second to download.
const SLOW_PAGE_BYTES: usize = 128 << 10;

/// Creates, under `dir`, the root file system of an nginx that serves `greeting`.
pub(crate) fn build_rootfs(dir: &Path, greeting: &str) -> PathBuf {
    let root = dir.join("nginx-root");
    for dir in ["etc/nginx", "run", "tmp", "usr/share/nginx/html", "var/lib/nginx", "var/log/nginx"]
    {
        fs::create_dir_all(root.join(dir)).expect("rootfs");
    }
    let nginx =
        run_checked(Command::new("sh").args(["-c", "command -v nginx || echo /usr/sbin/nginx"]));
    let nginx = String::from_utf8_lossy(&nginx.stdout).trim().to_owned();
    copy_in(&root, &nginx, "usr/sbin/nginx");
    let libraries = run_checked(Command::new("ldd").arg(&nginx));
    for token in String::from_utf8_lossy(&libraries.stdout).split_whitespace() {
        if token.starts_with('/') {
            copy_in(&root, token, token.trim_start_matches('/'));
        }
    }
    let write = |path: &str, text: &str| fs::write(root.join(path), text).expect("a file");
    write("etc/passwd", "root:x:0:0:root:/root:/bin/sh\nwww-data:x:33:33::/var/www:/bin/false\n");
    write("etc/group", "root:x:0:\nwww-data:x:33:\n");
    write("etc/nginx/nginx.conf", CONFIG);
    write("usr/share/nginx/html/index.html", greeting);
    write("usr/share/nginx/html/slow", &"slow\n".repeat(SLOW_PAGE_BYTES / 5));
    for (name, to) in [("access", "stdout"), ("error", "stderr")] {
        let link = root.join(format!("var/log/nginx/{name}.log"));
        if fs::symlink_metadata(&link).is_err() {
            symlink(format!("/dev/{to}"), link).expect("link");
        }
    }
    root
}

fn copy_in(root: &Path, from: &str, to: &str) {
    let to: PathBuf = root.join(to);
    fs::create_dir_all(to.parent().expect("a parent")).expect("rootfs");
    fs::copy(from, to).unwrap_or_else(|err| panic!("nginx-light is needed: {from}: {err}"));
}

/// Loads the image on the nodes, so that they need no registry.
pub(crate) fn load(nodes: &[Node], name: &str) {
    let dir = &nodes[0].dir;
    let tarball = dir.join("nginx.tar");
    let config = serde_json::json!({
        "Cmd": ["nginx", "-g", "daemon off;"],
        "Env": ["PATH=/usr/sbin:/usr/bin:/sbin:/bin"],
        "ExposedPorts": { "80/tcp": {} },
        "StopSignal": "SIGQUIT",
    });
    archive(&tarball, name, &build_rootfs(dir, "Welcome to nginx!\n"), &config);
    for node in nodes {
        node.ok(&["image", "load", "-q", "-i", tarball.to_str().expect("path")]);
    }
}
