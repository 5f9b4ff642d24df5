//! Tests with peers that are unauthenticated, send oversized messages or stall.

use std::io::Write;
use std::net::TcpStream;
use std::thread;

use skep_base::encoding::wire;
use skep_base::encoding::wire::{Kind, WireError};
use skep_model::protocol::peer::kinds;
use skep_model::protocol::peer::{Hello, MEMBER_BYTES_MAX, PROTOCOL_NEWEST, PROTOCOL_OLDEST};
use smol::io::AsyncWriteExt;

use super::*;
use crate::peers::dial::ClientStream;
use crate::peers::limits::{NODE_CONNECTIONS_MAX, UNAUTHENTICATED_PER_ADDRESS_MAX};
use crate::peers::tls::{self, ANY_NAME, AcceptPolicy};

/// Opens TLS to a manager of `cluster`, optionally with a client certificate, without sending
/// `Hello`.
async fn connect_raw(
    cluster: &Cluster,
    client: Option<&Node>,
    address: SocketAddr,
) -> ClientStream {
    let accept = AcceptPolicy::Pinned(cluster.authority.root().digest());
    let config = tls::client(accept, client.map(|node| &node.credentials)).unwrap();
    dial::connect_tls(address, Arc::new(config), ANY_NAME.to_owned()).await.unwrap()
}

fn bytes(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode_into(1, &mut bytes).unwrap();
    bytes
}

/// The manager's handshake result when a client with a certificate for role `client` sends `input`.
fn handshake_result(client: Option<Role>, input: &[u8]) -> Result<AuthorizedCall, HandshakeError> {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let client = client.map(|role| cluster.node(WORKER, role));
    let (listener, address) = manager.listen();
    let (handshake_result, _stream) = run_both(accept_handshake(&listener), async {
        let mut stream = connect_raw(&cluster, client.as_ref(), address).await;
        stream.write_all(input).await.unwrap();
        stream.flush().await.unwrap();
        stream
    });
    handshake_result
}

#[test]
fn client_without_certificate_may_only_join() {
    let hello = |call| bytes(&Message::Hello(Hello::new(call)));
    assert_eq!(handshake_result(None, &hello(Call::Join)).unwrap().call, Call::Join);
    for call in [Call::Renew, Call::Raft, Call::Session, Call::Forward] {
        let result = handshake_result(None, &hello(call));
        let needed = matches!(result, Err(HandshakeError::Refused(Refusal::CertificateNeeded)));
        assert!(needed, "{call:?} {result:?}");
    }
}

#[test]
fn version_mismatch_reports_the_supported_range() {
    let newer = Hello {
        oldest: PROTOCOL_NEWEST + 1,
        newest: PROTOCOL_NEWEST + 2,
        call: Call::Session.number(),
    };
    let result = handshake_result(Some(Role::Worker), &bytes(&Message::Hello(newer)));
    assert!(matches!(
        result,
        Err(HandshakeError::Refused(Refusal::Version {
            oldest: PROTOCOL_OLDEST,
            newest: PROTOCOL_NEWEST,
        }))
    ));
    let wide_range = Hello { oldest: 0, newest: PROTOCOL_NEWEST + 1, call: Call::Session.number() };
    let result = handshake_result(Some(Role::Worker), &bytes(&Message::Hello(wide_range)));
    assert_eq!(result.unwrap().version(), PROTOCOL_NEWEST);
    let unknown = Hello { call: 99, ..wide_range };
    let result = handshake_result(Some(Role::Worker), &bytes(&Message::Hello(unknown)));
    assert!(matches!(result, Err(HandshakeError::Refused(Refusal::NoSuchCall))));
}

#[test]
fn first_message_must_be_a_valid_hello() {
    let raft = bytes(&Message::Raft(vec![1]));
    let result = handshake_result(Some(Role::Manager), &raft);
    assert!(matches!(
        result,
        Err(HandshakeError::Connection(ConnectionError::Unexpected(kinds::PEER_RAFT)))
    ));
    let mut long = bytes(&Message::Hello(Hello::new(Call::Join)));
    long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let result = handshake_result(None, &long);
    let wire = matches!(
        result,
        Err(HandshakeError::Connection(ConnectionError::Wire(WireError::TooLong { .. })))
    );
    assert!(wire, "{result:?}");
    let mut malformed = Vec::new();
    wire::encode_raw_into(kinds::PEER_HELLO, 1, &[0xff], 9, &mut malformed).unwrap();
    let result = handshake_result(None, &malformed);
    assert!(matches!(result, Err(HandshakeError::Connection(ConnectionError::Wire(_)))));
}

#[test]
fn oversized_or_unexpected_message_closes_the_connection() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let header = |kind: Kind, length: usize| {
        let length = u32::try_from(length).unwrap().to_le_bytes();
        [&kind.0.to_le_bytes()[..], &1u16.to_le_bytes(), &length].concat()
    };
    for (input, too_long) in [
        (header(kinds::PEER_RAFT, MEMBER_BYTES_MAX + 1), true),
        (header(kinds::PEER_PING, 5_000), true),
        (header(kinds::PEER_FORWARD, 1), false),
        (header(kinds::PEER_JOIN, 1), false),
        (header(Kind(999), 1), false),
    ] {
        let (listener, address) = manager.listen();
        let hello = bytes(&Message::Hello(Hello::new(Call::Raft)));
        let (received, _stream) = run_both(
            async {
                let mut server = accept_call(&listener).await.unwrap();
                server.connection.receiver.receive().await
            },
            async {
                let mut stream = connect_raw(&cluster, Some(&other), address).await;
                stream.write_all(&[hello, input].concat()).await.unwrap();
                stream.flush().await.unwrap();
                stream
            },
        );
        match received {
            Err(ConnectionError::Wire(WireError::TooLong { .. })) => assert!(too_long),
            Err(ConnectionError::Unexpected(_)) => assert!(!too_long),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn non_tls_input_is_rejected() {
    let manager = Cluster::new(7).node(MANAGER, Role::Manager);
    let (listener, address) = manager.listen();
    for garbage in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0; 64], &[0x16, 3, 1, 0xff, 0xff, 1, 2]] {
        let garbage = garbage.to_vec();
        let peer = thread::spawn(move || {
            let mut socket = TcpStream::connect(address).unwrap();
            socket.write_all(&garbage).unwrap();
        });
        let result = smol::future::block_on(accept_handshake(&listener));
        assert!(matches!(result, Err(HandshakeError::Tls(_))), "{result:?}");
        peer.join().unwrap();
    }
}

#[test]
fn stalled_handshake_times_out_without_blocking_others() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let stalled = TcpStream::connect(address).unwrap();
    smol::future::block_on(async {
        let no_tls = listener.accept().await.handshake();
        let no_hello = async {
            // Use a separate listener, so that the connections cannot be confused.
            let (listener, address) = manager.listen();
            let connect_raw = connect_raw(&cluster, None, address);
            let (handshake_result, _stream) =
                Box::pin(smol::future::zip(accept_handshake(&listener), connect_raw)).await;
            handshake_result
        };
        let third = async {
            let dial = worker.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session);
            Box::pin(smol::future::zip(accept_call(&listener), dial)).await
        };
        // The third client connects while the other two are stalled.
        let ((no_tls, no_hello), (server, outgoing)) =
            smol::future::zip(smol::future::zip(no_tls, no_hello), third).await;
        assert!(matches!(no_tls, Err(HandshakeError::Timeout)), "{no_tls:?}");
        let timed_out =
            matches!(no_hello, Err(HandshakeError::Connection(ConnectionError::Timeout(_))));
        assert!(timed_out, "{no_hello:?}");
        assert!(server.is_ok() && outgoing.is_ok());
    });
    drop(stalled);
}

#[test]
fn trickled_join_request_times_out() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (listener, address) = manager.listen();
    let hello = bytes(&Message::Hello(Hello::new(Call::Join)));
    let (received, ()) = run_both(
        async {
            let mut server = accept_call(&listener).await.unwrap();
            let limit = Duration::from_millis(200);
            server.connection.receiver.receive_within(limit).await
        },
        async {
            let mut stream = connect_raw(&cluster, None, address).await;
            stream.write_all(&hello).await.unwrap();
            let header = [&kinds::PEER_JOIN.0.to_le_bytes()[..], &[1, 0, 0, 4, 0, 0]].concat();
            for byte in header.into_iter().chain([0; 100]) {
                // Keep each gap short. Stop once the server has closed the connection.
                Timer::after(Duration::from_millis(10)).await;
                let input = async {
                    stream.write_all(&[byte]).await?;
                    stream.flush().await
                };
                if input.await.is_err() {
                    break;
                }
            }
        },
    );
    assert!(matches!(received, Err(ConnectionError::Timeout(_))), "{received:?}");
}

#[test]
fn idle_unauthenticated_connection_is_evicted() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let connect = |_| TcpStream::connect(address).unwrap();
    let idle: Vec<_> = (0..UNAUTHENTICATED_PER_ADDRESS_MAX).map(connect).collect();
    smol::future::block_on(async {
        let oldest = listener.accept().await.handshake();
        let mut others = Vec::new();
        for _ in 1..idle.len() {
            others.push(listener.accept().await);
        }
        let dial = worker.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session);
        let (server, outgoing) = Box::pin(smol::future::zip(accept_call(&listener), dial)).await;
        assert!(server.is_ok() && outgoing.is_ok(), "{server:?} {outgoing:?}");
        let oldest = Box::pin(oldest).await;
        assert!(matches!(oldest, Err(HandshakeError::Evicted)), "{oldest:?}");
    });
}

#[test]
fn a_node_cannot_take_all_connections() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let mut held = Vec::new();
    let refused = loop {
        let dial = worker.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session);
        match run_both(accept_call(&listener), dial) {
            (Ok(server), Ok(outgoing)) => held.push((server, outgoing)),
            (Err(err), Err(DialError::Refused { refusal: Refusal::Busy(_), .. })) => break err,
            other => panic!("{other:?}"),
        }
        assert!(held.len() <= NODE_CONNECTIONS_MAX, "no limit");
    };
    assert!(matches!(refused, HandshakeError::TooManyConnections), "{refused:?}");
    assert_eq!(held.len(), NODE_CONNECTIONS_MAX);
    // Other nodes are unaffected, and closing a connection frees its permit.
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let dial = other.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session);
    assert!(run_both(accept_call(&listener), dial).0.is_ok());
    held.pop();
    let dial = worker.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session);
    assert!(run_both(accept_call(&listener), dial).0.is_ok());
}
