//! Tests connectivity between tasks with real namespaces, packet rules and proxy, and a hand-built
//! route table.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use skep_base::id::NodeId;
use skep_host::dataplane::{Dataplane, DataplaneConfig};
use skep_model::protocol::route::{
    Backend, ISOLATED_TASKS_NAME, ListenKey, Listener, OverlayRoute, RouteTable, Source,
};
use skep_model::protocol::tunnel::MESH_PORT;
use skep_model::service::{Protocol, PublishMode};

use super::*;
use crate::budgets::time_budget;

/// A timeout that a working host never reaches.
const TIMEOUT: Duration = Duration::from_secs(20);

/// A node's packet rules, proxy and route table.
pub(super) struct Node<'a> {
    root: &'a TestRoot,
    pub(super) net: Net,
    dataplane: Option<Dataplane>,
    table: RouteTable,
}

impl<'a> Node<'a> {
    pub(super) fn new(root: &'a TestRoot) -> Self {
        let net = root.open();
        let mut node = Self { root, net, dataplane: None, table: RouteTable::new() };
        node.dataplane = Some(Dataplane::connect_or_spawn(node.config("one")).unwrap());
        node
    }

    fn config(&self, build: &str) -> DataplaneConfig {
        let config = self.root.config();
        DataplaneConfig {
            tunnel_ip: None,
            exec_root: config.exec_root,
            data_root: Some(config.data_root),
            binary: env!("CARGO_BIN_EXE_skep").into(),
            build: build.to_owned(),
            cgroup_procs: Vec::new(),
            timeout: TIMEOUT,
        }
    }

    /// Adds a task on these networks that serves on port 80. Returns its namespace.
    fn add_task(&mut self, n: u8, networks: &[u8]) -> PathBuf {
        let endpoint = start_task(&self.net, n, networks);
        serve(&endpoint.netns, 80);
        serve_datagrams(&endpoint.netns);
        for network in networks {
            let task = OverlayRoute::Task {
                address: address(*network, n),
                network: NetworkId::new(u128::from(*network)),
                task: task_id(n),
                node: None,
            };
            self.table.insert_overlay(task).unwrap();
            self.add_name(*network, &format!("task.{n}"), &[n]);
        }
        endpoint.netns
    }

    /// Adds a service and its DNS names. `host` is the host part of its virtual IP.
    fn add_service(&mut self, network: u8, name: &str, host: u8, tasks: &[u8]) {
        let backend = |n: &u8| Backend {
            task: task_id(*n),
            addr: SocketAddr::from((address(network, *n), 0)),
            node: None,
        };
        let service = OverlayRoute::Service {
            address: address(network, host),
            network: NetworkId::new(u128::from(network)),
            backends: tasks.iter().map(backend).collect(),
        };
        self.table.insert_overlay(service).unwrap();
        self.add_name(network, name, &[host]);
        self.add_name(network, &format!("tasks.{name}"), tasks);
    }

    fn add_name(&mut self, network: u8, name: &str, hosts: &[u8]) {
        let name = OverlayRoute::Name {
            network: NetworkId::new(u128::from(network)),
            name: name.to_owned(),
            addresses: hosts.iter().map(|host| address(network, *host)).collect(),
        };
        self.table.insert_overlay(name).unwrap();
    }

    fn apply(&mut self) {
        let applied = self.dataplane.as_mut().unwrap().set_routes(&self.table).unwrap();
        assert_eq!(applied.errors, []);
    }
}

impl Drop for Node<'_> {
    fn drop(&mut self) {
        if let Some(dataplane) = self.dataplane.take() {
            drop(dataplane.shutdown(false));
        }
        if let Ok(log) = fs::read_to_string(self.root.config().exec_root.join("proxy.log")) {
            eprint!("{log}");
        }
    }
}

/// Replies to each datagram with the sender's address and the payload.
fn serve_datagrams(netns: &Path) {
    let socket = in_netns(netns, || UdpSocket::bind("0.0.0.0:80").unwrap());
    thread::spawn(move || {
        let mut buffer = vec![0; 65_536];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let response = [from.ip().to_string().as_bytes(), b" ", &buffer[..length]].concat();
            drop(socket.send_to(&response, from));
        }
    });
}

/// Connects over TCP and returns the server's response.
pub(super) fn tcp_request(to: Ipv4Addr, port: u16) -> io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&(to, port).into(), TIMEOUT)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

/// Returns the error of a connection attempt that must fail.
fn connect_error(to: Ipv4Addr, port: u16) -> ErrorKind {
    let dialled = TcpStream::connect_timeout(&(to, port).into(), TIMEOUT);
    dialled.expect_err("the connection must fail").kind()
}

pub(super) fn udp_request(to: Ipv4Addr, port: u16, text: &[u8]) -> io::Result<(usize, String)> {
    let socket = UdpSocket::bind("0.0.0.0:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    socket.connect((to, port))?;
    socket.send(text)?;
    let mut buffer = vec![0; 65_536];
    let length = socket.recv(&mut buffer)?;
    let text = String::from_utf8_lossy(&buffer[..length.min(100)]).into_owned();
    Ok((length, text.split(' ').next().unwrap_or_default().to_owned()))
}

/// Two networks: `web` is on the first, `db` on the second, and task 5 is on both.
pub(super) fn two_networks(node: &mut Node<'_>) -> [PathBuf; 4] {
    let tasks = [(2, &[1][..]), (3, &[1]), (4, &[2]), (5, &[1, 2])];
    let tasks = tasks.map(|(n, networks)| node.add_task(n, networks));
    node.add_service(1, "web", 200, &[3]);
    node.add_service(1, "self", 201, &[2]);
    node.add_service(1, "nobody", 202, &[]);
    node.add_service(2, "db", 200, &[4]);
    node.apply();
    tasks
}

#[test]
fn services_are_reachable_only_on_their_networks() {
    in_new_netns(|root| {
        let mut node = Node::new(root);
        let [a, _, c, both] = two_networks(&mut node);
        let gateway = node.net.names().gateway.to_string();
        let (web, db) = (address(1, 200), address(2, 200));
        in_netns(&a, || {
            // The server sees the client's address, even through the proxy.
            assert_eq!(tcp_request(web, 80).unwrap(), "10.210.1.2");
            assert_eq!(tcp_request(address(1, 3), 80).unwrap(), "10.210.1.2");
            assert_eq!(udp_request(web, 80, b"hello").unwrap(), (16, "10.210.1.2".to_owned()));
            assert_eq!(udp_request(web, 80, &[7; 9_000]).unwrap().0, 9_011, "in fragments");
            // A task that reaches itself through its service.
            assert_eq!(tcp_request(address(1, 201), 80).unwrap(), gateway);
            assert_eq!(udp_request(address(1, 201), 80, b"hello").unwrap().1, gateway);
            // A service without tasks, a closed port, an unassigned address, and another network's
            // service and task.
            let unreachable = [
                (address(1, 202), 80),
                (web, 81),
                (address(1, 99), 80),
                (db, 80),
                (address(2, 4), 80),
            ];
            for (to, port) in unreachable {
                // The connection must be refused, not accepted and then closed, which would mislead
                // clients that wait for a port.
                let start = Instant::now();
                assert_eq!(connect_error(to, port), ErrorKind::ConnectionRefused, "{to}:{port}");
                time_budget(start.elapsed(), Duration::from_millis(200));
            }
            for (to, port) in [(address(1, 202), 80), (web, 81)] {
                assert_eq!(
                    udp_request(to, port, b"x").unwrap_err().kind(),
                    ErrorKind::ConnectionRefused
                );
            }
            for (to, responds) in
                [(web, true), (address(1, 202), true), (db, false), (address(2, 4), false)]
            {
                let wait = if responds { TIMEOUT.as_secs() } else { 1 };
                let ping =
                    format!("busybox ping -c 1 -W {wait} {to} >/dev/null && echo yes || echo no");
                assert_eq!(sh(&ping).trim() == "yes", responds, "{to}");
            }
        });
        in_netns(&c, || assert_eq!(tcp_request(db, 80).unwrap(), gateway));
        in_netns(&both, || {
            assert_eq!(tcp_request(web, 80).unwrap(), "10.210.1.5");
            assert_eq!(tcp_request(db, 80).unwrap(), "10.210.2.5");
        });
    });
}

#[test]
fn proxy_binds_the_mesh_port_once_it_is_free() {
    in_new_netns(|root| {
        let listener = TcpListener::bind(("0.0.0.0", MESH_PORT)).unwrap();
        let mut node = Node::new(root);
        drop(listener);
        let [a, ..] = two_networks(&mut node);
        let deadline = Instant::now() + TIMEOUT;
        let web = (address(1, 200), 80).into();
        let responds = || TcpStream::connect_timeout(&web, Duration::from_secs(1)).is_ok();
        // A child that another test has just forked holds the socket until it execs.
        while !in_netns(&a, responds) {
            assert!(Instant::now() < deadline, "the proxy did not bind the free port");
            node.apply();
        }
    });
}

#[test]
fn dns_resolves_only_names_on_the_clients_networks() {
    in_new_netns(|root| {
        let mut node = Node::new(root);
        let [a, b, c, both] = two_networks(&mut node);
        node.add_name(1, "many", &(1..=199).collect::<Vec<u8>>());
        node.apply();
        let gateway = node.net.names().gateway;
        let dig = |query: &str| {
            let found = sh(&format!("dig +time=20 +tries=1 +short @{gateway} {query}; true"));
            let mut lines: Vec<&str> =
                found.lines().filter(|line| !line.starts_with(';')).collect();
            lines.sort_unstable();
            lines.join(" ")
        };
        in_netns(&a, || {
            for (question, response) in [
                ("web", "10.210.1.200"),
                ("WEB.", "10.210.1.200"),
                ("+tcp web", "10.210.1.200"),
                ("+noedns tasks.web", "10.210.1.3"),
                ("web AAAA", ""),
                ("task.2", "10.210.1.2"),
                ("-x 10.210.1.200", "web."),
                ("-x 10.210.1.3", "task.3."),
                ("-x 10.210.2.4", ""),
                ("db", ""),
                ("task.4", ""),
            ] {
                assert_eq!(dig(question), response, "{question}");
            }
            assert!(sh(&format!("dig @{gateway} web AAAA")).contains("status: NOERROR"));
            // A TTL of 1 s lets clients find a moved task promptly.
            let record = sh(&format!("dig +noall +answer @{gateway} web"));
            assert_eq!(record.split_whitespace().nth(1), Some("1"), "{record}");
            assert!(sh(&format!("dig +edns=1 +noednsneg @{gateway} web")).contains("BADVERS"));
            // The response exceeds one datagram, so dig retries over TCP.
            assert_eq!(dig("many").split(' ').count(), 199);
            assert!(sh(&format!("busybox nslookup web {gateway}")).contains("10.210.1.200"));
            // A query with a spoofed source gets no response.
            sh("ip addr add 10.210.2.4/32 dev eth0");
            assert_eq!(dig("+time=2 -b 10.210.2.4 db"), "");
        });
        in_netns(&b, || assert_eq!(dig("self"), "10.210.1.201"));
        in_netns(&c, || {
            assert_eq!((dig("db"), dig("web")), ("10.210.2.200".into(), String::new()))
        });
        in_netns(&both, || {
            assert_eq!((dig("db"), dig("web")), ("10.210.2.200".into(), "10.210.1.200".into()));
        });
    });
}

#[test]
fn client_address_follows_the_ports_source_mode() {
    in_new_netns(|root| {
        let outside = connect_external_host(root);
        let mut node = Node::new(root);
        let task = node.add_task(2, &[1]);
        let reader = proxy_protocol_reader(root, &task);
        let ports = [
            (8_080, 80, Source::Gateway),
            (8_081, 80, Source::Client),
            (8_082, 90, Source::ProxyV1),
            (8_083, 90, Source::ProxyV2),
        ];
        for (published, source) in [(8_090, Source::Gateway), (8_091, Source::Client)] {
            let addr = SocketAddr::from((address(1, 2), 80));
            let listener = Listener {
                key: ListenKey::any(published, Protocol::Udp),
                mode: PublishMode::Host,
                source,
                backends: vec![Backend { task: task_id(2), addr, node: None::<NodeId> }],
            };
            node.table.insert(listener).unwrap();
        }
        for (published, target, source) in ports {
            let addr = SocketAddr::from((address(1, 2), target));
            let listener = Listener {
                key: ListenKey::any(published, Protocol::Tcp),
                mode: PublishMode::Ingress,
                source,
                backends: vec![Backend { task: task_id(2), addr, node: None::<NodeId> }],
            };
            node.table.insert(listener).unwrap();
        }
        node.apply();
        let gateway = node.net.names().gateway.to_string();
        let host_ip = Ipv4Addr::new(192, 0, 2, 1);
        let client = IpAddr::from([192, 0, 2, 9]).to_string();
        let get = |port| sh(&format!("curl -s --max-time 10 http://192.0.2.1:{port}"));
        in_netns(&outside, || {
            assert_eq!(tcp_request(host_ip, 8_080).unwrap(), gateway);
            for _ in 0..20 {
                assert_eq!(tcp_request(host_ip, 8_081).unwrap(), client);
            }
            assert_eq!((get(8_082), get(8_083)), (client.clone(), client.clone()));
            let udp_source = |port| udp_request(host_ip, port, b"").unwrap().1;
            assert_eq!((udp_source(8_090), udp_source(8_091)), (gateway.clone(), client));
        });
        assert_eq!(tcp_request(Ipv4Addr::LOCALHOST, 8_081).unwrap(), gateway, "loopback");
        in_netns(&task, || assert_eq!(tcp_request(host_ip, 8_081).unwrap(), gateway, "itself"));
        sh(&format!("kill {reader}"));
    });
}

/// Starts an nginx in the task's namespace that returns the address from the PROXY header. Returns
/// its PID.
fn proxy_protocol_reader(root: &TestRoot, netns: &Path) -> String {
    let dir = root.0.join("nginx");
    fs::create_dir_all(&dir).unwrap();
    let dir = dir.display().to_string();
    let config = format!(
        "pid {dir}/pid; error_log {dir}/error; events {{}} http {{ access_log off; \
         client_body_temp_path {dir}/a; proxy_temp_path {dir}/b; fastcgi_temp_path {dir}/c; \
         uwsgi_temp_path {dir}/d; scgi_temp_path {dir}/e; server {{ listen 90 proxy_protocol; \
         return 200 $proxy_protocol_addr; }} }}"
    );
    fs::write(format!("{dir}/nginx.conf"), config).unwrap();
    in_netns(netns, || sh(&format!("nginx -c {dir}/nginx.conf -e {dir}/error")));
    sh(&format!("cat {dir}/pid")).trim().to_owned()
}

#[test]
fn connections_survive_rule_rebuild_and_proxy_upgrade() {
    in_new_netns(|root| {
        let mut node = Node::new(root);
        let [a, b, ..] = two_networks(&mut node);
        let listener = in_netns(&b, || TcpListener::bind("0.0.0.0:7").unwrap());
        let mut streams = [address(1, 3), address(1, 200)].map(|to| {
            let client =
                in_netns(&a, || TcpStream::connect_timeout(&(to, 7).into(), TIMEOUT).unwrap());
            (client, listener.accept().unwrap().0)
        });
        let mut assert_open = |when: &str| {
            for (client, server) in &mut streams {
                client.set_read_timeout(Some(TIMEOUT)).unwrap();
                server.write_all(b"!").unwrap();
                client.read_exact(&mut [0]).unwrap_or_else(|error| panic!("{when}: {error}"));
            }
        };
        assert_open("before");
        drop(root.open());
        assert_open("after the daemon's restart");
        // A proxy of another build takes over and serves new clients immediately.
        let next = node.config("two");
        node.dataplane = Some(Dataplane::connect_or_spawn(next).unwrap());
        node.apply();
        assert_open("after the upgrade");
        in_netns(&a, || {
            assert_eq!(tcp_request(address(1, 200), 80).unwrap(), "10.210.1.2");
            assert_eq!(udp_request(address(1, 200), 80, b"hello").unwrap().1, "10.210.1.2");
        });
    });
}

/// Starts a proxy with custom arguments, which the next `Node` connects to.
fn start_proxy(root: &TestRoot, args: &[&str]) {
    let config = root.config();
    fs::create_dir_all(&config.exec_root).unwrap();
    let started = Command::new(env!("CARGO_BIN_EXE_skep"))
        .args(["proxy", "--detach", "--build", "one", "--control"])
        .arg(config.exec_root.join("proxy.sock"))
        .arg("--data-root")
        .arg(&config.data_root)
        .args(args)
        .status();
    assert!(started.unwrap().success());
}

#[test]
fn one_task_cannot_exhaust_the_connection_limit() {
    in_new_netns(|root| {
        start_proxy(root, &["--max-flows", "48"]);
        let mut node = Node::new(root);
        let addr = SocketAddr::from((address(2, 4), 80));
        let listener = Listener {
            key: ListenKey::any(8_080, Protocol::Tcp),
            mode: PublishMode::Ingress,
            source: Source::Gateway,
            backends: vec![Backend { task: task_id(4), addr, node: None::<NodeId> }],
        };
        node.table.insert(listener).unwrap();
        let [other, _, _, greedy] = two_networks(&mut node);
        let gateway = node.net.names().gateway;
        let services = [1, 2].map(|network| SocketAddr::from((address(network, 200), 80)));
        in_netns(&greedy, || {
            let dial = |to| TcpStream::connect_timeout(to, TIMEOUT).unwrap();
            let open: Vec<TcpStream> = services.iter().cycle().take(16).map(dial).collect();
            for to in &services {
                assert!(TcpStream::connect_timeout(to, Duration::from_secs(1)).is_err(), "{to}");
            }
            in_netns(&other, || {
                assert_eq!(tcp_request(address(1, 200), 80).unwrap(), "10.210.1.2")
            });
            drop(open);
            services.iter().map(dial).for_each(drop);
            // A published port does not bypass the limit.
            let published = SocketAddr::from((gateway, 8_080));
            // Connections beyond the task's share may be reset before `connect` returns.
            let open = (0..80).filter_map(|_| TcpStream::connect(published).ok());
            let open: Vec<TcpStream> = open.collect();
            assert!(open.len() >= 16, "too few connections: {}", open.len());
            in_netns(&other, || {
                assert_eq!(tcp_request(address(1, 200), 80).unwrap(), "10.210.1.2")
            });
        });
    });
}

#[test]
fn external_names_are_forwarded_to_the_hosts_resolvers() {
    in_new_netns(|root| {
        // The first server is down, the second never responds, and the third responds and counts
        // queries.
        let conf = root.0.join("resolv.conf");
        fs::write(&conf, "nameserver 127.0.0.9\nnameserver 127.0.0.8\nnameserver 127.0.0.2\n")
            .unwrap();
        let silent = UdpSocket::bind("127.0.0.8:53").unwrap();
        silent.set_nonblocking(true).unwrap();
        let server = UdpSocket::bind("127.0.0.2:53").unwrap();
        let query_count = Arc::new(AtomicU32::new(0));
        let count = Arc::clone(&query_count);
        thread::spawn(move || {
            let mut buffer = [0; 1_500];
            while let Ok((length, from)) = server.recv_from(&mut buffer) {
                count.fetch_add(1, Ordering::Relaxed);
                let mut response = buffer[..length].to_vec();
                // Drop everything after the question and append one answer record.
                let end = 12 + response[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
                response.truncate(end);
                response[2..12].copy_from_slice(&[0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0]);
                response.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 77]);
                drop(server.send_to(&response, from));
            }
        });
        start_proxy(root, &["--resolv-conf", conf.to_str().unwrap()]);
        let mut node = Node::new(root);
        let (a, isolated) = (node.add_task(2, &[1]), node.add_task(3, &[1]));
        node.add_name(1, ISOLATED_TASKS_NAME, &[3]);
        node.apply();
        let gateway = node.net.names().gateway;
        let dig = format!("dig +noedns +time=5 +tries=1 @{gateway} example.org");
        let output = in_netns(&isolated, || sh(&dig));
        assert!(output.contains("status: SERVFAIL"), "no outbound access: {output}");
        in_netns(&a, || {
            let dig = format!("dig +noedns +time=5 +tries=1 +short @{gateway} example.org");
            for _ in 0..3 {
                assert_eq!(sh(&dig).trim(), "192.0.2.77");
            }
        });
        assert_eq!(query_count.load(Ordering::Relaxed), 1, "repeated queries must hit the cache");
        assert!(silent.recv(&mut [0]).is_ok(), "the unresponsive server must be tried");
        let dig = format!("dig +noedns +time=5 +tries=1 +short @{gateway} next.example.org");
        assert_eq!(in_netns(&a, || sh(&dig)).trim(), "192.0.2.77");
        assert!(silent.recv(&mut [0]).is_err(), "the working server must be tried first");
    });
}
