//! Caches the mesh records across daemon restarts, so that a restart without a leader does not
//! remove remote tasks from this node's published ports.
//!
//! The cache is in the exec root, which, like the proxy, does not survive a reboot. It is written
//! shortly after the routes change and at a clean shutdown.

use std::path::PathBuf;

use crate::base::error_chain;
use crate::base::time::{Span, Time};
use crate::daemon::event_loop::EventLoop;
use crate::daemon::lifecycle::node::Host;
use crate::host::dataplane::SOCKET_NAME;
use crate::host::disk::state_file;
use crate::logic::mesh::{MeshRecords, Update};
use crate::model::encoding::wire::Kind;

const FILE: &str = "services";

const VERSION: u16 = 1;

/// Delay before writing, which batches changes.
const WRITE_DELAY: Span = Span::from_secs(1);

impl EventLoop {
    /// Schedules a write because the routes changed.
    pub(in crate::daemon) fn schedule_mesh_cache_write(&mut self) {
        self.keep_known_at.get_or_insert(self.clock.now().mono + WRITE_DELAY);
    }

    /// Writes the cache when due. It cannot wait for shutdown, because the daemon may be killed.
    pub(in crate::daemon) fn poll_mesh_cache(&mut self, now: Time) {
        if self.keep_known_at.is_some_and(|at| at <= now) {
            self.keep_known_at = None;
            self.host.write_mesh_cache(self.node.worker.mesh_records());
        }
    }
}

impl Host {
    fn mesh_cache_path(&self) -> PathBuf {
        self.proxy_config.exec_root.join(FILE)
    }

    /// Writes the cache.
    pub(in crate::daemon) fn write_mesh_cache(&self, records: &MeshRecords) {
        if let Err(err) = state_file::write_unsynced(
            &self.mesh_cache_path(),
            Kind::MESH,
            VERSION,
            &records.full_update(),
        ) {
            log::warn!(
                "cannot cache the mesh records for the next start: {}",
                error_chain::format(&err)
            );
        }
    }

    /// Reads and deletes the cache. Returns `None` if no proxy from an earlier run can exist.
    pub(in crate::daemon) fn take_mesh_cache(&self) -> Option<MeshRecords> {
        let mut records = MeshRecords::default();
        match state_file::read::<Update>(&self.mesh_cache_path(), Kind::MESH, VERSION) {
            Ok(update) => records.apply(update.unwrap_or_default()),
            Err(err) => log::warn!("{}", error_chain::format(&err)),
        }
        // Stale data is worse than none, so a cache must only ever come from the previous run.
        self.remove_mesh_cache();
        self.proxy_config.exec_root.join(SOCKET_NAME).exists().then_some(records)
    }

    /// Deletes the cache.
    pub(in crate::daemon) fn remove_mesh_cache(&self) {
        if let Err(err) = state_file::remove(&self.mesh_cache_path()) {
            log::warn!("{}", error_chain::format(&err));
        }
    }
}
