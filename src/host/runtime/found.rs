//! Discovers containers from earlier runs: adopts them after a daemon restart, and clears stale
//! state after a reboot.

use std::os::fd::AsFd;
use std::path::Path;
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::error::{Doing, RuntimeError, unless_absent};
use super::orphan::Orphan;
use super::remove::remove_exec;
use super::runc::Traces;
use super::shim_client::{Received, ShimClient};
use super::{ExitRecord, Found, FoundState, Runtime, RuntimeConfig, TaskPaths, has_shim};
use crate::base::id::TaskId;
use crate::base::shim_wire::{Exit, Phase, Reply, Request};
use crate::base::time::Wall;
use crate::host::os::tree::remove_tree;

/// The exit code of a container whose shim was lost.
const CODE_LOST: i32 = 255;

/// Shared timeout for all shims to report their state, so that a hung shim cannot block node
/// startup. The watcher receives late responses.
const FOUND_LIMIT: Duration = Duration::from_millis(1_000);

/// Retry interval for shims that do not accept connections yet.
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// A shim whose state is being queried.
struct Asked {
    task: TaskId,
    places: TaskPaths,
    /// `None` before connecting and after a disconnect.
    client: Option<ShimClient>,
    /// The last reported phase.
    phase: Option<Phase>,
}

impl Runtime {
    /// Lists every task with local state and starts watching those that have a shim. Unresponsive
    /// shims delay this by at most one second in total.
    pub fn found(&self) -> Result<Vec<Found>, RuntimeError> {
        let (mut all, mut asked) = (Vec::new(), Vec::new());
        for task in self.tasks()? {
            let places = self.places(task);
            if may_have_shim(&places, task) {
                asked.push(Asked { task, places, client: None, phase: None });
            } else {
                all.push(Found { task, state: self.without_shim(task) });
            }
        }
        let until = Instant::now() + FOUND_LIMIT;
        loop {
            asked.retain_mut(|shim| match self.hear(shim) {
                Some(state) => {
                    all.push(Found { task: shim.task, state });
                    false
                }
                None => true,
            });
            let left = until.saturating_duration_since(Instant::now());
            if asked.is_empty() || left.is_zero() {
                break;
            }
            wait_for_any(&asked, left)?;
        }
        for shim in asked {
            all.push(Found { task: shim.task, state: self.unsettled(shim) });
        }
        all.sort_unstable_by_key(|found| found.task);
        Ok(all)
    }

    /// The tasks that have a directory in either root or are known to runc.
    pub(super) fn tasks(&self) -> Result<Vec<TaskId>, RuntimeError> {
        let mut tasks = Vec::new();
        for folder in [
            self.config.data_root.join("tasks"),
            self.config.exec_root.join("tasks"),
            self.runc.root.clone(),
        ] {
            tasks.extend(task_names(&folder)?);
        }
        tasks.sort_unstable();
        tasks.dedup();
        Ok(tasks)
    }

    /// Polls a shim without blocking. Returns `None` until it has reported a settled state.
    fn hear(&self, shim: &mut Asked) -> Option<FoundState> {
        if shim.client.is_none() {
            match ShimClient::connect(&shim.places.exec) {
                Ok(Some(client)) if shim.phase != Some(Phase::Failed) && client.hello().is_ok() => {
                    shim.client = Some(client);
                }
                Ok(_) if !may_have_shim(&shim.places, shim.task) => {
                    let failed = shim.phase == Some(Phase::Failed);
                    let without = || self.without_shim(shim.task);
                    return Some(if failed { FoundState::Parts } else { without() });
                }
                Ok(_) => {}
                Err(err) => log::warn!("task {}: {}", shim.task, err.full_text()),
            }
        }
        while let Some(client) = &shim.client {
            let state = match client.receive(Instant::now()) {
                Ok(Received::Reply(Reply::State(state))) => state,
                Ok(Received::Reply(Reply::Done { .. })) => continue,
                Ok(Received::Late) => return None,
                // The shim exited or closed the connection.
                Ok(Received::Gone) | Err(_) => {
                    shim.client = None;
                    return None;
                }
            };
            shim.phase = Some(state.phase);
            let found = match state.phase {
                Phase::Creating | Phase::Starting => continue,
                Phase::Created => FoundState::Created,
                Phase::Running => {
                    FoundState::Running { pid: state.pid, started: Wall(state.started_us) }
                }
                Phase::Exited => FoundState::Exited(ExitRecord::from_exit(&state.exit)),
                Phase::Failed => {
                    // The shim counts as gone once it releases its lock.
                    if let Err(err) = client.send(Request::Bye) {
                        log::debug!("task {}: {}", shim.task, err.full_text());
                    }
                    continue;
                }
            };
            self.watch(shim);
            return Some(found);
        }
        None
    }

    /// Infers the state of a container whose shim did not settle in time.
    fn unsettled(&self, mut shim: Asked) -> FoundState {
        let traces = self.runc.traces(&shim.task.to_string());
        let state = match (shim.phase, traces) {
            (Some(Phase::Failed), _) => return FoundState::Parts,
            // The code that resumes these containers waits for runc's full timeout.
            (Some(Phase::Creating), _) | (None, Traces::Parts) => FoundState::Parts,
            (Some(Phase::Starting), _) | (None, Traces::Created) => FoundState::Created,
            (Some(_), _) | (None, Traces::Started) => FoundState::Silent,
        };
        log::warn!("task {}: its shim does not report the container's state", shim.task);
        self.watch(&mut shim);
        state
    }

    fn watch(&self, shim: &mut Asked) {
        match shim.client.take() {
            Some(client) => self.watcher.watch(shim.task, client),
            None => self.watcher.watch_unconnected(shim.task),
        }
    }

    /// Determines the state of a container without a shim. An unreadable record is logged and
    /// treated as lost, so that one bad block cannot prevent node startup.
    fn without_shim(&self, task: TaskId) -> FoundState {
        if let Some(orphan) = Orphan::find(&self.config, task) {
            // The watcher stops it and then reports its exit.
            self.watcher.watch_unconnected(task);
            return FoundState::Running { pid: orphan.pid, started: Wall(0) };
        }
        match self.exit_record(task) {
            Ok(Some(exit)) => FoundState::Exited(exit),
            Ok(None) if self.runc.knows(&task.to_string()) => {
                FoundState::Exited(ExitRecord::lost())
            }
            Ok(None) => FoundState::Parts,
            Err(err) => {
                log::error!("the exit status of task {task} is unknown: {}", err.full_text());
                FoundState::Exited(ExitRecord::lost())
            }
        }
    }

    /// Reads a container's exit record from disk. Returns `None` if it has not exited.
    pub fn exit_record(&self, task: TaskId) -> Result<Option<ExitRecord>, RuntimeError> {
        read_exit(&self.places(task), task)
    }
}

/// Whether a shim exists. Assumes that it does if the check fails.
fn may_have_shim(places: &TaskPaths, task: TaskId) -> bool {
    has_shim(places).unwrap_or_else(|err| {
        log::warn!("task {task}: {}", err.full_text());
        true
    })
}

/// Waits until a shim socket is readable or the next connection retry is due.
fn wait_for_any(asked: &[Asked], left: Duration) -> Result<(), RuntimeError> {
    let clients = asked.iter().filter_map(|shim| shim.client.as_ref());
    let mut polls: Vec<PollFd<'_>> =
        clients.map(|client| PollFd::new(client.as_fd(), PollFlags::POLLIN)).collect();
    let left = if polls.len() < asked.len() { left.min(LOOK_EVERY) } else { left };
    let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::MAX);
    match poll(&mut polls, timeout) {
        Ok(_) | Err(nix::errno::Errno::EINTR) => Ok(()),
        Err(source) => Err(RuntimeError::System { doing: "wait for the shims", source }),
    }
}

/// Reads the exit record. A corrupt record is logged and treated as lost.
pub(super) fn read_exit(
    places: &TaskPaths,
    task: TaskId,
) -> Result<Option<ExitRecord>, RuntimeError> {
    let path = places.exit_record();
    let bytes = match std::fs::read(&path) {
        Ok(bytes) => bytes,
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => {
            return Ok(places.lost().exists().then(ExitRecord::lost));
        }
        Err(err) => return Err(err).doing("read", &path),
    };
    match Exit::decode_record(&bytes, task.0.0) {
        Ok(exit) => Ok(Some(ExitRecord::from_exit(&exit))),
        Err(err) => {
            log::error!("{err} in {path:?}: the exit status of task {task} is unknown");
            Ok(Some(ExitRecord::lost()))
        }
    }
}

impl ExitRecord {
    pub(super) fn from_exit(exit: &Exit) -> Self {
        Self {
            code: i32::from(exit.code),
            oom: exit.oom_killed,
            shim_lost: false,
            cut_off: exit.cut_off,
            started: Wall(exit.started_us),
            finished: Wall(exit.finished_us),
        }
    }

    /// The record for a container whose shim disappeared without reporting an exit.
    pub(super) fn lost() -> Self {
        let now = std::time::SystemTime::now();
        let now = now.duration_since(std::time::SystemTime::UNIX_EPOCH).unwrap_or_default();
        Self {
            code: CODE_LOST,
            oom: false,
            shim_lost: true,
            cut_off: false,
            started: Wall(0),
            finished: Wall(u64::try_from(now.as_micros()).unwrap_or(0)),
        }
    }
}

/// The names in `folder` that are task ids.
fn task_names(folder: &Path) -> Result<Vec<TaskId>, RuntimeError> {
    let entries = match std::fs::read_dir(folder) {
        Err(err) if err.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.doing("list", folder)?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.doing("list", folder)?.file_name();
        names.extend(name.to_str().and_then(|name| name.parse::<TaskId>().ok()));
    }
    Ok(names)
}

/// After a reboot, removes stale state from an exec root that is not a tmpfs, and the exit records
/// of containers that stopped with the host. No process or mount survives a reboot.
pub(super) fn forget_other_boot(config: &RuntimeConfig) -> Result<(), RuntimeError> {
    let now = "/proc/sys/kernel/random/boot_id";
    let now = std::fs::read_to_string(now).doing("read", now)?;
    let path = config.exec_root.join("boot-id");
    let then = unless_absent(std::fs::read_to_string(&path)).doing("read", &path)?;
    if then == now {
        return Ok(());
    }
    if !then.is_empty() {
        for task in task_names(&config.exec_root.join("tasks"))? {
            remove_exec(&TaskPaths::new(config, task))?;
        }
        // A volume's symlink must not point to an empty mount point.
        for point in
            std::fs::read_dir(config.exec_root.join("volumes")).into_iter().flatten().flatten()
        {
            if let Err(err) = std::fs::remove_dir(point.path()) {
                log::warn!("cannot remove the mount point {:?}: {err}", point.path());
            }
        }
        let runc = config.exec_root.join("runc");
        remove_tree(&runc).doing("remove", &runc)?;
        // The lease's timestamp is from the previous boot.
        let lease = config.exec_root.join("lease");
        unless_absent(std::fs::remove_file(&lease)).doing("remove", &lease)?;
    }
    for task in task_names(&config.data_root.join("tasks"))? {
        let places = TaskPaths::new(config, task);
        if places.went_down().exists() {
            for file in [places.exit_record(), places.lost(), places.went_down()] {
                unless_absent(std::fs::remove_file(&file)).doing("remove", &file)?;
            }
        }
    }
    std::fs::write(&path, now).doing("write", &path)
}
