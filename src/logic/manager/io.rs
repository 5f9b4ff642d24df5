//! Inputs and outputs of the manager state machine.
//!
//! **Ordering.** The caller performs outputs in order and delays none. The state machine itself
//! withholds anything that must wait for a disk: it emits the [`Output::Reply`] to a write only
//! after a quorum has persisted the entry, and a vote only after it is persisted locally.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::collections::{BTreeMap, BTreeSet};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{
    ConfigId, Id, NetworkId, NodeId, RequestId, ResourceId, SecretId, ServiceId, TaskId,
};
use skep_base::time::Time;
use skep_model::as_written::AsWritten;
use skep_model::cluster::Fence;
use skep_model::cluster::{Cluster, ClusterSpec};
use skep_model::container::ReplicaCommand;
use skep_model::dispatcher::Dispatcher;
use skep_model::error_code::NO_LEADER_ADVICE;
use skep_model::load::NodeLoad;
use skep_model::network::{Network, NetworkSpec};
use skep_model::node::{Node, NodeDescription, NodeSpec, NodeState, Role};
use skep_model::payload;
use skep_model::protocol::delivery::{Delivery, Key};
use skep_model::resource::Resource;
use skep_model::service::{Labels, Service};
use skep_model::spec_check::ValidSpec;
use skep_model::standby::{Standby, StandbyCommand};
use skep_model::task::{Task, TaskStatus};
use skep_model::volume::ClaimCommand;
use skep_model::volume_copy::Claims;
use skep_model::volume_move::{MoveCommand, VolumeMove};
use skep_raft::io as raft;
use skep_raft::io::{Snapshot, Ticket, Write};

pub use super::recover::Config;
use crate::mesh;
use crate::volume_record::VolumeRecord;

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

/// A worker's report on its tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// New statuses, oldest first.
    pub statuses: Vec<(TaskId, TaskStatus)>,
    /// Exited tasks that retain only their log and exit record. Their addresses are released.
    pub cleaned: Vec<TaskId>,
    /// Tasks that the worker has fully removed. Their addresses are released.
    pub removed: Vec<TaskId>,
    /// Tasks that exited while the worker was disconnected, with the successors that it created.
    pub adopted: Vec<Adopted>,
    /// Secrets and configs that the worker lacks. The leader responds in [`Assignments::delivery`].
    #[serde(with = "Advisory::<3>")]
    pub requested: Vec<Key>,
}

/// A task that exited while its worker was disconnected, and the successors that the worker created
/// itself. The worker reports this chain instead of the base task's status, at the start of a
/// session and on every change, until the manager decides:
///
/// - Assignments that include `task` adopt it. The adopting entry moves the base's addresses to the
///   successor.
/// - The chain is rejected if `task` is listed as removed, or if the base is no longer desired
///   running or is missing from a complete set. The worker then stops and removes the whole chain,
///   and afterwards reports the base's addresses as free.
///
/// Until then `task` keeps running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Adopted {
    /// The task that the manager knows.
    pub base: TaskId,
    /// The base's final status, or `None` if the worker no longer has it.
    pub status: Option<TaskStatus>,
    /// The most recent exited successors, oldest first. They differ from `task` only in id and
    /// status.
    pub ended: Vec<(TaskId, TaskStatus)>,
    /// The newest successor, with its status. Usually running, but it may have exited.
    pub task: Task,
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

/// The tasks that a worker should run, as a full set or a delta.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Assignments {
    /// Increases monotonically. A worker rejects assignments with a lower fence than its current
    /// one.
    pub fence: Fence,
    /// If true, `tasks` is the full set and all other tasks must be removed.
    pub complete: bool,
    /// New or changed tasks.
    pub tasks: Vec<Arc<Task>>,
    /// Tasks to remove, including their logs and exit records.
    pub removed: Vec<TaskId>,
    /// Networks that its tasks are on.
    pub networks: Vec<Arc<Network>>,
    /// Secrets, configs and registry credentials.
    #[serde(with = "Advisory::<3>")]
    pub delivery: Delivery,
    /// All claims on the node's copies, in a complete set and whenever they have changed.
    #[serde(with = "Advisory::<7>")]
    pub claims: Option<Claims>,
}

/// A request to a manager.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Command {
    /// Creates a service.
    CreateService { spec: Box<ValidSpec> },
    /// Replaces a service's spec.
    UpdateService {
        id: ServiceId,
        /// The version that the new spec is based on.
        version: u64,
        /// The new spec, or `None` to roll back to the previous one.
        spec: Option<Box<ValidSpec>>,
    },
    /// Removes a service and its tasks.
    RemoveService { id: ServiceId },
    /// Adds a node as active, or updates a node that rejoined with another address.
    AddNode {
        id: NodeId,
        description: Box<NodeDescription>,
        /// The role that its join token grants.
        role: Role,
        /// The node's advertised address, without a port.
        address: String,
        /// `host:port` of its manager, if it runs one.
        manager: Option<String>,
    },
    /// Replaces a node's spec: labels, role and availability.
    UpdateNode {
        id: NodeId,
        /// The version that the new spec is based on.
        version: u64,
        spec: NodeSpec,
    },
    /// Removes a node that is down, or with `force` any node that is not a manager.
    RemoveNode { id: NodeId, force: bool },
    /// Creates a secret.
    CreateSecret(Box<Payload>),
    /// Creates a config.
    CreateConfig(Box<Payload>),
    /// Replaces a secret's labels.
    LabelSecret {
        id: SecretId,
        /// The version that the update is based on.
        version: u64,
        labels: Labels,
    },
    /// Replaces a config's labels.
    LabelConfig {
        id: ConfigId,
        /// The version that the update is based on.
        version: u64,
        labels: Labels,
    },
    /// Removes a secret that no service uses.
    RemoveSecret { id: SecretId },
    /// Removes a config that no service uses.
    RemoveConfig { id: ConfigId },
    /// Creates or replaces the resource with this kind and name.
    SetResource {
        /// A type name chosen by the resource's users.
        kind: String,
        /// Unique among those of its kind.
        name: String,
        payload: Vec<u8>,
    },
    /// Removes a resource.
    RemoveResource { id: ResourceId },
    /// Transfers leadership to `to`, or else to the most up-to-date manager.
    Transfer { to: Option<NodeId> },
    /// A linearizable read of all objects. Cheap, because the objects are shared.
    Read,
    /// Replaces the cluster spec.
    UpdateCluster {
        /// The version that the new spec is based on.
        version: u64,
        spec: Box<ClusterSpec>,
    },
    /// Replaces a resource only if it is still at `version`.
    ReplaceResource {
        /// A type name chosen by the resource's users.
        kind: String,
        /// Unique among those of its kind.
        name: String,
        version: u64,
        payload: Vec<u8>,
    },
    /// Creates a network.
    CreateNetwork(Box<NetworkSpec>),
    /// Removes a network that no service and no running task is on.
    RemoveNetwork { id: NetworkId },
    /// Raises the cluster to this feature level, which ends the rollback window.
    FinalizeUpgrade(#[serde(serialize_with = "Since::<2>::variant")] u32),
    /// Forgets where the data of the named volume is, so that its tasks may start elsewhere.
    ReleaseVolume(#[serde(serialize_with = "Since::<2>::variant")] String),
    /// Starts a volume move, or changes its phase.
    MoveVolume(#[serde(serialize_with = "Since::<5>::variant")] MoveCommand),
    /// Sets the node of a volume or bind source.
    ClaimData(#[serde(serialize_with = "Since::<7>::variant")] ClaimCommand),
    /// Adds, removes or promotes a standby copy, or restores from it.
    Standby(#[serde(serialize_with = "Since::<9>::variant")] StandbyCommand),
    /// Stops or starts one replica.
    Replica(#[serde(serialize_with = "Since::<11>::variant")] ReplicaCommand),
}

/// A secret or config to create.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// Unique among those of its kind.
    pub name: String,
    pub labels: Labels,
    pub data: Vec<u8>,
    /// Whether `data` is a template.
    pub templating: bool,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
}

// Omits the data, so that secrets are never logged.
impl_debug!(Payload { name, .. });

/// The result of a successful command.
#[derive(Clone, Debug)]
pub enum Reply {
    /// The object was created.
    Created { id: Id },
    /// The object was changed or removed.
    Done,
    /// The cluster's objects.
    View(Arc<View>),
}

/// The cluster's objects at one index, each table in id order.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// Index of the last applied entry.
    pub index: u64,
    pub cluster: Option<Arc<Cluster>>,
    /// The heartbeat setting.
    pub dispatcher: Dispatcher,
    /// This manager's node.
    pub node: Option<NodeId>,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The voting managers. A new manager catches up as a learner first.
    pub voters: BTreeSet<NodeId>,
    /// Nodes and their states.
    pub nodes: Vec<(Arc<Node>, NodeState)>,
    pub networks: Vec<Arc<Network>>,
    pub services: Vec<Arc<Service>>,
    /// Callers must omit the data when displaying a secret.
    pub secrets: Vec<Arc<payload::Secret>>,
    pub configs: Vec<Arc<payload::Config>>,
    /// Registry credentials ([`skep_model::security::registry_auth`]).
    pub registry_auths: Vec<Arc<Resource>>,
    /// The files of Compose projects ([`skep_model::engine::project`]), which may hold secrets.
    pub project_files: Vec<Arc<Resource>>,
    /// Each has an encoded [`ProjectRecord`](skep_model::project_record::ProjectRecord).
    pub projects: Vec<Arc<Resource>>,
    /// The encoded [`TagRecord`](skep_model::image::tag_record::TagRecord), if there is one.
    pub image_tags: Option<Arc<Resource>>,
    /// Tasks, including statuses that are not yet logged.
    pub tasks: Vec<Arc<Task>>,
    /// Where the data of each claimed volume is, by the volume's name.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// Unfinished and recent volume moves, oldest first.
    pub volume_moves: Vec<VolumeMove>,
    pub standbys: Vec<Standby>,
}

impl View {
    /// Overwrites the states of the nodes that `states` lists.
    pub fn set_node_states(&mut self, states: &BTreeMap<NodeId, NodeState>) {
        for (node, state) in &mut self.nodes {
            *state = states.get(&node.id).copied().unwrap_or(*state);
        }
    }
}

/// The start of Swarm's error text for a cluster without a leader.
const NOT_LEADER: &str = "rpc error: code = Unknown desc = The swarm does not have a leader.";

/// Why a command is refused. `Display` is swarm's text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CommandError {
    /// No such object; answered with 404.
    #[error("{0}")]
    NotFound(String),
    /// The name or port is taken; 409.
    #[error("{0}")]
    Conflict(String),
    /// The spec is invalid; 400.
    #[error("{0}")]
    Invalid(String),
    /// Unsupported, as in swarm; 501.
    #[error("{0}")]
    Unimplemented(String),
    /// The update is based on a stale version; 500 with swarm's text.
    #[error("rpc error: code = Unknown desc = update out of sequence")]
    OutOfSequence,
    /// The log cannot be written; nothing was changed; 507.
    #[error("{0}")]
    Storage(String),
    /// A limit of the manager is reached; nothing was changed; 503.
    #[error("{0}")]
    Busy(String),
    /// This manager does not lead; nothing was changed; ask the leader, if one is known; 503.
    #[error("{NOT_LEADER}{NO_LEADER_ADVICE}")]
    NotLeader {
        /// The leader, if known.
        leader: Option<NodeId>,
    },
    /// Leadership was lost with the change in flight, so the outcome is unknown. Retrying with the
    /// same request id is safe; 503.
    #[error("the leader was lost; the change may have been applied, so check before retrying")]
    Unavailable,
    /// A node cannot be changed or removed in the state that it is in; 500 or 400 as in swarm.
    #[error("{0}")]
    Precondition(String),
}
