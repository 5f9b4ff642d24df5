//! Tests failed joins, retried joins and joins configured in a file.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Cluster, address};
use crate::budgets::time_budget;
use crate::node::{Node, SKEP, run_checked};

/// A program that runs until this is dropped.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        if let Err(err) = self.0.kill().and_then(|()| self.0.wait().map(drop)) {
            eprintln!("cannot stop a helper process: {err}");
        }
    }
}

fn spawn_guarded(mut command: Command) -> ChildGuard {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
    ChildGuard(command.spawn().expect("a program"))
}

/// Asserts that a join fails promptly with this reason and leaves no state.
fn assert_join_fails(node: &Node, args: &[&str], reason: &str) {
    let start = Instant::now();
    let output = node.fails(&[&["join"], args].concat());
    assert!(output.err.contains(reason), "{reason}: {output:?}");
    time_budget(start.elapsed(), Duration::from_secs(20));
    for file in ["identity", "certificate", "managers"] {
        assert!(!node.data_root().join("node").join(file).exists(), "{reason}: {file}");
    }
}

#[test]
fn foreign_token_worker_and_non_node_give_distinct_errors() {
    let cluster = Cluster::new(4);
    let [first, other, third, worker] = &cluster.nodes[..] else { panic!("four nodes") };
    first.ok(&["init", "--advertise-addr", &address(0)]);
    other.ok(&["init", "--advertise-addr", &address(1)]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    let foreign = other.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--token", &token, &address(0)]);

    let reason = "the join token is not for the swarm at 10.9.0.1:2377";
    assert_join_fails(third, &["--token", &foreign, &address(0)], reason);
    // The error is permanent, so `--retry` does not wait.
    assert_join_fails(third, &["--retry", "--token", &foreign, &address(0)], reason);
    assert_join_fails(
        third,
        &["--retry", "--token", &token, &address(3)],
        "is a worker (use a manager's address)",
    );
    let mut web = first.command("busybox");
    web.args(["nc", "-ll", "-p", "8080", "-e", "busybox", "echo", "HTTP/1.0 400 Bad Request"]);
    let _web = spawn_guarded(web);
    let mut silent = first.command("busybox");
    silent.args(["nc", "-l", "-p", "8081"]);
    let _silent = spawn_guarded(silent);
    first.wait("both listen", || {
        let listening = first.command("ss").args(["-Hltn"]).output().expect("ss").stdout;
        let listening = String::from_utf8_lossy(&listening).into_owned();
        (listening.contains(":8080") && listening.contains(":8081")).then_some(())
    });
    let reason = "the server at 10.9.0.1:8080 is not a manager of a skep swarm";
    assert_join_fails(third, &["--token", &token, "10.9.0.1:8080"], reason);
    assert_join_fails(
        third,
        &["--token", &token, "10.9.0.1:8081"],
        "10.9.0.1:8081 accepted the connection",
    );
    assert_eq!((cluster.states(0).len(), cluster.states(1).len()), (2, 1), "a node was added");
}

#[test]
fn host_with_two_addresses_must_choose_one() {
    let cluster = Cluster::new(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    let ip = |args: &[&str]| run_checked(first.command("ip").args(args));
    ip(&["link", "add", "wlan0", "type", "bridge"]);
    ip(&["addr", "add", "192.168.7.5/24", "dev", "wlan0"]);
    ip(&["link", "set", "wlan0", "up"]);
    let output = first.fails(&["init"]);
    let reason = "could not choose an IP address to advertise since this system has multiple addresses on \
               different interfaces (";
    assert!(
        output.err.contains(reason) && output.err.contains("192.168.7.5 on wlan0"),
        "{output:?}"
    );
    assert!(output.err.ends_with(" - specify one with --advertise-addr\n"), "{output:?}");
    ip(&["link", "set", "wlan0", "down"]);
    ip(&["link", "set", "wlan0", "name", "docker0"]);
    ip(&["link", "set", "docker0", "up"]);
    let output = first.ok(&["init"]);
    assert!(output.contains(&format!(" {}:2377\n", address(0))), "{output}");
    let token = first.ok(&["join-token", "-q", "worker"]);
    run_checked(second.command("ip").args(["link", "add", "wlan0", "type", "bridge"]));
    let output =
        second.fails(&["join", "--advertise-addr", "wlan0", "--token", &token, &address(0)]);
    assert!(output.err.contains("interface wlan0 has no address yet"), "{output:?}");
    run_checked(second.command("ip").args(["link", "del", "wlan0"]));
    // A join needs no choice, because the manager sees the source address.
    second.ok(&["join", "--token", &token, &address(0)]);
}

#[test]
fn join_from_file_waits_for_the_manager() {
    let mut cluster = Cluster::new(2);
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    let printed = cluster.nodes[0].ok(&["join-token", "worker"]);
    cluster.nodes[0].stop_daemon();
    let second = &cluster.nodes[1];
    let file = second.dir.join("join");
    std::fs::write(&file, printed).expect("a file");
    let mut join = second.command(SKEP);
    join.args(["join", "--retry", &format!("@{}", file.display())]);
    let mut join = join.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("skep");
    let mut output = std::io::BufReader::new(join.stderr.take().expect("stderr"));
    let mut line = String::new();
    std::io::BufRead::read_line(&mut output, &mut line).expect("a line");
    assert!(line.contains("cannot connect to 10.9.0.1:2377"), "{line}");
    cluster.nodes[0].start_daemon();
    assert!(join.wait().expect("skep").success());
    cluster.wait_state(0, 1, "ready");
    // The managers use this as the permanent record that the node has joined.
    let expected = [env!("CARGO_PKG_VERSION"); 2].join("\n");
    cluster.nodes[0].wait("both nodes report their version", || {
        let versions = cluster.nodes[0].ok(&["node", "ls", "--format", "{{.EngineVersion}}"]);
        (versions == expected).then_some(())
    });

    // The swarm information shown on a worker.
    let swarm = cluster.nodes[1].info()["Swarm"].clone();
    assert_eq!(swarm["NodeAddr"], address(1), "{swarm}");
    assert_eq!(swarm["RemoteManagers"][0]["Addr"], "10.9.0.1:2377", "{swarm}");
    assert_eq!(swarm["RemoteManagers"][0]["NodeID"], cluster.id(0), "{swarm}");
}

#[test]
fn swarm_initialized_offline_can_be_joined_later() {
    let cluster = Cluster::new(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    run_checked(first.command("ip").args(["link", "del", "eth0"]));
    let output = first.ok(&["init"]);
    assert!(
        output.contains("This host has no network address yet") && !output.contains("--token"),
        "{output}"
    );
    first.ok(&["service", "create", "-d", "--name", "web", "--publish", "80:80", "skep/hello"]);
    first.wait_running("web", 1);

    cluster.attach_interface(0);
    let line = first.wait("the node advertises its address", || {
        let output = first.ok(&["join-token", "worker"]);
        let line = output.lines().find(|line| line.contains("skep join"))?.trim().to_owned();
        line.ends_with(" 10.9.0.1:2377").then_some(line)
    });
    // New networks must not overlap the host's current LAN.
    let error = first.wait("the LAN subnet is reserved", || {
        let created = first.skep(&["network", "create", "--subnet", "10.9.0.0/16", "lan"]);
        if created.code == 0 {
            first.ok(&["network", "rm", "lan"]);
        }
        Some(created.err).filter(|err| !err.is_empty())
    });
    assert!(error.contains("10.9.0.0/24, which node "), "{error}");
    second.ok(&line.split(' ').skip(1).collect::<Vec<_>>());
    cluster.wait_state(0, 1, "ready");
    second.wait("the remote task responds", || second.get("127.0.0.1:80"));
}

#[test]
fn ipv6_only_network_works() {
    let cluster = Cluster::new(3);
    for (n, node) in cluster.nodes.iter().enumerate() {
        let ip = |args: &str| run_checked(node.command("ip").args(args.split(' ')));
        ip("addr flush dev eth0");
        ip(&format!("-6 addr add fd00:9::{}/64 dev eth0 nodad", n + 1));
    }
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let output = first.ok(&["init"]);
    assert!(output.contains(" [fd00:9::1]:2377"), "{output}");
    for (node, role) in [(second, "worker"), (third, "manager")] {
        let token = first.ok(&["join-token", "-q", role]);
        node.ok(&["join", "--token", &token, "[fd00:9::1]:2377"]);
    }
    for n in 1..=3 {
        cluster.wait_ready_at(0, &format!("fd00:9::{n}"));
    }
    first.ok(&["service", "create", "-d", "--name", "web", "--publish", "80:80", "skep/hello"]);
    first.wait_running("web", 1);
    for node in &cluster.nodes {
        node.wait("the published port responds", || node.get("127.0.0.1:80"));
    }
    // Gossip has converged too.
    let file = second.data_root().join("node/gossip");
    second.wait("two addresses", || {
        std::fs::metadata(&file).is_ok_and(|file| file.len() >= 90).then_some(())
    });
}
