//! Caches the mesh records across daemon restarts, so that a restart without a leader does not
//! remove remote tasks from this node's published ports.
//!
//! The cache is in the exec root, which, like the proxy, does not survive a reboot.

use std::path::{Path, PathBuf};

use crate::base::error_chain;
use crate::host::dataplane::SOCKET_NAME;
use crate::host::disk::state_file;
use crate::logic::mesh::{MeshRecords, Update};
use crate::model::encoding::wire::Kind;

const FORMAT_VERSION: u16 = 1;

/// The cache file. Failures are only logged, since the cache is an optimization.
#[derive(Debug)]
pub(crate) struct MeshCache {
    path: PathBuf,
}

impl MeshCache {
    pub(crate) fn new(exec_root: &Path) -> Self {
        Self { path: exec_root.join("services") }
    }

    pub(crate) fn write(&self, records: &MeshRecords) {
        let update = records.full_update();
        if let Err(err) =
            state_file::write_unsynced(&self.path, Kind::MESH, FORMAT_VERSION, &update)
        {
            let err = error_chain::format(&err);
            log::warn!("cannot cache the mesh records for the next start: {err}");
        }
    }

    /// Reads and deletes the cache. Returns `None` if no proxy from an earlier run can exist.
    pub(crate) fn take(&self) -> Option<MeshRecords> {
        let mut records = MeshRecords::default();
        match state_file::read::<Update>(&self.path, Kind::MESH, FORMAT_VERSION) {
            Ok(update) => records.apply(update.unwrap_or_default()),
            Err(err) => log::warn!("{}", error_chain::format(&err)),
        }
        // Stale data is worse than none, so a cache must only ever come from the previous run.
        self.remove();
        self.path.with_file_name(SOCKET_NAME).exists().then_some(records)
    }

    pub(crate) fn remove(&self) {
        if let Err(err) = state_file::remove(&self.path) {
            log::warn!("{}", error_chain::format(&err));
        }
    }
}
