//! Runs one health check with the container's user, privileges, limits, environment and working
//! directory.
//!
//! `skep shim probe` enters the container (`direct.rs`), for a fraction of the CPU time of runc. If
//! it cannot reproduce the container's settings, the check runs through `runc exec`.
//!
//! The check runs in a `probe` cgroup below the container's, so that all its processes can be
//! killed on timeout, on completion, and at daemon startup (the previous daemon may have died
//! during a check).
//!
//! Invariant: at most one check per container runs at a time.

mod direct;
mod filter;
mod request;
mod run;

use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use skep_base::id::TaskId;
use skep_base::shim_wire::Phase;

pub(super) use self::filter::FilterCache;
use self::run::{RunOutcome, StartSignal, Timeouts};
use super::error::{IoContext, RuntimeError, ignore_not_found};
use super::shim_client::is_final;
use super::{Runtime, SHIM_TIMEOUT};

/// Maximum number of checks starting concurrently. Starting is the CPU-heavy part, so a check
/// releases its permit once its process runs.
pub(super) const STARTS_MAX: usize = 6;

/// How long the start of a process may take, as in Docker.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Name of the cgroup below a container's.
const CGROUP: &str = "probe";

/// Rounds of waiting for a probe's reaper, about half a second in total. It is then killed too.
const REAP_ROUNDS_MAX: u16 = 30;

/// Output is truncated to this many bytes, as in Docker.
const OUTPUT_BYTES_MAX: usize = 4_096;

/// Exit code used if the shim or runc was killed by a signal.
const NO_STATUS: i32 = 255;

/// Docker's exit code for a process that did not start.
const NOT_STARTED: i32 = -1;

/// The kernel's flag for an exiting process (`include/linux/sched.h`).
const PF_EXITING: u64 = 4;

/// The result of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The process ended, or could not be started: then the output says why.
    Exited {
        /// The exit status, 128 + the signal, or -1 if it did not start.
        code: i32,
        /// The start of the output, with stdout before stderr.
        output: String,
    },
    /// It took too long and was killed.
    TimedOut,
    /// The container has exited, so there is no result.
    ContainerExited,
}

impl Runtime {
    /// Runs a health check command in a running container, for at most `timeout` from its start.
    /// Leaves no process behind.
    ///
    /// # Errors
    /// If the host cannot run the check. The container's health is then unknown.
    pub fn run_health_check(
        &self,
        task: TaskId,
        argv: &[String],
        timeout: Duration,
    ) -> Result<ProbeResult, RuntimeError> {
        // The container may exit while this waits for a permit. Check afterwards, so that nothing
        // is created in a container that is being removed.
        let permit = self.health_check_permits.acquire_blocking();
        let Some(pid) = self.running_pid(task)? else { return Ok(ProbeResult::ContainerExited) };
        let timeouts = Timeouts { start: START_TIMEOUT, process: timeout };
        let run = self.probe_directly(task, pid, argv, timeouts, permit);
        let is_cleared = run.is_ok() && self.cgroups.remove_if_empty(&format!("{task}/{CGROUP}"));
        let run = match run {
            Err(reason) if self.is_running(task)? => {
                self.log_fallback(task, &reason);
                self.restore_apparmor_profile(task);
                self.probe_with_runc(task, argv, timeouts)
            }
            run => run,
        };
        let cleared = if is_cleared { Ok(()) } else { self.kill_health_checks(task) };
        let result = run.and_then(|run| match run {
            RunOutcome::Exited { .. } => cleared.map(|()| to_probe_result(run)),
            // A process stuck on a dead mount cannot be killed. The timeout still counts.
            RunOutcome::TimedOut | RunOutcome::NotStarted => Ok(to_probe_result(run)),
        });
        // A check killed by the container's exit is not a health result.
        let is_healthy = matches!(result, Ok(ProbeResult::Exited { code: 0, .. }));
        if !is_healthy && !self.is_running(task)? {
            return Ok(ProbeResult::ContainerExited);
        }
        result
    }

    /// Logs why a check uses runc, as a warning only the first time for each container.
    fn log_fallback(&self, task: TaskId, reason: &RuntimeError) {
        let marker = self.paths(task).exec.join("probe-fallback");
        let is_first = std::fs::File::create_new(marker).is_ok();
        log::log!(
            if is_first { log::Level::Warn } else { log::Level::Debug },
            "task {task}: running the health check with runc exec, which takes more CPU time: {}",
            reason.full_text()
        );
    }

    fn probe_with_runc(
        &self,
        task: TaskId,
        argv: &[String],
        timeouts: Timeouts,
    ) -> Result<RunOutcome, RuntimeError> {
        let permit = self.health_check_permits.acquire_blocking();
        let id = task.to_string();
        let pid_file = self.recreate_probe_dir(task)?.join("pid");
        self.cgroups.create_child(&id, CGROUP)?;
        let mut command = Command::new(&self.runc.path);
        command.arg("--root").arg(&self.runc.root);
        // With its log discarded, runc prints errors to stderr as plain text.
        command.args(["--log", "/dev/null", "exec", "--cgroup", CGROUP, "--pid-file"]);
        command.arg(&pid_file).arg(&id).args(argv).stdin(Stdio::null());
        let signal = StartSignal::PidFile(&pid_file);
        run::spawn(&mut command)
            .and_then(|runc| run::wait(runc, signal, timeouts, OUTPUT_BYTES_MAX, permit))
            .map_err(|source| RuntimeError::NoRunc { path: self.runc.path.clone(), source })
    }

    /// Creates an empty directory for runc's pid file, because runc does not overwrite leftovers.
    fn recreate_probe_dir(&self, task: TaskId) -> Result<PathBuf, RuntimeError> {
        let directory = self.paths(task).exec.join("probe");
        ignore_not_found(std::fs::remove_dir_all(&directory)).context("remove", &directory)?;
        // Do not recreate the parents, which are removed with the container.
        std::fs::create_dir(&directory).context("create", &directory)?;
        Ok(directory)
    }

    /// Kills leftover health check processes and removes their cgroup.
    ///
    /// # Errors
    /// When something in it cannot be killed.
    pub fn kill_health_checks(&self, task: TaskId) -> Result<(), RuntimeError> {
        let cgroup = format!("{task}/{CGROUP}");
        // The reaper exits by itself after its descendants. If it died first, they would become
        // zombies of the container's first process.
        for round in 1..=REAP_ROUNDS_MAX {
            let members = self.cgroups.pids(&cgroup);
            if members.is_empty() {
                break;
            }
            for &pid in &members {
                if parent_of(pid).is_some_and(|parent| members.contains(&parent))
                    && let Err(err) = kill(Pid::from_raw(pid), Signal::SIGKILL)
                {
                    log::debug!("cannot kill process {pid} of a health check: {err}");
                }
            }
            if nix::poll::poll(&mut [], round).is_err() {
                // A signal only shortens the wait.
            }
        }
        self.cgroups.remove(&cgroup)
    }

    /// Whether the container is running and not exiting. The kernel kills the other processes
    /// before init, and the shim learns of the exit last.
    pub fn is_running(&self, task: TaskId) -> Result<bool, RuntimeError> {
        Ok(self.running_pid(task)?.is_some())
    }

    /// The pid of the container's first process, if the container is running and not exiting.
    fn running_pid(&self, task: TaskId) -> Result<Option<u32>, RuntimeError> {
        let Some(client) = self.connect(&self.paths(task))? else { return Ok(None) };
        client.hello()?;
        let state = client.wait_state(SHIM_TIMEOUT, |_| true)?;
        let state = state.filter(|state| !is_final(state) && state.phase == Phase::Running);
        Ok(state.map(|state| state.pid).filter(|pid| !is_exiting(*pid)))
    }
}

/// Converts a run to a health check result. A slow start counts as a failure only once it
/// times out.
fn to_probe_result(run: RunOutcome) -> ProbeResult {
    match run {
        RunOutcome::Exited { status, mut output, .. } => {
            output.truncate(OUTPUT_BYTES_MAX);
            let code = status.code().unwrap_or(NO_STATUS);
            ProbeResult::Exited { code, output: String::from_utf8_lossy(&output).into_owned() }
        }
        RunOutcome::TimedOut => ProbeResult::TimedOut,
        RunOutcome::NotStarted => {
            let output = format!("it did not start within {} s", START_TIMEOUT.as_secs());
            ProbeResult::Exited { code: NOT_STARTED, output }
        }
    }
}

fn parent_of(pid: i32) -> Option<i32> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(')')?.1.split_whitespace().nth(1)?.parse().ok()
}

/// Whether the process is exiting or gone.
fn is_exiting(pid: u32) -> bool {
    std::fs::read_to_string(format!("/proc/{pid}/stat"))
        .map_or(true, |stat| has_exiting_flag(&stat))
}

/// Parses `/proc/PID/stat`. The flags are the ninth field, and the name before them may contain any
/// character.
fn has_exiting_flag(stat: &str) -> bool {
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
        assert_eq!(
            to_probe_result(RunOutcome::NotStarted),
            ProbeResult::Exited { code: -1, output }
        );
        assert_eq!(to_probe_result(RunOutcome::TimedOut), ProbeResult::TimedOut);
    }

    #[test]
    fn exiting_process_is_detected_by_its_flags() {
        assert!(!has_exiting_flag("7 (a) b)) S 1 7 7 0 -1 4194560 1 2"));
        assert!(has_exiting_flag("7 (a) b)) S 1 7 7 0 -1 4194564 1 2"));
        assert!(has_exiting_flag("7 (a"));
        assert!(!is_exiting(std::process::id()));
        assert!(is_exiting(u32::MAX));
    }
}
