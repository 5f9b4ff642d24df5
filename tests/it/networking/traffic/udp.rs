//! Tests that a task can write to the address and port that a datagram came from. Each case runs
//! with both tasks on one node, and on two.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use super::{Task, create_command, two_nodes, words};
use crate::net::in_netns;
use crate::node::WAIT_TIMEOUT;

/// The port of memberlist. The nodes' own gossip holds it too, on all their addresses.
const GOSSIP_PORT: u16 = 7946;

/// Longer than the proxy keeps an unanswered session with a remote task.
const SESSION_EXPIRY: Duration = Duration::from_secs(8);

/// A task's socket on all its addresses.
pub(super) struct Socket {
    socket: UdpSocket,
    /// Its port at the task's address, and at the virtual IP, on the first network.
    pub address: SocketAddr,
    pub vip: SocketAddr,
}

impl Socket {
    pub(super) fn bind(task: &Task, port: u16) -> Self {
        Self::bind_to(task, Ipv4Addr::UNSPECIFIED, port)
    }

    fn bind_to(task: &Task, ip: Ipv4Addr, port: u16) -> Self {
        let socket = in_netns(&task.netns, || UdpSocket::bind((ip, port)).unwrap());
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let port = socket.local_addr().unwrap().port();
        Self { socket, address: (task.addresses[0], port).into(), vip: (task.vips[0], port).into() }
    }

    pub(super) fn send(&self, data: &[u8], to: SocketAddr) {
        self.socket.send_to(data, to).unwrap();
    }

    #[track_caller]
    pub(super) fn receive(&self) -> (Vec<u8>, SocketAddr) {
        let mut buffer = vec![0; 65_536];
        let (length, from) = self.socket.recv_from(&mut buffer).unwrap();
        buffer.truncate(length);
        (buffer, from)
    }

    #[track_caller]
    pub(super) fn expect(&self, data: &[u8], from: SocketAddr) {
        let (received, source) = self.receive();
        assert_eq!((received.len(), source), (data.len(), from), "at {}", self.address);
        assert!(received == data, "the datagram from {from} has changed");
    }
}

/// Sends `data` to the server at `to`, and back.
#[track_caller]
pub(super) fn round_trip(client: &Socket, server: &Socket, to: SocketAddr, data: &[u8]) {
    client.send(data, to);
    server.expect(data, client.address);
    server.send(data, client.address);
    client.expect(data, to);
}

/// The first datagram of a flow reaches the proxy by another path than later ones.
fn all_sizes_arrive(one: &Task, other: &Task) {
    for size in [0, 1, 1_472, 1_473, 16_380, 65_503, 65_504, 65_507] {
        let data: Vec<u8> = (0..=250).cycle().take(size).collect();
        let server = Socket::bind(other, 0);
        for to in [server.address, server.vip] {
            let client = Socket::bind(one, 0);
            round_trip(&client, &server, to, &data);
            round_trip(&client, &server, to, &data);
        }
    }
}

/// A TFTP server replies from a new port.
fn another_socket_can_reply(one: &Task, other: &Task) {
    let server = Socket::bind(other, 0);
    for to in [server.address, server.vip] {
        let (client, transfer) = (Socket::bind(one, 0), Socket::bind(other, 0));
        client.send(b"read", to);
        server.expect(b"read", client.address);
        round_trip(&transfer, &client, client.address, b"block");
    }
}

fn both_can_send_first(one: &Task, other: &Task, port: u16) {
    let (left, right) = (Socket::bind(one, port), Socket::bind(other, port));
    for round in 0..5 {
        left.send(&[round], right.address);
        right.send(&[round], left.address);
        left.expect(&[round], right.address);
        right.expect(&[round], left.address);
    }
    // A reply comes from the address that the same socket used last.
    for _ in 0..3 {
        round_trip(&left, &right, right.vip, b"service");
        round_trip(&left, &right, right.address, b"task");
        round_trip(&right, &left, left.vip, b"service");
        round_trip(&right, &left, left.address, b"task");
    }
}

fn closed_port_is_refused(one: &Task, other: &Task) {
    for ip in [other.addresses[0], other.vips[0]] {
        let client = Socket::bind(one, 0).socket;
        client.connect((ip, 9)).unwrap();
        client.send(b"?").unwrap();
        assert_eq!(client.recv(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionRefused, "{ip}");
    }
}

/// The server sees the client's address on the network that they share.
fn socket_bound_to_another_network_gets_replies(one: &Task, other: &Task) {
    let server = Socket::bind(other, 0);
    for to in [server.address, server.vip] {
        round_trip(&Socket::bind_to(one, one.addresses[1], 0), &server, to, b"?");
    }
}

fn one_socket_reaches_many_tasks(one: &Task, others: &[Task]) {
    let client = Socket::bind(one, 0);
    let servers: Vec<_> = others.iter().chain(others).map(|task| Socket::bind(task, 0)).collect();
    let destinations = servers.iter().enumerate();
    let destinations: Vec<_> =
        destinations.map(|(n, it)| if n < others.len() { it.address } else { it.vip }).collect();
    destinations.iter().for_each(|to| client.send(b"ping", *to));
    for (server, to) in servers.iter().zip(destinations) {
        server.expect(b"ping", client.address);
        server.send(b"ack", client.address);
        client.expect(b"ack", to);
    }
}

#[test]
fn datagrams_between_tasks_keep_their_source_on_one_node_and_across_nodes() {
    let cluster = two_nodes();
    let manager = &cluster.nodes[0];
    let services = [("sender", 0, 2), ("near", 0, 1), ("far", 1, 1)];
    for (name, node, networks) in services {
        manager.ok(&words(&create_command(name, node, networks, "")));
    }
    let tasks = services.map(|(name, node, _)| Task::wait(&cluster, name, node));
    let [sender, receivers @ ..] = &tasks;
    for task in receivers {
        for (from, to) in [(sender, task), (task, sender)] {
            let connect = || std::net::TcpStream::connect((to.vips[0], 80)).ok();
            manager.wait("the routes are complete", || in_netns(&from.netns, connect));
        }
    }

    let (early, late) = (Socket::bind(sender, 0), Socket::bind(&receivers[1], 0));
    early.send(b"call me", late.vip);
    late.expect(b"call me", early.address);
    let expired_at = Instant::now() + SESSION_EXPIRY;

    for (receiver, port) in receivers.iter().zip([5060, GOSSIP_PORT]) {
        eprintln!("between {} and {}", sender.name, receiver.name);
        another_socket_can_reply(sender, receiver);
        all_sizes_arrive(sender, receiver);
        both_can_send_first(sender, receiver, port);
        closed_port_is_refused(sender, receiver);
        socket_bound_to_another_network_gets_replies(sender, receiver);
    }
    one_socket_reaches_many_tasks(sender, receivers);

    // Any datagram would keep the session alive, so the test cannot poll for its expiry.
    std::thread::sleep(expired_at.saturating_duration_since(Instant::now()));
    round_trip(&late, &early, early.address, b"later");
}
