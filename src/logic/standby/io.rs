//! The inputs and outputs of the [`Coordinator`](super::Coordinator).

use skep_base::id::NodeId;
use skep_base::time::Span;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::standby::{FailureKind, NodeAction, NodeRequest, Round, StandbyCommand, Summary};

use crate::command::CommandError;
use crate::volume_moves::io::Failure;

/// Each `id` is that of a standby.
#[derive(Debug)]
pub enum Input {
    /// The deadline has passed, or the store, a node's state or the leadership may have changed.
    Tick,
    /// The manager's response to an [`Output::Submit`].
    Reply { id: u64, result: Result<(), CommandError> },
    /// The running operation has ended. Only a round, a slice and a fetch fill in the summary.
    Finished { id: u64, result: Result<Summary, Failure> },
    /// A node is shutting down, and has stopped its writers. Each token starts one round for each
    /// standby of the node's data.
    Shutdown { node: NodeId, token: u64 },
}

#[derive(Debug)]
pub(crate) enum Output {
    /// Passes a command to this node's manager. It is neither forwarded nor retried.
    Submit(u64, StandbyCommand),
    /// Starts an operation, which must end with [`Input::Finished`]. A standby has one at a time.
    Start(Operation),
    /// Ends the operation of this standby early, if possible.
    Cancel(u64),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    pub id: u64,
    pub step: u64,
    pub name: DataName,
    pub data: Vec<DataName>,
    pub holder: NodeId,
    pub standby: NodeId,
    pub action: Action,
    /// As in [`NodeRequest`].
    pub last_change: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    Round(Round),
    /// Copies the changes that lead to this restore point from the standby to the holder.
    StageRestore(u64),
    /// Copies the history from the new holder to the old one, which is now the standby.
    CopyHistory,
    /// Copies the history that a promotion has kept to the new standby, with its files. The
    /// operation's holder is the node that has kept it.
    CopyKeptHistory,
    /// A round to a kept history. The operation's standby is the node that has kept it.
    KeptRound(Round),
    OnHolder(NodeAction),
    OnStandby(NodeAction),
    /// Continues the comparison of all files for this long.
    Slice(Span),
    /// Has the standby fetch an image. A slow fetch continues after the operation has ended.
    Prefetch(String),
}

impl Operation {
    pub(super) const fn is_prefetch(&self) -> bool {
        matches!(self.action, Action::Prefetch(_))
    }

    #[must_use]
    pub fn request(&self, action: NodeAction) -> NodeRequest {
        let Self { id, step, name, data, .. } = self.clone();
        NodeRequest { id, step, name, data, action, last_change: self.last_change }
    }
}

/// What only the leader knows about a standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    pub id: u64,
    /// The age of the copy and the round that made it, if that was under this leader.
    pub last_round: Option<(Span, Summary)>,
    /// How many rounds have ended under this leader.
    pub rounds: u64,
    /// Of the last one.
    pub duration: Span,
    /// The percentage of the time for which rounds pause the services, if it stays too high.
    pub pause_percent: Option<u64>,
    /// Whether a last round is expected to succeed.
    pub can_copy: bool,
    /// With automatic failover: after how long without a leader the first service gets its stop
    /// signal, and the last one is killed.
    pub stop_after: Option<Span>,
    pub kill_after: Option<Span>,
    /// What keeps the copy from being current or usable.
    pub problem: Problem,
    pub problem_kind: FailureKind,
    /// Why the standby's node could not put the copy in its place. It is part of the problem.
    pub destination_problem: Problem,
    /// The standby's node lacks an image of the services. The problem names it.
    pub lacks_image: bool,
}
