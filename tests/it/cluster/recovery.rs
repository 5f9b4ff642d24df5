//! Tests quorum loss: writes fail, and one surviving manager can force a new cluster.

use std::collections::BTreeMap;

use super::history::scan_live_tasks;
use super::{Cluster, address};
use crate::node::Node;

/// Process ids of a service's containers on a node, by task.
fn pids(node: &Node, service: &str, node_id: &str) -> BTreeMap<String, u64> {
    let tasks = node.tasks(service, "running").into_iter();
    let local = tasks.filter(|task| task["NodeID"] == node_id);
    let pid = |task: &serde_json::Value| task["Status"]["ContainerStatus"]["PID"].as_u64();
    local.map(|task| (task["ID"].to_string(), pid(&task).expect("a process"))).collect()
}

#[test]
fn forced_recovery_keeps_containers_running() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    let create = ["service", "create", "--detach", "--mode", "global", "--name"];
    let create_args = |name| [&create[..], &[name, "skep/hello"]].concat();
    cluster.nodes[0].ok(&create_args("web"));
    cluster.nodes[0].wait_running("web", 3);
    let (survivor, third) = (cluster.id(0), cluster.id(2));
    let before = pids(&cluster.nodes[0], "web", &survivor);
    assert_eq!(before.len(), 1);
    let refused = cluster.nodes[0].fails(&["init", "--advertise-addr", &address(0)]);
    assert!(refused.err.contains("already part of a swarm"), "{refused:?}");

    // The two others are permanently lost.
    for n in [1, 2] {
        cluster.set_link(n, "down");
        cluster.nodes[n].kill_daemon();
    }
    let refused = cluster.nodes[0].fails(&create_args("more"));
    let text = "The swarm does not have a leader. Unreachable managers: ";
    assert!(refused.err.contains(text), "{refused:?}");

    let output = cluster.nodes[0].ok(&["init", "--force-new-cluster"]);
    assert!(
        output.contains("is now a manager") && output.contains("skep join --token"),
        "{output}"
    );
    let first = &cluster.nodes[0];
    first.ok(&create_args("more"));
    first.wait("the task runs on the survivor", || {
        (!pids(first, "more", &survivor).is_empty()).then_some(())
    });
    assert_eq!(pids(first, "web", &survivor), before, "the container was restarted");
    let managers = first.ok(&["node", "ls", "--filter", "role=manager", "-q"]);
    assert_eq!(managers, survivor);

    // One of the lost managers returns and learns its new role.
    cluster.set_link(1, "up");
    cluster.nodes[1].start_daemon();
    let [first, second, _third] = &cluster.nodes[..] else { panic!("three nodes") };
    second.wait("the node is a worker", || {
        (second.info()["Swarm"]["ControlAvailable"] == false).then_some(())
    });
    cluster.wait_state(0, 1, "ready");
    let returned = cluster.id(1);
    first.wait("both services run on the returned node", || {
        let running = pids(first, "web", &returned).len() + pids(first, "more", &returned).len();
        (running == 2).then_some(())
    });

    // The other is promoted before it returns. Its log from the old epoch is invalid.
    cluster.nodes[0].ok(&["node", "promote", &third]);
    cluster.set_link(2, "up");
    cluster.nodes[2].start_daemon();
    cluster.nodes[0].wait("the node is a voter", || {
        let node = cluster.nodes[0].api(&format!("/nodes/{third}"));
        (node["ManagerStatus"]["Reachability"] == "reachable").then_some(())
    });
    cluster.nodes[2].wait("the node has the new epoch's services", || {
        let services = cluster.nodes[2].api("/services");
        (services.as_array().is_some_and(|all| all.len() == 2)).then_some(())
    });
}

#[test]
fn old_leader_follows_the_recovered_manager() {
    let cluster = Cluster::swarm(&["manager"]);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    first.ok(&["service", "create", "--detach", "--mode", "global", "--name", "web", "skep/hello"]);
    first.wait_running("web", 2);
    let other = cluster.id(0);
    let before = pids(first, "web", &other);

    // Its daemon keeps running and waits for a quorum that no longer exists.
    cluster.set_link(0, "down");
    let leaderless = "does not have a leader";
    second.wait("writes fail without a quorum", || {
        let output = second.skep(&["service", "update", "--detach", "--label-add", "a=b", "web"]);
        output.err.contains(leaderless).then_some(())
    });
    second.ok(&["init", "--force-new-cluster"]);
    cluster.set_link(0, "up");
    first.wait("the node is a worker", || {
        (first.info()["Swarm"]["ControlAvailable"] == false).then_some(())
    });
    cluster.wait_state(1, 0, "ready");
    second.wait_running("web", 2);
    assert_eq!(pids(second, "web", &other), before, "the container was restarted");
}

/// One manager is partitioned and forces a new cluster, while the others keep their quorum.
#[test]
fn live_quorum_is_notified_of_a_forced_recovery() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    first.ok(&["service", "create", "--detach", "--mode", "global", "--name", "web", "skep/hello"]);
    first.wait_running("web", 3);
    let removed = cluster.id(2);
    cluster.set_link(0, "down");
    first.wait("writes fail without a quorum", || {
        let output = first.skep(&["service", "update", "--detach", "--label-add", "a=b", "web"]);
        output.err.contains("does not have a leader").then_some(())
    });
    first.ok(&["init", "--force-new-cluster"]);
    first.wait("a lost manager is removed", || {
        (first.skep(&["node", "rm", "--force", &removed]).code == 0).then_some(())
    });

    // The others also commit writes, and get manager certificates issued after the recovery.
    let renewals = || second.daemon_log().matches("this node has a new certificate").count();
    let before = renewals();
    second.wait("the others have a leader", || {
        (second.skep(&["ca", "--rotate", "--detach"]).code == 0).then_some(())
    });
    second.wait("another certificate", || (renewals() > before).then_some(()));
    assert_eq!(second.info()["Swarm"]["ControlAvailable"], true);

    cluster.set_link(0, "up");
    second.wait("the node is a worker", || {
        (second.info()["Swarm"]["ControlAvailable"] == false).then_some(())
    });
    cluster.wait_state(0, 1, "ready");
    let exec_roots = [third.exec_root()];
    third.wait("the removed node stops its tasks", || {
        scan_live_tasks(&exec_roots).is_empty().then_some(())
    });
    third.wait("the removed node is no manager, also after a restart", || {
        let is_worker = third.info()["Swarm"]["ControlAvailable"] == false;
        (is_worker && third.data_root().join("raft/retired").exists()).then_some(())
    });
    first.wait_running("web", 2);
}
