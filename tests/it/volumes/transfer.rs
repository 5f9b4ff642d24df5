//! Plays a manager that moves a volume away from a node with real containers.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::node::Node;

/// Operations and message types, as in `tests/data/wire/volume-transfer-messages.hex`.
const SEND_FINAL: &[u8] = &[0, 1];
const REMOVE_SOURCE: &[u8] = &[3];
const FAILED: u8 = 3;
const OFFER: u8 = 4;

/// Requests the upgrade, and returns the response head.
fn upgrade(node: &Node, socket: &str) -> (UnixStream, String) {
    let mut stream = UnixStream::connect(node.exec_root().join(socket)).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    let request = "POST /skep/volume-transfer HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\n\r\n";
    stream.write_all(request.as_bytes()).unwrap();
    let (mut head, mut byte) = (String::new(), [0]);
    while !head.ends_with("\r\n\r\n") {
        stream.read_exact(&mut byte).unwrap();
        head.push(byte[0].into());
    }
    (stream, head)
}

/// Sends a request of move 1 for the volume `db`, and checks the first response.
#[track_caller]
fn request(node: &Node, operation: &[u8], kind: u8, text: &str) -> UnixStream {
    let (mut stream, head) = upgrade(node, "peer.sock");
    assert!(head.starts_with("HTTP/1.1 101 "), "{head}");
    let message = [b"\0\x01\x02db", operation].concat();
    stream.write_all(&u32::try_from(message.len()).unwrap().to_le_bytes()).unwrap();
    stream.write_all(&message).unwrap();
    let mut length = [0; 4];
    stream.read_exact(&mut length).unwrap();
    let mut response = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut response).unwrap();
    let printable = String::from_utf8_lossy(&response);
    assert!(response[0] == kind && printable.contains(text), "{printable:?}");
    stream
}

#[test]
fn the_final_pass_and_containers_exclude_each_other() {
    let node = Node::swarm();
    assert!(upgrade(&node, "ro.sock").1.starts_with("HTTP/1.1 403 "));
    let mount = "source=db,target=/data,volume-label=tier=gold";
    node.ok(&["service", "create", "-q", "--name", "db", "--mount", mount, "skep/hello"]);
    request(&node, SEND_FINAL, FAILED, "uses the volume");

    node.ok(&["service", "scale", "-d", "db=0"]);
    node.wait("the container to go", || node.ok(&["ps", "-aq"]).is_empty().then_some(()));
    let final_pass = request(&node, SEND_FINAL, OFFER, "gold");
    node.ok(&["service", "scale", "-d", "db=1"]);
    node.wait("the task to be delayed", || {
        node.api("/tasks").to_string().contains("is being moved to another node").then_some(())
    });
    assert!(node.tasks("db", "running").is_empty());

    // The manager is gone, and the task that the leader has assigned since makes the copy outdated.
    drop(final_pass);
    node.wait_running("db", 1);
    request(&node, REMOVE_SOURCE, FAILED, "the volume was kept");
    assert_eq!(node.ok(&["volume", "ls", "-q"]).trim(), "db");
}
