//! Tests the isolation that the packet rules enforce, from inside task namespaces.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use super::{
    DIAL_TIMEOUT, address, connect_external_host, dial, in_netns, in_new_netns, serve, sh,
    start_task,
};

#[test]
fn a_task_reaches_its_network_and_no_other() {
    in_new_netns(|root| {
        // A LAN host also serves on an address in the network's subnet.
        in_netns(&connect_external_host(root), || {
            sh(&format!("ip addr add {}/32 dev lo", address(1, 77)));
            sh("ip route add 10.210.0.0/16 via 192.0.2.1");
        });
        sh("ip route add 10.210.1.76/31 via 192.0.2.9");
        assert_eq!(dial(address(1, 77), 80), Some("192.0.2.1".into()), "before there is a network");
        sh("ip route del 10.210.1.76/31");
        let net = root.open();
        let (a, b, c) =
            (start_task(&net, 2, &[1]), start_task(&net, 3, &[1]), start_task(&net, 4, &[2]));
        for endpoint in [&a, &b, &c] {
            serve(&endpoint.netns, 80);
        }
        assert_eq!(dial(address(1, 2), 80), Some(net.names().gateway.to_string()), "host to task");
        assert_eq!(in_netns(&a.netns, || dial(address(1, 3), 80)), Some("10.210.1.2".into()));
        assert_eq!(in_netns(&b.netns, || dial(address(1, 2), 80)), Some("10.210.1.3".into()));
        assert_eq!(in_netns(&a.netns, || dial(address(2, 4), 80)), None, "another network");
        assert_eq!(in_netns(&c.netns, || dial(address(1, 2), 80)), None, "another network");
        let both = start_task(&net, 5, &[1, 2]);
        assert_eq!(in_netns(&both.netns, || dial(address(1, 2), 80)), Some("10.210.1.5".into()));
        assert_eq!(in_netns(&both.netns, || dial(address(2, 4), 80)), Some("10.210.2.5".into()));
        // Traffic to an unassigned address does not leak through another route, and the host gets
        // an unreachable error.
        assert_eq!(in_netns(&a.netns, || dial(address(1, 77), 80)), None);
        let unassigned = (address(1, 77), 80).into();
        let refused = TcpStream::connect_timeout(&unassigned, Duration::from_secs(20)).unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::HostUnreachable, "{refused}");
    });
}

#[test]
fn egress_network_isolates_tasks_and_internal_network_blocks_the_host() {
    in_new_netns(|root| {
        let net = root.open();
        let gateway = net.names().gateway;
        let (a, b) = (start_task(&net, 2, &[8]), start_task(&net, 3, &[8]));
        let (c, d) = (start_task(&net, 4, &[9]), start_task(&net, 5, &[9]));
        for endpoint in [&a, &b, &c, &d] {
            serve(&endpoint.netns, 80);
        }
        sh("ip addr add 192.0.2.1/24 dev lo");
        let host = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 81)).unwrap();
        thread::spawn(move || host.incoming().for_each(|stream| drop(stream.unwrap())));
        // Repeat after the table is rebuilt from kernel state.
        for net in [net, root.open()] {
            assert_eq!(dial(address(8, 2), 80), Some(gateway.to_string()), "host to task");
            assert_eq!(in_netns(&a.netns, || dial(address(8, 3), 80)), None, "isolated tasks");
            assert_eq!(
                in_netns(&a.netns, || dial(gateway, 81)),
                Some(String::new()),
                "to the host"
            );
            assert_eq!(dial(address(9, 4), 80), Some(gateway.to_string()), "host to task");
            assert_eq!(in_netns(&c.netns, || dial(address(9, 5), 80)), Some("10.210.9.4".into()));
            // This holds even if the task adds its own default route.
            in_netns(&c.netns, || {
                sh(&format!("ip route replace default via {gateway} dev eth0 onlink"))
            });
            for to in [gateway, Ipv4Addr::new(192, 0, 2, 1)] {
                assert_eq!(
                    in_netns(&c.netns, || dial(to, 81)),
                    None,
                    "{to} from an internal network"
                );
            }
            let chain = sh(&format!("nft list chain inet {} input", net.names().table));
            assert!(!chain.contains("packets 0 "), "{chain}");
        }
    });
}

#[test]
fn spoofed_source_addresses_are_dropped() {
    in_new_netns(|root| {
        let net = root.open();
        let (a, b, c) =
            (start_task(&net, 2, &[1]), start_task(&net, 3, &[1]), start_task(&net, 4, &[2]));
        let receiver_b = in_netns(&b.netns, || UdpSocket::bind((address(1, 3), 9)).unwrap());
        let receiver_c = in_netns(&c.netns, || UdpSocket::bind((address(2, 4), 9)).unwrap());
        let gateway = net.names().gateway;
        let receiver_host = UdpSocket::bind((gateway, 9)).unwrap();
        for receiver in [&receiver_b, &receiver_c, &receiver_host] {
            receiver.set_read_timeout(Some(DIAL_TIMEOUT)).unwrap();
        }
        let forged = [address(2, 66), address(2, 4), address(1, 3), Ipv4Addr::new(192, 0, 2, 9)];
        in_netns(&a.netns, || {
            for source in forged {
                sh(&format!("ip addr replace {source}/32 dev eth0"));
                let socket = UdpSocket::bind((source, 0)).unwrap();
                for to in [address(1, 3), address(2, 4), gateway] {
                    // Packets to the task's own addresses are delivered locally and never leave it.
                    if let Err(error) = socket.send_to(b"forged", (to, 9)) {
                        eprintln!("{source} to {to}: {error}");
                    }
                }
            }
            sh("ip addr del 10.210.1.3/32 dev eth0; ip addr del 10.210.2.4/32 dev eth0");
            let genuine = UdpSocket::bind((address(1, 2), 0)).unwrap();
            genuine.send_to(b"honest", (address(1, 3), 9)).unwrap();
            genuine.send_to(b"honest", (gateway, 9)).unwrap();
        });
        let mut buffer = [0; 16];
        for receiver in [&receiver_b, &receiver_host] {
            let (len, from) = receiver.recv_from(&mut buffer).unwrap();
            assert_eq!(&buffer[..len], b"honest", "from {from}");
            assert!(receiver.recv_from(&mut buffer).is_err());
        }
        assert!(receiver_c.recv_from(&mut buffer).is_err());
        let table = net.names().table.clone();
        let chain = sh(&format!("nft list chain inet {table} from_link"));
        assert!(!chain.contains("packets 0 "), "{chain}");
        // The task has IPv6 on loopback only.
        in_netns(&a.netns, || {
            assert_eq!(sh("ip -6 addr show dev eth0"), "");
            assert!(sh("ip -6 addr show dev lo").contains("::1/128"));
        });
    });
}
