//! Tests the names of containers, and `start` and `restart` through a service update.

use serde_json::json;

use crate::client::Docker;
use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node};

/// A service that exits with 0 at SIGTERM.
const BASE: &str = r#"
x-base: &base
  image: busybox:test
  pull_policy: never
  command: [sh, -c, "trap 'exit 0' TERM; echo ready; sleep 1000 & wait"]
services:"#;

pub(crate) const UP: &str = "compose -p app -f FILE up -d";
pub(crate) const DEPLOY: &str = "stack deploy -c FILE old";

pub(crate) fn start(roles: &[&str]) -> Cluster {
    let cluster = Cluster::swarm(roles);
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox:test"));
    cluster
}

/// Runs `command` on the first node, with a file that has `services`. `ON_n` places one on node n.
pub(crate) fn run(cluster: &Cluster, command: &str, services: &str) -> CommandOutput {
    let output = try_run(cluster, command, services);
    assert_eq!(output.code, 0, "{output:?}");
    output
}

pub(crate) fn try_run(cluster: &Cluster, command: &str, services: &str) -> CommandOutput {
    let mut text = format!("{BASE}{services}");
    for n in 0..cluster.nodes.len() {
        let placement =
            format!("deploy: {{placement: {{constraints: [node.id=={}]}}}}", cluster.id(n));
        text = text.replace(&format!("ON_{n}"), &placement);
    }
    let file = cluster.nodes[0].dir.join("compose.yaml");
    std::fs::write(&file, text).unwrap();
    let args = command.split(' ').map(|it| if it == "FILE" { file.to_str().unwrap() } else { it });
    cluster.nodes[0].skep(&args.collect::<Vec<_>>())
}

/// Repeats a script in a container until its output contains `text`, and returns that output.
pub(crate) fn wait_output(node: &Node, container: &str, script: &str, text: &str) -> String {
    node.wait(&format!("{script:?} prints {text:?} in {container}"), || {
        let output = node.skep(&["exec", container, "sh", "-c", script]);
        (output.code == 0 && output.out.contains(text)).then_some(output.out)
    })
}

pub(crate) fn inspect(node: &Node, name: &str, field: &str) -> String {
    node.ok(&["container", "inspect", "-f", &format!("{{{{{field}}}}}"), name])
}

#[test]
fn compose_names_are_shown_and_released_names_resolve() {
    let cluster = start(&["worker"]);
    let manager = &cluster.nodes[0];
    let services = "
  db: {<<: *base, container_name: database, ON_1}
  setup: {<<: *base, command: [echo, done]}
  web:
    <<: *base
    deploy: {replicas: 2}
    depends_on: {setup: {condition: service_completed_successfully}}";
    run(&cluster, UP, services);
    let id = inspect(manager, "database", ".Id");
    run(&cluster, "compose -p app -f FILE run -d db", services);
    for node in &cluster.nodes {
        for name in ["database", "app_db", "app_db.1", &format!("app_db.1.{id}")] {
            assert_eq!(inspect(node, name, ".Name"), "/database", "{name}");
            assert_eq!(node.ok(&["exec", name, "hostname"]), id[..12], "{name}");
        }
    }
    let listed = manager.ok(&["ps", "--format", "{{.Names}}"]);
    let mut names: Vec<_> = listed.lines().collect();
    names.sort_unstable();
    assert!(names[0].starts_with("app-db-run-"), "{names:?}");
    assert_eq!(names[1..], ["app-web-1", "app-web-2", "database"]);
    assert_eq!(manager.ok(&["logs", "app-setup-1"]), "done");
    let labels = &manager.api("/containers/app-web-2/json")["Config"]["Labels"];
    assert_eq!(labels["com.docker.compose.container-number"], json!("2"));
    for command in ["logs", "stop"] {
        let error = manager.fails(&[command, "app_web"]).err;
        assert!(error.contains("use one of app_web.1, app_web.2"), "{error}");
    }
    let processes = || ["app-web-1", "app-web-2"].map(|it| inspect(manager, it, ".State.Pid"));
    let before = processes();
    manager.ok(&["restart", "app-web-1"]);
    let after = processes();
    assert!(after[0] != before[0] && after[1] == before[1], "{before:?} {after:?}");
    for service in ["app_db", "app_web"] {
        assert_eq!(manager.ok(&["inspect", "-f", "{{.Spec.Name}}", service]), service);
    }
}

#[test]
fn an_older_stack_gets_its_container_names_without_a_restart() {
    let cluster = start(&[]);
    let manager = &cluster.nodes[0];
    let services = "
  db: {<<: *base, container_name: database}
  job: {<<: *base, container_name: once, command: [echo], deploy: {mode: replicated-job}}";
    run(&cluster, DEPLOY, services);
    for service in ["old_db", "old_job"] {
        manager.edit_service(service, |spec| spec["Deployment"]["ContainerName"] = "".into());
        manager.ok(&["service", "update", "-q", "--force", service]);
    }
    assert!(manager.fails(&["logs", "database"]).err.contains("No such container"));
    let id = inspect(manager, "old_db", ".Id");
    let iteration =
        || manager.api("/services/old_job")["JobStatus"]["JobIteration"]["Index"].as_u64().unwrap();
    let before = iteration();
    run(&cluster, "stack deploy --detach=false -c FILE old", services);
    assert_eq!(inspect(manager, "database", ".Name"), format!("/old_db.1.{id}"));
    assert_eq!(iteration(), before);
}

#[test]
fn a_slot_means_its_last_task_during_a_restart_delay() {
    let cluster = start(&[]);
    let manager = &cluster.nodes[0];
    let services = "
  loop:
    <<: *base
    command: [sh, -c, 'echo broken; exit 7']
    deploy: {restart_policy: {delay: 1h}}";
    run(&cluster, DEPLOY, services);
    manager.wait("the task fails", || manager.tasks("old_loop", "failed").pop());
    manager.wait("its successor waits", || manager.tasks("old_loop", "ready").pop());
    for name in ["old_loop.1", "old_loop"] {
        assert_eq!(manager.ok(&["logs", name]), "broken");
        assert_eq!(inspect(manager, name, ".State.ExitCode"), "7");
    }
}

#[test]
fn a_manager_starts_and_restarts_a_single_replica() {
    let cluster = start(&["worker"]);
    let (manager, docker) = (&cluster.nodes[0], Docker::on(&cluster.nodes[0]));
    run(&cluster, UP, "\n  near: {<<: *base, ON_0}\n  far: {<<: *base, ON_1}");
    for name in ["app-near-1", "app-far-1"] {
        let running = |starts: usize| {
            assert_eq!(inspect(manager, name, ".State.Status"), "running");
            let lines = || manager.ok(&["logs", name]).lines().count();
            manager.wait("the trap is set", || (lines() == starts).then_some(()));
            inspect(manager, name, ".Id")
        };
        let id = running(1);
        docker.ok(&["start", name]);
        assert_eq!(running(1), id);
        manager.ok(&["restart", name]);
        assert_eq!(running(2), id);
        manager.ok(&["restart", "-s", "KILL", name]);
        assert_eq!(running(3), id);
        manager.ok(&["stop", "-s", "KILL", name]);
        assert_eq!(inspect(manager, &id, ".State.ExitCode"), "137");
        docker.ok(&["start", &id]);
        assert_eq!(running(4), id);
    }
    manager.ok(&["compose", "-p", "app", "stop", "far"]);
    docker.ok(&["start", "app-far-1"]);
    assert_eq!(inspect(manager, "app-far-1", ".State.Status"), "running");
}

#[test]
fn container_ids_are_hexadecimal_also_after_a_restart() {
    let cluster = start(&[]);
    run(&cluster, UP, "\n  job: {<<: *base, command: [sleep, '1'], restart: always}");
    let node = &cluster.nodes[0];
    let ids = node.wait("the container has restarted", || {
        Some(node.ok(&["service", "ps", "-q", "--no-trunc", "app_job"]))
            .filter(|ids| ids.lines().count() > 1)
    });
    let listed = node.ok(&["ps", "-aq", "--no-trunc"]);
    assert!(!listed.is_empty());
    for id in ids.lines().chain(listed.lines()) {
        assert!(id.len() >= 12 && id.bytes().all(|it| it.is_ascii_hexdigit()), "{id}");
    }
}
