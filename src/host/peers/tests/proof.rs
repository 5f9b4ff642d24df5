//! Tests of certificate authentication and authorisation, including wrong clocks.

use super::*;
use crate::model::peer::PROTOCOL_NEWEST;
use crate::model::validity::Standing;

#[test]
fn certificates_identify_both_sides() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (listener, address) = manager.listen();
    let expected = Expected::Node(MANAGER);
    let (accepted, dialled) = both(
        async {
            let accepted = greet(&listener).await.unwrap();
            let told = (accepted.call, accepted.caller, accepted.version());
            (accepted.welcome().await.unwrap(), told)
        },
        worker.endpoint.dial(address, expected, Call::Session),
    );
    let (mut welcomed, (kind, caller, version)) = accepted;
    let mut dialled = dialled.unwrap();
    let caller = caller.unwrap();
    assert_eq!((kind, version), (Call::Session, PROTOCOL_NEWEST));
    assert_eq!(caller.identity, worker.credentials.verified().identity);
    assert_eq!((caller.standing, caller.removed), (Standing::Current, false));
    assert_eq!(dialled.answerer.identity, manager.credentials.verified().identity);

    let word = Message::Pong(4);
    let (sent, heard) =
        both(welcomed.connection.sender.send(&word), dialled.connection.receiver.receive());
    assert!(sent.is_ok());
    assert_eq!(heard.unwrap(), word);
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
    let (_, dialled) = call(&worker, &manager, Expected::Node(WORKER), Call::Raft);
    assert!(matches!(dialled, Err(DialError::NotAManager { node: WORKER, .. })), "{dialled:?}");
}

#[test]
fn dial_rejects_a_different_node_at_the_address() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (_, dialled) = call(&other, &manager, Expected::Node(WORKER), Call::Raft);
    let Err(err @ DialError::OtherNode { found: OTHER_MANAGER, expected: WORKER, .. }) = dialled
    else {
        panic!("{dialled:?}")
    };
    assert!(err.to_string().contains(&OTHER_MANAGER.to_string()));
}

#[test]
fn both_sides_reject_another_cluster() {
    // The same ids, another root.
    let (ours, theirs) = (Cluster::new(7), Cluster::new(7));
    let manager = ours.node(MANAGER, Role::Manager);
    let stranger = theirs.node(OTHER_MANAGER, Role::Manager);
    let (greeted, dialled) = call(&manager, &stranger, Expected::AnyManager, Call::Session);
    assert!(matches!(greeted, Err(GreetError::Tls(_))), "{greeted:?}");
    assert!(matches!(dialled, Err(DialError::OtherCluster { .. })), "{dialled:?}");

    // The peer trusts our root, as after a root rotation, but we do not trust its root.
    let trusting = theirs.node(OTHER_MANAGER, Role::Manager);
    let root = ours.authority.root().clone();
    trusting.endpoint.trust().set_roots(vec![root]).unwrap();
    let (greeted, dialled) = call(&manager, &trusting, Expected::AnyManager, Call::Session);
    assert!(matches!(greeted, Err(GreetError::Tls(_))), "{greeted:?}");
    assert!(matches!(dialled, Err(DialError::OtherCluster { .. })), "{dialled:?}");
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
    manager.endpoint.replace(&new.credentials(MANAGER, Role::Manager, NOW)).unwrap();
    assert_eq!(session(), None);
    worker.endpoint.replace(&new.credentials(WORKER, Role::Worker, NOW)).unwrap();
    assert_eq!(session(), None);
    let root = new.authority.root();
    for node in [&manager, &worker] {
        node.endpoint.trust().set_roots(vec![root.clone()]).unwrap();
    }
    assert_eq!(session(), None);
    // A node that missed the rotation is rejected.
    let late = old.node(WORKER, Role::Worker);
    late.endpoint.trust().set_roots(roots()).unwrap();
    let (_, dialled) = call(&manager, &late, Expected::AnyManager, Call::Session);
    assert!(matches!(dialled, Err(DialError::OtherCluster { .. })), "{dialled:?}");
}

#[test]
fn removed_node_is_refused_and_disconnected() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let (welcomed, dialled) = call(&manager, &worker, Expected::AnyManager, Call::Session);
    let (mut welcomed, mut dialled) = (welcomed.unwrap(), dialled.unwrap());
    manager.endpoint.trust().set_removed([WORKER].into());
    let report = Message::Report(vec![1]);
    let (sent, heard) =
        both(dialled.connection.sender.send(&report), welcomed.connection.receiver.receive());
    assert!(sent.is_ok());
    assert!(matches!(heard, Err(ConnectionError::Unheard(Refusal::Removed))), "{heard:?}");
    for kind in [Call::Session, Call::Renew] {
        assert_eq!(refusal(&manager, &worker, kind), Some(Refusal::Removed));
    }
    // A node does not dial a removed manager either.
    worker.endpoint.trust().set_removed([MANAGER].into());
    let (_, dialled) = call(&manager, &worker, Expected::AnyManager, Call::Session);
    assert!(matches!(dialled, Err(DialError::Removed { node: MANAGER, .. })), "{dialled:?}");
}

#[test]
fn demoted_manager_is_treated_as_a_worker() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let (welcomed, dialled) = call(&manager, &other, Expected::AnyManager, Call::Raft);
    let (mut welcomed, mut dialled) = (welcomed.unwrap(), dialled.unwrap());
    // A stale store that predates the promotion does not cause a refusal.
    let workers = |since| [(OTHER_MANAGER, Wall(since))].into();
    manager.endpoint.trust().set_workers(workers(NOW.0 - DAY));
    assert_eq!(refusal(&manager, &other, Call::Raft), None);
    manager.endpoint.trust().set_workers(workers(NOW.0));
    let said = Message::Raft(vec![1]);
    let (sent, heard) =
        both(dialled.connection.sender.send(&said), welcomed.connection.receiver.receive());
    assert!(sent.is_ok());
    let refused = matches!(heard, Err(ConnectionError::Unheard(Refusal::ManagerNeeded)));
    assert!(refused, "{heard:?}");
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
    other.endpoint.replace(&next).unwrap();
    assert_eq!(refusal(&manager, &other, Call::Raft), None);
}

#[test]
fn former_manager_is_recognised_and_can_be_notified() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let other = cluster.node(OTHER_MANAGER, Role::Manager);
    let is_former = || {
        let (greeted, _) = call(&manager, &other, Expected::AnyManager, Call::Raft);
        matches!(greeted, Err(GreetError::Former { node: OTHER_MANAGER, .. }))
    };
    assert!(!is_former());
    manager.endpoint.trust().set_workers([(OTHER_MANAGER, NOW)].into());
    assert!(is_former());
    manager.endpoint.trust().set_removed([OTHER_MANAGER].into());
    assert!(is_former());
    let (_, dialled) = call(&other, &manager, Expected::Node(OTHER_MANAGER), Call::Raft);
    assert!(matches!(dialled, Err(DialError::Removed { .. })), "{dialled:?}");
    let (welcomed, dialled) = call(&other, &manager, Expected::Former(OTHER_MANAGER), Call::Raft);
    assert!(welcomed.is_ok() && dialled.is_ok(), "{welcomed:?} {dialled:?}");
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
        let (welcomed, dialled) = both(
            async {
                let incoming = listener.accept().await;
                incoming.greet().await?.welcome().await.map_err(GreetError::from)
            },
            worker.endpoint.dial(address, Expected::AnyManager, Call::Session),
        );
        (welcomed.map(|_welcomed| ()), dialled.map(|it| it.connection.is_resumed()))
    };
    assert!(matches!(dial(), (Ok(()), Ok(false))));
    assert!(matches!(dial(), (Ok(()), Ok(true))));
    manager.set_clock(NOW.0 + 120 * DAY);
    let (greeted, dialled) = dial();
    assert!(matches!(greeted, Err(GreetError::Refused(Refusal::Expired))), "{greeted:?}");
    assert!(matches!(dialled, Err(DialError::Refused { refusal: Refusal::Expired, .. })));
    // A new certificate starts new TLS sessions, since a resumed one would carry the old
    // certificate.
    let base = Wall(NOW.0 + 120 * DAY);
    worker.endpoint.replace(&cluster.credentials(WORKER, Role::Worker, base)).unwrap();
    assert!(matches!(dial(), (Ok(()), Ok(false))));
    manager.endpoint.trust().set_removed([WORKER].into());
    assert!(matches!(dial(), (Err(GreetError::Refused(Refusal::Removed)), Err(_))));
}

#[test]
fn expired_certificate_may_only_renew() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = cluster.node(WORKER, Role::Worker);
    let drawer = NOW.0 + 120 * DAY;
    manager.set_clock(drawer);
    worker.set_clock(drawer);
    assert_eq!(refusal(&manager, &worker, Call::Session), Some(Refusal::Expired));
    assert_eq!(refusal(&manager, &worker, Call::Renew), None);
    let base = Wall(drawer);
    worker.endpoint.replace(&cluster.credentials(WORKER, Role::Worker, base)).unwrap();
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
