//! Tests autolock: a locked manager keeps its tasks running and does nothing else until it is
//! unlocked.

use std::io::Write;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::cluster::Cluster;
use crate::node::{CommandOutput, Node, SKEP, pause, run_checked};

/// `skep unlock` with a line on standard input.
fn unlock(node: &Node, key: &str) -> CommandOutput {
    let mut command = node.command(SKEP);
    command.arg("unlock").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("skep unlock");
    writeln!(child.stdin.take().expect("stdin"), "{key}").expect("a line");
    CommandOutput::from_output(child.wait_with_output().expect("skep unlock"))
}

pub(crate) fn unlock_and_wait(node: &Node, key: &str) {
    let output = unlock(node, key);
    assert_eq!((output.code, output.out.as_str()), (0, ""), "{output:?}\n{}", node.daemon_log());
    node.wait("the node is a manager", || (node.skep(&["node", "ls"]).code == 0).then_some(()));
}

fn state(node: &Node) -> String {
    node.info()["Swarm"]["LocalNodeState"].as_str().unwrap_or_default().to_owned()
}

/// The key in what a command printed.
fn extract_key(output: &str) -> String {
    let mut args = output.split_whitespace();
    args.find(|arg| arg.starts_with("SWMKEY-1-")).expect("an unlock key").to_owned()
}

fn containers(node: &Node, service: &str) -> Vec<(String, String)> {
    let id_and_pid = |task: &serde_json::Value| {
        (task["ID"].to_string(), task["Status"]["ContainerStatus"]["PID"].to_string())
    };
    node.tasks(service, "running").iter().map(id_and_pid).collect()
}

const VAULT: &str = "node/vault";

#[test]
fn locked_manager_keeps_tasks_and_requires_its_key() {
    let mut node = Node::start();
    let output = node.ok(&["init", "--advertise-addr", "127.0.0.1", "--autolock"]);
    let key = extract_key(&output);
    assert!(node.data_root().join(VAULT).exists(), "init must create the vault");
    assert_eq!(node.ok(&["unlock-key", "-q"]), key);
    assert!(node.ok(&["info"]).contains("Autolock Managers: true"));
    assert!(node.fails(&["unlock"]).err.contains("Error: swarm is not locked"));
    node.ok(&["service", "create", "-d", "--name", "web", "-p", "8080:80", "skep/hello"]);
    node.wait_running("web", 1);
    let before = containers(&node, "web");
    node.wait("the service responds", || node.get("127.0.0.1:8080"));

    node.kill_daemon();
    node.start_daemon();
    assert_eq!(state(&node), "locked");
    assert!(node.ok(&["info"]).contains("Swarm: locked"));
    assert!(node.get("127.0.0.1:8080").is_some(), "a locked manager serves");
    let locked = "Swarm is encrypted and needs to be unlocked before it can be used.";
    for args in
        [&["service", "ls"][..], &["node", "ls"], &["unlock-key"], &["join-token", "worker"]]
    {
        let output = node.fails(args);
        assert!(output.err.contains(locked), "{args:?}: {output:?}");
    }
    assert!(node.fails(&["leave"]).err.contains("Swarm is encrypted and locked."));
    assert!(node.fails(&["init"]).err.contains("already part of a swarm"));
    let other = format!("SWMKEY-1-{}", "A".repeat(43));
    for wrong in [other.as_str(), "hunter2", ""] {
        let output = unlock(&node, wrong);
        assert_eq!(output.code, 1, "{output:?}");
        assert!(
            output.err.contains("swarm could not be unlocked: invalid key provided"),
            "{output:?}"
        );
        assert_eq!(state(&node), "locked");
    }
    unlock_and_wait(&node, &key);
    assert_eq!(node.wait_running("web", 1).len(), 1);
    assert_eq!(containers(&node, "web"), before, "containers were restarted");
    node.ok(&["service", "create", "-d", "--name", "more", "skep/hello"]);
    node.wait_running("more", 1);

    // After a rotation the old key no longer works.
    let output = node.ok(&["unlock-key", "--rotate"]);
    assert!(output.starts_with("Successfully rotated manager unlock key."), "{output}");
    let rotated_key = extract_key(&output);
    assert_ne!(rotated_key, key);
    node.stop_daemon();
    node.start_daemon();
    assert!(unlock(&node, &key).err.contains("invalid key provided"));
    unlock_and_wait(&node, &rotated_key);
    assert_eq!(containers(&node, "web"), before);

    // Disable autolock, then enable it again.
    assert_eq!(node.ok(&["update", "--autolock=false"]), "Swarm updated.");
    assert!(node.fails(&["unlock-key"]).err.contains("no unlock key is set"));
    assert!(node.fails(&["unlock-key", "--rotate"]).err.contains("autolock is not turned on"));
    node.stop_daemon();
    node.start_daemon();
    assert_eq!(state(&node), "active");
    let output = node.ok(&["swarm", "update", "--autolock"]);
    assert!(output.starts_with("Swarm updated.\n\nTo unlock a swarm manager"), "{output}");
    node.stop_daemon();
    node.start_daemon();
    assert_eq!(state(&node), "locked");
    // A locked node can leave without its key.
    node.ok(&["leave", "--force"]);
    assert_eq!(state(&node), "inactive");
    assert!(!node.data_root().join(VAULT).exists());
    node.ok(&["init", "--advertise-addr", "127.0.0.1"]);
}

#[test]
fn all_managers_lock_and_an_offline_one_gets_the_rotated_key() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    let key = extract_key(&cluster.nodes[0].ok(&["update", "--autolock=true"]));
    for node in &cluster.nodes {
        node.wait("the vault exists", || node.data_root().join(VAULT).exists().then_some(()));
    }
    // On a follower as well.
    assert_eq!(cluster.nodes[1].ok(&["unlock-key", "-q"]), key);
    cluster.nodes[0].ok(&[
        "service",
        "create",
        "-d",
        "--name",
        "web",
        "--mode",
        "global",
        "skep/hello",
    ]);
    cluster.nodes[0].wait_running("web", 3);
    let mut before = containers(&cluster.nodes[0], "web");
    before.sort();

    cluster.nodes[2].stop_daemon();
    let rotated_key = extract_key(&cluster.nodes[1].ok(&["unlock-key", "--rotate"]));
    cluster.nodes[2].start_daemon();
    assert_eq!(state(&cluster.nodes[2]), "locked");
    assert!(unlock(&cluster.nodes[2], &rotated_key).err.contains("invalid key provided"));
    let old = std::fs::read(cluster.nodes[2].data_root().join(VAULT)).expect("a vault");
    unlock_and_wait(&cluster.nodes[2], &key);
    let third = &cluster.nodes[2];
    third.wait("the node receives the rotated key", || {
        (std::fs::read(third.data_root().join(VAULT)).expect("a vault") != old).then_some(())
    });
    for node in &mut cluster.nodes {
        node.stop_daemon();
    }
    for node in &mut cluster.nodes {
        node.start_daemon();
        assert_eq!(state(node), "locked");
    }
    for node in &cluster.nodes[..2] {
        assert_eq!(unlock(node, &rotated_key).code, 0);
    }
    unlock_and_wait(&cluster.nodes[2], &rotated_key);
    for n in 0..3 {
        cluster.wait_state(0, n, "ready");
    }
    let mut after = containers(&cluster.nodes[0], "web");
    after.sort();
    assert_eq!(after, before, "containers were restarted");

    // Workers, including demoted managers, need no key.
    let id = cluster.id(2);
    cluster.nodes[0].ok(&["node", "demote", &id]);
    let third = &cluster.nodes[2];
    third.wait("the vault is removed", || (!third.data_root().join(VAULT).exists()).then_some(()));
    cluster.nodes[2].stop_daemon();
    cluster.nodes[2].start_daemon();
    assert_eq!(state(&cluster.nodes[2]), "active");
    cluster.wait_state(0, 2, "ready");
}

#[test]
fn locked_manager_routes_to_remote_tasks_across_restarts() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let first = &cluster.nodes[0];
    first.ok(&["update", "--autolock=true"]);
    first.wait("the vault exists", || first.data_root().join(VAULT).exists().then_some(()));
    let create = ["service", "create", "-d", "--name", "web", "-p", "8080:80"];
    first.ok(&[&create[..], &["--constraint", "node.role==worker", "skep/hello"]].concat());
    first.wait_running("web", 1);
    first.wait("the service responds", || first.get("127.0.0.1:8080"));
    for start in 1..=2 {
        cluster.nodes[0].stop_daemon();
        cluster.nodes[0].start_daemon();
        assert_eq!(state(&cluster.nodes[0]), "locked");
        // By then the proxy has a route table from this daemon run.
        let until = Instant::now() + Duration::from_secs(2);
        while Instant::now() < until {
            assert!(cluster.nodes[0].get("127.0.0.1:8080").is_some(), "start {start}");
            pause();
        }
    }
}

#[test]
fn promoted_manager_locks_but_workers_do_not() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let (key, id) =
        (extract_key(&cluster.nodes[0].ok(&["update", "--autolock=true"])), cluster.id(1));
    assert!(!cluster.nodes[1].data_root().join(VAULT).exists());
    cluster.nodes[0].ok(&["node", "promote", &id]);
    let second = &cluster.nodes[1];
    second.wait("the vault exists", || second.data_root().join(VAULT).exists().then_some(()));
    second.wait("the node is a manager", || (second.skep(&["node", "ls"]).code == 0).then_some(()));
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    assert_eq!(state(&cluster.nodes[1]), "locked");
    unlock_and_wait(&cluster.nodes[1], &key);
    cluster.nodes[0].wait("the demotion succeeds", || {
        (cluster.nodes[0].skep(&["node", "demote", &id]).code == 0).then_some(())
    });
    let second = &cluster.nodes[1];
    second
        .wait("the vault is removed", || (!second.data_root().join(VAULT).exists()).then_some(()));
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    assert_eq!(state(&cluster.nodes[1]), "active");
}

#[test]
fn address_assigned_while_locked_is_published_after_unlock() {
    let mut node = Node::start();
    let key = extract_key(&node.ok(&["init", "--advertise-addr", "127.0.0.1", "--autolock"]));
    let port = "target=80,published=8080,interface=late0";
    node.ok(&["service", "create", "-d", "--name", "web", "-p", port, "skep/hello"]);
    node.wait_running("web", 1);
    node.stop_daemon();
    node.start_daemon();
    // No IPv6 link-local address may follow, since its arrival would refresh the addresses.
    let script = "ip link add late0 type veth peer name late1 && \
                  ip link set late0 addrgenmode none up && ip addr add 192.0.2.7/32 dev late0";
    run_checked(node.command("sh").args(["-c", script]));
    unlock_and_wait(&node, &key);
    node.wait("the port opens on the new address", || node.get("192.0.2.7:8080"));
}
