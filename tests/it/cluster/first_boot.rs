//! A node that nobody watches: an untidy first boot, and managers that vanish or move.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::node_addresses::set_hostname;
use super::{Cluster, address, run_ip};
use crate::node::{SKEP, run_checked};

/// Creates a swarm on the first host, and returns its worker token.
fn init(cluster: &Cluster) -> String {
    cluster.nodes[0].ok(&["init", "--advertise-addr", &address(0)]);
    cluster.nodes[0].ok(&["join-token", "-q", "worker"])
}

#[test]
fn join_with_retry_waits_for_its_interface_and_succeeds_at_every_boot() {
    let mut cluster = Cluster::new(3);
    let (token, manager) = (init(&cluster), address(0));
    let join = ["join", "--retry", "--advertise-addr", "wwan0", "--token", &token, &manager];
    let worker = &cluster.nodes[1];
    let mut first = worker.command(SKEP).args(join).stderr(Stdio::piped()).spawn().unwrap();
    let mut errors = BufReader::new(first.stderr.take().unwrap()).lines();
    let line = errors.next().unwrap().unwrap();
    assert!(line.contains("wwan0") && line.contains("no such interface yet"), "{line}");
    let add = "link add wwan0 up type veth peer name modem\naddr add 10.9.0.50/32 dev wwan0";
    run_ip(&worker.netns, add);
    assert!(first.wait().unwrap().success());
    cluster.wait_ready_at(0, "10.9.0.50");

    // The token is for the old root then.
    cluster.nodes[0].ok(&["ca", "--rotate", "-q"]);
    cluster.nodes[0].stop_daemon();
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    let [_, worker, other] = &cluster.nodes[..] else { panic!("three nodes") };
    assert_eq!(worker.ok(&join), "This node is already part of that swarm.");
    worker.fails(&["join", "--token", &token, &manager]);
    for typo in ["10.9.0.300", "hub.example.org"] {
        other.fails(&["join", "--retry", "--advertise-addr", typo, "--token", &token, &manager]);
    }
    other.ok(&["init", "--advertise-addr", &address(2)]);
    let foreign = other.ok(&["join-token", "-q", "worker"]);
    let refusal = worker.fails(&["join", "--retry", "--token", &foreign, &address(2)]);
    assert!(refusal.err.contains("already part of a swarm"), "{refusal:?}");
}

#[test]
fn a_new_host_name_is_followed() {
    let mut cluster = Cluster::new(2);
    cluster.nodes.iter_mut().for_each(|node| set_hostname(node, "raspberrypi"));
    let cluster = cluster.into_swarm(&["worker"]);
    let manager = &cluster.nodes[0];
    for (node, name) in cluster.nodes.iter().zip(["hub", "shop-7"]) {
        let pid = node.daemon_pid().to_string();
        run_checked(Command::new("nsenter").args(["-t", &pid, "-u", "busybox", "hostname", name]));
        assert_eq!(node.info()["Name"], name);
    }
    manager.wait("both names are listed", || {
        (manager.ok(&["node", "ls", "--format", "{{.Hostname}}"]) == "hub\nshop-7").then_some(())
    });
    let create = "service create -q --name web --constraint node.hostname==shop-7 \
                  --hostname on-{{.Node.Hostname}} skep/hello";
    manager.ok(&Vec::from_iter(create.split(' ')));
    let pid = crate::services::lifecycle::task_pid(&manager.wait_running("web", 1)[0]).to_string();
    let name = run_checked(Command::new("nsenter").args(["-t", &pid, "-u", "uname", "-n"]));
    assert_eq!(name.stdout, b"on-shop-7\n");
}

#[test]
fn a_worker_reports_its_lost_manager_and_finds_it_again_by_its_name() {
    let mut cluster = Cluster::new(2);
    set_hostname(&mut cluster.nodes[1], "shop");
    let hosts = cluster.nodes[1].dir.join("hosts");
    let publish = |address: &str| std::fs::write(&hosts, format!("{address} hub.test\n")).unwrap();
    publish(&address(0));
    // As behind NAT, the manager cannot announce itself.
    let rules = "table ip wall { chain input { type filter hook input priority 0; policy drop; \
                 iifname lo accept; ct state established,related accept; }; }";
    run_checked(cluster.nodes[1].command("nft").arg(rules));
    let token = init(&cluster);
    cluster.nodes[1].ok(&["join", "--token", &token, "hub.test:2377"]);
    cluster.wait_state(0, 1, "ready");

    cluster.nodes[0].stop_daemon();
    cluster.nodes[1].stop_daemon();
    cluster.nodes[1].start_daemon();
    let worker = &cluster.nodes[1];
    let log = worker.wait_for_log("without a leading manager since 20");
    for text in [log, worker.skep(&["info"]).err, worker.ok(&["check"])] {
        let line = text.lines().find(|it| it.contains("without a leading manager"));
        let has_reason = |it: &str| it.contains("10.9.0.1:2377") && it.contains("refused");
        assert!(line.is_some_and(has_reason), "{text}");
    }

    cluster.change_address(0, &address(0), "10.9.0.101");
    cluster.nodes[0].start_daemon();
    publish("10.9.0.101");
    let worker = &cluster.nodes[1];
    worker.wait_for_log("no longer without a manager");
    cluster.wait_state(0, 1, "ready");
    assert!(!worker.skep(&["info"]).err.contains("without a leading manager"));
    run_checked(worker.command("nft").arg("delete table ip wall"));
}
