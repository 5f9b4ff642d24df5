//! Tests nodes that all return with new addresses on a LAN without DNS or mDNS.

use std::fs::File;
use std::net::UdpSocket;
use std::process::Command;

use nix::sched::{CloneFlags, setns};

use super::{Cluster, address};
use crate::backups::cluster_file::{path_in, with_passphrase};
use crate::daemon::crash_recovery::power_cut;
use crate::node::{Node, run_checked};
use crate::security::trust::gossip_keys;

/// Binds a UDP socket in a network namespace.
pub(crate) fn bind_in(netns: &str, address: &'static str) -> UdpSocket {
    let netns = File::open(format!("/run/netns/{netns}")).expect("netns");
    let bind = std::thread::spawn(move || {
        setns(netns, CloneFlags::CLONE_NEWNET).expect("setns");
        UdpSocket::bind(address).expect("bind")
    });
    bind.join().expect("socket")
}

/// Cuts the power of all nodes. Their interfaces return without an address.
fn cut_power(cluster: &mut Cluster) {
    cluster.nodes.iter_mut().for_each(power_cut);
    for (n, node) in cluster.nodes.iter().enumerate() {
        cluster.reattach_interface(n);
        run_checked(node.command("ip").args(["-4", "addr", "flush", "dev", "eth0"]));
    }
}

/// Configures an address and a default route, as a DHCP client does.
fn lease(cluster: &Cluster, n: usize, ip: &str) {
    let gateway = format!("{}.254", ip.rsplit_once('.').expect("IPv4").0);
    let node = &cluster.nodes[n];
    run_checked(node.command("ip").args(["addr", "add", &format!("{ip}/24"), "dev", "eth0"]));
    run_checked(node.command("ip").args(["route", "add", "default", "via", &gateway]));
}

/// Runs `web` with a published port on the last node, and `client` on the first.
fn deploy(cluster: &Cluster) {
    let first = &cluster.nodes[0];
    first.ok(&["network", "create", "-d", "overlay", "app"]);
    first.load_busybox("bb:1");
    for (name, n, rest) in [
        ("web", cluster.nodes.len() - 1, "--publish 8080:80 skep/hello"),
        ("client", 0, "--stop-grace-period 0s bb:1 sleep 1000"),
    ] {
        let id = cluster.id(n);
        let line = format!(
            "service create -d --name {name} --network app --restart-delay 0s \
             --constraint node.id=={id} {rest}"
        );
        first.ok(&line.split(' ').collect::<Vec<_>>());
        first.wait_running(name, 1);
    }
}

/// Waits until each node is ready at its address, writes commit, and traffic crosses nodes.
fn assert_recovers(cluster: &Cluster, addresses: &[&str]) {
    let first = &cluster.nodes[0];
    for (n, ip) in addresses.iter().enumerate() {
        let path = format!("/nodes/{}", cluster.id(n));
        first.wait(&format!("node {n} is ready at {ip}"), || {
            let status = &first.api(&path)["Status"];
            (status["Addr"] == *ip && status["State"] == "ready").then_some(())
        });
    }
    let succeeds = |args: &[&str]| (first.skep(args).code == 0).then_some(());
    let label = format!("at={}", addresses[0]);
    first.wait("a write commits", || {
        succeeds(&["node", "update", "--label-add", &label, &cluster.id(0)])
    });
    for ip in addresses {
        first.wait(&format!("{ip} serves the port"), || first.get(&format!("{ip}:8080")));
    }
    // The static busybox cannot resolve names, so it uses the virtual IP.
    let (network, service) = (first.api("/networks/app"), first.api("/services/web"));
    let mut vips = service["Endpoint"]["VirtualIPs"].as_array().expect("virtual IPs").iter();
    let vip = vips.find(|it| it["NetworkID"] == network["Id"]).and_then(|it| it["Addr"].as_str());
    let vip = vip.and_then(|it| it.split('/').next()).expect("a virtual IP");
    first.wait("a task reaches a service on another node", || {
        let task = first.tasks("client", "running").pop()?;
        let container = task["Status"]["ContainerStatus"]["ContainerID"].as_str()?.to_owned();
        succeeds(&["exec", &container, "busybox", "timeout", "5", "wget", "-qO-", vip])
    });
}

#[test]
fn workers_find_a_manager_that_boots_last_in_a_new_subnet() {
    let mut cluster = Cluster::swarm(&["worker", "worker"]);
    deploy(&cluster);
    cut_power(&mut cluster);
    let addresses = ["10.8.0.30", "10.8.0.20", "10.8.0.10"];
    for n in [2, 1, 0] {
        // The daemon starts before DHCP has responded.
        cluster.nodes[n].start_daemon();
        lease(&cluster, n, addresses[n]);
    }
    assert_recovers(&cluster, &addresses);
}

#[test]
fn three_managers_regain_quorum_with_new_and_with_swapped_addresses() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    deploy(&cluster);
    for addresses in
        [["10.9.0.101", "10.9.0.102", "10.9.0.103"], ["10.9.0.103", "10.9.0.104", "10.9.0.101"]]
    {
        cut_power(&mut cluster);
        for n in [1, 2, 0] {
            lease(&cluster, n, addresses[n]);
            cluster.nodes[n].start_daemon();
        }
        assert_recovers(&cluster, &addresses);
    }
}

#[test]
fn worker_that_missed_a_key_rotation_finds_a_manager_after_its_unlock() {
    // Removing the last worker starts a rotation, and the one before it acknowledges the new key.
    let mut cluster = Cluster::swarm(&["worker", "worker", "worker"]);
    cluster.nodes[1].stop_daemon();
    let manager = &cluster.nodes[0];
    let old = manager.wait("keys", || gossip_keys(manager));
    manager.ok(&["node", "rm", "--force", &cluster.id(3)]);
    manager.wait("only the new key remains", || {
        gossip_keys(manager).filter(|(count, key)| *count == 1 && *key != old.1)
    });
    assert_eq!(gossip_keys(&cluster.nodes[1]), Some(old));
    manager.ok(&["update", "--autolock=true"]);
    let key = manager.ok(&["unlock-key", "-q"]);
    manager
        .wait("the vault exists", || manager.data_root().join("node/vault").exists().then_some(()));
    for n in [0, 2, 3] {
        cluster.nodes[n].stop_daemon();
    }
    for (n, ip) in [(1, "10.9.0.102"), (0, "10.9.0.101")] {
        cluster.change_address(n, &address(n), ip);
        cluster.nodes[n].start_daemon();
    }
    crate::security::autolock::unlock_and_wait(&cluster.nodes[0], &key);
    cluster.wait_ready_at(0, "10.9.0.102");
}

#[test]
fn healthy_cluster_neither_sends_beacons_nor_responds_to_those_of_another() {
    let mut cluster = Cluster::new(4);
    for n in [0, 2] {
        cluster.nodes[n].ok(&["init", "--advertise-addr", &address(n)]);
        let token = cluster.nodes[n].ok(&["join-token", "-q", "worker"]);
        cluster.nodes[n + 1].ok(&["join", "--token", &token, &address(n)]);
        cluster.wait_state(n, n + 1, "ready");
    }
    let add = ["-n", &cluster.bridge, "addr", "add", "10.9.0.250/24", "dev", "br0"];
    run_checked(Command::new("ip").args(add));
    let observer = bind_in(&cluster.bridge, "0.0.0.0:7946");
    observer.set_nonblocking(true).expect("socket");
    cluster.nodes[0].stop_daemon();
    let worker = &cluster.nodes[1];
    let wait_for_beacon = || {
        worker.wait("the worker without a leader sends a beacon", || {
            let (_, from) = observer.recv_from(&mut [0; 64]).ok()?;
            (from.ip().to_string() == address(1)).then_some(())
        });
    };
    wait_for_beacon();

    // The counter sees both broadcasts and responses from the healthy cluster.
    let rules = "add table inet count
        add chain inet count in { type filter hook input priority -10; }
        add rule inet count in ip saddr { 10.9.0.3, 10.9.0.4 } counter";
    run_checked(worker.command("nft").arg(rules));
    let logs = || [2, 3].map(|n| cluster.nodes[n].daemon_log());
    let before = logs();
    wait_for_beacon();
    wait_for_beacon();
    let counted = run_checked(worker.command("nft").args(["list", "table", "inet", "count"]));
    run_checked(worker.command("nft").args(["delete", "table", "inet", "count"]));
    let counted = String::from_utf8_lossy(&counted.stdout);
    assert!(counted.contains("counter packets 0 "), "{counted}");
    for (before, after) in before.iter().zip(logs()) {
        let added = &after[before.len()..];
        assert!(!added.contains("beacon") && !added.contains(&address(1)), "{added}");
    }
}

#[test]
fn old_managers_find_a_restored_one_at_an_address_that_another_had() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    deploy(&cluster);
    let (backup, old) = (path_in(&cluster.nodes[0], "backup"), [1, 2].map(|n| cluster.id(n)));
    let run = |node: &Node, command| {
        node.ok(&with_passphrase(node, &[command, &backup]).each_ref().map(String::as_str))
    };
    run(&cluster.nodes[0], "backup");
    let shifted = [1, 2, 0].map(address);
    cut_power(&mut cluster);
    for (n, ip) in shifted.iter().enumerate() {
        lease(&cluster, n, ip);
        cluster.nodes[n].start_daemon();
    }
    assert_recovers(&cluster, &shifted.each_ref().map(String::as_str));
    cut_power(&mut cluster);
    for name in ["node", "raft"] {
        std::fs::remove_dir_all(cluster.nodes[0].data_root().join(name)).unwrap();
    }
    for n in 0..3 {
        lease(&cluster, n, &address(n));
        cluster.nodes[n].start_daemon();
        if n == 0 {
            run(&cluster.nodes[0], "restore");
        }
    }
    for id in old {
        let state = || cluster.nodes[0].api(&format!("/nodes/{id}"))["Status"]["State"].clone();
        cluster.nodes[0].wait("an old manager is ready", || (state() == "ready").then_some(()));
    }
}
