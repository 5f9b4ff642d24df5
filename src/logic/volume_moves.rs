//! The protocol of a volume move, and the next step of its coordinator.
//!
//! A move is a record in the store. The leader's coordinator does the work of the record's phase,
//! then sends a command that names that phase. The leader refuses the command if the phase has
//! changed, so a repeated step or a deposed coordinator changes nothing.
//!
//! ```text
//! phase      tasks           claims   the coordinator's work
//! Copying    on the source   source   copies the files to a staging directory on the target
//! Stopping   stop and wait   source   waits for the tasks, copies the changes, verifies
//! Committed  wait            target   turns the staging directory into the volume
//! Published  on the target   target   removes the source's copy
//! Aborting   on the source   source   removes the staging directory
//! ```
//!
//! **Invariants:** no task writes to either copy from the final copy until `Published`, so every
//! earlier phase can abort. `Committed` does so only while the source is available. The source's
//! copy is removed only after the target has reported the volume. The copy without the claims is
//! marked as released, so it attracts no task.

use super::manager::io::View;
use super::volumes::named_mounts;
use crate::base::id::NodeId;
use crate::base::time::Span;
use crate::model::node::{Node, NodeState};
use crate::model::task::Task;
use crate::model::volume::NODE_VOLUMES_MAX;
use crate::model::volume_move::{Phase, VolumeMove};

/// What the coordinator does next for a move.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Does the work of the phase, then advances the move.
    Work,
    /// Waits without a time limit, for this reason.
    Wait(String),
    /// Waits for this reason, and aborts the phase after its [`retry_limit`].
    Retry(String),
    /// Aborts the phase for this reason.
    Abort(String),
}

/// How long a phase may fail without progress before it is aborted.
#[must_use]
pub const fn retry_limit(phase: Phase) -> Span {
    match phase {
        // Long enough for a node to reboot. The services are not affected.
        Phase::Copying | Phase::Aborting => Span::from_secs(300),
        // The services are down, and an abort lets them run again.
        _ => Span::from_secs(30),
    }
}

/// The next step of an unfinished move.
#[must_use]
pub fn next_step(view: &View, current: &VolumeMove) -> Step {
    let find = |id: NodeId| view.nodes.iter().find(|(node, _)| node.id == id);
    let source = (find(current.from), &current.from_name);
    let target = (find(current.to), &current.to_name);
    let required = match current.phase {
        Phase::Copying | Phase::Stopping | Phase::Published => vec![source, target],
        _ => vec![target],
    };
    if let Some((_, name)) = required.iter().find(|(node, _)| node.is_none()) {
        return Step::Abort(format!("{name} was removed from the swarm"));
    }
    let is_absent = |node: Option<&(_, NodeState)>| node.is_some_and(|it| it.1 != NodeState::Ready);
    if let Some((_, name)) = required.iter().find(|(node, _)| is_absent(*node)) {
        let reason = format!("{name} is not connected");
        let has_source = source.0.is_some_and(|(_, state)| *state == NodeState::Ready);
        let may_abort =
            current.phase < Phase::Committed || (current.phase == Phase::Committed && has_source);
        return if may_abort { Step::Retry(reason) } else { Step::Wait(reason) };
    }
    match current.phase {
        Phase::Copying if view.volume_moves.iter().any(|other| precedes(other, current)) => {
            Step::Wait(format!("an earlier move from {} is in progress", current.from_name))
        }
        Phase::Stopping => match view.tasks.iter().find(|task| blocks_final_copy(current, task)) {
            Some(task) => Step::Wait(format!("service {} is stopping", task.service_name)),
            None => Step::Work,
        },
        Phase::Published if target.0.is_some_and(|(node, _)| lacks_volumes(node, current)) => {
            Step::Retry(format!("{} does not report the volume", current.to_name))
        }
        _ => Step::Work,
    }
}

/// Whether `other` has to finish its transfer first. Moves from one node run one at a time, so that
/// a first copy does not slow down a final one, during which a service is down.
fn precedes(other: &VolumeMove, current: &VolumeMove) -> bool {
    other.from == current.from && other.id < current.id && other.phase <= Phase::Stopping
}

/// Whether the task may still write to the source's copy. A disconnected worker restarts a task
/// that has ended, until the worker has reported the task's addresses as free.
#[must_use]
pub(crate) fn blocks_final_copy(current: &VolumeMove, task: &Task) -> bool {
    let state = task.status.state;
    let may_run = !state.is_terminal() || task.may_start(state) || !task.addresses.is_empty();
    let is_on_source = task.is_assigned() && task.node == Some(current.from);
    is_on_source && may_run && mounted_volume(current, task).is_some()
}

/// The first of the move's volumes that the task mounts.
#[must_use]
pub(crate) fn mounted_volume(current: &VolumeMove, task: &Task) -> Option<String> {
    named_mounts(&task.spec).map(|it| it.name_for(task)).find(|it| current.volumes.contains(it))
}

/// Whether the node's report is complete and omits one of the move's volumes.
fn lacks_volumes(node: &Node, current: &VolumeMove) -> bool {
    let complete = node.description.volumes.as_ref().filter(|all| all.len() < NODE_VOLUMES_MAX);
    let is_missing =
        |name: &String| complete.is_some_and(|all| all.iter().all(|it| it.name != *name));
    current.volumes.iter().any(is_missing)
}
