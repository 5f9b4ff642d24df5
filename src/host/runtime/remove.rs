//! Removes a container in reverse order of creation. Tolerates partially created containers.

use std::os::unix::ffi::OsStrExt;
use std::time::Instant;

use nix::unistd::Pid;
use skep_base::id::TaskId;
use skep_base::shim_wire::Request;
use skep_os::disk::{Disk as _, HostDisk, is_full};
use skep_os::failpoint::{Point, hit};
use skep_os::tree::remove_tree;

use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::orphan::Orphan;
use super::overlay::is_mounted;
use super::shim_client::{ShimClient, is_final};
use super::{Runtime, SHIM_TIMEOUT, TaskPaths, has_shim};
use crate::data::defect::Defect;
use crate::data::volume;
use crate::fs::unmount;

impl Runtime {
    /// Kills the container and removes its processes, cgroup and mounts. Leaves the log, the exit
    /// record and the writable layer.
    ///
    /// # Errors
    /// If a step fails. Calling again resumes the cleanup.
    pub fn clean(&self, task: TaskId) -> Result<(), RuntimeError> {
        let (paths, id) = (self.paths(task), task.to_string());
        self.stop_shim(task, &paths)?;
        hit(Point::ContainerShimEnded);
        if let Some(orphan) = Orphan::find(&self.config, task) {
            orphan.stop();
        }
        if self.runc.has_container(&id) && !paths.exit_record().exists() && paths.data.exists() {
            // Mark it, so that recovery sees an exited container and not an unstarted one.
            let path = paths.lost_marker();
            match std::fs::write(&path, b"") {
                // Removal must work on a disk that is full or has failed.
                Err(err) if is_full(&err) || self.is_read_only() => {
                    log::warn!("task {task}: cannot persist its exit status: {err}")
                }
                written => written.context("write", &path)?,
            }
        }
        self.runc.delete(&id)?;
        hit(Point::ContainerDeleted);
        self.cgroups.remove(&id)?;
        hit(Point::ContainerCgroupRemoved);
        remove_exec_dir(&paths)?;
        hit(Point::ContainerExecRemoved);
        // If the list is unreadable, the volumes stay mounted until their next use or removal.
        self.volumes.release(&volume::read_list(&paths.volumes()).unwrap_or_default());
        self.volumes.set_superseded_aside(self);
        Ok(())
    }

    /// Removes all of a task's state, and its container's unless another task has that.
    ///
    /// # Errors
    /// As [`clean`](Self::clean).
    pub fn remove(&self, task: TaskId) -> Result<(), RuntimeError> {
        self.clean(task)?;
        if self.is_read_only() {
            log::warn!("the files of task {task} stay on the read-only data root");
            return Ok(());
        }
        self.leave_container(task)?;
        hit(Point::ContainerVolumesRemoved);
        let data = self.paths(task).data;
        remove_tree(&data).context("remove", &data)?;
        // The worker releases the task's addresses next. A record that reappeared after a power cut
        // would start a container on them.
        if let Some(tasks) = data.parent() {
            ignore_not_found(HostDisk.sync_dir(tasks)).context("sync", tasks)?;
        }
        hit(Point::ContainerDataRemoved);
        Ok(())
    }

    /// Whether the data root has become read-only.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        Defect::of_data_root(&self.config.data_root) == Some(Defect::ReadOnly)
    }

    /// Removes the runtime's parent cgroup after the last task is gone.
    pub fn purge(&self) {
        self.wait_for_scratch_container();
        self.cgroups.remove_parent();
    }

    /// Kills the container and asks its shim to exit. Kills an unresponsive shim.
    pub(super) fn stop_shim(&self, task: TaskId, paths: &TaskPaths) -> Result<(), RuntimeError> {
        if !has_shim(paths)? {
            return Ok(());
        }
        self.thaw(task);
        let requested = match self.connect(paths) {
            Ok(None) => return Ok(()),
            Ok(Some(client)) => request_exit(&client),
            Err(err) => Err(err),
        };
        if let Err(err) = requested {
            log::warn!("task {task}: {}; killing it", err.full_text());
            self.force_kill(task, paths)?;
        }
        let deadline = Instant::now() + SHIM_TIMEOUT;
        while has_shim(paths)? {
            if Instant::now() >= deadline {
                return Err(RuntimeError::Shim("does not exit".to_owned()));
            }
            nix::poll::poll(&mut [], 2u16).context("wait for the shim in", &paths.exec)?;
        }
        Ok(())
    }

    /// Kills a container and its unresponsive shim. The shim's runc processes are killed first, or
    /// they could still create an unowned container. The shim is killed last, because its exit
    /// signals that the container is gone.
    pub(super) fn force_kill(&self, task: TaskId, paths: &TaskPaths) -> Result<(), RuntimeError> {
        let (shims, children) = shim_processes(paths)?;
        let runc_killed = kill_each(&children, "kill the shim's child processes");
        let container_killed = self.cgroups.kill(&task.to_string());
        kill_each(&shims, "kill the shim")?;
        runc_killed.and(container_killed)
    }
}

/// Kills the container, waits for its exit, and asks the shim to exit. A runc that is still
/// creating or starting the container is killed first, so that it cannot leave one unowned.
fn request_exit(client: &ShimClient) -> Result<(), RuntimeError> {
    client.hello()?;
    let Some(state) = client.wait_state(SHIM_TIMEOUT, |_| true)? else { return Ok(()) };
    if !is_final(&state) {
        client.send(Request::Signal { number: nix::libc::SIGKILL })?;
        if client.wait_state(SHIM_TIMEOUT, is_final)?.is_none() {
            return Ok(());
        }
    }
    client.send(Request::Bye)?;
    // The connection closes when the shim exits.
    match client.wait_state(SHIM_TIMEOUT, |_| false)? {
        Some(_) | None => Ok(()),
    }
}

/// Finds the shim and the other processes in its session, which excludes the container. Matches the
/// command line, so it also finds a shim that no longer accepts connections.
fn shim_processes(paths: &TaskPaths) -> Result<(Vec<Pid>, Vec<Pid>), RuntimeError> {
    let pattern = [b"\0dir\0", paths.exec.as_os_str().as_bytes(), b"\0"].concat();
    let (mut shims, mut sessions) = (Vec::new(), Vec::new());
    for entry in std::fs::read_dir("/proc").context("list", "/proc")?.flatten() {
        let name = entry.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse().ok()) else { continue };
        // A process that exits meanwhile reads as empty.
        let args = std::fs::read(entry.path().join("cmdline")).unwrap_or_default();
        if args.windows(pattern.len()).any(|part| part == pattern) {
            shims.push(Pid::from_raw(pid));
        } else if let Ok(session) = nix::unistd::getsid(Some(Pid::from_raw(pid))) {
            sessions.push((Pid::from_raw(pid), session));
        }
    }
    sessions.retain(|(_, session)| shims.contains(session));
    Ok((shims, sessions.into_iter().map(|(pid, _)| pid).collect()))
}

/// Sends SIGKILL to each process, ignoring those that have exited.
fn kill_each(pids: &[Pid], operation: &'static str) -> Result<(), RuntimeError> {
    for pid in pids {
        match nix::sys::signal::kill(*pid, nix::sys::signal::Signal::SIGKILL) {
            Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
            Err(source) => return Err(RuntimeError::System { operation, source }),
        }
    }
    Ok(())
}

/// Unmounts the task's secrets and root file system, and removes its exec root directory.
pub(super) fn remove_exec_dir(paths: &TaskPaths) -> Result<(), RuntimeError> {
    unmount(&paths.files())?;
    let root = paths.root();
    if root.exists() {
        unmount(&root)?;
        if is_mounted(&root)? {
            // Removing through it would delete the container's files.
            return Err(std::io::Error::from(nix::errno::Errno::EBUSY)).context("unmount", &root);
        }
    }
    remove_tree(&paths.exec).context("remove", &paths.exec)
}
