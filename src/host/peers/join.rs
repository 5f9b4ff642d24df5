//! The client side of joining a cluster and renewing a node certificate.
//!
//! A joining node sends its secret only to a manager whose certificate chains to the root that the
//! join token names. If the node is admitted but gives up before it receives the response, it never
//! reports a version, and the leader deletes its record after ten minutes.

use std::net::SocketAddr;
use std::sync::Arc;

use futures_rustls::TlsStream;
use skep_base::time::Wall;
use skep_model::node::{Availability, Role};
use skep_model::protocol::peer::{Call, Join, ManagerAddress, Message, Side};
use skep_model::security::join_token::JoinToken;

use super::RESPONSE_TIMEOUT;
use super::connection::Connection;
use super::dial::{self, DialError, ExpectedPeer, send_hello, to_dial_error};
use super::endpoint::Endpoint;
use super::tls::{self, ANY_NAME, AcceptPolicy};
use crate::pki::{Credentials, NodeKey, PkiError, Root};

/// A join request. A retry sends the same request with the same key.
#[derive(Clone, Debug)]
pub struct JoinRequest {
    /// The advertised `host:port`. An empty host means the source address that the manager sees.
    pub advertise: String,
    /// Whether tasks may run there.
    pub availability: Availability,
    /// The node description, encoded with the store's codec.
    pub description: Vec<u8>,
}

/// The credentials and cluster information that a join returns.
#[derive(Clone)]
pub struct JoinCredentials {
    /// The verified node credentials.
    pub credentials: Credentials,
    /// Manager addresses.
    pub managers: Vec<ManagerAddress>,
    /// The leader, at the address where it has admitted this node. It may advertise another.
    pub leader: ManagerAddress,
    /// Gossip keys. The first is used for encryption.
    pub gossip_keys: Vec<[u8; 32]>,
}

// Omits the keys.
impl_debug!(JoinCredentials { managers, .. });

/// Joins through the manager at `address`. The secret is only sent to a manager whose certificate
/// chains to the token's root CA. `now` is the system time.
///
/// # Errors
/// See [`DialError`]. A failed join leaves no local state.
pub async fn join(
    address: SocketAddr,
    token: &JoinToken,
    key: &NodeKey,
    request: JoinRequest,
    now: Wall,
) -> Result<JoinCredentials, DialError> {
    let pki = |source| DialError::Pki { address, source };
    let config = tls::client(AcceptPolicy::Pinned(token.root), None).map_err(|err| {
        pki(PkiError::Create { what: "a TLS configuration", reason: err.to_string() })
    })?;
    let stream = dial::connect_tls(address, Arc::new(config), ANY_NAME.to_owned()).await?;
    let chain = dial::peer_certificates(&stream);
    let root = tls::find_pinned_root(token.root, chain).map_err(pki)?;
    let leaf = chain.first().ok_or(DialError::OtherRoot { address })?;
    let server = root.verify(leaf).map_err(pki)?.identity;
    match server.role {
        Role::Manager => {}
        Role::Worker => return Err(DialError::NotAManager { address, node: server.node }),
    }
    let connection = Connection::new(TlsStream::Client(stream), Side::Responder, None);
    let mut connection = send_hello(address, connection, Call::Join).await?;
    let message = Message::Join(Join {
        secret: token.secret.0,
        csr: key.create_csr().map_err(pki)?,
        advertise: request.advertise,
        availability: request.availability,
        description: request.description,
    });
    match connection
        .request(&message, RESPONSE_TIMEOUT)
        .await
        .map_err(|err| to_dial_error(address, err))?
    {
        Message::Joined(joined) => {
            let credentials = credentials(key, joined.certificate, joined.roots, now);
            let credentials = credentials.map_err(pki)?;
            if credentials.verified().identity.cluster != root.cluster() {
                return Err(pki(PkiError::Untrusted));
            }
            let (managers, gossip_keys) = (joined.managers, joined.gossip_keys);
            let leader = ManagerAddress { node: server.node, address: address.to_string() };
            Ok(JoinCredentials { credentials, managers, leader, gossip_keys })
        }
        other => Err(unexpected(address, &other)),
    }
}

/// Requests a certificate for a new `key` from the manager at `address`. The caller must persist
/// the result before using it ([`Credentials::write`], [`Endpoint::replace_credentials`]) and trust its roots
/// ([`Trust::set_roots`](crate::pki::Trust::set_roots)).
pub async fn renew(
    endpoint: &Endpoint,
    address: SocketAddr,
    expected: ExpectedPeer,
    key: &NodeKey,
    now: Wall,
) -> Result<Credentials, DialError> {
    let pki = |source| DialError::Pki { address, source };
    let request = key.create_csr().map_err(pki)?;
    let mut connection = endpoint.dial(address, expected, Call::Renew).await?.connection;
    let response = connection.request(&Message::Renew(request), RESPONSE_TIMEOUT).await;
    match response.map_err(|err| to_dial_error(address, err))? {
        Message::Renewed(renewed) => {
            let issued = credentials(key, renewed.certificate, renewed.roots, now).map_err(pki)?;
            if issued.verified().identity.node != endpoint.node() {
                return Err(pki(PkiError::Malformed { what: "certificate of this node" }));
            }
            Ok(issued)
        }
        other => Err(unexpected(address, &other)),
    }
}

fn credentials(
    key: &NodeKey,
    certificate: Vec<u8>,
    roots: Vec<Vec<u8>>,
    now: Wall,
) -> Result<Credentials, PkiError> {
    let roots = roots.into_iter().map(Root::parse).collect::<Result<_, _>>()?;
    Credentials::new(key.clone(), certificate, roots, now)
}

fn unexpected(address: SocketAddr, message: &Message) -> DialError {
    to_dial_error(address, super::ConnectionError::Unexpected(message.kind()))
}
