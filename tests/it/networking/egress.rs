//! Tasks reach nothing beyond their internal networks, and no link-local address unless they ask.
//!
//! Every server in these tests is a mock in one of the test's own network namespaces.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::Path;

use skep_host::net::Names;

use crate::client::Docker;
use crate::cluster::{Cluster, address};
use crate::node::{Node, run_checked};
use crate::task_netns::{
    client_seen_by, connect_from, container_netns, ip, node_netns, query_from, run,
    start_mock_server, write_project,
};

/// Unused link-local addresses: one on another host, one on the node, and one that the node
/// translates to its own address on the LAN. No gateway of skep ends in these numbers.
const REMOTE_MOCK: &str = "169.254.77.77";
const LOCAL_MOCK: &str = "169.254.77.78";
const TRANSLATED_MOCK: &str = "169.254.77.79";

const MOCK_PORT: u16 = 8000;

/// A query for the address of `example.org`.
const DNS_QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x07example\x03org\0\0\x01\0\x01";
const SERVFAIL: u8 = 2;

fn socket(host: &str, port: u16) -> SocketAddr {
    SocketAddr::new(host.parse().unwrap(), port)
}

/// The node's resolver, which is also the gateway of its tasks.
fn resolver(node: &Node) -> SocketAddr {
    (Names::new(&node.data_root()).gateway, 53).into()
}

/// Deploys a service on the internal network `back` with each command. Returns the prefixes of the
/// containers' names, with their published ports.
fn deploy_internal_services(node: &Node, name_server: &str) -> [(&'static str, u16); 5] {
    run(node, "network create --internal --attachable back");
    let file = |port: u16| {
        format!(
            "services:
  db:
    image: skep/hello
    dns: [{name_server}]
    networks: [own]
    ports: ['{port}:7000', '{port}:7000/udp']
    deploy: {{placement: {{constraints: [node.role==manager]}}}}
networks:
  own: {{internal: true}}
"
        )
    };
    run(node, &format!("compose -f {} up -d", write_project(node, "up", &file(9001))));
    run(node, &format!("stack deploy -c {} stack", write_project(node, "stack", &file(9002))));
    let flags = format!("--network back --dns {name_server}");
    run(node, &format!("run -d --name run {flags} -p 9003:7000 -p 9003:7000/udp skep/hello"));
    for (name, port) in [("ingress", 9004), ("host", 9005)] {
        let publish = format!("-p mode={name},published={port},target=7000");
        let flags = format!("{flags} {publish} {publish},protocol=udp");
        let create = "service create -d --constraint node.role==manager";
        run(node, &format!("{create} --name {name} {flags} skep/hello"));
    }
    [("up-db", 9001), ("stack_db", 9002), ("run", 9003), ("ingress", 9004), ("host", 9005)]
}

#[test]
fn a_published_port_gives_an_internal_network_no_way_out() {
    let cluster = Cluster::new(3).into_swarm(&["worker"]);
    let (node, outside) = (&cluster.nodes[0], node_netns(&cluster.nodes[2]));
    let outside_address = address(2);
    let (server, name_server) = (socket(&outside_address, MOCK_PORT), socket(&outside_address, 53));
    start_mock_server(&outside, server);
    start_mock_server(&outside, name_server);

    for (name, port) in deploy_internal_services(node, &outside_address) {
        let task = container_netns(node, name);
        assert_eq!(connect_from(&task, server), Err(ErrorKind::ConnectionRefused), "{name}");
        assert_eq!(query_from(&task, name_server, DNS_QUERY), Err(ErrorKind::HostUnreachable));
        let response = query_from(&task, resolver(node), DNS_QUERY).unwrap();
        assert_eq!(response[3] & 0x0f, SERVFAIL, "{name}");

        let entry_nodes = if name == "host" { 0..1 } else { 0..2 };
        for entry in entry_nodes {
            let client = client_seen_by(node, &task, &outside, socket(&address(entry), port));
            assert_eq!(client, server.ip(), "{name} through node {entry}");
        }
        let loopback = socket("127.0.0.1", port);
        assert_eq!(client_seen_by(node, &task, &node_netns(node), loopback), resolver(node).ip());
    }

    // The mocks are reachable for a service that also has an ordinary network.
    run(node, "network create front");
    run(node, "service update -q --update-monitor 1ms --network-add front ingress");
    let task = container_netns(node, "ingress");
    assert_eq!(connect_from(&task, server), Ok(()));
    assert_eq!(query_from(&task, name_server, DNS_QUERY).as_deref(), Ok(DNS_QUERY));
}

/// A single-node swarm and a second host, with mock servers on the three link-local addresses.
struct LinkLocalMocks(Cluster);

impl Drop for LinkLocalMocks {
    fn drop(&mut self) {
        run_checked(self.0.nodes[0].command("nft").arg("delete table ip mock"));
    }
}

fn start_link_local_mocks() -> LinkLocalMocks {
    let cluster = Cluster::new(2).into_swarm(&[]);
    let (node, neighbour) = (&cluster.nodes[0], &cluster.nodes[1]);
    ip(neighbour, &format!("addr add {REMOTE_MOCK}/32 dev eth0"));
    ip(node, &format!("route add {REMOTE_MOCK}/32 via {}", address(1)));
    ip(node, &format!("addr add {LOCAL_MOCK}/32 dev lo"));
    let rule = format!("ip daddr {TRANSLATED_MOCK} dnat to {}", address(0));
    let chain = format!("chain prerouting {{ type nat hook prerouting priority -100; {rule}; }}");
    run_checked(node.command("nft").arg(format!("table ip mock {{ {chain}; }}")));
    for port in [MOCK_PORT, 53] {
        start_mock_server(&node_netns(neighbour), socket(REMOTE_MOCK, port));
    }
    for host in [LOCAL_MOCK, &address(0)] {
        start_mock_server(&node_netns(node), socket(host, MOCK_PORT));
    }
    LinkLocalMocks(cluster)
}

#[track_caller]
fn assert_link_local_access(task: &Path, is_allowed: bool, case: &str) {
    for host in [REMOTE_MOCK, LOCAL_MOCK, TRANSLATED_MOCK] {
        let expected = if is_allowed { Ok(()) } else { Err(ErrorKind::ConnectionRefused) };
        assert_eq!(connect_from(task, socket(host, MOCK_PORT)), expected, "{case}: {host}");
    }
    let expected = if is_allowed { Ok(b"x".to_vec()) } else { Err(ErrorKind::HostUnreachable) };
    assert_eq!(query_from(task, socket(REMOTE_MOCK, MOCK_PORT), b"x"), expected, "{case}");
    // Name servers and the node's other addresses stay reachable.
    let name_server = socket(REMOTE_MOCK, 53);
    assert_eq!(connect_from(task, name_server), Ok(()), "{case}");
    assert_eq!(query_from(task, name_server, DNS_QUERY).as_deref(), Ok(DNS_QUERY), "{case}");
    assert_eq!(connect_from(task, socket(&address(0), MOCK_PORT)), Ok(()), "{case}");
}

#[test]
fn tasks_cannot_reach_link_local_addresses() {
    let mut mocks = start_link_local_mocks();
    let node = &mut mocks.0.nodes[0];
    let file = "services:
  web: {image: skep/hello, networks: [first, second], ports: ['8080:80']}
  owner: {image: skep/hello}
  member: {image: skep/hello, network_mode: 'service:owner', environment: [PORT=81]}
networks: {first: {}, second: {}}
";
    run(node, "service create -d --name created skep/hello");
    run(node, "run -d --name run skep/hello");
    run(node, &format!("compose -f {} up -d", write_project(node, "up", file)));
    let stack = write_project(node, "stack", "services: {web: {image: skep/hello}}");
    run(node, &format!("stack deploy -c {stack} stack"));
    Docker::on(node).ok(&["service", "create", "-d", "--name", "docker", "skep/hello"]);
    for name in ["created", "run", "up-web", "up-member", "stack_web", "docker"] {
        assert_link_local_access(&container_netns(node, name), false, name);
    }

    let task = container_netns(node, "created");
    let published_on_gateway = SocketAddr::new(resolver(node).ip(), 8080);
    node.wait("the gateway is reachable", || connect_from(&task, published_on_gateway).ok());
    // A new daemon rebuilds the packet rules from the kernel's state.
    node.kill_daemon();
    node.start_daemon();
    assert_link_local_access(&task, false, "after a restart");
}

#[test]
fn link_local_clients_and_cluster_networks_need_no_setting() {
    let mocks = start_link_local_mocks();
    let (node, neighbour) = (&mocks.0.nodes[0], &mocks.0.nodes[1]);
    run(node, "network create --subnet 169.254.77.128/25 own");
    run(node, "service create -q --name server --network own skep/hello");
    let ports = "-p 9001:7000 -p 9001:7000/udp";
    run(node, &format!("service create -q --name caller --network own {ports} skep/hello"));
    let task = container_netns(node, "caller");
    let virtual_ip = node.api("/services/server")["Endpoint"]["VirtualIPs"][0]["Addr"].clone();
    let (virtual_ip, _prefix) = virtual_ip.as_str().unwrap().split_once('/').unwrap();
    node.wait("the server accepts", || connect_from(&task, socket(virtual_ip, 80)).ok());

    ip(neighbour, &format!("route add {}/32 dev eth0 src {REMOTE_MOCK}", address(0)));
    let client = client_seen_by(node, &task, &node_netns(neighbour), socket(&address(0), 9001));
    assert_eq!(client.to_string(), REMOTE_MOCK);
}

#[test]
fn a_service_can_ask_for_link_local_addresses() {
    let mocks = start_link_local_mocks();
    let node = &mocks.0.nodes[0];
    let file = "services: {web: {image: skep/hello, x-skep: {allow_link_local: true}}}";
    let up = |file| run(node, &format!("compose -f {} up -d", write_project(node, "up", file)));
    up(file);
    run(node, "run -d --name run --allow-link-local skep/hello");
    run(node, "service create -d --name web --update-monitor 1ms --allow-link-local skep/hello");
    for name in ["up-web", "run", "web"] {
        assert_link_local_access(&container_netns(node, name), true, name);
    }

    Docker::on(node).ok(&["service", "update", "-q", "--env-add", "A=1", "web"]);
    assert_link_local_access(&container_netns(node, "web"), true, "after Docker's update");
    for is_allowed in [false, true] {
        run(node, &format!("service update -q --allow-link-local={is_allowed} web"));
        assert_link_local_access(&container_netns(node, "web"), is_allowed, "after an update");
    }

    // The container keeps its files when a deploy takes the access away.
    let container_id = || node.api("/containers/up-web-1/json")["Id"].clone();
    let before = container_id();
    up("services: {web: {image: skep/hello}}");
    assert_link_local_access(&container_netns(node, "up-web"), false, "without the key");
    assert_eq!(container_id(), before);
}
