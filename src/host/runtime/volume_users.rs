//! Tells `data` which containers use a volume or bind source, and pauses them for it.

use skep_base::error_chain;
use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::service::{Mount, MountKind};

use super::error::RuntimeError;
use super::orphan::Orphan;
use super::{Runtime, has_shim};
use crate::data::error::DataError;
use crate::data::tasks::{Mounts, Tasks, VolumeUser};
use crate::data::volume::read_list;

impl Runtime {
    /// Makes the task's anonymous volume at the target of `mount` the volume that `mount` names,
    /// and adds that to the task's list of volumes. Does nothing if there is none.
    pub fn adopt_volume(&self, task: TaskId, mount: &Mount) -> Result<(), RuntimeError> {
        let MountKind::Volume { name, labels, .. } = &mount.kind else { return Ok(()) };
        let name = &DataName::new(name);
        let list = self.paths(task).volumes();
        let other_users = || {
            let mut users = self.live_volume_users()?;
            users.retain(|user| user.task != task);
            Ok(users)
        };
        let owner = self.container_of(task).unwrap_or(task);
        Ok(self.volumes.adopt(owner, &mount.target, (name, labels), &list, other_users)?)
    }

    fn volume_user(&self, task: TaskId) -> Result<VolumeUser, DataError> {
        Ok(VolumeUser { task, volumes: read_list(&self.paths(task).volumes())? })
    }
}

impl Tasks for Runtime {
    fn all(&self) -> Result<Vec<TaskId>, DataError> {
        self.tasks().map_err(to_data_error)
    }

    fn volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        self.all()?.into_iter().map(|task| self.volume_user(task)).collect()
    }

    fn live_volume_users(&self) -> Result<Vec<VolumeUser>, DataError> {
        let is_live = |task: &TaskId| {
            let paths = self.paths(*task);
            (paths.exec.exists() && !paths.exit_record().exists()) || self.is_layer_locked(*task)
        };
        self.all()?.into_iter().filter(is_live).map(|task| self.volume_user(task)).collect()
    }

    fn mounting(&self, data: &[DataName], counted: Mounts) -> Result<Vec<TaskId>, DataError> {
        self.find_writers(data, counted).map_err(to_data_error)
    }

    fn running_with(&self, name: &DataName) -> Result<Option<TaskId>, DataError> {
        if name.is_bind() {
            return Ok(self.mounting(std::slice::from_ref(name), Mounts::Writable)?.pop());
        }
        for user in self.volume_users()?.into_iter().filter(|user| user.uses(name)) {
            let paths = self.paths(user.task);
            let is_supervised =
                !paths.exit_record().exists() && has_shim(&paths).map_err(to_data_error)?;
            if is_supervised || Orphan::find(&self.config, user.task).is_some() {
                return Ok(Some(user.task));
            }
        }
        Ok(None)
    }

    fn while_paused(&self, data: &[DataName], work: &mut dyn FnMut()) -> Result<(), String> {
        let pause = self.pause_writers(data).map_err(|error| error.full_text())?;
        work();
        pause.renew().map_err(|error| error_chain::format(&error))
    }
}

/// Finding tasks only reads files, so the last case is not expected.
fn to_data_error(error: RuntimeError) -> DataError {
    match error {
        RuntimeError::File(error) => DataError::File(error),
        RuntimeError::Data(error) => error,
        other => DataError::Unavailable(other.problem()),
    }
}
