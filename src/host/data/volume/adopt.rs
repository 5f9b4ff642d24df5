//! Turns the anonymous volume of a running task into a named one.
//!
//! The directory is renamed, which does not affect a running container. A symbolic link takes its
//! place until the task is removed, so that the task's anonymous name stays valid.

use std::path::Path;

use skep_base::id::TaskId;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_model::volume::is_anonymous;
use skep_os::disk::{Disk as _, HostDisk};

use super::{VolumeMetadata, Volumes, check_name, read_list, write_list};
use crate::data::error::{DataError, IoContext};
use crate::data::tasks::VolumeUser;

impl Volumes {
    /// `list` is the task's list of volumes. A volume that already has the name dates from before a
    /// rollback of the node, and is kept under another name, unless one of `users` has it.
    pub(crate) fn adopt(
        &self,
        task: TaskId,
        target: &str,
        (name, labels): (&DataName, &Labels),
        list: &Path,
        users: impl FnOnce() -> Result<Vec<VolumeUser>, DataError>,
    ) -> Result<(), DataError> {
        let anonymous = Self::anonymous_name(task, target);
        let (old, new) = (self.volume_dir(&anonymous), self.volume_dir(name));
        let _guard = self.lock.lock();
        if self.get(&anonymous).is_none() || self.is_adopted(&anonymous) {
            return Ok(());
        }
        check_name(name)?;
        let is_other_user = |user: &VolumeUser| user.task != task && user.uses(name);
        if let Some(VolumeUser { task: user, .. }) = users()?.into_iter().find(is_other_user) {
            return Err(DataError::Volume(
                Problem::new(format!("task {user} already uses volume {name}")).about(name),
            ));
        }
        if new.exists() {
            let earlier = DataName::new(format!("{name}_before_{}", task.short()));
            check_name(&earlier)?;
            std::fs::rename(&new, self.volume_dir(&earlier)).context("rename the volume", &new)?;
            self.reindex(&earlier);
            log::warn!("task {task} has not used volume {name}, which is kept as {earlier}");
        }
        write_list(list, &[read_list(list)?, vec![name.clone()]].concat())?;
        VolumeMetadata { labels: labels.clone(), ..VolumeMetadata::read(&old) }.write(&old)?;
        std::fs::rename(&old, &new).context("rename the volume", &old)?;
        self.reindex(name);
        log::info!("task {task} keeps {target} in volume {name} from now on");
        std::os::unix::fs::symlink(name.as_str(), &old).context("link the volume", &old)?;
        HostDisk.sync_dir(&self.root).context("sync", &self.root)
    }

    /// Whether this is the former name of an adopted volume.
    pub(super) fn is_adopted(&self, name: &DataName) -> bool {
        is_anonymous(name.as_str()) && self.volume_dir(name).is_symlink()
    }
}
