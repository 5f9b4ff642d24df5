//! Tests nodes and tasks that move or leave while tunnels to them are open.

use super::*;

/// Two nodes; the caller is on the first one, and the task `one` on the second.
fn two_nodes() -> (Lan, SocketAddr) {
    let mut lan = Lan::new(2);
    lan.enter(1);
    let server = echo_task("127.0.0.1:0", "one");
    lan.publish_everywhere(&[(1, server)]);
    lan.enter(0);
    (lan, server)
}

/// Changes a node's address while the first node has one open stream, which is returned, and one
/// idle tunnel connection.
fn change_address(node: usize) -> (Lan, TcpStream) {
    let (mut lan, server) = two_nodes();
    let mut client = connect("127.0.0.1:80");
    assert_eq!(read_name(&mut client, 3).unwrap(), "one");
    assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    eventually("a tunnel is idle", || lan.peer(0, 1).streams == 1);
    lan.enter(node);
    lan.nodes[node].ip = ip_of(9);
    ip(&["addr", "flush", "dev", "eth0"]);
    ip(&["addr", "add", &format!("{}/24", ip_of(9)), "dev", "eth0"]);
    lan.publish_everywhere(&[(1, server)]);
    lan.enter(0);
    (lan, client)
}

#[test]
fn streams_to_a_peers_old_address_are_reset() {
    in_namespace(|| {
        let (mut lan, mut client) = change_address(1);
        assert_eq!(lan.peer(0, 1).streams, 0, "streams must close without a timeout");
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
        let error = client.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_node_with_a_new_address_reaches_the_others() {
    in_namespace(|| {
        let (_lan, _client) = change_address(0);
        assert_eq!(name_at("127.0.0.1:80").unwrap(), "one");
    });
}

#[test]
fn removed_backend_keeps_its_remote_connections() {
    in_namespace(|| {
        let (mut lan, _) = two_nodes();
        let mut client = connect("127.0.0.1:80");
        assert_eq!(read_name(&mut client, 3).unwrap(), "one");
        lan.publish_everywhere(&[]);
        assert!(name_at("127.0.0.1:80").is_err(), "new connections must fail");
        client.write_all(b"bye").unwrap();
        assert_eq!(read_name(&mut client, 3).unwrap(), "bye");
    });
}
