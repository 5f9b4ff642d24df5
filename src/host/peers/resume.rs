//! Keeps the handshakes of repeated calls to a node small.
//!
//! The post-quantum key exchange adds 2.3 kB to a handshake. That would nearly double the cost of a
//! cluster check on a metered link, and the check could not reach a node whose path loses full-size
//! packets.
//!
//! A resumed TLS session does not need that exchange: its keys also depend on a secret of the
//! earlier session.
//!
//! **Invariant:** a handshake that has offered only X25519 is used only if it has resumed a session.

use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use rustls::HandshakeKind;
use rustls::client::ClientSessionStore;
use rustls::pki_types::ServerName;
use skep_os::reactor::Socket;

use super::dial::{ClientStream, start_tls};
use super::endpoint::TlsConfigs;
use super::{DialError, Endpoint};

impl Endpoint {
    /// Completes a TLS handshake with the server `name` on a socket from `connect`. Takes a second
    /// socket if the server has forgotten the session, as after its restart.
    pub(super) async fn resume_or_start_tls<F>(
        &self,
        connect: impl Fn() -> F,
        address: SocketAddr,
        name: String,
    ) -> Result<ClientStream, DialError>
    where
        F: Future<Output = Result<Socket<TcpStream>, DialError>>,
    {
        let configs = self.current();
        if has_ticket(&configs, &name) {
            let config = Arc::clone(&configs.resuming_client);
            let stream = start_tls(connect().await?, address, config, name.clone()).await?;
            if stream.get_ref().1.handshake_kind() == Some(HandshakeKind::Resumed) {
                return Ok(stream);
            }
        }
        start_tls(connect().await?, address, Arc::clone(&configs.client), name).await
    }
}

/// The store shows a ticket only by handing it out, so this puts the ticket back.
fn has_ticket(configs: &TlsConfigs, name: &str) -> bool {
    let Ok(name) = ServerName::try_from(name.to_owned()) else { return false };
    let Some(ticket) = configs.sessions.take_tls13_ticket(&name) else { return false };
    configs.sessions.insert_tls13_ticket(name, ticket);
    true
}
