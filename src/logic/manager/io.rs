//! Inputs and outputs of the manager state machine.
//!
//! **Ordering.** The caller performs outputs in order and delays none. The state machine itself
//! withholds anything that must wait for a disk: it emits the [`Output::Reply`] to a write only
//! after a quorum has persisted the entry, and a vote only after it is persisted locally.

use std::collections::BTreeMap;

use skep_base::id::{NodeId, RequestId};
use skep_base::time::Time;
use skep_model::load::NodeLoad;
use skep_model::node::{NodeDescription, NodeState};
use skep_raft::io as raft;
use skep_raft::io::{Snapshot, Ticket, Write};

pub use super::recover::Config;
use crate::command::{Command, CommandError, Reply};
use crate::mesh;
use crate::worker_protocol::{Assignments, Report};

/// An event for the manager.
#[derive(Clone, Debug)]
pub enum Input {
    /// The manager's `deadline()` has passed.
    Tick,
    /// A client request, which gets exactly one [`Output::Reply`].
    Command {
        /// Matches the reply to the request, and makes retried writes idempotent.
        request: RequestId,
        command: Command,
    },
    /// A Raft message from another manager, authenticated by its certificate.
    Peer { from: NodeId, message: raft::Message },
    /// Another manager became reachable.
    Reachable { peer: NodeId },
    /// All writes up to and including this ticket are durable.
    Persisted { ticket: Ticket },
    /// The disk is full or broken. This write and all later ones emitted before this input were
    /// discarded.
    PersistFailed {
        /// The first rejected write.
        ticket: Ticket,
        /// The disk's error message.
        reason: String,
    },
    /// A snapshot through this index is durable; the log below it is gone.
    SnapshotSaved {
        /// Last index that the snapshot holds.
        index: u64,
    },
    /// A snapshot could not be saved: it is tried again when the log has grown further.
    SnapshotFailed {
        /// Last index that it would have held.
        index: u64,
    },
    /// The process is shutting down. Leadership is transferred to another manager, if any.
    Stopping,
    /// A worker opened a session and needs its full assignments.
    WorkerJoined {
        node: NodeId,
        description: NodeDescription,
        /// The highest feature level that the worker supports.
        feature_level: u32,
    },
    /// A node's description changed during its session.
    DescriptionChanged { node: NodeId, description: NodeDescription },
    /// A worker's session ended.
    WorkerLeft { node: NodeId },
    /// A worker responded in its session at `at`. Only extends the time for which its tasks with
    /// [`OnDisconnect::Stop`](skep_model::service::OnDisconnect) are assumed to be running.
    WorkerResponded { node: NodeId, at: Time },
    /// The memory and disk usage of nodes, for the scheduler.
    Loads(BTreeMap<NodeId, NodeLoad>),
    /// The node that is about to be reported as Down is late. Its tasks wait for it until this time.
    NodeLate { node: NodeId, until: Time },
    /// A node's state, as derived from sessions and gossip.
    Health { node: NodeId, state: NodeState },
    /// A node announced that it shuts down or leaves: it is down, and no failover delay applies.
    NodeShutDown { node: NodeId },
    /// A node's next session is the first since its daemon started.
    NodeRestarted { node: NodeId },
    /// The leader has read the tasks of a node that may be ahead of the store.
    NodeReturned(Box<crate::restore::ReturningNode>),
    /// A worker reports on its tasks.
    Report { node: NodeId, report: Report },
}

/// An action for the caller to perform.
#[derive(Clone, Debug)]
pub enum Output {
    /// Persist this write. Use one write and one fdatasync for a whole batch of outputs.
    Persist {
        /// A sequence number, incremented for each write.
        ticket: Ticket,
        write: Write,
        /// The write frees space, so it may use the log's reserve on a full disk.
        urgent: bool,
    },
    /// Save a snapshot, then drop the log below it; answered by [`Input::SnapshotSaved`].
    SaveSnapshot {
        /// State and members at its index.
        snapshot: Snapshot,
    },
    /// Send a Raft message to another manager. May be lost.
    Send { to: NodeId, message: raft::Message },
    /// The known leader changed.
    Leader {
        term: u64,
        /// `None` if no leader is known.
        leader: Option<NodeId>,
    },
    /// This node is no longer a manager and must drop its state.
    Removed,
    /// The log contains data that this release cannot read, so the process must exit. Emitted once,
    /// after which the state machine does nothing.
    Fatal { reason: String },
    /// The reply to a command.
    Reply { request: RequestId, reply: Result<Reply, CommandError> },
    /// Send assignments to a worker.
    Assign { node: NodeId, assignments: Assignments },
    /// Send service discovery and routing records to a node.
    Mesh { node: NodeId, update: mesh::Update },
}
