//! Discovers containers from earlier runs: adopts them after a daemon restart, and clears stale
//! state after a reboot.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout};
use skep_base::id::TaskId;
use skep_base::shim_wire::{Exit, Phase, Reply, Request};
use skep_base::time::Wall;
use skep_os::poll;
use skep_os::tree::remove_tree;

use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::orphan::Orphan;
use super::remove::remove_exec_dir;
use super::runc::RuncState;
use super::shim_client::{Received, ShimClient};
use super::{
    DiscoveredState, DiscoveredTask, ExitRecord, Runtime, RuntimeConfig, TaskPaths, has_shim,
};

/// The exit code of a container whose shim was lost.
const LOST_EXIT_CODE: i32 = 255;

/// Shared timeout for all shims to report their state, so that a hung shim cannot block node
/// startup. The watcher receives late responses.
const DISCOVERY_TIMEOUT: Duration = Duration::from_millis(1_000);

/// Retry interval for shims that do not accept connections yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A shim whose state is being queried.
struct PendingShim {
    task: TaskId,
    paths: TaskPaths,
    /// `None` before connecting and after a disconnect.
    client: Option<ShimClient>,
    /// The last reported phase.
    phase: Option<Phase>,
}

impl Runtime {
    /// Lists every task with local state and starts watching those that have a shim. Unresponsive
    /// shims delay this by at most one second in total.
    pub fn discover(&self) -> Result<Vec<DiscoveredTask>, RuntimeError> {
        let (mut all, mut pending) = (Vec::new(), Vec::new());
        for task in self.tasks()? {
            let paths = self.paths(task);
            if may_have_shim(&paths, task) {
                pending.push(PendingShim { task, paths, client: None, phase: None });
            } else {
                all.push(DiscoveredTask { task, state: self.state_without_shim(task) });
            }
        }
        let deadline = Instant::now() + DISCOVERY_TIMEOUT;
        loop {
            pending.retain_mut(|shim| match self.poll_shim(shim) {
                Some(state) => {
                    all.push(DiscoveredTask { task: shim.task, state });
                    false
                }
                None => true,
            });
            let remaining = deadline.saturating_duration_since(Instant::now());
            if pending.is_empty() || remaining.is_zero() {
                break;
            }
            wait_for_any(&pending, remaining)?;
        }
        for shim in pending {
            all.push(DiscoveredTask { task: shim.task, state: self.infer_state(shim) });
        }
        all.sort_unstable_by_key(|discovered| discovered.task);
        Ok(all)
    }

    /// The tasks that have a directory in either root or are known to runc.
    pub(super) fn tasks(&self) -> Result<Vec<TaskId>, RuntimeError> {
        let mut tasks = Vec::new();
        for directory in [
            self.config.data_root.join("tasks"),
            self.config.exec_root.join("tasks"),
            self.runc.root.clone(),
        ] {
            tasks.extend(task_ids(&directory)?);
        }
        tasks.sort_unstable();
        tasks.dedup();
        Ok(tasks)
    }

    /// Polls a shim without blocking. Returns `None` until it has reported a settled state.
    fn poll_shim(&self, shim: &mut PendingShim) -> Option<DiscoveredState> {
        if shim.client.is_none() {
            match ShimClient::connect(&shim.paths.exec) {
                Ok(Some(client)) if shim.phase != Some(Phase::Failed) && client.hello().is_ok() => {
                    shim.client = Some(client);
                }
                Ok(_) if !may_have_shim(&shim.paths, shim.task) => {
                    let failed = shim.phase == Some(Phase::Failed);
                    let fallback = || self.state_without_shim(shim.task);
                    return Some(if failed { DiscoveredState::Incomplete } else { fallback() });
                }
                Ok(_) => {}
                Err(err) => log_chain!(warn, err, "task {}", shim.task),
            }
        }
        while let Some(client) = &shim.client {
            let state = match client.receive(Instant::now()) {
                Ok(Received::Reply(Reply::State(state))) => state,
                Ok(Received::Reply(Reply::Done { .. })) => continue,
                Ok(Received::TimedOut) => return None,
                // The shim exited or closed the connection.
                Ok(Received::Disconnected) | Err(_) => {
                    shim.client = None;
                    return None;
                }
            };
            shim.phase = Some(state.phase);
            let discovered = match state.phase {
                Phase::Creating | Phase::Starting => continue,
                Phase::Created => DiscoveredState::Created,
                Phase::Running => {
                    DiscoveredState::Running { pid: state.pid, started: Wall(state.started_us) }
                }
                Phase::Exited => {
                    DiscoveredState::Exited(ExitRecord::from_exit(&state.exit, &shim.paths))
                }
                Phase::Failed => {
                    // The shim counts as gone once it releases its lock.
                    log_err_chain!(debug, client.send(Request::Bye), "task {}", shim.task);
                    continue;
                }
            };
            self.watch(shim);
            return Some(discovered);
        }
        None
    }

    /// Infers the state of a container whose shim did not settle in time.
    fn infer_state(&self, mut shim: PendingShim) -> DiscoveredState {
        let traces = self.runc.state(&shim.task.to_string());
        let state = match (shim.phase, traces) {
            (Some(Phase::Failed), _) => return DiscoveredState::Incomplete,
            // The code that resumes these containers waits for runc's full timeout.
            (Some(Phase::Creating), _) | (None, RuncState::Incomplete) => {
                DiscoveredState::Incomplete
            }
            (Some(Phase::Starting), _) | (None, RuncState::Created) => DiscoveredState::Created,
            (Some(_), _) | (None, RuncState::Started) => DiscoveredState::Unresponsive,
        };
        log::warn!("task {}: its shim does not report the container's state", shim.task);
        self.watch(&mut shim);
        state
    }

    fn watch(&self, shim: &mut PendingShim) {
        match shim.client.take() {
            Some(client) => self.watcher.watch(shim.task, client),
            None => self.watcher.watch_unconnected(shim.task),
        }
    }

    /// Determines the state of a container without a shim. An unreadable record is logged and
    /// treated as lost, so that one bad block cannot prevent node startup.
    fn state_without_shim(&self, task: TaskId) -> DiscoveredState {
        if let Some(orphan) = Orphan::find(&self.config, task) {
            // The watcher stops it and then reports its exit.
            self.watcher.watch_unconnected(task);
            return DiscoveredState::Running { pid: orphan.pid, started: Wall(0) };
        }
        match self.exit_record(task) {
            Ok(Some(exit)) => DiscoveredState::Exited(exit),
            Ok(None) if self.runc.has_container(&task.to_string()) => {
                DiscoveredState::Exited(ExitRecord::lost())
            }
            Ok(None) => DiscoveredState::Incomplete,
            Err(err) => {
                log_chain!(error, err, "the exit status of task {task} is unknown");
                DiscoveredState::Exited(ExitRecord::lost())
            }
        }
    }

    /// Reads a container's exit record from disk. Returns `None` if it has not exited.
    pub fn exit_record(&self, task: TaskId) -> Result<Option<ExitRecord>, RuntimeError> {
        read_exit(&self.paths(task), task)
    }
}

/// Whether a shim exists. Assumes that it does if the check fails.
fn may_have_shim(paths: &TaskPaths, task: TaskId) -> bool {
    has_shim(paths).unwrap_or_else(|err| {
        log_chain!(warn, err, "task {task}");
        true
    })
}

/// Waits until a shim socket is readable or the next connection retry is due.
fn wait_for_any(pending: &[PendingShim], remaining: Duration) -> Result<(), RuntimeError> {
    let clients = pending.iter().filter_map(|shim| shim.client.as_ref());
    let mut polls: Vec<PollFd<'_>> =
        clients.map(|client| PollFd::new(client.as_fd(), PollFlags::POLLIN)).collect();
    let remaining =
        if polls.len() < pending.len() { remaining.min(RETRY_INTERVAL) } else { remaining };
    let timeout = PollTimeout::try_from(remaining).unwrap_or(PollTimeout::MAX);
    poll::wait(&mut polls, timeout)
        .map_err(|source| RuntimeError::System { operation: "wait for the shims", source })
}

/// Reads the exit record. A corrupt record is logged and treated as lost.
pub(super) fn read_exit(
    paths: &TaskPaths,
    task: TaskId,
) -> Result<Option<ExitRecord>, RuntimeError> {
    let path = paths.exit_record();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => {
            return Ok(paths.lost_marker().exists().then(ExitRecord::lost));
        }
        Err(err) => return Err(err).context("read", &path),
    };
    match Exit::decode_record(&bytes, task.0.0) {
        Ok(exit) => Ok(Some(ExitRecord::from_exit(&exit, paths))),
        Err(err) => {
            log::error!("{err} in {path:?}: the exit status of task {task} is unknown");
            Ok(Some(ExitRecord::lost()))
        }
    }
}

impl ExitRecord {
    pub(super) fn from_exit(exit: &Exit, paths: &TaskPaths) -> Self {
        Self {
            code: i32::from(exit.code),
            oom: exit.oom_killed,
            shim_lost: false,
            lease_expired: exit.lease_expired,
            was_stopped: paths.stop_marker().exists(),
            started: Wall(exit.started_us),
            finished: Wall(exit.finished_us),
        }
    }

    /// The record for a container whose shim disappeared without reporting an exit.
    pub(super) fn lost() -> Self {
        let now = std::time::SystemTime::now();
        let now = now.duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self {
            code: LOST_EXIT_CODE,
            oom: false,
            shim_lost: true,
            lease_expired: false,
            was_stopped: false,
            started: Wall(0),
            finished: Wall(u64::try_from(now.as_micros()).unwrap_or(0)),
        }
    }
}

/// The names in `directory` that are task ids.
fn task_ids(directory: &Path) -> Result<Vec<TaskId>, RuntimeError> {
    let entries = match std::fs::read_dir(directory) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.context("list", directory)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.context("list", directory)?.file_name();
        names.extend(name.to_str().and_then(|name| name.parse::<TaskId>().ok()));
    }
    Ok(names)
}

/// Exists if no task has recorded a shutdown of the host before this boot.
pub(super) fn unclean_stop_marker(config: &RuntimeConfig) -> std::path::PathBuf {
    config.exec_root.join("unclean-stop")
}

/// After a reboot, removes stale state from an exec root that is not a tmpfs, and the exit records
/// of containers that stopped with the host. No process or mount survives a reboot.
pub(super) fn clear_previous_boot(config: &RuntimeConfig) -> Result<(), RuntimeError> {
    let boot_id = "/proc/sys/kernel/random/boot_id";
    let boot_id = std::fs::read_to_string(boot_id).context("read", boot_id)?;
    let path = config.exec_root.join("boot-id");
    let stored_boot_id = ignore_not_found(std::fs::read_to_string(&path)).context("read", &path)?;
    if stored_boot_id == boot_id {
        return Ok(());
    }
    if !stored_boot_id.is_empty() {
        for task in task_ids(&config.exec_root.join("tasks"))? {
            remove_exec_dir(&TaskPaths::new(config, task))?;
        }
        // A volume's symlink must not point to an empty mount point.
        for point in
            std::fs::read_dir(config.exec_root.join("volumes")).into_iter().flatten().flatten()
        {
            let result = std::fs::remove_dir(point.path());
            log_err!(warn, result, "cannot remove the mount point {:?}", point.path());
        }
        let runc = config.exec_root.join("runc");
        remove_tree(&runc).context("remove", &runc)?;
        // The lease's timestamp is from the previous boot.
        let lease = config.exec_root.join("lease");
        ignore_not_found(std::fs::remove_file(&lease)).context("remove", &lease)?;
    }
    let tasks = task_ids(&config.data_root.join("tasks"))?;
    let is_marked = |task: &TaskId| TaskPaths::new(config, *task).shutdown_marker().exists();
    let unclean = unclean_stop_marker(config);
    if tasks.is_empty() || tasks.iter().any(is_marked) {
        ignore_not_found(std::fs::remove_file(&unclean)).context("remove", &unclean)?;
    } else {
        std::fs::write(&unclean, "").context("write", &unclean)?;
    }
    for task in tasks {
        let paths = TaskPaths::new(config, task);
        if paths.shutdown_marker().exists() {
            for file in [paths.exit_record(), paths.lost_marker(), paths.shutdown_marker()] {
                ignore_not_found(std::fs::remove_file(&file)).context("remove", &file)?;
            }
        }
    }
    std::fs::write(&path, boot_id).context("write", &path)
}
