//! Which tasks and copies a volume move affects. The orchestrator and the
//! [coordinator](crate::volume_moves) of a move must agree on both.

use skep_model::data_name::DataName;
use skep_model::node::Node;
use skep_model::task::Task;
use skep_model::volume_move::VolumeMove;

use super::mounted_names;

/// Whether the task may still write to the source's copy. A disconnected worker restarts a task
/// that has ended, until the worker has reported the task's addresses as free.
#[must_use]
pub(crate) fn blocks_final_copy(current: &VolumeMove, task: &Task) -> bool {
    let state = task.status.state;
    let may_run =
        !state.is_terminal() || task.may_start(&task.status) || !task.addresses.is_empty();
    let is_on_source = task.is_assigned() && task.node == Some(current.from);
    is_on_source && may_run && mounted_volume(current, task).is_some()
}

/// The first of the move's volumes that the task mounts.
#[must_use]
pub(crate) fn mounted_volume(current: &VolumeMove, task: &Task) -> Option<DataName> {
    mounted_names(task).find(|name| current.covers(name))
}

/// Whether the node's report is complete and omits one of the move's volumes.
pub(crate) fn lacks_volumes(node: &Node, current: &VolumeMove) -> bool {
    current.volumes.iter().any(|name| node.lacks_volume(name))
}
