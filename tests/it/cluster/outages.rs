//! Tests that short outages and full disks cost a service as little as possible.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use super::{Cluster, address, task_nodes};
use crate::daemon::crash_recovery::power_cut;
use crate::node::Node;

/// The IDs of the tasks of `web` that run and are desired to.
fn desired_tasks(manager: &Node) -> BTreeSet<String> {
    let tasks = manager.tasks("web", "running").into_iter();
    let desired = tasks.filter(|task| task["DesiredState"] == "running");
    desired.map(|task| task["ID"].to_string()).collect()
}

/// Runs `web` with one task on the manager and one on the worker, and returns the tasks.
fn start_web(manager: &Node) -> BTreeSet<String> {
    manager.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "skep/hello"]);
    manager.wait_running("web", 2);
    desired_tasks(manager)
}

fn wait_for_replacement(cluster: &Cluster) {
    let (manager, id) = (&cluster.nodes[0], cluster.id(0));
    manager.wait("both replicas run on the manager", || {
        (task_nodes(manager, "web") == [id.clone(), id.clone()]).then_some(())
    });
    assert_eq!(manager.ok(&["service", "ls", "--format", "{{.Replicas}}"]), "2/2");
}

#[test]
fn a_returning_task_stays_and_its_replacement_goes() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let before = start_web(manager);
    cluster.set_link(1, "down");
    wait_for_replacement(&cluster);
    cluster.set_link(1, "up");
    manager.wait_running("web", 2);
    assert_eq!(desired_tasks(manager), before);
}

#[test]
fn a_rebooted_task_does_not_displace_its_replacement() {
    let mut cluster = Cluster::swarm(&["worker"]);
    start_web(&cluster.nodes[0]);
    cluster.set_link(1, "down");
    power_cut(&mut cluster.nodes[1]);
    wait_for_replacement(&cluster);
    cluster.reattach_interface(1);
    cluster.nodes[1].start_daemon();
    let manager = &cluster.nodes[0];
    manager.wait_running("web", 2);
    assert_eq!(task_nodes(manager, "web"), [cluster.id(0), cluster.id(0)]);
}

#[test]
fn a_manager_without_a_carrier_moves_nothing() {
    let cluster = Cluster::swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    let before = start_web(manager);
    cluster.set_link(0, "down");
    cluster.wait_state(0, 1, "unknown");
    // With a carrier, the worker would be Down after 1.2 s.
    thread::sleep(Duration::from_secs(2));
    cluster.set_link(0, "up");
    cluster.wait_state(0, 1, "ready");
    assert_eq!(manager.ok(&["service", "ps", "-q", "web"]).lines().count(), 2);
    assert_eq!(desired_tasks(manager), before);
}

#[test]
fn a_task_leaves_a_disk_that_has_just_filled() {
    let cluster = Cluster::from_nodes(vec![Node::start(), Node::start_on_small_disk(400 << 20)]);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.ok(&["init", "--advertise-addr", &address(0)]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    worker.ok(&["join", "--token", &token, &address(0)]);
    cluster.wait_state(0, 1, "ready");
    let set_manager = |availability| {
        manager.ok(&["node", "update", "--availability", availability, &cluster.id(0)])
    };
    set_manager("pause");
    let label = "com.docker.stack.namespace=app";
    manager.ok(&["service", "create", "-d", "--name", "web", "--label", label, "skep/hello"]);
    manager.wait_running("web", 1);
    set_manager("active");
    worker.fill_disk(&worker.data_root().join("ballast"));
    // A stack's service otherwise stays with the node of its previous task.
    manager.ok(&["service", "update", "-d", "--force", "web"]);
    manager.wait("the new task runs on the manager", || {
        (task_nodes(manager, "web") == [cluster.id(0)]).then_some(())
    });
    assert_eq!(manager.tasks("web", "rejected").len(), 0);
}
