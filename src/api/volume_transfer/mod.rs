//! The steps with which a manager moves a volume's data from one node to another.
//!
//! Each step opens `POST /skep/volume-transfer` on the nodes, which upgrades the connection to the
//! protocol of `host::transfer`. During a copy the manager relays between the two, so workers need
//! no connection to each other. The connections between nodes have keepalives, so a step has no
//! timeout of its own and still notices a dead link within seconds.
//!
//! Every step blocks, and is safe to repeat after a crash of any node. A node refuses a step with a
//! lower [`Transfer::id`] than it has seen for the volume.

mod link;
mod relay;

use std::os::unix::net::UnixStream;

use self::link::{Failure, with_link};
use super::engine::Engine;
use crate::base::id::NodeId;
use crate::daemon::exports::transfer::{FrameReader, Message, Operation};
use crate::daemon::handle::SwarmState;
use crate::model::event::{Event, Kind, Scope};

/// One move of a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transfer {
    /// Unique for each move. Later moves have higher IDs.
    pub id: u64,
    pub volume: String,
    pub from: NodeId,
    pub to: NodeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// Containers may write to the volume meanwhile.
    Live,
    /// No container may use the volume. Verifies the whole copy.
    Final,
}

/// Why a step failed, as a sentence for the user.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransferError {
    /// A node is unreachable or busy. Repeat the step.
    #[error("{0}")]
    Unreachable(String),
    /// A node refused. Repeating the step would fail again.
    #[error("{0}")]
    Refused(String),
    /// The progress callback returned false.
    #[error("the transfer was cancelled")]
    Cancelled,
}

/// Brings the hidden staging copy on the target up to date.
///
/// Calls `progress` with the bytes done and their total, several times a second even if nothing
/// moves. The copy stops if it returns false. From the start of [`Pass::Final`] until [`abort`],
/// the source refuses to start the tasks with this volume that it already knew.
///
/// # Errors
/// Refused if the target has a non-empty volume of that name or lacks space, if the volume has
/// driver options, or if a container uses it during the final pass.
pub fn copy(
    engine: &dyn Engine,
    transfer: &Transfer,
    pass: Pass,
    progress: &mut dyn FnMut(u64, u64) -> bool,
) -> Result<(), TransferError> {
    if transfer.from == transfer.to {
        return Err(TransferError::Refused("the volume is already on that node".to_owned()));
    }
    let is_final = pass == Pass::Final;
    let Transfer { from, to, .. } = *transfer;
    // The target comes first, so that an unreachable one does not leave the source fenced.
    with_link(engine, transfer, to, Operation::Receive { is_final }, &mut |target| {
        with_link(engine, transfer, from, Operation::Send { is_final }, &mut |source| {
            relay::run((from, source), (to, target), progress)
        })
    })
    .map_err(|failure| failure.describe(engine))
}

/// Atomically turns the verified staging copy into the volume. Call it only after the cluster has
/// committed the move.
///
/// # Errors
/// Refused if no final pass has succeeded.
pub fn publish(engine: &dyn Engine, transfer: &Transfer) -> Result<(), TransferError> {
    request(engine, transfer, transfer.to, Operation::Publish)
}

/// Removes the volume from the source. Call it only after [`publish`] has succeeded.
///
/// # Errors
/// Refused if a container has used the volume since the final pass. The volume is kept then.
pub fn remove_source(engine: &dyn Engine, transfer: &Transfer) -> Result<(), TransferError> {
    request(engine, transfer, transfer.from, Operation::RemoveSource)
}

/// Lifts the fence if `node` is the source, and removes the staging copy if it is the target. The
/// node refuses further copies of this move.
///
/// # Errors
/// If the node fails. New tasks can use the source's volume anyway.
pub fn abort(engine: &dyn Engine, transfer: &Transfer, node: NodeId) -> Result<(), TransferError> {
    request(engine, transfer, node, Operation::Abort)
}

fn request(
    engine: &dyn Engine,
    transfer: &Transfer,
    node: NodeId,
    operation: Operation,
) -> Result<(), TransferError> {
    with_link(engine, transfer, node, operation, &mut |mut socket| match FrameReader::new(
        &mut socket,
    )
    .read()
    {
        Ok(Message::Done) => Ok(()),
        other => Err(Failure::from_response(node, other)),
    })
    .map_err(|failure| failure.describe(engine))
}

/// Serves one step on this node, on an upgraded connection in blocking mode.
pub(super) fn serve(engine: &dyn Engine, socket: &UnixStream) {
    // Closing the connection makes the manager retry.
    let (SwarmState::Active { cluster, .. }, Ok(runtime)) = (engine.swarm(), engine.runtime())
    else {
        return;
    };
    let Some(request) = runtime.serve_volume_transfer(socket, cluster) else { return };
    let action = match request.operation {
        Operation::Publish => "create",
        Operation::RemoveSource => "destroy",
        _ => return,
    };
    let event = Event::new(Kind::Volume, Scope::Local, action, &request.volume);
    engine.events().publish([event.with("driver", "local")]);
}
