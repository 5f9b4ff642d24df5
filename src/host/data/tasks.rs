//! What operations on stored data need from this node's containers.

use skep_base::id::TaskId;
use skep_model::data_name::DataName;

use super::error::DataError;
use super::volume::is_anonymous_of;

/// Finds and pauses the tasks that use volumes and bind sources. The container runtime implements
/// this.
pub trait Tasks {
    /// All tasks that have state on this node.
    fn all(&self) -> Result<Vec<TaskId>, DataError>;

    /// All tasks, with their volumes. Fails if the volumes of one are unknown, because that task
    /// might use any volume.
    fn volume_users(&self) -> Result<Vec<VolumeUser>, DataError>;

    /// Like [`Self::volume_users`], but only the tasks whose containers are being prepared or copied,
    /// or have not exited.
    fn live_volume_users(&self) -> Result<Vec<VolumeUser>, DataError>;

    /// The tasks that have a container, and use any of these volumes or bind sources through one of
    /// the `counted` mounts.
    fn mounting(&self, data: &[DataName], counted: Mounts) -> Result<Vec<TaskId>, DataError>;

    /// A task whose container has not exited, and mounts the volume or can write to the bind source.
    fn running_with(&self, name: &DataName) -> Result<Option<TaskId>, DataError>;

    /// Calls `work` while the writers of these volumes and bind sources are paused. Fails with a
    /// message for the user if one may have run nevertheless.
    fn while_paused(&self, data: &[DataName], work: &mut dyn FnMut()) -> Result<(), String>;
}

/// The mounts through which a task counts as a user of a bind source. For a volume, only writable
/// mounts count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mounts {
    /// Writable mounts of the path, or of a path inside it.
    Writable,
    /// Also writable mounts of a directory above it.
    WithParents,
    /// Also read-only mounts, but not those of a directory above it.
    WithReadOnly,
}

/// A task and the volumes that it has mounted.
#[derive(Clone, Debug)]
pub struct VolumeUser {
    pub(crate) task: TaskId,
    pub(crate) volumes: Vec<DataName>,
}

impl VolumeUser {
    /// Whether the task uses this volume. Its anonymous volumes count even if they are not listed.
    pub(crate) fn uses(&self, name: &DataName) -> bool {
        is_anonymous_of(self.task, name) || self.volumes.iter().any(|used| used == name)
    }
}
