//! Tests that a node starts its tasks after a period in which it missed its own timeouts.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::{Cluster, address};
use crate::networking::traffic::StoppedProxy;
use crate::node::{Node, run_checked};
use crate::volumes::moves::run;

#[test]
fn a_stalled_proxy_rejects_no_task() {
    let node = Node::swarm();
    node.load_busybox("busybox:test");
    // The server ignores SIGTERM, so its successor waits until the test kills it.
    let create = "service create -d --no-resolve-image --name web -p 8080:80 \
                  --stop-grace-period 10m busybox:test sh -c";
    let script = "echo web >/index.html; exec busybox httpd -f -h /";
    node.ok(&create.split_whitespace().chain([script]).collect::<Vec<_>>());
    let old = node.wait_running("web", 1).remove(0);
    let old_pid = old["Status"]["ContainerStatus"]["PID"].as_i64().unwrap();

    let stopped = StoppedProxy::of(&node);
    run(&node, "service update -d --force web");
    node.wait_for_log("cannot communicate with the proxy");
    drop(stopped);
    kill(Pid::from_raw(old_pid.try_into().unwrap()), Signal::SIGKILL).unwrap();

    node.wait("the new task runs without an error", || {
        let mut running = node.tasks("web", "running").into_iter();
        running.find(|task| task["ID"] != old["ID"] && task["Status"]["Err"].is_null())
    });
    assert_eq!(node.tasks("web", "rejected"), Vec::<serde_json::Value>::new());
    node.wait("the port responds", || node.get("127.0.0.1:8080"));
}

#[test]
fn a_task_gets_a_loaded_image_once_the_leader_responds_again() {
    // Nothing listens on that port, so only the manager has the image.
    const IMAGE: &str = "127.0.0.1:9/busybox:test";
    let cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    manager.load_busybox(IMAGE);
    // The session stays open, but every new call fails, as when its handshake times out.
    let rules = format!(
        "table ip starved {{ chain output {{ type filter hook output priority 0; \
         ip daddr {} tcp dport 2377 tcp flags syn reject with tcp reset; }}; }}",
        address(0)
    );
    run_checked(worker.command("nft").arg(rules));
    let create = format!(
        "service create -d --name once --restart-condition none --stop-grace-period 0s \
         --constraint node.role==worker {IMAGE} sleep 999"
    );
    manager.ok(&Vec::from_iter(create.split_whitespace()));
    manager.wait("the pull has failed", || {
        let errors = manager.ok(&["service", "ps", "--no-trunc", "once"]);
        errors.contains("the leader did not respond").then_some(())
    });

    run_checked(worker.command("nft").arg("delete table ip starved"));
    manager.wait_running("once", 1);
}
