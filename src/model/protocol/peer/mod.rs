//! The TLS protocol between nodes: peer identities, calls and their authorization.
//!
//! Each connection carries one call. The caller sends [`Hello`] and receives [`Welcome`] or a
//! [`Refusal`]. These three formats never change, so that any two releases can report why they are
//! incompatible. Everything else uses the negotiated version. Raft, dispatcher and command payloads
//! are opaque bytes here, because they have their own codecs. `call.rs` has the table of calls and
//! `message.rs` the table of messages.
//!
//! **Invariant:** every frame kind has a size limit, and each call carries only its own kinds
//! ([`Call::allows_frame`]). An unauthenticated peer therefore cannot make a node buffer more than a
//! join needs.

mod call;
mod exec;
mod image;
mod logs;
mod message;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, BASE_LEVEL};
use skep_base::encoding::{FEATURE_LEVEL, OLDEST_LEVEL, OLDEST_RELEASE};
use skep_base::id::{ClusterId, NodeId};
use skep_base::time::Wall;

pub use self::call::Exchange;
pub use self::call::{Call, CallOrigin, Side};
pub use self::exec::{EXEC_BYTES_MAX, EXEC_UNACKED_CHUNKS_MAX};
pub use self::exec::{ExecFailure, ExecMessage, ExecRequest, WindowSize};
pub use self::image::{BASES_MAX, BlobRequest, LAYER_PATCH_LEVEL, LayerRequest};
pub use self::image::{ImageCommand, ImageRequest, ImageResponse, Source, Sources};
pub use self::logs::LOG_TASKS_MAX;
pub use self::logs::{LogsRequest, TaskLine};
pub use self::message::MEMBER_BYTES_MAX;
pub use self::message::{Message, kinds, limit};
use crate::node::{Availability, NodeState, Role};
use crate::security::join_token::RootDigest;
use crate::security::validity::ExpiryStatus;

/// The newest protocol version of this release. Each feature level adds one, so the handshake
/// gives both nodes the highest level that they share.
pub const PROTOCOL_NEWEST: u16 = protocol_version(FEATURE_LEVEL);

/// The oldest protocol version that this release accepts.
pub const PROTOCOL_OLDEST: u16 = protocol_version(OLDEST_LEVEL);

/// The protocol version of feature level 1.
const PROTOCOL_BASE: u16 = 3;

#[expect(clippy::cast_possible_truncation, reason = "a frame header has one byte for the level")]
const fn protocol_version(level: u32) -> u16 {
    PROTOCOL_BASE + (level - BASE_LEVEL) as u16
}

/// Maximum number of managers sent to a node; more would not be useful.
pub const MANAGERS_MAX: usize = 64;

/// The identity in a node's verified certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerIdentity {
    pub node: NodeId,
    pub role: Role,
    pub cluster: ClusterId,
    /// When the certificate expires.
    pub expires: Wall,
}

/// An authenticated caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caller {
    /// The identity in its certificate.
    pub identity: PeerIdentity,
    /// Whether the certificate is within its validity period.
    pub validity: ExpiryStatus,
    /// The node was removed from the cluster.
    pub removed: bool,
    /// The node is no longer a manager, regardless of its certificate.
    pub demoted: bool,
    /// Identifies the certificate that it presented.
    pub certificate: CertificateId,
}

/// Distinguishes successive certificates of one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateId {
    /// The issuing root.
    pub root: RootDigest,
    /// The start of its validity, in whole seconds.
    pub issued: Wall,
}

/// The caller's first frame. Its format never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The oldest protocol version that the caller supports.
    pub oldest: u16,
    /// The newest protocol version that the caller supports.
    pub newest: u16,
    /// [`Call::number`].
    pub call: u16,
}

impl Hello {
    /// The handshake of this release.
    #[must_use]
    pub const fn new(call: Call) -> Self {
        Self { oldest: PROTOCOL_OLDEST, newest: PROTOCOL_NEWEST, call: call.number() }
    }

    /// Negotiates the newest version that both sides support.
    ///
    /// # Errors
    /// Fails if they have no version in common.
    pub fn negotiate(&self) -> Result<Welcome, Refusal> {
        if self.newest < PROTOCOL_OLDEST {
            // The caller would describe `Refusal::Version` in its own words, which name no release.
            return Err(Refusal::Other(explain_unsupported("this node", "the other node")));
        }
        let version = self.newest.min(PROTOCOL_NEWEST);
        if version < self.oldest {
            return Err(Refusal::Version { oldest: PROTOCOL_OLDEST, newest: PROTOCOL_NEWEST });
        }
        Ok(Welcome { version })
    }
}

/// Accepts the call. Its format never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The negotiated protocol version.
    pub version: u16,
}

impl Welcome {
    /// The highest feature level that both nodes support.
    #[must_use]
    pub fn level(self) -> u32 {
        BASE_LEVEL + u32::from(self.version.min(PROTOCOL_NEWEST).saturating_sub(PROTOCOL_BASE))
    }
}

/// What a node tells the leader when it closes its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CloseReason {
    /// No notification.
    #[default]
    Silent,
    /// The daemon is restarting gracefully, and its tasks keep running.
    Restart,
    /// The host is shutting down along with its tasks, or the node is leaving the cluster.
    Shutdown,
}

/// A manager and where it was last reached. The address is a hint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerAddress {
    /// The node id that its certificate must contain.
    pub node: NodeId,
    /// `host:port`.
    pub address: String,
}

/// Why a call is refused. Its format never changes: new reasons use [`Self::Other`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// No common protocol version.
    #[error("{}", explain_versions(*oldest, *newest))]
    Version {
        /// The oldest version that the responder supports.
        oldest: u16,
        /// The newest version that the responder supports.
        newest: u16,
    },
    /// The responder does not support this call.
    #[error("the other node does not support this call (upgrade it)")]
    NoSuchCall,
    /// Only members may do this.
    #[error("this needs a certificate of the cluster (join it first)")]
    CertificateNeeded,
    /// Only managers may do this.
    #[error("this needs a manager's certificate")]
    ManagerNeeded,
    /// The caller was removed from the cluster.
    #[error("this node was removed from the swarm (leave it here too, and join again)")]
    Removed,
    /// The caller's certificate has expired: it may renew it and nothing else.
    #[error("the certificate of this node has expired (it is being renewed)")]
    Expired,
    /// The join token's secret is wrong or no longer valid.
    #[error(
        "the join token is not valid any more (print the current one with `skep join-token worker` \
         or `skep join-token manager` on a manager)"
    )]
    WrongSecret,
    /// Only the leader can do this.
    #[error("the other node is not the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<ManagerAddress>,
    },
    /// A limit was reached or there is currently no leader. A retry may succeed.
    #[error("the other node cannot do this now: {0}")]
    Busy(String),
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

/// Describes a responder that supports none of this release's protocol versions.
fn explain_versions(oldest: u16, newest: u16) -> String {
    if newest < PROTOCOL_OLDEST {
        return explain_unsupported("the other node", "this node");
    }
    format!(
        "the other node supports protocol versions {oldest} to {newest}, this node \
         {PROTOCOL_OLDEST} to {PROTOCOL_NEWEST} (upgrade the older of the two)"
    )
}

fn explain_unsupported(older: &str, newer: &str) -> String {
    format!(
        "{older} runs a release before skep {OLDEST_RELEASE}, with which {newer} cannot share a \
         swarm: upgrade {older} to {OLDEST_RELEASE} first (see 'skep help upgrading')"
    )
}

/// A join request from a node without a certificate. The secret determines its role.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The join token's secret.
    pub secret: u128,
    /// Certificate request (PKCS#10, DER). The node id derives from its key, so every retry uses
    /// the same one.
    pub csr: Vec<u8>,
    /// The advertised `host:port`. If the host is empty, the manager uses the source address.
    pub advertise: String,
    /// Whether tasks may run there.
    pub availability: Availability,
    /// The node's description, in the store's codec.
    pub description: Vec<u8>,
}

// Omits the secret, to keep it out of logs.
impl_debug!(Join { advertise, .. });

/// A new member's credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// Its certificate (DER), which contains its node id, role and cluster.
    pub certificate: Vec<u8>,
    /// The trusted roots (DER), the issuing one first.
    pub roots: Vec<Vec<u8>>,
    /// Manager addresses; at most [`MANAGERS_MAX`].
    pub managers: Vec<ManagerAddress>,
    /// Gossip keys. The first is used for encryption.
    pub gossip_keys: Vec<[u8; 32]>,
}

// Omits the keys.
impl_debug!(Joined { managers, .. });

/// A node's renewed certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewed {
    /// The certificate (DER).
    pub certificate: Vec<u8>,
    /// The trusted roots (DER), the issuing one first.
    pub roots: Vec<Vec<u8>>,
}

/// The registration that a node sends at the start of a session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registration {
    /// The node's description, in the store's codec.
    pub description: Vec<u8>,
    /// The advertised `host:port`. If the host is empty, the manager uses the source address.
    pub advertise: String,
    /// This is the first session since the daemon started, so a link failure was not the reason
    /// for the node's absence.
    #[serde(with = "Advisory::<2>")]
    pub restarted: bool,
    /// The highest fence that the node has accepted. It shows whether the store is older.
    #[serde(with = "Advisory::<7>")]
    pub fence: crate::cluster::Fence,
    /// A random number for each start of the daemon. It distinguishes clones behind one address.
    #[serde(with = "Advisory::<13>")]
    pub instance: u64,
}

/// A session update from the leader, other than assignments.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionUpdate {
    /// Manager addresses; at most [`MANAGERS_MAX`].
    Managers(Vec<ManagerAddress>),
    /// The trusted roots (DER), the issuing one first.
    Roots(Vec<Vec<u8>>),
    /// Gossip keys. The first is used for encryption.
    GossipKeys(Vec<[u8; 32]>),
    /// The node's role or the root changed, so it must renew its certificate now.
    Renew,
    /// Node states as the leader sees them, which managers show to users. Unlisted nodes are
    /// unchanged.
    States(Vec<(NodeId, NodeState)>),
    /// The cluster's feature level. A node of level 13 does not get it.
    FeatureLevel(u32),
}

impl std::fmt::Debug for SessionUpdate {
    /// Omits keys and certificates.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Managers(managers) => f.debug_tuple("Managers").field(managers).finish(),
            Self::Roots(roots) => write!(f, "Roots({})", roots.len()),
            Self::GossipKeys(keys) => write!(f, "GossipKeys({})", keys.len()),
            Self::Renew => f.write_str("Renew"),
            Self::FeatureLevel(level) => write!(f, "FeatureLevel({level})"),
            Self::States(states) => f.debug_tuple("States").field(states).finish(),
        }
    }
}

#[cfg(test)]
mod tests;
