//! Which paths a standby copies, and when it is refused or reported as a problem.

use std::fs;

use crate::node::Node;
use crate::site::{PI1, PI2, Site};

const ADD: &str = "volume standby add --interval 1s --max-pause 20s ./data";

fn up(site: &Site, mounts: &str, keys: &str) {
    site.compose_file(&[format!("db: image: db, volumes: [./data:/data, {mounts}], {keys}")]);
    site.run("compose up -d");
}

fn wait_until_copied(site: &Site, paths: &str) {
    let expected = site.expand(&format!("{paths}:Current\n"));
    site.node().wait(&expected, || {
        (site.run("volume standby ls --format {{.Volumes}}:{{.State}}").out == expected)
            .then_some(())
    });
}

#[test]
fn a_standby_follows_the_mounts_and_exclusions() {
    let site = Site::new(2);
    site.put(PI1, "~/app/app.conf", "setting");
    site.put(PI1, "~/app/cache/thumbnail", "large");
    up(&site, "./cache:/cache, ./app.conf:/app.conf:ro", "");
    site.run(&format!("{ADD} --exclude ./cache"));
    wait_until_copied(&site, "~/app/app.conf,~/app/data");

    up(&site, "./cache:/cache", "");
    fs::remove_file(site.path(PI1, "~/app/app.conf")).unwrap();
    wait_until_copied(&site, "~/app/data");
    site.put(PI1, "~/app/data/rows", "newest");
    site.run("volume promote ./data");
    site.wait_on("db", PI2);
    assert_eq!(site.read("db", "/data/rows"), "newest");
    assert!(!site.path(PI2, "~/app/cache/thumbnail").exists());
    assert!(site.path(PI1, "~/app/cache/thumbnail").exists());
}

#[test]
fn a_large_read_only_bind_is_copied_only_on_request() {
    let site = Site::new(2);
    site.put(PI1, "~/media/film", &"x".repeat(257 << 20));
    up(&site, "'~/media:/media:ro'", "");
    let refusal = site.fails(ADD);
    assert!(
        refusal.contains("would be empty on pi2") && refusal.contains("--exclude"),
        "{refusal}"
    );
    site.put(PI2, "~/media/film", "the user's own copy");
    let notice = site.run(ADD).err;
    assert!(notice.contains(&site.expand("~/media")) && notice.contains("--include"), "{notice}");
    wait_until_copied(&site, "~/app/data");
    site.run(&format!("{ADD} --include ~/media"));
    wait_until_copied(&site, "~/app/data,~/media");
}

#[test]
fn a_standby_needs_space() {
    let site = Site::from_nodes(vec![Node::start(), Node::start_on_small_disk(200 << 20)]);
    site.put(PI1, "~/app/cache/thumbnails", &"x".repeat(200 << 20));
    site.compose_file(&["db: image: db, volumes: [data:/data, ./cache:/cache]"]);
    site.run("compose up -d");
    let refusal = site.fails("volume standby add app_data");
    assert!(refusal.contains("pi2 has only") && refusal.contains("--exclude"), "{refusal}");
    assert_eq!(site.run("volume standby ls -q").out, "");
    site.run("volume standby add --max-pause 20s --exclude ./cache app_data");
    wait_until_copied(&site, "app_data");
}

#[test]
fn a_standby_that_cannot_run_its_group_is_a_problem() {
    let site = Site::new(2);
    up(&site, "", "");
    site.run(ADD);
    let is_reported =
        |text: &str| text.lines().any(|it| it.contains("standby") && it.contains("app_db"));
    let check = site.try_run("check --cluster");
    assert!(!is_reported(&check.out), "{check:?}");
    // Only pi1 can publish the port, because another service has it on pi2.
    let port = "--publish mode=host,published=8080,target=80";
    site.run(&format!("service create -d --no-resolve-image --constraint node.hostname==pi2 {port} --name other plain"));
    site.node().wait_running("other", 1);
    up(&site, "", "ports: [{mode: host, published: 8080, target: 80}]");
    let check = site.try_run("check --cluster");
    assert!(check.code == 1 && is_reported(&check.out), "{check:?}");
}
