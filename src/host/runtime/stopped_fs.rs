//! Opens the file system of a stopped container, with its volumes and binds.
//!
//! The mounts are in a namespace of their own, which ends with its last descriptor. A crash of the
//! daemon therefore leaves none behind.
//!
//! **Invariant:** a writable layer is mounted once. A start waits for a copy, and a copy uses the
//! mount of a task that is prepared.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::fcntl::{Flock, FlockArg, OFlag};
use nix::mount::{MsFlags, mount};
use nix::sched::{CloneFlags, unshare};
use skep_base::id::TaskId;
use skep_model::problem::Problem;

use super::container_fs::ContainerFs;
use super::error::{IoContext, RuntimeError};
use super::mounts::{BindMount, user_mounts};
use super::overlay::{is_mounted, mount_root};
use super::prepare::{resolve_user, volume_names};
use super::rootdir::RootDir;
use super::{ContainerInputs, Runtime};
use crate::data::error::DataError;
use crate::fs::{create_dir, unmount};

/// How long a start or a copy waits for another copy. A start is then retried.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_INTERVAL: Duration = Duration::from_millis(20);

const NAMESPACE: &str = "/proc/thread-self/ns/mnt";

impl Runtime {
    /// Takes the lock under which the task's writable layer is mounted.
    pub(super) fn lock_layer(&self, task: TaskId) -> Result<Flock<File>, RuntimeError> {
        let (path, start) = (self.paths(task).upper(), Instant::now());
        while start.elapsed() < LOCK_TIMEOUT {
            let file = File::open(&path).context("open the container's files in", &path)?;
            match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Err((_, Errno::EWOULDBLOCK)) => std::thread::sleep(LOCK_INTERVAL),
                result => return result.map_err(|it| it.1).context("lock", &path),
            }
        }
        Err(RuntimeError::Unavailable("a copy uses the container's files: wait for it".into()))
    }

    pub(super) fn is_layer_locked(&self, task: TaskId) -> bool {
        let attempt = File::open(self.paths(task).upper())
            .map(|it| Flock::lock(it, FlockArg::LockSharedNonblock));
        matches!(attempt, Ok(Err((_, Errno::EWOULDBLOCK))))
    }

    /// Checks the data as a start does, so that a copy never reaches an outdated volume.
    pub fn stopped_fs(
        &self,
        task: TaskId,
        inputs: &ContainerInputs,
    ) -> Result<ContainerFs, RuntimeError> {
        let (lock, paths) = (self.lock_layer(task)?, self.paths(task));
        let id = inputs.lasting_id.unwrap_or(task);
        let volumes = volume_names(inputs, id);
        self.volumes.check_claims(&volumes)?;
        self.volumes.check_binds(task, &inputs.container.mounts, &inputs.claimed_binds)?;
        self.volumes.transfers().admit_task(task, &volumes)?;
        if let Some(name) = volumes.iter().find(|name| self.volumes.get(name).is_none()) {
            let problem = Problem::new(format!("volume {name} was moved or removed"))
                .about(name)
                .run("use", "skep volume export");
            return Err(DataError::Volume(problem).into());
        }
        let api = self.api_mounts(&paths);
        let (mut mounts, _) = user_mounts(inputs, id, &self.volumes, &api)?;
        mounts.retain(|it| it.source.is_absolute() && (it.source.is_dir() || it.source.is_file()));
        mounts.sort_unstable_by_key(|it| it.target.len());
        let opened = std::thread::scope(|scope| {
            let work = || self.open_in_new_namespace(task, inputs, &mounts, lock);
            let thread = std::thread::Builder::new().spawn_scoped(scope, work);
            let joined = thread.context("start a thread to mount", &paths.data)?.join();
            joined.unwrap_or_else(|_panic| Err(Errno::EIO).context("mount", &paths.data))
        });
        self.volumes.release(&volumes);
        opened
    }

    /// Moves the calling thread into the namespace.
    fn open_in_new_namespace(
        &self,
        task: TaskId,
        inputs: &ContainerInputs,
        mounts: &[BindMount],
        lock: Flock<File>,
    ) -> Result<ContainerFs, RuntimeError> {
        let (scratch, paths) = (self.config.exec_root.join("copy"), self.paths(task));
        create_dir(&scratch, 0o700)?;
        unshare(CloneFlags::CLONE_FS | CloneFlags::CLONE_NEWNS)
            .and_then(|()| set_flags("/", MsFlags::MS_REC | MsFlags::MS_SLAVE))
            .and_then(|()| {
                mount(Some("tmpfs"), &scratch, Some("tmpfs"), MsFlags::empty(), Some(""))
            })
            .context("mount", &scratch)?;
        let root = scratch.join("rootfs");
        create_dir(&root, 0o755)?;
        let container = |task| self.container_of(task).unwrap_or(task);
        let users = self.tasks()?.into_iter().filter(|it| container(*it) == container(task));
        let mut roots = users.map(|it| self.paths(it).root());
        if let Some(mounted) = roots.find(|it| is_mounted(it).unwrap_or(false)) {
            // The task may be cleaned at this moment. The bind then has no container's files.
            let device = |path: &Path| nix::sys::stat::stat(path).map(|it| it.st_dev);
            if bind(&mounted, &root).is_ok() && device(&root) == device(&self.config.exec_root) {
                unmount(&root)?;
            }
        }
        let (work, links) = (paths.data.join("work"), scratch.join("links"));
        mount_root(&inputs.image.lowerdirs, &paths.upper(), &work, &links, &root)?;
        let directory = RootDir::open(&root)?;
        let user = resolve_user(inputs.user(), &[], &directory).ok().map(|it| (it.uid, it.gid));
        mounts.iter().try_for_each(|it| attach(&directory, it).context("mount", &it.target))?;
        if inputs.container.read_only {
            make_read_only(&directory, "/").context("remount", &root)?;
        }
        let namespace = File::open(NAMESPACE).context("open", NAMESPACE)?;
        let opened =
            File::open(&root).and_then(|it| ContainerFs::new(it, namespace, user, Some(lock)));
        opened.context("open", &root)
    }
}

fn attach(root: &RootDir, mount: &BindMount) -> nix::Result<()> {
    let target = root.open_at(Path::new(&mount.target), OFlag::O_PATH)?;
    bind(&mount.source, Path::new(&path_of(&target)))?;
    if mount.is_read_only() { make_read_only(root, &mount.target) } else { Ok(()) }
}

fn make_read_only(root: &RootDir, target: &str) -> nix::Result<()> {
    let target = root.open_at(Path::new(target), OFlag::O_PATH)?;
    set_flags(&path_of(&target), MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY)
}

fn bind(source: &Path, target: &Path) -> nix::Result<()> {
    mount(Some(source), target, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
}

fn set_flags(target: &str, flags: MsFlags) -> nix::Result<()> {
    mount(None::<&str>, target, None::<&str>, flags, None::<&str>)
}

fn path_of(descriptor: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", descriptor.as_raw_fd())
}
