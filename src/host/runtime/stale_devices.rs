//! Detects that a `--device` path no longer names the devices that its container was created with.
//!
//! A device is identified by its numbers and by the inode of its node. After a USB reset, the kernel
//! creates a new node even if the numbers are the same, and `/dev` does not reuse inodes. A new mode,
//! a new owner or a new link leaves the node as it is.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::id::TaskId;
use skep_base::io_error::if_exists;
use skep_model::service::Device;

use super::error::{IoContext, RuntimeError};
use super::{Runtime, TaskPaths, devices};

/// A device node of the host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct HostDevice {
    /// Has no symbolic links.
    path: PathBuf,
    inode: u64,
    numbers: u64,
}

impl HostDevice {
    fn at(path: &Path) -> Option<Self> {
        let path = path.canonicalize().ok()?;
        let meta = path.metadata().ok()?;
        Some(Self { path, inode: meta.ino(), numbers: meta.rdev() })
    }

    fn exists(&self) -> bool {
        Self::at(&self.path).as_ref() == Some(self)
    }
}

/// One `--device` path of a container.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeviceSource {
    pub path: String,
    /// The devices that the container has received.
    given: BTreeSet<HostDevice>,
    /// Devices that appeared in the directory while none was missing, and so replace none.
    #[serde(skip)]
    unrelated: BTreeSet<HostDevice>,
}

impl DeviceSource {
    /// Whether one of the container's devices has been replaced, or all of them are gone.
    ///
    /// A directory that has only lost some of its devices does not count yet: a container that
    /// started without them would not receive them when they return.
    pub fn is_lost(&mut self) -> bool {
        let current = identify(&self.path);
        let added = BTreeSet::from_iter(current.difference(&self.given).cloned());
        if !self.given.is_empty() && self.given.is_subset(&current) {
            self.unrelated = added;
            return false;
        }
        !added.is_subset(&self.unrelated) || !self.given.iter().any(HostDevice::exists)
    }
}

fn identify(source: &str) -> BTreeSet<HostDevice> {
    devices::list(source).iter().filter_map(|path| HostDevice::at(Path::new(path))).collect()
}

/// Records the devices that the paths name. Call it before the bundle is written.
pub(super) fn record(paths: &TaskPaths, requested: &[Device]) -> Result<(), RuntimeError> {
    let mut all = requested.iter().map(|device| &device.path_on_host);
    match all.find(|path| devices::is_device_missing(path)) {
        Some(path) => Err(RuntimeError::NoDevice { path: path.clone() }),
        None => write_sources(paths, requested),
    }
}

fn write_sources(paths: &TaskPaths, requested: &[Device]) -> Result<(), RuntimeError> {
    let source = |Device { path_on_host: path, .. }: &Device| DeviceSource {
        given: identify(path),
        path: path.clone(),
        unrelated: BTreeSet::new(),
    };
    let sources = Vec::from_iter(requested.iter().map(source));
    if sources.is_empty() {
        return Ok(());
    }
    let path = paths.device_sources();
    let encoded = serde_json::to_vec(&sources).map_err(std::io::Error::from);
    encoded.and_then(|bytes| std::fs::write(&path, bytes)).context("write", &path)
}

impl Runtime {
    /// The `--device` paths of a prepared task. Reads only the exec root.
    pub fn devices_of(&self, task: TaskId) -> Result<Vec<DeviceSource>, RuntimeError> {
        let path = self.paths(task).device_sources();
        let Some(bytes) = if_exists(std::fs::read(&path)).context("read", &path)? else {
            return Ok(Vec::new());
        };
        serde_json::from_slice(&bytes).map_err(std::io::Error::from).context("read", &path)
    }

    /// Deletes the container if it has not started and its paths name other devices now. Returns
    /// whether it did. The task must then be prepared again.
    pub fn discard_if_devices_changed(&self, task: TaskId) -> Result<bool, RuntimeError> {
        let paths = self.paths(task);
        let is_current = |source: &DeviceSource| identify(&source.path) == source.given;
        if self.devices_of(task)?.iter().all(is_current) || !self.awaits_start(&paths)? {
            return Ok(false);
        }
        self.discard_container(task, &paths)?;
        Ok(true)
    }
}
