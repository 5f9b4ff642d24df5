//! Stores the files of the containers that outlive their tasks, in `data-root/containers/ID`.
//!
//! Each of a container's tasks has the symbolic link `container` to that directory, and reaches the
//! writable layer and the log through it. The last task to be removed deletes the directory and the
//! container's anonymous volumes.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use skep_base::id::TaskId;
use skep_base::time::Wall;
use skep_os::tree::remove_tree;

use super::Runtime;
use super::error::{IoContext, RuntimeError, ignore_not_found};
use crate::fs::create_dir;

const LINK: &str = "container";

/// The extension of a symbolic link beside a container's directory, which exists after a local stop. Its
/// target is the `ForceUpdate` of the stopped task. A link needs no free block, and the user may be
/// stopping the program that has filled the disk.
const STOPPED: &str = "stopped";

/// The directories that a container's tasks share, with their modes.
const SHARED: [(&str, u32); 3] = [("upper", 0o755), ("work", 0o700), ("log", 0o700)];

fn read_stop(path: &Path) -> Option<u64> {
    fs::read_link(path).ok()?.to_str()?.parse().ok()
}

impl Runtime {
    /// Makes the task use the container's files. No other task may have them mounted.
    pub(super) fn join_container(&self, task: TaskId, id: TaskId) -> Result<(), RuntimeError> {
        let _guard = self.container_links.lock();
        // A first task from before the upgrade has the files in its own directory.
        if id != task && self.task_dir(id).join("log").exists() {
            self.link_container(id, id)?;
        }
        self.link_container(task, id)
    }

    fn link_container(&self, task: TaskId, id: TaskId) -> Result<(), RuntimeError> {
        let (own, shared) = (self.task_dir(task), self.container_dir(id));
        create_dir(&own, 0o700)?;
        link(&format!("../../containers/{id}"), &own.join(LINK))?;
        create_dir(&shared, 0o700)?;
        for (name, mode) in SHARED {
            let (path, target) = (own.join(name), shared.join(name));
            if path.symlink_metadata().is_ok_and(|it| it.is_dir()) {
                fs::rename(&path, &target).context("move", &path)?;
            }
            create_dir(&target, mode)?;
            link(&format!("{LINK}/{name}"), &path)?;
        }
        Ok(())
    }

    /// Deletes the files and anonymous volumes of the task's container, unless it has another task.
    pub(super) fn leave_container(&self, task: TaskId) -> Result<(), RuntimeError> {
        let guard = self.container_links.lock();
        let linked = self.container_of(task);
        let id = linked.unwrap_or(task);
        let directory = self.container_dir(id);
        let is_user = |other| other != task && self.container_of(other) == Some(id);
        if directory.exists() && self.tasks()?.into_iter().any(is_user) {
            // The others must not count on this task to delete the container.
            let path = self.task_dir(task).join(LINK);
            return linked.map_or(Ok(()), |_| fs::remove_file(&path).context("remove", &path));
        }
        drop(guard);
        self.set_local_stop(id, None)?;
        self.volumes.remove_anonymous(id)?;
        remove_tree(&directory).context("remove", &directory)
    }

    /// The ID of the task's container, if that outlives the task.
    pub(super) fn container_of(&self, task: TaskId) -> Option<TaskId> {
        fs::read_link(self.task_dir(task).join(LINK)).ok()?.file_name()?.to_str()?.parse().ok()
    }

    /// When a container that outlives its tasks was created.
    pub fn container_created(&self, id: TaskId) -> Option<Wall> {
        let modified = self.container_dir(id).metadata().ok()?.modified().ok()?;
        modified.duration_since(std::time::UNIX_EPOCH).ok()?.as_micros().try_into().ok().map(Wall)
    }

    /// Persists that a user has stopped the container on this node, or with `None` has started it.
    pub fn set_local_stop(
        &self,
        id: TaskId,
        force_update: Option<u64>,
    ) -> Result<(), RuntimeError> {
        let (dir, path) = (self.containers_dir(), self.container_dir(id).with_extension(STOPPED));
        if read_stop(&path) == force_update {
            return Ok(());
        }
        ignore_not_found(fs::remove_file(&path)).context("remove", &path)?;
        if let Some(value) = force_update {
            create_dir(&dir, 0o700)?;
            link(&value.to_string(), &path)?;
        }
        fs::File::open(&dir).and_then(|it| it.sync_all()).context("sync", &dir)
    }

    pub fn local_stops(&self) -> BTreeMap<TaskId, u64> {
        let entries = fs::read_dir(self.containers_dir()).into_iter().flatten().flatten();
        let stop = |path: PathBuf| path.file_stem()?.to_str()?.parse().ok().zip(read_stop(&path));
        entries.map(|it| it.path()).filter_map(stop).collect()
    }

    fn containers_dir(&self) -> PathBuf {
        self.config.data_root.join("containers")
    }

    fn container_dir(&self, id: TaskId) -> PathBuf {
        self.containers_dir().join(id.to_string())
    }
}

fn link(target: &str, path: &Path) -> Result<(), RuntimeError> {
    match symlink(target, path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result.context("create the symlink", path),
    }
}
