//! Unreliable links, back-to-back failures, and what remains usable without a quorum.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::{Cluster, address, task_nodes};
use crate::budgets::{rounds, time_budget};
use crate::daemon::crash_recovery::power_cut;
use crate::node::Node;

/// The IDs of all tasks, including those that have ended. A replacement that a returning task has
/// made unnecessary is left out, because it disappears as soon as it has stopped.
fn task_ids(manager: &Node) -> BTreeSet<String> {
    let tasks = manager.ok(&["service", "ps", "--format", "{{.ID}} {{.DesiredState}}", "web"]);
    let tasks = tasks.lines().filter_map(|line| line.split_once(' '));
    tasks.filter(|(_, desired)| *desired != "Remove").map(|(id, _)| id.to_owned()).collect()
}

fn hostname(node: &Node) -> String {
    node.info()["Name"].as_str().expect("a host name").to_owned()
}

#[test]
fn repeated_link_drops_evict_a_node_once() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], cluster.id(1));
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "2", "skep/hello"];
    manager.ok(&create);
    manager.wait_running("web", 2);

    cluster.set_link(1, "down");
    let start = Instant::now();
    manager.wait("both replicas run on the manager", || {
        let node_ids = task_nodes(manager, "web");
        (node_ids.len() == 2 && !node_ids.contains(&worker)).then_some(())
    });
    time_budget(start.elapsed(), Duration::from_secs(3));
    cluster.set_link(1, "up");
    cluster.wait_state(0, 1, "ready");

    manager.ok(&["service", "scale", "-d", "web=3"]);
    manager.wait("the new replica runs on the worker", || {
        let node_ids = task_nodes(manager, "web");
        (node_ids.len() == 3 && node_ids.contains(&worker)).then_some(())
    });
    let before = task_ids(manager);
    for _drop in 0..rounds(2, 9) {
        cluster.set_link(1, "down");
        cluster.wait_state(0, 1, "down");
        assert_eq!(task_ids(manager), before);
        cluster.set_link(1, "up");
        cluster.wait_state(0, 1, "ready");
    }
    assert_eq!(task_ids(manager), before);

    let (log, name) = (manager.daemon_log(), hostname(&cluster.nodes[1]));
    let moves: Vec<&str> = log.lines().filter(|line| line.contains(" moves from ")).collect();
    assert!(matches!(moves[..], [line] if line.ends_with(&format!(": {name} is down"))), "{log}");
    let down = format!("node {name} ({worker}) is Down: it does not respond; its tasks stay");
    assert!(log.lines().any(|line| line.contains("WARN") && line.contains(&down)), "{log}");
    let (join, _) = log.split_once("is Ready").expect("the worker joined");
    assert!(!join.contains("is Unknown"), "{log}");
}

#[test]
fn the_heartbeat_period_delays_replacement() {
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], cluster.id(1));
    let assert_info = |lines: [&str; 3]| {
        let info = manager.ok(&["info"]);
        assert!(lines.iter().all(|line| info.contains(line)), "{info}");
    };
    assert_info([
        "Heartbeat Period: 400ms",
        "Stop Routing After: 1.2s",
        "Replace Tasks After: 1.2s",
    ]);
    manager.ok(&["update", "--dispatcher-heartbeat", "100ms"]);
    assert_info([
        "Heartbeat Period: 100ms",
        "Stop Routing After: 1.2s\n",
        "Replace Tasks After: 1.2s",
    ]);
    let update = manager.skep(&["update", "--dispatcher-heartbeat", "10m"]);
    assert!(update.code == 0 && update.err.contains("now wait at least 30m0s"), "{}", update.err);
    manager.ok(&["update", "--task-history-limit", "3"]);
    assert_info([
        "Period: 10 minutes",
        "Stop Routing After: 1.2s (43.8s for a worker behind NAT)\n",
        "Replace Tasks After: 30m0s (30m42.6s for a worker behind NAT)\n",
    ]);

    manager.ok(&["service", "create", "-d", "--name", "web", "--replicas", "2", "skep/hello"]);
    manager.wait_running("web", 2);
    let before = task_ids(manager);
    cluster.set_link(1, "down");
    cluster.wait_state(0, 1, "down");
    assert_eq!(manager.ok(&["service", "ls", "--format", "{{.Replicas}}"]), "1/2");
    assert_eq!(task_ids(manager), before);

    // A new period applies to the current outage.
    manager.ok(&["update", "--dispatcher-heartbeat", "500ms"]);
    manager.wait("both replicas run on the manager", || {
        let node_ids = task_nodes(manager, "web");
        (node_ids.len() == 2 && !node_ids.contains(&worker)).then_some(())
    });
}

/// The index of the node that leads.
pub(crate) fn leader(cluster: &Cluster, observer: usize) -> usize {
    cluster.nodes[observer].wait("a leader", || {
        let nodes = cluster.nodes[observer].api("/nodes");
        let leader = nodes.as_array()?.iter().find(|it| it["ManagerStatus"]["Leader"] == true)?;
        (0..3).find(|n| leader["Status"]["Addr"] == address(*n))
    })
}

#[test]
fn no_node_waits_for_a_lost_leader_in_back_to_back_failures() {
    let mut cluster = Cluster::swarm(&["manager", "manager", "worker"]);
    cluster.nodes[0].ok(&["service", "create", "-d", "--name", "web", "skep/hello"]);
    let mut observer = 0;
    for round in 0..rounds(2, 9) {
        let lost = leader(&cluster, observer);
        observer = (lost + 1) % 3;
        let label = format!("round={round}");
        let update = ["service", "update", "-d", "--label-add", &label, "web"];
        // The observer now keeps a connection for forwarded writes.
        cluster.nodes[observer].ok(&update);
        let write = ["network", "create", "-d", "overlay", &format!("net{round}")];
        cluster.set_link(lost, "down");
        let start = Instant::now();
        cluster.nodes[observer].ok(&write);
        cluster.wait_state(observer, lost, "down");
        cluster.wait_state(observer, 3, "ready");
        time_budget(start.elapsed(), Duration::from_secs(3));

        power_cut(&mut cluster.nodes[lost]);
        cluster.reattach_interface(lost);
        cluster.nodes[lost].start_daemon();
        cluster.wait_state(observer, lost, "ready");
    }
    let networks = cluster.nodes[observer].ok(&["network", "ls", "--format", "{{.Name}}"]);
    assert_eq!(networks.lines().filter(|name| name.starts_with("net")).count(), rounds(2, 9));
}

#[test]
fn local_tasks_stay_accessible_without_a_quorum() {
    let mut cluster = Cluster::swarm(&["manager"]);
    cluster.nodes.iter().for_each(|node| node.load_busybox("busybox"));
    let script = "echo started; exec sleep 600";
    let create = ["service", "create", "-d", "--name", "web", "--replicas", "2"];
    let rest = ["--stop-signal", "KILL", "--no-resolve-image", "busybox", "sh", "-c", script];
    cluster.nodes[0].ok(&[&create[..], &rest].concat());
    let tasks = cluster.nodes[0].wait_running("web", 2);
    let (local_id, name, other) =
        (cluster.id(0), hostname(&cluster.nodes[0]), hostname(&cluster.nodes[1]));
    let slot = |local| {
        let task = tasks.iter().find(|task| (task["NodeID"] == local_id.as_str()) == local);
        format!("web.{}", task.expect("a task on each node")["Slot"])
    };
    let (local, remote) = (slot(true), slot(false));
    cluster.nodes[1].kill_daemon();
    let node = &cluster.nodes[0];

    let (logs, errors) = std::thread::scope(|scope| {
        // Each of these waits for an election first.
        let list = scope.spawn(|| node.fails(&["service", "ls"]));
        let exec = scope.spawn(|| node.fails(&["exec", &remote, "true"]));
        let logs = node.skep(&["service", "logs", "web"]);
        (logs, [list, exec].map(|thread| thread.join().expect("a refusal")))
    });
    for refused in errors {
        let cause = "Error response from daemon: The swarm does not have a leader. Unreachable";
        let missing = format!("Unreachable managers: {other} ({}).", address(1));
        assert!(refused.err.starts_with(cause) && refused.err.contains(&missing), "{refused:?}");
        assert!(refused.err.contains("'skep takeover'"), "{refused:?}");
    }
    assert_eq!((logs.code, logs.out.lines().count()), (0, 1), "{logs:?}");
    assert!(logs.out.starts_with(&format!("{local}.")), "{logs:?}");
    assert!(logs.out.trim_end().ends_with(&format!("@{name}    | started")), "{logs:?}");
    assert!(logs.err.contains("logs of tasks on other nodes are missing"), "{logs:?}");

    assert_eq!(node.ok(&["exec", &local, "echo", "inside"]), "inside");
    let format = "{{.Name}} {{.Node}} {{.CurrentState}}";
    let listed = node.ok(&["node", "ps", "--local", "--format", format]);
    assert!(listed.starts_with(&format!("{local} {name} Running")), "{listed}");
    assert_eq!(listed.lines().count(), 1, "{listed}");
    let refused = node.fails(&["node", "ps", "--local", "other"]);
    assert!(refused.err.contains("--local cannot be combined"), "{refused:?}");
}
