//! Mounts volumes with driver options at `EXEC_ROOT/volumes/NAME` while tasks use them.
//!
//! All tasks of a node share one mount of a volume. There is no reference count to lose in a crash:
//! a task uses the volumes in its list for as long as it has a directory in the exec root.
//!
//! **Invariant:** nothing here removes more than an empty mount point.

use std::fs;
use std::path::{Path, PathBuf};

use skep_base::io_error::ignore_not_found;
use skep_model::data_name::DataName;
use skep_model::problem::Problem;
use skep_model::service::Labels;
use skep_model::volume_options::MountOptions;
use skep_os::mount_table;

use super::{driver, read_list};
use crate::data::error::{DataError, IoContext};
use crate::data::files::require_mounted;
use crate::data::fs_timeout;
use crate::fs::{create_dir, unmount};

/// The volume mounts of one daemon.
#[derive(Clone, Debug)]
pub(in crate::data) struct Mounter {
    pub(in crate::data) data_root: PathBuf,
    pub(in crate::data) exec_root: PathBuf,
}

impl Mounter {
    pub(super) fn mount_point(&self, name: &DataName) -> PathBuf {
        self.exec_root.join("volumes").join(name.as_str())
    }

    /// Mounts the volume unless it is mounted, and checks that its file system responds.
    pub(super) fn mount(&self, name: &DataName, options: Labels) -> Result<PathBuf, DataError> {
        self.with_timeout(name, move |mounter, name| {
            let mounted = mounter.mount_now(name, &options);
            // The task may have been removed while the mount hung.
            mounter.unmount_now(name)?;
            mounted
        })
    }

    /// Unmounts the volume if it is mounted and no task uses it.
    pub(super) fn unmount_if_unused(&self, name: &DataName) -> Result<(), DataError> {
        // Reads the parent, because looking up the mount point itself may hang.
        let mut points =
            fs::read_dir(self.exec_root.join("volumes")).into_iter().flatten().flatten();
        if !points.any(|mount_point| mount_point.file_name() == name.as_str()) {
            return Ok(());
        }
        self.with_timeout(name, Self::unmount_now)
    }

    /// Also keeps a mount and an unmount of one volume from running at once.
    fn with_timeout<T: Send + 'static>(
        &self,
        name: &DataName,
        call: impl FnOnce(&Self, &DataName) -> Result<T, DataError> + Send + 'static,
    ) -> Result<T, DataError> {
        let (mounter, owned) = (self.clone(), name.clone());
        let description = format!("the file system of volume {name}");
        fs_timeout::run(&self.mount_point(name), name, &description, move || call(&mounter, &owned))
    }

    fn mount_now(&self, name: &DataName, options: &Labels) -> Result<PathBuf, DataError> {
        let parent = self.exec_root.join("volumes");
        create_dir(&parent, 0o700)?;
        let mount_point = parent.canonicalize().context("resolve", &parent)?.join(name.as_str());
        let options =
            MountOptions::parse(options).map_err(|reason| DataError::Volume(reason.into()))?;
        let options = options.ok_or_else(|| {
            DataError::Volume(Problem::new(format!("volume {name} has no device")).about(name))
        })?;
        let source =
            if options.is_bind() { require_mounted(Path::new(options.device)) } else { Ok(()) };
        // Tasks that wait for a lost disk still count as users of the volume's old mount.
        if source.is_err()
            || mount_table::is_dead(&mount_point).context("look up the mount", &mount_point)?
        {
            unmount(&mount_point)?;
        }
        source?;
        if !mount_table::mounted()
            .context("look up the mount", &mount_point)?
            .contains(&mount_point)
        {
            create_dir(&mount_point, 0o700)?;
            if let Err(err) = driver::mount(name, options, &mount_point) {
                fs::remove_dir(&mount_point).context("remove", &mount_point)?;
                return Err(err);
            }
        }
        fs_timeout::probe(&mount_point).map_err(|errno| {
            DataError::Unavailable(
                Problem::new(format!("cannot access volume {name}: {}", errno.desc())).about(name),
            )
        })?;
        Ok(mount_point)
    }

    fn unmount_now(&self, name: &DataName) -> Result<(), DataError> {
        if self.is_used(name)? {
            return Ok(());
        }
        let mount_point = self.mount_point(name);
        unmount(&mount_point)?;
        ignore_not_found(fs::remove_dir(&mount_point)).context("remove", &mount_point)
    }

    fn is_used(&self, name: &DataName) -> Result<bool, DataError> {
        let tasks = self.exec_root.join("tasks");
        for task in fs::read_dir(&tasks).context("list", &tasks)? {
            let task = task.context("list", &tasks)?.file_name();
            let list = read_list(&self.data_root.join("tasks").join(task).join("volumes"));
            // An unreadable list may contain the volume.
            if list.ok().is_none_or(|names| names.iter().any(|it| it == name)) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
