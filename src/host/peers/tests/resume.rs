//! The small handshake of repeated calls.

use rustls::NamedGroup::{self, X25519, X25519MLKEM768};

use super::*;
use crate::peers::dial::{connect_tcp, server_name};

/// Makes a call. Returns its key exchange, whether it was resumed, and how many sockets it took.
fn handshake(server: &Node, client: &Node) -> (NamedGroup, bool, u64) {
    let (listener, address) = server.listen();
    let (expected, sockets) = (ExpectedPeer::Member(WORKER), AtomicU64::new(0));
    let connect = || {
        sockets.fetch_add(1, Ordering::Relaxed);
        connect_tcp(address)
    };
    let dial = async {
        let started = client.endpoint.resume_or_start_tls(connect, address, server_name(expected));
        let stream = Box::new(started.await.unwrap());
        let group = stream.get_ref().1.negotiated_key_exchange_group().unwrap().name();
        let call = client.endpoint.call_on(stream, address, expected, Call::Logs).await.unwrap();
        (group, call.connection.is_resumed(), sockets.load(Ordering::Relaxed))
    };
    run_both(Box::pin(async { while accept_call(&listener).await.is_err() {} }), Box::pin(dial)).1
}

#[test]
fn only_a_resumed_session_omits_the_post_quantum_key_exchange() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    assert_eq!(handshake(&worker, &manager), (X25519MLKEM768, false, 1));
    for _ in 0..3 {
        assert_eq!(handshake(&worker, &manager), (X25519, true, 1));
    }
    let restarted = Node::new(worker.credentials.clone());
    assert_eq!(handshake(&restarted, &manager), (X25519MLKEM768, false, 2));
    assert_eq!(handshake(&restarted, &manager), (X25519, true, 1));
}
