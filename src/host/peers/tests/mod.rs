//! Fixtures for testing node-to-node calls over real TLS on loopback.

mod authentication;
mod hostile;
mod join_and_renew;
mod resume;
mod transport;

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;
use skep_model::node::Role;
use skep_model::protocol::peer::{Call, Message, Refusal};
use skep_model::security::validity::{CERTIFICATE_LIFETIME, Validity};

use super::*;
use crate::pki::{Authority, Credentials, NodeKey, SigningRequest, Trust};

const DAY: u64 = 86_400_000_000;
const YEAR: u64 = 365 * DAY;
/// The simulated build time.
const BUILD: Wall = Wall(56 * YEAR);
/// The current time on a correct clock.
const NOW: Wall = Wall(BUILD.0 + 10 * DAY);

const MANAGER: NodeId = NodeId::new(1);
const OTHER_MANAGER: NodeId = NodeId::new(2);
const WORKER: NodeId = NodeId::new(3);

/// A test cluster's CA.
struct Cluster {
    authority: Authority,
}

/// A node with a clock of its own.
struct Node {
    endpoint: Endpoint,
    credentials: Credentials,
    clock: Arc<AtomicU64>,
}

impl Cluster {
    fn new(id: u128) -> Self {
        Self { authority: Authority::generate(ClusterId::new(id), BUILD).unwrap() }
    }

    fn credentials(&self, id: NodeId, role: Role, base: Wall) -> Credentials {
        let key = NodeKey::generate().unwrap();
        let request = SigningRequest::parse(&key.create_csr().unwrap()).unwrap();
        let validity = Validity::from_base(base, CERTIFICATE_LIFETIME);
        let der = self.authority.issue(&request, id, role, validity).unwrap();
        Credentials::new(key, der, vec![self.authority.root().clone()], NOW).unwrap()
    }

    fn node(&self, id: NodeId, role: Role) -> Node {
        Node::new(self.credentials(id, role, NOW))
    }
}

impl Node {
    fn new(credentials: Credentials) -> Self {
        let clock = Arc::new(AtomicU64::new(NOW.0));
        let read = Arc::clone(&clock);
        let system = Arc::new(move || Wall(read.load(Ordering::Relaxed)));
        let trust = Trust::new(credentials.roots().to_vec()).unwrap();
        let clocks = Clocks { system, build: BUILD };
        let endpoint = Endpoint::new(&credentials, trust, clocks).unwrap();
        Self { endpoint, credentials, clock }
    }

    fn set_clock(&self, wall: u64) {
        self.clock.store(wall, Ordering::Relaxed);
    }

    fn listen(&self) -> (Listener, SocketAddr) {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let listener = Listener::bind(address, self.endpoint.clone()).unwrap();
        let address = listener.address().unwrap();
        (listener, address)
    }
}

/// Runs both futures concurrently to completion.
fn run_both<A, B>(one: impl Future<Output = A>, other: impl Future<Output = B>) -> (A, B) {
    smol::future::block_on(smol::future::zip(one, other))
}

/// Accepts the next connection and runs its handshake.
async fn accept_handshake(listener: &Listener) -> Result<AuthorizedCall, HandshakeError> {
    listener.accept().await.handshake().await
}

/// Like `greet`, and also accepts the call.
async fn accept_call(listener: &Listener) -> Result<IncomingCall, HandshakeError> {
    Ok(accept_handshake(listener).await?.welcome().await?)
}

/// `client` dials `server`, which accepts the call if it is authorised.
fn call(
    server: &Node,
    client: &Node,
    expected: ExpectedPeer,
    call: Call,
) -> (Result<IncomingCall, HandshakeError>, Result<OutgoingCall, DialError>) {
    let (listener, address) = server.listen();
    run_both(accept_call(&listener), client.endpoint.dial(address, expected, call))
}

/// Dials and returns the refusal, if any.
fn refusal(server: &Node, client: &Node, kind: Call) -> Option<Refusal> {
    match call(server, client, ExpectedPeer::AnyManager, kind) {
        (
            Err(
                HandshakeError::Refused(server_refusal)
                | HandshakeError::FormerManager { refusal: server_refusal, .. },
            ),
            Err(DialError::Refused { refusal, .. }),
        ) => {
            assert_eq!(server_refusal, refusal);
            Some(refusal)
        }
        (Ok(_), Ok(_)) => None,
        other => panic!("{other:?}"),
    }
}
