//! Persists the node's small state files on a background thread, so that a slow disk cannot delay
//! the event loop's heartbeats.
//!
//! **Invariant:** each file's newest content is written last, and all pending writes are complete
//! when [`StateWriter::flush`] returns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::node_files::{self, StoredGossip};
use crate::base::error_chain;
use crate::host::disk::layout::DataRoot;
use crate::logic::mesh::MeshRecord;
use crate::model::protocol::peer::ManagerAddress;

/// Pending writes. Newer content replaces what is pending.
#[derive(Debug, Default)]
struct PendingWrites {
    managers: Option<Vec<ManagerAddress>>,
    gossip: Option<StoredGossip>,
    /// The gossip keys changed, so the write must be synced.
    keys_changed: bool,
    virtual_ips: Option<Vec<MeshRecord>>,
    sync_virtual_ips: bool,
}

/// The background writer. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct StateWriter {
    data: DataRoot,
    pending: Arc<Mutex<PendingWrites>>,
    /// Held while files are written.
    writing: Arc<Mutex<()>>,
}

impl StateWriter {
    pub(crate) fn new(data: DataRoot) -> Self {
        Self { data, pending: Arc::default(), writing: Arc::default() }
    }

    /// Queues a write of the manager addresses.
    pub(crate) fn queue_managers(&self, managers: Vec<ManagerAddress>) {
        lock(&self.pending).managers = Some(managers);
        self.spawn_flush();
    }

    /// Queues a write of the gossip state.
    pub(crate) fn queue_gossip(&self, state: StoredGossip, new_keys: bool) {
        let mut pending = lock(&self.pending);
        pending.gossip = Some(state);
        pending.keys_changed |= new_keys;
        drop(pending);
        self.spawn_flush();
    }

    /// Queues a write of the services' virtual IPs.
    pub(crate) fn queue_virtual_ips(&self, records: Vec<MeshRecord>, sync: bool) {
        let mut pending = lock(&self.pending);
        pending.virtual_ips = Some(records);
        pending.sync_virtual_ips |= sync;
        drop(pending);
        self.spawn_flush();
    }

    fn spawn_flush(&self) {
        let writer = self.clone();
        smol::unblock(move || writer.flush()).detach();
    }

    /// Flushes the pending writes, blocking until they are done.
    pub(crate) fn flush(&self) {
        let _guard = lock(&self.writing);
        let PendingWrites { managers, gossip, keys_changed, virtual_ips, sync_virtual_ips } =
            std::mem::take(&mut *lock(&self.pending));
        if let Some(managers) = managers
            && let Err(err) = node_files::write_managers(&self.data, &managers)
        {
            log::warn!("cannot persist the managers' addresses: {}", error_chain::format(&err));
        }
        let write =
            if keys_changed { node_files::write_gossip } else { node_files::write_gossip_unsynced };
        let written = gossip.map(|state| write(&self.data, &state));
        if let Some(Err(err)) = written {
            log::warn!("cannot persist the gossip state: {}", error_chain::format(&err));
        }
        if let Some(Err(err)) =
            virtual_ips.map(|it| node_files::write_virtual_ips(&self.data, &it, sync_virtual_ips))
        {
            log::warn!("cannot persist the virtual IPs: {}", error_chain::format(&err));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
