//! Tests a worker that cannot reach any manager.

use super::{Cluster, address, task_nodes};
use crate::crash_recovery::power_cut;

#[test]
fn worker_restores_tasks_after_power_cut_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let worker_id = cluster.id(1);
    let create = ["service", "create", "-q", "-d", "--name", "web", "-p", "8080:80"];
    let constraint = format!("node.id=={worker_id}");
    cluster.nodes[0].ok(&[&create[..], &["--constraint", &constraint, "skep/hello"]].concat());
    let before = cluster.nodes[0].wait_running("web", 1)[0]["ID"].clone();
    cluster.nodes[0].stop_daemon();
    power_cut(&mut cluster.nodes[1]);
    cluster.nodes[1].start_daemon();
    cluster.nodes[1].wait("the task responds", || cluster.nodes[1].get("127.0.0.1:8080"));

    // Once reconnected, the managers receive the task status and change nothing.
    cluster.attach_interface(1);
    cluster.nodes[0].start_daemon();
    cluster.wait_ready_at(0, &address(1));
    let after = cluster.nodes[0].wait_running("web", 1);
    assert_eq!((&after[0]["ID"], task_nodes(&cluster.nodes[0], "web")), (&before, vec![worker_id]));
    assert!(cluster.nodes[1].get("127.0.0.1:8080").is_some());
}
