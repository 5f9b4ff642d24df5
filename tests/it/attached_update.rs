//! Tests that an attached `service update` exits and reports why a task is not running.

use crate::node::Node;

fn words(command: &str) -> Vec<&str> {
    command.split_whitespace().collect()
}

#[test]
fn an_attached_update_reports_waiting_and_rejected_tasks() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    node.ok(&words(
        "service create -d --name a --no-resolve-image --replicas 2 --replicas-max-per-node 1 \
         --stop-grace-period 0s --update-monitor 500ms busybox:test sleep 1000",
    ));
    node.wait_running("a", 1);
    let said = node.skep(&words("service update --env-add V=2 a"));
    assert!(said.code == 0 && said.out.contains("1 running, 1 waiting"), "{said:?}");
    assert!(said.err.contains("is pending: no suitable node (max replicas"), "{said:?}");

    node.ok(&words("service scale -d a=1"));
    let running = node.wait_running("a", 1)[0]["ID"].as_str().unwrap().to_owned();
    node.ok(&words("service update -d --replicas-max-per-node 0 a"));
    // The node's network namespace has no name server.
    let said = node.fails(&words("service update -q --image registry.invalid/a:2 a"));
    assert!(said.err.contains("service update paused"), "{said:?}");
    assert!(said.err.contains(" was rejected: DNS lookup failed: "), "{said:?}");
    let table = node.ok(&words("service ps a"));
    assert!(table.lines().nth(1).unwrap().starts_with(&running[..12]), "{table}");
    assert!(table.contains("\"DNS lookup failed: "), "{table}");
}
