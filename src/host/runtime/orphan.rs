//! Stops a container whose shim has died: stop signal, grace period, then SIGKILL.
//!
//! Without its shim a container has no log, no exit code and no lease enforcement, so it does not
//! keep running. The runtime reports its exit only after it has stopped, because its replacement
//! may use the same volumes.
//!
//! The container's output streams are FIFOs that it also holds open for reading. Its writes
//! therefore never fail with EPIPE, and the daemon drains them while the container stops.

use std::fs::{self, File, OpenOptions};
use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::time::{Duration, Instant};

use nix::fcntl::{Flock, FlockArg};
use nix::libc;
use nix::poll::{PollFd, PollFlags, poll};
use skep_base::id::TaskId;
use skep_base::shim_wire::{OUTPUT_FIFOS, PID_FILE};
use skep_base::time::Span;

use super::cgroup::Cgroups;
use super::error::{IoContext, RuntimeError};
use super::runc::{self, RuncState};
use super::{Runtime, RuntimeConfig, TaskPaths, signals};

/// Docker's default grace period.
const GRACE_DEFAULT: Duration = Duration::from_secs(10);

/// How long a killed container may take to exit. After that it is reported as exited anyway.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// Milliseconds between two checks of a stopping container. It is not a child of this process, and
/// the oldest supported kernels have no pidfd.
const POLL_INTERVAL_MS: u16 = 20;

/// A running container, accessed without its shim.
#[derive(Debug)]
pub(super) struct Orphan {
    task: TaskId,
    paths: TaskPaths,
    cgroup_parent: String,
    /// Its first process.
    pub(super) pid: u32,
}

impl Orphan {
    /// The task's container, if it was started and still runs.
    pub(super) fn find(config: &RuntimeConfig, task: TaskId) -> Option<Self> {
        let paths = TaskPaths::new(config, task);
        let pid = fs::read_to_string(paths.exec.join(PID_FILE)).ok()?.trim().parse().ok()?;
        let runc_state = runc::read_state(&config.exec_root.join("runc"), &task.to_string());
        let orphan = Self { task, paths, cgroup_parent: config.cgroup_parent.clone(), pid };
        Some(orphan).filter(|it| runc_state == RuncState::Started && it.is_running())
    }

    /// Blocks until the container has exited.
    pub(super) fn stop(&self) {
        self.stop_first_process();
        // In the node's PID namespace, the other processes outlive the first one.
        let id = self.task.to_string();
        let result = Cgroups::detect(&self.cgroup_parent).and_then(|it| it.kill(&id));
        log_err_chain!(warn, result, "task {id}");
    }

    fn stop_first_process(&self) {
        // Another thread may be stopping it already, and the container must get one signal.
        let lock = File::open(&self.paths.exec).ok();
        let _lock = lock.and_then(|dir| Flock::lock(dir, FlockArg::LockExclusive).ok());
        let mut outputs = self.open_outputs();
        let task = self.task;
        if !self.signal(stop_signal(&self.paths)) {
            return;
        }
        log::warn!("task {task}: its shim has died; sent the stop signal to its container");
        if !self.wait(self.grace(), &mut outputs) && self.signal(libc::SIGKILL) {
            log::warn!("task {task}: killed its container after the grace period");
            self.wait(KILL_TIMEOUT, &mut outputs);
        }
    }

    /// Signals the first process. Returns false if it has exited.
    pub(super) fn signal(&self, number: i32) -> bool {
        let Ok(pid) = i32::try_from(self.pid) else { return false };
        // SAFETY: kill has no memory effects, and the kernel checks the signal number.
        self.is_running() && unsafe { libc::kill(pid, number) } == 0
    }

    /// Checks the process's cgroup too, because its ID may have been reused.
    fn is_running(&self) -> bool {
        let read = |file| fs::read(format!("/proc/{}/{file}", self.pid)).unwrap_or_default();
        let stat = read("stat");
        let state = stat.rsplit(|byte| *byte == b')').next().and_then(|rest| rest.get(1));
        state.is_some_and(|state| !b"ZX".contains(state))
            && String::from_utf8_lossy(&read("cgroup")).contains(&format!("/{}", self.task))
    }

    fn grace(&self) -> Duration {
        let text = fs::read_to_string(self.paths.stop_grace()).unwrap_or_default();
        text.parse().map_or(GRACE_DEFAULT, Duration::from_micros)
    }

    /// Opens them for writing too, so that they never report a hangup. A container with a terminal
    /// has none.
    fn open_outputs(&self) -> Vec<File> {
        let mut options = OpenOptions::new();
        options.read(true).write(true).custom_flags(libc::O_NONBLOCK);
        OUTPUT_FIFOS.iter().filter_map(|it| options.open(self.paths.exec.join(it)).ok()).collect()
    }

    /// Returns whether the container exited in time. Discards its output meanwhile, because a full
    /// pipe would block its shutdown.
    fn wait(&self, timeout: Duration, outputs: &mut Vec<File>) -> bool {
        let (started, mut buffer) = (Instant::now(), vec![0; 64 << 10]);
        while self.is_running() {
            if started.elapsed() >= timeout {
                return false;
            }
            let fds = outputs.iter().map(|it| PollFd::new(it.as_fd(), PollFlags::POLLIN));
            if poll(&mut fds.collect::<Vec<_>>(), POLL_INTERVAL_MS).is_ok_and(|ready| ready > 0) {
                outputs.retain_mut(|output| match output.read(&mut buffer) {
                    Ok(bytes) => bytes > 0,
                    Err(err) => err.kind() == std::io::ErrorKind::WouldBlock,
                });
            }
        }
        true
    }
}

impl Runtime {
    /// Records the grace period that applies if the container's shim dies.
    pub(super) fn record_grace(
        &self,
        task: TaskId,
        grace: Option<Span>,
    ) -> Result<(), RuntimeError> {
        let path = self.paths(task).stop_grace();
        let Some(grace) = grace else { return Ok(()) };
        fs::write(&path, grace.0.to_string()).context("write", &path)
    }
}

/// The stop signal that the container was prepared with.
pub(super) fn stop_signal(paths: &TaskPaths) -> i32 {
    let name = fs::read_to_string(paths.stop_signal()).unwrap_or_default();
    signals::parse(&name).unwrap_or(libc::SIGTERM)
}
