//! Network and IPC namespaces that outlive the tasks which share them.
//!
//! ```text
//! shared/OWNER/users/TASK    one file for each task; the last task removes the directory
//! shared/OWNER/net, ipc      the pinned namespaces
//! shared/OWNER/shm/          the tmpfs for /dev/shm
//! shared/OWNER/had-tunnel    exists once an owner with a kill switch has had a tunnel
//! shared/OWNER/hosts, …      the files that go with the network
//! ```

use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use skep_base::id::TaskId;
use skep_base::io_error::ignore_not_found;
use skep_model::name::Name;

use super::{Net, NetError, Result, netns, on_helper_thread};

impl Net {
    /// The directory for the namespaces of the service `owner`.
    pub fn shared_dir(&self, owner: &Name) -> PathBuf {
        self.config.exec_root.join("shared").join(owner.as_str())
    }

    pub(super) fn shared_dirs(&self) -> Result<Vec<PathBuf>> {
        list(&self.config.exec_root.join("shared"))
    }

    /// Makes [`Net::netns_path`] of the task lead to the network of `owner`. Idempotent.
    pub fn join_network(&self, task: TaskId, owner: &Name) -> Result<()> {
        let _lock = self.shared.lock();
        let pin = self.add_user(task, owner)?.join("net");
        on_helper_thread(task, || {
            netns::ensure(&pin, netns::NETWORK)
                .and_then(|()| netns::alias(&pin, &self.netns_path(task)))
                .map_err(|source| NetError::Netns { task, source })
        })
    }

    /// Returns the IPC namespace of `owner` and its `/dev/shm`, which the owner gives a size.
    pub fn join_ipc(
        &self,
        task: TaskId,
        owner: &Name,
        shm_bytes: Option<u64>,
    ) -> Result<(PathBuf, PathBuf)> {
        let _lock = self.shared.lock();
        let dir = self.add_user(task, owner)?;
        let (pin, shm) = (dir.join("ipc"), dir.join("shm"));
        on_helper_thread(task, || {
            netns::ensure(&pin, netns::IPC).map_err(|source| NetError::Netns { task, source })
        })?;
        if let Some(bytes) = shm_bytes {
            mount_shm(&shm, bytes).map_err(failed("mount", &shm))?;
        }
        Ok((pin, shm))
    }

    fn add_user(&self, task: TaskId, owner: &Name) -> Result<PathBuf> {
        let dir = self.shared_dir(owner);
        let users = dir.join("users");
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&users)
            .map_err(failed("create", &users))?;
        fs::write(users.join(task.to_string()), "").map_err(failed("write to", &users))?;
        Ok(dir)
    }

    /// Ends the task's use of shared namespaces, and removes those that no task uses. Idempotent.
    pub(super) fn leave_shared(&self, task: TaskId) -> Result<()> {
        let _lock = self.shared.lock();
        for dir in self.shared_dirs()? {
            let (users, shm) = (dir.join("users"), dir.join("shm"));
            ignore_not_found(fs::remove_file(users.join(task.to_string())))
                .map_err(failed("write to", &users))?;
            if !list(&users)?.is_empty() {
                continue;
            }
            for name in ["net", "ipc"] {
                netns::unpin(&dir.join(name)).map_err(|source| NetError::Netns { task, source })?;
            }
            if is_mounted(&shm) {
                umount2(&shm, MntFlags::MNT_DETACH)
                    .map_err(io::Error::from)
                    .map_err(failed("unmount", &shm))?;
            }
            fs::remove_dir_all(&dir).map_err(failed("remove", &dir))?;
        }
        Ok(())
    }
}

/// Mounts the tmpfs, or resizes it.
fn mount_shm(path: &Path, bytes: u64) -> io::Result<()> {
    fs::create_dir_all(path)?;
    let mut flags = MsFlags::MS_NOSUID | MsFlags::MS_NOEXEC | MsFlags::MS_NODEV;
    flags.set(MsFlags::MS_REMOUNT, is_mounted(path));
    Ok(mount(Some("shm"), path, Some("tmpfs"), flags, Some(&*format!("mode=1777,size={bytes}")))?)
}

fn is_mounted(path: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    device(path) != device(&path.join(".."))
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|it| Ok(it?.path())).collect());
    ignore_not_found(paths).map_err(failed("list", dir))
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> NetError {
    move |source| NetError::File { operation, path: path.to_owned(), source }
}
