//! The messages between the daemon and the proxy, and between an old proxy and a new one.
//!
//! Each packet of the seqpacket socket is one message: kind (u8), version (u8), length (u32, little
//! endian), then that many bytes of postcard. Released formats are frozen and [`schema`] extends
//! them; `tests/data/wire/control-v2.txt` holds the bytes. A message that does not decode exactly,
//! with no trailing bytes, is discarded and closes the connection.

use std::fmt;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use skep_base::encoding::FEATURE_LEVEL;
use skep_base::encoding::schema;
use skep_base::encoding::schema::BASE_LEVEL;
use skep_base::id::NodeId;

use crate::problem::Problem;
use crate::protocol::route::{
    LISTENERS_MAX, ListenKey, Listener, OVERLAY_MAX, OverlayKey, OverlayRoute,
};

pub mod parts;

/// The newest version of any kind.
pub(crate) const VERSION: u8 = 2;

/// The low bits of the version identify the layout. The others hold the feature level minus one.
const LAYOUT_BITS: u8 = 3;

/// Header size: kind, version and length.
pub(crate) const HEADER_BYTES: usize = 6;

/// Maximum packet size. One listener with all its backends fits.
pub const PACKET_BYTES_MAX: usize = 64 * 1024;

/// Maximum listening sockets handed over per packet; the kernel's limit is 253.
pub const HANDOVER_SOCKETS_MAX: usize = 128;

/// Maximum number of removed nodes sent to a proxy; the most recent ones are sent.
pub const REMOVED_MAX: usize = 2_048;

/// Maximum number of nodes in a counters response, so that it fits into one packet.
pub const PEERS_MAX: usize = 1_000;

/// Maximum length of a build name.
pub const BUILD_CHARS_MAX: usize = 64;

/// A message on the control socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message {
    /// Daemon to proxy: starts the handshake.
    Hello(Hello),
    /// Proxy to daemon: the handshake response.
    Welcome(Welcome),
    /// Daemon to proxy, or old proxy to new: a part of a table or of a delta.
    Change(Change),
    /// Proxy to daemon: the table is applied, except for the listed ports.
    Applied(Applied),
    /// Proxy to daemon: the request was rejected.
    Refused(Refused),
    /// Daemon to proxy: requests the counters.
    Query,
    /// Proxy to daemon: a part of the counters.
    Stats(Stats),
    /// Daemon to proxy: exit.
    Shutdown(Shutdown),
    /// Proxy to daemon: the proxy is exiting.
    Exiting,
    /// New proxy to old: requests the listening sockets.
    TakeOver(Hello),
    /// Old proxy to new: describes the sockets attached to this packet.
    SocketHandover(SocketHandover),
    /// New proxy to old: the new proxy is listening, so stop accepting and exit once drained.
    TakeOverDone,
    /// Daemon to proxy, or old proxy to new: this node's credentials for connections to other
    /// proxies.
    Identity(Identity),
    /// Daemon to proxy: requests the per-node counters.
    PeersQuery,
    /// Proxy to daemon: the per-node counters.
    Peers(Peers),
}

/// Identifies the sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// Name of the build; when it differs the daemon starts a new proxy that takes over.
    pub build: String,
}

/// The proxy's handshake response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The proxy's build name.
    pub build: String,
    /// The proxy's process id.
    pub pid: u32,
    /// Version of the current table, 0 before the first.
    pub version: u64,
}

/// One part of a full table (`full`) or of a delta from version `base`. The change is applied
/// atomically when the last part arrives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// This is a full table: listeners that it does not list are closed.
    pub full: bool,
    /// The version that the delta applies to; ignored when `full`.
    pub base: u64,
    /// The resulting version.
    pub version: u64,
    /// Which part this is, from 0.
    pub part: u32,
    /// How many parts there are.
    pub parts: u32,
    /// Listeners to add or to change.
    pub set: Vec<Listener>,
    /// Listeners to close.
    pub remove: Vec<ListenKey>,
    /// Overlay routes to add or to change.
    pub overlay_set: Vec<OverlayRoute>,
    /// Overlay routes to remove.
    pub overlay_remove: Vec<OverlayKey>,
}

/// Confirms that a table is applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    /// The table's version.
    pub version: u64,
    /// Ports that could not be opened, at most [`Applied::ERRORS_MAX`] of them.
    pub errors: Vec<PortError>,
    /// The number of further errors that are not listed.
    pub omitted: u32,
}

impl Applied {
    /// Maximum number of ports listed in one response.
    pub const ERRORS_MAX: usize = 512;
}

/// A port that could not be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortError {
    pub key: ListenKey,
    pub fault: PortFault,
}

/// Why a port is not open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PortFault {
    /// Another program listens there.
    InUse,
    /// The host does not have this address.
    NoSuchAddress,
    /// Permission denied.
    Forbidden,
    /// Any other error, by errno.
    Errno(i32),
}

impl PortError {
    #[must_use]
    pub fn problem(&self) -> Problem {
        let key = self.key;
        let cannot_open =
            |cause: &str| Problem::new(format!("port {key} cannot be opened: {cause}"));
        match self.fault {
            PortFault::InUse => {
                Problem::new(format!("port {key} is already in use by another program"))
                    .separated_by("; ")
                    .advise("stop it or publish another port")
            }
            PortFault::NoSuchAddress => cannot_open("this host does not have the address"),
            PortFault::Forbidden => cannot_open("permission denied"),
            PortFault::Errno(errno) => cannot_open(&format!("OS error {errno}")),
        }
    }
}

impl fmt::Display for PortError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.problem().fmt(f)
    }
}

/// A rejection. The request had no effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refused {
    pub reason: RefusalReason,
    /// The version of the current table.
    pub version: u64,
}

/// Why a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RefusalReason {
    /// The delta's base is not the current version. The sender must send the full table.
    VersionMismatch,
    /// The message does not decode or contains an invalid listener.
    Malformed,
    /// This proxy is being replaced or is draining.
    Draining,
    /// Too many control connections.
    Busy,
}

impl fmt::Display for RefusalReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::VersionMismatch => "its route table has a different version",
            Self::Malformed => "the message is malformed",
            Self::Draining => "it is being replaced",
            Self::Busy => "it has too many control connections",
        })
    }
}

/// A part of the counters; the totals are the same in each part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Which part this is, from 0.
    pub part: u32,
    /// How many parts there are.
    pub parts: u32,
    /// Process-wide counters.
    pub totals: Totals,
    /// Per-listener counters.
    pub routes: Vec<RouteStats>,
}

/// All counters of the proxy.
#[derive(Clone, Debug, Default)]
pub struct DataplaneStats {
    /// Process-wide counters.
    pub totals: Totals,
    /// Per-listener counters.
    pub routes: Vec<RouteStats>,
    /// Counters for connections to other nodes' proxies.
    pub peers: Vec<PeerStats>,
}

/// Counters of the whole proxy since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// TCP connections that are open.
    pub flows: u64,
    /// Active UDP sessions.
    pub sessions: u64,
    /// Times accepting paused because a limit was reached.
    pub pauses: u64,
    /// Times a flow switched to splicing.
    pub spliced: u64,
    /// Control messages that were refused.
    pub refused: u64,
}

/// Counters of one listener since it was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteStats {
    pub key: ListenKey,
    /// Why it is not open, when it is not.
    pub fault: Option<PortFault>,
    /// Open connections or active UDP sessions.
    pub active: u64,
    /// Connections accepted or UDP clients seen.
    pub total: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients.
    pub bytes_out: u64,
    /// Dials that failed.
    pub dial_failures: u64,
    /// Clients reset (or datagrams dropped) because no task responded.
    pub unserved: u64,
}

/// This node's TLS credentials and trust roots. The private key is sent only over the socket in the
/// exec root and is never written to disk.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// The node's certificate (DER).
    pub certificate: Vec<u8>,
    /// Its private key (PKCS#8).
    pub key: Vec<u8>,
    /// The roots that are trusted (DER).
    pub roots: Vec<Vec<u8>>,
    /// Removed nodes, at most [`REMOVED_MAX`]. They are rejected even with a valid certificate.
    pub removed: Vec<NodeId>,
}

impl_debug!(Identity { removed, .. });

/// The counters of the tunnels between nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peers {
    /// At most [`PEERS_MAX`].
    pub peers: Vec<PeerStats>,
}

/// Tunnel counters for one remote node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerStats {
    pub node: NodeId,
    /// Streams that its tasks accepted since this proxy started.
    pub accepted: u64,
    /// Streams to its tasks that are open or opening.
    pub streams: u64,
    /// Outgoing connections, including idle ones.
    pub outgoing: u64,
    /// Incoming connections.
    pub incoming: u64,
}

/// A request for the proxy to exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shutdown {
    /// Close the listeners and wait for open connections to finish, instead of aborting them.
    pub drain: bool,
}

/// Describes the sockets attached to the packet, in order. The first descriptor of the first packet
/// is the exec root's lock and has no key. In the last packet, descriptors after the sockets are
/// connections to proxies that are already draining.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketHandover {
    /// Which part this is, from 0.
    pub part: u32,
    /// How many parts there are.
    pub parts: u32,
    /// The listener of each socket.
    pub keys: Vec<ListenKey>,
}

/// Why a packet cannot be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// Shorter than the header.
    #[error("a control message of {0} bytes is too short")]
    Short(usize),
    /// Longer than [`PACKET_BYTES_MAX`].
    #[error("a control message of {0} bytes is too long")]
    Long(usize),
    /// An unknown kind.
    #[error("control message of unknown kind {0}")]
    Kind(u8),
    /// A version that this build does not support.
    #[error("control message of version {0}, this build supports {VERSION}")]
    Version(u8),
    /// The length in the header does not match the packet.
    #[error("control message length does not match its header")]
    Length,
    /// The body is invalid for its kind.
    #[error("control message of kind {0} is malformed")]
    Body(u8),
}

impl Message {
    const fn kind(&self) -> u8 {
        match self {
            Self::Hello(_) => 1,
            Self::Welcome(_) => 2,
            Self::Change(_) => 3,
            Self::Applied(_) => 4,
            Self::Refused(_) => 5,
            Self::Query => 6,
            Self::Stats(_) => 7,
            Self::Shutdown(_) => 8,
            Self::Exiting => 9,
            Self::TakeOver(_) => 10,
            Self::SocketHandover(_) => 11,
            Self::TakeOverDone => 12,
            Self::Identity(_) => 13,
            Self::PeersQuery => 14,
            Self::Peers(_) => 15,
        }
    }

    /// The layout version written for this kind.
    const fn version(&self) -> u8 {
        if matches!(self, Self::Change(_)) { 2 } else { 1 }
    }

    /// Encodes the message as a packet.
    ///
    /// # Errors
    /// Fails if the packet would exceed [`PACKET_BYTES_MAX`].
    pub fn encode(&self) -> Result<Vec<u8>, MessageError> {
        let body = match self {
            Self::Hello(body) | Self::TakeOver(body) => schema::encode(body, BASE_LEVEL),
            Self::Welcome(body) => schema::encode(body, BASE_LEVEL),
            Self::Change(body) => schema::encode(body, BASE_LEVEL),
            Self::Applied(body) => schema::encode(body, BASE_LEVEL),
            Self::Refused(body) => schema::encode(body, BASE_LEVEL),
            Self::Stats(body) => schema::encode(body, BASE_LEVEL),
            Self::Shutdown(body) => schema::encode(body, BASE_LEVEL),
            Self::SocketHandover(body) => schema::encode(body, BASE_LEVEL),
            Self::Identity(body) => schema::encode(body, BASE_LEVEL),
            Self::Peers(body) => schema::encode(body, BASE_LEVEL),
            Self::Query | Self::Exiting | Self::TakeOverDone | Self::PeersQuery => {
                schema::encode(&(), BASE_LEVEL)
            }
        }
        .map_err(|_bad| MessageError::Body(self.kind()))?;
        let high = u8::try_from((body.level - BASE_LEVEL) << LAYOUT_BITS);
        let version = high.map_err(|_range| MessageError::Body(self.kind()))? | self.version();
        let mut packet = [&[self.kind(), version, 0, 0, 0, 0], &body.bytes[..]].concat();
        let total = packet.len();
        let length =
            u32::try_from(total - HEADER_BYTES).map_err(|_over| MessageError::Long(total))?;
        if total > PACKET_BYTES_MAX {
            return Err(MessageError::Long(total));
        }
        packet[2..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
        Ok(packet)
    }

    /// Decodes a packet.
    ///
    /// # Errors
    /// Fails if the packet is malformed or has an unsupported version.
    pub fn decode(packet: &[u8]) -> Result<Self, MessageError> {
        if packet.len() > PACKET_BYTES_MAX {
            return Err(MessageError::Long(packet.len()));
        }
        let Some((&[kind, version, a, b, c, d], body)) = packet.split_first_chunk::<HEADER_BYTES>()
        else {
            return Err(MessageError::Short(packet.len()));
        };
        if usize::try_from(u32::from_le_bytes([a, b, c, d])) != Ok(body.len()) {
            return Err(MessageError::Length);
        }
        let level = BASE_LEVEL + u32::from(version >> LAYOUT_BITS);
        if level > FEATURE_LEVEL {
            return Err(MessageError::Version(version));
        }
        let version = version & ((1 << LAYOUT_BITS) - 1);
        let message = match kind {
            3 if version == 2 => Self::Change(decode_body(kind, level, body)?),
            1..=15 if kind == 3 || version != 1 => return Err(MessageError::Version(version)),
            1 => Self::Hello(decode_body(kind, level, body)?),
            2 => Self::Welcome(decode_body(kind, level, body)?),
            4 => Self::Applied(decode_body(kind, level, body)?),
            5 => Self::Refused(decode_body(kind, level, body)?),
            6 => decode_body(kind, level, body).map(|()| Self::Query)?,
            7 => Self::Stats(decode_body(kind, level, body)?),
            8 => Self::Shutdown(decode_body(kind, level, body)?),
            9 => decode_body(kind, level, body).map(|()| Self::Exiting)?,
            10 => Self::TakeOver(decode_body(kind, level, body)?),
            11 => Self::SocketHandover(decode_body(kind, level, body)?),
            12 => decode_body(kind, level, body).map(|()| Self::TakeOverDone)?,
            13 => Self::Identity(decode_body(kind, level, body)?),
            14 => decode_body(kind, level, body).map(|()| Self::PeersQuery)?,
            15 => Self::Peers(decode_body(kind, level, body)?),
            other => return Err(MessageError::Kind(other)),
        };
        if message.is_valid() { Ok(message) } else { Err(MessageError::Body(kind)) }
    }

    /// Checks the limits that the types do not enforce.
    fn is_valid(&self) -> bool {
        match self {
            Self::Hello(Hello { build })
            | Self::TakeOver(Hello { build })
            | Self::Welcome(Welcome { build, .. }) => build.chars().count() <= BUILD_CHARS_MAX,
            Self::Change(change) => {
                change.part < change.parts
                    && change.parts as usize <= LISTENERS_MAX * 2 + OVERLAY_MAX
                    && change.set.iter().all(|listener| listener.check().is_ok())
                    && change.overlay_set.iter().all(|route| route.check().is_ok())
            }
            Self::Stats(stats) => stats.part < stats.parts,
            Self::SocketHandover(handover) => {
                handover.part < handover.parts && handover.keys.len() <= HANDOVER_SOCKETS_MAX
            }
            Self::Applied(applied) => applied.errors.len() <= Applied::ERRORS_MAX,
            Self::Identity(identity) => identity.removed.len() <= REMOVED_MAX,
            Self::Peers(peers) => peers.peers.len() <= PEERS_MAX,
            Self::Refused(_)
            | Self::Query
            | Self::Shutdown(_)
            | Self::Exiting
            | Self::TakeOverDone
            | Self::PeersQuery => true,
        }
    }
}

/// Decodes all of `body`, rejecting trailing bytes.
fn decode_body<T: DeserializeOwned>(kind: u8, level: u32, body: &[u8]) -> Result<T, MessageError> {
    schema::decode(body, level).ok_or(MessageError::Body(kind))
}

#[cfg(test)]
mod tests;
