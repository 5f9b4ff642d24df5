//! Tests a worker that cannot reach any manager.

use super::{Cluster, address, task_nodes};
use crate::daemon::crash_recovery::power_cut;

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

#[test]
fn a_service_name_keeps_its_virtual_ip_after_a_power_cut_without_a_manager() {
    let mut cluster = Cluster::swarm(&["worker"]);
    let (manager, worker) = (&cluster.nodes[0], &cluster.nodes[1]);
    worker.load_busybox("busybox:test");
    manager.ok(&["network", "create", "back"]);
    let answer = worker.dir.join("answer");
    let create = format!(
        "service create -q -d --name web --network back --constraint node.role==worker \
         --stop-grace-period 0s --mount type=bind,src={},dst=/out busybox:test sh -c",
        worker.dir.display()
    );
    let script = "while busybox nslookup -type=a web >/out/next; [ -s /out/next ]; do \
                  busybox mv /out/next /out/answer; sleep 0.2; done";
    manager.ok(&create.split_whitespace().chain([script]).collect::<Vec<_>>());
    let vip =
        manager.ok(&["service", "inspect", "-f", "{{(index .Endpoint.VirtualIPs 0).Addr}}", "web"]);
    let expected = format!("Address: {}\n", vip.split('/').next().unwrap());
    let persisted = worker.data_root().join("node/virtual-ips");
    worker.wait("the virtual IP is persisted", || persisted.exists().then_some(()));

    cluster.nodes[0].stop_daemon();
    power_cut(&mut cluster.nodes[1]);
    std::fs::write(&answer, "").unwrap();
    cluster.nodes[1].start_daemon();
    let found = cluster.nodes[1].wait("the name resolves", || {
        std::fs::read_to_string(&answer).ok().filter(|text| text.contains("Name:"))
    });
    assert!(found.contains(&expected), "{found}");
}
