//! End-to-end tests of health checks.

use std::path::PathBuf;

use crate::busybox::busybox_archive_with;
use crate::node::{Node, process_with};

/// Returns the host path of a task's root file system.
fn rootfs(node: &Node, task: &serde_json::Value) -> PathBuf {
    let id = task["ID"].as_str().expect("an id");
    node.exec_root().join("tasks").join(id).join("rootfs")
}

fn create(node: &Node, name: &str, flags: &[&str], command: &[&str]) {
    let head = ["service", "create", "-q", "-d", "--name", name, "--restart-delay", "1s"];
    node.ok(&[&head[..], flags, &["busybox:test"], command].concat());
}

fn task_error(task: &serde_json::Value) -> String {
    task["Status"]["Err"].as_str().unwrap_or_default().to_owned()
}

#[test]
fn task_serves_when_healthy_and_is_replaced_when_unhealthy() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let check = [
        "--health-cmd",
        "echo >> /tmp/probes; test -e /tmp/ok || { echo unwell; exit 1; }",
        "--health-interval",
        "1s",
        "--health-retries",
        "2",
        "--health-start-period",
        "10m",
        "--health-start-interval",
        "500ms",
        "-p",
        "8080:80",
    ];
    create(&node, "web", &check, &["httpd", "-f", "-p", "80", "-h", "/www"]);
    let task = node.wait("the task starts", || node.tasks("web", "starting").pop());
    node.wait("failed probes exceed the retry limit", || {
        let probes = std::fs::read_to_string(rootfs(&node, &task).join("tmp/probes"));
        (probes.unwrap_or_default().len() > 2).then_some(())
    });
    assert_eq!(node.tasks("web", "starting").len(), 1);
    assert_eq!(node.get("127.0.0.1:8080"), None, "not in the rotation");
    std::fs::write(rootfs(&node, &task).join("tmp/ok"), "").expect("a file");
    let running = node.wait_running("web", 1);
    assert_eq!(running[0]["ID"], task["ID"]);
    node.wait("the task responds", || node.get("127.0.0.1:8080"));

    std::fs::remove_file(rootfs(&node, &task).join("tmp/ok")).expect("a file");
    let failed = node.wait("the task fails", || node.tasks("web", "failed").pop());
    assert_eq!(failed["ID"], task["ID"]);
    let expected = "dockerexec: unhealthy container (its health check exited with 1: unwell)";
    assert!(task_error(&failed).ends_with(expected), "{failed}");
    let next = node.wait("the replacement starts", || node.tasks("web", "starting").pop());
    std::fs::write(rootfs(&node, &next).join("tmp/ok"), "").expect("a file");
    node.wait("the replacement responds", || node.get("127.0.0.1:8080"));
}

#[test]
fn hung_probe_fails_and_orphaned_probes_are_killed() {
    let mut node = Node::swarm();
    node.load_busybox("busybox:test");
    let hanging_check =
        |seconds: &'static str| ["--health-cmd", seconds, "--health-interval", "1s"];
    let short_timeout = ["--health-timeout", "1s", "--health-retries", "1"];
    create(
        &node,
        "late",
        &[&hanging_check("sleep 5241")[..], &short_timeout].concat(),
        &["sleep", "1000"],
    );
    let failed = node.wait("the task fails", || node.tasks("late", "failed").pop());
    let expected = "dockerexec: unhealthy container (its health check took more than 1 s; if it \
                    needs more time to start, raise start_period (--health-start-period))";
    assert!(task_error(&failed).ends_with(expected), "{failed}");
    node.ok(&["service", "rm", "late"]);

    create(
        &node,
        "long",
        &[&hanging_check("sleep 5242")[..], &["--health-timeout", "10m"]].concat(),
        &["sleep", "1000"],
    );
    let probe = node.wait("a probe", || process_with(&["sleep 5242"]));
    node.kill_daemon();
    node.start_daemon();
    let gone = || (!std::path::Path::new(&format!("/proc/{probe}")).exists()).then_some(());
    node.wait("the orphaned probe is killed", gone);
    assert_eq!(node.tasks("long", "starting").len(), 1, "the container must keep running");
    node.ok(&["service", "rm", "long"]);
    node.wait("no probe is left", || process_with(&["sleep 5242"]).is_none().then_some(()));
}

#[test]
fn hung_probes_do_not_block_other_tasks() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    // More replicas than can start concurrently.
    let hang = [
        "--replicas",
        "8",
        "--health-cmd",
        "echo > /tmp/probed; sleep 5243",
        "--health-interval",
        "1s",
        "--health-timeout",
        "10m",
    ];
    create(&node, "hang", &hang, &["sleep", "1000"]);
    node.wait("every task is probed", || {
        let tasks = node.tasks("hang", "starting");
        let probed = |task: &&serde_json::Value| rootfs(&node, task).join("tmp/probed").exists();
        (tasks.iter().filter(probed).count() == 8).then_some(())
    });
    create(&node, "well", &["--health-cmd", "true", "--health-interval", "1s"], &["sleep", "1000"]);
    node.wait_running("well", 1);
}

#[test]
fn the_images_check_is_run_unless_it_is_turned_off_or_replaced() {
    let node = Node::swarm();
    let tarball = node.dir.join("checked.tar");
    let second = 1_000_000_000;
    let check = serde_json::json!({
        "Test": ["CMD", "false"], "Interval": second, "Timeout": second, "Retries": 1,
    });
    busybox_archive_with(&tarball, "busybox:test", &node.dir, &check);
    node.ok(&["image", "load", "-q", "-i", tarball.to_str().expect("path")]);
    create(&node, "image", &[], &["sleep", "1000"]);
    let failed = node.wait("the task fails", || node.tasks("image", "failed").pop());
    assert!(task_error(&failed).contains("unhealthy container"), "{failed}");
    create(&node, "own", &["--health-cmd", "true"], &["sleep", "1000"]);
    node.wait_running("own", 1);
    create(&node, "off", &["--no-healthcheck"], &["sleep", "1000"]);
    node.wait_running("off", 1);
}

#[test]
fn update_waits_for_new_task_to_be_healthy() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    let flags = [
        "--health-cmd",
        "test -e /tmp/$WHAT",
        "--health-interval",
        "500ms",
        "--health-start-period",
        "10m",
        "--health-start-interval",
        "500ms",
        "--update-order",
        "start-first",
        "--update-monitor",
        "1s",
        "-e",
        "WHAT=one",
    ];
    create(&node, "web", &flags, &["sleep", "1000"]);
    let first = node.wait("the task starts", || node.tasks("web", "starting").pop());
    std::fs::write(rootfs(&node, &first).join("tmp/one"), "").expect("a file");
    node.wait_running("web", 1);
    node.ok(&["service", "update", "-q", "-d", "--env-add", "WHAT=two", "web"]);
    let second = node.wait("the new task starts", || node.tasks("web", "starting").pop());
    assert_eq!(node.wait_running("web", 1)[0]["ID"], first["ID"], "the old task must run");
    assert_eq!(node.api("/services/web")["UpdateStatus"]["State"], "updating");
    std::fs::write(rootfs(&node, &second).join("tmp/two"), "").expect("a file");
    node.wait("the update is done", || {
        (node.api("/services/web")["UpdateStatus"]["State"] == "completed").then_some(())
    });
    assert_eq!(node.wait_running("web", 1)[0]["ID"], second["ID"]);
}
