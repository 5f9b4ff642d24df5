//! Persists the node's small state files on a background thread, so that a slow disk cannot delay
//! the event loop's heartbeats.
//!
//! **Invariant:** each file's newest content is written last, and all pending writes are complete
//! when [`StateWriter::finish`] returns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::base::chain;
use crate::daemon::discovery::gossip::Kept;
use crate::daemon::security::credentials;
use crate::host::disk::layout::DataRoot;
use crate::model::peer::ManagerAddress;

/// Pending writes. Newer content replaces what is pending.
#[derive(Debug, Default)]
struct Waiting {
    managers: Option<Vec<ManagerAddress>>,
    gossip: Option<Kept>,
    /// The gossip keys changed, so the write must be synced.
    keys: bool,
}

/// The background writer. Clones share their state.
#[derive(Clone, Debug)]
pub(in crate::daemon) struct StateWriter {
    data: DataRoot,
    waiting: Arc<Mutex<Waiting>>,
    /// Held while files are written.
    writing: Arc<Mutex<()>>,
}

impl StateWriter {
    pub(in crate::daemon) fn new(data: DataRoot) -> Self {
        Self { data, waiting: Arc::default(), writing: Arc::default() }
    }

    /// Queues a write of the manager addresses.
    pub(in crate::daemon) fn managers(&self, managers: Vec<ManagerAddress>) {
        lock(&self.waiting).managers = Some(managers);
        self.begin();
    }

    /// Queues a write of the gossip state.
    pub(in crate::daemon) fn gossip(&self, kept: Kept, new_keys: bool) {
        let mut waiting = lock(&self.waiting);
        waiting.gossip = Some(kept);
        waiting.keys |= new_keys;
        drop(waiting);
        self.begin();
    }

    fn begin(&self) {
        let own = self.clone();
        smol::unblock(move || own.finish()).detach();
    }

    /// Flushes the pending writes, blocking until they are done.
    pub(in crate::daemon) fn finish(&self) {
        let _one_at_a_time = lock(&self.writing);
        let Waiting { managers, gossip, keys } = std::mem::take(&mut *lock(&self.waiting));
        if let Some(managers) = managers
            && let Err(err) = credentials::write_managers(&self.data, &managers)
        {
            log::warn!("cannot persist the managers' addresses: {}", chain::text(&err));
        }
        let write = if keys { credentials::write_gossip } else { credentials::write_gossip_lazily };
        let written = gossip.map(|kept| write(&self.data, &kept));
        if let Some(Err(err)) = written {
            log::warn!("cannot persist the gossip state: {}", chain::text(&err));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
