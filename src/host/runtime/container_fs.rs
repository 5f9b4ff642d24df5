//! Opens the file system of a running container, with its volumes and tmpfs mounts.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use nix::fcntl::Flock;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::statvfs::{FsFlags, fstatvfs};
use serde_json::Value;
use skep_archive::{Symlinks, Tree};
use skep_base::id::TaskId;

use super::Runtime;
use super::error::{IoContext, RuntimeError};
use super::orphan::Orphan;
use super::rootdir::RootDir;

/// The files of a container as its processes see them.
#[derive(Debug)]
pub struct ContainerFs {
    pub tree: Tree,
    root: RootDir,
    root_device: u64,
    /// The user and group of its first process, if they are known.
    user: Option<(u32, u32)>,
    /// Keeps the mounts attached if the container exits. Otherwise a write to a volume would land
    /// in the directory below its mount point.
    _namespace: File,
    /// Keeps a stopped container from starting. It is dropped last, after the mounts.
    _layer_lock: Option<Flock<File>>,
}

/// The read-only mount that holds a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadOnly {
    Root,
    Mount,
}

impl Runtime {
    /// Opens a container's file system. Returns `None` if the container is not running.
    pub fn container_fs(&self, task: TaskId) -> Result<Option<ContainerFs>, RuntimeError> {
        let Some(process) = Orphan::find(&self.config, task) else { return Ok(None) };
        let path = PathBuf::from(format!("/proc/{}/ns/mnt", process.pid));
        let namespace = File::open(&path);
        // The process may have exited since the first check, and its ID may have been reused.
        if Orphan::find(&self.config, task).is_none() {
            return Ok(None);
        }
        let namespace = namespace.context("open", &path)?;
        let root = open_root(&namespace).context("enter", &path)?;
        let user = read_user(&self.paths(task).exec.join("bundle/config.json"));
        ContainerFs::new(root, namespace, user, None).map(Some).context("open the root of", &path)
    }
}

fn read_user(bundle_config: &Path) -> Option<(u32, u32)> {
    let config: Value = serde_json::from_slice(&std::fs::read(bundle_config).ok()?).ok()?;
    let id = |name: &str| config["process"]["user"][name].as_u64()?.try_into().ok();
    id("uid").zip(id("gid"))
}

/// Opens the root of a mount namespace from a temporary thread. `/proc/PID/root` would be wrong for
/// a process that has called `chroot`.
fn open_root(namespace: &File) -> io::Result<File> {
    std::thread::scope(|scope| {
        let thread =
            std::thread::Builder::new().stack_size(64 * 1024).spawn_scoped(scope, || {
                unshare(CloneFlags::CLONE_FS)?;
                setns(namespace, CloneFlags::CLONE_NEWNS)?;
                File::open("/")
            })?;
        thread.join().unwrap_or_else(|_panic| Err(io::Error::other("the thread panicked")))
    })
}

impl ContainerFs {
    pub(super) fn new(
        root: File,
        namespace: File,
        user: Option<(u32, u32)>,
        lock: Option<Flock<File>>,
    ) -> io::Result<Self> {
        Ok(Self {
            root_device: root.metadata()?.dev(),
            root: RootDir::new(root.try_clone()?.into()),
            tree: Tree::new(root, Symlinks::InRoot),
            user,
            _namespace: namespace,
            _layer_lock: lock,
        })
    }

    /// Resolves all symbolic links in `path`. Missing components are kept as written.
    pub fn resolve(&self, path: &Path) -> Result<PathBuf, RuntimeError> {
        self.root.resolve(path)
    }

    /// `None` if the mount that holds `file` is writable.
    pub fn read_only(&self, file: &File) -> io::Result<Option<ReadOnly>> {
        let is_root = file.metadata()?.dev() == self.root_device;
        let is_read_only = fstatvfs(file)?.flags().contains(FsFlags::ST_RDONLY);
        Ok(is_read_only.then_some(if is_root { ReadOnly::Root } else { ReadOnly::Mount }))
    }

    /// The user and group that the container was started with.
    pub fn user(&self) -> Result<(u32, u32), RuntimeError> {
        self.user.ok_or_else(|| {
            RuntimeError::Spec("the container's user is unknown: omit -a".to_owned())
        })
    }
}
