//! UDP between nodes.

use super::*;

/// Publishes UDP port 53 with one task on node 1, on both nodes.
pub(super) fn publish_datagrams(lan: &mut Lan, addr: SocketAddr) {
    for node in [0, 1] {
        let mut table = RouteTable::new();
        let task_node = (node == 0).then(|| lan.nodes[1].id);
        let backends = vec![Backend { task: task_id_for(addr), addr, node: task_node }];
        let (mode, source) = (PublishMode::Ingress, Source::Gateway);
        table.insert(Listener { key: udp(53), mode, source, backends }).unwrap();
        let (id, address) = (lan.nodes[1 - node].id, (ip_of(1 - node), tunnel::PORT).into());
        table.insert_overlay(OverlayRoute::Peer { node: id, address }).unwrap();
        assert_eq!(lan.nodes[node].proxy.dataplane().set_routes(&table).unwrap().errors, []);
    }
}

#[test]
fn datagrams_reach_a_task_on_another_node_and_stay_whole() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        publish_datagrams(&mut lan, server.local_addr().unwrap());
        std::thread::spawn(move || {
            let mut buffer = vec![0; 65_536];
            while let Ok((length, from)) = server.recv_from(&mut buffer) {
                buffer[..length].reverse();
                server.send_to(&buffer[..length], from).unwrap();
            }
        });
        lan.enter(0);
        eventually("a spare tunnel is open", || lan.peer(0, 1).outgoing == 1);
        let clients: Vec<_> = (0..20)
            .map(|_| {
                let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
                client.connect("127.0.0.1:53").unwrap();
                client.set_read_timeout(Some(TIMEOUT)).unwrap();
                client
            })
            .collect();
        for length in [1, 100, 1_472, 16_380, 16_384, 60_000] {
            for client in &clients {
                let mut sent = pattern(length);
                client.send(&sent).unwrap();
                let mut received = vec![0; 65_536];
                let received_len = client.recv(&mut received).unwrap();
                sent.reverse();
                assert!(received[..received_len] == sent, "{length} bytes became {received_len}");
            }
        }
        assert_eq!(lan.nodes[0].proxy.dataplane().stats().unwrap().totals.sessions, 20);
        assert_eq!(lan.peer(0, 1).accepted, 20);
        lan.publish(0, &[]);
        eventually("no stream is left", || lan.peer(0, 1).streams == 0);
    });
}

#[test]
fn empty_datagrams_arrive_and_do_not_end_the_session() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        publish_datagrams(&mut lan, server.local_addr().unwrap());
        std::thread::spawn(move || {
            let (_, from) = server.recv_from(&mut [0; 8]).unwrap();
            for response in [&b""[..], b"more"] {
                server.send_to(response, from).unwrap();
            }
        });
        lan.enter(0);
        let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect("127.0.0.1:53").unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        client.send(b"").unwrap();
        let mut received = [0; 8];
        assert_eq!(client.recv(&mut received).unwrap(), 0);
        let length = client.recv(&mut received).unwrap();
        assert_eq!(received[..length], *b"more");
    });
}
