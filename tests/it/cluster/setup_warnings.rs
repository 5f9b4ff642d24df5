//! Tests what `init`, `join` and `check` say about a host's network and about lost managers.

use super::{Cluster, address, run_ip};
use crate::node::Node;

const PUBLIC_PORTS: &str = "7946/udp and 7947/tcp are open on the public address";
const NO_IPV4: &str = "the host has no IPv4 default route";

/// Runs a command that must succeed, and returns its standard error.
fn warnings(node: &Node, args: &[&str]) -> String {
    let output = node.skep(args);
    assert_eq!(output.code, 0, "{args:?}: {output:?}");
    output.err
}

/// The warnings of an `init` with these flags. The node then leaves its swarm.
fn init_warnings(node: &Node, flags: &[&str]) -> String {
    let text = warnings(node, &[&["init"], flags].concat());
    node.ok(&["leave", "--force"]);
    text
}

/// Makes the bridge drop larger packets to and from host `n`, without an ICMP error.
fn set_path_mtu(cluster: &Cluster, n: usize, mtu: u16) {
    // A bridge forwards a batch of segments whatever their size.
    for node in &cluster.nodes {
        run_ip(&node.netns, "link set eth0 gso_max_segs 1");
    }
    run_ip(&cluster.bridge, &format!("link set p{n} mtu {mtu}"));
}

#[test]
fn join_and_check_name_a_small_path_mtu() {
    let cluster = Cluster::new(2);
    let [manager, worker] = &cluster.nodes[..] else { panic!("two nodes") };
    manager.ok(&["init"]);
    let token = manager.ok(&["join-token", "-q", "worker"]);
    let join = ["join", "--token", &token, &address(0)];
    set_path_mtu(&cluster, 1, 1400);
    let refused = worker.fails(&join).err;
    assert!(refused.contains("the path MTU to 10.9.0.1 is too small"), "{refused}");
    assert!(refused.contains("'ip link set dev INTERFACE mtu 1400'"), "{refused}");

    set_path_mtu(&cluster, 1, 1500);
    assert_eq!(warnings(worker, &join), "");
    cluster.wait_state(0, 1, "ready");

    // At the lower MTU, the manager gets the worker's results only if it can resume a TLS session.
    for (mtu, may_be_cut_off) in [(1400, false), (576, true)] {
        set_path_mtu(&cluster, 1, mtu);
        let report = manager.fails(&["check", "--cluster"]).out;
        assert!(report.contains(&format!("'ip link set dev INTERFACE mtu {mtu}'")), "{report}");
        assert!(may_be_cut_off || !report.contains("nothing was checked"), "{report}");
        assert!(!report.contains("firewall.") && !report.contains("ufw"), "{report}");
    }

    cluster.nodes.iter().for_each(|node| run_ip(&node.netns, "link set eth0 mtu 576"));
    manager.wait("the remedy works", || {
        let report = manager.skep(&["check", "--cluster"]).out;
        (report.contains("2 nodes checked") && !report.contains("MTU")).then_some(())
    });
}

#[test]
fn init_join_and_check_warn_about_a_host_without_ipv4() {
    let cluster = Cluster::new(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    run_ip(&first.netns, "addr flush dev eth0");
    assert_eq!(init_warnings(first, &[]), "", "the host has no network yet");
    assert!(!first.skep(&["check"]).out.contains(NO_IPV4));

    run_ip(&second.netns, "addr flush dev eth0");
    for (n, node) in (1..).zip(&cluster.nodes) {
        let route = "route add default via fd00:9::254";
        run_ip(&node.netns, &format!("addr add fd00:9::{n}/64 dev eth0 nodad\n{route}"));
    }
    assert!(first.skep(&["check"]).out.contains(NO_IPV4));
    assert!(warnings(first, &["init"]).contains(NO_IPV4));
    let token = first.ok(&["join-token", "-q", "worker"]);
    assert!(warnings(second, &["join", "--token", &token, "[fd00:9::1]:2377"]).contains(NO_IPV4));
    let report = first.skep(&["check", "--cluster", "--strict"]).out;
    let row = report.lines().find(|row| row.contains(NO_IPV4)).expect(&report);
    assert_eq!(row.split_whitespace().nth(1), Some("warning"), "{report}");

    run_ip(&first.netns, "addr add 10.9.0.1/24 dev eth0\nroute add default via 10.9.0.254");
    assert!(!first.skep(&["check"]).out.contains(NO_IPV4));
}

#[test]
fn init_and_join_say_when_the_cluster_ports_are_public() {
    let cluster = Cluster::new(2);
    let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
    run_ip(
        &first.netns,
        "addr add 2001:db8::1/64 dev eth0 nodad\nroute add default via 2001:db8::9",
    );
    assert_eq!(init_warnings(first, &[]), "", "a home network with IPv6");
    let text = init_warnings(first, &["--advertise-addr", "2001:db8::1"]);
    assert!(text.contains(&format!("{PUBLIC_PORTS} 2001:db8::1.")), "{text}");

    // Behind 1:1 NAT, the private address is the one that the internet reaches.
    let text = init_warnings(first, &["--advertise-addr", "198.51.100.1"]);
    assert!(text.contains(&format!("{PUBLIC_PORTS} 198.51.100.1.")), "{text}");
    assert!(text.contains("firewall") && !text.contains("--listen-addr"), "{text}");

    run_ip(&first.netns, "addr add 203.0.113.1/32 dev eth0");
    assert_eq!(init_warnings(first, &["--listen-addr", &address(0)]), "");
    let text = warnings(first, &["init", "--advertise-addr", &address(0)]);
    assert!(text.contains(&format!("{PUBLIC_PORTS} 203.0.113.1.")), "{text}");
    assert!(text.contains("--listen-addr PRIVATE_IP"), "{text}");
    assert!(!first.skep(&["check", "--cluster", "--strict"]).out.contains(PUBLIC_PORTS));
    assert!(!warnings(first, &["info"]).contains(PUBLIC_PORTS));

    run_ip(&second.netns, "addr add 203.0.113.2/32 dev eth0");
    let token = first.ok(&["join-token", "-q", "worker"]);
    let text = warnings(second, &["join", "--token", &token, &address(0)]);
    assert!(text.contains(&format!("{PUBLIC_PORTS} 203.0.113.2.")), "{text}");
}

#[test]
fn a_rebuilt_manager_warns_with_commands_that_restore_the_fault_tolerance() {
    let mut cluster = Cluster::swarm(&["manager", "manager"]);
    let wait_for_three_voters = |node: &Node| {
        node.wait("three managers vote", || {
            let states = node.ok(&["node", "ls", "--format", "{{.ManagerStatus}}"]);
            let mut states = Vec::from_iter(states.lines());
            states.sort_unstable();
            (states == ["Leader", "Reachable", "Reachable"]).then_some(())
        });
    };
    wait_for_three_voters(&cluster.nodes[0]);
    let old = cluster.id(2);
    let rebuilt = &mut cluster.nodes[2];
    rebuilt.kill_daemon();
    for folder in ["node", "raft"] {
        std::fs::remove_dir_all(rebuilt.data_root().join(folder)).unwrap();
    }
    rebuilt.start_daemon();

    let [first, _, rebuilt] = &cluster.nodes[..] else { panic!("three nodes") };
    let token = first.ok(&["join-token", "-q", "manager"]);
    let text = warnings(rebuilt, &["join", "--token", &token, &address(0)]);
    assert!(text.contains("4 managers, of which only 3 are running. One more failure"), "{text}");
    let report = first.fails(&["check", "--cluster"]).out;
    let commands = format!("'skep node demote {old}' and then 'skep node rm {old}'");
    assert!(text.contains(&commands) && report.contains(&commands), "{text}\n{report}");
    rebuilt.ok(&["node", "demote", &old]);
    rebuilt.ok(&["node", "rm", &old]);
    wait_for_three_voters(first);
}
