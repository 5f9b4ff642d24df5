//! A private folder protects the files in it. These tests check that its copies do so too.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use crate::site::{PI1, PI2, Site};

fn mode(site: &Site, node: usize, path: &str) -> u32 {
    site.path(node, path).metadata().unwrap().mode() & 0o7777
}

fn set_mode(site: &Site, path: &str, mode: u32) {
    fs::set_permissions(site.path(PI1, path), Permissions::from_mode(mode)).unwrap();
}

#[test]
fn the_directories_above_a_copy_on_another_node_are_private() {
    let site = Site::new(2);
    site.put(PI1, "~/app/keys/conf/tls.key", "key");
    site.put(PI1, "~/app/state/data/rows", "row");
    for (path, mode) in [("keys", 0o700), ("keys/conf", 0o755), ("state", 0o700)] {
        set_mode(&site, &format!("~/app/{path}"), mode);
    }
    site.compose_file(&[
        "db: image: plain, volumes: ['./keys/conf:/conf:ro', './state/data:/data']",
    ]);
    site.run("compose up -d");
    site.run("compose move pi2");
    assert_eq!(mode(&site, PI2, "~/app/keys"), 0o700);
    assert_eq!(mode(&site, PI2, "~/app/keys/conf"), 0o755, "containers need the original mode");
    assert_eq!(mode(&site, PI2, "~/app/state"), 0o700);
}

#[test]
fn a_restored_folder_is_as_private_as_the_original() {
    let site = Site::new(1);
    site.compose_file(&["db: image: plain"]);
    site.put(PI1, "~/app/.env", "PASSWORD=hunter2");
    set_mode(&site, "~/app", 0o750);
    site.run("compose up -d");
    site.run("compose backup ~/backup");

    let mut fresh = Site::new(1);
    fs::create_dir(fresh.path(PI1, "~/new")).unwrap();
    set_mode(&fresh, "~/new", 0o755);
    fresh.folder = "new";
    fresh.run(&format!("compose restore {}", site.path(PI1, "~/backup").display()));
    assert!(fresh.path(PI1, "~/new/.env").exists());
    assert_eq!(mode(&fresh, PI1, "~/new"), 0o750);
}
