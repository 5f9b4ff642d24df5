//! The inputs and outputs of the [`Coordinator`](super::Coordinator).

use skep_base::id::NodeId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::FailureKind;
use skep_model::volume_move::Phase;

use crate::command::Command;
use crate::command::CommandError;
use crate::command::Reply;

/// An event for the coordinator. Each `id` is that of a move.
#[derive(Debug)]
pub enum Input {
    /// The deadline has passed, or the store or the leadership may have changed.
    Tick,
    /// The manager's response to an [`Output::Submit`].
    Reply(Ticket, Result<Reply, CommandError>),
    /// The running [`Action::Copy`] has done this many bytes of its volume.
    Progress { id: u64, done: u64, total: u64 },
    /// The running operation has ended.
    Finished { id: u64, result: Result<(), Failure> },
}

/// A request of the coordinator.
#[derive(Debug)]
pub(crate) enum Output {
    /// Passes a command to this node's manager. It is neither forwarded nor retried.
    Submit(Ticket, Command),
    /// Starts an operation, which must end with [`Input::Finished`]. A move has one at a time.
    Start(Operation),
    /// Ends the operation of this move early, if possible.
    Cancel(u64),
}

/// Matches the manager's response with its command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ticket {
    Read,
    /// The end of this phase of a move.
    Proposal(u64, Phase),
}

/// A request to the nodes of a move. It is safe to repeat after a crash of any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The move's id. A node refuses a lower one than it has seen for the volume.
    pub id: u64,
    pub from: NodeId,
    pub to: NodeId,
    pub action: Action,
}

/// What an [`Operation`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Has the target fetch an image, so that no task stops in vain.
    Prefetch { image: String },
    /// Succeeds if both nodes respond.
    Probe,
    /// Brings the staging copy up to date. Refused if the target has a non-empty volume of that name
    /// or lacks space, or if the volume has driver options.
    ///
    /// A final copy is verified, and refused while a container uses the volume. From its start
    /// until [`Self::Abort`], the source refuses the tasks with this volume that it already knew.
    Copy { volume: DataName, is_final: bool },
    /// Atomically turns the staging copy into the volume. Refused without a final copy.
    Publish { volume: DataName },
    /// Removes the volume from the source. Refused if a container has used it since the final copy.
    RemoveSource { volume: DataName },
    /// Lifts the fence on the source, or removes the staging copy on the target. The node refuses
    /// further copies of this move.
    Abort { volume: DataName, node: NodeId },
}

/// Why an operation failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The connection to the node was lost.
    Disconnected(NodeId),
    /// The node is unreachable or busy.
    Unavailable(NodeId, Problem),
    /// The node would refuse the operation again.
    Refused(NodeId, FailureKind, Problem),
    /// The operation was cancelled, or could not start.
    Interrupted,
}

/// The progress of a move's current phase.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    pub done: u64,
    pub total: u64,
    /// Why nothing is being transferred, if that is known.
    pub waiting: Problem,
}
