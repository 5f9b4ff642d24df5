//! Tests of message transport: ordering, framing and timeouts.

use std::time::Instant;

use skep_model::protocol::peer::MEMBER_BYTES_MAX;

use super::*;
use crate::peers::driver::SESSION_PING_INTERVAL;
use crate::peers::forward::ForwardError;
use crate::peers::outbox::OUTBOX_BYTES_MAX;
use crate::peers::outbox::OUTBOX_FRAMES_MAX;

/// An established call between two managers.
fn connect_managers(kind: Call) -> (IncomingCall, OutgoingCall) {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (server, client) = call(&manager, &other, ExpectedPeer::Node(MANAGER), kind);
    (server.unwrap(), client.unwrap())
}

#[test]
fn largest_message_arrives_intact_and_in_order() {
    let (mut server, mut client) = connect_managers(Call::Raft);
    let large = Message::Raft((0..=250).cycle().take(MEMBER_BYTES_MAX).collect());
    let small = Message::Ping(1);
    run_both(
        async {
            client.connection.sender.queue(&large).unwrap();
            client.connection.sender.send(&small).await.unwrap();
        },
        async {
            let receiver = &mut server.connection.receiver;
            assert!(receiver.receive().await.unwrap() == large);
            assert_eq!(receiver.receive().await.unwrap(), small);
        },
    );
    // An oversized message fails locally and leaves the connection usable.
    let long = Message::Raft(vec![0; MEMBER_BYTES_MAX + 1]);
    let (sent, received) = run_both(
        async {
            let sent = client.connection.sender.send(&long).await;
            client.connection.sender.send(&small).await.unwrap();
            sent
        },
        server.connection.receiver.receive(),
    );
    assert!(matches!(sent, Err(ConnectionError::Wire(_))), "{sent:?}");
    assert_eq!(received.unwrap(), small);
}

#[test]
fn receive_is_cancel_safe() {
    let (mut server, mut client) = connect_managers(Call::Raft);
    // Exceeds the socket buffers, so that some messages arrive in parts.
    let large = |fill| Message::Raft(vec![fill; MEMBER_BYTES_MAX]);
    run_both(
        async {
            for fill in 0..8 {
                client.connection.sender.send(&large(fill)).await.unwrap();
            }
        },
        async {
            let receiver = &mut server.connection.receiver;
            let (mut fill, mut cancelled) = (0, 0);
            while fill < 8 {
                let received = async { Some(receiver.receive().await) };
                // Cancel the receive whenever it would block.
                match smol::future::or(received, async { None }).await {
                    Some(received) => {
                        assert!(received.unwrap() == large(fill));
                        fill += 1;
                    }
                    None => {
                        cancelled += 1;
                        smol::future::yield_now().await;
                    }
                }
            }
            assert!(cancelled > 0);
        },
    );
}

#[test]
fn detects_timeout_and_closed_peer() {
    let (mut server, client) = connect_managers(Call::Raft);
    let short_timeout = Duration::from_millis(20);
    let received = smol::future::block_on(server.connection.receiver.receive_within(short_timeout));
    assert!(matches!(received, Err(ConnectionError::Timeout(_))), "{received:?}");
    drop(client);
    let received = smol::future::block_on(server.connection.receiver.receive());
    assert!(matches!(received, Err(ConnectionError::Closed)), "{received:?}");
}

#[test]
fn an_outbox_is_bounded_by_messages_and_by_bytes() {
    let (outbox, drain) = Outbox::new(1);
    let small = Message::Raft(vec![1]);
    assert_eq!((0..2_000).filter(|_| outbox.push(&small)).count(), OUTBOX_FRAMES_MAX);
    drain.clear();
    let large = Message::Raft(vec![0; MEMBER_BYTES_MAX]);
    let fit = OUTBOX_BYTES_MAX / MEMBER_BYTES_MAX - 1;
    assert_eq!((0..100).filter(|_| outbox.push(&large)).count(), fit);
    // Dropped messages do not count towards the limit.
    assert!(outbox.push(&small));
    assert!(!outbox.push(&Message::Raft(vec![0; MEMBER_BYTES_MAX + 1])));
    drain.clear();
    assert_eq!((0..100).filter(|_| outbox.push(&large)).count(), fit);
    drain.clear();
    drop(drain);
    assert!(!outbox.push(&small));
}

#[test]
fn one_oversized_payload_may_queue_behind_short_messages() {
    let (outbox, drain) = Outbox::new(1);
    let long = || vec![7; 2 * OUTBOX_BYTES_MAX];
    assert!(outbox.push(&Message::Mesh(vec![1])) && outbox.push_chunked(long(), Message::Assign));
    assert!(!outbox.push(&Message::Mesh(vec![2])) && !outbox.push_chunked(long(), Message::Assign));
    drain.clear();
    assert!(outbox.push_chunked(long(), Message::Assign));
}

#[test]
fn raft_messages_arrive_in_order_until_the_peer_closes() {
    let (mut server, client) = connect_managers(Call::Raft);
    let (outbox, drain) = Outbox::new(1);
    for number in 0..200u8 {
        assert!(outbox.push(&Message::Raft(vec![number])));
    }
    let (result, ()) =
        run_both(client.connection.drive(&drain, |received| panic!("{received:?}")), async {
            for number in 0..200u8 {
                let received = server.connection.receiver.receive().await.unwrap();
                assert_eq!(received, Message::Raft(vec![number]));
            }
            // An idle connection sends keep-alives.
            let received = server.connection.receiver.receive().await.unwrap();
            assert!(matches!(received, Message::Ping(_)), "{received:?}");
            drop(server);
        });
    assert!(matches!(result, Err(ConnectionError::Closed)), "{result:?}");
}

/// The result of a call for one side, and the messages it received.
type CallResult = (Result<(), ConnectionError>, Vec<Message>);

/// Runs a session that the leader closes after the second ping, and returns the leader's and the
/// worker's results. Returns `None` if the test host stalled, which can cause a third ping or a
/// timeout.
fn session_of_two_pings() -> Option<(CallResult, CallResult)> {
    let (server, client) = connect_managers(Call::Session);
    let ((down, leader_queue), (up, worker_queue)) = (Outbox::new(1), Outbox::new(1));
    assert!(down.push(&Message::Assign(vec![1])) && up.push(&Message::Report(vec![2])));
    let (mut at_leader, mut at_worker) = (Vec::new(), Vec::new());
    let mut down = Some(down);
    let started_at = Instant::now();
    let (leader_result, worker_result) = run_both(
        server.connection.drive(&leader_queue, |received| {
            if at_leader.len() == 2 {
                assert!(down.take().is_some_and(|it| it.push(&Message::Assign(vec![3]))));
            }
            at_leader.push(received);
        }),
        client.connection.drive(&worker_queue, |received| at_worker.push(received)),
    );
    let in_time = started_at.elapsed() < 3 * SESSION_PING_INTERVAL;
    in_time.then_some(((leader_result, at_leader), (worker_result, at_worker)))
}

#[test]
fn session_exchanges_pings_and_closes_gracefully() {
    let session = (0..10).find_map(|_| session_of_two_pings());
    let ((leader_result, at_leader), (worker_result, at_worker)) =
        session.expect("pings are late, or the host stalled in every attempt");
    assert!(leader_result.is_ok(), "{leader_result:?}");
    assert!(matches!(worker_result, Err(ConnectionError::Closed)), "{worker_result:?}");
    let &[ref sent, Message::Ping(first), Message::Ping(second_ping)] = &at_leader[..] else {
        panic!("{at_leader:?}")
    };
    assert_eq!(*sent, Message::Report(vec![2]));
    // Pings carry their send times. A late ping does not delay the next.
    let ping = u64::try_from(SESSION_PING_INTERVAL.as_millis()).unwrap();
    assert!(first >= ping && second_ping >= 2 * ping, "{first} {second_ping}");
    let [begin, end] = [1, 3].map(|number| Message::Assign(vec![number]));
    // Messages pushed before the close are delivered.
    assert_eq!(at_worker, [begin, Message::Pong(first), Message::Pong(second_ping), end]);
}

#[test]
fn last_message_is_received_after_a_send_failure() {
    let (mut server, mut client) = connect_managers(Call::Session);
    smol::future::block_on(client.connection.sender.send(&Message::ShuttingDown)).unwrap();
    drop(client);
    let (outbox, drain) = Outbox::new(1);
    let assignment = Message::Assign(vec![1]);
    // The closed peer's kernel responds with a reset.
    smol::future::block_on(server.connection.sender.send(&assignment)).unwrap();
    assert!(outbox.push(&assignment));
    let mut received = Vec::new();
    let driver = server.connection.drive(&drain, |message| received.push(message));
    let result = smol::future::block_on(driver);
    assert!(matches!(result, Err(ConnectionError::Closed)), "{result:?}");
    assert_eq!(received, [Message::ShuttingDown]);
}

#[test]
fn forwarder_reuses_pooled_connections() {
    let cluster = Cluster::new(7);
    let leader = cluster.node(MANAGER, Role::Manager);
    let follower = cluster.node(OTHER_MANAGER, Role::Manager);
    let (listener, address) = leader.listen();
    let forwarder = Forwarder::new(follower.endpoint.clone());
    let timeout = Duration::from_secs(10);
    let forward = async |text: &str| {
        forwarder.call(MANAGER, address, text.as_bytes().to_vec(), timeout).await
    };
    let respond = async |server: &mut IncomingCall| {
        let received =
            server.connection.receiver.receive_within(FORWARD_IDLE_TIMEOUT).await.unwrap();
        let Message::Forward(command) = received else { panic!("{received:?}") };
        let reply = Message::Forwarded([&command[..], b"!"].concat());
        server.connection.sender.send(&reply).await.unwrap();
    };
    let (mut server, first) = run_both(
        async {
            let mut server = accept_call(&listener).await.unwrap();
            respond(&mut server).await;
            server
        },
        forward("a"),
    );
    assert_eq!(first.unwrap(), b"a!");
    // The connection must be reused, since the listener accepts no other.
    let ((), next) = run_both(respond(&mut server), forward("b"));
    assert_eq!(next.unwrap(), b"b!");
    // The forwarder redials after the connection was closed.
    drop(server);
    let (_, last) = run_both(
        async {
            let mut server = accept_call(&listener).await.unwrap();
            respond(&mut server).await;
            server
        },
        forward("c"),
    );
    assert_eq!(last.unwrap(), b"c!");
}

#[test]
fn forwarded_command_times_out_at_its_deadline() {
    let cluster = Cluster::new(7);
    let leader = cluster.node(MANAGER, Role::Manager);
    let follower = cluster.node(OTHER_MANAGER, Role::Manager);
    let (listener, address) = leader.listen();
    let forwarder = Forwarder::new(follower.endpoint.clone());
    let (mut server, response) = run_both(
        async {
            let mut server = accept_call(&listener).await.unwrap();
            server.connection.receiver.receive().await.unwrap();
            server.connection.sender.send(&Message::Forwarded(vec![])).await.unwrap();
            server
        },
        forwarder.call(MANAGER, address, vec![1], Duration::from_secs(10)),
    );
    assert!(response.is_ok());
    let (received, failed) = run_both(
        server.connection.receiver.receive(),
        forwarder.call(MANAGER, address, vec![2], Duration::from_millis(300)),
    );
    assert_eq!(received.unwrap(), Message::Forward(vec![2]));
    assert!(matches!(failed, Err(ForwardError::Timeout)), "{failed:?}");
    // A node that is not the leader refuses.
    let leader_address =
        || skep_model::protocol::peer::ManagerAddress { node: WORKER, address: "a:1".into() };
    let (_, failed) = run_both(
        async {
            let accepted = accept_handshake(&listener).await.unwrap();
            accepted.refuse(Refusal::NotLeader { leader: Some(leader_address()) }).await;
        },
        forwarder.call(MANAGER, address, vec![1], Duration::from_secs(10)),
    );
    let Err(ForwardError::Dial(DialError::Refused { refusal, .. })) = failed else {
        panic!("{failed:?}")
    };
    assert_eq!(refusal, Refusal::NotLeader { leader: Some(leader_address()) });
}

#[test]
fn forwarder_follows_a_leader_change() {
    let cluster = Cluster::new(7);
    let follower = cluster.node(OTHER_MANAGER, Role::Manager);
    let forwarder = Forwarder::new(follower.endpoint.clone());
    for leader in [MANAGER, NodeId::new(9)] {
        let node = cluster.node(leader, Role::Manager);
        let (listener, address) = node.listen();
        // The connection stays open, so the next command could wrongly reuse it.
        let (received, response) = run_both(
            async {
                let mut server = accept_call(&listener).await.unwrap();
                let received = server.connection.receiver.receive().await.unwrap();
                let reply = Message::Forwarded(vec![2]);
                server.connection.sender.send(&reply).await.unwrap();
                std::mem::forget(server);
                received
            },
            forwarder.call(leader, address, vec![1], Duration::from_secs(10)),
        );
        assert_eq!((received, response.unwrap()), (Message::Forward(vec![1]), vec![2]));
    }
}

#[test]
fn fast_sender_does_not_starve_the_thread() {
    let (server, mut client) = connect_managers(Call::Session);
    let (_outbox, drain) = Outbox::new(1);
    (0..2_000).for_each(|number| client.connection.sender.queue(&Message::Ping(number)).unwrap());
    smol::future::block_on(client.connection.sender.flush()).unwrap();
    let received = std::cell::Cell::new(0);
    let mut driver =
        std::pin::pin!(server.connection.drive(&drain, |_| received.set(received.get() + 1)));
    while received.get() < 2_000 {
        let before = received.get();
        let result = smol::future::block_on(smol::future::poll_once(&mut driver));
        assert!(result.is_none(), "{result:?}");
        let more = received.get() - before;
        assert!(more <= 64, "{more} messages in one poll");
    }
}
