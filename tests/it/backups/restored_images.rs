//! The images of `compose backup` and `compose restore`.

use std::fs;

use serde_json::json;

use crate::busybox::{ARCHITECTURE, archive};
use crate::node::run_checked;
use crate::site::{PI1, PI2, Site};
use crate::standbys::project_commands::assert_has;
use crate::test_registry::{Registry, push_archive};

const PULLED: &str = "127.0.0.1:5000/web:1";

/// Writes the archive of an image whose variable `VERSION` is `version`. A higher one is newer.
fn build(site: &Site, name: &str, version: u32) -> String {
    let dir = &site.node().dir;
    let config = json!({
        "Cmd": ["sleep", "1000"], "Env": ["PATH=/bin", format!("VERSION={version}")],
        "StopSignal": "SIGKILL", "Created": format!("202{version}-01-01T00:00:00Z"),
    });
    let tarball = dir.join("version.tar");
    archive(&tarball, name, &dir.join("busybox-root"), &config);
    tarball.display().to_string()
}

fn load(site: &Site, version: u32) {
    site.run(&format!("image load -i {}", build(site, "myapp:latest", version)));
}

fn push(site: &Site, node: usize, version: u32) {
    push_archive(&site.cluster.nodes[node], &build(site, "web:1", version), PULLED);
}

fn write_file(site: &Site, keys: &str) {
    let file = format!("services: {{web: {{restart: always, volumes: ['./data:/data'], {keys}}}}}");
    site.put(PI1, "~/app/compose.yaml", &file);
}

#[track_caller]
fn assert_version(site: &Site, version: u32) {
    assert_eq!(site.run("compose exec -T web sh -c 'echo $VERSION'").out, format!("{version}\n"));
}

fn restore_command(from: &Site) -> String {
    format!("compose restore --force {}", from.path(PI1, "~/backup").display())
}

/// Restores and starts a copy, which must run version 1 and leave the tag with version 2.
fn rehearse(site: &mut Site, tag: &str) {
    let inspect = format!("image inspect --format '{{{{.Id}}}} {{{{.RepoDigests}}}}' {tag}");
    let before = site.run(&inspect).out;
    for (command, folder) in [("ps", "one"), ("down", "two")] {
        site.run(&format!("compose {command}"));
        fs::create_dir(site.path(PI1, &format!("~/{folder}"))).unwrap();
        site.folder = folder;
        site.run("compose restore ../backup");
        site.run("compose up -d");
        assert_version(site, 1);
        assert_eq!(site.run(&inspect).out, before);
        site.run("compose down");
        site.folder = "app";
    }
    site.run("compose up -d");
    assert_version(site, 2);
}

#[test]
fn a_rehearsal_leaves_the_tag_of_a_loaded_image() {
    let mut site = Site::new(1);
    write_file(&site, "image: myapp, pull_policy: never");
    load(&site, 1);
    site.run("compose up -d");
    site.run("compose backup ../backup");
    load(&site, 2);
    site.run("compose up -d");
    rehearse(&mut site, "myapp");

    site.run("compose down");
    let warning = site.run("compose restore ../backup").err;
    site.run("compose up -d");
    assert_version(&site, 1);
    site.follow(&warning, "tag");
    site.run("compose up -d");
    assert_version(&site, 1);
}

#[test]
fn a_rehearsal_starts_the_saved_image_if_the_file_names_it_after_the_project() {
    let mut site = Site::new(1);
    write_file(&site, "image: app-web, pull_policy: never");
    let deploy = |version| {
        load(&site, version);
        site.run("tag myapp app-web");
        site.run("compose up -d");
    };
    deploy(1);
    site.run("compose backup ../backup");
    deploy(2);
    rehearse(&mut site, "app-web");
}

#[test]
fn the_end_of_a_rehearsal_leaves_the_image_of_an_original_that_is_down() {
    let mut site = Site::new(1);
    write_file(&site, "image: myapp, pull_policy: never");
    load(&site, 1);
    site.run("compose up -d");
    site.run("compose backup ../backup");
    site.run("compose down");
    fs::create_dir(site.path(PI1, "~/trial")).unwrap();
    site.folder = "trial";
    site.run("compose restore ../backup");
    site.run("compose up -d");
    assert_has(&site.run("compose down --volumes --rmi all").err, &["Keeping image myapp"]);
    site.folder = "app";
    site.run("compose up -d");
    assert_version(&site, 1);
}

#[test]
fn a_rehearsal_leaves_the_tag_of_a_pulled_image() {
    let mut site = Site::new(1);
    let _registry = Registry::start(site.node());
    write_file(&site, &format!("image: '{PULLED}'"));
    push(&site, PI1, 1);
    site.run("compose up -d");
    site.run("compose backup --with-images ../backup");
    push(&site, PI1, 2);
    site.run("compose up -d --pull always");
    rehearse(&mut site, PULLED);
}

#[test]
fn with_images_a_restore_needs_no_registry() {
    let site = Site::new(2);
    let registries = [PI1, PI2].map(|node| Registry::start(&site.cluster.nodes[node]));
    [PI1, PI2].into_iter().for_each(|node| push(&site, node, 1));
    let placement = "deploy: {placement: {constraints: [node.labels.web==yes]}}";
    write_file(&site, &format!("image: '{PULLED}', {placement}"));
    site.run("node update --label-add web=yes pi2");
    site.run("compose up -d");
    site.run("compose down");
    site.run("image prune --all --force");
    assert!(!site.run("image ls --digests").out.contains("5000/web"));
    drop(registries);
    site.run("compose backup --with-images ../backup");

    // A backup of the restored project has the image too.
    let mut previous = site;
    for _ in 0..2 {
        let fresh = Site::new(1);
        fresh.run("node update --label-add web=yes pi1");
        fresh.follow(&fresh.run(&restore_command(&previous)).out, "compose up");
        assert_version(&fresh, 1);
        fresh.run("compose up -d");
        fresh.run("compose backup ../backup");
        previous = fresh;
    }
}

#[test]
fn a_pulled_image_still_follows_its_tag_after_it_was_restored() {
    let site = Site::new(1);
    let _registry = Registry::start(site.node());
    write_file(&site, &format!("image: '{PULLED}'"));
    push(&site, PI1, 1);
    site.run("compose up -d");
    site.run("compose backup --with-images ../backup");
    site.run("compose down");
    site.run("image prune --all --force");
    assert_has(&site.run("compose restore ../backup").err, &["Loading image"]);
    site.run("compose up -d");
    site.run("compose backup ../again");
    let manifest = fs::read_to_string(site.path(PI1, "~/again/manifest.json")).unwrap();
    assert_has(&manifest, &[r#""Name": "127.0.0.1:5000/web@sha256:"#]);
    push(&site, PI1, 2);
    site.run("compose update --monitor 1");
    assert_version(&site, 2);
}

#[test]
fn a_restored_image_still_follows_its_tag_after_a_takeover() {
    let mut site = Site::new(2);
    site.promote_second();
    let _registries = [PI1, PI2].map(|node| Registry::start(&site.cluster.nodes[node]));
    [PI1, PI2].into_iter().for_each(|node| push(&site, node, 1));
    write_file(&site, &format!("image: '{PULLED}'"));
    site.run("compose up -d");
    site.run("compose standby add");
    site.run("compose backup --with-images ../backup");
    site.run("compose down");
    site.run("image prune --all --force");
    let other_has_it = site.run("compose restore ../backup").err;
    assert!(!other_has_it.contains("Loading image"), "{other_has_it}");
    site.run("compose standby rm --force");
    site.run("image prune --all --force");
    site.cluster.nodes[PI2].ok(&["image", "prune", "--all", "--force"]);
    assert_has(&site.run("compose restore --force ../backup").err, &["Loading image"]);
    site.run("compose up -d");
    site.run("compose standby add");

    site.lose(PI2);
    site.run("takeover --force");
    push(&site, PI1, 2);
    site.run("compose update --monitor 1");
    assert_version(&site, 2);
}

#[test]
fn with_images_keeps_the_digest_of_a_multi_platform_index() {
    let site = Site::new(1);
    let registry = Registry::start(site.node());
    let storage = site.node().dir.join("buildah");
    let buildah = |line: &str| {
        let mut command = site.node().command("buildah");
        command.arg("--root").arg(storage.join("root")).arg("--runroot").arg(storage.join("run"));
        run_checked(command.args(["--storage-driver", "vfs"]).args(line.split(' ')));
    };
    buildah("manifest create index");
    for (version, architecture) in [(1, ARCHITECTURE), (2, "s390x")] {
        let image = format!("{PULLED}-{architecture}");
        push_archive(site.node(), &build(&site, "web:1", version), &image);
        buildah(&format!(
            "manifest add --tls-verify=false --arch {architecture} index docker://{image}"
        ));
    }
    buildah(&format!("manifest push --all --tls-verify=false index docker://{PULLED}"));
    write_file(&site, &format!("image: '{PULLED}'"));
    site.run("compose up -d");
    drop(registry);
    site.run("compose backup --with-images ../backup");

    let fresh = Site::new(2);
    fresh.run(&restore_command(&site));
    fresh.run("compose up -d");
    fresh.run("compose move pi2");
    assert_version(&fresh, 1);
    let inspect = "service inspect --format {{.Spec.TaskTemplate.ContainerSpec.Image}} app_web";
    assert_eq!(fresh.run(inspect).out, site.run(inspect).out);
}

#[test]
fn a_backup_has_a_loaded_image_of_which_only_a_copy_is_left() {
    let site = Site::new(2);
    let image = "127.0.0.1:5000/myapp:latest";
    site.run(&format!("image load -i {}", build(&site, image, 1)));
    let placement = "deploy: {placement: {constraints: [node.hostname==pi2]}}";
    write_file(&site, &format!("image: '{image}', pull_policy: never, {placement}"));
    site.run("compose up -d");
    site.run("compose down");
    site.run(&format!("image rm --force {image}"));
    site.run("compose backup ../backup");

    let fresh = Site::new(2);
    fresh.run(&restore_command(&site));
    fresh.run("compose up -d");
    assert_version(&fresh, 1);
}

#[test]
fn a_restore_says_how_to_continue_without_an_image() {
    let site = Site::new(1);
    let _registry = Registry::start(site.node());
    write_file(&site, &format!("image: '{PULLED}'"));
    push(&site, PI1, 1);
    site.run("compose up -d");
    site.run("compose exec -T web sh -c 'printf first >/data/rows'");
    site.run("compose backup ../backup");

    let fresh = Site::new(1);
    let restore = restore_command(&site);
    assert_has(&fresh.fails(&restore), &["are restored", "name another image for web"]);
    write_file(&fresh, "image: plain, pull_policy: never");
    fresh.run("compose up -d");
    assert_eq!(fresh.read("web", "/data/rows"), "first");
    fresh.run("compose down");

    let _registry = Registry::start(fresh.node());
    push(&fresh, PI1, 2);
    let refusal = fresh.fails(&restore);
    assert_has(&refusal, &["its registry has dropped it"]);
    fresh.follow(&refusal, "compose up");
    assert_version(&fresh, 2);
    assert_eq!(fresh.read("web", "/data/rows"), "first");
}
