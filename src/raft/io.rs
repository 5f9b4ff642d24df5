//! Inputs, outputs, messages and configuration of the Raft state machine.
//!
//! **Durability.** Every [`Output::Persist`] carries a sequential [`Ticket`], and writes are
//! performed in that order. The state machine holds back messages that depend on a write (append
//! and vote acknowledgements) until [`Input::Persisted`] covers it. Heartbeats, the leader's
//! appends, pre-votes and reads depend on none. Any [`Output::Send`] can therefore be sent
//! immediately.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::HardState;
use skep_base::id::{NodeId, RequestId};
use skep_base::time::Span;

/// Size limit of a message, including its entries or snapshot chunk.
pub const MESSAGE_BYTES_MAX: usize = 1 << 20;

/// Largest proposal. One entry may be larger than [`MESSAGE_BYTES_MAX`]: it then travels alone.
pub const PROPOSAL_BYTES_MAX: usize = 3 << 19;

/// Maximum number of members, including learners.
pub const MEMBERS_MAX: usize = 15;

/// A write's sequence number. Writes become durable in this order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(pub u64);

/// The Raft membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Members {
    pub voters: BTreeSet<NodeId>,
    /// Non-voting members that are catching up.
    pub learners: BTreeSet<NodeId>,
}

/// What an entry holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Payload {
    /// A new leader's no-op entry.
    Noop,
    /// A membership change. It takes effect when appended, not when committed.
    Members(Members),
    /// An opaque command for the store.
    Command(Arc<[u8]>),
}

/// One entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Log index, starting at 1.
    pub index: u64,
    /// Term of the leader that appended it.
    pub term: u64,
    pub payload: Payload,
}

/// A snapshot of the store and the membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// Last index that it holds.
    pub index: u64,
    /// Term of the entry at that index.
    pub term: u64,
    /// The members as of that index.
    pub members: Members,
    /// The encoded store; opaque here.
    pub data: Arc<[u8]>,
}

/// A Raft message. Its encoding is frozen once released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    /// The sender's cluster epoch, raised on recovery from quorum loss. A member that sees a higher
    /// epoch is removed ([`Output::Removed`]); a sender with a lower one is notified.
    pub epoch: u64,
    /// The sender's term. In a pre-vote request, the term that it would campaign in.
    pub term: u64,
    pub body: Body,
}

/// The content of a Raft message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Body {
    /// A vote or pre-vote request.
    Vote {
        /// A pre-vote, which changes no state (thesis 9.6).
        pre: bool,
        /// Part of a leadership transfer, so the leader lease does not apply.
        transfer: bool,
        /// Last entry of the candidate's log.
        last_index: u64,
        /// That entry's term.
        last_term: u64,
    },
    /// The response to `Vote`.
    VoteReply {
        /// Whether it responds to a pre-vote.
        pre: bool,
        granted: bool,
        /// The voter's log is possibly truncated and may lack acknowledged entries. Its vote counts
        /// only in a unanimous election, where the longest log wins and no entry that survives on
        /// any disk is lost.
        maybe_truncated: bool,
    },
    /// Entries after `previous_index`; empty in a probe.
    Append {
        /// Index before the first entry.
        previous_index: u64,
        /// Its term.
        previous_term: u64,
        /// Entries with consecutive indexes.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: u64,
    },
    /// All entries through `index` are durable and match the leader's.
    AppendOk {
        /// Last such index.
        index: u64,
    },
    /// The previous entry is missing or has a different term.
    AppendRejected {
        /// `previous_index` that was refused.
        rejected: u64,
        /// The last index that may match; the leader retries from there.
        hint_index: u64,
        /// Term at `hint_index`.
        hint_term: u64,
    },
    /// The leader's heartbeat.
    Heartbeat {
        /// Committed and known to be in the receiver's log.
        commit: u64,
        /// The leader's last index. A member with a truncated log must reach it before it votes
        /// normally again, since it bounds everything that the member acknowledged.
        last: u64,
        /// Id of the newest read that awaits leadership confirmation, or 0.
        read: u64,
    },
    /// The response to `Heartbeat`.
    HeartbeatReply {
        /// Echoed from the heartbeat.
        read: u64,
    },
    /// A snapshot chunk.
    Snapshot {
        /// Last index that the snapshot holds.
        index: u64,
        /// That entry's term.
        term: u64,
        /// The membership at that index.
        members: Members,
        /// Byte offset of the chunk.
        offset: u64,
        /// Length of the whole snapshot.
        total: u64,
        /// CRC-32 of the whole snapshot, so that chunks of different snapshots are never combined.
        checksum: u32,
        /// The chunk's bytes.
        chunk: Vec<u8>,
    },
    /// Snapshot progress. `offset` equals `total` once the snapshot is durable.
    SnapshotReply {
        /// The snapshot's index.
        index: u64,
        /// The next byte expected.
        offset: u64,
    },
    /// A follower's read index request.
    Read {
        /// Request id, chosen by the follower.
        id: u64,
    },
    /// The read may be served once `index` is applied.
    ReadReply {
        /// Id from the request.
        id: u64,
        /// The read index.
        index: u64,
    },
    /// Campaign at once: leadership is handed over (thesis 3.10).
    TimeoutNow,
    /// The response to any message from an obsolete epoch.
    StaleEpoch,
}

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// The machine's `deadline()` has passed.
    Tick,
    /// A message from a member, authenticated by its certificate.
    Message { from: NodeId, message: Message },
    /// Every write through this one is durable.
    Persisted { ticket: Ticket },
    /// This write and all later ones issued before this input did not and will not reach the log.
    PersistFailed {
        /// The first one that was refused.
        ticket: Ticket,
    },
    /// A peer has a new address or has reconnected: retry without waiting for a deadline.
    Reachable { peer: NodeId },
}

/// An action for the caller to perform, in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Make this durable: one write, answered by [`Input::Persisted`] or [`Input::PersistFailed`].
    Persist { ticket: Ticket, write: Write },
    /// Send a message to a member.
    Send { to: NodeId, message: Message },
    /// Committed entries, each delivered once and in order.
    Committed {
        /// Entries with consecutive indexes.
        entries: Vec<Entry>,
    },
    /// The leader's snapshot is durable: replace the store with it.
    Restored { snapshot: Snapshot },
    /// This member became leader. Its first entry is at `index`.
    BecameLeader {
        term: u64,
        /// Index of the entry that must be committed before anything is decided.
        index: u64,
    },
    /// This member is not the leader.
    BecameFollower {
        term: u64,
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// A read may be answered once this index is applied.
    ReadReady {
        request: RequestId,
        /// The read index.
        index: u64,
    },
    /// A read cannot be answered: there is no leader, or it changed.
    ReadFailed { request: RequestId },
    /// A follower needs compacted entries: call `Raft::send_snapshot` with a snapshot at the
    /// applied index.
    SnapshotNeeded { peer: NodeId },
    /// A learner has caught up and may be promoted.
    CaughtUp { peer: NodeId },
    /// This member was removed, or the cluster has moved to a newer epoch without it.
    Removed,
}

/// An atomic write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Write {
    /// Log entries and hard state.
    Log {
        /// Term, vote, commit, where they changed.
        hard_state: Option<HardState>,
        /// Entries with consecutive indexes. If the first index already exists, it and all later entries are replaced.
        entries: Vec<Entry>,
        /// The entries that a truncation may have lost are restored ([`Recovered::truncated_after`]): clear
        /// the truncation marker.
        clears_truncation: bool,
    },
    /// A snapshot from the leader. The log is discarded unless it contains the snapshot's last
    /// entry.
    Snapshot {
        snapshot: Snapshot,
        /// Written with it.
        hard_state: HardState,
    },
}

/// Why a proposal is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This member does not lead.
    #[error("this manager is not the leader")]
    NotLeader,
    /// Leadership is being handed over.
    #[error("a leadership transfer is in progress")]
    Transferring,
    /// Too many bytes are uncommitted.
    #[error("too many uncommitted changes")]
    Full,
    /// Larger than [`PROPOSAL_BYTES_MAX`].
    #[error("the change has {0} bytes, the limit is {PROPOSAL_BYTES_MAX}")]
    TooLarge(usize),
    /// Another membership change, or this leader's first entry, is uncommitted.
    #[error("another change of the manager set is in progress")]
    ChangeInProgress,
    /// The change would leave fewer reachable voters than a quorum.
    #[error("the change may leave the managers without a quorum")]
    QuorumLost,
    /// The member is unknown, already present, or not caught up.
    #[error("the change has no effect, or the member has not caught up")]
    InvalidChange,
}

/// A membership change (thesis 4.1: one at a time).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberChange {
    /// A new learner.
    Add(NodeId),
    /// A learner that has caught up gets a vote.
    Promote(NodeId),
    /// A voter loses its vote and goes on as a learner.
    Demote(NodeId),
    /// Removes a member.
    Remove(NodeId),
}

/// A member's static configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// This member.
    pub id: NodeId,
    /// Seed for randomized timeouts.
    pub seed: [u8; 32],
    /// Epoch of the cluster as the store has it; `Raft::set_epoch` raises it.
    pub epoch: u64,
    /// [`Timing::default`] suits a LAN and an SD card.
    pub timing: Timing,
    /// Limit on uncommitted bytes.
    pub uncommitted_bytes_max: u64,
    /// Limit on bytes in flight to one follower.
    pub in_flight_bytes_max: u64,
}

/// Protocol intervals and timeouts. Slow links and disks add a margin to the election timeouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Heartbeat interval while a follower is behind or owes a response.
    pub heartbeat: Span,
    /// Heartbeat interval once all followers have responded and know the commit index.
    pub heartbeat_idle: Span,
    /// Minimum election timeout, and the length of the leader lease.
    pub election_min: Span,
    /// Maximum election timeout. Each wait is drawn at random from the range.
    pub election_max: Span,
    /// Minimum delay of a member's own campaign after it grants a vote or pre-vote.
    pub grant_min: Span,
    /// Maximum of that delay.
    pub grant_max: Span,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Span::from_millis(100),
            heartbeat_idle: Span::from_millis(250),
            election_min: Span::from_millis(500),
            election_max: Span::from_millis(800),
            grant_min: Span::from_millis(50),
            grant_max: Span::from_millis(150),
        }
    }
}

/// The state recovered from disk.
#[derive(Clone, Debug, Default)]
pub struct Recovered {
    /// Term, vote and commit.
    pub hard_state: HardState,
    /// The newest snapshot.
    pub snapshot: Option<Snapshot>,
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
    /// The log was truncated after this index. Unless it is the only voter, the member's vote
    /// counts only in a unanimous election until it holds the leader's last entry as of first
    /// contact.
    pub truncated_after: Option<u64>,
}

/// Why a recovered log is unusable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoverError {
    /// Entries are not consecutive.
    #[error("gap in the log: expected entry {expected}, found {found}")]
    Gap {
        /// The expected index.
        expected: u64,
        /// The actual index.
        found: u64,
    },
    /// An entry's term is lower than the one before it, or higher than the newest that was seen.
    #[error("log entry {index} has invalid term {term}")]
    Term {
        /// Its index.
        index: u64,
        /// Its term.
        term: u64,
    },
}
