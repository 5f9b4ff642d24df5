//! Tests tasks beside the routing rules, routes and packet marks that Tailscale 1.96 installs.

use super::host_firewalls::assert_task_works;
use super::mesh::{Node, two_networks};
use super::*;

/// An exit node, a peer, a remote subnet, and one that overlaps the tasks' network. The LAN stays
/// reachable, as with `--exit-node-allow-lan-access`.
const ROUTES: &str = "set -e
    ip link add tailscale0 up type veth peer name tailnet
    ip link set tailnet up
    for to in default 100.101.102.103 10.77.0.0/16 10.210.1.0/25; do
        ip route add $to dev tailscale0 table 52
    done
    ip route add throw 192.0.2.0/24 table 52
    ip rule add pref 5210 fwmark 0x80000/0xff0000 lookup main
    ip rule add pref 5230 fwmark 0x80000/0xff0000 lookup default
    ip rule add pref 5250 fwmark 0x80000/0xff0000 unreachable
    ip rule add pref 5270 lookup 52
    echo 1 >/proc/sys/net/ipv4/conf/all/src_valid_mark";

/// The rules of its nftables mode. Port 41641 stands for its own traffic, which the last chain
/// drops if it loses its mark.
const MARKS: &str = "nft 'table ip mangle {
    chain PREROUTING {
        type filter hook prerouting priority mangle;
        ct state established,related meta mark set ct mark & 0x00ff0000
    }
    chain OUTPUT {
        type route hook output priority mangle;
        tcp dport 41641 meta mark set 0x80000
        ct state new meta mark & 0x00ff0000 != 0 ct mark set meta mark & 0x00ff0000
    }
    chain INPUT {
        type filter hook input priority 0;
        tcp sport 41641 meta mark != 0x80000 drop
    }
}'";

#[test]
fn tasks_work_whichever_table_is_newer() {
    in_new_netns(|root| {
        serve(&connect_external_host(root), 41641);
        sh(MARKS);
        let mut node = Node::new(root);
        let [task, ..] = two_networks(&mut node);
        assert_task_works(&task, node.net.names().gateway);
        mesh::tcp_request(Ipv4Addr::new(192, 0, 2, 9), 41641).unwrap();
        sh(&format!("nft delete table ip mangle; {MARKS}"));
        assert_task_works(&task, node.net.names().gateway);
    });
}

#[test]
fn cluster_subnets_take_precedence_over_table_52() {
    in_new_netns(|root| {
        connect_external_host(root);
        sh(ROUTES);
        let rules = sh("ip rule");
        let uses_tailscale =
            |to| sh(&format!("ip route get {to} 2>&1; true")).contains("tailscale0");
        assert!(uses_tailscale("10.210.1.2"));
        let reserved: Vec<_> = reachable_subnets().unwrap().iter().map(Subnet::to_string).collect();
        for subnet in ["10.77.0.0/16", "10.210.1.0/25", "100.64.0.0/10"] {
            assert!(reserved.iter().any(|it| it == subnet), "{subnet}: {reserved:?}");
        }
        assert!(!reserved.iter().any(|it| it.ends_with("/0")), "{reserved:?}");

        let mut node = Node::new(root);
        let [task, ..] = two_networks(&mut node);
        assert_task_works(&task, node.net.names().gateway);
        assert!(uses_tailscale("10.77.0.1") && uses_tailscale("198.51.100.1"));
        let warnings = node.net.warnings();
        assert!(matches!(&warnings[..], [it] if it.contains("10.210.1.0/25")), "{warnings:?}");

        // An older release adds no rule.
        sh("ip rule del pref 84 to 10.210.1.0/24");
        assert!(uses_tailscale("10.210.1.2"));
        root.open();
        assert!(!uses_tailscale("10.210.1.2"));

        node.net.retain(&BTreeSet::from([task_id(2)])).unwrap();
        assert!(uses_tailscale("10.210.2.4") && !sh("ip rule").contains("10.210.2.0"));
        node.net.teardown_all().unwrap();
        assert_eq!(sh("ip rule"), rules);
    });
}
