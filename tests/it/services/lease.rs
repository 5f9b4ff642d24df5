//! Tests the lease of a task that must not run twice, on a node whose daemon has died.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use skep_model::task::{LEASE, LEASE_GRACE_SHIM, LEASE_MARGIN};

use super::lifecycle::task_pid;
use crate::budgets::time_budget;
use crate::cluster::{Cluster, task_nodes};
use crate::node::{Node, pause};

/// Waits for the only replica's process and returns its `/proc` directory.
fn task_process(node: &Node) -> PathBuf {
    node.wait("a live process", || {
        let task = node.wait_running("one", 1).remove(0);
        Some(Path::new("/proc").join(task_pid(&task).to_string())).filter(|it| it.exists())
    })
}

/// Restarts the worker's daemon and checks that the task outlives the old lease. Returns its process.
fn restart_within_lease(cluster: &mut Cluster) -> PathBuf {
    let proc_dir = task_process(&cluster.nodes[0]);
    cluster.nodes[1].kill_daemon();
    let killed = Instant::now();
    cluster.nodes[1].start_daemon();
    while killed.elapsed() < (LEASE + LEASE_MARGIN).as_std() {
        let after = killed.elapsed();
        assert!(proc_dir.exists(), "the task died {after:?} after the daemon was killed");
        pause();
    }
    proc_dir
}

#[test]
fn task_survives_short_restart_and_stops_on_lease_expiry_before_replacement() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (cluster.id(0), cluster.id(1));
    let availability = |cluster: &Cluster, value: &str| {
        cluster.nodes[0].ok(&["node", "update", "--availability", value, &manager]);
    };
    availability(&cluster, "drain");
    let create =
        ["service", "create", "-d", "--name", "one", "--on-disconnect", "stop", "skep/hello"];
    cluster.nodes[0].ok(&create);

    // The daemon restarts within the lease, so the process survives.
    let first = restart_within_lease(&mut cluster);

    // The daemon restarts too late. The shim has killed the process, which is reported.
    cluster.nodes[1].kill_daemon();
    let killed = Instant::now();
    cluster.nodes[0].wait("the process exits", || (!first.exists()).then_some(()));
    let elapsed = killed.elapsed();
    let min = LEASE.as_std() - Duration::from_secs(1);
    let max = (LEASE + LEASE_GRACE_SHIM).as_std() + Duration::from_millis(500);
    assert!(elapsed > min, "{elapsed:?}");
    time_budget(elapsed, max);
    cluster.nodes[1].start_daemon();
    cluster.nodes[0].wait("the exit reason is reported", || {
        let table = cluster.nodes[0].ok(&["service", "ps", "--no-trunc", "one"]);
        table.contains("stopped: lost contact with the managers").then_some(())
    });

    // With the node also partitioned, the process must exit before its replacement starts.
    let second = task_process(&cluster.nodes[0]);
    availability(&cluster, "active");
    assert_eq!(task_nodes(&cluster.nodes[0], "one"), [worker]);
    cluster.set_link(1, "down");
    cluster.nodes[1].kill_daemon();
    cluster.nodes[0].wait("the replacement runs", || {
        let replaced = task_nodes(&cluster.nodes[0], "one").contains(&manager);
        assert!(!replaced || !second.exists(), "both tasks run at once");
        replaced.then_some(())
    });
    cluster.set_link(1, "up");
    cluster.nodes[1].start_daemon();
    cluster.wait_state(0, 1, "ready");
}

#[test]
fn the_task_of_a_removed_node_is_dead_before_its_replacement_starts() {
    let cluster = Cluster::swarm(&["worker"]);
    let (node, manager, worker) = (&cluster.nodes[0], cluster.id(0), cluster.id(1));
    node.ok(&["node", "update", "--availability", "drain", &manager]);
    // The process ignores this stop signal, so only the lease ends it.
    let create = "service create -d --name one --on-disconnect stop --stop-signal SIGWINCH \
                  --stop-grace-period 10m skep/hello";
    node.ok(&Vec::from_iter(create.split(' ')));
    let process = task_process(node);
    node.ok(&["node", "update", "--availability", "active", &manager]);
    node.ok(&["node", "rm", "--force", &worker]);
    node.wait("the replacement runs", || {
        let replaced = task_nodes(node, "one").contains(&manager);
        assert!(!replaced || !process.exists(), "both tasks run at once");
        replaced.then_some(())
    });
    node.ok(&["service", "rm", "one"]);
}
