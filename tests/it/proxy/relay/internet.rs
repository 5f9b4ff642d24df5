//! A network of public nodes and of homes behind masquerading routers, each node with a proxy.
//!
//! A router drops inbound connections, and silently drops packets that match no mapping. Node `n`
//! runs one echo task, which every node publishes on TCP and UDP port `8000 + n`.

#![expect(unsafe_code, reason = "nix does not wrap the creation of a tun device")]

use std::fs::File;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsRawFd;

use nix::libc;
use nix::sched::{CloneFlags, setns, unshare};
use skep_base::time::Wall;
use skep_host::pki::{Authority, NodeKey, SigningRequest};
use skep_model::protocol::control::Identity;
use skep_model::protocol::route::{OutboundOnlyPeer, OverlayRoute, RelayRole, RelayRoute};
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

use super::*;

/// The task of each node sends its name and then echoes.
pub(super) const NAMES: [&str; 5] = ["n-0", "n-1", "n-2", "n-3", "n-4"];

const TASK: &str = "127.0.0.1:7000";

const ROUTER_RULES: &str = "table ip router {
    chain nat { type nat hook postrouting priority 100; oifname wan masquerade; }
    chain input { type filter hook input priority 0; iifname wan drop; }
    chain forward {
        type filter hook forward priority 0; ct state invalid drop; iifname wan ct state new drop;
    }
}";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Site {
    Manager,
    /// A worker on the managers' network, which the homes cannot connect to.
    Worker,
    /// An outbound-only worker in this home.
    Home(u8),
}

/// The link between a home and the public network.
#[derive(Clone, Copy, Default)]
pub(super) struct Link {
    pub(super) one_way_delay: Duration,
    pub(super) loss_percent: u64,
}

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) ip: Ipv4Addr,
    pub(super) identity: Identity,
    pub(super) proxy: ProxyFixture,
    site: Site,
    namespace: File,
}

pub(super) struct Internet {
    pub(super) nodes: Vec<Node>,
    authority: Authority,
    public: File,
    routers: Vec<File>,
}

fn run(command: &str) {
    ip(&command.split(' ').collect::<Vec<_>>());
}

fn nft(rules: &str) {
    assert!(Command::new("nft").arg(rules).status().expect("nft is needed").success());
}

fn enter(namespace: &File) {
    setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
}

/// Creates a network namespace and enters it.
fn new_namespace() -> File {
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    run("link set lo up");
    File::open("/proc/thread-self/ns/net").unwrap()
}

/// Creates a namespace that routes for the hosts on its bridge, and enters it.
fn new_router(address: &str) -> File {
    let namespace = new_namespace();
    std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
    run("link add br0 address 02:00:00:00:00:01 type bridge");
    run(&format!("addr add {address}/24 dev br0"));
    run("link set br0 up");
    namespace
}

fn open_tun(name: &str) -> File {
    let tun = File::options().read(true).write(true).open("/dev/net/tun").unwrap();
    // `struct ifreq`: the name, then the flags.
    let mut request = [0u8; 40];
    request[..name.len()].copy_from_slice(name.as_bytes());
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap();
    request[16..18].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: `request` has the size of `struct ifreq` and lives through the call.
    assert_eq!(unsafe { libc::ioctl(tun.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) }, 0);
    run(&format!("link set {name} up"));
    tun
}

/// Copies packets in one direction, with the link's delay and loss.
fn carry(mut from: File, mut to: File, link: Link) {
    let (sender, receiver) = std::sync::mpsc::sync_channel::<(Instant, Vec<u8>)>(4_096);
    std::thread::spawn(move || {
        let (mut packet, mut random) = ([0; 2_048], 1u64);
        while let Ok(length) = from.read(&mut packet) {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            if (random >> 33) % 100 >= link.loss_percent {
                let due = Instant::now() + link.one_way_delay;
                sender.send((due, packet[..length].to_vec())).unwrap();
            }
        }
    });
    std::thread::spawn(move || {
        for (due, packet) in receiver {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            // Fails while the link is down.
            drop(to.write(&packet));
        }
    });
}

fn router_ip(home: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, 16 * home + 1)
}

impl Internet {
    /// Creates the nodes and applies their routes.
    pub(super) fn new(sites: &[Site], link: Link) -> Self {
        let authority = Authority::generate(ClusterId::new(1), Wall(5_000_000)).unwrap();
        let public = new_router("198.51.100.254");
        let mut internet = Self { nodes: Vec::new(), authority, public, routers: Vec::new() };
        for site in sites {
            if matches!(site, Home(home) if usize::from(*home) == internet.routers.len()) {
                internet.add_home(link);
            }
            internet.add_node(*site);
        }
        // A worker whose neighbour does not listen yet would use a relay until its next probe.
        (0..sites.len()).for_each(|node| internet.open_tunnel_port(node));
        (0..sites.len()).for_each(|node| internet.apply_routes(node));
        internet
    }

    fn add_home(&mut self, link: Link) {
        let home = u8::try_from(self.routers.len()).unwrap();
        self.routers.push(new_router(&format!("192.168.{home}.254")));
        let inner = open_tun("wan");
        run(&format!("addr add {}/32 dev wan", router_ip(home)));
        run("route add default dev wan");
        nft(ROUTER_RULES);
        std::fs::write("/proc/sys/net/netfilter/nf_conntrack_tcp_loose", "0").unwrap();
        enter(&self.public);
        let outer = open_tun(&format!("home{home}"));
        run(&format!("route add 203.0.113.{}/28 dev home{home}", 16 * home));
        carry(inner.try_clone().unwrap(), outer.try_clone().unwrap(), link);
        carry(outer, inner, link);
    }

    fn add_node(&mut self, site: Site) {
        let index = self.nodes.len();
        let (router, [a, b, c]) = match site {
            Home(home) => (&self.routers[usize::from(home)], [192, 168, home]),
            Manager | Worker => (&self.public, [198, 51, 100]),
        };
        let ip = Ipv4Addr::new(a, b, c, u8::try_from(index + 1).unwrap());
        let namespace = new_namespace();
        let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
        enter(router);
        run(&format!("link add port{index} type veth peer name eth0 netns {path}"));
        run(&format!("link set port{index} master br0 up"));
        enter(&namespace);
        run(&format!("addr add {ip}/24 dev eth0"));
        run("link set eth0 up");
        run(&format!("route add default via {a}.{b}.{c}.254"));
        if site == Worker {
            nft("table ip wall { chain input {
                type filter hook input priority 0; ip saddr 203.0.113.0/24 drop;
            }; }");
        }
        echo_task(TASK, NAMES[index]);
        let server = UdpSocket::bind(TASK).unwrap();
        std::thread::spawn(move || {
            while let Ok((_, from)) = server.recv_from(&mut [0; 8]) {
                server.send_to(NAMES[index].as_bytes(), from).unwrap();
            }
        });
        let id = NodeId::new(index as u128 + 1);
        let role = if site == Manager { Role::Manager } else { Role::Worker };
        let (identity, proxy) = (self.issue(id, role), ProxyFixture::new());
        self.nodes.push(Node { id, ip, identity, proxy, site, namespace });
    }

    pub(super) fn issue(&self, node: NodeId, role: Role) -> Identity {
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(skep_os::clock::wall(), CERTIFICATE_LIFETIME);
        Identity {
            certificate: self.authority.issue(&request, node, role, validity).unwrap(),
            key: key.pkcs8().to_vec(),
            roots: vec![self.authority.root().der().to_vec()],
            removed: Vec::new(),
        }
    }

    /// Applies a node's routes without the tasks, so that its proxy listens but dials no tunnel.
    fn open_tunnel_port(&mut self, node: usize) {
        let mut table = RouteTable::new();
        for route in self.routes(node).overlays() {
            table.insert_overlay(route.clone()).unwrap();
        }
        self.apply(node, &table);
    }

    /// Sends a node's identity and routes to its proxy.
    pub(super) fn apply_routes(&mut self, node: usize) {
        let table = self.routes(node);
        self.apply(node, &table);
    }

    pub(super) fn apply(&mut self, node: usize, table: &RouteTable) {
        self.enter(node);
        let Node { proxy, identity, .. } = &mut self.nodes[node];
        proxy.dataplane().set_identity(Some(identity.clone()));
        assert_eq!(proxy.dataplane().set_routes(table).unwrap().errors, []);
    }

    fn routes(&self, node: usize) -> RouteTable {
        let this = &self.nodes[node];
        let role = match this.site {
            Manager => RelayRole::Relay,
            Worker => RelayRole::Reachable,
            Home(_) => RelayRole::OutboundOnly { rpc_address: (this.ip, RPC_PORT).into() },
        };
        let mut route = RelayRoute {
            role,
            relays: Vec::new(),
            outbound_only: Vec::new(),
            metered: Default::default(),
        };
        for other in self.nodes.iter().filter(|other| other.id != this.id) {
            let lan_address = (other.site == this.site).then_some(other.ip.into());
            match other.site {
                Manager => route.relays.push(other.id),
                Worker => {}
                Home(_) => {
                    route.outbound_only.push(OutboundOnlyPeer { node: other.id, lan_address });
                }
            }
        }
        let mut table = self.routes_without_relay(node);
        table.insert_overlay(OverlayRoute::Relay(route)).unwrap();
        table
    }

    pub(super) fn routes_without_relay(&self, node: usize) -> RouteTable {
        let mut table = RouteTable::new();
        for (index, (port, other)) in (8_000..).zip(&self.nodes).enumerate() {
            let (task, remote) = (TaskId::new(other.id.0.0), (index != node).then_some(other.id));
            for key in [tcp(port), udp(port)] {
                let backends = vec![Backend { task, addr: addr(TASK), node: remote }];
                let (mode, source) = (PublishMode::Ingress, Source::Gateway);
                table.insert(Listener { key, mode, source, backends }).unwrap();
            }
            if let Some(node) = remote {
                let ip = if let Home(home) = other.site { router_ip(home) } else { other.ip };
                let address = (ip, PORT).into();
                table.insert_overlay(OverlayRoute::Peer { node, address }).unwrap();
            }
        }
        table
    }

    /// Moves this thread into a node's network namespace.
    pub(super) fn enter(&self, node: usize) {
        enter(&self.nodes[node].namespace);
    }

    /// Gives a router a new public address, which drops all its mappings.
    pub(super) fn change_public_address(&self, home: u8) {
        enter(&self.routers[usize::from(home)]);
        run(&format!("addr del {}/32 dev wan", router_ip(home)));
        run(&format!("addr add 203.0.113.{}/32 dev wan", 16 * home + 2));
        run("route replace default dev wan");
    }

    pub(super) fn disconnect_home(&self, home: u8) {
        enter(&self.public);
        run(&format!("link set home{home} down"));
    }

    pub(super) fn reconnect_home(&self, home: u8) {
        enter(&self.public);
        run(&format!("link set home{home} up"));
        run(&format!("route add 203.0.113.{}/28 dev home{home}", 16 * home));
    }

    /// Drops all packets of a public node, as a power cut does.
    pub(super) fn disconnect_node(&self, node: usize) {
        self.enter(node);
        nft("table ip cut {
            chain input { type filter hook input priority 0; iifname eth0 drop; }
            chain output { type filter hook output priority 0; oifname eth0 drop; }
        }");
    }

    /// Connects to the task of node `to` through the published port of node `from`.
    pub(super) fn try_open(&self, from: usize, to: usize) -> std::io::Result<TcpStream> {
        self.enter(from);
        let mut stream = try_connect(&format!("127.0.0.1:{}", 8_000 + to))?;
        assert_eq!(read_name(&mut stream, 3)?, NAMES[to]);
        Ok(stream)
    }

    /// Like [`Self::try_open`], but the first attempt must succeed.
    #[track_caller]
    pub(super) fn open(&self, from: usize, to: usize) -> TcpStream {
        match self.try_open(from, to) {
            Ok(stream) => stream,
            Err(err) => panic!("node {from} cannot reach node {to}: {err}"),
        }
    }
}
