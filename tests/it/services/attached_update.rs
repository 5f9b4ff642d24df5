//! Tests that an attached `service update` exits and reports why a task is not running.

use crate::node::Node;

fn split_args(command: &str) -> Vec<&str> {
    command.split_whitespace().collect()
}

#[test]
fn an_attached_update_reports_waiting_and_rejected_tasks() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&split_args(
        "service create -d --name a --no-resolve-image --replicas 2 --replicas-max-per-node 1 \
         --stop-grace-period 0s --update-monitor 500ms busybox:test sleep 1000",
    ));
    node.wait_running("a", 1);
    let output = node.skep(&split_args("service update --env-add V=2 a"));
    assert!(output.code == 0 && output.out.contains("1 running, 1 waiting"), "{output:?}");
    assert!(output.err.contains("is pending: no suitable node (max replicas"), "{output:?}");

    node.ok(&split_args("service scale -d a=1"));
    let running = node.wait_running("a", 1)[0]["ID"].as_str().unwrap().to_owned();
    node.ok(&split_args("service update -d --replicas-max-per-node 0 a"));
    // The node's network namespace has no name server.
    let output = node.fails(&split_args("service update -q --image registry.invalid/a:2 a"));
    assert!(output.err.contains("service update paused"), "{output:?}");
    assert!(output.err.contains(" was rejected: DNS lookup failed: "), "{output:?}");
    let table = node.ok(&split_args("service ps a"));
    assert!(table.lines().nth(1).unwrap().starts_with(&running[..12]), "{table}");
    assert!(table.contains("\"DNS lookup failed: "), "{table}");
}
