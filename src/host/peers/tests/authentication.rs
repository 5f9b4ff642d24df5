//! Tests of certificate authentication and authorisation, including wrong clocks.

use skep_model::protocol::peer::PROTOCOL_NEWEST;
use skep_model::security::validity::ExpiryStatus;

use super::*;

#[test]
fn certificates_identify_both_sides() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let expected = ExpectedPeer::Node(MANAGER);
    let (accepted, outgoing_call) = run_both(
        async {
            let accepted = accept_handshake(&listener).await.unwrap();
            let details = (accepted.call, accepted.caller, accepted.version());
            (accepted.welcome().await.unwrap(), details)
        },
        worker.endpoint.dial(address, expected, Call::Session),
    );
    let (mut incoming_call, (kind, caller, version)) = accepted;
    let mut outgoing_call = outgoing_call.unwrap();
    let caller = caller.unwrap();
    assert_eq!((kind, version), (Call::Session, PROTOCOL_NEWEST));
    assert_eq!(caller.identity, worker.credentials.verified().identity);
    assert_eq!((caller.validity, caller.removed), (ExpiryStatus::Valid, false));
    assert_eq!(outgoing_call.server.identity, manager.credentials.verified().identity);

    let message = Message::Pong(4);
    let (sent, received) = run_both(
        incoming_call.connection.sender.send(&message),
        outgoing_call.connection.receiver.receive(),
    );
    assert!(sent.is_ok());
    assert_eq!(received.unwrap(), message);
}

#[test]
fn worker_cannot_make_manager_calls() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    for kind in [Call::Raft, Call::Forward] {
        assert_eq!(refusal(&manager, &worker, kind), Some(Refusal::ManagerNeeded));
        assert_eq!(refusal(&manager, &cluster.node(OTHER_MANAGER, Role::Manager), kind), None);
    }
    for kind in [Call::Session, Call::Renew] {
        assert_eq!(refusal(&manager, &worker, kind), None);
    }
    // A client does not accept a worker as a manager either.
    let (_, outgoing_call) = call(&worker, &manager, ExpectedPeer::Node(WORKER), Call::Raft);
    assert!(
        matches!(outgoing_call, Err(DialError::NotAManager { node: WORKER, .. })),
        "{outgoing_call:?}"
    );
}

#[test]
fn dial_rejects_a_different_node_at_the_address() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (_, outgoing_call) = call(&other, &manager, ExpectedPeer::Node(WORKER), Call::Raft);
    let Err(err @ DialError::OtherNode { found: OTHER_MANAGER, expected: WORKER, .. }) =
        outgoing_call
    else {
        panic!("{outgoing_call:?}")
    };
    assert!(err.to_string().contains(&OTHER_MANAGER.to_string()));
}

#[test]
fn both_sides_reject_another_cluster() {
    // The same ids, another root.
    let (ours, theirs) = (Cluster::new(7), Cluster::new(7));
    let manager = ours.node(MANAGER, Role::Manager);
    let outsider = theirs.node(OTHER_MANAGER, Role::Manager);
    let (handshake, outgoing_call) =
        call(&manager, &outsider, ExpectedPeer::AnyManager, Call::Session);
    assert!(matches!(handshake, Err(HandshakeError::Tls(_))), "{handshake:?}");
    assert!(matches!(outgoing_call, Err(DialError::OtherCluster { .. })), "{outgoing_call:?}");

    // The peer trusts our root, as after a root rotation, but we do not trust its root.
    let trusting = theirs.node(OTHER_MANAGER, Role::Manager);
    let root = ours.authority.root().clone();
    trusting.endpoint.trust().set_roots(vec![root]).unwrap();
    let (handshake, outgoing_call) =
        call(&manager, &trusting, ExpectedPeer::AnyManager, Call::Session);
    assert!(matches!(handshake, Err(HandshakeError::Tls(_))), "{handshake:?}");
    assert!(matches!(outgoing_call, Err(DialError::OtherCluster { .. })), "{outgoing_call:?}");
}

#[test]
fn root_rotation_does_not_interrupt_calls() {
    let (old, new) = (Cluster::new(7), Cluster::new(7));
    let manager = old.node(MANAGER, Role::Manager);
    let worker = old.node(WORKER, Role::Worker);
    let roots = || vec![new.authority.root().clone(), old.authority.root().clone()];
    let session = || refusal(&manager, &worker, Call::Session);
    manager.endpoint.trust().set_roots(roots()).unwrap();
    worker.endpoint.trust().set_roots(roots()).unwrap();
    assert_eq!(session(), None);
    manager.endpoint.replace_credentials(&new.credentials(MANAGER, Role::Manager, NOW)).unwrap();
    assert_eq!(session(), None);
    worker.endpoint.replace_credentials(&new.credentials(WORKER, Role::Worker, NOW)).unwrap();
    assert_eq!(session(), None);
    let root = new.authority.root();
    for node in [&manager, &worker] {
        node.endpoint.trust().set_roots(vec![root.clone()]).unwrap();
    }
    assert_eq!(session(), None);
    // A node that missed the rotation is rejected.
    let outdated = old.node(WORKER, Role::Worker);
    outdated.endpoint.trust().set_roots(roots()).unwrap();
    let (_, outgoing_call) = call(&manager, &outdated, ExpectedPeer::AnyManager, Call::Session);
    assert!(matches!(outgoing_call, Err(DialError::OtherCluster { .. })), "{outgoing_call:?}");
}

#[test]
fn removed_node_is_refused_and_disconnected() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (incoming_call, outgoing_call) =
        call(&manager, &worker, ExpectedPeer::AnyManager, Call::Session);
    let (mut incoming_call, mut outgoing_call) = (incoming_call.unwrap(), outgoing_call.unwrap());
    manager.endpoint.trust().set_removed([WORKER].into());
    let report = Message::Report(vec![1]);
    let (sent, received) = run_both(
        outgoing_call.connection.sender.send(&report),
        incoming_call.connection.receiver.receive(),
    );
    assert!(sent.is_ok());
    assert!(
        matches!(received, Err(ConnectionError::Unauthorized(Refusal::Removed))),
        "{received:?}"
    );
    for kind in [Call::Session, Call::Renew] {
        assert_eq!(refusal(&manager, &worker, kind), Some(Refusal::Removed));
    }
    // A node does not dial a removed manager either.
    worker.endpoint.trust().set_removed([MANAGER].into());
    let (_, outgoing_call) = call(&manager, &worker, ExpectedPeer::AnyManager, Call::Session);
    assert!(
        matches!(outgoing_call, Err(DialError::Removed { node: MANAGER, .. })),
        "{outgoing_call:?}"
    );
}

#[test]
fn demoted_manager_is_treated_as_a_worker() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (incoming_call, outgoing_call) =
        call(&manager, &other, ExpectedPeer::AnyManager, Call::Raft);
    let (mut incoming_call, mut outgoing_call) = (incoming_call.unwrap(), outgoing_call.unwrap());
    // A stale store that predates the promotion does not cause a refusal.
    let workers = |since| [(OTHER_MANAGER, Wall(since))].into();
    manager.endpoint.trust().set_workers(workers(NOW.0 - DAY));
    assert_eq!(refusal(&manager, &other, Call::Raft), None);
    manager.endpoint.trust().set_workers(workers(NOW.0));
    let message = Message::Raft(vec![1]);
    let (sent, received) = run_both(
        outgoing_call.connection.sender.send(&message),
        incoming_call.connection.receiver.receive(),
    );
    assert!(sent.is_ok());
    let refused = matches!(received, Err(ConnectionError::Unauthorized(Refusal::ManagerNeeded)));
    assert!(refused, "{received:?}");
    for (kind, refused) in [
        (Call::Raft, Some(Refusal::ManagerNeeded)),
        (Call::Forward, Some(Refusal::ManagerNeeded)),
        (Call::Session, None),
        (Call::Renew, None),
    ] {
        assert_eq!(refusal(&manager, &other, kind), refused);
    }
    // A newer certificate overrides the demotion.
    let next = cluster.credentials(OTHER_MANAGER, Role::Manager, Wall(NOW.0 + DAY));
    other.endpoint.replace_credentials(&next).unwrap();
    assert_eq!(refusal(&manager, &other, Call::Raft), None);
}

#[test]
fn former_manager_is_recognised_and_can_be_notified() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let is_former = || {
        let (handshake, _) = call(&manager, &other, ExpectedPeer::AnyManager, Call::Raft);
        matches!(handshake, Err(HandshakeError::FormerManager { node: OTHER_MANAGER, .. }))
    };
    assert!(!is_former());
    manager.endpoint.trust().set_workers([(OTHER_MANAGER, NOW)].into());
    assert!(is_former());
    manager.endpoint.trust().set_removed([OTHER_MANAGER].into());
    assert!(is_former());
    let (_, outgoing_call) = call(&other, &manager, ExpectedPeer::Node(OTHER_MANAGER), Call::Raft);
    assert!(matches!(outgoing_call, Err(DialError::Removed { .. })), "{outgoing_call:?}");
    let (incoming_call, outgoing_call) =
        call(&other, &manager, ExpectedPeer::Former(OTHER_MANAGER), Call::Raft);
    assert!(incoming_call.is_ok() && outgoing_call.is_ok(), "{incoming_call:?} {outgoing_call:?}");
}

#[test]
fn managers_with_expired_certificates_can_connect() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    manager.set_clock(NOW.0 + 120 * DAY);
    for kind in [Call::Raft, Call::Session, Call::Renew] {
        assert_eq!(refusal(&manager, &other, kind), None);
    }
}

#[test]
fn resumed_session_is_authorised_again() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let dial = || {
        let (incoming_call, outgoing_call) = run_both(
            async {
                let incoming = listener.accept().await;
                incoming.handshake().await?.welcome().await.map_err(HandshakeError::from)
            },
            worker.endpoint.dial(address, ExpectedPeer::AnyManager, Call::Session),
        );
        (incoming_call.map(|_call| ()), outgoing_call.map(|it| it.connection.is_resumed()))
    };
    assert!(matches!(dial(), (Ok(()), Ok(false))));
    assert!(matches!(dial(), (Ok(()), Ok(true))));
    manager.set_clock(NOW.0 + 120 * DAY);
    let (handshake, outgoing_call) = dial();
    assert!(matches!(handshake, Err(HandshakeError::Refused(Refusal::Expired))), "{handshake:?}");
    assert!(matches!(outgoing_call, Err(DialError::Refused { refusal: Refusal::Expired, .. })));
    // A new certificate starts new TLS sessions, since a resumed one would carry the old
    // certificate.
    let base = Wall(NOW.0 + 120 * DAY);
    worker.endpoint.replace_credentials(&cluster.credentials(WORKER, Role::Worker, base)).unwrap();
    assert!(matches!(dial(), (Ok(()), Ok(false))));
    manager.endpoint.trust().set_removed([WORKER].into());
    assert!(matches!(dial(), (Err(HandshakeError::Refused(Refusal::Removed)), Err(_))));
}

#[test]
fn expired_certificate_may_only_renew() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let after_expiry = NOW.0 + 120 * DAY;
    manager.set_clock(after_expiry);
    worker.set_clock(after_expiry);
    assert_eq!(refusal(&manager, &worker, Call::Session), Some(Refusal::Expired));
    assert_eq!(refusal(&manager, &worker, Call::Renew), None);
    let base = Wall(after_expiry);
    worker.endpoint.replace_credentials(&cluster.credentials(WORKER, Role::Worker, base)).unwrap();
    assert_eq!(refusal(&manager, &worker, Call::Session), None);
}

#[test]
fn wrong_clocks_do_not_lock_nodes_out() {
    let cluster = Cluster::new(7);
    let ahead = NOW.0 + 14 * YEAR;
    for (manager_clock, worker_clock, base, expected) in [
        (0, 0, BUILD, None),
        (0, NOW.0, BUILD, None),
        (NOW.0, 0, NOW, None),
        // Four months later, on boards without an RTC.
        (0, 0, Wall(0), None),
        // The client's clock is ahead. It ignores that the server's certificate looks expired.
        (NOW.0, ahead, NOW, None),
        // The server's clock is ahead. The client is accepted after renewing.
        (ahead, NOW.0, NOW, Some(Refusal::Expired)),
        (ahead, NOW.0, Wall(ahead), None),
        // The clock is corrected, so certificates issued meanwhile start in the future.
        (NOW.0, NOW.0, Wall(ahead), None),
    ] {
        let manager = Node::new(cluster.credentials(MANAGER, Role::Manager, base));
        let worker = Node::new(cluster.credentials(WORKER, Role::Worker, base));
        manager.set_clock(manager_clock);
        worker.set_clock(worker_clock);
        let found = refusal(&manager, &worker, Call::Session);
        assert_eq!(found, expected, "{manager_clock} {worker_clock} {base:?}");
        assert_eq!(refusal(&manager, &worker, Call::Renew), None);
    }
}
