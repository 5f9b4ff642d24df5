//! Which image a service gets after `down`, and which images the nodes keep.

use std::fs;

use super::{
    FAILING_UPDATE, REGISTRY, UPDATE, assert_reports, log, project, push, release, start, version,
};
use crate::compose::projects::Project;
use crate::node::Node;
use crate::test_registry::{noise_archive, push_archive};

/// The version of the image that has the tag on this node.
fn tagged_version(node: &Node, name: &str) -> Option<String> {
    let format = "--format={{index .Config.Env 1}}";
    let output = node.skep(&["image", "inspect", format, &format!("{REGISTRY}/{name}")]);
    output.out.trim().strip_prefix("V=").map(str::to_owned)
}

/// Pushes an image that was built in the year 2020 + `version`.
fn release_dated(project: &Project<'_>, name: &str, version: u32) {
    let config = serde_json::json!({
        "Cmd": ["sleep", "999"], "Env": ["PATH=/bin", format!("V={version}")], "StopSignal": "SIGKILL",
        "Created": format!("{}-01-01T00:00:00Z", 2020 + version),
    });
    push(project, name, &config);
}

#[test]
fn a_tag_that_is_older_than_the_last_image_needs_a_request() {
    let (cluster, registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    let up = |name: &str| {
        project.write(&format!("\n  web: {{image: '{REGISTRY}/{name}'}}"));
        project.ok("up -d");
        version(&project, "web")
    };
    release_dated(&project, "web", 1);
    assert_eq!(up("web"), "1");
    ["web", "web:3"].iter().for_each(|name| release_dated(&project, name, 3));
    assert_eq!([up("web:3"), up("web")], ["3", "3"]);

    release_dated(&project, "web", 2);
    assert_reports(&project, 1, UPDATE, "has gone back to an older image");
    project.node.ok(&["rmi", &format!("{REGISTRY}/web:3")]);
    for line in ["pull", "down --rmi all"] {
        project.ok(line);
        assert_reports(&project, 0, "up -d", "has gone back to an older one");
        assert_eq!(version(&project, "web"), "3", "{line}");
    }
    project.ok(&format!("{UPDATE} --retry"));
    assert_eq!([up("web"), up("web:3")], ["2", "3"]);

    drop(registry);
    project.ok("down");
    project.write(&format!("\n  web: {{image: {REGISTRY}/web}}"));
    assert_reports(&project, 1, "up -d", "accept that copy with '--pull never'");
    project.ok("up -d --pull never");
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn up_starts_the_images_of_a_restored_backup() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "\n  web: {image: ~/web, pull_policy: missing, volumes: ['./data:/data']}",
    );
    release_dated(&project, "web", 1);
    project.ok("up -d");
    project.ok("backup ../backup");
    release_dated(&project, "web", 2);
    project.ok(UPDATE);
    for removal in ["down", "down --rmi all"] {
        [removal, "restore --force ../backup", "up -d", "up -d"]
            .iter()
            .for_each(|it| _ = project.ok(it));
        assert_eq!(version(&project, "web"), "1", "{removal}");
    }
    project.ok(UPDATE);
    assert_eq!(version(&project, "web"), "2");
}

#[test]
fn a_return_to_latest_needs_no_build_dates() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    for name in ["web:2", "web"] {
        release(&project, name, 2, "");
        project.write(&format!("\n  web: {{image: '{REGISTRY}/{name}'}}"));
        project.ok("up -d");
        assert_eq!(version(&project, "web"), "2", "{name}");
    }
}

#[test]
fn a_repaired_migration_takes_its_server_along_and_a_rollback_follows_down() {
    let (cluster, _registry) = start(0);
    let project = project(
        &cluster,
        "
  web: {image: ~/web, depends_on: {job: {condition: service_completed_successfully}}}
  job: {image: ~/web, volumes: ['./data:/data'], environment: {JOB: 1}, restart: 'no'}",
    );
    let script =
        "if test $JOB; then echo job$V >>/data/log; test $V = 1 -o -e /data/ok$V; exit; fi";
    release(&project, "web", 1, script);
    project.ok("up -d");
    release(&project, "web", 2, script);
    assert_reports(&project, 1, FAILING_UPDATE, "The new images stay");
    project.ok("down");
    assert_reports(&project, 1, "update --rollback", "Run 'skep compose create'");
    ["create", "update --rollback --monitor 1", "up -d"].iter().for_each(|it| _ = project.ok(it));
    assert_eq!((version(&project, "web"), log(&project).matches("job2").count()), ("1".into(), 1));

    release(&project, "web", 3, script);
    assert_reports(&project, 1, FAILING_UPDATE, "The new images stay");
    fs::write(project.path("data/ok3"), "").unwrap();
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "3");
    assert_reports(&project, 0, "update --monitor 0", "Nothing to update");
}

#[test]
fn a_rollback_by_tag_holds_on_every_node() {
    let (cluster, _registry) = start(1);
    let (project, tag) = (project(&cluster, "\n  web: {image: ~/web}"), format!("{REGISTRY}/web"));
    release_dated(&project, "web", 1);
    project.ok("pull");
    project.node.ok(&["tag", &tag, "old"]);
    release_dated(&project, "web", 2);
    cluster.nodes.iter().for_each(|node| _ = node.ok(&["pull", &tag]));
    project.ok("up -d");
    project.node.ok(&["tag", "old", &tag]);
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "1");
    assert_ne!(tagged_version(&cluster.nodes[1], "web").as_deref(), Some("2"));
}

#[test]
fn a_failed_image_does_not_start_after_down() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    release(&project, "web", 2, "exit 3");
    project.ok("pull");
    assert_reports(&project, 1, FAILING_UPDATE, "have their previous images");
    assert_eq!(tagged_version(project.node, "web").unwrap(), "1");
    for lines in [&["down"][..], &["down", "pull"], &["down --rmi all"]] {
        lines.iter().for_each(|line| _ = project.ok(line));
        assert_eq!(project.ok("run --rm web $ echo $V"), "1", "{lines:?}");
        project.ok("up -d");
        assert_eq!(version(&project, "web"), "1", "{lines:?}");
    }
    project.write(&format!("\n  web: {{image: {REGISTRY}/web:latest}}"));
    project.node.ok(&["service", "rm", "app_web"]);
    assert_reports(&project, 0, "up -d --pull always", "the newer one has failed");
    assert_reports(&project, 1, UPDATE, "has failed before");

    project.ok("down -v");
    project.ok("pull");
    assert_eq!(project.ok("run --rm web $ echo $V"), "2");
}

#[test]
fn no_node_brings_back_an_older_image() {
    let (cluster, registry) = start(1);
    let on = |role| {
        format!(
            "\n  web: {{image: {REGISTRY}/web, deploy: {{placement: {{constraints: [node.role=={role}]}}}}}}"
        )
    };
    let project = project(&cluster, &on("worker"));
    let upgrade = |number: u32, lines: &[&str]| {
        release(&project, "web", number, "");
        lines.iter().for_each(|line| _ = project.ok(line));
        assert_eq!(version(&project, "web"), number.to_string(), "{lines:?}");
    };
    upgrade(1, &["up -d"]);
    upgrade(2, &["down --rmi all", "up -d"]);
    project.write(&on("manager"));
    project.ok("up -d");
    upgrade(3, &[UPDATE]);
    assert_ne!(tagged_version(&cluster.nodes[1], "web").as_deref(), Some("2"));
    cluster.nodes[1].ok(&["pull", &format!("{REGISTRY}/web")]);
    upgrade(4, &["down", "pull", "up -d"]);
    project.ok("down");
    project.node.wait("the prune", || {
        project.node.ok(&["system", "prune", "-af"]);
        tagged_version(project.node, "web").is_none().then_some(())
    });
    project.ok("up -d");
    assert_eq!(version(&project, "web"), "4");
    project.ok("down");
    drop(registry);
    project.ok("up -d --pull always");
    assert_eq!(version(&project, "web"), "4");
}

#[test]
fn a_loaded_image_that_is_gone_is_not_replaced_by_another_nodes() {
    let (cluster, _registry) = start(1);
    let project = project(
        &cluster,
        "\n  web: {<<: *box, image: '~/app:1', deploy: {placement: {constraints: [node.role==manager]}}}",
    );
    let name = format!("{REGISTRY}/app:1");
    let load = |n: usize, seed| {
        let archive = noise_archive(project.node, &name, seed, 8);
        cluster.nodes[n].ok(&["image", "load", "-qi", &archive]);
    };
    let image = || {
        project.node.api("/services/app_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
            .take()
    };
    load(0, 2);
    project.ok("up -d");
    let first = image();
    project.ok("down --rmi all");
    load(1, 1);
    assert_reports(&project, 1, "up -d", "build or load it on this node");
    load(0, 3);
    project.ok("up -d --pull always");
    assert_ne!(image(), first);
}

#[test]
fn removing_one_services_volumes_keeps_the_record_of_the_others() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  db: {image: ~/db, volumes: [/data]}\n  cache: *box");
    release(&project, "db", 1, "");
    for line in ["up -d", "down", "down -v cache"] {
        project.ok(line);
    }
    assert_eq!(project.node.api("/skep/removed-services?project=app").as_array().unwrap().len(), 2);
}

#[test]
fn the_last_image_of_a_removed_service_outlasts_its_tag() {
    let (cluster, _registry) = start(0);
    let project = project(&cluster, "\n  web: {image: ~/web}");
    release(&project, "web", 1, "");
    project.ok("up -d");
    let image = project.node.ok(&["image", "ls", "-q", &format!("{REGISTRY}/web")]);
    project.ok("down");
    let has_no_tasks = || project.node.api("/skep/tasks")["Tasks"].as_array().unwrap().is_empty();
    project.node.wait("the container's removal", || has_no_tasks().then_some(()));
    release(&project, "web", 2, "");
    project.ok("pull");
    // A prune asks the manager what the automatic removal does.
    project.node.ok(&["image", "prune", "-f"]);
    project.node.ok(&["image", "inspect", &image]);
    project.write("\n  other: *box");
    project.ok("up -d");
    project.node.ok(&["image", "prune", "-f"]);
    project.node.fails(&["image", "inspect", &image]);
}

#[test]
fn each_node_removes_the_images_that_updates_have_replaced() {
    let (cluster, _registry) = start(1);
    let project = project(&cluster, "\n  web: {image: ~/web, volumes: ['./data:/data']}");
    let (name, node) = (format!("{REGISTRY}/web"), project.node);
    for seed in [1, 2] {
        node.ok(&["image", "load", "-qi", &noise_archive(node, &format!("{name}:built"), seed, 8)]);
    }
    let count = |node: &Node| node.ok(&["image", "ls", "-aq"]).lines().count();
    let before = [0, 1].map(|n| count(&cluster.nodes[n]));
    for number in 1..=5 {
        release(&project, "web", number, "");
        project.ok(if number == 1 { "up -d" } else { "update --monitor 0" });
        let image = node.ok(&[
            "service",
            "inspect",
            "--format={{.Spec.TaskTemplate.ContainerSpec.Image}}",
            "app_web",
        ]);
        node.wait("the second copy", || {
            (cluster.nodes[1].skep(&["image", "inspect", &image]).code == 0).then_some(())
        });
    }
    for (node, before) in cluster.nodes.iter().zip(before) {
        node.wait("only the current and the previous image", || {
            (count(node) == before + 2).then_some(())
        });
    }
}

#[test]
fn an_unchanged_pull_reads_no_layer() {
    let (cluster, _registry) = start(0);
    let (project, image) =
        (project(&cluster, "\n  web: {image: ~/web}"), format!("{REGISTRY}/web"));
    push_archive(project.node, &noise_archive(project.node, "web:1", 1, 4 << 20), &image);
    project.ok("pull");
    let bytes_read = || {
        let io = fs::read_to_string(format!("/proc/{}/io", project.node.daemon_pid())).unwrap();
        io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).unwrap()
    };
    let start = bytes_read();
    project.ok("pull");
    let trusted = bytes_read() - start;
    project.node.ok(&["pull", &image]);
    let repaired = bytes_read() - start;
    assert!(trusted < 1_000_000 && repaired > 4 << 20, "{trusted} and {repaired} bytes");
}
