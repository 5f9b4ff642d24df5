//! The commands that a manager accepts, with their replies and errors.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::{Advisory, Since};
use skep_base::id::{ConfigId, Id, NetworkId, NodeId, ResourceId, SecretId, ServiceId};
use skep_model::as_written::AsWritten;
use skep_model::cluster::ClusterSpec;
use skep_model::container::ReplicaCommand;
use skep_model::data_name::DataName;

use skep_model::network::NetworkSpec;
use skep_model::node::{NodeDescription, NodeSpec, Role};
use skep_model::payload::Annotations;
use skep_model::problem::Problem;
use skep_model::rollout::RolloutCommand;
use skep_model::spec_check::ValidSpec;
use skep_model::standby::StandbyCommand;
use skep_model::volume::ClaimCommand;
use skep_model::volume_move::MoveCommand;

use crate::view::View;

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
        annotations: Annotations,
    },
    /// Replaces a config's labels.
    LabelConfig {
        id: ConfigId,
        /// The version that the update is based on.
        version: u64,
        annotations: Annotations,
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
    ReleaseVolume(#[serde(serialize_with = "Since::<2>::variant")] DataName),
    /// Starts a volume move, or changes its phase.
    MoveVolume(#[serde(serialize_with = "Since::<5>::variant")] MoveCommand),
    /// Sets the node of a volume or bind source.
    ClaimData(#[serde(serialize_with = "Since::<7>::variant")] ClaimCommand),
    /// Adds, removes or promotes a standby copy, or restores from it.
    Standby(#[serde(serialize_with = "Since::<9>::variant")] StandbyCommand),
    /// Stops or starts one replica.
    Replica(#[serde(serialize_with = "Since::<11>::variant")] ReplicaCommand),
    /// Starts, aborts or ends the update of a project.
    Rollout(#[serde(serialize_with = "Since::<14>::variant")] RolloutCommand),
}

/// A secret or config to create.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Payload {
    /// Unique among those of its kind.
    pub name: String,
    pub annotations: Annotations,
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

/// Why a command is refused. `Display` is swarm's text, without its gRPC status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum CommandError {
    /// No such object; answered with 404.
    #[error("{0}")]
    NotFound(Problem),
    /// The name or port is taken; 409.
    #[error("{0}")]
    Conflict(Problem),
    /// The spec is invalid; 400.
    #[error("{0}")]
    Invalid(Problem),
    /// Unsupported, as in swarm; 501.
    #[error("{0}")]
    Unimplemented(Problem),
    /// The update is based on a stale version; 500 with swarm's text.
    #[error("update out of sequence")]
    OutOfSequence,
    /// The log cannot be written; nothing was changed; 507.
    #[error("{0}")]
    Storage(Problem),
    /// A limit of the manager is reached; nothing was changed; 503.
    #[error("{0}")]
    Busy(Problem),
    /// This manager does not lead; nothing was changed; ask the leader, if one is known; 503.
    #[error("The swarm does not have a leader.")]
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
    Precondition(Problem),
}

impl CommandError {
    /// The message with its remedy and its names. Its text is that of `Display`.
    #[must_use]
    pub fn problem(&self) -> Problem {
        match self {
            Self::NotFound(problem)
            | Self::Conflict(problem)
            | Self::Invalid(problem)
            | Self::Unimplemented(problem)
            | Self::Storage(problem)
            | Self::Busy(problem)
            | Self::Precondition(problem) => problem.clone(),
            Self::OutOfSequence | Self::NotLeader { .. } | Self::Unavailable => {
                Problem::new(self.to_string())
            }
        }
    }
}
