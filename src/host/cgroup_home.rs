//! Chooses and creates the cgroups of the daemon and its tasks.
//!
//! - Version 2 under systemd with the units this program brings: the daemon stays in its service's
//!   cgroup and the tasks go below the delegated cgroup of `skep-tasks.service` beside it. They
//!   cannot go below the daemon's own: a cgroup with controllers for its children takes no process,
//!   so systemd could not start the daemon a second time while tasks run (it fails with
//!   219/CGROUP; only version 254 and newer can place the process deeper).
//! - Version 2 otherwise: `/skep-TAG/daemon` and `/skep-TAG/tasks`.
//! - Version 1 and hybrid: the daemon stays where it is, the tasks are in `/skep-TAG` of each
//!   hierarchy.
//!
//! Per-task cgroups and limits are in `host::runtime`. This module only creates or removes cgroups
//! under this daemon's tag.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use skep_base::io_error::ignore_not_found;

use crate::net::Names;

/// Where the kernel's cgroups are by convention.
const ROOT: &str = "/sys/fs/cgroup";

/// The systemd unit whose cgroup is delegated for tasks.
const TASKS_UNIT: &str = "skep-tasks.service";

/// Controllers used for task limits and accounting.
const CONTROLLERS: [&str; 6] = ["cpu", "cpuset", "io", "memory", "pids", "hugetlb"];

/// Timeout for the tasks unit to move its process into a leaf; normally takes milliseconds.
const LEAF_MOVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Poll interval during that wait.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A step that failed, and on what.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {path}", path = .path.display())]
pub struct CgroupHomeError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

/// The cgroups of the daemon and its tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CgroupHome {
    /// The tasks' parent: absolute below the root of each hierarchy.
    pub tasks: String,
    /// `cgroup.procs` files that a data plane process writes to join the daemon's cgroup.
    pub daemon_procs: Vec<PathBuf>,
}

/// Creates the cgroups and moves the daemon into its own. Idempotent.
pub fn enter(data_root: &Path) -> Result<CgroupHome, CgroupHomeError> {
    let root = Path::new(ROOT);
    let kind = statfs(root).map_err(|e| failed("inspect", root, e.into()))?.filesystem_type();
    let self_cgroup = fs::read_to_string("/proc/self/cgroup")
        .map_err(|e| failed("read", Path::new("/proc/self/cgroup"), e))?;
    let tasks_unit = tasks_unit(&self_cgroup).filter(|unit| full_path(unit).is_dir());
    let tag = Names::new(data_root).tag;
    let paths = choose_paths(&tag, kind == CGROUP2_SUPER_MAGIC, tasks_unit.as_deref());
    if kind != CGROUP2_SUPER_MAGIC {
        return Ok(CgroupHome { tasks: paths.tasks, daemon_procs: Vec::new() });
    }
    if let Some(unit) = &tasks_unit {
        wait_until_empty(&full_path(unit));
    }
    create_with_controllers(&paths.tasks)?;
    let mut daemon_procs = Vec::new();
    if let Some(daemon) = &paths.daemon {
        let directory = full_path(daemon);
        fs::create_dir_all(&directory).map_err(|e| failed("create the cgroup", &directory, e))?;
        let procs = directory.join("cgroup.procs");
        fs::write(&procs, "0").map_err(|e| failed("enter the cgroup", &directory, e))?;
        daemon_procs.push(procs);
    }
    Ok(CgroupHome { tasks: paths.tasks, daemon_procs })
}

/// Moves the shims, the proxy and an upgrade's helper to the unit of the tasks, before the daemon exits.
/// systemd would otherwise report each as left over. At a shim's start, the move would delay its task.
pub fn hand_over_children() {
    let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let path = own.lines().find_map(|line| line.strip_prefix("0::"));
    // Another unit, such as cron's, may have processes that are not the daemon's.
    let path = path.filter(|it| it.ends_with("/skep.service"));
    let Some((path, tasks)) = path.zip(tasks_unit(&own)) else { return };
    let leaf = full_path(&tasks).join("hold/cgroup.procs");
    let pids = fs::read_to_string(full_path(path).join("cgroup.procs")).unwrap_or_default();
    let daemon = std::process::id().to_string();
    for pid in pids.lines().filter(|pid| *pid != daemon && leaf.exists()) {
        log_err!(debug, fs::write(&leaf, pid), "cannot move process {pid} to {tasks}");
    }
}

/// Removes a stopped daemon's cgroups. Non-empty ones are left in place.
pub(crate) fn remove(data_root: &Path) {
    let name = format!("skep-{}", Names::new(data_root).tag);
    let hierarchies = fs::read_dir(ROOT).into_iter().flatten().flatten().map(|entry| entry.path());
    for root in hierarchies.chain([PathBuf::from(ROOT)]) {
        let home = root.join(&name);
        for directory in [home.join("tasks"), home.join("daemon"), home] {
            let removed = ignore_not_found(fs::remove_dir(&directory));
            log_err!(debug, removed, "cannot remove {}", directory.display());
        }
    }
}

/// The chosen cgroups, as paths below the hierarchy root.
#[derive(Debug, PartialEq, Eq)]
struct CgroupPaths {
    tasks: String,
    daemon: Option<String>,
}

fn choose_paths(tag: &str, unified: bool, tasks_unit: Option<&str>) -> CgroupPaths {
    match (unified, tasks_unit) {
        (true, Some(unit)) => CgroupPaths { tasks: format!("{unit}/{tag}"), daemon: None },
        (true, None) => CgroupPaths {
            tasks: format!("/skep-{tag}/tasks"),
            daemon: Some(format!("/skep-{tag}/daemon")),
        },
        (false, _) => CgroupPaths { tasks: format!("/skep-{tag}"), daemon: None },
    }
}

/// The tasks' unit beside the service this process is in, from the text of `/proc/self/cgroup`.
fn tasks_unit(self_cgroup: &str) -> Option<String> {
    let path = self_cgroup.lines().find_map(|line| line.strip_prefix("0::"))?;
    let (slice, unit) = path.rsplit_once('/')?;
    unit.ends_with(".service").then(|| format!("{slice}/{TASKS_UNIT}"))
}

/// Waits until the unit's process has moved to a leaf cgroup. A cgroup that contains a process
/// cannot enable controllers for its children.
fn wait_until_empty(unit: &Path) {
    let procs = unit.join("cgroup.procs");
    let deadline = Instant::now() + LEAF_MOVE_TIMEOUT;
    while fs::read_to_string(&procs).is_ok_and(|text| !text.is_empty()) {
        if Instant::now() > deadline {
            log::warn!("a process remains in {}: limits may not work", unit.display());
            return;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Creates a cgroup and enables the controllers at every level down to it. A missing controller is
/// skipped; one that cannot be enabled is logged.
fn create_with_controllers(path: &str) -> Result<(), CgroupHomeError> {
    let mut directory = PathBuf::from(ROOT);
    // systemd manages the levels above the unit.
    let mut is_managed = !path.contains(TASKS_UNIT);
    if is_managed {
        enable_controllers(&directory);
    }
    for name in path.split('/').filter(|name| !name.is_empty()) {
        directory.push(name);
        match fs::create_dir(&directory) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(failed("create the cgroup", &directory, error));
            }
            _ => {}
        }
        is_managed |= name == TASKS_UNIT;
        if is_managed {
            enable_controllers(&directory);
        }
    }
    Ok(())
}

fn enable_controllers(directory: &Path) {
    let available = fs::read_to_string(directory.join("cgroup.controllers")).unwrap_or_default();
    let control = directory.join("cgroup.subtree_control");
    let enabled = fs::read_to_string(&control).unwrap_or_default();
    for controller in CONTROLLERS {
        let is_listed =
            |text: &str| text.split_whitespace().any(|is_listed| is_listed == controller);
        if is_listed(&available)
            && !is_listed(&enabled)
            && let Err(error) = fs::write(&control, format!("+{controller}"))
        {
            log::warn!(
                "the limits of \"{controller}\" will not work: cannot write {}: {error}",
                control.display()
            );
        }
    }
}

fn full_path(path: &str) -> PathBuf {
    Path::new(ROOT).join(path.trim_start_matches('/'))
}

fn failed(operation: &'static str, path: &Path, source: io::Error) -> CgroupHomeError {
    CgroupHomeError { operation, path: path.to_owned(), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_unit_is_derived_only_from_a_service() {
        let unit = tasks_unit("0::/system.slice/skep.service\n");
        assert_eq!(unit.as_deref(), Some("/system.slice/skep-tasks.service"));
        assert_eq!(tasks_unit("0::/user.slice/user-0.slice/session-1.scope\n"), None);
        assert_eq!(tasks_unit("0::/\n"), None);
        assert_eq!(tasks_unit("4:memory:/x.service\n"), None);
    }

    #[test]
    fn cgroup_paths_include_the_daemon_tag() {
        let unit = || Some("/system.slice/skep-tasks.service");
        assert_eq!(
            choose_paths("abcd", true, unit()).tasks,
            "/system.slice/skep-tasks.service/abcd"
        );
        let without_systemd = choose_paths("abcd", true, None);
        assert_eq!(without_systemd.tasks, "/skep-abcd/tasks");
        assert_eq!(without_systemd.daemon.as_deref(), Some("/skep-abcd/daemon"));
        assert_eq!(choose_paths("abcd", false, unit()).tasks, "/skep-abcd");
    }
}
