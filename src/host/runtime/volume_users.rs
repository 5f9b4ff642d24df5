//! Connects the transfers of volumes to this node's containers.

use std::os::unix::net::UnixStream;

use skep_base::id::{ClusterId, TaskId};
use skep_model::volume::is_bind;
use skep_transfer::Request;

use super::error::RuntimeError;
use super::orphan::Orphan;
use super::pause::Mounts;
use super::volume::{Tasks, is_user};
use super::{Runtime, has_shim};

impl Runtime {
    /// Renames the superseded copies of bind sources. Returns a warning for each one that stays.
    pub fn set_superseded_aside(&self) -> Vec<String> {
        self.volumes.set_superseded_aside(self)
    }

    /// Serves one request of a manager that moves a volume. Returns the request if it succeeded.
    pub fn serve_volume_transfer(
        &self,
        socket: &UnixStream,
        cluster: ClusterId,
    ) -> Option<Request> {
        self.volumes.serve_transfer(socket, cluster, self, &|request, channel| {
            self.serve_standby(request, socket, channel)
        })
    }
}

impl Tasks for Runtime {
    fn all(&self) -> Result<Vec<TaskId>, RuntimeError> {
        Ok(self.tasks()?.into_iter().collect())
    }

    fn mounting(&self, path: &str) -> Result<Option<TaskId>, RuntimeError> {
        Ok(self.find_writers(&[path.to_owned()], Mounts::WithReadOnly)?.pop())
    }

    fn reaching(&self, path: &str) -> Result<Option<TaskId>, RuntimeError> {
        Ok(self.running_writers(&[path.to_owned()])?.pop())
    }

    fn running_with(&self, volume: &str) -> Result<Option<TaskId>, RuntimeError> {
        if is_bind(volume) {
            return Ok(self.find_writers(&[volume.to_owned()], Mounts::Writable)?.pop());
        }
        for (task, _) in self.volume_users()?.into_iter().filter(|user| is_user(user, volume)) {
            let paths = self.paths(task);
            let is_supervised = !paths.exit_record().exists() && has_shim(&paths)?;
            if is_supervised || Orphan::find(&self.config, task).is_some() {
                return Ok(Some(task));
            }
        }
        Ok(None)
    }
}
