//! Tests of message transport: ordering, framing and timeouts.

use std::time::Instant;

use super::*;
use crate::model::peer::MEMBER_BYTES_MAX;

/// An established call between two managers.
fn between(kind: Call) -> (Welcomed, Dialled) {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (welcomed, dialled) = call(&manager, &other, Expected::Node(MANAGER), kind);
    (welcomed.unwrap(), dialled.unwrap())
}

#[test]
fn largest_message_arrives_intact_and_in_order() {
    let (mut welcomed, mut dialled) = between(Call::Raft);
    let large = Message::Raft((0..=250).cycle().take(MEMBER_BYTES_MAX).collect());
    let small = Message::Ping(1);
    both(
        async {
            dialled.connection.sender.queue(&large).unwrap();
            dialled.connection.sender.send(&small).await.unwrap();
        },
        async {
            let receiver = &mut welcomed.connection.receiver;
            assert!(receiver.receive().await.unwrap() == large);
            assert_eq!(receiver.receive().await.unwrap(), small);
        },
    );
    // An oversized message fails locally and leaves the connection usable.
    let long = Message::Raft(vec![0; MEMBER_BYTES_MAX + 1]);
    let (said, heard) = both(
        async {
            let said = dialled.connection.sender.send(&long).await;
            dialled.connection.sender.send(&small).await.unwrap();
            said
        },
        welcomed.connection.receiver.receive(),
    );
    assert!(matches!(said, Err(ConnectionError::Wire(_))), "{said:?}");
    assert_eq!(heard.unwrap(), small);
}

#[test]
fn receive_is_cancel_safe() {
    let (mut welcomed, mut dialled) = between(Call::Raft);
    // Exceeds the socket buffers, so that some messages arrive in parts.
    let large = |fill| Message::Raft(vec![fill; MEMBER_BYTES_MAX]);
    both(
        async {
            for fill in 0..8 {
                dialled.connection.sender.send(&large(fill)).await.unwrap();
            }
        },
        async {
            let receiver = &mut welcomed.connection.receiver;
            let (mut fill, mut given_up) = (0, 0);
            while fill < 8 {
                let heard = async { Some(receiver.receive().await) };
                // Cancel the receive whenever it would block.
                match smol::future::or(heard, async { None }).await {
                    Some(heard) => {
                        assert!(heard.unwrap() == large(fill));
                        fill += 1;
                    }
                    None => {
                        given_up += 1;
                        smol::future::yield_now().await;
                    }
                }
            }
            assert!(given_up > 0);
        },
    );
}

#[test]
fn detects_timeout_and_closed_peer() {
    let (mut welcomed, dialled) = between(Call::Raft);
    let brief = Duration::from_millis(20);
    let heard = smol::future::block_on(welcomed.connection.receiver.receive_within(brief));
    assert!(matches!(heard, Err(ConnectionError::Silent(_))), "{heard:?}");
    drop(dialled);
    let heard = smol::future::block_on(welcomed.connection.receiver.receive());
    assert!(matches!(heard, Err(ConnectionError::Closed)), "{heard:?}");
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
    assert!(outbox.push(&Message::Mesh(vec![1])) && outbox.push_long(long(), Message::Assign));
    assert!(!outbox.push(&Message::Mesh(vec![2])) && !outbox.push_long(long(), Message::Assign));
    drain.clear();
    assert!(outbox.push_long(long(), Message::Assign));
}

#[test]
fn raft_messages_arrive_in_order_until_the_peer_closes() {
    let (mut welcomed, dialled) = between(Call::Raft);
    let (outbox, drain) = Outbox::new(1);
    for number in 0..200u8 {
        assert!(outbox.push(&Message::Raft(vec![number])));
    }
    let (ended, ()) = both(dialled.connection.carry(&drain, |heard| panic!("{heard:?}")), async {
        for number in 0..200u8 {
            let heard = welcomed.connection.receiver.receive().await.unwrap();
            assert_eq!(heard, Message::Raft(vec![number]));
        }
        // An idle connection sends keep-alives.
        let heard = welcomed.connection.receiver.receive().await.unwrap();
        assert!(matches!(heard, Message::Ping(_)), "{heard:?}");
        drop(welcomed);
    });
    assert!(matches!(ended, Err(ConnectionError::Closed)), "{ended:?}");
}

/// The result of a call for one side, and the messages it received.
type Ended = (Result<(), ConnectionError>, Vec<Message>);

/// Runs a session that the leader closes after the second ping, and returns the leader's and the
/// worker's results. Returns `None` if the test host stalled, which can cause a third ping or a
/// timeout.
fn session_of_two_pings() -> Option<(Ended, Ended)> {
    let (welcomed, dialled) = between(Call::Session);
    let ((down, leaders_drain), (up, workers_drain)) = (Outbox::new(1), Outbox::new(1));
    assert!(down.push(&Message::Assign(vec![1])) && up.push(&Message::Report(vec![2])));
    let (mut at_leader, mut at_worker) = (Vec::new(), Vec::new());
    let mut down = Some(down);
    let began = Instant::now();
    let (leaders_end, workers_end) = both(
        welcomed.connection.carry(&leaders_drain, |heard| {
            if at_leader.len() == 2 {
                assert!(down.take().is_some_and(|it| it.push(&Message::Assign(vec![3]))));
            }
            at_leader.push(heard);
        }),
        dialled.connection.carry(&workers_drain, |heard| at_worker.push(heard)),
    );
    let in_time = began.elapsed() < 3 * SESSION_PING;
    in_time.then_some(((leaders_end, at_leader), (workers_end, at_worker)))
}

#[test]
fn session_exchanges_pings_and_closes_gracefully() {
    let session = (0..10).find_map(|_| session_of_two_pings());
    let ((leaders_end, at_leader), (workers_end, at_worker)) =
        session.expect("pings are late, or the host stalled in every attempt");
    assert!(leaders_end.is_ok(), "{leaders_end:?}");
    assert!(matches!(workers_end, Err(ConnectionError::Closed)), "{workers_end:?}");
    let &[ref said, Message::Ping(first), Message::Ping(second)] = &at_leader[..] else {
        panic!("{at_leader:?}")
    };
    assert_eq!(*said, Message::Report(vec![2]));
    // Pings carry their send times. A late ping does not delay the next.
    let ping = u64::try_from(SESSION_PING.as_millis()).unwrap();
    assert!(first >= ping && second >= 2 * ping, "{first} {second}");
    let [begin, end] = [1, 3].map(|number| Message::Assign(vec![number]));
    // Messages pushed before the close are delivered.
    assert_eq!(at_worker, [begin, Message::Pong(first), Message::Pong(second), end]);
}

#[test]
fn last_message_is_received_after_a_send_failure() {
    let (mut welcomed, mut dialled) = between(Call::Session);
    smol::future::block_on(dialled.connection.sender.send(&Message::GoingDown)).unwrap();
    drop(dialled);
    let (outbox, drain) = Outbox::new(1);
    let news = Message::Assign(vec![1]);
    // The closed peer's kernel responds with a reset.
    smol::future::block_on(welcomed.connection.sender.send(&news)).unwrap();
    assert!(outbox.push(&news));
    let mut heard = Vec::new();
    let carried = welcomed.connection.carry(&drain, |message| heard.push(message));
    let ended = smol::future::block_on(carried);
    assert!(matches!(ended, Err(ConnectionError::Closed)), "{ended:?}");
    assert_eq!(heard, [Message::GoingDown]);
}

#[test]
fn forwarder_reuses_pooled_connections() {
    let cluster = Cluster::new(7);
    let leader = cluster.node(MANAGER, Role::Manager);
    let follower = cluster.node(OTHER_MANAGER, Role::Manager);
    let (listener, address) = leader.listen();
    let forwarder = Forwarder::new(follower.endpoint.clone());
    let second = Duration::from_secs(10);
    let forward =
        async |text: &str| forwarder.call(MANAGER, address, text.as_bytes().to_vec(), second).await;
    let answer = async |welcomed: &mut Welcomed| {
        let heard = welcomed.connection.receiver.receive_within(FORWARD_IDLE_MAX).await.unwrap();
        let Message::Forward(command) = heard else { panic!("{heard:?}") };
        let reply = Message::Forwarded([&command[..], b"!"].concat());
        welcomed.connection.sender.send(&reply).await.unwrap();
    };
    let (mut welcomed, first) = both(
        async {
            let mut welcomed = welcome(&listener).await.unwrap();
            answer(&mut welcomed).await;
            welcomed
        },
        forward("a"),
    );
    assert_eq!(first.unwrap(), b"a!");
    // The connection must be reused, since the listener accepts no other.
    let ((), next) = both(answer(&mut welcomed), forward("b"));
    assert_eq!(next.unwrap(), b"b!");
    // The forwarder redials after the connection was closed.
    drop(welcomed);
    let (_, last) = both(
        async {
            let mut welcomed = welcome(&listener).await.unwrap();
            answer(&mut welcomed).await;
            welcomed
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
    let (mut welcomed, answered) = both(
        async {
            let mut welcomed = welcome(&listener).await.unwrap();
            welcomed.connection.receiver.receive().await.unwrap();
            welcomed.connection.sender.send(&Message::Forwarded(vec![])).await.unwrap();
            welcomed
        },
        forwarder.call(MANAGER, address, vec![1], Duration::from_secs(10)),
    );
    assert!(answered.is_ok());
    let (heard, failed) = both(
        welcomed.connection.receiver.receive(),
        forwarder.call(MANAGER, address, vec![2], Duration::from_millis(300)),
    );
    assert_eq!(heard.unwrap(), Message::Forward(vec![2]));
    assert!(matches!(failed, Err(ForwardError::Late)), "{failed:?}");
    // A node that is not the leader refuses.
    let leads = || crate::model::peer::ManagerAddress { node: WORKER, address: "a:1".into() };
    let (_, failed) = both(
        async {
            let accepted = greet(&listener).await.unwrap();
            accepted.refuse(Refusal::NotLeader { leader: Some(leads()) }).await;
        },
        forwarder.call(MANAGER, address, vec![1], Duration::from_secs(10)),
    );
    let Err(ForwardError::Dial(DialError::Refused { refusal, .. })) = failed else {
        panic!("{failed:?}")
    };
    assert_eq!(refusal, Refusal::NotLeader { leader: Some(leads()) });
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
        let (heard, answer) = both(
            async {
                let mut welcomed = welcome(&listener).await.unwrap();
                let heard = welcomed.connection.receiver.receive().await.unwrap();
                let reply = Message::Forwarded(vec![2]);
                welcomed.connection.sender.send(&reply).await.unwrap();
                std::mem::forget(welcomed);
                heard
            },
            forwarder.call(leader, address, vec![1], Duration::from_secs(10)),
        );
        assert_eq!((heard, answer.unwrap()), (Message::Forward(vec![1]), vec![2]));
    }
}

#[test]
fn fast_sender_does_not_starve_the_thread() {
    let (welcomed, mut dialled) = between(Call::Session);
    let (_outbox, drain) = Outbox::new(1);
    (0..2_000).for_each(|number| dialled.connection.sender.queue(&Message::Ping(number)).unwrap());
    smol::future::block_on(dialled.connection.sender.flush()).unwrap();
    let heard = std::cell::Cell::new(0);
    let mut carried =
        std::pin::pin!(welcomed.connection.carry(&drain, |_| heard.set(heard.get() + 1)));
    while heard.get() < 2_000 {
        let before = heard.get();
        let over = smol::future::block_on(smol::future::poll_once(&mut carried));
        assert!(over.is_none(), "{over:?}");
        let more = heard.get() - before;
        assert!(more <= 64, "{more} messages in one poll");
    }
}
