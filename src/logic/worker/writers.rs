//! Keeps a task from starting while the previous writer of its volume or claimed bind still runs, and
//! from mounting a writable layer that another task has.
//!
//! The leader orders the tasks of a slot, but it does not track a container that it abandoned while
//! the node was down, and a recreated service has new slots. A stale task record could also restart
//! the old task after a power cut.

use std::collections::BTreeMap;
use std::sync::Arc;

use skep_base::id::TaskId;
use skep_base::time::Now;
use skep_model::data_name::DataName;
use skep_model::host_path::may_hold_data;
use skep_model::problem::Problem;
use skep_model::service::Mount;
use skep_model::task::Task;

use super::claims::keeps_image_path_in;
use super::task_machine::{ActionKind, Desired, HostState, TaskMachine};
use crate::data::named_mounts;

/// The tasks on this node that are no longer desired, but may still write to a volume or bind. The
/// flag says that the task's slot was removed.
pub(super) struct StoppingWriters(Vec<(Arc<Task>, bool)>);

impl StoppingWriters {
    pub(super) fn of(tasks: &BTreeMap<TaskId, TaskMachine>) -> Self {
        let stopping = tasks.values().filter(|state| {
            let is_running =
                state.host == HostState::Running || state.current_action == Some(ActionKind::Start);
            let should_stop = state.desired() <= Desired::Stopped || state.is_terminal();
            // Processes in the host's PID namespace can outlive the container until its cleanup.
            let awaits_cleanup = state.host == HostState::Exited && state.stopping.is_some();
            // After a power cut, a stale record would start its task beside the successor.
            let may_write =
                (is_running && should_stop) || awaits_cleanup || state.has_stale_record();
            may_write && (state.is_writer() || state.task.keeps_image_volumes)
        });
        Self(stopping.map(|it| (Arc::clone(&it.task), it.desired() == Desired::Removed)).collect())
    }

    /// Whether the task has to wait for one of them.
    pub(super) fn blocks(&self, task: &Task) -> bool {
        self.0.iter().any(|(old, removed)| {
            let precedes = *removed || (old.service, old.slot) == (task.service, task.slot);
            precedes
                && (writes_same_volume(task, old)
                    || writes_same_bind(task, old)
                    || writes_same_image_path(task, old))
        })
    }
}

/// For each container, the one task that may mount its writable layer.
pub(super) struct LayerHolders(BTreeMap<TaskId, TaskId>);

impl LayerHolders {
    pub(super) fn of(tasks: &BTreeMap<TaskId, TaskMachine>) -> Self {
        let mut holders: Vec<_> = tasks.values().filter(|it| !it.is_cleaned_up()).collect();
        // After a reboot, several tasks can be partly prepared. The last one wins.
        holders.sort_unstable_by_key(|it| {
            let is_ending = it.desired() <= Desired::Stopped || it.is_terminal();
            (it.host != HostState::Partial || it.current_action.is_some(), is_ending, it.desired())
        });
        let mut map = BTreeMap::new();
        for TaskMachine { task, .. } in holders {
            map.insert(task.container_id(), task.id);
        }
        Self(map)
    }

    /// Returns false while another task holds the layer.
    pub(super) fn claim(&mut self, task: &Task) -> bool {
        *self.0.entry(task.container_id()).or_insert(task.id) == task.id
    }
}

/// Shows in the task's status why it does not start.
pub(super) fn report_wait(state: &mut TaskMachine, now: Now) {
    let err = Problem::new("an earlier task that uses the same data is still stopping");
    state.set_err(state.status.state, now.wall, "waiting for an earlier task", err);
}

fn writes_same_volume(new: &Task, old: &Task) -> bool {
    named_mounts(&new.spec).filter(|mount| mount.needs_single_writer()).any(|mount| {
        let name = mount.name_for(new);
        named_mounts(&old.spec).any(|other| other.is_writable() && other.name_for(old) == name)
    })
}

/// The first task of a service has no mount for a `VOLUME` of its image: the host adds it. A recreated
/// service gets the same volume.
fn writes_same_image_path(new: &Task, old: &Task) -> bool {
    let is_recreated = new.service != old.service
        && (&new.service_name, new.slot) == (&old.service_name, old.slot)
        && new.keeps_image_volumes
        && old.keeps_image_volumes;
    is_recreated || named_mounts(&new.spec).any(|it| keeps_image_path_in(old, &it.name_for(new)))
}

fn writes_same_bind(new: &Task, old: &Task) -> bool {
    let claimed = &new.deployment.data.binds;
    let mut paths = written_paths(new).filter(|path| claimed.contains(path));
    paths.any(|path| written_paths(old).any(|other| path.overlaps(&other)))
}

fn written_paths(task: &Task) -> impl Iterator<Item = DataName> {
    let mounts = task.spec.container.mounts.iter().filter(|mount| !mount.read_only);
    mounts.filter_map(Mount::host_path).filter(|path| may_hold_data(path.as_str()))
}
