//! Locates container cgroups on v1, hybrid and v2 hosts, and removes them when runc cannot. runc
//! creates them and sets the limits.
//!
//! Invariant: only cgroups under this daemon's parent are modified.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::sys::statfs::{CGROUP2_SUPER_MAGIC, statfs};
use nix::unistd::Pid;
use skep_base::io_error::if_exists;

use super::error::{IoContext, RuntimeError, ignore_not_found};

/// The conventional cgroup mount point.
const ROOT: &str = "/sys/fs/cgroup";

/// Maximum kill rounds, for processes that keep forking.
const KILL_ROUNDS_MAX: usize = 50;

/// Maximum depth of child cgroups that are cleaned up.
const DEPTH_MAX: usize = 32;

/// The v1 and v2 freezer files: name, content when thawed, and the value that thaws.
const FREEZERS: [(&str, &str, &str); 2] =
    [("freezer.state", "THAWED", "THAWED"), ("cgroup.freeze", "0", "0")];

/// How long a container may take to freeze. A process that waits for a disk cannot be frozen.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(10);

/// The host's cgroup layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CgroupVersion {
    /// One hierarchy for each controller.
    V1,
    /// Like V1, plus a v2 hierarchy without controllers.
    Hybrid,
    /// One hierarchy.
    V2,
}

/// The host's hierarchies and this daemon's parent cgroup.
#[derive(Clone, Debug)]
pub struct Cgroups {
    version: CgroupVersion,
    /// Mount point and controllers of each hierarchy.
    hierarchies: Vec<(PathBuf, Vec<String>)>,
    /// Path from each hierarchy's root. Container cgroups are its direct children.
    parent: String,
    swap: bool,
}

impl Cgroups {
    /// Detects the host's cgroup layout.
    ///
    /// # Errors
    /// No cgroups are mounted.
    pub(crate) fn detect(parent: &str) -> Result<Self, RuntimeError> {
        let parent = format!("/{}", parent.trim_matches('/'));
        let unified =
            statfs(ROOT).context("inspect", ROOT)?.filesystem_type() == CGROUP2_SUPER_MAGIC;
        if unified {
            let root = PathBuf::from(ROOT);
            let path = root.join("cgroup.controllers");
            let text = fs::read_to_string(&path).context("read", &path)?;
            let controllers = text.split_whitespace().map(str::to_owned).collect();
            let hierarchies = vec![(root, controllers)];
            let swap = has_swap_file(Path::new(ROOT));
            return Ok(Self { version: CgroupVersion::V2, hierarchies, parent, swap });
        }
        let mounts =
            fs::read_to_string("/proc/self/mountinfo").context("read", "/proc/self/mountinfo")?;
        let (hierarchies, hybrid) = parse_mounts(&mounts);
        if hierarchies.iter().all(|(_, controllers)| controllers.is_empty()) {
            return Err(RuntimeError::Spec(format!(
                "no cgroups are mounted below {ROOT} (mount them, or enable them on the kernel's command line)"
            )));
        }
        let version = if hybrid { CgroupVersion::Hybrid } else { CgroupVersion::V1 };
        let mut cgroups = Self { version, hierarchies, parent, swap: false };
        cgroups.swap = cgroups
            .hierarchy_of("memory")
            .is_some_and(|root| root.join("memory.memsw.limit_in_bytes").exists());
        Ok(cgroups)
    }

    #[must_use]
    pub(crate) const fn version(&self) -> CgroupVersion {
        self.version
    }

    /// Whether a controller such as `memory`, `cpu` or `pids` is available.
    #[must_use]
    pub fn has(&self, controller: &str) -> bool {
        self.hierarchy_of(controller).is_some()
    }

    /// Swap can be limited too.
    #[must_use]
    pub const fn has_swap(&self) -> bool {
        self.swap
    }

    /// The path of a container's cgroup, for the bundle.
    #[must_use]
    pub fn path(&self, id: &str) -> String {
        format!("{}/{id}", self.parent)
    }

    /// A container's cgroup of version 2, relative to the mount point of all cgroups, and its depth.
    pub fn unified_path(&self, id: &str) -> Option<(String, usize)> {
        let path = self.path(id);
        let depth = path.matches('/').count();
        match self.version {
            CgroupVersion::V1 => None,
            CgroupVersion::Hybrid => Some((format!("unified{path}"), depth)),
            CgroupVersion::V2 => Some((path[1..].to_owned(), depth)),
        }
    }

    /// The file that counts OOM kills.
    #[must_use]
    pub(crate) fn oom_file(&self, id: &str) -> Option<PathBuf> {
        let name = match self.version {
            CgroupVersion::V2 => "memory.events",
            CgroupVersion::V1 | CgroupVersion::Hybrid => "memory.oom_control",
        };
        self.hierarchy_of("memory").map(|root| self.cgroup_dir(root, id).join(name))
    }

    /// The path of a container's cgroup file, such as `memory.stat`. `None` if the v1 controller
    /// that the name starts with is not mounted.
    #[must_use]
    pub(crate) fn file(&self, id: &str, name: &str) -> Option<PathBuf> {
        let root = match self.version {
            CgroupVersion::V2 => Path::new(ROOT),
            CgroupVersion::V1 | CgroupVersion::Hybrid => {
                self.hierarchy_of(name.split_once('.')?.0)?
            }
        };
        Some(self.cgroup_dir(root, id).join(name))
    }

    /// The sorted PIDs of a container's processes, including those in child cgroups.
    #[must_use]
    pub(crate) fn pids(&self, id: &str) -> Vec<i32> {
        let mut pids = Vec::new();
        if let Some(directory) = self.process_cgroup_dir(id)
            && let Err(error) = collect_pids(&directory, DEPTH_MAX, &mut pids)
        {
            // A cgroup that is removed during the walk fails with ENODEV.
            log::debug!("cannot list the processes of {}: {error}", directory.display());
        }
        pids.sort_unstable();
        pids.dedup();
        pids
    }

    /// A cgroup directory that contains all processes of a container. runc cannot work without the
    /// device hierarchy of version 1.
    #[must_use]
    pub(crate) fn process_cgroup_dir(&self, id: &str) -> Option<PathBuf> {
        let unified = (self.version == CgroupVersion::V2).then_some(Path::new(ROOT));
        unified.or_else(|| self.hierarchy_of("devices")).map(|root| self.cgroup_dir(root, id))
    }

    /// Thaws a container that was frozen by a pause or externally. A frozen process
    /// handles no signals, and on cgroup v1 not even SIGKILL. A no-op if it is not frozen.
    pub(crate) fn thaw(&self, id: &str) -> Result<(), RuntimeError> {
        for (root, _) in &self.hierarchies {
            for (name, thawed, thaw_value) in FREEZERS {
                let path = self.cgroup_dir(root, id).join(name);
                let state = ignore_not_found(fs::read_to_string(&path)).context("read", &path)?;
                if !state.is_empty() && state.trim() != thawed {
                    fs::write(&path, thaw_value).context("write", &path)?;
                }
            }
        }
        Ok(())
    }

    /// Whether a container is frozen or freezing.
    pub(crate) fn is_frozen(&self, id: &str) -> bool {
        self.thaw_request(id).is_ok_and(|(file, thawed)| {
            fs::read_to_string(file).is_ok_and(|state| state.trim() != thawed)
        })
    }

    /// A container's freezer file, and the value that thaws it.
    pub(super) fn thaw_request(&self, id: &str) -> Result<(PathBuf, &'static str), RuntimeError> {
        let (name, _, value) = FREEZERS[usize::from(self.version == CgroupVersion::V2)];
        let missing = || RuntimeError::Spec("the freezer cgroup is not mounted".to_owned());
        Ok((self.file(id, name).ok_or_else(missing)?, value))
    }

    /// Freezes a container and waits until all its processes have stopped. After an error, the
    /// caller must thaw it.
    pub(super) fn freeze(&self, id: &str) -> Result<(), RuntimeError> {
        let (file, _) = self.thaw_request(id)?;
        let (value, status_file, frozen) = match self.version {
            CgroupVersion::V2 => ("1", file.with_file_name("cgroup.events"), "frozen 1"),
            CgroupVersion::V1 | CgroupVersion::Hybrid => ("FROZEN", file.clone(), "FROZEN"),
        };
        let deadline = Instant::now() + FREEZE_TIMEOUT;
        while Instant::now() < deadline {
            // In v1, each write retries the processes that have not stopped yet.
            fs::write(&file, value).context("write", &file)?;
            let status = fs::read_to_string(&status_file).context("read", &status_file)?;
            if status.lines().any(|line| line == frozen) {
                return Ok(());
            }
            nix::poll::poll(&mut [], 5u16).context("wait for the processes of", &file)?;
        }
        let seconds = FREEZE_TIMEOUT.as_secs();
        let text = format!(
            "task {id} did not pause within {seconds} s, because it is waiting for a disk or a network \
             file system: check that storage with 'dmesg'"
        );
        Err(RuntimeError::Unavailable(text.into()))
    }

    /// Kills all processes in a container's cgroup.
    pub(crate) fn kill(&self, id: &str) -> Result<(), RuntimeError> {
        self.thaw(id)?;
        self.hierarchies.iter().try_for_each(|(root, _)| kill_all(&self.cgroup_dir(root, id)))
    }

    /// Creates a child cgroup without limits, in every hierarchy that contains the container.
    pub(crate) fn create_child(&self, id: &str, name: &str) -> Result<(), RuntimeError> {
        for (root, _) in &self.hierarchies {
            let parent_dir = self.cgroup_dir(root, id);
            if !parent_dir.exists() {
                continue;
            }
            let directory = parent_dir.join(name);
            match fs::create_dir(&directory) {
                Err(err) if err.kind() == io::ErrorKind::AlreadyExists => {}
                result => result.context("create the cgroup", &directory)?,
            }
            // In v1 a cpuset accepts no processes until these are set, and they are not inherited.
            for file in ["cpuset.mems", "cpuset.cpus"] {
                let (from, to) = (parent_dir.join(file), directory.join(file));
                if self.version != CgroupVersion::V2 && to.exists() {
                    let text = fs::read(&from).context("read", &from)?;
                    fs::write(&to, text).context("write", &to)?;
                }
            }
        }
        Ok(())
    }

    /// Creates a child cgroup in only one hierarchy, which is enough to find its processes. Returns
    /// the files through which a single-threaded process joins that child, and the container's own
    /// cgroup in every other hierarchy.
    pub(crate) fn create_tracking_child(
        &self,
        id: &str,
        name: &str,
    ) -> Result<Vec<PathBuf>, RuntimeError> {
        let tracking_dir = self
            .process_cgroup_dir(id)
            .ok_or_else(|| RuntimeError::Spec("the devices cgroup is not mounted".to_owned()))?;
        let child = tracking_dir.join(name);
        match fs::create_dir(&child) {
            Err(err) if err.kind() == io::ErrorKind::AlreadyExists => {}
            result => result.context("create the cgroup", &child)?,
        }
        let directories = self.hierarchies.iter().map(|(root, _)| self.cgroup_dir(root, id));
        let files = directories.filter_map(|directory| {
            let directory = if directory == tracking_dir { child.clone() } else { directory };
            // Only v1 has `tasks`. It moves one thread, which avoids a system-wide lock.
            let names = ["tasks", "cgroup.procs"];
            names.into_iter().map(|name| directory.join(name)).find(|file| file.is_file())
        });
        Ok(files.collect())
    }

    /// Removes a tracking child with one system call. Returns false if it still has processes.
    pub(crate) fn remove_if_empty(&self, id: &str) -> bool {
        self.process_cgroup_dir(id).is_some_and(|directory| fs::remove_dir(directory).is_ok())
    }

    /// Kills remaining processes and removes the container's cgroup from every hierarchy.
    pub(crate) fn remove(&self, id: &str) -> Result<(), RuntimeError> {
        self.thaw(id)?;
        for (root, _) in &self.hierarchies {
            let directory = self.cgroup_dir(root, id);
            if directory.exists() {
                kill_all(&directory)?;
                remove_after_exit(&directory).context("remove the cgroup", &directory)?;
            }
        }
        Ok(())
    }

    /// Removes the daemon's parent cgroup and its ancestors while they are empty, stopping at a
    /// systemd service.
    pub(crate) fn remove_parent(&self) {
        for (root, _) in &self.hierarchies {
            let mut path = self.parent.as_str();
            while let Some((parent_dir, _)) = path.rsplit_once('/')
                && !path.is_empty()
                && !path.ends_with(".service")
                && fs::remove_dir(root.join(path.trim_start_matches('/'))).is_ok()
            {
                path = parent_dir;
            }
        }
    }

    fn hierarchy_of(&self, controller: &str) -> Option<&Path> {
        let found = self
            .hierarchies
            .iter()
            .find(|(_, controllers)| controllers.iter().any(|c| c == controller));
        found.map(|(root, _)| root.as_path())
    }

    fn cgroup_dir(&self, root: &Path, id: &str) -> PathBuf {
        root.join(self.parent.trim_start_matches('/')).join(id)
    }
}

/// Detects swap accounting from a child cgroup, because the root cgroup lacks the file.
fn has_swap_file(root: &Path) -> bool {
    let Ok(entries) = fs::read_dir(root) else { return false };
    entries.flatten().any(|entry| entry.path().join("memory.swap.max").exists())
}

/// Parses the mount points and controllers of cgroup hierarchies from `mountinfo`. Also returns
/// whether a v2 hierarchy is mounted.
fn parse_mounts(mountinfo: &str) -> (Vec<(PathBuf, Vec<String>)>, bool) {
    let mut hierarchies: Vec<(PathBuf, Vec<String>)> = Vec::new();
    let mut hybrid = false;
    for line in mountinfo.lines() {
        let Some((left, right)) = line.split_once(" - ") else { continue };
        let Some(point) = left.split(' ').nth(4) else { continue };
        let mut right = right.split(' ');
        match right.next() {
            Some("cgroup2") => {
                hybrid = true;
                // It has no controllers, but runc creates directories there too.
                hierarchies.push((PathBuf::from(point), Vec::new()));
            }
            Some("cgroup") if !hierarchies.iter().any(|(path, _)| path == Path::new(point)) => {
                let options = right.nth(1).unwrap_or_default();
                let is_controller =
                    |option: &&str| !matches!(*option, "rw" | "ro" | "xattr" | "noprefix");
                let controllers = options
                    .split(',')
                    .filter(is_controller)
                    .filter(|option| !option.contains('='))
                    .map(str::to_owned);
                hierarchies.push((PathBuf::from(point), controllers.collect()));
            }
            _ => {}
        }
    }
    (hierarchies, hybrid)
}

/// Kills every process in `folder` and below.
fn kill_all(directory: &Path) -> Result<(), RuntimeError> {
    for round in 0..KILL_ROUNDS_MAX {
        let mut pids = Vec::new();
        collect_pids(directory, DEPTH_MAX, &mut pids)
            .context("list the processes of", directory)?;
        if pids.is_empty() {
            return Ok(());
        }
        for pid in pids {
            match kill(Pid::from_raw(pid), Signal::SIGKILL) {
                Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
                Err(err) => return Err(err).context("kill the processes of", directory),
            }
        }
        // Processes exit asynchronously, so wait a little longer in each round.
        let pause = u16::try_from(round + 1).unwrap_or(u16::MAX);
        nix::poll::poll(&mut [], pause).context("wait for the processes of", directory)?;
    }
    Err(io::Error::from(nix::errno::Errno::EBUSY)).context("kill the processes of", directory)
}

fn collect_pids(directory: &Path, depth: usize, out: &mut Vec<i32>) -> io::Result<()> {
    let text = ignore_not_found(fs::read_to_string(directory.join("cgroup.procs")))?;
    // A process of another pid namespace reads as 0.
    out.extend(text.lines().filter_map(|line| line.parse::<i32>().ok()).filter(|pid| *pid > 1));
    for sub in subdirectories(directory)? {
        if depth > 0 {
            collect_pids(&sub, depth - 1, out)?;
        }
    }
    Ok(())
}

/// Removes a cgroup whose processes were killed. In v2 it stays busy until the last thread has
/// exited, which can be after `cgroup.procs` has become empty.
fn remove_after_exit(directory: &Path) -> io::Result<()> {
    for round in 1..KILL_ROUNDS_MAX {
        match remove_tree(directory, DEPTH_MAX) {
            Err(err) if err.kind() == io::ErrorKind::ResourceBusy => {
                nix::poll::poll(&mut [], u16::try_from(round).unwrap_or(u16::MAX))?;
            }
            result => return result,
        }
    }
    remove_tree(directory, DEPTH_MAX)
}

fn remove_tree(directory: &Path, depth: usize) -> io::Result<()> {
    for sub in subdirectories(directory)? {
        if depth > 0 {
            remove_tree(&sub, depth - 1)?;
        }
    }
    ignore_not_found(fs::remove_dir(directory))
}

fn subdirectories(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let Some(entries) = if_exists(fs::read_dir(directory))? else { return Ok(Vec::new()) };
    let mut directories = Vec::new();
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            directories.push(entry.path());
        }
    }
    Ok(directories)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_hybrid_hierarchies() {
        let text = "25 20 0:22 / /sys/fs/cgroup ro,nosuid shared:5 - tmpfs tmpfs ro,mode=755\n\
            26 25 0:23 / /sys/fs/cgroup/unified rw shared:6 - cgroup2 cgroup2 rw\n\
            27 25 0:24 / /sys/fs/cgroup/systemd rw shared:7 - cgroup cgroup rw,xattr,name=systemd\n\
            28 25 0:25 / /sys/fs/cgroup/cpu,cpuacct rw shared:8 - cgroup cgroup rw,cpu,cpuacct\n";
        let (hierarchies, hybrid) = parse_mounts(text);
        assert!(hybrid);
        assert_eq!(hierarchies.len(), 3);
        assert!(hierarchies[0].1.is_empty() && hierarchies[1].1.is_empty());
        assert_eq!(hierarchies[2].1, ["cpu", "cpuacct"]);
    }
}
