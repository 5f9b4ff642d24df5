//! The lease file in the exec root, which holds the deadline for containers that must not run
//! twice. Shims read it, so the deadline is enforced even if the daemon is down.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use skep_base::shim_wire::{LEASE_ENDLESS, encode_lease};

use super::Runtime;
use super::error::{IoContext, RuntimeError};

#[derive(Debug)]
pub(super) struct Lease {
    path: PathBuf,
    file: File,
    /// The lease has a deadline, for which the shims have set a timer.
    has_deadline: AtomicBool,
}

impl Lease {
    /// Opens the file, preserving what an earlier daemon wrote.
    pub(super) fn open(exec_root: &Path) -> Result<Self, RuntimeError> {
        let path = exec_root.join("lease");
        let mut options = OpenOptions::new();
        let file = options.write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.context("open", &path)?;
        Ok(Self { path, file, has_deadline: AtomicBool::new(false) })
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }
}

impl Runtime {
    /// Lets containers with [`ContainerInputs::lease`](super::ContainerInputs::lease) run until
    /// `CLOCK_BOOTTIME` reaches `until`, or indefinitely for `None`. Unless it is renewed, their
    /// shims stop them at that deadline plus their own extension.
    ///
    /// # Errors
    /// If the file cannot be written. The previous deadline then still applies.
    pub fn renew_lease(&self, until: Option<Duration>) -> Result<(), RuntimeError> {
        let lease = &self.lease;
        let until = until.and_then(|until| u64::try_from(until.as_micros()).ok());
        let bytes = encode_lease(until.unwrap_or(LEASE_ENDLESS));
        lease.file.write_all_at(&bytes, 0).context("write", &lease.path)?;
        if !lease.has_deadline.swap(until.is_some(), Ordering::Relaxed) && until.is_some() {
            self.watcher.resend_hello();
        }
        Ok(())
    }
}
