//! A published port works whichever of its addresses the task binds or replies from.
//!
//! The test plays the server: it opens sockets in the network namespace of a real task.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Instant;

use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;

use crate::cluster::{Cluster, address};
use crate::net::in_netns;
use crate::node::{Node, WAIT_TIMEOUT, pause, run_checked};

const TARGET: u16 = 7000;
const WILDCARD: Ipv4Addr = Ipv4Addr::UNSPECIFIED;

const ALL_MODES: &[&str] = &["source=gateway", "mode=ingress", "mode=host"];

/// Name, networks and publish options. The last two tasks have internal addresses only.
const SERVICES: [(&str, &[&str], &[&str]); 5] = [
    ("none", &[], ALL_MODES),
    ("one", &["front"], ALL_MODES),
    ("two", &["front", "back"], ALL_MODES),
    ("internal", &["inner1"], ALL_MODES),
    ("closed", &["inner1", "inner2"], ALL_MODES),
];

fn published(service: usize, mode: usize) -> u16 {
    u16::try_from(9000 + 10 * service + mode).unwrap()
}

struct Task {
    netns: PathBuf,
    addresses: Vec<Ipv4Addr>,
}

impl Task {
    fn from_service(node: &Node, service: &str) -> Self {
        let task = &node.wait_running(service, 1)[0];
        let netns = node.exec_root().join("netns").join(task["ID"].as_str().unwrap());
        let list = ["-4", "-br", "addr", "show", "eth0"];
        let output = in_netns(&netns, || run_checked(std::process::Command::new("ip").args(list)));
        let output = String::from_utf8(output.stdout).unwrap();
        let addresses: Vec<_> = output.split([' ', '/']).filter_map(|it| it.parse().ok()).collect();
        assert!(!addresses.is_empty(), "{output}");
        Self { netns, addresses }
    }

    /// Runs `work` in the task's network namespace.
    fn run_in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        in_netns(&self.netns, work)
    }
}

/// Waits until the port is free on every address. A child process that another test is spawning
/// can hold a closed socket open for a moment.
fn wait_until_free(protocol: &str, port: u16) {
    let unconnected_tcp = format!(":{port:04X} 00000000:0000");
    let pattern = if protocol == "tcp" { unconnected_tcp } else { format!(":{port:04X} ") };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let path = format!("/proc/thread-self/net/{protocol}");
    while std::fs::read_to_string(&path).unwrap().contains(&pattern) {
        assert!(Instant::now() < deadline, "{protocol} port {port} stays in use");
        pause();
    }
}

fn tcp_listener(address: Ipv4Addr) -> TcpListener {
    wait_until_free("tcp", TARGET);
    TcpListener::bind((address, TARGET)).unwrap()
}

fn udp_socket(address: Ipv4Addr, port: u16) -> UdpSocket {
    wait_until_free("udp", port);
    let socket = UdpSocket::bind((address, port)).unwrap();
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
}

/// A client with a port that no earlier one had, so that it starts a new session in the proxy.
fn udp_client(netns: &Path, to: SocketAddr) -> UdpSocket {
    static PORT: AtomicU16 = AtomicU16::new(10_000);
    let socket = in_netns(netns, || udp_socket(WILDCARD, PORT.fetch_add(1, Ordering::Relaxed)));
    socket.connect(to).unwrap();
    socket
}

fn tcp_exchange(from: &Path, to: SocketAddr, bind: Ipv4Addr) -> io::Result<()> {
    let listener = tcp_listener(bind);
    setsockopt(&listener, sockopt::ReceiveTimeout, &TimeVal::new(60, 0))?;
    let mut client = in_netns(from, || TcpStream::connect_timeout(&to, WAIT_TIMEOUT))?;
    client.set_read_timeout(Some(WAIT_TIMEOUT))?;
    listener.accept()?.0.write_all(b"hello")?;
    let mut received = String::new();
    client.read_to_string(&mut received)?;
    assert_eq!(received, "hello");
    Ok(())
}

/// Two round trips; the server connects its socket after the first, as `nc -lu` does.
fn udp_exchange(from: &Path, to: SocketAddr, bind: Ipv4Addr, bytes: usize) -> io::Result<()> {
    let (server, client) = (udp_socket(bind, TARGET), udp_client(from, to));
    let mut buffer = vec![7; bytes + 1];
    for _ in 0..2 {
        client.send(&buffer[..bytes])?;
        let (length, peer) = server.recv_from(&mut buffer)?;
        server.send_to(&buffer[..length], peer)?;
        assert_eq!(client.recv(&mut buffer)?, bytes);
        server.connect(peer)?;
    }
    Ok(())
}

/// The server receives on the wildcard address and replies from `reply`.
fn udp_reply_from(from: &Path, to: SocketAddr, reply: Ipv4Addr) -> io::Result<()> {
    let client = udp_client(from, to);
    for _ in 0..2 {
        let server = udp_socket(WILDCARD, TARGET);
        client.send(b"ping")?;
        let (_, peer) = server.recv_from(&mut [0; 8])?;
        drop(server);
        udp_socket(reply, TARGET).send_to(b"reply", peer)?;
        assert_eq!(client.recv(&mut [0; 8])?, 5);
    }
    Ok(())
}

fn check_every_address(task: &Task, from: &Path, to: SocketAddr, case: &str) {
    task.run_in_netns(|| {
        for task_ip in [WILDCARD].into_iter().chain(task.addresses.iter().copied()) {
            let check = |label: &str, result: io::Result<()>| {
                result
                    .unwrap_or_else(|err| panic!("{case}, through {to}, {label} {task_ip}: {err}"));
            };
            check("TCP on", tcp_exchange(from, to, task_ip));
            check("UDP on", udp_exchange(from, to, task_ip, 10));
            check("fragmented UDP on", udp_exchange(from, to, task_ip, 9000));
            check("UDP reply from", udp_reply_from(from, to, task_ip));
        }
    });
}

fn create_services(cluster: &Cluster) {
    let run = |line: &str| cluster.nodes[0].ok(&line.split(' ').collect::<Vec<_>>());
    for network in ["front", "back", "--internal inner1", "--internal inner2"] {
        run(&format!("network create {network}"));
    }
    for (n, (name, networks, modes)) in SERVICES.into_iter().enumerate() {
        let mut flags: Vec<_> = networks.iter().map(|it| format!("--network {it}")).collect();
        for (m, mode) in modes.iter().enumerate() {
            let port = format!("-p target={TARGET},published={},{mode}", published(n, m));
            flags.extend(["tcp", "udp"].map(|protocol| format!("{port},protocol={protocol}")));
        }
        let flags = flags.join(" ");
        run(&format!(
            "service create -d --name {name} --constraint node.role==manager {flags} skep/hello"
        ));
    }
}

#[test]
fn a_published_port_works_on_every_address_of_the_task() {
    let cluster = Cluster::swarm(&["worker"]);
    let node = &cluster.nodes[0];
    create_services(&cluster);
    let tasks = SERVICES.map(|(name, ..)| Task::from_service(node, name));
    let [local, remote] = [0, 1].map(|n| Path::new("/run/netns").join(&cluster.nodes[n].netns));
    for (n, ((name, _, modes), task)) in SERVICES.iter().zip(&tasks).enumerate() {
        for (m, mode) in modes.iter().enumerate() {
            let mut paths = vec![(&remote, address(0)), (&local, "127.0.0.1".to_owned())];
            if *mode != "mode=host" {
                paths.push((&local, address(1)));
            }
            for (from, host) in paths {
                let to = SocketAddr::new(host.parse().unwrap(), published(n, m));
                wait_for_route(node, task, from, to);
                check_every_address(task, from, to, &format!("service {name}, {mode}"));
            }
        }
    }
    let [_, _, two, internal, closed] = &tasks;

    // A task reaches itself through the virtual IP of each of its networks.
    let vips = node.api("/services/two")["Endpoint"]["VirtualIPs"].clone();
    for vip in vips.as_array().unwrap().iter().rev().take(2) {
        let (vip, _) = vip["Addr"].as_str().unwrap().split_once('/').unwrap();
        let to = SocketAddr::new(vip.parse().unwrap(), TARGET);
        two.run_in_netns(|| udp_exchange(&two.netns, to, WILDCARD, 10)).expect(vip);
    }

    // A server bound to one network stays unreachable for peers on another.
    let shared = SocketAddr::from((closed.addresses[0], TARGET));
    let reach = |bind| closed.run_in_netns(|| tcp_exchange(&internal.netns, shared, bind));
    reach(closed.addresses[0]).unwrap();
    assert_eq!(reach(closed.addresses[1]).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}

/// Waits until the proxy at `to` has a route to the task.
fn wait_for_route(node: &Node, task: &Task, from: &Path, to: SocketAddr) {
    task.run_in_netns(|| {
        let listener = tcp_listener(WILDCARD);
        listener.set_nonblocking(true).unwrap();
        let mut client: Option<TcpStream> = None;
        node.wait(&format!("a route from {to}"), || {
            // One connection at a time, so that none arrives after this function returns.
            let is_pending = |client: &TcpStream| {
                client.set_nonblocking(true).unwrap();
                client.peek(&mut [0]).is_err_and(|err| err.kind() == io::ErrorKind::WouldBlock)
            };
            if !client.as_ref().is_some_and(is_pending) {
                client = in_netns(from, || TcpStream::connect(to)).ok();
            }
            listener.accept().ok()
        });
    });
}
