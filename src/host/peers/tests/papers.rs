//! Tests of join and certificate renewal against a mock manager.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::thread;

use super::*;
use crate::model::join_token::{JoinSecret, JoinToken};
use crate::model::node::Availability;
use crate::model::peer::{Join, Joined, ManagerAddress, Renewed};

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
    let request = Request::parse(csr).unwrap();
    let validity = Validity::from_base(NOW, CERTIFICATE_LIFE);
    let certificate = cluster.authority.issue(&request, id, Role::Worker, validity).unwrap();
    (certificate, vec![cluster.authority.root().der().to_vec()])
}

/// Serves one join or renewal and returns the request.
async fn serve(cluster: &Cluster, listener: &Listener, id: NodeId) -> Result<Message, GreetError> {
    let mut welcomed = welcome(listener).await?;
    let question = welcomed.question().await?;
    let answer = match &question {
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
    welcomed.answer(&answer).await?;
    Ok(question)
}

/// Joins at `node` with `token`. Returns the request that the node received and the join result.
fn try_join(
    cluster: &Cluster,
    node: &Node,
    token: &JoinToken,
) -> (Result<Message, GreetError>, Result<JoinCredentials, DialError>) {
    let (listener, address) = node.listen();
    let key = NodeKey::generate().unwrap();
    both(serve(cluster, &listener, WORKER), async {
        join(address, token, &key, request(), NOW).await
    })
}

#[test]
fn join_with_a_valid_token_succeeds() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (asked, papers) = try_join(&cluster, &manager, &token(&cluster, SECRET));
    let Ok(Message::Join(Join { advertise, description, .. })) = asked else { panic!("{asked:?}") };
    assert_eq!(advertise, ":2377");
    assert_eq!(description, [1, 2]);
    let papers = papers.unwrap();
    assert_eq!(papers.managers[0].node, MANAGER);
    assert_eq!(papers.gossip_keys, [[9; 32]]);
    // The new credentials work immediately.
    let worker = Node::new(papers.credentials);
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
    let (_, papers) = both(serve(&other, &listener, WORKER), async {
        join(address, &token, &key, request(), NOW).await
    });
    assert!(matches!(papers, Err(DialError::Pki { .. })), "{papers:?}");
}

#[test]
fn stale_secret_is_refused_with_a_reason() {
    let cluster = Cluster::new(7);
    let manager = cluster.node(MANAGER, Role::Manager);
    let (_, papers) = try_join(&cluster, &manager, &token(&cluster, JoinSecret(1)));
    let err = papers.unwrap_err();
    assert!(matches!(err, DialError::Refused { refusal: Refusal::WrongSecret, .. }), "{err:?}");
    assert!(err.to_string().contains("is not valid any more"), "{err}");
}

#[test]
fn secret_is_not_sent_to_another_cluster() {
    let (ours, theirs) = (Cluster::new(7), Cluster::new(8));
    let manager = theirs.node(MANAGER, Role::Manager);
    let (asked, papers) = try_join(&theirs, &manager, &token(&ours, SECRET));
    // The server did not even receive `Hello`.
    assert!(matches!(asked, Err(GreetError::Tls(_))), "{asked:?}");
    let err = papers.unwrap_err();
    assert!(matches!(err, DialError::OtherRoot { .. }), "{err:?}");

    // The same for a server that presents the right root without chaining to it.
    let own = manager.credentials;
    let forged = own.with_roots(vec![own.roots()[0].clone(), ours.authority.root().clone()]);
    let impostor = Node::new(own);
    impostor.endpoint.replace(&forged).unwrap();
    let (asked, papers) = try_join(&theirs, &impostor, &token(&ours, SECRET));
    assert!(matches!(asked, Err(GreetError::Tls(_))), "{asked:?}");
    let err = papers.unwrap_err();
    assert!(matches!(err, DialError::OtherRoot { .. }), "{err:?}");
}

#[test]
fn secret_is_not_sent_to_a_worker() {
    let cluster = Cluster::new(7);
    let worker = cluster.node(OTHER_MANAGER, Role::Worker);
    let (asked, papers) = try_join(&cluster, &worker, &token(&cluster, SECRET));
    assert!(matches!(asked, Err(GreetError::Connection(_))), "{asked:?}");
    let err = papers.unwrap_err();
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
        let mut heard = [0; 512];
        assert!(socket.read(&mut heard).unwrap() > 0);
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
    assert!(matches!(err, DialError::Silent { .. }), "{err:?}");
}

#[test]
fn join_works_with_clocks_at_1970() {
    let cluster = Cluster::new(7);
    let manager = Node::new(cluster.credentials(MANAGER, Role::Manager, BUILD));
    manager.set_clock(0);
    let (_, papers) = try_join(&cluster, &manager, &token(&cluster, SECRET));
    let worker = Node::new(papers.unwrap().credentials);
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
        both(serve(&cluster, &listener, id), async {
            renew(&worker.endpoint, address, Expected::AnyManager, &key, NOW).await
        })
    };
    let (asked, renewed) = renew_as(WORKER);
    assert!(matches!(asked, Ok(Message::Renew(_))), "{asked:?}");
    worker.endpoint.replace(&renewed.unwrap()).unwrap();
    assert_eq!(refusal(&manager, &worker, Call::Session), None);
    // A certificate for another node is rejected.
    let (_, renewed) = renew_as(OTHER_MANAGER);
    assert!(matches!(renewed, Err(DialError::Pki { .. })), "{renewed:?}");
}
