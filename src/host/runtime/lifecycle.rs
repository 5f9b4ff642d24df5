//! Starts, signals and stops a created container through its shim.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use skep_base::id::TaskId;
use skep_base::shim_wire::{Request, State};
use skep_base::sync::Mutex;
use skep_base::time::Wall;
use skep_os::failpoint::{Point, hit};

use super::error::{IoContext, RuntimeError};
use super::orphan::{self, Orphan};
use super::shim_client::{ShimClient, ShimResponse, is_final};
use super::{Runtime, SHIM_TIMEOUT, START_TIMEOUT, TaskPaths};
use crate::data::volume;

/// Timeout for querying a shim's state for display.
const QUERY_TIMEOUT: Duration = Duration::from_millis(200);

impl Runtime {
    /// Starts the container. Returns the host pid of its init process, or 0 if it has already
    /// exited.
    ///
    /// # Errors
    /// If runc fails or the container does not exist.
    pub fn start(&self, task: TaskId) -> Result<u32, RuntimeError> {
        self.start_before(task, None).map(Option::unwrap_or_default)
    }

    /// Like `start`, but returns `None` and leaves the container unstarted if `deadline` has
    /// passed.
    ///
    /// # Errors
    /// As [`start`](Self::start).
    pub fn start_before(
        &self,
        task: TaskId,
        deadline: Option<Instant>,
    ) -> Result<Option<u32>, RuntimeError> {
        self.refresh_binds(task)?;
        let paths = self.paths(task);
        let Some(client) = self.connect(&paths)? else {
            return self.exited_or_missing(task).map(Some);
        };
        // A volume may have been lost, or fenced by a move, since `prepare`.
        let volumes = volume::read_list(&paths.volumes())?;
        self.volumes.transfers().admit_task(task, &volumes)?;
        self.volumes.check_claims(&volumes)?;
        client.hello()?;
        // A shim that does not report its state will not complete the start either.
        let created =
            self.kill_on_error(task, &paths, client.wait_state(SHIM_TIMEOUT, |_| true))?;
        let Some(created) = created else { return self.exited_or_missing(task).map(Some) };
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            return Ok(None);
        }
        let response =
            self.pauses.between(task, || client.call(Request::Start, START_TIMEOUT + SHIM_TIMEOUT));
        self.record_start(task);
        match self.kill_on_error(task, &paths, response)? {
            ShimResponse::Done => {}
            ShimResponse::Refused { text, .. } => return Err(RuntimeError::Runc(text)),
            ShimResponse::Disconnected => return self.exited_or_missing(task).map(Some),
        }
        hit(Point::ContainerStarted);
        client.hello()?;
        let state = client.wait_state(SHIM_TIMEOUT, |_| true)?;
        // A shim that keeps an exit for its client has no pid, but its task must count as running.
        Ok(Some(state.filter(|state| !is_final(state)).map_or(0, |_| created.pid)))
    }

    /// Handles a missing shim, which is expected only if the container ran and exited.
    fn exited_or_missing(&self, task: TaskId) -> Result<u32, RuntimeError> {
        match self.exit_record(task)? {
            Some(_) => Ok(0),
            // A retry would not help.
            None => {
                let text = "the container was not started: its shim is gone";
                Err(RuntimeError::Runc(text.to_owned()))
            }
        }
    }

    /// Returns `result`. If it is an error, first kills the shim and its unstarted container, so
    /// that a retry starts clean.
    pub(super) fn kill_on_error<T>(
        &self,
        task: TaskId,
        paths: &TaskPaths,
        result: Result<T, RuntimeError>,
    ) -> Result<T, RuntimeError> {
        if let Err(err) = &result {
            log::warn!("task {task}: {}; killing it", err.full_text());
            self.force_kill(task, paths)?;
        }
        result
    }

    /// Sends a signal to the container's first process. False when there is none any more.
    ///
    /// # Errors
    /// If the shim does not respond or the signal is invalid.
    pub fn signal(&self, task: TaskId, number: i32) -> Result<bool, RuntimeError> {
        let paths = self.paths(task);
        let deadline = Instant::now() + SHIM_TIMEOUT;
        while let Some(client) = self.connect(&paths)? {
            match client.call(Request::Signal { number }, SHIM_TIMEOUT)? {
                ShimResponse::Done => return Ok(true),
                ShimResponse::Refused { errno: nix::errno::Errno::ESRCH, .. } => return Ok(false),
                ShimResponse::Refused { text, .. } => {
                    return Err(RuntimeError::Shim(format!("cannot send signal {number}: {text}")));
                }
                ShimResponse::Disconnected if Instant::now() >= deadline => {
                    return Err(RuntimeError::Shim("closes every connection".to_owned()));
                }
                // The shim exited or reached its connection limit.
                ShimResponse::Disconnected => {
                    nix::poll::poll(&mut [], 2u16).context("wait for the shim in", &paths.exec)?;
                }
            }
        }
        Ok(false)
    }

    /// Asks the container to stop, with the signal it was prepared with.
    ///
    /// # Errors
    /// As [`signal`](Self::signal).
    pub fn stop(&self, task: TaskId) -> Result<bool, RuntimeError> {
        let number = orphan::stop_signal(&self.paths(task));
        let sent = self.signal(task, number).or_else(|err| {
            // The shim does not respond, and SIGKILL follows after the grace period.
            Orphan::find(&self.config, task).map(|it| it.signal(number)).ok_or(err)
        })?;
        self.thaw(task);
        // The signal goes first, because it must not wait for a slow disk.
        if sent {
            self.mark_stopped(task);
        }
        Ok(sent)
    }

    /// Records that the container's next exit is not its own, for a daemon that starts later.
    pub fn mark_stopped(&self, task: TaskId) {
        let result = std::fs::write(self.paths(task).stop_marker(), "");
        log_err!(warn, result, "cannot record that task {task} was stopped");
    }

    /// Stops the container for a host shutdown. After the next boot it counts as lost, as after a
    /// power cut, regardless of how it exited.
    ///
    /// # Errors
    /// As [`stop`](Self::stop).
    pub fn stop_for_shutdown(&self, task: TaskId) -> Result<bool, RuntimeError> {
        let result = std::fs::write(self.paths(task).shutdown_marker(), "");
        log_err!(warn, result, "task {task} may count as exited after the next boot");
        self.stop(task)
    }

    /// Kills the container's init process, and thereby all others. If the shim fails to do so, it
    /// is killed too and the exit status is lost.
    ///
    /// # Errors
    /// When something cannot be killed.
    pub fn kill(&self, task: TaskId) -> Result<bool, RuntimeError> {
        let sent = self.signal(task, nix::libc::SIGKILL).or_else(|err| {
            log::warn!("task {task}: {}; killing it", err.full_text());
            self.force_kill(task, &self.paths(task))?;
            Ok::<_, RuntimeError>(true)
        })?;
        let kill_orphan = |orphan: Orphan| orphan.signal(nix::libc::SIGKILL);
        let sent = sent || Orphan::find(&self.config, task).is_some_and(kill_orphan);
        self.thaw(task);
        Ok(sent)
    }

    /// How many log entries a running container's shim wrote and dropped. `None` unless the shim
    /// responds promptly.
    #[must_use]
    pub fn log_counts(&self, task: TaskId) -> Option<(u64, u64)> {
        log_counts(&self.paths(task))
    }

    /// When the container started. `None` if it has not, or if its shim does not respond promptly.
    #[must_use]
    pub fn started_at(&self, task: TaskId) -> Option<Wall> {
        let recorded = || Some(self.exit_record(task).ok()??.started);
        let live = query_state(&self.paths(task)).map(|state| Wall(state.started_us));
        live.or_else(recorded).filter(|started| started.0 != 0)
    }

    /// The container's current log file.
    #[must_use]
    pub fn log_path(&self, task: TaskId) -> PathBuf {
        self.paths(task).log()
    }
}

/// As [`Runtime::log_counts`].
pub(super) fn log_counts(paths: &TaskPaths) -> Option<(u64, u64)> {
    query_state(paths).map(|state| (state.log_written, state.log_dropped))
}

/// Queries run one at a time. A shim accepts only a few clients, and concurrent API requests must not
/// take the connections that starting, stopping and health checks need.
fn query_state(paths: &TaskPaths) -> Option<State> {
    static QUERY: Mutex<()> = Mutex::new(());
    let _guard = QUERY.lock();
    let client = ShimClient::connect(&paths.exec).ok()??;
    client.hello().ok()?;
    client.wait_state(QUERY_TIMEOUT, |_| true).ok()?
}
