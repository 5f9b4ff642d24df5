//! `skep compose --progress json`, read as Ansible's `community.docker` reads it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::projects::Project;
use crate::cluster::Cluster;
use crate::compose_update::{REGISTRY, release, start};
use crate::node::Node;

/// Runs a command, and decodes each line of its standard error.
#[track_caller]
fn events(project: &Project<'_>, code: i32, line: &str) -> Vec<Value> {
    let output = project.exits(code, &format!("--ansi never --progress json {line}"));
    assert_eq!(output.out, "", "{line}");
    let decode = |text: &str| match serde_json::from_str(text) {
        Ok(event @ Value::Object(_)) => event,
        _ => panic!("{line} has printed {text:?}"),
    };
    output.err.lines().map(decode).collect()
}

/// The events that count as changes, each as `ID: TEXT`. That of a layer has the ID of its image.
#[track_caller]
fn changes(project: &Project<'_>, line: &str) -> BTreeSet<String> {
    let events = events(project, 0, line);
    let of_resources = events.iter().filter(|event| event["id"].is_string());
    let is_dry_run = line.contains("--dry-run");
    assert!(of_resources.clone().all(|it| (it["dry-run"] == true) == is_dry_run), "{events:?}");
    let describe = |event: &Value| match event["parent_id"].as_str() {
        Some(image) => format!("{image}: layer"),
        None => format!("{}: {}", event["id"].as_str().unwrap(), event["text"].as_str().unwrap()),
    };
    of_resources.filter(|event| event["status"] == "Working").map(describe).collect()
}

/// What a dry run must leave as it is.
fn cluster_state(node: &Node) -> [String; 5] {
    let specs =
        node.api("/services").as_array().unwrap().iter().map(|it| it["Spec"].to_string()).collect();
    let list = |kind| node.ok(&[kind, "ls", "-q"]);
    [specs, list("network"), list("volume"), list("config"), list("image")]
}

/// The dry run changes nothing, and reports the same changes as the command.
#[track_caller]
fn assert_changes(project: &Project<'_>, line: &str, expected: &[&str]) {
    let expected = BTreeSet::from_iter(expected.iter().map(|it| (*it).to_owned()));
    let before = cluster_state(project.node);
    assert_eq!(changes(project, &format!("{line} --dry-run")), expected, "{line} --dry-run");
    assert_eq!(cluster_state(project.node), before, "{line} --dry-run");
    assert_eq!(changes(project, line), expected, "{line}");
}

/// The command makes these changes, and no others when it is repeated.
#[track_caller]
fn assert_changes_once(project: &Project<'_>, line: &str, expected: &[&str]) {
    assert_changes(project, line, expected);
    assert_changes(project, line, &[]);
}

#[test]
fn each_command_reports_exactly_its_changes() {
    let node = Node::swarm();
    let file = |word: &str| {
        format!(
            "
  db: {{<<: *box, container_name: pg, volumes: ['data:/data']}}
  web: {{<<: *box, depends_on: [db], environment: [WORD={word}]}}
volumes: {{data: }}"
        )
    };
    let project = Project::new(&node, &file("one"));
    let created = [
        "Network app_default: Creating",
        "Container pg: Creating",
        "Container app-web-1: Creating",
    ];
    assert_changes_once(&project, "create", &created);
    let started = ["Container pg: Starting", "Container app-web-1: Starting"];
    assert_changes_once(&project, "up -d", &started);
    assert_changes(&project, "up -d --no-start", &[]);
    assert_changes(&project, "up --wait", &[]);
    let is_healthy = |it: &Value| it["id"] == "Container pg" && it["text"] == "Healthy";
    assert!(events(&project, 0, "up --wait").iter().any(is_healthy));

    project.write(&file("two"));
    let recreated = ["Container app-web-1: Recreate", "Container app-web-1: Starting"];
    assert_changes_once(&project, "up -d", &recreated);
    let scaled = ["Container app-web-2: Creating", "Container app-web-2: Starting"];
    assert_changes_once(&project, "up -d --scale web=2", &scaled);
    assert_changes_once(&project, "up -d", &["Container app-web-2: Removing"]);

    assert_changes(&project, "restart web", &["Container app-web-1: Restarting"]);
    let stopped = ["Container pg: Stopping", "Container app-web-1: Stopping"];
    assert_changes_once(&project, "stop", &stopped);
    assert_changes_once(&project, "start", &started);
    let removed = [
        "Network app_default: Removing",
        "Container pg: Removing",
        "Container app-web-1: Removing",
    ];
    assert_changes_once(&project, "down", &removed);
    project.ok("up -d db");
    let with_volume =
        ["Network app_default: Removing", "Container pg: Removing", "Volume app_data: Removing"];
    assert_changes_once(&project, "down --volumes", &with_volume);
    assert_changes_once(&project, "down --rmi all", &["Image busybox:1: Removing"]);
}

#[test]
fn warnings_errors_and_the_output_of_hooks_are_json() {
    let node = Node::swarm();
    let project = Project::new(
        &node,
        "
  web:
    <<: *box
    environment: [WORD=$UNSET]
    post_start: [{command: sh -c 'echo out; echo err >&2'}]
  broken: {<<: *box, profiles: [extra], command: absent}",
    );
    let printed = events(&project, 0, "up -d");
    let messages = |level: &str| {
        let of_level = printed.iter().filter(|event| event["level"] == level);
        Vec::from_iter(of_level.map(|event| event["msg"].as_str().unwrap()))
    };
    assert!(matches!(messages("warning")[..], [only] if only.contains("UNSET")), "{printed:?}");
    assert!(["out", "err"].iter().all(|it| messages("info").contains(it)), "{printed:?}");
    let of_web = printed.iter().filter(|event| event["id"] == "Container app-web-1");
    assert!(
        of_web.map(|it| &it["text"]).eq(&["Creating", "Created", "Starting", "Started"]),
        "{printed:?}"
    );

    for (line, cause) in [
        ("up -d broken", "service broken: "),
        ("stop typo", "no such service: typo"),
        ("-p Upper down", "invalid project name"),
    ] {
        let last = events(&project, 1, line).pop().unwrap();
        assert!(
            last["error"] == true && last["message"].as_str().unwrap().contains(cause),
            "{last}"
        );
    }
    let output = project.exits(0, "--progress json exec web $ echo raw >&2");
    assert!(output.err.ends_with("\nraw\n"), "{output:?}");
}

#[test]
fn a_pull_is_a_change_only_if_the_image_changes() {
    let (cluster, _registry) = start(0);
    let project = Project::new(&cluster.nodes[0], &format!("\n  web: {{image: {REGISTRY}/web}}"));
    let [pulling, layer] = ["Pulling", "layer"].map(|it| format!("Image {REGISTRY}/web: {it}"));
    // The second release differs only in its configuration, so the node has all of its layers.
    for (version, expected) in [(1, vec![pulling.clone(), layer.clone()]), (2, vec![layer])] {
        release(&project, "web", version, "");
        assert_eq!(changes(&project, "pull --dry-run"), [pulling.clone()].into());
        assert_eq!(changes(&project, "pull"), BTreeSet::from_iter(expected));
        assert_changes(&project, "pull", &[]);
        assert_changes(&project, "pull --policy missing", &[]);
    }
}

#[test]
fn a_new_standby_and_a_command_on_a_worker_are_changes() {
    let cluster = Cluster::swarm(&["worker"]);
    let file = |standby: &str| {
        format!(
            "
  db:
    <<: *box
    volumes: [{{type: volume, source: data, target: /data{standby}}}]
volumes: {{data: }}"
        )
    };
    let project = Project::new(&cluster.nodes[0], &file(""));
    let on_worker = Project::new(&cluster.nodes[1], &file(""));
    project.ok("up -d");
    project.ok(&format!("move --force {}", cluster.id(1)));
    project.write(&file(", x-skep: {standby: {interval: 1h}}"));
    for line in ["up -d --dry-run", "up -d"] {
        assert!(changes(&project, line).contains("standby:app_data: Creating"), "{line}");
    }
    project.node.wait("the first copy", || {
        (project.node.api("/skep/standbys")[0]["State"] == "current").then_some(())
    });
    assert_changes(&project, "up -d", &[]);

    assert_eq!(changes(&on_worker, "stop"), ["Container app-db-1: Stopping".to_owned()].into());
    assert_eq!(changes(&on_worker, "stop"), [].into());
    assert!(on_worker.exits(1, "start --dry-run").err.contains("needs a manager"));
    assert_eq!(on_worker.states(), "db=exited");
}
