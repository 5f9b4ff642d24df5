//! Tests tunnels between the proxies of several nodes, without daemons. Each node has its own
//! network namespace on a shared bridge.

mod changes;
mod cuts;
mod datagrams;
mod hostile;
mod outages;

use std::fs::File;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Shutdown};
use std::os::fd::AsRawFd;

use nix::sched::{CloneFlags, setns, unshare};
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;
use skep_host::pki::{Authority, NodeKey, SigningRequest};
use skep_model::node::Role;
use skep_model::protocol::control::{Identity, PeerStats};
use skep_model::protocol::route::OverlayRoute;
use skep_model::protocol::tunnel;
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

use super::tcp::{echo_after_eof, pattern, reset};
use super::*;

/// The path of this thread's network namespace.
const THREAD_NETNS: &str = "/proc/thread-self/ns/net";

/// Some nodes on one bridge, and the root that they trust.
struct Lan {
    bridge: File,
    authority: Authority,
    nodes: Vec<Node>,
}

struct Node {
    id: NodeId,
    ip: Ipv4Addr,
    namespace: File,
    proxy: ProxyFixture,
}

fn ip_of(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 8, 0, u8::try_from(node + 1).unwrap())
}

fn identity(authority: &Authority, node: NodeId) -> Identity {
    let key = NodeKey::generate().unwrap();
    let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
    let validity = Validity::from_base(skep_os::clock::wall(), CERTIFICATE_LIFETIME);
    Identity {
        certificate: authority.issue(&request, node, Role::Worker, validity).unwrap(),
        key: key.pkcs8().to_vec(),
        roots: vec![authority.root().der().to_vec()],
        removed: Vec::new(),
    }
}

impl Lan {
    /// Must be called in a private network namespace, where it creates the bridge.
    fn new(count: usize) -> Self {
        let bridge = File::open(THREAD_NETNS).unwrap();
        let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        ip(&["link", "add", "br0", "type", "bridge"]);
        ip(&["link", "set", "br0", "up"]);
        let mut lan = Self { bridge, authority, nodes: Vec::new() };
        for at in 0..count {
            lan.nodes.push(lan.start_node(at));
        }
        lan
    }

    /// Creates a node on the bridge, and enters its network namespace.
    fn start_node(&self, at: usize) -> Node {
        setns(&self.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        let port = format!("port{at}");
        ip(&["link", "add", &port, "type", "veth", "peer", "name", "eth0"]);
        ip(&["link", "set", &port, "master", "br0", "up"]);
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let namespace = File::open(THREAD_NETNS).unwrap();
        let path = format!("/proc/{}/fd/{}", std::process::id(), { namespace.as_raw_fd() });
        setns(&self.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        ip(&["link", "set", "eth0", "netns", &path]);
        setns(&namespace, CloneFlags::CLONE_NEWNET).unwrap();
        ip(&["link", "set", "lo", "up"]);
        ip(&["addr", "add", &format!("{}/24", ip_of(at)), "dev", "eth0"]);
        ip(&["link", "set", "eth0", "up"]);
        let id = NodeId::new(at as u128 + 1);
        let mut proxy = ProxyFixture::new();
        proxy.dataplane().set_identity(Some(identity(&self.authority, id)));
        Node { id, ip: ip_of(at), namespace, proxy }
    }

    /// Moves this thread into the node's network namespace.
    fn enter(&self, node: usize) {
        setns(&self.nodes[node].namespace, CloneFlags::CLONE_NEWNET).unwrap();
    }

    /// Publishes port 80 on a node. Each task is given as its node and its address on that node.
    fn publish(&mut self, node: usize, tasks: &[(usize, SocketAddr)]) {
        let mut table = RouteTable::new();
        let backend = |(at, addr): &(usize, SocketAddr)| Backend {
            task: task_id_for(*addr),
            addr: *addr,
            node: (*at != node).then(|| self.nodes[*at].id),
        };
        table
            .insert(Listener {
                key: tcp(80),
                mode: PublishMode::Ingress,
                source: Source::Gateway,
                backends: tasks.iter().map(backend).collect(),
            })
            .unwrap();
        for (_, other) in self.nodes.iter().enumerate().filter(|(at, _)| *at != node) {
            let address = SocketAddr::from((other.ip, tunnel::PORT));
            table.insert_overlay(OverlayRoute::Peer { node: other.id, address }).unwrap();
        }
        assert_eq!(self.nodes[node].proxy.dataplane().set_routes(&table).unwrap().errors, []);
    }

    /// Publishes the same tasks on all nodes.
    fn publish_everywhere(&mut self, tasks: &[(usize, SocketAddr)]) {
        for node in 0..self.nodes.len() {
            self.publish(node, tasks);
        }
    }

    /// Returns `node`'s statistics for its peer `other`.
    fn peer(&mut self, node: usize, other: usize) -> PeerStats {
        let id = self.nodes[other].id;
        let peers = self.nodes[node].proxy.dataplane().stats().unwrap().peers;
        *peers.iter().find(|peer| peer.node == id).expect("the other node is known")
    }
}

#[test]
fn tunnels_preserve_data_and_are_reused() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let task = echo_after_eof("127.0.0.1:0");
        lan.publish_everywhere(&[(1, task)]);
        lan.enter(0);
        eventually("a spare tunnel is open", || lan.peer(0, 1).outgoing == 1);
        let lengths = [0, 1, 1_000, 16_381, 16_382, 65_536, 1 << 20, 9_000_000];
        for length in lengths {
            let mut stream = connect("127.0.0.1:80");
            let sent = pattern(length);
            let mut writer = stream.try_clone().unwrap();
            let copy = sent.clone();
            let writing = std::thread::spawn(move || {
                writer.write_all(&copy).unwrap();
                writer.shutdown(Shutdown::Write).unwrap();
            });
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            writing.join().unwrap();
            assert!(received == sent, "{length} bytes became {}", received.len());
        }
        for _ in 0..100 {
            let mut stream = connect("127.0.0.1:80");
            stream.write_all(b"hello").unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let mut received = String::new();
            stream.read_to_string(&mut received).unwrap();
            assert_eq!(received, "hello");
        }
        let peer = lan.peer(0, 1);
        assert_eq!(peer.accepted, 108);
        assert!(peer.outgoing <= 4, "108 streams took {} connections", peer.outgoing);
        for node in [0, 1] {
            let dataplane = lan.nodes[node].proxy.dataplane();
            eventually("no flow is left", || dataplane.stats().unwrap().totals.flows == 0);
        }
    });
}

#[test]
fn concurrent_clients_are_served_with_a_spare_connection() {
    in_namespace(|| {
        const CLIENTS: usize = 100;
        let mut lan = Lan::new(2);
        lan.enter(1);
        let task = echo_task("127.0.0.1:0", "one");
        lan.publish_everywhere(&[(1, task)]);
        lan.enter(0);
        let mut clients: Vec<TcpStream> = (0..CLIENTS).map(|_| connect("127.0.0.1:80")).collect();
        for client in &mut clients {
            assert_eq!(read_name(client, 3).unwrap(), "one");
        }
        eventually("a spare tunnel is open", || lan.peer(0, 1).outgoing > CLIENTS as u64);
    });
}

#[test]
fn half_closes_and_resets_propagate_between_nodes() {
    in_namespace(|| {
        let mut lan = Lan::new(2);
        lan.enter(1);
        let (result_tx, result_rx) = std::sync::mpsc::sync_channel(1);
        let server = task("127.0.0.1:0", move |mut stream| {
            let mut message = [0; 4];
            stream.read_exact(&mut message).unwrap();
            match &message {
                b"mine" => {
                    stream.write_all(b"last words").unwrap();
                    reset(stream);
                }
                b"half" => {
                    stream.write_all(b"bye").unwrap();
                    stream.shutdown(Shutdown::Write).unwrap();
                    let mut rest = String::new();
                    stream.read_to_string(&mut rest).unwrap();
                    result_tx.send(Ok(rest)).unwrap();
                }
                _ => {
                    stream.write_all(b"go").unwrap();
                    result_tx
                        .send(
                            stream.read(&mut message).map(|_| String::new()).map_err(|e| e.kind()),
                        )
                        .unwrap();
                }
            }
        });
        lan.publish_everywhere(&[(1, server)]);
        lan.enter(0);
        for _ in 0..3 {
            let mut stream = connect("127.0.0.1:80");
            stream.write_all(b"mine").unwrap();
            let mut buffer = [0; 10];
            stream.read_exact(&mut buffer).expect("data sent before the reset");
            assert_eq!(buffer, *b"last words");
            assert_eq!(stream.read(&mut buffer).unwrap_err().kind(), ErrorKind::ConnectionReset);

            let mut stream = connect("127.0.0.1:80");
            stream.write_all(b"your").unwrap();
            stream.read_exact(&mut buffer[..2]).unwrap();
            reset(stream);
            assert_eq!(result_rx.recv_timeout(TIMEOUT).unwrap(), Err(ErrorKind::ConnectionReset));

            let mut stream = connect("127.0.0.1:80");
            stream.write_all(b"half").unwrap();
            let mut all = String::new();
            stream.read_to_string(&mut all).unwrap();
            assert_eq!(all, "bye");
            stream.write_all(b"still here").unwrap();
            drop(stream);
            assert_eq!(result_rx.recv_timeout(TIMEOUT).unwrap(), Ok("still here".to_owned()));
        }
        for node in [0, 1] {
            let dataplane = lan.nodes[node].proxy.dataplane();
            eventually("no flow is left", || dataplane.stats().unwrap().totals.flows == 0);
        }
        assert!(lan.peer(0, 1).outgoing <= 3, "a reset stream must not close its tunnel");
    });
}

#[test]
fn missing_or_refusing_backend_is_skipped() {
    in_namespace(|| {
        let mut lan = Lan::new(3);
        lan.enter(2);
        let good = echo_task("127.0.0.1:0", "two");
        let (removed, refusing) = (addr("127.0.0.1:7"), addr("127.0.0.1:9"));
        // Node 1 has one task that is not listening, and does not know about the other.
        lan.publish(1, &[(1, refusing), (2, good)]);
        lan.publish(2, &[(2, good)]);
        lan.publish(0, &[(1, removed), (1, refusing), (2, good)]);
        lan.enter(0);
        for _ in 0..30 {
            assert_eq!(name_at("127.0.0.1:80").unwrap(), "two");
        }
        assert_eq!((lan.peer(0, 1).accepted, lan.peer(0, 2).accepted), (0, 30));
        // With no usable backend, the client waits briefly and is served once the routes are
        // updated.
        lan.publish(0, &[(1, removed)]);
        let waiting = std::thread::spawn(|| name_at("127.0.0.1:80").unwrap());
        lan.publish(0, &[(1, removed), (2, good)]);
        assert_eq!(waiting.join().unwrap(), "two");
    });
}

#[test]
fn node_link_failure_affects_only_its_accepted_connections() {
    in_namespace(|| {
        let mut lan = Lan::new(3);
        lan.enter(1);
        let one = echo_task("127.0.0.1:0", "one");
        lan.enter(2);
        let two = echo_task("127.0.0.2:0", "two");
        lan.publish_everywhere(&[(1, one), (2, two)]);
        lan.enter(0);
        let (mut open, mut names) = (Vec::new(), Vec::new());
        let count = |names: &[String], task_name: &str| {
            names.iter().filter(|name| *name == task_name).count()
        };
        // A client that waits too long for the first connection to one node is sent to the other.
        eventually("both tasks have connections", || {
            let mut stream = connect("127.0.0.1:80");
            names.push(read_name(&mut stream, 3).unwrap());
            open.push(stream);
            count(&names, "one") >= 5 && count(&names, "two") >= 5
        });
        let on_lost_node = count(&names, "one");
        setns(&lan.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        ip(&["link", "set", "port1", "down"]);
        lan.enter(0);
        for _ in 0..20 {
            assert_eq!(name_at("127.0.0.1:80").unwrap(), "two");
        }
        let replacement = echo_task("127.0.0.3:0", "new");
        lan.publish(0, &[(0, replacement), (2, two)]);
        for (stream, name) in open.iter_mut().zip(names) {
            match stream.write_all(b"hey").and_then(|()| read_name(stream, 3)) {
                Ok(message) => assert_eq!((message.as_str(), name.as_str()), ("hey", "two")),
                Err(e) => {
                    assert_eq!((e.kind(), name.as_str()), (ErrorKind::ConnectionReset, "one"))
                }
            }
        }
        let counted = lan.peer(0, 1).accepted;
        assert!(
            counted >= on_lost_node as u64,
            "{on_lost_node} were lost, {counted} had been accepted"
        );
    });
}

/// Simulates `ab` while a node's interface goes down. Failures must not exceed the requests that
/// the node had accepted but not answered, by the proxy's count.
#[test]
fn only_requests_accepted_by_the_lost_node_fail() {
    in_namespace(|| {
        let mut lan = Lan::new(3);
        lan.enter(1);
        let one = echo_task("127.0.0.1:0", "one");
        lan.enter(2);
        let two = echo_task("127.0.0.2:0", "two");
        lan.publish_everywhere(&[(1, one), (2, two)]);
        lan.enter(0);
        // The clients run until this is dropped.
        let work = std::sync::Arc::new(());
        let client = |_| {
            let work = std::sync::Arc::downgrade(&work);
            std::thread::spawn(move || {
                let (mut ones, mut failed) = (0, 0);
                while work.strong_count() > 0 {
                    match name_at("127.0.0.1:80") {
                        Ok(name) => ones += u64::from(name == "one"),
                        Err(_) => failed += 1,
                    }
                }
                (ones, failed)
            })
        };
        let clients: Vec<_> = (0..12).map(client).collect();
        eventually("the node accepts streams", || lan.peer(0, 1).accepted > 50);
        setns(&lan.bridge, CloneFlags::CLONE_NEWNET).unwrap();
        ip(&["link", "set", "port1", "down"]);
        std::thread::sleep(Duration::from_secs(1));
        drop(work);
        lan.enter(0);
        let replacement = echo_task("127.0.0.3:0", "new");
        lan.publish(0, &[(0, replacement), (2, two)]);
        let (mut ones, mut failed) = (0, 0);
        for client in clients {
            let (more, lost) = client.join().unwrap();
            (ones, failed) = (ones + more, failed + lost);
        }
        let accepted = lan.peer(0, 1).accepted;
        println!("{failed} failed, {accepted} were accepted, {ones} of them answered");
        assert!(failed <= accepted - ones, "{failed} failed, {accepted} accepted, {ones} answered");
    });
}

/// With five tasks on three nodes, concurrent clients are balanced evenly from any ingress node,
/// and a single client is served locally.
#[test]
fn concurrent_clients_are_balanced_and_single_client_stays_local() {
    in_namespace(|| {
        const CONNECTIONS: usize = 300;
        let mut lan = Lan::new(3);
        let mut tasks = Vec::new();
        for (task_node, name) in [(0, "aaa"), (0, "bbb"), (1, "ccc"), (1, "ddd"), (2, "eee")] {
            lan.enter(task_node);
            tasks.push((task_node, echo_task("127.0.0.1:0", name)));
        }
        // Tasks are told apart by their address.
        assert!(tasks.windows(2).all(|two| two[0].1 != two[1].1));
        lan.publish_everywhere(&tasks);
        for node in [0, 2] {
            lan.enter(node);
            for node in &mut lan.nodes {
                let dataplane = node.proxy.dataplane();
                eventually("no flow is left", || dataplane.stats().unwrap().totals.flows == 0);
            }
            for _ in 0..20 {
                let name = name_at("127.0.0.1:80").unwrap();
                let local_tasks: &[&str] = if node == 0 { &["aaa", "bbb"] } else { &["eee"] };
                assert!(
                    local_tasks.contains(&name.as_str()),
                    "a single client on node {node} reached {name}"
                );
                let dataplane = lan.nodes[node].proxy.dataplane();
                eventually("the flow closes", || dataplane.stats().unwrap().totals.flows == 0);
            }
            let mut counts = std::collections::BTreeMap::<String, usize>::new();
            let mut held = Vec::new();
            for _ in 0..CONNECTIONS {
                let mut stream = connect("127.0.0.1:80");
                *counts.entry(read_name(&mut stream, 3).unwrap()).or_default() += 1;
                held.push(stream);
            }
            let share = CONNECTIONS / tasks.len();
            let fair = |count: &usize| (share * 8 / 10..=share * 12 / 10).contains(count);
            assert!(counts.len() == 5 && counts.values().all(fair), "{counts:?}");
        }
    });
}

#[test]
fn slow_reader_causes_backpressure_across_nodes() {
    in_namespace(|| {
        const LENGTH: usize = 24 << 20;
        let mut lan = Lan::new(2);
        lan.enter(1);
        let server = task("127.0.0.1:0", |mut stream| {
            let mut kind = [0];
            stream.read_exact(&mut kind).unwrap();
            let response = if kind[0] == b'1' { pattern(LENGTH) } else { b"quick".to_vec() };
            stream.write_all(&response).unwrap();
        });
        lan.publish_everywhere(&[(1, server)]);
        lan.enter(0);
        let memory = [0, 1].map(|at| private_kib(lan.nodes[at].proxy.pid()));
        let mut slow = connect("127.0.0.1:80");
        slow.write_all(b"1").unwrap();
        let bytes_out =
            |lan: &mut Lan| lan.nodes[0].proxy.dataplane().stats().unwrap().routes[0].bytes_out;
        let mut before = 0;
        eventually("the slow one is stuck", || {
            std::thread::sleep(Duration::from_millis(50));
            let now = bytes_out(&mut lan);
            now > 0 && std::mem::replace(&mut before, now) == now
        });
        assert!(bytes_out(&mut lan) < LENGTH as u64, "no backpressure");
        for (node, before) in lan.nodes.iter().zip(memory) {
            let more = private_kib(node.proxy.pid()).saturating_sub(before);
            assert!(more < 4_096, "a proxy buffers {more} KiB");
        }
        for _ in 0..10 {
            let mut quick = connect("127.0.0.1:80");
            quick.write_all(b"2").unwrap();
            let mut message = String::new();
            quick.read_to_string(&mut message).unwrap();
            assert_eq!(message, "quick");
        }
        let mut received = Vec::new();
        slow.read_to_end(&mut received).unwrap();
        assert!(received == pattern(LENGTH), "{} bytes", received.len());
    });
}

#[test]
fn a_thousand_idle_connections_between_nodes_are_cheap() {
    in_namespace(|| {
        const IDLE: usize = 1_000;
        let limit = nix::sys::resource::Resource::RLIMIT_NOFILE;
        let (_, hard) = nix::sys::resource::getrlimit(limit).unwrap();
        nix::sys::resource::setrlimit(limit, hard, hard).unwrap();
        let mut lan = Lan::new(2);
        lan.enter(1);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let mut held = Vec::new();
            for mut stream in listener.incoming().flatten() {
                stream.write_all(b"yes").unwrap();
                held.push(stream);
            }
        });
        lan.publish_everywhere(&[(1, server)]);
        lan.enter(0);
        let mut first = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut first, 3).unwrap(), "yes");
        let pids = [lan.nodes[0].proxy.pid(), lan.nodes[1].proxy.pid()];
        let before = pids.map(private_kib);
        let mut idle = vec![first];
        for _ in 0..IDLE {
            let mut stream = connect("127.0.0.1:80");
            assert_eq!(read_name(&mut stream, 3).unwrap(), "yes");
            idle.push(stream);
        }
        for (pid, before) in pids.into_iter().zip(before) {
            let per_connection = private_kib(pid).saturating_sub(before) * 1_024 / IDLE;
            println!("{per_connection} bytes for each idle connection");
            assert!(
                per_connection <= 40 * 1_024,
                "{per_connection} bytes for each idle connection"
            );
        }
        idle.into_iter().for_each(reset);
        let dataplane = lan.nodes[0].proxy.dataplane();
        eventually("no flow is left", || dataplane.stats().unwrap().totals.flows == 0);
    });
}
