//! The server side: the listener and the handshake for incoming connections.

use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use async_io::{Async, Timer};
use futures_rustls::{TlsAcceptor, TlsStream};
use nix::sys::socket::SockType;

use super::connection::{Connection, ConnectionError, Watch};
use super::endpoint::Endpoint;
use super::seats::{ConnectionLimits, ConnectionPermit, For};
use super::{HANDSHAKE_MAX, within};
use crate::base::chain;
use crate::base::id::NodeId;
use crate::host::address;
use crate::host::pki::PkiError;
use crate::model::node::Role;
use crate::model::peer::{Call, Caller, End, Hello, Message, Refusal, Welcome};

/// Backoff after `accept` fails, for example for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Listener for connections from other nodes.
#[derive(Debug)]
pub struct Listener {
    socket: Async<TcpListener>,
    endpoint: Endpoint,
    seats: ConnectionLimits,
}

/// An incoming connection that is not yet authenticated.
#[derive(Debug)]
pub struct Incoming {
    socket: Async<TcpStream>,
    address: SocketAddr,
    endpoint: Endpoint,
    seat: ConnectionPermit,
}

/// An authorised call that awaits [`Self::welcome`] or [`Self::refuse`].
#[derive(Debug)]
pub struct Accepted {
    pub call: Call,
    /// The authenticated client, if any. A join authenticates with its secret instead.
    pub caller: Option<Caller>,
    /// The remote address. It does not prove identity.
    pub address: SocketAddr,
    connection: Connection,
    welcome: Welcome,
    seat: ConnectionPermit,
}

/// An established call and its connection permit.
#[derive(Debug)]
pub struct Welcomed {
    pub connection: Connection,
    seat: ConnectionPermit,
}

/// Why the handshake of an incoming connection failed.
#[derive(Debug, thiserror::Error)]
pub enum GreetError {
    /// The TLS handshake timed out.
    #[error("the TLS handshake timed out after {} s", HANDSHAKE_MAX.as_secs())]
    Slow,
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
    Former { node: NodeId, refusal: Refusal },
    /// The unauthenticated connection was evicted to free its permit.
    #[error("evicted to admit a newer connection")]
    Crowded,
    /// The peer has reached its connection limit.
    #[error("the node has too many connections")]
    Full,
}

impl Listener {
    /// Listens at `address`.
    pub fn bind(address: SocketAddr, endpoint: Endpoint) -> io::Result<Self> {
        let socket = address::open(address, SockType::Stream)?;
        let socket = Async::new(TcpListener::from(socket))?;
        Ok(Self { socket, endpoint, seats: ConnectionLimits::default() })
    }

    /// The listener's connection limiter.
    #[must_use]
    pub fn seats(&self) -> ConnectionLimits {
        self.seats.clone()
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
                    Timer::after(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let address = SocketAddr::new(address.ip().to_canonical(), address.port());
            let Some(seat) = self.seats.stranger(address.ip()) else {
                log::debug!("{address}: closed: too many unauthenticated connections");
                continue;
            };
            if let Err(err) = super::dial::tune(socket.get_ref()) {
                log::debug!("{address}: {err}");
                continue;
            }
            return Incoming { socket, address, endpoint: self.endpoint.clone(), seat };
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
    /// [`HANDSHAKE_MAX`], or earlier if evicted.
    ///
    /// # Errors
    /// The peer is not authorised for the call. It is sent the reason where possible.
    pub async fn greet(self) -> Result<Accepted, GreetError> {
        let given_up = self.seat.given_up();
        let crowded = async {
            given_up.await;
            Err(GreetError::Crowded)
        };
        smol::future::or(crowded, self.greeted()).await
    }

    async fn greeted(self) -> Result<Accepted, GreetError> {
        let Self { socket, address, endpoint, seat } = self;
        let config = endpoint.current().server.clone();
        // The handshake future is large. Box it to keep the enclosing futures small.
        let accepting = Box::pin(TlsAcceptor::from(config).accept(socket));
        let stream = within(HANDSHAKE_MAX, accepting).await;
        let stream = stream.ok_or(GreetError::Slow)?.map_err(GreetError::Tls)?;
        let shown = stream.get_ref().1.peer_certificates();
        let caller = endpoint.caller(shown).map_err(GreetError::Pki)?;
        // A removed node gets no watch, so that its `Hello` is read and answered with a refusal.
        let watch = caller.filter(|it| !it.removed).map(|it| Watch {
            trust: endpoint.trust().clone(),
            node: it.identity.node,
            issued: it.certified.issued,
        });
        let mut connection = Connection::new(TlsStream::Server(stream), End::Caller, watch);
        let hello = match connection.receiver.receive_within(HANDSHAKE_MAX).await? {
            Message::Hello(hello) => hello,
            other => return Err(ConnectionError::Unexpected(other.kind()).into()),
        };
        let (call, welcome) = match permit(&hello, caller.as_ref()) {
            Ok(permitted) => permitted,
            Err(refusal) => {
                tell(connection, refusal.clone()).await;
                return Err(refused(&hello, caller.as_ref(), refusal));
            }
        };
        let seat = match caller {
            Some(caller) => {
                let users = matches!(call, Call::Logs | Call::Exec | Call::Volumes | Call::Images);
                seat.known(caller.identity.node, if users { For::Users } else { For::Itself })
            }
            None => Some(seat),
        };
        let Some(seat) = seat else {
            tell(connection, Refusal::Busy("this node has too many connections to it".into()))
                .await;
            return Err(GreetError::Full);
        };
        Ok(Accepted { call, caller, address, connection, welcome, seat })
    }
}

fn permit(hello: &Hello, caller: Option<&Caller>) -> Result<(Call, Welcome), Refusal> {
    let welcome = hello.agree()?;
    let call = Call::from_number(hello.call).ok_or(Refusal::NoSuchCall)?;
    call.permit(caller)?;
    Ok((call, welcome))
}

fn refused(hello: &Hello, caller: Option<&Caller>, refusal: Refusal) -> GreetError {
    let former =
        caller.filter(|it| it.identity.role == Role::Manager && (it.demoted || it.removed));
    match former.filter(|_| hello.call == Call::Raft.number()) {
        Some(caller) => GreetError::Former { node: caller.identity.node, refusal },
        None => GreetError::Refused(refusal),
    }
}

/// Sends a refusal and closes the connection.
async fn tell(mut connection: Connection, refusal: Refusal) {
    match connection.sender.send(&Message::Refused(refusal)).await {
        Ok(()) => connection.sender.close().await,
        Err(err) => log::debug!("cannot send a refusal: {}", chain::text(&err)),
    }
}

impl Accepted {
    /// The negotiated protocol version.
    #[must_use]
    pub const fn version(&self) -> u16 {
        self.welcome.version
    }

    /// Accepts the call by sending `Welcome`.
    pub async fn welcome(mut self) -> Result<Welcomed, ConnectionError> {
        self.connection.sender.send(&Message::Welcome(self.welcome)).await?;
        self.connection.begin(self.call, self.welcome.level());
        Ok(Welcomed { connection: self.connection, seat: self.seat })
    }

    /// Sends a refusal and closes the connection.
    pub async fn refuse(self, refusal: Refusal) {
        tell(self.connection, refusal).await;
    }
}

impl Welcomed {
    /// Receives the single request of a join or renewal.
    pub async fn question(&mut self) -> Result<Message, ConnectionError> {
        let given_up = self.seat.given_up();
        let crowded = async {
            given_up.await;
            Err(ConnectionError::Closed)
        };
        smol::future::or(crowded, self.connection.receiver.receive()).await
    }

    /// Sends the response and closes the connection.
    ///
    /// # Errors
    /// The connection failed. The client may retry.
    pub async fn answer(self, answer: &Message) -> Result<(), ConnectionError> {
        let Self { mut connection, seat: _seat } = self;
        connection.sender.send(answer).await?;
        connection.sender.close().await;
        Ok(())
    }
}
