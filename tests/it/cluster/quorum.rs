//! Tests membership: quorum protection, removed and cloned nodes, and node labels.

use std::fs::File;
use std::process::Stdio;

use super::history::scan_live_tasks;
use super::{Cluster, address, task_nodes};
use crate::node::SKEP;

#[test]
fn a_demotion_that_needs_a_promoted_node_says_to_wait_for_it() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let [old, new] = [0, 1].map(|n| cluster.id(n));
    // The promotion cannot complete without the node's daemon.
    cluster.nodes[1].kill_daemon();
    cluster.nodes[0].ok(&["node", "promote", &new]);
    let refusal = cluster.nodes[0].fails(&["node", "demote", &old]).err;
    let advice = "is still becoming a manager. Wait until 'skep node ls' shows it as Reachable";
    assert!(refusal.contains("loss of quorum") && refusal.contains(advice), "{refusal}");

    cluster.nodes[1].start_daemon();
    let manager = &cluster.nodes[0];
    manager.wait("the promotion", || {
        let states = manager.ok(&["node", "ls", "--format", "{{.ManagerStatus}}"]);
        states.contains("Reachable").then_some(())
    });
    manager.ok(&["node", "demote", &old]);
}

#[test]
fn commands_cannot_break_quorum() {
    let cluster = Cluster::swarm(&["manager", "manager"]);
    let [first, second, _] = &cluster.nodes[..] else { panic!("three nodes") };
    let ids = [cluster.id(0), cluster.id(1), cluster.id(2)];
    let leaving =
        "You are attempting to leave the swarm on a node that is participating as a manager.";
    let warned = |out: &str| out.contains("Without a Raft quorum your swarm will be inaccessible");

    second.wait("leaving would keep the quorum", || {
        let output = second.fails(&["leave"]);
        assert!(output.err.contains(leaving), "{output:?}");
        (!warned(&output.err)).then_some(())
    });
    let output = first.fails(&["node", "rm", "--force", &ids[1]]);
    assert!(output.err.contains("It must be demoted to worker before removal"), "{output:?}");

    cluster.set_link(2, "down");
    cluster.wait_state(0, 2, "down");
    first.wait("the unreachable manager is detected", || {
        second.fails(&["leave"]).err.contains("leaves 1 managers out of 3").then_some(())
    });
    let output = first.fails(&["node", "demote", &ids[1]]);
    let reason = "can't remove member from the raft: this would result in a loss of quorum";
    assert!(output.err.contains(reason), "{output:?}");
    // The unreachable manager is not needed for quorum.
    first.ok(&["node", "demote", &ids[2]]);
    first.wait("the removal succeeds", || {
        (first.skep(&["node", "rm", "--force", &ids[2]]).code == 0).then_some(())
    });
    let output = second.fails(&["leave"]);
    assert!(output.err.contains("leaves 1 managers out of 2"), "{output:?}");
    assert!(output.err.contains(&format!("skep node demote {}", ids[1])), "{output:?}");
    second.ok(&["node", "demote", &ids[1]]);
    // This works whether or not its new credentials have arrived.
    second.ok(&["leave"]);
    cluster.wait_state(0, 1, "down");
    let output = first.fails(&["node", "demote", &ids[0]]);
    assert!(
        output.err.contains("attempting to demote the last manager of the swarm"),
        "{output:?}"
    );
    let output = first.fails(&["leave"]);
    assert!(
        output.err.contains("Removing the last manager erases all current state"),
        "{output:?}"
    );
    assert_eq!(cluster.states(0).len(), 2, "{} is still listed", address(1));
    cluster.set_link(2, "up");
}

#[test]
fn the_leader_of_two_managers_demotes_itself_and_leaves() {
    let cluster = Cluster::swarm(&["manager"]);
    let (leader, id) = (&cluster.nodes[0], cluster.id(0));
    leader.wait("both managers vote", || {
        leader.fails(&["leave"]).err.contains("leaves 1 managers out of 2").then_some(())
    });

    cluster.set_link(1, "down");
    leader.wait("the refusal names a remedy for the lost quorum", || {
        leader.fails(&["leave"]).err.contains("'skep takeover'").then_some(())
    });
    cluster.set_link(1, "up");
    let leader = leader.wait("a leader is elected", || {
        let status = leader.skep(&["node", "inspect", "-f", "{{.ManagerStatus.Leader}}", &id]);
        (status.code == 0).then(|| usize::from(status.out.trim() != "true"))
    });
    cluster.wait_state(leader, 1 - leader, "ready");

    cluster.nodes[leader].ok(&["node", "demote", &cluster.id(leader)]);
    cluster.nodes[leader].ok(&["leave"]);
    cluster.wait_state(1 - leader, leader, "down");
}

#[test]
fn manager_without_a_leader_reports_local_info() {
    let mut cluster = Cluster::swarm(&["manager"]);
    cluster.nodes[1].kill_daemon();
    let node = &cluster.nodes[0];
    let info = node.wait("info reports the missing leader", || {
        Some(node.ok(&["info"])).filter(|info| info.contains("  Error: "))
    });
    for line in ["  Is Manager: true", "  Node Address: 10.9.0.1", " OSType: linux"] {
        assert!(info.contains(line), "{line} is missing in\n{info}");
    }
}

#[test]
fn a_waiting_command_outlasts_a_loss_of_the_quorum() {
    let mut cluster = Cluster::swarm(&["manager"]);
    let first = &cluster.nodes[0];
    first.wait("two voters", || first.ok(&["node", "ls"]).contains("Reachable").then_some(()));
    let stderr = first.dir.join("create.err");
    let mut create = first.command(SKEP);
    create.args([
        "service",
        "create",
        "--name",
        "web",
        "--constraint",
        "node.labels.ready==1",
        "skep/hello",
    ]);
    create.stdout(Stdio::null()).stderr(File::create(&stderr).expect("a file"));
    let mut create = create.spawn().expect("skep");
    first.wait("the service exists", || first.ok(&["service", "ls"]).contains("web").then_some(()));
    let id = cluster.id(0);

    cluster.nodes[1].kill_daemon();
    let first = &cluster.nodes[0];
    let output = first.fails(&["service", "ls"]);
    assert!(output.err.contains("does not have a leader"), "a new command fails: {output:?}");
    let read_stderr = || std::fs::read_to_string(&stderr).expect("a file");
    first.wait("the command waits", || read_stderr().contains("waiting up to").then_some(()));

    cluster.nodes[1].start_daemon();
    cluster.nodes[0].ok(&["node", "update", "--label-add", "ready=1", &id]);
    assert!(create.wait().expect("skep").success(), "{}", read_stderr());
}

#[test]
fn removed_node_stops_and_reports_the_reason() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let target = cluster.id(1);
    let first = &cluster.nodes[0];
    first.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "skep/hello"]);
    first.wait_running("web", 2);
    // Its tasks keep running without the daemon.
    cluster.nodes[1].kill_daemon();
    let first = &cluster.nodes[0];
    first.ok(&["node", "rm", "--force", &target]);
    first.wait("both tasks run on the manager", || {
        let node_ids = task_nodes(first, "web");
        (node_ids.len() == 2 && !node_ids.contains(&target)).then_some(())
    });
    let target = [cluster.nodes[1].exec_root()];
    assert_eq!(scan_live_tasks(&target).len(), 1);
    cluster.nodes[1].start_daemon();
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    second.wait("the removed node stops its tasks", || {
        scan_live_tasks(&target).is_empty().then_some(())
    });
    let task_dirs = std::fs::read_dir(second.data_root().join("tasks")).expect("tasks").count();
    assert!(task_dirs > 0, "task data must be retained until the node leaves");
    let reason = "this node was removed from the swarm (leave it here too";
    second.wait("the reason", || second.skep(&["info"]).err.contains(reason).then_some(()));

    second.ok(&["leave"]);
    let token = first.ok(&["join-token", "-q", "worker"]);
    second.ok(&["join", "--token", &token, &address(0)]);
    assert!(!second.skep(&["info"]).err.contains("was removed"));
    cluster.wait_state(0, 1, "ready");
}

#[test]
fn labels_of_nodes_decide_where_tasks_run() {
    let cluster = Cluster::swarm(&["worker"]);
    let first = &cluster.nodes[0];
    let worker_id = cluster.id(1);
    let constraint = ["--constraint", "node.labels.disk==ssd"];
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "2"];
    first.ok(&[&create[..], &constraint, &["skep/hello"]].concat());
    first.wait("no node is suitable", || {
        let tasks = first.api("/tasks");
        let err = tasks[0]["Status"]["Err"].as_str()?;
        err.contains("no suitable node").then_some(())
    });
    assert_eq!(first.ok(&["node", "update", "--label-add", "disk=ssd", &worker_id]), worker_id);
    first.wait("both tasks run on the worker", || {
        (task_nodes(first, "web") == [worker_id.as_str(); 2]).then_some(())
    });
    first.ok(&["node", "update", "--label-rm", "disk", &worker_id]);
    let labels = first.ok(&["node", "inspect", "--format", "{{.Spec.Labels}}", &worker_id]);
    assert_eq!(labels, "map[]");
    first.ok(&["node", "update", "--role", "manager", &worker_id]);
    let role = first.ok(&["node", "inspect", "--format", "{{.Spec.Role}}", &worker_id]);
    assert_eq!(role, "manager");
}
