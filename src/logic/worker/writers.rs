//! Keeps a task from starting while the previous writer of its volume has not stopped.
//!
//! The leader orders the tasks of a slot, but it does not track a container that it abandoned while
//! the node was down, and a recreated service has new slots.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::machine::{Doing, Host, Machine, Wanted};
use crate::base::id::TaskId;
use crate::logic::volumes::named_mounts;
use crate::model::task::Task;

/// The tasks on this node that are no longer desired, but may still write to a named volume. The
/// flag says that the task's slot was removed.
pub(super) struct LeavingWriters(Vec<(Arc<Task>, bool)>);

impl LeavingWriters {
    pub(super) fn of(tasks: &BTreeMap<TaskId, Machine>) -> Self {
        let leaving = tasks.values().filter(|machine| {
            let runs = machine.host == Host::Running || machine.doing == Some(Doing::Start);
            let stops = machine.wanted() <= Wanted::Stopped || machine.is_over();
            // After a power cut, a stale record would start its task beside the successor.
            let may_write = (runs && stops) || machine.has_stale_record();
            may_write && named_mounts(&machine.task.spec).any(|mount| mount.is_writable())
        });
        Self(leaving.map(|it| (Arc::clone(&it.task), it.wanted() == Wanted::Gone)).collect())
    }

    /// Whether the task has to wait for one of them.
    pub(super) fn block(&self, task: &Task) -> bool {
        self.0.iter().any(|(old, removed)| {
            let precedes = *removed || (old.service, old.slot) == (task.service, task.slot);
            precedes && writes_same_volume(task, old)
        })
    }
}

fn writes_same_volume(new: &Task, old: &Task) -> bool {
    named_mounts(&new.spec).filter(|mount| mount.needs_single_writer()).any(|mount| {
        let name = mount.name_for(new);
        named_mounts(&old.spec).any(|other| other.is_writable() && other.name_for(old) == name)
    })
}
