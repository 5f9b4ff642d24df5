//! Dials a node through a relay. [`skep_model::protocol::relay`] defines the protocol.

use std::io;
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use skep_base::id::NodeId;
use skep_model::protocol::peer::Call;
use skep_model::protocol::relay::{
    FRAME_BYTES, Frame, REQUEST_PREFIX, RelayRefusal, Service, TARGET_TIMEOUT_US,
};
use skep_os::reactor::Socket;
use smol::io::{AsyncReadExt, AsyncWriteExt};

use super::dial::{ClientStream, connect_tcp, server_name, start_tls};
use super::{DialError, Endpoint, ExpectedPeer, HANDSHAKE_TIMEOUT, OutgoingCall, with_timeout};

/// Timeout for the response to CONNECT. It exceeds the time that the relay waits for the target.
const CONNECT_TIMEOUT: Duration =
    Duration::from_micros(TARGET_TIMEOUT_US).saturating_add(HANDSHAKE_TIMEOUT);

/// Which hop of a relayed call failed.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error("cannot connect to the relay")]
    Connect(#[source] io::Error),
    #[error("the relay does not respond (is its port open?)")]
    Timeout,
    #[error("the relay closed the connection")]
    Closed(#[source] io::Error),
    #[error("cannot authenticate the relay")]
    Authentication(#[source] Box<DialError>),
    #[error("the relay refused: {0}")]
    Refused(RelayRefusal),
    #[error("the relay reached the node, but its daemon did not respond (is it running?)")]
    NoDaemon,
    #[error("the relay reached the node, but the call failed")]
    Target(#[source] Box<DialError>),
}

impl RelayError {
    /// Classifies an error between this node and the relay.
    fn from_first_hop(err: DialError) -> Self {
        match err {
            DialError::ConnectTimeout { .. } | DialError::ResponseTimeout { .. } => Self::Timeout,
            DialError::Connect { source, .. } => Self::Connect(source),
            DialError::NotANode { source, .. } => Self::Closed(source),
            other => Self::Authentication(Box::new(other)),
        }
    }
}

impl Endpoint {
    /// Calls `node` through the proxy of `relay_node`, whose tunnel port is at `relay`. That may be
    /// this node's own proxy. TLS is end to end.
    ///
    /// # Errors
    /// [`DialError::Refused`] if `node` itself refuses the call, and otherwise
    /// [`DialError::Relayed`].
    pub async fn dial_relayed(
        &self,
        relay: SocketAddr,
        relay_node: NodeId,
        node: NodeId,
        call: Call,
    ) -> Result<OutgoingCall, DialError> {
        let failed = |source| DialError::Relayed { address: relay, node, source };
        let connect = || async {
            Box::pin(self.request_connection(relay, relay_node, node)).await.map_err(failed)
        };
        let expected = ExpectedPeer::Member(node);
        let called = Box::pin(async {
            let stream = self.resume_or_start_tls(connect, relay, server_name(expected)).await?;
            self.call_on(Box::new(stream), relay, expected, call).await
        });
        called.await.map_err(|err| match err {
            DialError::Refused { .. } | DialError::Relayed { .. } => err,
            DialError::NotANode { .. } | DialError::ResponseTimeout { .. } => {
                failed(RelayError::NoDaemon)
            }
            other => failed(RelayError::Target(Box::new(other))),
        })
    }

    /// Returns a socket that the relay has joined to the daemon of `node`.
    async fn request_connection(
        &self,
        relay: SocketAddr,
        relay_node: NodeId,
        node: NodeId,
    ) -> Result<Socket<TcpStream>, RelayError> {
        let mut socket = connect_tcp(relay).await.map_err(RelayError::from_first_hop)?;
        socket.write_all(&[REQUEST_PREFIX]).await.map_err(RelayError::Closed)?;
        // The proxy cannot resume the daemon's TLS sessions, so cache them under another name.
        let expected = ExpectedPeer::Member(relay_node);
        let name = format!("relay-{}", server_name(expected));
        let stream = start_tls(socket, relay, Arc::clone(&self.current().client), name).await;
        let mut stream = stream.map_err(RelayError::from_first_hop)?;
        self.verify_server(&stream, relay, expected).map_err(RelayError::from_first_hop)?;
        let request = exchange(&mut stream, Frame::Connect(node, Service::Rpc));
        let response = with_timeout(CONNECT_TIMEOUT, request).await.ok_or(RelayError::Timeout)?;
        match response.map_err(RelayError::Closed)? {
            Frame::Accepted => Ok(stream.into_inner().0),
            Frame::Refused(reason) => Err(RelayError::Refused(reason)),
            _ => Err(RelayError::Refused(RelayRefusal::Unsupported)),
        }
    }
}

async fn exchange(stream: &mut ClientStream, request: Frame) -> io::Result<Frame> {
    stream.write_all(&request.encode()).await?;
    stream.flush().await?;
    let mut response = [0; FRAME_BYTES];
    stream.read_exact(&mut response).await?;
    Ok(Frame::decode(response))
}
