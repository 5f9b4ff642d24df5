//! Node-to-node calls over mutual TLS 1.3 on TCP, with one call per connection.
//!
//! `model::protocol::peer` defines the calls and messages, and this module transports them. A peer
//! is identified by its certificate, never by its address.
//!
//! Incoming messages are limited by kind and call, every wait has a timeout, and unauthenticated
//! connections share a small number of permits. This module spawns no tasks or threads.
//! [`Listener::accept`] and [`Incoming::handshake`] are separate so that the caller can run one task
//! per peer, and a slow peer blocks no others.
//!
//! **Invariant:** the certificate, role, removal and validity are checked after every handshake,
//! because a resumed TLS session carries a certificate that may no longer be valid. **Invariant:**
//! only [`Message::Hello`](skep_model::protocol::peer::Message) is sent to an unidentified peer, and a join
//! secret is only sent after the token's root CA is verified.

mod connection;
mod dial;
mod driver;
mod endpoint;
mod forward;
mod join;
mod limits;
mod listen;
mod outbox;
mod relay;
mod resolve;
mod resume;
mod tls;

use std::future::Future;
use std::time::Duration;

use async_io::Timer;

pub use self::connection::{Connection, ConnectionError, Receiver, Sender};
pub use self::dial::is_host_up;
pub use self::dial::{DialError, ExpectedPeer, OutgoingCall};
pub use self::endpoint::{Clocks, Endpoint};
pub use self::forward::Forwarder;
pub use self::join::JoinRequest;
pub use self::join::{JoinCredentials, join, renew};
pub use self::limits::ConnectionLimits;
pub use self::listen::{AuthorizedCall, HandshakeError, Incoming, IncomingCall, Listener};
pub use self::outbox::{Outbox, OutboxReceiver};
pub use self::relay::RelayError;
pub use self::resolve::{ResolveError, is_host_name, resolve};

/// The default manager port.
pub const PORT: u16 = skep_model::address::RPC_PORT;

/// TCP connect timeout.
pub(crate) const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Timeout for the TLS handshake, and again for the `Hello` exchange.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// Read and write timeout on an open connection.
pub(crate) const IO_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for the response to a join or renewal, which the manager first writes to the Raft log.
/// Together with DNS, dial and handshakes this stays within the user's 20 s timeout.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(7);

/// The leader's idle timeout for command forwarding connections.
pub const FORWARD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `work` with a timeout. Returns `None` after `limit`.
pub async fn with_timeout<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let timer = async {
        Timer::after(limit).await;
        None
    };
    smol::future::or(async { Some(work.await) }, timer).await
}

#[cfg(test)]
mod tests;
