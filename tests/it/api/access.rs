//! Tests the routes that the read-only socket and the socket for other nodes allow.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;

use skep_api::front::Limits;

use super::Server;
use super::fake_engine::FakeEngine;
use super::http_server::status;

fn send(server: &Server, socket: &str, request: &str) -> String {
    let mut stream = UnixStream::connect(server.dir.join(socket)).unwrap();
    let head = format!("{request} HTTP/1.1\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    stream.write_all(head.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[test]
fn restricted_sockets_allow_only_their_routes() {
    let server = Server::new();
    let info = send(&server, "ro.sock", "GET /info");
    let node = &info.split_once("\"NodeID\":\"").unwrap().1[..25];
    // The request, and its status on the read-only socket and from another node.
    for (request, read_only, peer) in [
        ("HEAD /_ping", "200", "200"),
        ("GET /v1.44/containers/json", "200", "200"),
        ("GET /services", "200", "200"),
        ("GET /containers/x/logs?stdout=1", "404", "404"),
        ("GET /containers/x/top", "403", "404"),
        ("POST /containers/x/kill", "403", "404"),
        ("GET /containers/x/archive?path=/", "403", "404"),
        ("POST /skep/check", "403", "404"),
        ("GET /swarm", "403", "403"),
        ("GET /v1.24/%73warm", "403", "403"),
        ("GET /swarm/unlockkey", "403", "403"),
        ("GET /skep/backup", "403", "403"),
        ("GET /skep/store", "403", "501"),
        ("GET /skep/restore", "403", "403"),
        ("POST /skep/restore", "403", "403"),
        ("GET /secrets", "403", "403"),
        ("GET /configs/x", "403", "403"),
        ("GET /distribution/x/json", "403", "403"),
        ("GET /images/get?names=x", "403", "404"),
        ("GET /images/x/history", "403", "403"),
        ("POST /images/x/tag?repo=y", "403", "403"),
        ("DELETE /images/x", "403", "404"),
        ("POST /skep/pinned-tag", "403", "400"),
        ("GET /skep/removed-services", "403", "403"),
        ("GET /skep/project", "403", "403"),
        ("POST /skep/project", "403", "403"),
        ("POST /skep/project-standby", "403", "403"),
        ("POST /services/create", "403", "403"),
        ("DELETE /volumes/x", "403", "404"),
        ("GET /skep/data", "403", "400"),
        ("POST /skep/accept-disk", "403", "400"),
        ("POST /skep/bind-claims", "403", "403"),
        ("POST /swarm/leave?force=1", "403", "403"),
        ("POST /containers/x/exec", "403", "403"),
        ("POST /exec/x/start", "403", "403"),
        ("POST /v1.44/exec/x/start", "403", "403"),
        ("POST /v1./exec/x/start", "403", "403"),
        ("POST /v1.1/exec/x/start", "400", "400"),
        ("GET /skep/nodes/NODE/containers/json", "200", "404"),
        ("GET /v1.44/skep/nodes/NODE/swarm", "403", "404"),
        ("POST /skep/nodes/0000000000000000000000001/skep/new", "404", "404"),
        ("POST /skep/nodes/NODE/exec/x/start", "403", "404"),
    ] {
        let request = request.replace("NODE", node);
        for (socket, expected) in [("ro.sock", read_only), ("peer.sock", peer)] {
            let response = send(&server, socket, &request);
            assert_eq!(status(&response), expected, "{request} on {socket}: {response}");
        }
    }
    assert_eq!(
        status(&send(&server, "skep.sock", "GET /swarm")),
        "200",
        "the node is still in its swarm"
    );
}

#[test]
fn read_only_clients_cannot_take_all_streams() {
    let server = Server::with_engine(Limits { streams: 8, ..Limits::default() }, FakeEngine::new);
    let subscribe = |socket: &str| {
        let mut stream = UnixStream::connect(server.dir.join(socket)).unwrap();
        stream.write_all(b"GET /events HTTP/1.1\r\n\r\n").unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).unwrap();
        head.ends_with(b"200").then_some(stream)
    };
    let admitted = |socket| (0..9).filter_map(|_| subscribe(socket)).collect::<Vec<_>>();
    let streams = ["ro.sock", "peer.sock", "skep.sock"].map(admitted);
    assert_eq!(streams.each_ref().map(Vec::len), [6, 1, 1]);
}
