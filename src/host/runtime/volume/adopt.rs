//! Turns the anonymous volume of a task that an earlier release started into a named one.
//!
//! The directory is renamed, which does not affect a running container. A symbolic link takes its
//! place until the task is removed, so that the earlier release still finds it after a rollback.

use super::{VolumeMetadata, Volumes, check_name, read_list, write_list};
use crate::base::id::TaskId;
use crate::host::disk::{Disk as _, HostDisk};
use crate::host::runtime::Runtime;
use crate::host::runtime::error::{IoContext, RuntimeError};
use crate::model::service::{Mount, MountKind};
use crate::model::volume::is_anonymous;

impl Runtime {
    /// Makes the task's anonymous volume at the target of `mount` the volume that `mount` names.
    /// Does nothing if there is none, or if that name is taken.
    pub(crate) fn adopt_volume(&self, task: TaskId, mount: &Mount) -> Result<(), RuntimeError> {
        let MountKind::Volume { name, labels, .. } = &mount.kind else { return Ok(()) };
        let (volumes, anonymous) = (&self.volumes, Volumes::anonymous_name(task, &mount.target));
        let (old, new) = (volumes.root.join(&anonymous), volumes.root.join(name));
        let _guard = volumes.guard();
        if volumes.get(&anonymous).is_none() || volumes.is_adopted(&anonymous) || new.exists() {
            return Ok(());
        }
        check_name(name)?;
        let list = self.paths(task).volumes();
        write_list(&list, &[read_list(&list)?, vec![name.clone()]].concat())?;
        VolumeMetadata { labels: labels.clone(), ..VolumeMetadata::read(&old) }.write(&old)?;
        std::fs::rename(&old, &new).context("rename the volume", &old)?;
        volumes.reindex(name);
        log::info!("task {task} keeps {} in volume {name} from now on", mount.target);
        std::os::unix::fs::symlink(name, &old).context("link the volume", &old)?;
        HostDisk.sync_dir(&volumes.root).context("sync", &volumes.root)
    }
}

impl Volumes {
    /// Whether this is the former name of an adopted volume.
    pub(super) fn is_adopted(&self, name: &str) -> bool {
        is_anonymous(name) && self.root.join(name).is_symlink()
    }
}
