//! Creates a waiting container again if the source of one of its binds has been replaced.
//!
//! A container is created before its restart delay, and a mount keeps its inode. Without this check,
//! the container would start on a file that an editor has replaced since, or on a directory that the
//! user has moved away to restore a backup.
//!
//! The check does not cover the device of a volume with `o=bind`.

use std::os::unix::fs::MetadataExt;

use skep_archive::mounts::Mounted;
use skep_base::id::TaskId;
use skep_base::shim_wire::Phase;
use skep_model::data_name::DataName;
use skep_model::service::{Mount, MountKind};
use skep_os::mount_table;

use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::{Runtime, SHIM_TIMEOUT, TaskPaths};
use crate::data::{fs_timeout, volume};

/// Records the files that the binds among `mounts` name. Call it before the container is created.
pub(super) fn record(paths: &TaskPaths, mounts: &[Mount]) -> Result<(), RuntimeError> {
    let mut text = String::new();
    for mount in mounts {
        if let MountKind::Bind { source, .. } | MountKind::BindReadOnly { source, .. } = &mount.kind
        {
            text += &entry(source)?;
        }
    }
    let path = paths.bind_sources();
    if text.is_empty() { Ok(()) } else { std::fs::write(&path, text).context("write", &path) }
}

/// `DEVICE:INODE PATH` and a null byte. The numbers are 0 if the path does not exist.
fn entry(source: &str) -> Result<String, RuntimeError> {
    let (device, inode) = fs_timeout::access(&DataName::new(source), |path| {
        Ok(path.metadata().map_or((0, 0), |it| (it.dev(), it.ino())))
    })?;
    Ok(format!("{device}:{inode} {source}\0"))
}

impl Runtime {
    /// Replaces the container if it has not started and one of its bind sources is another file now.
    pub fn refresh_binds(&self, task: TaskId) -> Result<(), RuntimeError> {
        let paths = self.paths(task);
        let path = paths.bind_sources();
        let recorded = ignore_not_found(std::fs::read_to_string(&path)).context("read", &path)?;
        let mut current = String::new();
        for (_, source) in recorded.split('\0').filter_map(|entry| entry.split_once(' ')) {
            current += &entry(source)?;
        }
        if current == recorded || !self.awaits_start(&paths)? {
            return Ok(());
        }
        self.discard_container(task, &paths)?;
        self.create(task)?;
        std::fs::write(&path, current).context("write", &path)
    }

    /// Deletes a container that has not started. Its end is not the task's exit.
    pub(super) fn discard_container(
        &self,
        task: TaskId,
        paths: &TaskPaths,
    ) -> Result<(), RuntimeError> {
        self.watcher.unwatch(task);
        self.stop_shim(task, paths)?;
        self.runc.delete(&task.to_string())?;
        let exit = paths.exit_record();
        ignore_not_found(std::fs::remove_file(&exit)).context("remove", &exit)
    }

    /// The file systems in fstab, apart from the root, that have the task's binds and volumes.
    pub fn disks_of(&self, task: TaskId) -> Result<Vec<Mounted>, RuntimeError> {
        let (paths, path) = (self.paths(task), self.paths(task).bind_sources());
        let recorded = ignore_not_found(std::fs::read_to_string(&path)).context("read", &path)?;
        let binds =
            recorded.split('\0').filter_map(|entry| Some(DataName::new(entry.split_once(' ')?.1)));
        let names = binds.chain(volume::read_list(&paths.volumes())?);
        let sources = Vec::from_iter(names.map(|name| self.volumes.location(&name)));
        if sources.is_empty() {
            return Ok(Vec::new());
        }
        mount_table::listed_mounts_of(&sources).context("read the mount tables for", &path)
    }

    pub(super) fn awaits_start(&self, paths: &TaskPaths) -> Result<bool, RuntimeError> {
        let Some(client) = self.connect(paths)? else { return Ok(false) };
        client.hello()?;
        Ok(client.wait_state(SHIM_TIMEOUT, |_| true)?.is_some_and(|it| it.phase == Phase::Created))
    }
}
