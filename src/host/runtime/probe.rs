//! Runs one health check through `runc exec`, with the container's user, environment and working
//! directory.
//!
//! The check runs in a `probe` cgroup below the container's, so that all its processes can be
//! killed on timeout, on completion, and at daemon startup (the previous daemon may have died
//! during a check).
//!
//! Invariant: at most one check per container runs at a time.

mod run;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use smol::lock::SemaphoreGuard;

use self::run::{Limits, Run};
use super::error::{Doing, RuntimeError, unless_absent};
use super::shim_client::is_final;
use super::{Runtime, SHIM_LIMIT};
use crate::base::id::TaskId;
use crate::base::shim_wire::Phase;

/// Maximum number of checks starting concurrently. Starting is the CPU-heavy part, so a check
/// releases its permit once its process runs.
pub(super) const STARTS_MAX: usize = 6;

/// How long runc may take to start a process, as Docker.
const START_LIMIT: Duration = Duration::from_secs(30);

/// Name of the cgroup below a container's.
const CGROUP: &str = "probe";

/// Output is truncated to this many bytes, as in Docker.
const OUTPUT_BYTES_MAX: usize = 4_096;

/// Exit code used if runc could not run the process or was killed by a signal.
const NO_STATUS: i32 = 255;

/// Docker's exit code for a process that did not start.
const NOT_STARTED: i32 = -1;

/// The kernel's flag for an exiting process (`include/linux/sched.h`).
const PF_EXITING: u64 = 4;

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Look {
    /// The process ended, or could not be started: then the output says why.
    Exited {
        /// The exit status, 128 + the signal, or -1 if it did not start.
        code: i32,
        /// The start of the output, with stdout before stderr.
        output: String,
    },
    /// It took too long and was killed.
    Late,
    /// The container has exited, so there is no result.
    Ended,
}

impl Runtime {
    /// Runs a health check command in a running container, for at most `limit` from its start.
    /// Leaves no process behind.
    ///
    /// # Errors
    /// If the host cannot run the check. The container's health is then unknown.
    pub fn look(
        &self,
        task: TaskId,
        argv: &[String],
        limit: Duration,
    ) -> Result<Look, RuntimeError> {
        // The container may exit while this waits for a permit. Check afterwards, so that nothing
        // is created in a container that is being removed.
        let turn = self.starting.acquire_blocking();
        if !self.still_runs(task)? {
            return Ok(Look::Ended);
        }
        let look = self.run_look(task, argv, limit, turn);
        // A check killed by the container's exit is not a health result.
        let well = matches!(look, Ok(Look::Exited { code: 0, .. }));
        if !well && !self.still_runs(task)? {
            return Ok(Look::Ended);
        }
        look
    }

    fn run_look(
        &self,
        task: TaskId,
        argv: &[String],
        limit: Duration,
        turn: SemaphoreGuard<'_>,
    ) -> Result<Look, RuntimeError> {
        let id = task.to_string();
        let pid_file = self.fresh_folder(task)?.join("pid");
        self.cgroups.make_below(&id, CGROUP)?;
        let mut command = Command::new(&self.runc.path);
        command.arg("--root").arg(&self.runc.root);
        // With its log discarded, runc prints errors to stderr as plain text.
        command.args(["--log", "/dev/null", "exec", "--cgroup", CGROUP, "--pid-file"]);
        command.arg(&pid_file).arg(&id).args(argv);
        let limits = Limits { start: START_LIMIT, process: limit };
        let run = run::run(&mut command, &pid_file, limits, OUTPUT_BYTES_MAX, turn);
        let cleared = self.end_looks(task);
        let run =
            run.map_err(|source| RuntimeError::NoRunc { path: self.runc.path.clone(), source })?;
        // A process stuck on a dead mount cannot be killed. The timeout still counts.
        if matches!(run, Run::Ended { .. }) {
            cleared?;
        }
        Ok(told(run))
    }

    /// Creates an empty directory for runc's pid file, because runc does not overwrite leftovers.
    fn fresh_folder(&self, task: TaskId) -> Result<PathBuf, RuntimeError> {
        let folder = self.places(task).exec.join("probe");
        unless_absent(std::fs::remove_dir_all(&folder)).doing("remove", &folder)?;
        // Do not recreate the parents, which are removed with the container.
        std::fs::create_dir(&folder).doing("create", &folder)?;
        Ok(folder)
    }

    /// Kills leftover health check processes and removes their cgroup.
    ///
    /// # Errors
    /// When something in it cannot be killed.
    pub fn end_looks(&self, task: TaskId) -> Result<(), RuntimeError> {
        self.cgroups.remove(&format!("{task}/{CGROUP}"))
    }

    /// Whether the container is running and not exiting. The kernel kills the other processes
    /// before init, and the shim learns of the exit last.
    pub(super) fn still_runs(&self, task: TaskId) -> Result<bool, RuntimeError> {
        let Some(client) = self.connect(&self.places(task))? else { return Ok(false) };
        client.hello()?;
        let state = client.wait_state(SHIM_LIMIT, |_| true)?;
        let state = state.filter(|state| !is_final(state) && state.phase == Phase::Running);
        Ok(state.is_some_and(|state| !is_ending(state.pid)))
    }
}

/// Converts a run to a health check result. A slow runc start counts as a failure only once it
/// times out.
fn told(run: Run) -> Look {
    match run {
        Run::Ended { status, mut output } => {
            output.truncate(OUTPUT_BYTES_MAX);
            let code = status.code().unwrap_or(NO_STATUS);
            Look::Exited { code, output: String::from_utf8_lossy(&output).into_owned() }
        }
        Run::Late => Look::Late,
        Run::NotStarted => {
            let output = format!("it did not start within {} s", START_LIMIT.as_secs());
            Look::Exited { code: NOT_STARTED, output }
        }
    }
}

/// Whether the process is exiting or gone.
fn is_ending(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .map_or(true, |stat| flags_say_ending(&stat))
}

/// Parses `/proc/PID/stat`. The flags are the ninth field, and the name before them may contain any
/// character.
fn flags_say_ending(stat: &str) -> bool {
    let fields = stat.rsplit_once(')').map_or("", |(_, fields)| fields);
    let flags = fields.split_whitespace().nth(6).and_then(|flags| flags.parse::<u64>().ok());
    flags.is_none_or(|flags| flags & PF_EXITING != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_timeout_fails_the_check() {
        let output = "it did not start within 30 s".to_owned();
        assert_eq!(told(Run::NotStarted), Look::Exited { code: -1, output });
        assert_eq!(told(Run::Late), Look::Late);
    }

    #[test]
    fn exiting_process_is_detected_by_its_flags() {
        assert!(!flags_say_ending("7 (a) b)) S 1 7 7 0 -1 4194560 1 2"));
        assert!(flags_say_ending("7 (a) b)) S 1 7 7 0 -1 4194564 1 2"));
        assert!(flags_say_ending("7 (a"));
        assert!(!is_ending(std::process::id()));
        assert!(is_ending(u32::MAX));
    }
}
