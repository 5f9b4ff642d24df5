//! An upgrade that skips release 0.10.0 is refused, unless the user has asked for it.
//!
//! `tests/long/upgrade/run.sh` repeats this with the binary of 0.9.0.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::json;
use skep_host::install::DIRECT_UPGRADE_FILE;

use super::released_data::{
    BACKUP_0_9, DATA_ROOT_0_1, DATA_ROOT_0_9, DATA_ROOT_0_10, STANDBY_ROOT_0_9, unpack,
    wait_for_oldest_level, with_stopped_node,
};
use crate::backups::cluster_file::with_passphrase;
use crate::node::{Node, SKEP, run_checked};
use crate::services::readback::assert_contains;

fn with_recording(archive: &str, test: impl FnOnce(Node) + Send) {
    with_stopped_node(|dir| unpack(archive, dir), test);
}

fn allow_direct_upgrade(node: &Node) {
    fs::write(node.data_root().join(DIRECT_UPGRADE_FILE), "").unwrap();
}

/// The name, size and change time of everything in a directory.
fn list_files(dir: &Path) -> String {
    let output = run_checked(Command::new("find").arg(dir).args(["-printf", "%p %s %C@\\n"]));
    String::from_utf8(output.stdout).unwrap()
}

/// The content of each file of the Raft log.
fn read_log(node: &Node) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(node.data_root().join("raft")).unwrap().map(|it| it.unwrap().path());
    paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Starts a daemon that must exit with `cause`, and with both ways to upgrade.
fn assert_refused(node: &mut Node, cause: &str) {
    fs::write(node.dir.join("daemon.log"), "").unwrap();
    node.spawn_daemon(&[]);
    node.wait("the daemon's exit", || {
        assert!(node.api_get("/_ping").is_err(), "the daemon has started");
        node.daemon_has_exited().then_some(())
    });
    node.kill_daemon();
    let log = node.daemon_log();
    let touch = format!("sudo touch {}", node.data_root().join(DIRECT_UPGRADE_FILE).display());
    for text in [cause, "install skep 0.10.0 on all nodes", "skep upgrade --finalize", &touch] {
        assert!(log.contains(text), "{text}: {log}");
    }
}

/// The cluster of 0.1.0 has one node, and that of 0.9.0 has two.
#[test]
fn a_manager_refuses_an_old_store_unchanged_until_the_user_allows_a_direct_upgrade() {
    for (archive, level) in [(DATA_ROOT_0_1, 1), (DATA_ROOT_0_9, 12)] {
        with_recording(archive, |mut node| {
            let before = list_files(&node.data_root());
            assert_refused(&mut node, &format!("the swarm is at feature level {level},"));
            assert_eq!(list_files(&node.data_root()), before);

            allow_direct_upgrade(&node);
            node.start_daemon();
            wait_for_oldest_level(&node);
            assert!(!node.data_root().join(DIRECT_UPGRADE_FILE).exists());

            // The worker has not been upgraded yet, and containers may run now.
            node.stop_daemon();
            node.start_daemon();
        });
    }
}

#[test]
fn a_direct_upgrade_waits_until_the_old_containers_have_stopped() {
    with_recording(DATA_ROOT_0_9, |mut node| {
        allow_direct_upgrade(&node);
        // The daemon recognises a shim by its arguments.
        fs::write(node.dir.join("shim"), "read -r line").unwrap();
        let mut shim = Command::new("sh");
        shim.current_dir(&node.dir).arg("shim").arg(node.data_root().join("tasks/1/exit"));
        let mut shim = shim.stdin(Stdio::piped()).spawn().unwrap();
        assert_refused(&mut node, "of an older release still run here");

        drop(shim.stdin.take());
        shim.wait().unwrap();
        node.start_daemon();
    });
}

#[test]
fn a_worker_refuses_to_start_beside_the_proxy_of_an_old_release() {
    with_recording(STANDBY_ROOT_0_9, |mut node| {
        fs::create_dir_all(node.exec_root()).unwrap();
        let mut proxy = node.command(SKEP);
        proxy.args(["proxy", "--detach", "--build", "0.9.0-1-2.3", "--control"]);
        proxy.arg(node.exec_root().join("proxy.sock")).arg("--log");
        run_checked(proxy.arg(node.exec_root().join("proxy.log")));
        let before = list_files(&node.data_root());
        assert_refused(&mut node, "of an older release still run here");
        assert_eq!(list_files(&node.data_root()), before);

        run_checked(Command::new("kill").args(["-KILL", &node.proxy_pid().to_string()]));
        node.wait("the proxy's exit", || node.proxy_pids().is_empty().then_some(()));
        node.start_daemon();
    });
}

#[test]
fn a_manager_at_level_13_does_not_cut_off_a_worker_of_0_9() {
    // This is the state after `upgrade --finalize` on a manager of 0.10.0.
    with_recording(DATA_ROOT_0_9, |mut node| {
        allow_direct_upgrade(&node);
        node.start_daemon();
        wait_for_oldest_level(&node);
        let worker = node.ok(&["node", "ls", "-f", "role=worker", "--format", "{{.Hostname}}"]);
        let forget_this_release = |node: &mut Node| {
            node.stop_daemon();
            fs::remove_file(node.data_root().join("node/daemon-level")).unwrap();
        };
        forget_this_release(&mut node);
        let log = read_log(&node);
        assert_refused(&mut node, &format!("a release before 0.10.0: {worker} "));
        assert!(read_log(&node) == log, "the refusing daemon has changed the Raft log");

        allow_direct_upgrade(&node);
        node.start_daemon();
        let id = node.ok(&["node", "ls", "-f", "role=worker", "--quiet"]);
        node.ok(&["node", "rm", "--force", &id]);
        forget_this_release(&mut node);
        node.start_daemon();
    });
}

#[test]
fn a_data_root_of_0_10_and_a_restored_old_backup_need_no_permission() {
    with_recording(DATA_ROOT_0_10, |mut node| node.start_daemon());

    let mut node = Node::start();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join(BACKUP_0_9);
    let restore = with_passphrase(&node, &["restore", file.to_str().unwrap()]);
    let restore = restore.each_ref().map(String::as_str);
    node.ok(&[&restore[..], &["--advertise-addr", "127.0.0.1"]].concat());
    node.stop_daemon();
    node.start_daemon();
    wait_for_oldest_level(&node);
}

#[test]
fn the_api_serves_an_old_command_only_what_its_upgrade_needs() {
    let node = Node::swarm();
    let get = |agent: &str, path: &str| {
        let mut curl = node.command("curl");
        curl.args(["-si", "-A", agent, "--unix-socket"]).arg(node.socket());
        let output = run_checked(curl.arg(format!("http://localhost{path}")));
        String::from_utf8(output.stdout).unwrap()
    };
    for agent in ["skep/0.9.0 level/12", "skep/0.6.0"] {
        let response = get(agent, "/services");
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
        assert!(response.contains("needs 0.10.0 or later"), "{response}");
        for path in ["/_ping", "/version", "/skep/upgrade"] {
            assert!(get(agent, path).starts_with("HTTP/1.1 200"), "{agent}: {path}");
        }
    }
    assert!(get("skep/0.10.0 level/13", "/services").starts_with("HTTP/1.1 200"));
}

#[test]
fn the_command_of_0_10_reads_and_writes_state_as_labels() {
    let node = Node::swarm();
    let call = |path: &str, body: &[&str]| -> serde_json::Value {
        let mut curl = node.command("curl");
        curl.args(["-sf", "-A", "skep/0.10.0 level/13", "--unix-socket"]).arg(node.socket());
        curl.args(["-H", "Content-Type: application/json"]).args(body);
        serde_json::from_slice(&run_checked(curl.arg(format!("http://localhost{path}"))).stdout)
            .unwrap()
    };
    let spec = json!({
        "Name": "db",
        "Labels": {"team": "a", "skep.pre_stop": r#"[{"Cmd":["sync"]}]"#},
        "TaskTemplate": {"ContainerSpec": {"Image": "busybox:test", "Labels": {"skep.expose": "80"}}},
        "Mode": {"Replicated": {"Replicas": 0}},
    });
    call("/services/create", &["-d", &spec.to_string()]);
    let typed = json!({
        "Deployment": {"PreStop": [{"Cmd": ["sync"]}]},
        "TaskTemplate": {"ContainerSpec": {"Expose": ["80"]}},
    });
    let stored = &node.api("/services/db")["Spec"];
    assert_contains(stored, &typed, "db");
    assert_eq!(stored["Labels"], json!({"team": "a"}));
    assert_contains(&call("/services/db", &[])["Spec"], &spec, "db");
}
