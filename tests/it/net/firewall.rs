//! Tests tasks on a host whose firewall drops new inbound and all forwarded traffic, as ufw and
//! Docker configure it.

use super::mesh::{Node, tcp_request, two_networks, udp_request};
use super::*;

/// Accepts only loopback and reply traffic, and explicitly blocks forwarding to one address.
const FIREWALL: &str = "nft 'table ip filter {
    chain INPUT {
        type filter hook input priority 0; policy drop;
        iifname lo accept
        ct state established,related accept
    }
    chain FORWARD {
        type filter hook forward priority 0; policy drop;
        ip daddr 192.0.2.8 drop
    }
}'";

#[test]
fn behind_a_firewall_tasks_reach_names_services_each_other_and_the_outside() {
    in_new_netns(|root| {
        let outside = connect_external_host(root);
        in_netns(&outside, || sh("ip addr add 192.0.2.8/24 dev cable"));
        sh(FIREWALL);
        let rules = || sh("nft -s list table ip filter");
        let before = rules();
        let mut node = Node::new(root);
        let [a, ..] = two_networks(&mut node);
        let gateway = node.net.names().gateway;
        let (web, other) = (address(1, 200), address(1, 3));
        in_netns(&a, || {
            for transport in ["", "+tcp"] {
                let dig = format!("dig +time=20 +tries=1 +short @{gateway} {transport} web; true");
                assert_eq!(sh(&dig).trim(), "10.210.1.200", "{transport}");
            }
            for to in [web, other] {
                assert_eq!(tcp_request(to, 80).unwrap(), "10.210.1.2");
                assert_eq!(udp_request(to, 80, &[7; 9_000]).unwrap().0, 9_011);
                sh(&format!("busybox ping -c 1 -W 20 {to}"));
            }
            // Send several datagrams from one socket, because the later ones take a different path.
            let socket = std::net::UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
            socket.connect((web, 80)).unwrap();
            for message in ["one", "two", "three"] {
                socket.send(message.as_bytes()).unwrap();
                let mut buffer = [0; 64];
                let length = socket.recv(&mut buffer).unwrap();
                assert_eq!(buffer[..length], *format!("10.210.1.2 {message}").as_bytes());
            }
        });
        let reaches = |host| in_netns(&a, || dial(Ipv4Addr::new(192, 0, 2, host), 80)).is_some();
        assert!(reaches(9));
        assert!(!reaches(8), "the user's drop rule must still apply");
        assert_eq!(node.net.warnings(), [""; 0]);
        node.net.teardown_all().unwrap();
        assert_eq!(rules(), before, "teardown must restore the firewall");
    });
}

#[test]
fn tasks_work_with_src_valid_mark_and_rp_filter() {
    in_new_netns(|root| {
        // `wg-quick` sets the first, and many distributions set the second.
        for setting in ["src_valid_mark", "rp_filter"] {
            sh(&format!("echo 1 >/proc/sys/net/ipv4/conf/all/{setting}"));
        }
        let mut node = Node::new(root);
        let [a, ..] = two_networks(&mut node);
        let gateway = node.net.names().gateway;
        in_netns(&a, || {
            for transport in ["", "+tcp"] {
                let dig = format!("dig +time=20 +tries=1 +short @{gateway} {transport} web; true");
                assert_eq!(sh(&dig).trim(), "10.210.1.200", "{transport}");
            }
            assert_eq!(tcp_request(address(1, 200), 80).unwrap(), "10.210.1.2");
            assert_eq!(udp_request(address(1, 200), 80, b"hello").unwrap().1, "10.210.1.2");
        });
    });
}

#[test]
fn a_firewall_that_is_started_later_lets_tasks_out_too() {
    in_new_netns(|root| {
        connect_external_host(root);
        let net = Arc::new(root.open());
        let a = start_task(&net, 2, &[1]);
        net.watch_table().unwrap();
        let reaches = || in_netns(&a.netns, || dial(Ipv4Addr::new(192, 0, 2, 9), 80)).is_some();
        assert!(reaches());
        let restart = format!("nft delete table ip filter; {FIREWALL}");
        for change in [FIREWALL, &restart, "nft flush chain ip filter FORWARD"] {
            sh(change);
            let deadline = Instant::now() + Duration::from_secs(20);
            while !reaches() {
                assert!(Instant::now() < deadline, "no outbound access after: {change}");
            }
        }
    });
}

#[test]
fn task_links_are_dormant_and_foreign_routes_cause_a_warning() {
    in_new_netns(|root| {
        let net = root.open();
        let link = start_task(&net, 2, &[1]).link;
        assert!(sh(&format!("ip link show {link}")).contains("mode DORMANT"));
        assert_eq!(net.warnings(), [""; 0]);
        sh(&format!("ip route add 169.254.0.0/16 dev {link} proto dhcp"));
        let line = format!("denyinterfaces {}*", net.names().link_prefix);
        assert!(net.warnings().concat().contains(&line));
    });
}
