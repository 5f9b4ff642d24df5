//! The server side: the listener and the handshake for incoming connections.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use async_io::{Async, Timer};
use futures_rustls::{TlsAcceptor, TlsStream};
use nix::sys::socket::SockType;
use skep_base::id::NodeId;
use skep_model::node::Role;
use skep_model::protocol::peer::{Call, Caller, Hello, Message, Refusal, Side, Welcome};
use skep_os::reactor::Socket;

use super::connection::{Connection, ConnectionError, PeerAuthorization};
use super::endpoint::Endpoint;
use super::limits::{ConnectionLimits, ConnectionPermit};
use super::{HANDSHAKE_TIMEOUT, with_timeout};
use crate::net::address;
use crate::pki::PkiError;

/// Backoff after `accept` fails, for example for lack of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Listener for connections from other nodes.
#[derive(Debug)]
pub struct Listener {
    socket: Async<TcpListener>,
    endpoint: Endpoint,
    limits: ConnectionLimits,
}

/// An incoming connection that is not yet authenticated.
#[derive(Debug)]
pub struct Incoming {
    socket: Async<TcpStream>,
    address: SocketAddr,
    endpoint: Endpoint,
    permit: ConnectionPermit,
}

/// An authorized call that awaits [`Self::welcome`] or [`Self::refuse`].
#[derive(Debug)]
pub struct AuthorizedCall {
    pub call: Call,
    /// The authenticated client, if any. A join authenticates with its secret instead.
    pub caller: Option<Caller>,
    /// The remote address. It does not prove identity.
    pub address: SocketAddr,
    connection: Connection,
    welcome: Welcome,
    permit: ConnectionPermit,
}

/// An established call and its connection permit.
#[derive(Debug)]
pub struct IncomingCall {
    pub connection: Connection,
    permit: ConnectionPermit,
}

/// Why the handshake of an incoming connection failed.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The TLS handshake timed out.
    #[error("the TLS handshake timed out after {} s", HANDSHAKE_TIMEOUT.as_secs())]
    Timeout,
    /// TLS failed: the peer is not a node of this cluster.
    #[error("TLS failed")]
    Tls(#[source] io::Error),
    /// The certificate is not, or no longer, trusted.
    #[error(transparent)]
    Pki(PkiError),
    /// The `Hello` exchange failed.
    #[error("the Hello exchange failed")]
    Connection(#[from] ConnectionError),
    /// The call was refused, and the peer was sent the reason.
    #[error("refused: {0}")]
    Refused(Refusal),
    /// A Raft call from a demoted or removed manager was refused. That node may not know its status
    /// yet.
    #[error("refused: {refusal}")]
    FormerManager { node: NodeId, refusal: Refusal },
    /// The unauthenticated connection was evicted to free its permit.
    #[error("evicted to admit a newer connection")]
    Evicted,
    /// The peer has reached its connection limit.
    #[error("the node has too many connections")]
    TooManyConnections,
}

impl Listener {
    /// Listens at `address`.
    pub fn bind(address: SocketAddr, endpoint: Endpoint) -> io::Result<Self> {
        let socket = address::bind_socket(address, SockType::Stream)?;
        let socket = Async::new(TcpListener::from(socket))?;
        Ok(Self { socket, endpoint, limits: ConnectionLimits::default() })
    }

    /// The listener's connection limiter.
    #[must_use]
    pub fn limits(&self) -> ConnectionLimits {
        self.limits.clone()
    }

    /// The local address.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    /// Accepts the next connection that gets a permit, and closes those that do not. At the limit,
    /// a new connection evicts an unauthenticated one.
    pub async fn accept(&self) -> Incoming {
        loop {
            let (socket, address) = match self.socket.accept().await {
                Ok(accepted) => accepted,
                Err(err) => {
                    log::warn!("cannot accept a connection from a node: {err}");
                    Timer::after(ACCEPT_BACKOFF).await;
                    continue;
                }
            };
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            let Some(permit) = self.limits.acquire_unauthenticated(address.ip()) else {
                log::debug!("{address}: closed: too many unauthenticated connections");
                continue;
            };
            if let Err(err) = super::dial::set_socket_options(socket.get_ref()) {
                log::debug!("{address}: {err}");
                continue;
            }
            return Incoming { socket, address, endpoint: self.endpoint.clone(), permit };
        }
    }
}

impl Incoming {
    /// The remote address. It does not prove identity.
    #[must_use]
    pub const fn address(&self) -> SocketAddr {
        self.address
    }

    /// Completes TLS, authenticates the client and reads the call type. Returns within twice
    /// [`HANDSHAKE_TIMEOUT`], or earlier if evicted.
    ///
    /// # Errors
    /// The peer is not authorized for the call. It is sent the reason where possible.
    pub async fn handshake(self) -> Result<AuthorizedCall, HandshakeError> {
        let evicted = self.permit.evicted();
        let eviction = async {
            evicted.await;
            Err(HandshakeError::Evicted)
        };
        smol::future::or(eviction, self.run_handshake()).await
    }

    async fn run_handshake(self) -> Result<AuthorizedCall, HandshakeError> {
        let Self { socket, address, endpoint, permit } = self;
        let config = endpoint.current().server.clone();
        // The handshake future is large. Box it to keep the enclosing futures small.
        let accepting = Box::pin(TlsAcceptor::from(config).accept(Socket::new(socket)));
        let stream = with_timeout(HANDSHAKE_TIMEOUT, accepting).await;
        let stream = stream.ok_or(HandshakeError::Timeout)?.map_err(HandshakeError::Tls)?;
        let chain = stream.get_ref().1.peer_certificates();
        let caller = endpoint.identify_peer(chain).map_err(HandshakeError::Pki)?;
        // A removed node gets no watch, so that its `Hello` is read and answered with a refusal.
        let authorization = caller.filter(|it| !it.removed).map(|it| PeerAuthorization {
            trust: endpoint.trust().clone(),
            node: it.identity.node,
            issued: it.certificate.issued,
        });
        let mut connection =
            Connection::new(TlsStream::Server(stream), Side::Caller, authorization);
        let hello = match connection.receiver.receive_within(HANDSHAKE_TIMEOUT).await? {
            Message::Hello(hello) => hello,
            other => return Err(ConnectionError::Unexpected(other.kind()).into()),
        };
        let (call, welcome) = match authorize(&hello, caller.as_ref()) {
            Ok(permitted) => permitted,
            Err(refusal) => {
                send_refusal(connection, refusal.clone()).await;
                return Err(refusal_error(&hello, caller.as_ref(), refusal));
            }
        };
        let permit = match caller {
            Some(caller) => permit.authenticate(caller.identity.node, call.origin()),
            None => Some(permit),
        };
        let Some(permit) = permit else {
            send_refusal(
                connection,
                Refusal::Busy("the calling node has too many open connections".into()),
            )
            .await;
            return Err(HandshakeError::TooManyConnections);
        };
        Ok(AuthorizedCall { call, caller, address, connection, welcome, permit })
    }
}

fn authorize(hello: &Hello, caller: Option<&Caller>) -> Result<(Call, Welcome), Refusal> {
    let welcome = hello.negotiate()?;
    let call = Call::from_number(hello.call).ok_or(Refusal::NoSuchCall)?;
    call.authorize(caller)?;
    Ok((call, welcome))
}

fn refusal_error(hello: &Hello, caller: Option<&Caller>, refusal: Refusal) -> HandshakeError {
    let former =
        caller.filter(|it| it.identity.role == Role::Manager && (it.demoted || it.removed));
    match former.filter(|_| hello.call == Call::Raft.number()) {
        Some(caller) => HandshakeError::FormerManager { node: caller.identity.node, refusal },
        None => HandshakeError::Refused(refusal),
    }
}

/// Sends a refusal and closes the connection.
async fn send_refusal(mut connection: Connection, refusal: Refusal) {
    match connection.sender.send(&Message::Refused(refusal)).await {
        Ok(()) => connection.sender.close().await,
        Err(err) => log_chain!(debug, err, "cannot send a refusal"),
    }
}

impl AuthorizedCall {
    /// The negotiated protocol version.
    #[cfg(test)]
    pub(super) const fn version(&self) -> u16 {
        self.welcome.version
    }

    /// Accepts the call by sending `Welcome`.
    pub async fn welcome(mut self) -> Result<IncomingCall, ConnectionError> {
        self.connection.sender.send(&Message::Welcome(self.welcome)).await?;
        self.connection.complete_handshake(self.call, self.welcome.level());
        Ok(IncomingCall { connection: self.connection, permit: self.permit })
    }

    /// Sends a refusal and closes the connection.
    pub async fn refuse(self, refusal: Refusal) {
        send_refusal(self.connection, refusal).await;
    }
}

impl IncomingCall {
    /// Receives the single request of a join or renewal.
    pub async fn receive_request(&mut self) -> Result<Message, ConnectionError> {
        let evicted = self.permit.evicted();
        let eviction = async {
            evicted.await;
            Err(ConnectionError::Closed)
        };
        smol::future::or(eviction, self.connection.receiver.receive()).await
    }

    /// Sends the response and closes the connection.
    ///
    /// # Errors
    /// The connection failed. The client may retry.
    pub async fn respond(self, response: &Message) -> Result<(), ConnectionError> {
        let Self { mut connection, permit: _permit } = self;
        connection.sender.send(response).await?;
        connection.sender.close().await;
        Ok(())
    }
}
