//! Helpers for tests that open their own sockets in the network namespaces of tasks and nodes.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};

use crate::net::in_netns;
use crate::node::{Node, WAIT_TIMEOUT, run_checked};

/// The port on which [`client_seen_by`] listens in a task.
pub(crate) const TARGET_PORT: u16 = 7000;

/// Runs a skep command, whose words are separated by spaces.
pub(crate) fn run(node: &Node, command: &str) -> String {
    node.ok(&command.split_whitespace().collect::<Vec<_>>())
}

/// Runs `ip` in the node's network namespace.
pub(crate) fn ip(node: &Node, command: &str) {
    run_checked(node.command("ip").args(command.split_whitespace()));
}

/// Writes a Compose file into its own folder, and returns the file's path.
pub(crate) fn write_project(node: &Node, project: &str, text: &str) -> String {
    let folder = node.dir.join(project);
    std::fs::create_dir_all(&folder).unwrap();
    let path = folder.join("compose.yaml");
    std::fs::write(&path, text).unwrap();
    path.display().to_string()
}

pub(crate) fn node_netns(node: &Node) -> PathBuf {
    Path::new("/run/netns").join(&node.netns)
}

/// The network namespace of the only running container whose name starts with `prefix`.
pub(crate) fn container_netns(node: &Node, prefix: &str) -> PathBuf {
    node.wait(&format!("one container of {prefix} runs"), || {
        let containers = node.api("/containers/json");
        let mut matching = containers.as_array()?.iter().filter(|container| {
            container["Names"][0].as_str().is_some_and(|name| name[1..].starts_with(prefix))
        });
        let task = matching.next()?["Labels"]["com.docker.swarm.task.id"].as_str()?;
        matching.next().is_none().then(|| node.exec_root().join("netns").join(task))
    })
}

/// Opens a TCP connection from a namespace, and closes it again.
pub(crate) fn connect_from(netns: &Path, to: SocketAddr) -> Result<(), ErrorKind> {
    let connection = in_netns(netns, || TcpStream::connect_timeout(&to, WAIT_TIMEOUT));
    connection.map(drop).map_err(|error| error.kind())
}

/// Sends a datagram from a namespace, and waits for the response.
pub(crate) fn query_from(netns: &Path, to: SocketAddr, query: &[u8]) -> Result<Vec<u8>, ErrorKind> {
    let exchange = || -> io::Result<Vec<u8>> {
        let socket = udp_socket(netns, (Ipv4Addr::UNSPECIFIED, 0).into());
        socket.connect(to)?;
        socket.send(query)?;
        let mut response = [0; 512];
        let length = socket.recv(&mut response)?;
        Ok(response[..length].to_vec())
    };
    exchange().map_err(|error| error.kind())
}

/// Accepts TCP connections and echoes datagrams at an address, until the test process exits.
pub(crate) fn start_mock_server(netns: &Path, address: SocketAddr) {
    let listener = in_netns(netns, || TcpListener::bind(address).unwrap());
    std::thread::spawn(move || listener.incoming().for_each(drop));
    let socket = in_netns(netns, || UdpSocket::bind(address).unwrap());
    std::thread::spawn(move || {
        let mut datagram = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut datagram) {
            socket.send_to(&datagram[..length], from).unwrap();
        }
    });
}

fn udp_socket(netns: &Path, address: SocketAddr) -> UdpSocket {
    let socket = in_netns(netns, || UdpSocket::bind(address).unwrap());
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    socket
}

/// Calls a port that is published for TCP and UDP, and responds in the task's namespace. Returns
/// the client's address as the task sees it, which must be the same for both protocols.
pub(crate) fn client_seen_by(node: &Node, task: &Path, client: &Path, port: SocketAddr) -> IpAddr {
    let target = SocketAddr::from((Ipv4Addr::UNSPECIFIED, TARGET_PORT));
    // A child process that another test is spawning can hold an earlier socket open for a moment.
    let (listener, server) = node.wait("the target port is free", || {
        in_netns(task, || TcpListener::bind(target).ok().zip(UdpSocket::bind(target).ok()))
    });
    listener.set_nonblocking(true).unwrap();
    let mut connections = Vec::new();
    let tcp_client = node.wait(&format!("the task accepts through {port}"), || {
        if let Ok(mut connection) = in_netns(client, || TcpStream::connect(port)) {
            drop(io::Write::write_all(&mut connection, b"x"));
            connections.push(connection);
        }
        // The proxy's own probes send no data.
        let has_data = |(stream, _): &(TcpStream, SocketAddr)| {
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            stream.peek(&mut [0]).is_ok_and(|length| length > 0)
        };
        listener.accept().ok().filter(has_data).map(|(_, from)| from.ip())
    });

    let sender = udp_socket(client, (Ipv4Addr::UNSPECIFIED, 0).into());
    sender.connect(port).unwrap();
    sender.send(b"ping").unwrap();
    server.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let (_, udp_client) = server.recv_from(&mut [0; 8]).expect("a datagram for the task");
    server.send_to(b"reply", udp_client).unwrap();
    assert_eq!(sender.recv(&mut [0; 8]).expect("the task's response"), 5);
    assert_eq!(udp_client.ip(), tcp_client, "{port}");
    tcp_client
}
