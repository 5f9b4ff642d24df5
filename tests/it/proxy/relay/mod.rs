//! Tests traffic to and from workers behind NAT, with proxies and no daemons.

mod calls;
mod internet;

use std::io::ErrorKind;

use skep_base::id::{ClusterId, NodeId};
use skep_model::node::Role;
use skep_model::protocol::tunnel::PORT;

use self::internet::Site::{Home, Manager, Worker};
use self::internet::{Internet, Link, NAMES};
use super::tcp::pattern;
use super::*;

const RPC_PORT: u16 = 2_377;

/// A round trip of 80 ms, and 1 % loss in each direction.
const SLOW: Link = Link { one_way_delay: Duration::from_millis(40), loss_percent: 1 };

/// Sends `length` bytes to an echo task and checks the response.
fn assert_echoes(stream: &mut TcpStream, length: usize) {
    let (sent, mut received) = (pattern(length), vec![0; length]);
    let mut writer = stream.try_clone().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| writer.write_all(&sent).unwrap());
        stream.read_exact(&mut received).unwrap();
    });
    assert!(received == sent);
}

/// Runs `body` for each pair of nodes, all at once.
fn for_each_pair(nodes: usize, body: impl Fn(usize, usize) + Sync) {
    std::thread::scope(|scope| {
        for (from, to) in (0..nodes).flat_map(|from| (0..nodes).map(move |to| (from, to))) {
            let body = &body;
            scope.spawn(move || body(from, to));
        }
    });
}

#[test]
fn every_node_reaches_every_other_over_tcp_and_udp() {
    in_namespace(|| {
        let internet =
            Internet::new(&[Manager, Worker, Home(0), Home(0), Home(1)], Link::default());
        for_each_pair(5, |from, to| {
            assert_echoes(&mut internet.open(from, to), 1 << 20);
            let client = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
            client.connect(format!("127.0.0.1:{}", 8_000 + to)).unwrap();
            client.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
            let mut name = [0; 3];
            eventually("a datagram is answered", || {
                client.send(b"?").and_then(|_| client.recv(&mut name)).is_ok()
            });
            assert_eq!(name, NAMES[to].as_bytes());
        });
        // Two workers in one home do not depend on its link.
        let mut stream = internet.open(2, 3);
        internet.disconnect_home(0);
        assert_echoes(&mut stream, 100);
        internet.open(3, 2);
    });
}

#[test]
fn burst_between_two_homes_is_served_over_slow_lossy_links() {
    in_namespace(|| {
        let internet = Internet::new(&[Manager, Home(0), Home(1)], SLOW);
        internet.open(1, 2);
        let started = Instant::now();
        let streams: Vec<TcpStream> = std::thread::scope(|scope| {
            let clients: Vec<_> = (0..50).map(|_| scope.spawn(|| internet.open(1, 2))).collect();
            clients.into_iter().map(|client| client.join().unwrap()).collect()
        });
        println!("50 connections took {:?}", started.elapsed());
        streams.into_iter().take(2).for_each(|mut stream| assert_echoes(&mut stream, 50_000));
    });
}

#[test]
fn changed_nat_mapping_resets_old_connections_and_admits_new_ones() {
    in_namespace(|| {
        let internet = Internet::new(&[Manager, Home(0), Home(1)], SLOW);
        let mut broken = [(0, 1), (2, 1), (1, 2)].map(|(from, to)| internet.open(from, to));
        // Leave idle tunnels behind, which the change breaks without a reset.
        for_each_pair(3, |from, to| drop([(); 3].map(|()| internet.open(from, to))));
        internet.change_public_address(0);
        // Keepalive does not run while data is in flight.
        broken.iter_mut().for_each(|stream| stream.write_all(b"lost").unwrap());
        let started = Instant::now();
        for_each_pair(3, |from, to| {
            assert_echoes(&mut internet.open(from, to), 100);
            println!("node {from} reached node {to} after {:?}", started.elapsed());
        });
        for mut stream in broken {
            stream.set_read_timeout(Some(3 * TIMEOUT)).unwrap();
            assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
            println!("a broken connection was reset within {:?}", started.elapsed());
        }
    });
}

#[test]
fn connections_survive_an_outage_of_a_home() {
    in_namespace(|| {
        const PAIRS: [(usize, usize); 4] = [(0, 1), (1, 0), (2, 1), (1, 2)];
        let internet = Internet::new(&[Manager, Home(0), Home(1)], Link::default());
        let open_all = || PAIRS.map(|(from, to)| internet.open(from, to));
        let (mut idle, mut busy) = (open_all(), open_all());
        internet.disconnect_home(0);
        busy.iter_mut().for_each(|stream| stream.write_all(b"hey").unwrap());
        std::thread::sleep(Duration::from_secs(40));
        internet.reconnect_home(0);
        let returned = Instant::now();
        open_all();
        println!("new connections were served after {:?}", returned.elapsed());
        for stream in &mut busy {
            stream.set_read_timeout(Some(3 * TIMEOUT)).unwrap();
            assert_eq!(read_name(stream, 3).unwrap(), "hey");
        }
        idle.iter_mut().for_each(|stream| assert_echoes(stream, 100));
    });
}

#[test]
fn next_relay_is_used_when_one_loses_power() {
    in_namespace(|| {
        let mut internet = Internet::new(&[Manager, Manager, Home(0), Home(1)], Link::default());
        // Without the relay route, node 1 treats the relay protocol as an older release does.
        internet.enter(1);
        internet.nodes[1].proxy = ProxyFixture::new();
        internet.apply(1, &internet.routes_without_relay(1));
        drop([internet.open(2, 3), internet.open(3, 2)]);
        internet.apply_routes(1);
        internet.disconnect_node(0);
        for (from, to) in [(2, 3), (3, 2), (1, 2)] {
            assert_echoes(&mut internet.open(from, to), 100);
        }
    });
}

#[test]
fn streams_survive_route_changes_and_takeovers() {
    in_namespace(|| {
        let mut internet = Internet::new(&[Manager, Home(0), Home(1)], Link::default());
        let mut streams = [(1, 2), (0, 1), (1, 0)].map(|(from, to)| internet.open(from, to));
        for node in 0..3 {
            internet.apply(node, &internet.routes_without_relay(node));
        }
        streams.iter_mut().for_each(|stream| assert_echoes(stream, 100));
        let mut old_proxies = Vec::new();
        for node in 0..3 {
            internet.apply_routes(node);
            let proxy = &mut internet.nodes[node].proxy;
            old_proxies.push(proxy.pid());
            proxy.dataplane = None;
            proxy.dataplane = Some(Dataplane::connect_or_spawn(proxy.config("build-2")).unwrap());
            internet.apply_routes(node);
            assert_ne!(internet.nodes[node].proxy.pid(), old_proxies[node]);
        }
        for_each_pair(3, |from, to| drop(internet.open(from, to)));
        streams.iter_mut().for_each(|stream| assert_echoes(stream, 100));
        drop(streams);
        eventually("the old proxies exit", || !old_proxies.iter().copied().any(is_running));
    });
}

#[test]
fn relay_disconnects_a_removed_node() {
    in_namespace(|| {
        let mut internet = Internet::new(&[Manager, Home(0), Home(1)], Link::default());
        let streams = [internet.open(1, 2), internet.open(2, 1)];
        // Only the relay knows of the removal.
        internet.nodes[0].identity.removed = vec![internet.nodes[2].id];
        internet.apply_routes(0);
        for mut stream in streams {
            assert_eq!(stream.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
        }
        for_each_pair(3, |from, to| {
            let is_allowed = from == to || (from != 2 && to != 2);
            assert_eq!(internet.try_open(from, to).is_ok(), is_allowed, "from {from} to {to}");
        });
    });
}
