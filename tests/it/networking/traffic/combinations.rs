//! Tests every combination of protocol, publish mode, number of networks, endpoint mode, client
//! location and way of addressing the server. Each row checks the reply, who sent it, and the
//! source that the server saw. The rows for a local virtual IP also check which path they take.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};
use nix::sys::time::TimeVal;
use skep_host::net::Names;

use super::{NETWORKS, StoppedProxy, Task, create_command, network_of, two_nodes, words};
use crate::cluster::{Cluster, address};
use crate::net::in_netns;
use crate::node::{WAIT_TIMEOUT, pause, run_checked};

/// All servers run on this node and listen on this port.
const SERVER_NODE: usize = 0;
const TARGET: u16 = 7000;

/// The address of the client outside the cluster.
const OUTSIDE: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 200);

/// How long a row waits for a reply that must come, and for one that must not.
const REPLY_TIMEOUT: Duration = Duration::from_secs(15);
const SILENCE: Duration = Duration::from_millis(500);

const THREADS: usize = 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Tcp,
    Udp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Publish {
    None,
    Ingress,
    Host,
    SourceGateway,
}

/// How a client addresses a server. The numbers are the indexes of a network or a node.
#[derive(Clone, Copy, Debug)]
enum Via {
    Name,
    VirtualIp(usize),
    TaskAddress(usize),
    NodePort(usize),
}

/// The settings of a server's service.
#[derive(Clone, Copy)]
struct Spec {
    publish: Publish,
    networks: usize,
    endpoint_mode: &'static str,
    published: u16,
    replicas: usize,
}

impl Spec {
    fn all() -> Vec<Self> {
        let mut all = Vec::new();
        let mut ports = 9000..;
        for publish in [Publish::None, Publish::Ingress, Publish::Host, Publish::SourceGateway] {
            for networks in 0..=NETWORKS.len() {
                for endpoint_mode in ["vip", "dnsrr"] {
                    let published = ports.next().unwrap();
                    all.push(Self { publish, networks, endpoint_mode, published, replicas: 1 });
                }
            }
        }
        let (publish, endpoint_mode, published) = (Publish::None, "vip", ports.next().unwrap());
        all.push(Self { publish, networks: NETWORKS.len(), endpoint_mode, published, replicas: 2 });
        all
    }

    fn name(self) -> String {
        let Self { publish, networks, endpoint_mode, replicas, .. } = self;
        format!("{publish:?}-{networks}-{endpoint_mode}-{replicas}").to_lowercase()
    }

    /// A port on every node needs a virtual IP, as in Docker.
    fn is_valid(self) -> bool {
        self.endpoint_mode == "vip" || matches!(self.publish, Publish::None | Publish::Host)
    }

    fn command(self, protocols: &[&str]) -> String {
        let option = match self.publish {
            Publish::None => None,
            Publish::Ingress => Some("mode=ingress"),
            Publish::Host => Some("mode=host"),
            Publish::SourceGateway => Some("source=gateway"),
        };
        let mut flags =
            vec![format!("--endpoint-mode {} --replicas {}", self.endpoint_mode, self.replicas)];
        if let Some(option) = option {
            let port = format!("-p target={TARGET},published={},{option}", self.published);
            flags.extend(protocols.iter().map(|protocol| format!("{port},protocol={protocol}")));
        }
        create_command(&self.name(), SERVER_NODE, self.networks, &flags.join(" "))
    }
}

#[derive(Clone, Copy)]
struct Row<'a> {
    protocol: Protocol,
    /// `None` is the client outside the cluster.
    client: Option<&'a Task>,
    spec: Spec,
    server: &'a Task,
    via: Via,
}

/// What the rows share.
struct Hosts<'a> {
    outside: &'a Path,
    /// The address of each node as its tasks see it.
    gateways: [Ipv4Addr; 2],
    /// The proxy of the servers' node is stopped.
    is_proxy_stopped: bool,
}

impl Row<'_> {
    fn must_reply(&self) -> bool {
        let shared = self.client.map_or(0, |client| client.addresses.len()).min(self.spec.networks);
        match (self.via, self.spec.publish) {
            (Via::Name, _) => shared > 0,
            (Via::VirtualIp(network) | Via::TaskAddress(network), _) => network < shared,
            (Via::NodePort(_), Publish::None) => false,
            (Via::NodePort(node), Publish::Host) => node == SERVER_NODE,
            (Via::NodePort(_), Publish::Ingress | Publish::SourceGateway) => true,
        }
    }

    fn is_for_a_local_virtual_ip(&self) -> bool {
        matches!(self.via, Via::VirtualIp(_))
            && self.client.is_some_and(|it| it.node == SERVER_NODE)
    }

    /// The start of the source that the server must see if the client's socket is at `local`.
    fn expected_source(&self, hosts: &Hosts<'_>, local: SocketAddr) -> String {
        match (self.via, self.client) {
            (Via::NodePort(_), _) if self.spec.publish == Publish::SourceGateway => {
                format!("{}:", hosts.gateways[SERVER_NODE])
            }
            // Packets that leave a node are masqueraded.
            (Via::NodePort(node), Some(client)) if client.node != node => {
                format!("{}:", address(client.node))
            }
            (Via::NodePort(_), _) => format!("{}:", local.ip()),
            _ if self.protocol == Protocol::Udp => format!("{local} "),
            _ => format!("{}:", local.ip()),
        }
    }

    fn destination(&self, hosts: &Hosts<'_>, timeout: Duration) -> io::Result<SocketAddr> {
        let ip = match self.via {
            Via::NodePort(node) => {
                return Ok(SocketAddr::new(address(node).parse().unwrap(), self.spec.published));
            }
            Via::VirtualIp(network) => self.server.vips[network],
            Via::TaskAddress(network) => self.server.addresses[network],
            Via::Name => {
                let resolver = hosts.gateways[self.client.unwrap().node];
                resolve(resolver, &self.server.name, timeout)?
            }
        };
        Ok((ip, TARGET).into())
    }

    /// Runs the row. The error says what was wrong.
    fn check(&self, hosts: &Hosts<'_>) -> Result<(), String> {
        let must_reply = self.must_reply() && (!hosts.is_proxy_stopped || self.spec.replicas == 1);
        let timeout = if must_reply { REPLY_TIMEOUT } else { SILENCE };
        let request = self.to_string();
        let result = in_netns(self.client.map_or(hosts.outside, |client| &client.netns), || {
            let to = self.destination(hosts, timeout)?;
            exchange(self.protocol, to, &request, timeout).map(|(local, reply)| (to, local, reply))
        });
        let (to, local, reply) = match (result, must_reply) {
            (Err(_), false) => return Ok(()),
            (Err(error), true) => return Err(format!("no reply: {error}")),
            (Ok((.., reply)), false) => return Err(format!("unexpected reply {reply:?}")),
            (Ok(exchanged), true) => exchanged,
        };
        if let (Via::Name, SocketAddr::V4(to)) = (self.via, to) {
            let is_vip = self.spec.endpoint_mode == "vip";
            let expected = if is_vip { &self.server.vips } else { &self.server.addresses };
            if network_of(*to.ip()).is_none() || !expected.contains(to.ip()) {
                return Err(format!("resolved to {}, expected one of {expected:?}", to.ip()));
            }
        }
        let start = format!("{} saw {}", self.server.name, self.expected_source(hosts, local));
        if reply.starts_with(&start) && reply.ends_with(&request) {
            return Ok(());
        }
        Err(format!("got {reply:?}, expected {start:?} and the request"))
    }
}

impl std::fmt::Display for Row<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let client = self.client.map_or("outside", |client| &client.name);
        write!(f, "{:?} from {client} to {} via {:?}", self.protocol, self.server.name, self.via)
    }
}

fn rows<'a>(clients: &'a [Task], servers: &'a [(Spec, Task)]) -> Vec<Row<'a>> {
    let mut rows = Vec::new();
    for client in clients.iter().map(Some).chain([None]) {
        for (spec, server) in servers {
            let mut ways = vec![Via::NodePort(0), Via::NodePort(1)];
            if client.is_some() {
                ways.push(Via::Name);
                ways.extend((0..server.vips.len()).map(Via::VirtualIp));
                ways.extend((0..spec.networks).map(Via::TaskAddress));
            }
            for via in ways {
                let row = |protocol| Row { protocol, client, spec: *spec, server, via };
                rows.extend([Protocol::Tcp, Protocol::Udp].map(row));
            }
        }
    }
    rows
}

/// Sends a request. Returns the client's own address and the reply. The UDP socket is connected, so
/// it accepts a reply only from `to`.
fn exchange(
    protocol: Protocol,
    to: SocketAddr,
    request: &str,
    timeout: Duration,
) -> io::Result<(SocketAddr, String)> {
    if protocol == Protocol::Udp {
        let (local, reply) = udp_exchange(to, request.as_bytes(), timeout)?;
        return Ok((local, String::from_utf8_lossy(&reply).into_owned()));
    }
    let mut stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(request.as_bytes())?;
    stream.shutdown(std::net::Shutdown::Write)?;
    Ok((stream.local_addr()?, io::read_to_string(&stream)?))
}

fn udp_exchange(
    to: SocketAddr,
    request: &[u8],
    timeout: Duration,
) -> io::Result<(SocketAddr, Vec<u8>)> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(timeout))?;
    socket.connect(to)?;
    socket.send(request)?;
    let mut reply = [0; 512];
    let length = socket.recv(&mut reply)?;
    Ok((socket.local_addr()?, reply[..length].to_vec()))
}

/// Returns the last address in the resolver's response for a name with one label.
fn resolve(resolver: Ipv4Addr, name: &str, timeout: Duration) -> io::Result<Ipv4Addr> {
    let header = [0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0, u8::try_from(name.len()).unwrap()];
    let query = [&header, name.as_bytes(), &[0, 0, 1, 0, 1]].concat();
    let (_, response) = udp_exchange((resolver, 53).into(), &query, timeout)?;
    let has_answer = response[6..8] != [0, 0];
    let address = response.last_chunk::<4>().filter(|_| has_answer);
    address.copied().map(Ipv4Addr::from).ok_or_else(|| io::Error::other("unknown name"))
}

/// Replies over TCP and UDP with the task's name, the client's address and the request, until
/// `running` is dropped.
fn serve(task: &Task, running: &Arc<()>) {
    let at = (Ipv4Addr::UNSPECIFIED, TARGET);
    let (listener, socket) =
        in_netns(&task.netns, || (TcpListener::bind(at).unwrap(), UdpSocket::bind(at).unwrap()));
    setsockopt(&listener, sockopt::ReceiveTimeout, &TimeVal::new(1, 0)).unwrap();
    socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
    let (name, is_running) = (task.name.clone(), Arc::downgrade(running));
    thread::spawn(move || {
        while is_running.strong_count() > 0 {
            let Ok((mut stream, from)) = listener.accept() else { continue };
            let mut reply = format!("{name} saw {from} ");
            // The client reports any failure.
            drop(stream.set_read_timeout(Some(REPLY_TIMEOUT)));
            drop(stream.read_to_string(&mut reply));
            drop(stream.write_all(reply.as_bytes()));
        }
    });
    let (name, is_running) = (task.name.clone(), Arc::downgrade(running));
    thread::spawn(move || {
        let mut request = [0; 512];
        while is_running.strong_count() > 0 {
            let Ok((length, from)) = socket.recv_from(&mut request) else { continue };
            let reply = [format!("{name} saw {from} ").as_bytes(), &request[..length]].concat();
            drop(socket.send_to(&reply, from));
        }
    });
}

/// Runs the rows concurrently and describes those that fail.
fn failures(rows: &[Row<'_>], hosts: &Hosts<'_>) -> Vec<String> {
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                while let Some(row) = rows.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(reason) = row.check(hosts) {
                        failed.lock().unwrap().push(format!("{row}: {reason}"));
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner().unwrap();
    failed.sort();
    failed
}

/// Waits until each server is in the routes of both nodes. A timeout is left to the rows to report.
fn wait_for_routes(rows: &[Row<'_>], hosts: &Hosts<'_>) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    for row in rows.iter().filter(|row| row.protocol == Protocol::Tcp && row.must_reply()) {
        let is_probe = match row.client {
            Some(client) => client.addresses.len() == 1 && matches!(row.via, Via::Name),
            None => true,
        };
        while is_probe && Instant::now() < deadline && row.check(hosts).is_err() {
            pause();
        }
    }
}

/// Creates the services of the valid specs, and checks that the others are refused.
fn create_servers(cluster: &Cluster) -> Vec<(Spec, Task)> {
    let manager = &cluster.nodes[0];
    let (valid, invalid): (Vec<_>, Vec<_>) = Spec::all().into_iter().partition(|it| it.is_valid());
    for spec in &valid {
        manager.ok(&words(&spec.command(&["tcp", "udp"])));
    }
    for spec in invalid {
        for protocol in ["tcp", "udp"] {
            let refused = manager.fails(&words(&spec.command(&[protocol])));
            assert!(refused.err.contains("can't be used with dnsrr mode"), "{refused:?}");
        }
    }
    let wait = |spec: Spec| {
        manager.wait_running(&spec.name(), spec.replicas).into_iter().map(move |task| {
            let task = Task::new(cluster, &spec.name(), SERVER_NODE, &task);
            let vips = if spec.endpoint_mode == "vip" { spec.networks } else { 0 };
            assert_eq!(
                (task.addresses.len(), task.vips.len()),
                (spec.networks, vips),
                "{}",
                task.name
            );
            (spec, task)
        })
    };
    valid.into_iter().flat_map(wait).collect()
}

#[test]
fn every_combination_replies_with_the_right_source_or_not_at_all() {
    let cluster = two_nodes();
    let cidr = format!("{OUTSIDE}/24");
    run_checked(Command::new("ip").args([
        "-n",
        &cluster.bridge,
        "addr",
        "add",
        &cidr,
        "dev",
        "br0",
    ]));
    let mut clients = Vec::new();
    for (node, place) in ["same-node", "other-node"].into_iter().enumerate() {
        for networks in 0..=NETWORKS.len() {
            let name = format!("{place}-{networks}");
            cluster.nodes[0].ok(&words(&create_command(&name, node, networks, "")));
            clients.push((name, node));
        }
    }
    let servers = create_servers(&cluster);
    let clients: Vec<_> =
        clients.iter().map(|(name, node)| Task::wait(&cluster, name, *node)).collect();
    let running = Arc::new(());
    servers.iter().for_each(|(_, task)| serve(task, &running));

    let outside = Path::new("/run/netns").join(&cluster.bridge);
    let gateways = [0, 1].map(|n| Names::new(&cluster.nodes[n].data_root()).gateway);
    let hosts = Hosts { outside: &outside, gateways, is_proxy_stopped: false };
    let rows = rows(&clients, &servers);
    wait_for_routes(&rows, &hosts);
    let start = Instant::now();
    let failed = failures(&rows, &hosts);
    let replies = rows.iter().filter(|row| row.must_reply()).count();
    eprintln!("{} rows, {replies} with a reply, in {:?}", rows.len(), start.elapsed());
    assert!(failed.is_empty(), "{} rows failed:\n{}", failed.len(), failed.join("\n"));

    let _stopped = StoppedProxy::of(&cluster.nodes[SERVER_NODE]);
    let local: Vec<_> = rows.iter().copied().filter(Row::is_for_a_local_virtual_ip).collect();
    let failed = failures(&local, &Hosts { is_proxy_stopped: true, ..hosts });
    assert!(failed.is_empty(), "without the proxy:\n{}", failed.join("\n"));
}
