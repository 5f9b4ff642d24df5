//! Tests nodes that restart after other nodes have changed address.

use std::fs;

use super::{Cluster, address};
use crate::node::{Node, quoted_skep};
use crate::security::trust::gossip_keys;
use crate::upgrades::install::script;

/// Runs the daemon with its own hostname and hosts file.
pub(crate) fn set_hostname(node: &mut Node, name: &str) {
    node.stop_daemon();
    let (program, hosts) = (node.dir.join("daemon.sh"), node.dir.join("hosts"));
    fs::write(&hosts, "").expect("hosts");
    let text = format!(
        "exec unshare --uts --mount sh -c 'busybox hostname {name} && \
         mount --bind {hosts} /etc/hosts && exec \"$@\"' sh {skep} \"$@\"",
        skep = quoted_skep(),
        hosts = hosts.display()
    );
    script(node, &program, &text);
    node.program = program;
    node.start_daemon();
}

#[test]
fn nodes_that_have_all_moved_find_each_other_by_their_names() {
    let mut cluster = Cluster::new(3);
    let names = ["pi-1", "pi-2", "pi-3"];
    for (node, hostname) in cluster.nodes.iter_mut().zip(names) {
        set_hostname(node, hostname);
    }
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    for (n, role) in [(1, "manager"), (2, "worker")] {
        let token = cluster.nodes[0].ok(&["join-token", "-q", role]);
        cluster.nodes[n].ok(&["join", "--token", &token, &address(0)]);
        cluster.wait_state(0, n, "ready");
    }
    let listed = cluster.nodes[0].ok(&["node", "ls", "--format", "{{.Hostname}}"]);
    assert!(names.iter().all(|name| listed.contains(name)), "{listed}");
    for node in &mut cluster.nodes {
        node.stop_daemon();
    }
    let new_address = |n: usize| format!("10.9.0.{}", 100 + n);
    let hosts: String = (0..3).map(|n| format!("{} {}\n", new_address(n), names[n])).collect();
    for n in 0..3 {
        cluster.change_address(n, &address(n), &new_address(n));
        fs::write(cluster.nodes[n].dir.join("hosts"), &hosts).expect("hosts");
    }
    for node in &mut cluster.nodes {
        node.start_daemon();
    }
    for n in 0..3 {
        cluster.wait_ready_at(0, &new_address(n));
    }
}

/// The node has an outdated gossip key and outdated manager addresses.
#[test]
fn offline_node_rejoins_after_key_rotation_and_manager_move() {
    let mut cluster = Cluster::swarm(&["worker", "worker", "worker"]);
    cluster.nodes[1].stop_daemon();
    let (removed, third) = (cluster.id(3), &cluster.nodes[2]);
    let old = third.wait("keys", || gossip_keys(third));
    cluster.nodes[0].ok(&["node", "rm", "--force", &removed]);
    // The new key is distributed first and then becomes the only key.
    third.wait("only the new key remains", || {
        let (count, key) = gossip_keys(third)?;
        (count == 1 && key != old.1).then_some(())
    });
    assert_eq!(gossip_keys(&cluster.nodes[1]), Some(old));
    cluster.nodes[0].stop_daemon();
    cluster.change_address(0, &address(0), "10.9.0.100");
    cluster.nodes[0].start_daemon();
    cluster.nodes[1].start_daemon();
    cluster.wait_ready_at(0, &address(1));
}

#[test]
fn worker_restarts_after_its_original_manager_is_gone() {
    let mut cluster = Cluster::swarm(&["manager", "manager", "worker"]);
    cluster.nodes[3].wait("the worker has stored all managers", || {
        let count = cluster.nodes[3].info()["Swarm"]["RemoteManagers"].as_array()?.len();
        (count == 3).then_some(())
    });
    cluster.nodes[3].stop_daemon();
    cluster.set_link(0, "down");
    cluster.nodes[0].kill_daemon();
    cluster.nodes[3].start_daemon();
    cluster.wait_ready_at(1, &address(3));
}

#[test]
fn a_node_that_was_off_while_its_only_manager_was_replaced_comes_back() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    let [old, new] = [cluster.id(0), cluster.id(1)];
    cluster.nodes[2].stop_daemon();
    cluster.nodes[0].ok(&["node", "promote", &new]);
    cluster.nodes[1].wait("the new manager is a voter", || {
        let node = cluster.nodes[1].api(&format!("/nodes/{new}"));
        (node["ManagerStatus"]["Reachability"] == "reachable").then_some(())
    });
    cluster.nodes[1].wait("the old manager is demoted", || {
        (cluster.nodes[1].skep(&["node", "demote", &old]).code == 0).then_some(())
    });
    cluster.nodes[0].wait("the node is a worker", || {
        (cluster.nodes[0].info()["Swarm"]["ControlAvailable"] == false).then_some(())
    });
    cluster.nodes[0].stop_daemon();
    cluster.nodes[2].start_daemon();
    cluster.wait_ready_at(1, &address(2));
}
