//! Tests with peers that are unauthenticated, send oversized messages or stall.

use std::io::Write;
use std::net::TcpStream;
use std::thread;

use smol::io::AsyncWriteExt;

use super::*;
use crate::host::peers::dial::ClientStream;
use crate::host::peers::seats::{OF_NODE_MAX, STRANGERS_OF_ADDRESS_MAX};
use crate::host::peers::tls::{self, ANY_NAME, Accept};
use crate::model::peer::{Hello, MEMBER_BYTES_MAX, PROTOCOL_NEWEST, PROTOCOL_OLDEST};
use crate::model::wire::{self, Kind, WireError};

/// Opens TLS to a manager of `cluster`, optionally with a client certificate, without sending
/// `Hello`.
async fn raw(cluster: &Cluster, own: Option<&Node>, address: SocketAddr) -> ClientStream {
    let accept = Accept::Pinned(cluster.authority.root().digest());
    let config = tls::client(accept, own.map(|node| &node.credentials)).unwrap();
    dial::tls(address, Arc::new(config), ANY_NAME.to_owned()).await.unwrap()
}

fn bytes(message: &Message) -> Vec<u8> {
    let mut bytes = Vec::new();
    message.encode_into(1, &mut bytes).unwrap();
    bytes
}

/// The manager's handshake result when a client with a certificate for role `own` sends `said`.
fn greeted(own: Option<Role>, said: &[u8]) -> Result<Accepted, GreetError> {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let own = own.map(|role| cluster.node(WORKER, role));
    let (listener, address) = manager.listen();
    let (greeted, _stream) = both(greet(&listener), async {
        let mut stream = raw(&cluster, own.as_ref(), address).await;
        stream.write_all(said).await.unwrap();
        stream.flush().await.unwrap();
        stream
    });
    greeted
}

#[test]
fn client_without_certificate_may_only_join() {
    let hello = |call| bytes(&Message::Hello(Hello::new(call)));
    assert_eq!(greeted(None, &hello(Call::Join)).unwrap().call, Call::Join);
    for call in [Call::Renew, Call::Raft, Call::Session, Call::Forward] {
        let result = greeted(None, &hello(call));
        let needed = matches!(result, Err(GreetError::Refused(Refusal::CertificateNeeded)));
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
    let result = greeted(Some(Role::Worker), &bytes(&Message::Hello(newer)));
    assert!(matches!(
        result,
        Err(GreetError::Refused(Refusal::Version {
            oldest: PROTOCOL_OLDEST,
            newest: PROTOCOL_NEWEST,
        }))
    ));
    let both_ways = Hello { oldest: 0, newest: PROTOCOL_NEWEST + 1, call: Call::Session.number() };
    let result = greeted(Some(Role::Worker), &bytes(&Message::Hello(both_ways)));
    assert_eq!(result.unwrap().version(), PROTOCOL_NEWEST);
    let unknown = Hello { call: 99, ..both_ways };
    let result = greeted(Some(Role::Worker), &bytes(&Message::Hello(unknown)));
    assert!(matches!(result, Err(GreetError::Refused(Refusal::NoSuchCall))));
}

#[test]
fn first_message_must_be_a_valid_hello() {
    let raft = bytes(&Message::Raft(vec![1]));
    let result = greeted(Some(Role::Manager), &raft);
    assert!(matches!(
        result,
        Err(GreetError::Connection(ConnectionError::Unexpected(Kind::PEER_RAFT)))
    ));
    let mut long = bytes(&Message::Hello(Hello::new(Call::Join)));
    long[4..8].copy_from_slice(&u32::MAX.to_le_bytes());
    let result = greeted(None, &long);
    let wire = matches!(
        result,
        Err(GreetError::Connection(ConnectionError::Wire(WireError::TooLong { .. })))
    );
    assert!(wire, "{result:?}");
    let mut shapeless = Vec::new();
    wire::encode_raw_into(Kind::PEER_HELLO, 1, &[0xff], 9, &mut shapeless).unwrap();
    let result = greeted(None, &shapeless);
    assert!(matches!(result, Err(GreetError::Connection(ConnectionError::Wire(_)))));
}

#[test]
fn oversized_or_unexpected_message_closes_the_connection() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let head = |kind: Kind, length: usize| {
        let length = u32::try_from(length).unwrap().to_le_bytes();
        [&kind.0.to_le_bytes()[..], &1u16.to_le_bytes(), &length].concat()
    };
    for (said, too_long) in [
        (head(Kind::PEER_RAFT, MEMBER_BYTES_MAX + 1), true),
        (head(Kind::PEER_PING, 5_000), true),
        (head(Kind::PEER_FORWARD, 1), false),
        (head(Kind::PEER_JOIN, 1), false),
        (head(Kind(999), 1), false),
    ] {
        let (listener, address) = manager.listen();
        let hello = bytes(&Message::Hello(Hello::new(Call::Raft)));
        let (heard, _stream) = both(
            async {
                let mut welcomed = welcome(&listener).await.unwrap();
                welcomed.connection.receiver.receive().await
            },
            async {
                let mut stream = raw(&cluster, Some(&other), address).await;
                stream.write_all(&[hello, said].concat()).await.unwrap();
                stream.flush().await.unwrap();
                stream
            },
        );
        match heard {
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
        let result = smol::future::block_on(greet(&listener));
        assert!(matches!(result, Err(GreetError::Tls(_))), "{result:?}");
        peer.join().unwrap();
    }
}

#[test]
fn stalled_handshake_times_out_without_blocking_others() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let before = TcpStream::connect(address).unwrap();
    smol::future::block_on(async {
        let no_tls = listener.accept().await.greet();
        let no_hello = async {
            // Use a separate listener, so that the connections cannot be confused.
            let (listener, address) = manager.listen();
            let raw = raw(&cluster, None, address);
            let (greeted, _stream) = Box::pin(smol::future::zip(greet(&listener), raw)).await;
            greeted
        };
        let third = async {
            let dial = worker.endpoint.dial(address, Expected::AnyManager, Call::Session);
            Box::pin(smol::future::zip(welcome(&listener), dial)).await
        };
        // The third client connects while the other two are stalled.
        let ((no_tls, no_hello), (welcomed, dialled)) =
            smol::future::zip(smol::future::zip(no_tls, no_hello), third).await;
        assert!(matches!(no_tls, Err(GreetError::Slow)), "{no_tls:?}");
        let silent = matches!(no_hello, Err(GreetError::Connection(ConnectionError::Silent(_))));
        assert!(silent, "{no_hello:?}");
        assert!(welcomed.is_ok() && dialled.is_ok());
    });
    drop(before);
}

#[test]
fn trickled_join_request_times_out() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (listener, address) = manager.listen();
    let hello = bytes(&Message::Hello(Hello::new(Call::Join)));
    let (heard, ()) = both(
        async {
            let mut welcomed = welcome(&listener).await.unwrap();
            let limit = Duration::from_millis(200);
            welcomed.connection.receiver.receive_within(limit).await
        },
        async {
            let mut stream = raw(&cluster, None, address).await;
            stream.write_all(&hello).await.unwrap();
            let head = [&Kind::PEER_JOIN.0.to_le_bytes()[..], &[1, 0, 0, 4, 0, 0]].concat();
            for byte in head.into_iter().chain([0; 100]) {
                // Keep each gap short. Stop once the server has closed the connection.
                Timer::after(Duration::from_millis(10)).await;
                let said = async {
                    stream.write_all(&[byte]).await?;
                    stream.flush().await
                };
                if said.await.is_err() {
                    break;
                }
            }
        },
    );
    assert!(matches!(heard, Err(ConnectionError::Silent(_))), "{heard:?}");
}

#[test]
fn idle_unauthenticated_connection_is_evicted() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let connect = |_| TcpStream::connect(address).unwrap();
    let silent: Vec<_> = (0..STRANGERS_OF_ADDRESS_MAX).map(connect).collect();
    smol::future::block_on(async {
        let oldest = listener.accept().await.greet();
        let mut others = Vec::new();
        for _ in 1..silent.len() {
            others.push(listener.accept().await);
        }
        let dial = worker.endpoint.dial(address, Expected::AnyManager, Call::Session);
        let (welcomed, dialled) = Box::pin(smol::future::zip(welcome(&listener), dial)).await;
        assert!(welcomed.is_ok() && dialled.is_ok(), "{welcomed:?} {dialled:?}");
        let oldest = Box::pin(oldest).await;
        assert!(matches!(oldest, Err(GreetError::Crowded)), "{oldest:?}");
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
        let dial = worker.endpoint.dial(address, Expected::AnyManager, Call::Session);
        match both(welcome(&listener), dial) {
            (Ok(welcomed), Ok(dialled)) => held.push((welcomed, dialled)),
            (Err(err), Err(DialError::Refused { refusal: Refusal::Busy(_), .. })) => break err,
            other => panic!("{other:?}"),
        }
        assert!(held.len() <= OF_NODE_MAX, "no limit");
    };
    assert!(matches!(refused, GreetError::Full), "{refused:?}");
    assert_eq!(held.len(), OF_NODE_MAX);
    // Other nodes are unaffected, and closing a connection frees its permit.
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let dial = other.endpoint.dial(address, Expected::AnyManager, Call::Session);
    assert!(both(welcome(&listener), dial).0.is_ok());
    held.pop();
    let dial = worker.endpoint.dial(address, Expected::AnyManager, Call::Session);
    assert!(both(welcome(&listener), dial).0.is_ok());
}
