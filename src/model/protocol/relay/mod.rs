//! The relay protocol, which connects nodes to workers that accept no inbound connections. A relay
//! is the proxy of a manager. The protocol shares the tunnel port: a connection starts with one
//! plaintext byte that no TLS record starts with, so a proxy that does not relay closes it.
//!
//! After [`REQUEST_PREFIX`] come a mutual TLS handshake and then [`Frame`]s:
//!
//! ```text
//! worker  UPLINK ──▶   ◀── ACCEPTED | REFUSED    then  PING ──▶  ◀── PING  ◀── DIAL_BACK
//! caller  CONNECT ──▶  ◀── ACCEPTED | REFUSED    then the target's bytes, outside this TLS session
//! ```
//!
//! For each DIAL_BACK, the worker opens a connection and sends [`DIAL_BACK_PREFIX`] and the token.
//! The relay joins that connection to the caller's. The caller and the target then run their usual
//! TLS handshake, so the relay cannot read their traffic.
//!
//! **Invariant:** the caller sends nothing between CONNECT and the response, and the target sends
//! nothing before the caller does. Neither TLS session can therefore read the other's bytes.
//!
//! The formats are frozen (`tests/data/wire/relay-level-6.txt`). An uplink ignores unknown frames,
//! and an unknown request is refused.

use skep_base::id::NodeId;

/// The first byte of an uplink or a CONNECT request.
pub const REQUEST_PREFIX: u8 = b'R';

/// The first byte of a connection that a worker opens for a [`Frame::DialBack`].
pub const DIAL_BACK_PREFIX: u8 = b'B';

/// Every frame has a kind (u8), a code (u8) and a value (u128, little endian). Unused parts are 0.
pub const FRAME_BYTES: usize = 18;

/// How long a relay waits for the target's connection before it refuses a request.
pub const TARGET_TIMEOUT_US: u64 = 4_000_000;

/// A random value that matches one dial-back to its request.
pub type Token = [u8; 16];

const UPLINK: u8 = 1;
const CONNECT: u8 = 2;
const ACCEPTED: u8 = 3;
const REFUSED: u8 = 4;
const DIAL_BACK: u8 = 5;
const PING: u8 = 6;

/// What the caller connects to on the target node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Service {
    /// The proxy's tunnel port.
    Tunnel = 1,
    /// The daemon's port for calls between nodes.
    Rpc = 2,
}

/// Why a relay refused a request. The messages have the relay as their subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelayRefusal {
    /// An unknown request. Also stands for a reason that this release does not know.
    #[error("it does not support the request (upgrade both nodes to the same release)")]
    Unsupported = 1,
    #[error("it does not know the calling node yet")]
    UnknownCaller = 2,
    #[error("it has no route to that node")]
    UnknownTarget = 3,
    #[error("that node is not connected to it (is the node up, and can it reach 7947/tcp there?)")]
    NoUplink = 4,
    #[error("it cannot get a connection to that node")]
    Unreachable = 5,
    #[error("it has too many connections")]
    Full = 6,
}

/// A message to or from a relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Frame {
    /// Makes this connection the sender's uplink, in place of any earlier one.
    Uplink,
    /// Requests a connection to a node.
    Connect(NodeId, Service),
    Accepted,
    Refused(RelayRefusal),
    /// Asks the worker to open a connection to the relay.
    DialBack(Token, Service),
    /// The relay echoes this frame.
    Ping,
    /// A frame of a later release.
    Unknown,
}

impl Frame {
    pub fn encode(self) -> [u8; FRAME_BYTES] {
        let (kind, code, value) = match self {
            Self::Uplink => (UPLINK, 0, [0; 16]),
            Self::Connect(node, service) => (CONNECT, service as u8, node.0.0.to_le_bytes()),
            Self::Accepted => (ACCEPTED, 0, [0; 16]),
            Self::Refused(reason) => (REFUSED, reason as u8, [0; 16]),
            Self::DialBack(token, service) => (DIAL_BACK, service as u8, token),
            Self::Ping => (PING, 0, [0; 16]),
            Self::Unknown => (0, 0, [0; 16]),
        };
        let mut bytes = [0; FRAME_BYTES];
        bytes[..2].copy_from_slice(&[kind, code]);
        bytes[2..].copy_from_slice(&value);
        bytes
    }

    pub fn decode(bytes: [u8; FRAME_BYTES]) -> Self {
        use RelayRefusal::{
            Full, NoUplink, UnknownCaller, UnknownTarget, Unreachable, Unsupported,
        };
        let [kind, code, value @ ..] = bytes;
        let service = [Service::Tunnel, Service::Rpc].into_iter().find(|it| *it as u8 == code);
        match (kind, service) {
            (UPLINK, _) => Self::Uplink,
            (CONNECT, Some(service)) => {
                Self::Connect(NodeId::new(u128::from_le_bytes(value)), service)
            }
            (ACCEPTED, _) => Self::Accepted,
            (REFUSED, _) => {
                let known = [UnknownCaller, UnknownTarget, NoUplink, Unreachable, Full];
                Self::Refused(known.into_iter().find(|it| *it as u8 == code).unwrap_or(Unsupported))
            }
            (DIAL_BACK, Some(service)) => Self::DialBack(value, service),
            (PING, _) => Self::Ping,
            _ => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests;
