//! Tests open and new connections while a node is unreachable, and afterwards.

use std::net::UdpSocket;
use std::thread::sleep;

use super::*;
use crate::budgets::time_budget;

/// Long enough for the proxy to find a node unresponsive and to probe the replacements.
const OUTAGE: Duration = Duration::from_secs(14);

/// The address of a task that does not listen yet.
const REPLACEMENT: &str = "127.0.0.3:7000";

impl Lan {
    /// Drops or forwards a node's frames, and returns to the first node. The carrier stays up.
    fn set_connected(&self, node: usize, connected: bool) {
        setns(&self.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        let master: &[&str] = if connected { &["master", "br0"] } else { &["nomaster"] };
        ip(&[&["link", "set", &format!("port{node}")], master].concat());
        self.enter(0);
    }
}

/// Two connections from the first node to the task `one` on the second, which then becomes
/// unreachable. One of them has data in flight.
fn start_outage(nodes: usize) -> (Lan, SocketAddr, [TcpStream; 2]) {
    let mut lan = Lan::new(nodes);
    lan.enter(1);
    let original = echo_task("127.0.0.1:7000", "one");
    lan.publish_everywhere(&[(1, original)]);
    lan.enter(0);
    let mut clients = [(); 2].map(|()| connect("127.0.0.1:80"));
    clients.iter_mut().for_each(|client| assert_eq!(read_name(client, 3).unwrap(), "one"));
    eventually("a spare tunnel is open", || lan.peer(0, 1).outgoing > 2);
    lan.set_connected(1, false);
    clients[0].write_all(b"hey").unwrap();
    (lan, original, clients)
}

fn assert_reset(clients: [TcpStream; 2], budget: Duration) {
    let started = Instant::now();
    for mut client in clients {
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    }
    time_budget(started.elapsed(), budget);
}

#[test]
fn connections_survive_an_outage_while_no_replacement_listens() {
    in_namespace(|| {
        let (mut lan, original, mut clients) = start_outage(2);
        let replica = (0, echo_task("127.0.0.2:0", "two"));
        let replacement = (0, addr(REPLACEMENT));
        lan.publish(0, &[(1, original), replica]);
        lan.publish(0, &[replica, replacement]);
        sleep(OUTAGE);
        lan.publish(0, &[(1, original), replacement]);
        lan.set_connected(1, true);
        // The local replacement is dialled first, and refuses.
        let returned = Instant::now();
        (0..5).for_each(|_| assert_eq!(name_at("127.0.0.1:80").unwrap(), "one"));
        time_budget(returned.elapsed(), Duration::from_secs(2));
        clients[1].write_all(b"hey").unwrap();
        clients.iter_mut().for_each(|client| assert_eq!(read_name(client, 3).unwrap(), "hey"));
    });
}

fn reset_once_a_replacement_listens_on(node: usize) {
    let (mut lan, _, clients) = start_outage(3);
    lan.publish(node, &[(node, addr(REPLACEMENT))]);
    lan.publish(0, &[(node, addr(REPLACEMENT))]);
    sleep(OUTAGE);
    assert!(clients.iter().all(|client| client.take_error().unwrap().is_none()));
    lan.enter(node);
    echo_task(REPLACEMENT, "new");
    assert_reset(clients, Duration::from_secs(3));
    lan.enter(0);
    assert_eq!(name_at("127.0.0.1:80").unwrap(), "new");
}

#[test]
fn connections_are_reset_once_a_remote_replacement_listens() {
    in_namespace(|| reset_once_a_replacement_listens_on(2));
}

#[test]
fn connections_are_reset_once_a_local_replacement_listens() {
    in_namespace(|| reset_once_a_replacement_listens_on(0));
}

/// The idle connection's next keepalive probe is due after a minute.
#[test]
fn connections_are_reset_once_their_node_has_rebooted() {
    in_namespace(|| {
        let (mut lan, original, clients) = start_outage(2);
        sleep(OUTAGE);
        setns(&lan.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        ip(&["link", "del", "port1"]);
        lan.nodes[1] = lan.start_node(1);
        lan.publish(1, &[(1, original)]);
        // Unlike a rebooted machine, the new interface has another MAC address.
        lan.enter(0);
        ip(&["neigh", "flush", "dev", "eth0"]);
        assert_reset(clients, Duration::from_secs(7));
    });
}

#[test]
fn datagrams_do_not_wait_for_retransmissions_after_an_outage() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        datagrams::publish_datagrams(&mut lan, server.local_addr().unwrap());
        server.set_read_timeout(Some(Duration::from_millis(100))).unwrap();
        lan.enter(0);
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        let deliver = |byte: u8| {
            client.send_to(&[byte], "127.0.0.1:53").unwrap();
            let mut received = [0];
            server.recv(&mut received).is_ok().then_some(received[0])
        };
        eventually("a datagram arrives", || deliver(1).is_some());
        lan.set_connected(1, false);
        deliver(2);
        let started = Instant::now();
        while started.elapsed() < OUTAGE {
            deliver(3);
        }
        lan.set_connected(1, true);
        let returned = Instant::now();
        eventually("a new datagram arrives", || {
            let received = deliver(4);
            assert_ne!(received, Some(2), "the stream from before the outage is still in use");
            received.is_some_and(|byte| byte > 2)
        });
        time_budget(returned.elapsed(), Duration::from_secs(2));
    });
}
