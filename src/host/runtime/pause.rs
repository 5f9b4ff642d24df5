//! Pauses the containers that write to a volume, with the cgroup freezer.
//!
//! Several pauses can hold one container, and the last one thaws it. If the daemon cannot do that:
//! - A watchdog process (`skep shim thaw`) thaws the container when the daemon exits, or after
//!   [`STALL_TIMEOUT`] without a heartbeat from any of its pauses.
//! - If the watchdog was killed too, the next daemon finds a marker file and thaws the container.
//!
//! A pause never prevents a container from stopping or starting. [`Pause::renew`] reports instead
//! that the volume may have changed.
//!
//! `skep pause` leaves another marker file, and lasts until `unpause` or a stop.
//!
//! A paused task's health checks are skipped, and an `exec` in it is refused after 3 s.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Condvar, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use nix::fcntl::{FcntlArg, OFlag, fcntl};
use serde_json::Value;
use skep_base::id::TaskId;
use skep_base::sync::Mutex;
use skep_model::data_name::DataName;

use super::Runtime;
use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::orphan::Orphan;
use crate::data::tasks::Mounts;
use crate::data::volume;

/// How long containers stay paused without a call of [`Pause::renew`].
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a pause and a call of runc wait for each other.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);

/// The pauses of one daemon, and a signal that a pause or a call of runc has ended.
#[derive(Debug, Default)]
pub(super) struct Pauses(Mutex<State>, Condvar);

#[derive(Debug, Default)]
struct State {
    /// The ID of the latest pause.
    last_id: u64,
    /// The length of all pauses that have ended.
    total: Duration,
    pauses: BTreeMap<u64, Target>,
    frozen: BTreeMap<TaskId, Frozen>,
    /// The containers in which runc is starting a process.
    entered: Vec<TaskId>,
}

#[derive(Debug)]
struct Target {
    data: Vec<DataName>,
    /// Writers that have started since the pause began. The next renewal fails if there is one.
    started: BTreeSet<TaskId>,
}

#[derive(Debug)]
struct Frozen {
    watchdog: Watchdog,
    holders: BTreeSet<u64>,
}

/// Keeps the writers of a volume paused until it is dropped.
#[derive(Debug)]
pub struct Pause<'a> {
    runtime: &'a Runtime,
    id: u64,
    data: Vec<DataName>,
    tasks: Vec<TaskId>,
    start: Instant,
}

/// Why a pause no longer guarantees that its volume is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error(
        "task {0} was resumed early, because it was stopped or because the transfer stalled for \
         {seconds} s",
        seconds = STALL_TIMEOUT.as_secs()
    )]
    Resumed(TaskId),
    #[error("task {0} started and may have written to the volume")]
    Started(TaskId),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
}

impl Pauses {
    fn wait_while(&self, condition: &dyn Fn(&State) -> bool) -> MutexGuard<'_, State> {
        let waited = self.1.wait_timeout_while(self.0.lock(), HANDOVER_TIMEOUT, |it| condition(it));
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Starts a process in a container between two short pauses, because runc refuses a frozen one.
    pub(super) fn between<T>(&self, task: TaskId, start: impl FnOnce() -> T) -> T {
        self.wait_while(&|it| it.frozen.contains_key(&task)).entered.push(task);
        let result = start();
        let entered = &mut self.0.lock().entered;
        entered.iter().position(|it| *it == task).map(|at| entered.swap_remove(at));
        self.1.notify_all();
        result
    }
}

impl Runtime {
    /// Freezes every running container that mounts one of these volumes or bind sources writably.
    ///
    /// # Errors
    /// If a container cannot be frozen. The others are then thawed again.
    pub fn pause_writers(&self, data: &[DataName]) -> Result<Pause<'_>, RuntimeError> {
        let mut state = self.pauses.0.lock();
        state.last_id += 1;
        let id = state.last_id;
        state.pauses.insert(id, Target { data: data.to_vec(), started: BTreeSet::new() });
        drop(state);
        let mut pause = Pause {
            runtime: self,
            id,
            data: data.to_vec(),
            tasks: Vec::new(),
            start: Instant::now(),
        };
        for task in self.running_writers(data)? {
            pause.tasks.push(task);
            self.hold(task, id)?;
        }
        for task in &pause.tasks {
            // This can take seconds, so it runs without the lock.
            self.cgroups.freeze(&task.to_string())?;
        }
        Ok(pause)
    }

    /// Registers a pause as a holder of the task, and starts the task's watchdog if necessary.
    fn hold(&self, task: TaskId, id: u64) -> Result<(), RuntimeError> {
        let mut state = self.pauses.wait_while(&|it| it.entered.contains(&task));
        if let Some(frozen) = state.frozen.get_mut(&task)
            && frozen.watchdog.heartbeat()
        {
            frozen.holders.insert(id);
            return Ok(());
        }
        // The previous holders have lost their pause.
        state.frozen.remove(&task);
        let (file, value) = self.cgroups.thaw_request(&task.to_string())?;
        let watchdog = Watchdog::spawn(&self.config.exe, &file, value)?;
        state.frozen.insert(task, Frozen { watchdog, holders: BTreeSet::from([id]) });
        let marker = self.pause_marker(task);
        fs::write(&marker, "").context("write", &marker)
    }

    /// Thaws a container so that it handles a signal, as `runc kill` does. Ends its pauses.
    pub fn thaw(&self, task: TaskId) {
        let removed = ignore_not_found(fs::remove_file(self.user_marker(task)));
        log_err!(warn, removed, "task {task}: cannot resume it");
        self.thaw_locked(&mut self.pauses.0.lock(), task);
    }

    /// Freezes a container until [`Self::thaw`], also through a restart of the daemon.
    pub fn pause_for_user(&self, task: TaskId) -> Result<(), RuntimeError> {
        let marker = self.user_marker(task);
        let state = self.pauses.wait_while(&|it| it.entered.contains(&task));
        fs::write(&marker, "").context("write", &marker)?;
        drop(state);
        self.cgroups.freeze(&task.to_string()).inspect_err(|_| self.thaw(task))
    }

    pub fn is_paused_by_user(&self, task: TaskId) -> bool {
        self.user_marker(task).exists() && self.cgroups.is_frozen(&task.to_string())
    }

    /// The tasks that the user paused at least `time` ago.
    pub fn paused_for(&self, time: Duration) -> Vec<TaskId> {
        let age = |task| self.user_marker(task).metadata().ok()?.modified().ok()?.elapsed().ok();
        let mut tasks = self.tasks().unwrap_or_default();
        tasks.retain(|task| age(*task) >= Some(time) && self.is_paused_by_user(*task));
        tasks
    }

    fn user_marker(&self, task: TaskId) -> PathBuf {
        self.paths(task).exec.join("paused-by-user")
    }

    fn thaw_locked(&self, state: &mut State, task: TaskId) {
        let marker = self.pause_marker(task);
        let stays_frozen = self.user_marker(task).exists();
        let thawed = if stays_frozen { Ok(()) } else { self.cgroups.thaw(&task.to_string()) }
            .and_then(|()| ignore_not_found(fs::remove_file(&marker)).context("remove", &marker));
        log_err_chain!(warn, thawed, "task {task}: cannot resume it");
        self.pauses.1.notify_all();
        state.frozen.remove(&task);
    }

    /// Thaws the containers that the previous daemon left paused.
    pub(super) fn thaw_leftovers(&self) -> Result<(), RuntimeError> {
        for task in self.tasks()?.into_iter().filter(|task| self.pause_marker(*task).exists()) {
            self.thaw(task);
        }
        Ok(())
    }

    /// Records the task's start in the active pauses of its volumes.
    pub(super) fn record_start(&self, task: TaskId) {
        for target in self.pauses.0.lock().pauses.values_mut() {
            if self.is_writer(task, &target.data, Mounts::WithParents).unwrap_or(true) {
                target.started.insert(task);
            }
        }
    }

    /// Whether a pause has frozen the container.
    pub(crate) fn is_paused(&self, task: TaskId) -> bool {
        let is_held = self.pauses.0.lock().frozen.contains_key(&task);
        (is_held && self.cgroups.is_frozen(&task.to_string())) || self.is_paused_by_user(task)
    }

    /// Runs a health check, unless the container is paused. Discards the result if a pause has
    /// lasted for most of the check, which may have failed for that reason.
    pub fn unless_paused<T>(&self, task: TaskId, check: impl FnOnce() -> T) -> Option<T> {
        let (start, before) = (Instant::now(), self.pauses.0.lock().total);
        let result = (!self.is_paused(task)).then(check)?;
        let is_valid =
            !self.is_paused(task) && self.pauses.0.lock().total - before <= start.elapsed() / 2;
        is_valid.then_some(result)
    }

    /// The tasks that have a container, and mount the volume writably.
    pub fn running_writers(&self, data: &[DataName]) -> Result<Vec<TaskId>, RuntimeError> {
        self.find_writers(data, Mounts::WithParents)
    }

    pub(super) fn find_writers(
        &self,
        data: &[DataName],
        counted: Mounts,
    ) -> Result<Vec<TaskId>, RuntimeError> {
        let mut writers = Vec::new();
        for task in self.tasks()? {
            if Orphan::find(&self.config, task).is_some() && self.is_writer(task, data, counted)? {
                writers.push(task);
            }
        }
        Ok(writers)
    }

    fn is_writer(
        &self,
        task: TaskId,
        data: &[DataName],
        counted: Mounts,
    ) -> Result<bool, RuntimeError> {
        data.iter().try_fold(false, |found, name| Ok(found || self.writes_to(task, name, counted)?))
    }

    /// A user of a volume counts as a writer unless its bundle shows only read-only mounts of it.
    fn writes_to(
        &self,
        task: TaskId,
        name: &DataName,
        counted: Mounts,
    ) -> Result<bool, RuntimeError> {
        let paths = self.paths(task);
        if !name.is_bind() && !volume::read_list(&paths.volumes())?.iter().any(|used| used == name)
        {
            return Ok(false);
        }
        let bundle = fs::read(paths.exec.join("bundle/config.json")).unwrap_or_default();
        let bundle: Value = serde_json::from_slice(&bundle).unwrap_or_default();
        let data = self.volumes.location(name);
        let is_volume = |mount: &&Value| {
            mount["source"].as_str().is_some_and(|source| Path::new(source).starts_with(&data))
        };
        let is_read_only = |mount: &Value| {
            mount["options"]
                .as_array()
                .is_some_and(|all| all.iter().any(|it| it == "ro" || it == "rro"))
        };
        let mounts = bundle["mounts"].as_array().into_iter().flatten();
        if name.is_bind() {
            // Resolving the sources of other tasks could hang on a network file system.
            let paths = [data.canonicalize().unwrap_or_else(|_| data.clone()), data];
            let mounts = mounts.filter(|it| counted == Mounts::WithReadOnly || !is_read_only(it));
            // A volume with `o=bind` reaches the path through its own mount point.
            let volumes = volume::read_list(&self.paths(task).volumes()).unwrap_or_default();
            let devices = Vec::from_iter(
                volumes.iter().filter_map(|it| self.volumes.get(it)?.options.remove("device")),
            );
            let mut sources = mounts
                .filter_map(|it| it["source"].as_str())
                .chain(devices.iter().map(String::as_str));
            return Ok(sources.any(|source| {
                paths.iter().any(|it| {
                    (counted == Mounts::WithParents && it.starts_with(source))
                        || Path::new(source).starts_with(it)
                })
            }));
        }
        let mut mounts = mounts.filter(is_volume);
        Ok(!(mounts.next().is_some_and(is_read_only) && mounts.all(is_read_only)))
    }

    fn pause_marker(&self, task: TaskId) -> PathBuf {
        self.paths(task).exec.join("paused")
    }
}

impl Pause<'_> {
    /// The paused tasks.
    pub fn tasks(&self) -> &[TaskId] {
        &self.tasks
    }

    /// Extends the pause by [`STALL_TIMEOUT`].
    ///
    /// # Errors
    /// If a container may have written to the volume since the pause began.
    pub fn renew(&self) -> Result<(), PauseError> {
        let mut writers = self.runtime.running_writers(&self.data)?;
        let mut state = self.runtime.pauses.0.lock();
        for task in &self.tasks {
            let frozen = state.frozen.get_mut(task).filter(|it| it.holders.contains(&self.id));
            let is_held = frozen.is_some_and(|frozen| frozen.watchdog.heartbeat());
            if !is_held || !self.runtime.cgroups.is_frozen(&task.to_string()) {
                return Err(PauseError::Resumed(*task));
            }
        }
        writers.extend(state.pauses.get(&self.id).into_iter().flat_map(|it| &it.started));
        let started = writers.into_iter().find(|task| !self.tasks.contains(task));
        started.map_or(Ok(()), |task| Err(PauseError::Started(task)))
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut state = self.runtime.pauses.0.lock();
        state.pauses.remove(&self.id);
        state.total += self.start.elapsed();
        for task in &self.tasks {
            // Without an entry, a concurrent stop may have thawed the task before it was frozen.
            let is_last = state.frozen.get_mut(task).is_none_or(|frozen| {
                frozen.holders.remove(&self.id);
                frozen.holders.is_empty()
            });
            if is_last {
                self.runtime.thaw_locked(&mut state, *task);
            }
        }
    }
}

/// A `skep shim thaw` process. Dropping it kills the process without a thaw.
#[derive(Debug)]
struct Watchdog(Child);

impl Watchdog {
    fn spawn(exe: &Path, file: &Path, value: &str) -> Result<Self, RuntimeError> {
        let mut command = Command::new(exe);
        command.args(["shim", "thaw", &STALL_TIMEOUT.as_secs().to_string()]).arg(file).arg(value);
        // A signal to the daemon's process group must not reach it.
        command.env_clear().current_dir("/").process_group(0);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = Self(command.spawn().context("run the shim", exe)?);
        if let Some(input) = &watchdog.0.stdin {
            fcntl(input, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).context("run the shim", exe)?;
        }
        Ok(watchdog)
    }

    /// Restarts the timeout. Returns false if the process has exited.
    fn heartbeat(&mut self) -> bool {
        self.0.stdin.as_mut().is_some_and(|input| input.write_all(b".").is_ok())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        // `wait` closes the input, so the kill must come first.
        let result = self.0.kill().and_then(|()| self.0.wait());
        log_err!(warn, result, "cannot stop the watchdog of a paused container");
    }
}
