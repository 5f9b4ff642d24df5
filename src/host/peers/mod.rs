//! Node-to-node calls over mutual TLS 1.3 on TCP, with one call per connection.
//!
//! `model::peer` defines the messages, and this module transports them. A peer is identified by its
//! certificate, never by its address. Incoming messages are limited by kind and call, every wait
//! has a timeout, and unauthenticated connections share a small number of permits. This module
//! spawns no tasks or threads. [`Listener::accept`] and [`Incoming::greet`] are separate so that
//! the caller can run one task per peer, and a slow peer blocks no others.
//!
//! **Invariant:** the certificate, role, removal and validity are checked after every handshake,
//! because a resumed TLS session carries a certificate that may no longer be valid. **Invariant:**
//! only [`Message::Hello`](crate::model::peer::Message) is sent to an unidentified peer, and a join
//! secret is only sent after the token's root CA is verified.

mod carry;
mod connection;
mod dial;
mod endpoint;
mod forward;
mod join;
mod listen;
mod outbox;
mod resolve;
mod seats;
mod tls;

use std::future::Future;
use std::time::Duration;

use async_io::Timer;

pub use self::carry::{RAFT_PING, SESSION_PING, SESSION_SILENCE};
pub use self::connection::{Connection, ConnectionError, Receiver, Sender};
pub use self::dial::{DialError, Dialled, Expected, answers};
pub use self::endpoint::{Clocks, Endpoint};
pub use self::forward::{ForwardError, Forwarder};
pub use self::join::{JoinCredentials, JoinRequest, join, renew};
pub use self::listen::{Accepted, GreetError, Incoming, Listener, Welcomed};
pub use self::outbox::{Drain, OUTBOX_BYTES_MAX, OUTBOX_FRAMES_MAX, Outbox};
pub use self::resolve::{RESOLVE_MAX, ResolveError, resolve};
pub use self::seats::ConnectionLimits;

/// The default manager port.
pub const PORT: u16 = 2377;

/// TCP connect timeout.
pub const DIAL_MAX: Duration = Duration::from_secs(3);

/// Timeout for the TLS handshake, and again for the `Hello` exchange.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(3);

/// Read and write timeout on an open connection.
pub const SILENCE_MAX: Duration = Duration::from_secs(5);

/// Timeout for the response to a join or renewal, which the manager first writes to the Raft log.
/// Together with DNS, dial and handshakes this stays within the user's 20 s timeout.
pub const ANSWER_MAX: Duration = Duration::from_secs(7);

/// The leader's idle timeout for command forwarding connections.
pub const FORWARD_IDLE_MAX: Duration = Duration::from_secs(60);

/// Runs `work` with a timeout. Returns `None` after `limit`.
pub async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    let late = async {
        Timer::after(limit).await;
        None
    };
    smol::future::or(async { Some(work.await) }, late).await
}

#[cfg(test)]
mod tests;
