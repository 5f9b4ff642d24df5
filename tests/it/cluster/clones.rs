//! Two machines with one identity, as after copying the card of a board that has joined.

use super::{Cluster, address};
use crate::node::{Node, run_checked};

/// A swarm with these further roles, and a last host that is in no swarm.
fn swarm_with_spare(roles: &[&str]) -> Cluster {
    Cluster::new(roles.len() + 2).into_swarm(roles)
}

/// Gives the last host the data root of node `original`, and starts it.
fn start_copy(cluster: &mut Cluster, original: usize) {
    let from = cluster.nodes[original].data_root();
    let copy = cluster.nodes.last_mut().unwrap();
    copy.stop_daemon();
    std::fs::remove_dir_all(copy.data_root()).expect("data root");
    run_checked(copy.command("cp").arg("-a").args([from, copy.data_root()]));
    copy.start_daemon();
}

fn wait_for_alarm(manager: &Node, places: &str) {
    manager.wait("the check reports the clone", || {
        let check = manager.skep(&["check", "--cluster"]);
        let text = Vec::from_iter(check.out.split_whitespace()).join(" ");
        let is_reported = text.contains("two machines are") && text.contains(places);
        (check.code == 1 && is_reported && text.contains("skep leave --force")).then_some(())
    });
}

#[test]
fn a_cloned_worker_fails_the_check_until_the_copy_leaves() {
    let mut cluster = swarm_with_spare(&["worker"]);
    start_copy(&mut cluster, 1);
    let [manager, _, copy] = &cluster.nodes[..] else { panic!("three nodes") };
    wait_for_alarm(manager, "at 10.9.0.2 and at 10.9.0.3");
    for node in [manager, copy] {
        assert!(node.skep(&["info"]).err.contains("two machines are"));
    }
    cluster.wait_ready_at(0, &address(1));

    copy.ok(&["leave", "--force"]);
    copy.ok(&["join", "--token", &manager.ok(&["join-token", "-q", "worker"]), &address(0)]);
    cluster.wait_ready_at(0, &address(2));
    cluster.wait_ready_at(0, &address(1));
    manager.wait("the alarm ends", || {
        (!manager.skep(&["info"]).err.contains("two machines are")).then_some(())
    });
}

#[test]
fn clones_behind_one_address_fail_the_check() {
    let mut cluster = swarm_with_spare(&["worker"]);
    let rules = "table ip router { chain input { type nat hook input priority 100; \
                 ip saddr 10.9.0.3 snat to 10.9.0.2; }; }";
    run_checked(cluster.nodes[0].command("nft").arg(rules));
    start_copy(&mut cluster, 1);
    wait_for_alarm(&cluster.nodes[0], "both behind 10.9.0.2");
    run_checked(cluster.nodes[0].command("nft").arg("delete table ip router"));
}

#[test]
fn a_clone_of_the_leader_fails_the_check_on_another_manager() {
    let mut cluster = swarm_with_spare(&["manager", "manager"]);
    let leader = &cluster.nodes[0];
    leader.wait("three voters", || {
        let states = leader.ok(&["node", "ls", "--format", "{{.ManagerStatus}}"]);
        (states.matches("Reachable").count() == 2).then_some(())
    });
    start_copy(&mut cluster, 0);
    wait_for_alarm(&cluster.nodes[1], "at 10.9.0.1 and at 10.9.0.4");
}
