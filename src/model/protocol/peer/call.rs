//! The table of node-to-node calls. Authorization, frame filtering, timeouts and connection limits
//! all derive from it.
//!
//! To add a call, add a row to `calls!`, declare its messages in `message.rs` and their frame kinds
//! in `model::encoding::wire`, and handle it in `daemon::rpc`. `host::peers` needs no change.

use skep_base::encoding::wire::Kind;

use super::message::kinds;
use super::{Caller, Refusal};
use crate::node::Role;
use crate::security::validity::ExpiryStatus;

/// One row of the table.
struct CallSpec {
    /// Identifies the call in `Hello`. Numbers are never reused.
    number: u16,
    access: Access,
    /// The frame kinds that the caller may send.
    requests: &'static [Kind],
    /// The frame kinds that the responder may send, in addition to a refusal.
    responses: &'static [Kind],
    exchange: Exchange,
    origin: CallOrigin,
}

/// Who may make a call.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// Any peer, regardless of a previous identity. The request itself carries a secret.
    Anyone,
    /// A node of the cluster, even with an expired certificate.
    MemberEvenIfExpired,
    /// A node of the cluster.
    Member,
    /// A manager that has not been demoted.
    Manager,
}

/// The message pattern of a call, which determines its timeouts and pings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exchange {
    /// One request and one response.
    Single,
    /// Any number of messages, without pings.
    Stream,
    /// A one-way stream. The caller pings while it is idle, and the responder does not reply.
    StreamWithKeepAlive,
    /// A two-way stream. The caller pings periodically, and the responder replies to each ping.
    StreamWithHeartbeat,
}

/// On whose behalf a node calls. Each origin has its own connection limit, so that user requests
/// cannot starve the daemon's calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallOrigin {
    Daemon,
    User,
}

/// One side of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The side that dialed.
    Caller,
    /// The side that accepted.
    Responder,
}

/// Generates [`Call`] from rows of `Variant { fields of CallSpec }`.
macro_rules! calls {
    ($($(#[$doc:meta])* $call:ident { $($fields:tt)* })*) => {
        /// The purpose of a connection.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Call {
            $($(#[$doc])* $call,)*
        }

        impl Call {
            pub(super) const ALL: [Self; [$(Call::$call),*].len()] = [$(Self::$call),*];

            const fn spec(self) -> &'static CallSpec {
                match self {
                    $(Self::$call => &CallSpec { $($fields)* },)*
                }
            }
        }
    };
}

calls! {
    /// A node without a certificate requests one, using a join token's secret.
    Join {
        number: 1,
        access: Access::Anyone,
        requests: &[kinds::PEER_JOIN],
        responses: &[kinds::PEER_JOINED],
        exchange: Exchange::Single,
        origin: CallOrigin::Daemon,
    }
    /// A node renews its certificate.
    Renew {
        number: 2,
        access: Access::MemberEvenIfExpired,
        requests: &[kinds::PEER_RENEW],
        responses: &[kinds::PEER_RENEWED],
        exchange: Exchange::Single,
        origin: CallOrigin::Daemon,
    }
    /// A manager sends Raft messages to another, one-way and in order.
    Raft {
        number: 3,
        access: Access::Manager,
        requests: &[kinds::PEER_RAFT, kinds::PEER_PING],
        responses: &[],
        exchange: Exchange::StreamWithKeepAlive,
        origin: CallOrigin::Daemon,
    }
    /// A node receives assignments from the leader and sends reports.
    Session {
        number: 4,
        access: Access::Member,
        requests: &[
            kinds::PEER_REGISTER,
            kinds::PEER_PART,
            kinds::PEER_REPORT,
            kinds::PEER_PING,
            kinds::PEER_PING_INTERVAL,
            kinds::PEER_LOAD,
            kinds::PEER_RESTARTING,
            kinds::PEER_SHUTTING_DOWN,
        ],
        responses: &[
            kinds::PEER_PART,
            kinds::PEER_ASSIGN,
            kinds::PEER_MESH,
            kinds::PEER_SESSION_UPDATE,
            kinds::PEER_PONG,
        ],
        exchange: Exchange::StreamWithHeartbeat,
        origin: CallOrigin::Daemon,
    }
    /// A manager forwards commands to the leader, one at a time.
    Forward {
        number: 5,
        access: Access::Manager,
        requests: &[kinds::PEER_FORWARD],
        responses: &[kinds::PEER_FORWARDED],
        exchange: Exchange::Stream,
        origin: CallOrigin::Daemon,
    }
    /// A manager reads logs of a node's tasks.
    Logs {
        number: 16,
        access: Access::Manager,
        requests: &[kinds::PEER_LOGS_REQUEST],
        responses: &[kinds::PEER_LOGS, kinds::PEER_LOGS_END],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
    /// A manager's user runs a process in a container of a node.
    Exec {
        number: 17,
        access: Access::Manager,
        requests: &[kinds::PEER_EXEC_REQUEST, kinds::PEER_EXEC],
        responses: &[kinds::PEER_EXEC],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
    /// A worker asks a manager which of its unused volumes services refer to. The manager responds
    /// after a linearizable read. Without a response, `volume prune` removes nothing.
    Volumes {
        number: 18,
        access: Access::Member,
        requests: &[kinds::PEER_VOLUME_NAMES],
        responses: &[kinds::PEER_VOLUME_NAMES],
        exchange: Exchange::Single,
        origin: CallOrigin::User,
    }
    /// A worker under disk pressure asks a manager which of its images the cluster needs.
    ImageUses {
        number: 24,
        access: Access::Member,
        requests: &[kinds::PEER_IMAGE_NAMES],
        responses: &[kinds::PEER_IMAGE_USES],
        exchange: Exchange::Single,
        origin: CallOrigin::User,
    }
    /// A manager asks whether tasks run a stale image, because a tag without a digest can refer to
    /// a different image on each node.
    Images {
        number: 19,
        access: Access::Manager,
        requests: &[kinds::PEER_CHECK_IMAGES],
        responses: &[kinds::PEER_IMAGES_STALE],
        exchange: Exchange::Single,
        origin: CallOrigin::User,
    }
    /// A manager asks who uses an address on a node's subnet, to validate a floating IP or to find
    /// its holder.
    ProbeAddress {
        number: 34,
        access: Access::Manager,
        requests: &[kinds::PEER_PROBE_ADDRESS],
        responses: &[kinds::PEER_ADDRESS_PROBED],
        exchange: Exchange::Single,
        origin: CallOrigin::User,
    }
    /// The leader of a restored cluster reads a node's tasks.
    LocalState {
        number: 30,
        access: Access::Manager,
        requests: &[kinds::PEER_LOCAL_STATE_REQUEST],
        responses: &[kinds::PEER_PART],
        exchange: Exchange::Stream,
        origin: CallOrigin::Daemon,
    }
    /// An outbound-only worker connects to the leader of a restored cluster, which then reads its
    /// tasks as in [`Call::LocalState`].
    OfferLocalState {
        number: 37,
        access: Access::Member,
        requests: &[kinds::PEER_PART, kinds::PEER_REFUSED],
        responses: &[kinds::PEER_LOCAL_STATE_REQUEST],
        exchange: Exchange::Stream,
        origin: CallOrigin::Daemon,
    }
    /// A worker finds out whether a manager can connect to it.
    Reachability {
        number: 36,
        access: Access::Member,
        requests: &[kinds::PEER_DIAL_BACK],
        responses: &[kinds::PEER_DIAL_BACK_RESULT],
        exchange: Exchange::Single,
        origin: CallOrigin::Daemon,
    }
    /// A node that shuts down has the leader copy its last writes to the standbys.
    LastRounds {
        number: 41,
        access: Access::Member,
        requests: &[kinds::PEER_LAST_ROUNDS],
        responses: &[kinds::PEER_LAST_ROUNDS_ENDED],
        exchange: Exchange::Single,
        origin: CallOrigin::Daemon,
    }
    /// A manager forwards an API request. The HTTP bytes travel as the data of an exec session, and
    /// `Exited` ends the stream.
    Api {
        number: 20,
        access: Access::Manager,
        requests: &[kinds::PEER_EXEC],
        responses: &[kinds::PEER_EXEC],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
    /// A manager lists a node's images, lets another node read one, or has the node fetch one.
    Inventory {
        number: 21,
        access: Access::Manager,
        requests: &[kinds::PEER_IMAGE_COMMAND],
        responses: &[kinds::PEER_INVENTORY, kinds::PEER_PING],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
    /// A node asks the leader where and when to fetch an image that is assigned to it.
    Locate {
        number: 22,
        access: Access::Member,
        requests: &[kinds::PEER_IMAGE_REQUEST],
        responses: &[kinds::PEER_IMAGE_RESPONSE],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
    /// A node reads a blob of an image that the responder has offered to it.
    Blob {
        number: 23,
        access: Access::Member,
        requests: &[kinds::PEER_BLOB_REQUEST, kinds::PEER_LAYER_REQUEST, kinds::PEER_EXEC],
        responses: &[kinds::PEER_EXEC],
        exchange: Exchange::Stream,
        origin: CallOrigin::User,
    }
}

impl Call {
    /// The call's number in [`Hello`](super::Hello).
    #[must_use]
    pub const fn number(self) -> u16 {
        self.spec().number
    }

    /// The call with this number.
    #[must_use]
    pub fn from_number(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|call| call.number() == number)
    }

    /// The call's message pattern.
    #[must_use]
    pub const fn exchange(self) -> Exchange {
        self.spec().exchange
    }

    /// The connection limit that the call counts against.
    #[must_use]
    pub const fn origin(self) -> CallOrigin {
        self.spec().origin
    }

    /// Whether only managers may make the call.
    #[must_use]
    pub fn requires_manager(self) -> bool {
        self.spec().access == Access::Manager
    }

    /// Authorizes the call. Checked for every connection.
    ///
    /// # Errors
    /// Returns the refusal to send to the caller.
    pub fn authorize(self, caller: Option<&Caller>) -> Result<(), Refusal> {
        let access = self.spec().access;
        if access == Access::Anyone {
            return Ok(());
        }
        let caller = caller.ok_or(Refusal::CertificateNeeded)?;
        if caller.removed {
            return Err(Refusal::Removed);
        }
        // A manager holds the root key, so its certificate's expiry protects nothing. Also, managers
        // that were all offline for long must call each other to elect the leader that renews
        // certificates.
        let is_manager = caller.identity.role == Role::Manager;
        let expired = caller.validity == ExpiryStatus::Expired && !is_manager;
        if expired && access != Access::MemberEvenIfExpired {
            return Err(Refusal::Expired);
        }
        if access == Access::Manager && (!is_manager || caller.demoted) {
            return Err(Refusal::ManagerNeeded);
        }
        Ok(())
    }

    /// Whether this side may send this kind of frame in this call. A refusal ends any call.
    #[must_use]
    pub fn allows_frame(self, kind: Kind, from: Side) -> bool {
        match from {
            Side::Caller => self.spec().requests.contains(&kind),
            Side::Responder => kind == kinds::PEER_REFUSED || self.spec().responses.contains(&kind),
        }
    }
}
