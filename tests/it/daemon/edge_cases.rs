//! Tests failures other than crashes: a second daemon on the same directories, leaving a swarm
//! during task creation, corrupt files, a proxy that temporarily cannot start, and many writers on
//! a full disk.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use crate::budgets::{rounds, time_budget};
use crate::node::{Node, run_checked};
use crate::services::lifecycle::{kill, task_pid};

fn start_web(node: &Node) -> serde_json::Value {
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    let task = node.wait_running("web", 1).remove(0);
    node.wait("a response", || node.get("127.0.0.1:8080"));
    task
}

#[test]
fn a_second_daemon_on_an_exec_root_is_refused_and_touches_nothing() {
    let node = Node::swarm();
    let task = start_web(&node);
    let output = node
        .command(crate::node::SKEP)
        .args(["daemon", "--data-root"])
        .arg(node.dir.join("other"))
        .arg("--exec-root")
        .arg(node.exec_root())
        .output()
        .expect("daemon");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(!output.status.success(), "{text}");
    assert!(text.contains("another skep daemon") && text.contains("--exec-root"), "{text}");
    assert_eq!(task_pid(&node.wait_running("web", 1)[0]), task_pid(&task));
    assert!(node.get("127.0.0.1:8080").is_some());
}

#[test]
fn leave_during_task_creation_removes_all_tasks() {
    for wait in ["0.1", "0.5", "1"] {
        let node = Node::swarm();
        node.ok(&[
            "service",
            "create",
            "-q",
            "-d",
            "--name",
            "many",
            "--replicas",
            "30",
            "skep/hello",
        ]);
        run_checked(std::process::Command::new("sleep").arg(wait));
        node.ok(&["leave", "--force"]);
        // Dropping the node also checks for leftovers. This checks what a user sees.
        let tasks = std::fs::read_dir(node.exec_root().join("tasks")).expect("tasks").count();
        assert_eq!(tasks, 0, "after {wait} s");
    }
}

#[test]
fn corrupt_task_record_is_rebuilt_and_container_keeps_running() {
    let mut node = Node::swarm();
    let task = start_web(&node);
    let record = node.data_root().join("tasks").join(task["ID"].as_str().expect("id")).join("task");
    let original = std::fs::read(&record).expect("record");
    for damage in ["flipped", "truncated", "missing"] {
        node.stop_daemon();
        let mut bytes = original.clone();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 0x55;
        match damage {
            "flipped" => std::fs::write(&record, &bytes).expect("record"),
            "truncated" => std::fs::write(&record, &original[..middle]).expect("record"),
            _ => std::fs::remove_file(&record).expect("record"),
        }
        node.start_daemon();
        assert_eq!(task_pid(&node.wait_running("web", 1)[0]), task_pid(&task), "{damage}");
        node.wait_for_log("from the Raft log");
        assert!(std::fs::metadata(&record).is_ok_and(|meta| meta.len() > 100), "{damage}");
        assert!(node.get("127.0.0.1:8080").is_some());
    }
}

#[test]
fn a_log_without_an_identity_is_not_touched() {
    let mut node = Node::swarm();
    let task = start_web(&node);
    node.stop_daemon();
    let (identity, backup) =
        (node.data_root().join("node/identity"), node.data_root().join("node/aside"));
    std::fs::rename(&identity, &backup).expect("rename");
    node.spawn_daemon(&[]);
    node.wait("the daemon exits", || node.daemon_has_exited().then_some(()));
    node.kill_daemon();
    assert!(node.daemon_log().contains("node/identity is missing"), "{}", node.daemon_log());
    std::fs::rename(&backup, &identity).expect("rename");
    node.start_daemon();
    assert_eq!(task_pid(&node.wait_running("web", 1)[0]), task_pid(&task));
}

#[test]
fn corrupt_essential_file_is_named_in_the_error() {
    let mut node = Node::swarm();
    let task = start_web(&node);
    node.stop_daemon();
    for name in ["node/identity", "raft/log.key"] {
        let path = node.data_root().join(name);
        let original = std::fs::read(&path).expect(name);
        let mut bytes = original.clone();
        *bytes.last_mut().expect("bytes") ^= 1;
        std::fs::write(&path, bytes).expect(name);
        node.spawn_daemon(&[]);
        node.wait("the daemon exits", || node.daemon_has_exited().then_some(()));
        node.kill_daemon();
        let log = node.daemon_log();
        assert!(log.contains(&format!("{name} is damaged")), "{name}: {log}");
        std::fs::write(&path, original).expect(name);
    }
    node.start_daemon();
    assert_eq!(task_pid(&node.wait_running("web", 1)[0]), task_pid(&task));
}

#[test]
fn a_proxy_that_cannot_be_started_is_tried_again() {
    let mut node = Node::swarm();
    node.stop_daemon();
    let (program, backup) = (node.dir.join("skep-copy"), node.dir.join("skep-aside"));
    run_checked(node.command("cp").arg(crate::node::SKEP).arg(&program));
    node.program.clone_from(&program);
    node.start_daemon();
    start_web(&node);
    std::fs::rename(&program, &backup).expect("rename");
    kill(node.proxy_pid());
    node.wait("the proxy cannot be started", || {
        node.daemon_log().contains("cannot run").then_some(())
    });
    std::fs::rename(&backup, &program).expect("rename");
    node.wait("the port responds again", || node.get("127.0.0.1:8080"));
    assert_eq!(node.wait_running("web", 1)[0]["Status"]["Err"], serde_json::Value::Null);
}

#[test]
fn log_recovers_after_concurrent_writes_on_a_full_disk() {
    let node = Node::start_on_small_disk(60 << 20);
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
    let ballast = node.data_root().join("ballast");
    // Use specs of several KB, so that the log soon needs another block.
    let label = "x".repeat(6_000);
    for round in 0..rounds(1, 4) {
        node.fill_disk(&ballast);
        let names: Vec<String> = (0..20).map(|n| format!("r{round}n{n}")).collect();
        let mut writers: Vec<_> = names
            .iter()
            .map(|name| {
                node.command("sh")
                    .args(["-c", r#"for i in 1 2 3 4 5 6; do "$0" service create -q -d --replicas 0 --label "a=$1" --name "$2-$i" --no-resolve-image unused; done; exit 0"#])
                    .args([crate::node::SKEP, &label, name])
                    .stdout(Stdio::null())
                    .stderr(Stdio::null())
                    .spawn()
                    .expect("sh")
            })
            .collect();
        // Free the space while the writers are still running.
        node.wait("no space left", || {
            let output = node.skep(&["service", "create", "-d", "--replicas", "0", "skep/hello"]);
            output.err.contains("no space left").then_some(())
        });
        std::fs::remove_file(&ballast).expect("ballast");
        for writer in &mut writers {
            writer.wait().expect("sh");
        }
        node.ok(&[
            "service",
            "create",
            "-q",
            "-d",
            "--replicas",
            "0",
            "--name",
            &format!("after{round}"),
            "--no-resolve-image",
            "unused",
        ]);
    }
    assert!(!node.daemon_log().contains("does not follow the log"), "{}", node.daemon_log());
}

#[test]
fn daemon_raises_nofile_limit_and_containers_keep_the_default() {
    let mut node = Node::swarm();
    node.load_busybox("busybox:test");
    node.stop_daemon();
    // Simulate a shell with custom limits.
    let wrapper = node.dir.join("limited");
    let text = format!("exec prlimit --nofile=600:5000 {} \"$@\"", crate::node::quoted_skep());
    crate::upgrades::install::script(&node, &wrapper, &text);
    node.program = wrapper;
    node.start_daemon();
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", node.daemon_pid()));
    let limits = limits.expect("limits");
    let files = limits.lines().find(|line| line.starts_with("Max open files")).expect("a line");
    let fields: Vec<_> = files.split_whitespace().collect();
    assert_eq!(fields[3..5], ["5000", "5000"], "{files}");
    let script = "echo $(ulimit -Sn) $(ulimit -Hn); exec sleep 1000";
    let create = ["service", "create", "-q", "-d", "--name", "app", "busybox:test"];
    node.ok(&[&create[..], &["sh", "-c", script]].concat());
    node.wait_running("app", 1);
    let output = node.wait("its limits", || {
        let logs = node.ok(&["service", "logs", "--raw", "app"]);
        Some(logs).filter(|logs| !logs.is_empty())
    });
    assert_eq!(output, "1024 5000");
}

#[test]
fn pulls_from_a_dead_registry_do_not_hold_up_a_clean_stop() {
    let mut node = Node::start();
    let netns = Path::new("/run/netns").join(&node.netns);
    // The listener never accepts, so requests get no response.
    let dead =
        crate::net::in_netns(&netns, || TcpListener::bind("127.0.0.1:5000")).expect("listen");
    let pull = |n| {
        let mut pull = node.command(crate::node::SKEP);
        pull.args(["pull", &format!("127.0.0.1:5000/nobody:{n}")]);
        pull.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("pull")
    };
    let pulls: Vec<_> = (0..6).map(pull).collect();
    node.wait("the daemon connects to the registry", || {
        let output = node.command("ss").args(["-Htn", "dport = :5000"]).output().expect("ss");
        (output.stdout.split(|byte| *byte == b'\n').count() > 2).then_some(())
    });
    let elapsed = node.stop_daemon();
    time_budget(elapsed, Duration::from_secs(5));
    for mut pull in pulls {
        assert!(!pull.wait().expect("pull").success());
    }
    drop(dead);
}

#[test]
fn service_with_a_stalled_pull_is_removed_promptly() {
    let node = Node::swarm();
    let netns = Path::new("/run/netns").join(&node.netns);
    // The listener never accepts, so requests get no response.
    let dead =
        crate::net::in_netns(&netns, || TcpListener::bind("127.0.0.1:5000")).expect("listen");
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "127.0.0.1:5000/nobody:1"]);
    node.wait("the task waits for its image", || {
        let output = node.command("ss").args(["-Htn", "dport = :5000"]).output().expect("ss");
        (!output.stdout.is_empty() && node.tasks("web", "preparing").len() == 1).then_some(())
    });
    let start = std::time::Instant::now();
    node.ok(&["service", "rm", "web"]);
    node.wait("its task is gone", || {
        node.api("/tasks").as_array().is_some_and(Vec::is_empty).then_some(())
    });
    // A request to such a registry takes 30 s to time out and is then retried.
    time_budget(start.elapsed(), Duration::from_secs(20));
    drop(dead);
}

#[test]
fn a_damaged_list_of_volumes_loses_no_volume() {
    let node = Node::swarm();
    let mount = "type=volume,source=data,target=/data";
    node.ok(&["service", "create", "-q", "-d", "--name", "web", "--mount", mount, "skep/hello"]);
    let task = node.wait_running("web", 1).remove(0);
    let list =
        node.data_root().join("tasks").join(task["ID"].as_str().expect("id")).join("volumes");
    let bytes = std::fs::read(&list).expect("list");
    for damaged in [Vec::new(), [&bytes[..bytes.len() - 1], b"x"].concat()] {
        std::fs::write(&list, damaged).expect("write");
        let output = node.fails(&["volume", "rm", "data"]);
        assert!(output.err.contains(list.to_str().expect("path")), "{output:?}");
        let output = node.fails(&["volume", "prune", "-f", "-a"]);
        assert!(output.err.contains(list.to_str().expect("path")), "{output:?}");
        assert_eq!(node.ok(&["volume", "ls", "-q"]), "data");
    }
    std::fs::write(&list, bytes).expect("write");
    assert!(node.fails(&["volume", "rm", "data"]).err.contains("volume is in use"));
}

/// Members of the socket's group can traverse the parent directories and use the socket.
#[test]
fn socket_group_can_access_only_the_socket() {
    let node = Node::start();
    let mode =
        |path: &Path| std::fs::metadata(path).expect("metadata").permissions().mode() & 0o777;
    assert_eq!(mode(&node.exec_root()), 0o711);
    std::os::unix::fs::chown(node.socket(), None, Some(65_534)).expect("chown");
    std::fs::set_permissions(node.socket(), std::fs::Permissions::from_mode(0o660)).expect("chmod");
    let version = |group: &str| {
        let mut skep = node.command("setpriv");
        skep.args(["--reuid", "65533", "--regid", group, "--clear-groups", crate::node::SKEP]);
        skep.arg("version").output().expect("version").status.success()
    };
    assert!(version("65534"), "a member of the group");
    assert!(!version("65533"), "somebody else");
    for entry in std::fs::read_dir(node.exec_root()).expect("list").flatten() {
        let metadata = entry.metadata().expect("metadata");
        let is_open = metadata.mode() & 0o007 != 0 && !entry.path().ends_with("tasks");
        assert!(!is_open || metadata.mode() & 0o002 == 0, "{:?}", entry.path());
    }
}

#[test]
fn a_stalled_log_neither_stalls_the_event_loop_nor_loses_its_lines() {
    let mut node = Node::swarm();
    node.stop_daemon();
    let path = node.dir.join("daemon.log");
    std::fs::remove_file(&path).unwrap();
    run_checked(node.command("mkfifo").arg(&path));
    let mut options = std::fs::File::options();
    options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK);
    let mut pipe = options.open(&path).unwrap();
    node.spawn_daemon(&[]);
    std::fs::remove_file(&path).unwrap();
    node.wait_ready();
    node.ok(&["network", "create", "before"]);

    while pipe.write(b".").is_ok() {}
    node.ok(&["system", "shutdown"]);
    let mut log = String::new();
    node.wait("the line is written", || {
        pipe.read_to_string(&mut log).unwrap_err();
        log.contains("the host is shutting down").then_some(())
    });
    node.wait("the daemon exits", || node.daemon_has_exited().then_some(()));
}
