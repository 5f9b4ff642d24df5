//! Kills the remaining processes of a container that uses the node's PID namespace.
//!
//! The kernel does this for a container with its own namespace. The shim does it before it reports
//! the exit, because a replacement may use the same volumes and the daemon may be down.

use std::fs;
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// Rounds of killing, about a second in total. The daemon's cleanup handles what survives them.
const ROUNDS_MAX: u64 = 50;

/// Levels of nested cgroups that are searched.
const DEPTH_MAX: usize = 32;

/// Kills all processes in `cgroup` and below it, and waits until they have exited.
pub(super) fn kill_all(cgroup: &Path) {
    for round in 1..=ROUNDS_MAX {
        if kill_once(cgroup, DEPTH_MAX) == 0 {
            return;
        }
        std::thread::sleep(Duration::from_millis(round));
    }
}

/// Returns how many processes were signalled.
fn kill_once(cgroup: &Path, depth: usize) -> usize {
    let members = fs::read_to_string(cgroup.join("cgroup.procs")).unwrap_or_default();
    // A process of another PID namespace reads as 0, which would signal the shim's own group.
    let pids = members.lines().filter_map(|line| line.parse().ok()).filter(|pid| *pid > 1);
    let killed = pids.filter(|pid| kill(Pid::from_raw(*pid), Signal::SIGKILL).is_ok()).count();
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    let children =
        entries.filter(|entry| depth > 0 && entry.file_type().is_ok_and(|kind| kind.is_dir()));
    killed + children.map(|child| kill_once(&child.path(), depth - 1)).sum::<usize>()
}
