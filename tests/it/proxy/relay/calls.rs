//! Calls between daemons through a relay.

use skep_base::time::Wall;
use skep_host::peers::{self, Clocks, DialError, Endpoint, RelayError};
use skep_host::pki::{Credentials, NodeKey, Root, Trust};
use skep_model::protocol::control::Identity;
use skep_model::protocol::peer::Call;
use skep_model::protocol::relay::RelayRefusal;

use super::*;

fn endpoint(identity: &Identity) -> Endpoint {
    let key = NodeKey::from_pkcs8(identity.key.clone()).unwrap();
    let roots = vec![Root::parse(identity.roots[0].clone()).unwrap()];
    let trust = Trust::new(roots.clone()).unwrap();
    let credentials = Credentials::new(key, identity.certificate.clone(), roots, Wall(0)).unwrap();
    Endpoint::new(&credentials, trust, Clocks::default()).unwrap()
}

/// Starts a mock daemon that accepts every authorized call.
fn start_daemon(internet: &Internet, node: usize) {
    internet.enter(node);
    let node = &internet.nodes[node];
    let listener = peers::Listener::bind((node.ip, RPC_PORT).into(), endpoint(&node.identity));
    let listener = listener.unwrap();
    std::thread::spawn(move || {
        smol::block_on(async {
            loop {
                if let Ok(call) = listener.accept().await.handshake().await {
                    drop(call.welcome().await);
                }
            }
        });
    });
}

/// Calls `target` through node 0, from this thread's namespace. Returns the node that responded.
fn call(internet: &Internet, caller: &Identity, target: NodeId) -> Result<NodeId, DialError> {
    let (relay, endpoint) = (&internet.nodes[0], endpoint(caller));
    let dial = endpoint.dial_relayed((relay.ip, PORT).into(), relay.id, target, Call::Logs);
    smol::block_on(dial).map(|call| call.server.identity.node)
}

#[track_caller]
fn relay_error(result: Result<NodeId, DialError>) -> RelayError {
    match result {
        Err(DialError::Relayed { source, .. }) => source,
        other => panic!("expected a relay error, got {other:?}"),
    }
}

#[test]
fn calls_are_relayed_and_errors_name_the_hop() {
    in_namespace(|| {
        let mut internet = Internet::new(&[Manager, Worker, Home(0)], Link::default());
        let manager = internet.nodes[0].identity.clone();
        let [public, home] = [1, 2].map(|node| internet.nodes[node].id);
        let refusal = |result| match relay_error(result) {
            RelayError::Refused(reason) => reason,
            other => panic!("expected a refusal, got {other:?}"),
        };
        internet.open(0, 2);
        assert!(matches!(relay_error(call(&internet, &manager, home)), RelayError::NoDaemon));
        assert_eq!(refusal(call(&internet, &manager, public)), RelayRefusal::Unreachable);
        [1, 2].into_iter().for_each(|node| start_daemon(&internet, node));
        internet.enter(0);
        for target in [home, public] {
            assert_eq!(call(&internet, &manager, target).unwrap(), target);
        }
        // The target sees the caller's certificate, not the relay's: a worker may not read logs.
        let by_worker = call(&internet, &internet.nodes[1].identity, home);
        assert!(matches!(by_worker, Err(DialError::Refused { .. })), "{by_worker:?}");
        let unlisted = NodeId::new(99);
        assert_eq!(refusal(call(&internet, &manager, unlisted)), RelayRefusal::UnknownTarget);
        let stranger = internet.issue(unlisted, Role::Manager);
        assert_eq!(refusal(call(&internet, &stranger, home)), RelayRefusal::UnknownCaller);
        internet.apply(0, &internet.routes_without_relay(0));
        assert!(matches!(relay_error(call(&internet, &manager, home)), RelayError::Closed(_)));
    });
}

#[test]
fn worker_dials_back_only_to_a_manager() {
    in_namespace(|| {
        let mut internet = Internet::new(&[Manager, Home(0)], Link::default());
        let manager = internet.nodes[0].identity.clone();
        // Restart the relay's proxy with a worker's certificate.
        internet.enter(0);
        internet.nodes[0].proxy = ProxyFixture::new();
        internet.nodes[0].identity = internet.issue(internet.nodes[0].id, Role::Worker);
        internet.apply_routes(0);
        internet.open(1, 0);
        internet.enter(0);
        // The worker redials its uplink several times in this period.
        let (worker, end) = (internet.nodes[1].id, Instant::now() + Duration::from_secs(2));
        while Instant::now() < end {
            let error = relay_error(call(&internet, &manager, worker));
            assert!(matches!(error, RelayError::Refused(_)), "{error:?}");
        }
        internet.nodes[0].identity = manager.clone();
        internet.apply_routes(0);
        eventually("the worker dials back", || {
            matches!(relay_error(call(&internet, &manager, worker)), RelayError::NoDaemon)
        });
    });
}
