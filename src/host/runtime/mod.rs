//! The container runtime: creates, watches and removes containers, given image layers and a spec.
//! Drives `runc`. Each container has a shim (`skep shim`) that outlives the daemon.
//!
//! The worker decides when to start, stop or give up. Networking is set up elsewhere and passed in
//! as a namespace path. `data` owns the volumes and bind sources that containers mount.
//!
//! **Paths.** `exec-root/tasks/ID` holds what need not survive a reboot: lock, socket, bundle,
//! mount point. `data-root/tasks/ID` holds the writable layer, the log and the exit record, or
//! links to the layer and log of a container that outlives the task (`container_store`).
//!
//! **Invariants.** Every step is idempotent and tolerates a crash after it. The shim holds its
//! task's lock, so a free lock means there is no shim. Starting a container never syncs to disk,
//! except to populate a new volume.
//!
//! **Threads.** All calls block and may be made from any thread, but only one at a time per task.
//! The `containers` thread waits for all container exits. Containers without a shim (`orphan`) get
//! temporary threads.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_channel::Receiver;
use skep_base::id::TaskId;
use skep_base::time::Wall;
use smol::lock::Semaphore;

mod api_mounts;
pub(crate) mod apparmor;
mod bundle;
mod caps;
pub(crate) mod cgroup;
mod closure;
pub mod container_fs;
mod container_store;
pub(crate) mod devices;
mod discovery;
mod disk_usage;
mod error;
mod etc_files;
pub mod exec;
mod files;
pub(crate) mod inputs;
mod lease;
mod lifecycle;
mod log_files;
pub mod logs;
mod mounts;
mod orphan;
mod overlay;
pub mod pause;
pub(crate) mod preflight;
mod prepare;
mod probe;
mod remove;
mod rootdir;
pub(crate) mod runc;
mod seccomp;
mod shim_client;
pub mod signals;
mod stale_binds;
mod stale_devices;
mod standard_files;
mod stopped_fs;
mod subpath;
mod user;
mod volume_users;
mod watch;

use cgroup::Cgroups;
pub use devices::is_device_missing;
use error::IoContext;
pub use error::RuntimeError;
pub use inputs::{ContainerInputs, ImageView, Netns};
pub use probe::ProbeResult;
use runc::Runc;
pub use stale_devices::DeviceSource;
use watch::Watcher;

pub use self::prepare::check_task_spec;
use crate::data::volume::Volumes;
use crate::fs::create_dir;

/// Timeout after which the shim kills `runc create`. Slow SD cards can stall for many seconds.
const CREATE_TIMEOUT: Duration = Duration::from_secs(120);

/// Timeout for `runc start`, which does less work and delays stopping other containers.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Timeout for shim requests that do not involve runc.
const SHIM_TIMEOUT: Duration = Duration::from_secs(10);

/// Where and how containers are run.
#[derive(Clone, Debug)]
pub struct RuntimeConfig {
    /// Survives a reboot.
    pub data_root: PathBuf,
    /// Need not survive a reboot.
    pub exec_root: PathBuf,
    /// The socket on which the daemon serves the API, for tasks that mount it.
    pub api_socket: PathBuf,
    /// Parent of the containers' cgroups, such as `/skep-1a2b`.
    pub cgroup_parent: String,
    /// The path of runc, or a name that is looked up on `PATH` once at startup.
    pub runc: PathBuf,
    /// This program: run as the shim, mounted as the first process of `--init` containers.
    pub exe: PathBuf,
}

/// How a container exited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitRecord {
    /// Exit status, or 128 + the signal; 255 when the shim was lost.
    pub code: i32,
    /// The kernel OOM-killed one of its processes.
    pub oom: bool,
    /// The shim is gone, so the exit status is unknown.
    pub shim_lost: bool,
    /// The shim stopped it because the lease expired.
    pub lease_expired: bool,
    /// skep had sent its stop signal, or had begun to shut the host down.
    pub was_stopped: bool,
    /// When it started, zero when it did not.
    pub started: Wall,
    pub finished: Wall,
}

/// A container exit. May be delivered more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExitEvent {
    pub task: TaskId,
    pub exit: ExitRecord,
}

/// A task that has state on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiscoveredTask {
    pub task: TaskId,
    pub state: DiscoveredState,
}

/// The state in which a container was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiscoveredState {
    /// Absent or partially created. [`Runtime::prepare`] resumes, and [`Runtime::remove`] cleans
    /// up.
    Incomplete,
    /// Created but not started.
    Created,
    Running {
        /// The container's init process.
        pid: u32,
        started: Wall,
    },
    Exited(ExitRecord),
    /// Started, but its shim does not respond. The exit will still be reported.
    Unresponsive,
}

/// The containers of one daemon.
#[derive(Debug)]
pub struct Runtime {
    config: RuntimeConfig,
    runc: Runc,
    cgroups: Cgroups,
    volumes: Arc<Volumes>,
    /// The daemon's capability bounding set.
    capabilities: u64,
    apparmor: apparmor::DefaultProfile,
    masked: Vec<String>,
    /// The kernel has recursive read-only mounts.
    has_recursive_read_only: bool,
    /// The daemon's hard limit on open files.
    files_hard: u64,
    watcher: Watcher,
    lease: lease::Lease,
    pauses: pause::Pauses,
    /// Held while a task joins or leaves a container.
    container_links: skep_base::sync::Mutex<()>,
    /// Limits how many health checks start concurrently.
    health_check_permits: Semaphore,
    seccomp_filters: probe::FilterCache,
    events: Receiver<ExitEvent>,
}

/// The directories and files of one task.
#[derive(Clone, Debug)]
struct TaskPaths {
    exec: PathBuf,
    data: PathBuf,
}

impl TaskPaths {
    fn new(config: &RuntimeConfig, task: TaskId) -> Self {
        let name = task.to_string();
        Self {
            exec: config.exec_root.join("tasks").join(&name),
            data: config.data_root.join("tasks").join(&name),
        }
    }

    fn lock(&self) -> PathBuf {
        self.exec.join("lock")
    }

    fn root(&self) -> PathBuf {
        self.exec.join("rootfs")
    }

    /// The tmpfs with the task's secrets and configs.
    fn files(&self) -> PathBuf {
        self.exec.join("files")
    }

    /// The inodes of the bind sources when the container was created; no file without binds.
    fn bind_sources(&self) -> PathBuf {
        self.exec.join("bind-sources")
    }

    /// The devices that the container was created with; no file without devices.
    fn device_sources(&self) -> PathBuf {
        self.exec.join("device-sources")
    }

    fn shim_args(&self) -> PathBuf {
        self.exec.join("shim.args")
    }

    fn stop_signal(&self) -> PathBuf {
        self.exec.join("stop-signal")
    }

    /// The stop grace period in microseconds; no file for the default.
    fn stop_grace(&self) -> PathBuf {
        self.exec.join("stop-grace")
    }

    /// The writable layer of the container's root file system.
    fn upper(&self) -> PathBuf {
        self.data.join("upper")
    }

    fn exit_record(&self) -> PathBuf {
        self.data.join("exit")
    }

    /// Stands in for the exit record of a container whose shim was lost.
    fn lost_marker(&self) -> PathBuf {
        self.data.join("lost")
    }

    /// Marks a container that was stopped by a host shutdown.
    fn shutdown_marker(&self) -> PathBuf {
        self.data.join("went-down")
    }

    /// Exists if the container's exit is not its own ([`ExitRecord::was_stopped`]).
    fn stop_marker(&self) -> PathBuf {
        self.data.join("stopped")
    }

    fn log(&self) -> PathBuf {
        self.data.join("log").join("json.log")
    }

    /// Names of the volumes that the task uses; no file where it uses none.
    fn volumes(&self) -> PathBuf {
        self.data.join("volumes")
    }
}

impl Runtime {
    /// Checks runc and the host, and creates the directories. [`events`](Self::events) then reports
    /// the exit of every container that is created or found. Containers get their volumes and bind
    /// sources from `volumes`.
    ///
    /// # Errors
    /// When runc is missing or too old, there are no cgroups, or the roots cannot be written.
    pub fn open(config: RuntimeConfig, volumes: Arc<Volumes>) -> Result<Self, RuntimeError> {
        let runc = Runc::open(&config.runc, &config.exec_root.join("runc"))?;
        if let Some(warning) = runc.version.warning() {
            log::warn!("{warning}");
        }
        let cgroups = Cgroups::detect(&config.cgroup_parent)?;
        for root in [&config.data_root, &config.exec_root] {
            create_dir(&root.join("tasks"), 0o711)?;
        }
        discovery::clear_previous_boot(&config)?;
        if discovery::unclean_stop_marker(&config).exists() {
            volumes.note_unclean_stop();
        }
        let status =
            std::fs::read_to_string("/proc/self/status").context("read", "/proc/self/status")?;
        let lease = lease::Lease::open(&config.exec_root)?;
        let (watcher, events) = Watcher::start(config.clone())?;
        let runtime = Self {
            config,
            runc,
            cgroups,
            volumes,
            capabilities: caps::parse_status(&status),
            apparmor: apparmor::DefaultProfile::new(),
            masked: prepare::masked_cpu_paths(),
            has_recursive_read_only: mounts::supports_rro(),
            files_hard: skep_os::process::nofile_hard_limit(),
            watcher,
            lease,
            pauses: pause::Pauses::default(),
            container_links: <_>::default(),
            health_check_permits: Semaphore::new(probe::STARTS_MAX),
            seccomp_filters: probe::FilterCache::default(),
            events,
        };
        runtime.thaw_leftovers()?;
        runtime.remove_scratch_container();
        Ok(runtime)
    }

    /// The version string that runc reports.
    #[must_use]
    pub fn runc_version(&self) -> &str {
        &self.runc.version.text
    }

    #[must_use]
    pub const fn cgroups(&self) -> &Cgroups {
        &self.cgroups
    }

    /// The channel of container exits.
    #[must_use]
    pub fn events(&self) -> Receiver<ExitEvent> {
        self.events.clone()
    }

    /// The task's persistent directory, where the daemon may store its own state for the task.
    /// [`remove`](Self::remove) deletes it.
    #[must_use]
    pub fn task_dir(&self, task: TaskId) -> PathBuf {
        self.paths(task).data
    }

    fn paths(&self, task: TaskId) -> TaskPaths {
        TaskPaths::new(&self.config, task)
    }
}

/// Takes the lock of the file at `path`. None when a shim holds it.
fn try_lock(path: &Path) -> Result<Option<OwnedFd>, RuntimeError> {
    let flags =
        nix::fcntl::OFlag::O_RDWR | nix::fcntl::OFlag::O_CREAT | nix::fcntl::OFlag::O_CLOEXEC;
    let mode = nix::sys::stat::Mode::S_IRUSR | nix::sys::stat::Mode::S_IWUSR;
    let fd = nix::fcntl::open(path, flags, mode).context("open", path)?;
    // nix's `Flock` would unlock on drop, even if another process shares the descriptor.
    // SAFETY: flock only reads the descriptor, which is open.
    let result =
        unsafe { nix::libc::flock(fd.as_raw_fd(), nix::libc::LOCK_EX | nix::libc::LOCK_NB) };
    match nix::errno::Errno::result(result) {
        Ok(_) => Ok(Some(fd)),
        Err(nix::errno::Errno::EWOULDBLOCK) => Ok(None),
        Err(err) => Err(err).context("lock", path),
    }
}

/// Whether the task's shim is running or starting.
fn has_shim(paths: &TaskPaths) -> Result<bool, RuntimeError> {
    if !paths.lock().exists() {
        return Ok(false);
    }
    match try_lock(&paths.lock()) {
        Ok(lock) => Ok(lock.is_none()),
        Err(RuntimeError::File(error)) if error.source.kind() == io::ErrorKind::NotFound => {
            Ok(false)
        }
        Err(err) => Err(err),
    }
}

/// Capacity of the watcher's two channels. Senders wait when one is full.
const EVENTS_MAX: usize = 1_024;

type Shared<T> = Arc<skep_base::sync::Mutex<T>>;
