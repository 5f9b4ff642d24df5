//! Tests of join and certificate renewal against a mock manager.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;

use skep_model::node::Availability;
use skep_model::protocol::peer::{Join, Joined, ManagerAddress, Renewed};
use skep_model::security::join_token::{JoinSecret, JoinToken};

use super::*;

const SECRET: JoinSecret = JoinSecret(0x1234_5678);

fn token(cluster: &Cluster, secret: JoinSecret) -> JoinToken {
    let root = cluster.authority.root().digest();
    // Round-trip through text, as when a user copies the token.
    JoinToken { root, secret }.to_string().parse().unwrap()
}

fn request() -> JoinRequest {
    JoinRequest {
        advertise: ":2377".into(),
        availability: Availability::Active,
        description: vec![1, 2],
    }
}

fn issue(cluster: &Cluster, csr: &[u8], id: NodeId) -> (Vec<u8>, Vec<Vec<u8>>) {
    let request = SigningRequest::parse(csr).unwrap();
    let validity = Validity::from_base(NOW, CERTIFICATE_LIFETIME);
    let certificate = cluster.authority.issue(&request, id, Role::Worker, validity).unwrap();
    (certificate, vec![cluster.authority.root().der().to_vec()])
}

/// Serves one join or renewal and returns the request.
async fn serve(
    cluster: &Cluster,
    listener: &Listener,
    id: NodeId,
) -> Result<Message, HandshakeError> {
    let mut server = accept_call(listener).await?;
    let received = server.receive_request().await?;
    let response = match &received {
        Message::Join(join) if join.secret == SECRET.0 => {
            let (certificate, roots) = issue(cluster, &join.csr, id);
            let managers = vec![ManagerAddress { node: MANAGER, address: "10.0.0.1:2377".into() }];
            Message::Joined(Joined { certificate, roots, managers, gossip_keys: vec![[9; 32]] })
        }
        Message::Join(_) => Message::Refused(Refusal::WrongSecret),
        Message::Renew(csr) => {
            let (certificate, roots) = issue(cluster, csr, id);
            Message::Renewed(Renewed { certificate, roots })
        }
        other => panic!("{other:?}"),
    };
    server.respond(&response).await?;
    Ok(received)
}

/// Joins at `node` with `token`. Returns the request that the node received and the join result.
fn try_join(
    cluster: &Cluster,
    node: &Node,
    token: &JoinToken,
) -> (Result<Message, HandshakeError>, Result<JoinCredentials, DialError>) {
    let (listener, address) = node.listen();
    let key = NodeKey::generate().unwrap();
    run_both(serve(cluster, &listener, WORKER), async {
        join(address, token, &key, request(), NOW).await
    })
}

#[test]
fn join_with_a_valid_token_succeeds() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (received, joined) = try_join(&cluster, &manager, &token(&cluster, SECRET));
    let Ok(Message::Join(Join { advertise, description, .. })) = received else {
        panic!("{received:?}")
    };
    assert_eq!(advertise, ":2377");
    assert_eq!(description, [1, 2]);
    let joined = joined.unwrap();
    assert_eq!(joined.managers[0].node, MANAGER);
    assert_eq!(joined.gossip_keys, [[9; 32]]);
    // The new credentials work immediately.
    let worker = Node::new(joined.credentials);
    assert_eq!(worker.endpoint.node(), WORKER);
    assert_eq!(refusal(&manager, &worker, Call::Session), None);
}

#[test]
fn credentials_of_another_cluster_are_rejected() {
    let (cluster, other) = (Cluster::new(7), Cluster::new(8));
    let manager = cluster.node(MANAGER, Role::Manager);
    let (listener, address) = manager.listen();
    let key = NodeKey::generate().unwrap();
    let token = token(&cluster, SECRET);
    let (_, joined) = run_both(serve(&other, &listener, WORKER), async {
        join(address, &token, &key, request(), NOW).await
    });
    assert!(matches!(joined, Err(DialError::Pki { .. })), "{joined:?}");
}

#[test]
fn stale_secret_is_refused_with_a_reason() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (_, joined) = try_join(&cluster, &manager, &token(&cluster, JoinSecret(1)));
    let err = joined.unwrap_err();
    assert!(matches!(err, DialError::Refused { refusal: Refusal::WrongSecret, .. }), "{err:?}");
    assert!(err.to_string().contains("is not valid any more"), "{err}");
}

#[test]
fn secret_is_not_sent_to_another_cluster() {
    let (ours, theirs) = (Cluster::new(7), Cluster::new(8));
    let manager = theirs.node(MANAGER, Role::Manager);
    let (received, joined) = try_join(&theirs, &manager, &token(&ours, SECRET));
    // The server did not even receive `Hello`.
    assert!(matches!(received, Err(HandshakeError::Tls(_))), "{received:?}");
    let err = joined.unwrap_err();
    assert!(matches!(err, DialError::OtherRoot { .. }), "{err:?}");

    // The same for a server that presents the right root without chaining to it.
    let credentials = manager.credentials;
    let forged =
        credentials.with_roots(vec![credentials.roots()[0].clone(), ours.authority.root().clone()]);
    let impostor = Node::new(credentials);
    impostor.endpoint.replace_credentials(&forged).unwrap();
    let (received, joined) = try_join(&theirs, &impostor, &token(&ours, SECRET));
    assert!(matches!(received, Err(HandshakeError::Tls(_))), "{received:?}");
    let err = joined.unwrap_err();
    assert!(matches!(err, DialError::OtherRoot { .. }), "{err:?}");
}

#[test]
fn secret_is_not_sent_to_a_worker() {
    let cluster = Cluster::new(7);
    let worker = cluster.node(OTHER_MANAGER, Role::Worker);
    let (received, joined) = try_join(&cluster, &worker, &token(&cluster, SECRET));
    assert!(matches!(received, Err(HandshakeError::Connection(_))), "{received:?}");
    let err = joined.unwrap_err();
    assert!(matches!(err, DialError::NotAManager { node: OTHER_MANAGER, .. }), "{err:?}");
}

#[test]
fn join_reports_a_non_manager_address() {
    let cluster = Cluster::new(7);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let key = NodeKey::generate().unwrap();
    let token = token(&cluster, SECRET);
    let try_join =
        || smol::future::block_on(join(address, &token, &key, request(), NOW)).unwrap_err();
    // A web server.
    let server = thread::spawn(move || {
        let (mut socket, _) = listener.accept().unwrap();
        let mut buffer = [0; 512];
        assert!(socket.read(&mut buffer).unwrap() > 0);
        socket.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    });
    let err = try_join();
    assert!(matches!(err, DialError::NotANode { .. }), "{err:?}");
    server.join().unwrap();
    // Nothing is listening.
    let err = try_join();
    assert!(matches!(err, DialError::Connect { .. }), "{err:?}");
}

#[test]
fn join_times_out_on_an_unresponsive_manager() {
    let cluster = Cluster::new(7);
    // The kernel completes the connection, but the listener never accepts it.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let key = NodeKey::generate().unwrap();
    let token = token(&cluster, SECRET);
    let err = smol::future::block_on(join(address, &token, &key, request(), NOW)).unwrap_err();
    assert!(matches!(err, DialError::ResponseTimeout { .. }), "{err:?}");
}

#[test]
fn join_works_with_clocks_at_1970() {
    let cluster = Cluster::new(7);
    let manager = Node::new(cluster.credentials(MANAGER, Role::Manager, BUILD));
    manager.set_clock(0);
    let (_, joined) = try_join(&cluster, &manager, &token(&cluster, SECRET));
    let worker = Node::new(joined.unwrap().credentials);
    worker.set_clock(0);
    assert_eq!(refusal(&manager, &worker, Call::Session), None);
}

#[test]
fn node_with_an_expired_certificate_renews() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let worker = Node::new(cluster.credentials(WORKER, Role::Worker, Wall(NOW.0 - 120 * DAY)));
    assert_eq!(refusal(&manager, &worker, Call::Session), Some(Refusal::Expired));
    let (listener, address) = manager.listen();
    let renew_as = |id| {
        let key = NodeKey::generate().unwrap();
        run_both(serve(&cluster, &listener, id), async {
            renew(&worker.endpoint, address, ExpectedPeer::AnyManager, &key, NOW).await
        })
    };
    let (received, renewed) = renew_as(WORKER);
    assert!(matches!(received, Ok(Message::Renew(_))), "{received:?}");
    worker.endpoint.replace_credentials(&renewed.unwrap()).unwrap();
    assert_eq!(refusal(&manager, &worker, Call::Session), None);
    // A certificate for another node is rejected.
    let (_, renewed) = renew_as(OTHER_MANAGER);
    assert!(matches!(renewed, Err(DialError::Pki { .. })), "{renewed:?}");
}
