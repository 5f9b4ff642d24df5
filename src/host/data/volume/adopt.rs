//! Turns the anonymous volume of a running task into a named one.
//!
//! The directory is renamed, which does not affect a running container. A symbolic link takes its
//! place until the task is removed, so that an earlier release still finds it after a rollback.

use std::path::Path;

use skep_base::id::TaskId;
use skep_model::service::{Labels, Mount, MountKind};
use skep_model::volume::is_anonymous;
use skep_os::disk::{Disk as _, HostDisk};

use super::{VolumeMetadata, VolumeUser, Volumes, check_name, is_user, read_list, write_list};
use crate::runtime::Runtime;
use crate::runtime::error::{IoContext, RuntimeError};

impl Runtime {
    /// Makes the task's anonymous volume at the target of `mount` the volume that `mount` names.
    /// Does nothing if there is none.
    pub fn adopt_volume(&self, task: TaskId, mount: &Mount) -> Result<(), RuntimeError> {
        let MountKind::Volume { name, labels, .. } = &mount.kind else { return Ok(()) };
        let list = self.paths(task).volumes();
        let others =
            || Ok(self.live_volume_users()?.into_iter().filter(|it| it.0 != task).collect());
        let owner = self.container_of(task).unwrap_or(task);
        self.volumes.adopt(owner, &mount.target, (name, labels), &list, others)
    }
}

impl Volumes {
    /// `list` is the task's list of volumes. A volume that already has the name dates from before a
    /// rollback of the node, and is kept under another name, unless one of `users` has it.
    pub(super) fn adopt(
        &self,
        task: TaskId,
        target: &str,
        (name, labels): (&str, &Labels),
        list: &Path,
        users: impl FnOnce() -> Result<Vec<VolumeUser>, RuntimeError>,
    ) -> Result<(), RuntimeError> {
        let anonymous = Self::anonymous_name(task, target);
        let (old, new) = (self.root.join(&anonymous), self.root.join(name));
        let _guard = self.lock.lock();
        if self.get(&anonymous).is_none() || self.is_adopted(&anonymous) {
            return Ok(());
        }
        check_name(name)?;
        if let Some((user, _)) = users()?.iter().find(|it| it.0 != task && is_user(it, name)) {
            return Err(RuntimeError::Volume(format!("task {user} already uses volume {name}")));
        }
        if new.exists() {
            let earlier = format!("{name}_before_{}", task.short());
            check_name(&earlier)?;
            std::fs::rename(&new, self.root.join(&earlier)).context("rename the volume", &new)?;
            self.reindex(&earlier);
            log::warn!("task {task} has not used volume {name}, which is kept as {earlier}");
        }
        write_list(list, &[read_list(list)?, vec![name.to_owned()]].concat())?;
        VolumeMetadata { labels: labels.clone(), ..VolumeMetadata::read(&old) }.write(&old)?;
        std::fs::rename(&old, &new).context("rename the volume", &old)?;
        self.reindex(name);
        log::info!("task {task} keeps {target} in volume {name} from now on");
        std::os::unix::fs::symlink(name, &old).context("link the volume", &old)?;
        HostDisk.sync_dir(&self.root).context("sync", &self.root)
    }

    /// Whether this is the former name of an adopted volume.
    pub(super) fn is_adopted(&self, name: &str) -> bool {
        is_anonymous(name) && self.root.join(name).is_symlink()
    }
}
