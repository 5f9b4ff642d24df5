//! The client side: dials a specific node or any manager.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use async_io::Async;
use futures_rustls::{TlsConnector, TlsStream};
use nix::sys::socket::{setsockopt, sockopt};
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{AlertDescription, CertificateError, ClientConfig};
use skep_base::id::NodeId;
use skep_model::node::Role;
use skep_model::protocol::peer::{Call, Caller, Hello, Message, Refusal, Side};
use skep_os::reactor::Socket;
use skep_os::wan;

use super::connection::{Connection, ConnectionError, PeerAuthorization};
use super::endpoint::Endpoint;
use super::relay::RelayError;
use super::tls::ANY_NAME;
use super::{DIAL_TIMEOUT, HANDSHAKE_TIMEOUT, IO_TIMEOUT, with_timeout};
use crate::pki::PkiError;

/// The peer identity that a dial requires. Only logs, exec and image calls accept a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedPeer {
    /// This manager. Its last known address does not prove its identity.
    Node(NodeId),
    /// This node, with either role.
    Member(NodeId),
    /// This former manager, which may not know yet that it was demoted or removed.
    Former(NodeId),
    /// Any manager of the cluster.
    AnyManager,
}

/// A call that the server has accepted.
#[derive(Debug)]
pub struct OutgoingCall {
    /// The server's identity.
    pub server: Caller,
    pub connection: Connection,
}

/// Why a call could not be established. Every variant includes the address.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The connection attempt timed out.
    #[error(
        "{address} does not answer (is it a manager, and is {}/tcp open on the way to it?)",
        address.port()
    )]
    ConnectTimeout { address: SocketAddr },
    /// The connection was refused, or there is no route.
    #[error("cannot connect to {address} (is a manager running there?)")]
    Connect { address: SocketAddr, source: io::Error },
    /// The peer does not speak the node protocol.
    #[error("the server at {address} is not a manager of a skep swarm")]
    NotANode { address: SocketAddr, source: io::Error },
    /// The peer accepted the connection but did not respond in time.
    #[error("{address} accepted the connection but did not respond in time")]
    ResponseTimeout { address: SocketAddr },
    /// One side does not trust the other's root CA.
    #[error("the node at {address} belongs to another swarm")]
    OtherCluster { address: SocketAddr },
    /// The peer's certificate does not chain to the root CA in the join token.
    #[error(
        "the join token is not for the swarm at {address} (use the token that a manager of that \
         swarm prints, and that manager's address)"
    )]
    OtherRoot { address: SocketAddr },
    /// A different node is at this address.
    #[error("the node at {address} is {found}, not {expected}")]
    OtherNode { address: SocketAddr, expected: NodeId, found: NodeId },
    /// The peer is a worker.
    #[error("node {node} at {address} is a worker (use a manager's address)")]
    NotAManager { address: SocketAddr, node: NodeId },
    /// The peer was removed from the cluster.
    #[error("node {node} at {address} was removed from the swarm")]
    Removed { address: SocketAddr, node: NodeId },
    /// The peer refused the call.
    #[error("{address} refused the request: {refusal}")]
    Refused { address: SocketAddr, refusal: Refusal },
    /// The connection broke.
    #[error("the call to {address} failed")]
    Connection { address: SocketAddr, source: ConnectionError },
    /// A key or a certificate cannot be used.
    #[error("the call to {address} failed")]
    Pki { address: SocketAddr, source: PkiError },
    /// A call through a relay failed.
    #[error("cannot reach node {node} through the relay at {address}")]
    Relayed { address: SocketAddr, node: NodeId, source: RelayError },
}

impl Endpoint {
    /// Dials `address` and verifies that the peer is the `expected` one. Takes at most [`DIAL_TIMEOUT`]
    /// plus twice [`HANDSHAKE_TIMEOUT`], and one more of each if a member has forgotten the session.
    ///
    /// The validity period of the server's certificate is not checked. A manager holds the root
    /// key, so expiry protects nothing, and a client whose clock is ahead must be able to renew.
    pub async fn dial(
        &self,
        address: SocketAddr,
        expected: ExpectedPeer,
        call: Call,
    ) -> Result<OutgoingCall, DialError> {
        let name = server_name(expected);
        // Each request to a member is a call of its own, so those handshakes must be small.
        let stream = if matches!(expected, ExpectedPeer::Member(_)) {
            Box::pin(self.resume_or_start_tls(|| connect_tcp(address), address, name)).await?
        } else {
            connect_tls(address, Arc::clone(&self.current().client), name).await?
        };
        self.call_on(Box::new(stream), address, expected, call).await
    }

    /// Verifies the server of a new TLS session, and runs the `Hello` handshake. The stream is boxed
    /// to keep the future small.
    pub(super) async fn call_on(
        &self,
        stream: Box<ClientStream>,
        address: SocketAddr,
        expected: ExpectedPeer,
        call: Call,
    ) -> Result<OutgoingCall, DialError> {
        let server = self.verify_server(&stream, address, expected)?;
        let node = server.identity.node;
        // A removed peer is only dialled to notify it.
        let authorization = (!server.removed).then(|| PeerAuthorization {
            trust: self.trust().clone(),
            node,
            issued: server.certificate.issued,
        });
        let connection =
            Connection::new(TlsStream::Client(*stream), Side::Responder, authorization);
        let connection = send_hello(address, connection, call).await?;
        Ok(OutgoingCall { server, connection })
    }

    /// Identifies the server of a TLS session, and checks that it is the `expected` one.
    pub(super) fn verify_server(
        &self,
        stream: &ClientStream,
        address: SocketAddr,
        expected: ExpectedPeer,
    ) -> Result<Caller, DialError> {
        match self.identify_peer(stream.get_ref().1.peer_certificates()) {
            Ok(Some(server)) => check_peer(address, expected, &server).map(|()| server),
            Ok(None) | Err(PkiError::Untrusted) => Err(DialError::OtherCluster { address }),
            Err(source) => Err(DialError::Pki { address, source }),
        }
    }
}

/// TLS sessions are cached by server name, and an all-digit name is invalid.
pub(super) fn server_name(expected: ExpectedPeer) -> String {
    match expected {
        ExpectedPeer::Node(node) | ExpectedPeer::Former(node) => format!("node-{node}"),
        // The cache also has the last key exchange of each name, which differs for these calls.
        ExpectedPeer::Member(node) => format!("member-{node}"),
        ExpectedPeer::AnyManager => ANY_NAME.to_owned(),
    }
}

fn check_peer(
    address: SocketAddr,
    expected: ExpectedPeer,
    server: &Caller,
) -> Result<(), DialError> {
    let node = server.identity.node;
    match expected {
        ExpectedPeer::Node(expected)
        | ExpectedPeer::Member(expected)
        | ExpectedPeer::Former(expected)
            if expected != node =>
        {
            return Err(DialError::OtherNode { address, expected, found: node });
        }
        ExpectedPeer::Node(_)
        | ExpectedPeer::Member(_)
        | ExpectedPeer::Former(_)
        | ExpectedPeer::AnyManager => {}
    }
    if server.removed && !matches!(expected, ExpectedPeer::Former(_)) {
        return Err(DialError::Removed { address, node });
    }
    if server.demoted && matches!(expected, ExpectedPeer::AnyManager) {
        return Err(DialError::NotAManager { address, node });
    }
    match (server.identity.role, expected) {
        (Role::Manager, _) | (Role::Worker, ExpectedPeer::Member(_)) => Ok(()),
        (
            Role::Worker,
            ExpectedPeer::Node(_) | ExpectedPeer::Former(_) | ExpectedPeer::AnyManager,
        ) => Err(DialError::NotAManager { address, node }),
    }
}

pub(super) type ClientStream = futures_rustls::client::TlsStream<Socket<TcpStream>>;

/// Connects and completes the TLS handshake.
pub(super) async fn connect_tls(
    address: SocketAddr,
    config: Arc<ClientConfig>,
    name: String,
) -> Result<ClientStream, DialError> {
    let socket = connect_tcp(address).await?;
    start_tls(socket, address, config, name).await
}

pub(super) async fn connect_tcp(address: SocketAddr) -> Result<Socket<TcpStream>, DialError> {
    let connected = with_timeout(DIAL_TIMEOUT, Async::<TcpStream>::connect(address)).await;
    // The kernel reports an absent host as unreachable at about the same time as the timeout.
    let is_unreachable = |err: &io::Error| err.kind() == io::ErrorKind::HostUnreachable;
    let connected = connected.filter(|it| !it.as_ref().is_err_and(is_unreachable));
    let socket = connected.ok_or(DialError::ConnectTimeout { address })?;
    let socket = socket.and_then(|socket| set_socket_options(socket.get_ref()).map(|()| socket));
    socket.map(Socket::new).map_err(|source| DialError::Connect { address, source })
}

/// Completes the TLS handshake on a socket that is connected to `address`.
pub(super) async fn start_tls(
    socket: Socket<TcpStream>,
    address: SocketAddr,
    config: Arc<ClientConfig>,
    name: String,
) -> Result<ClientStream, DialError> {
    let name = ServerName::try_from(name)
        .map_err(|err| DialError::NotANode { address, source: io::Error::other(err) })?;
    // The handshake future is large. Box it to keep the enclosing futures small.
    let connecting = Box::pin(TlsConnector::from(config).connect(name, socket));
    let stream = with_timeout(HANDSHAKE_TIMEOUT, connecting).await;
    let stream = stream.ok_or(DialError::ResponseTimeout { address })?;
    stream.map_err(|source| classify_tls_error(address, source))
}

/// Sends `Hello` with the call type and waits for `Welcome`.
pub(super) async fn send_hello(
    address: SocketAddr,
    mut connection: Connection,
    call: Call,
) -> Result<Connection, DialError> {
    let hello = Message::Hello(Hello::new(call));
    match connection.request(&hello, HANDSHAKE_TIMEOUT).await {
        Ok(Message::Welcome(welcome)) => {
            connection.complete_handshake(call, welcome.level());
            Ok(connection)
        }
        Ok(other) => {
            let source = ConnectionError::Unexpected(other.kind());
            Err(DialError::Connection { address, source })
        }
        Err(err) => Err(to_dial_error(address, err)),
    }
}

/// Converts a connection error to a dial error.
pub(super) fn to_dial_error(address: SocketAddr, err: ConnectionError) -> DialError {
    match err {
        ConnectionError::Refused(refusal) => DialError::Refused { address, refusal },
        ConnectionError::Timeout(_) => DialError::ResponseTimeout { address },
        // The server verifies the client certificate after the client's handshake has completed.
        ConnectionError::Io(source) => match classify_tls_error(address, source) {
            DialError::NotANode { source, .. } => {
                DialError::Connection { address, source: ConnectionError::Io(source) }
            }
            other => other,
        },
        source @ (ConnectionError::Closed
        | ConnectionError::Wire(_)
        | ConnectionError::Unauthorized(_)
        | ConnectionError::Unexpected(_)) => DialError::Connection { address, source },
    }
}

/// Classifies a TLS error.
fn classify_tls_error(address: SocketAddr, source: io::Error) -> DialError {
    let tls_error = source.get_ref().and_then(|err| err.downcast_ref::<rustls::Error>());
    match tls_error {
        Some(rustls::Error::InvalidCertificate(CertificateError::Other(_))) => {
            DialError::OtherRoot { address }
        }
        Some(
            rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)
            | rustls::Error::AlertReceived(AlertDescription::UnknownCA),
        ) => DialError::OtherCluster { address },
        Some(_) | None => DialError::NotANode { address, source },
    }
}

/// Sets `TCP_NODELAY`, and `TCP_USER_TIMEOUT` so that unacknowledged data closes the connection.
pub(super) fn set_socket_options(socket: &TcpStream) -> io::Result<()> {
    socket.set_nodelay(true)?;
    // A fast link to a relay grows the send buffer to megabytes. If the relay's next hop is slow, a
    // write would wait longer than its timeout for a third of that buffer to drain.
    wan::limit_unsent(socket.as_fd());
    let millis = u32::try_from(IO_TIMEOUT.as_millis()).unwrap_or(u32::MAX);
    Ok(setsockopt(socket, sockopt::TcpUserTimeout, &millis)?)
}

/// Whether the host at `address` is up: it accepts or refuses the connection. This says nothing
/// about the daemon.
pub async fn is_host_up(address: SocketAddr, limit: Duration) -> bool {
    match with_timeout(limit, Async::<TcpStream>::connect(address)).await {
        Some(Ok(_connected)) => true,
        Some(Err(err)) => err.kind() == io::ErrorKind::ConnectionRefused,
        None => false,
    }
}

/// The certificates that the peer presented.
pub(super) fn peer_certificates(stream: &ClientStream) -> &[CertificateDer<'static>] {
    stream.get_ref().1.peer_certificates().unwrap_or_default()
}

impl fmt::Display for ExpectedPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(node) | Self::Member(node) | Self::Former(node) => write!(f, "node {node}"),
            Self::AnyManager => f.write_str("any manager"),
        }
    }
}
