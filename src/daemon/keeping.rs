//! Persists the node's small state files on a background thread, so that a slow disk cannot delay
//! the event loop's heartbeats.
//!
//! **Invariant:** each file's newest content is written last, and all pending writes are complete
//! when [`Keeping::finish`] returns.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::gossiping::Kept;
use super::papers;
use crate::base::chain;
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
pub(super) struct Keeping {
    data: DataRoot,
    waiting: Arc<Mutex<Waiting>>,
    /// Held while files are written.
    writing: Arc<Mutex<()>>,
}

impl Keeping {
    pub(super) fn new(data: DataRoot) -> Self {
        Self { data, waiting: Arc::default(), writing: Arc::default() }
    }

    /// Queues a write of the manager addresses.
    pub(super) fn managers(&self, managers: Vec<ManagerAddress>) {
        lock(&self.waiting).managers = Some(managers);
        self.begin();
    }

    /// Queues a write of the gossip state.
    pub(super) fn gossip(&self, kept: Kept, new_keys: bool) {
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
    pub(super) fn finish(&self) {
        let _one_at_a_time = lock(&self.writing);
        let Waiting { managers, gossip, keys } = std::mem::take(&mut *lock(&self.waiting));
        if let Some(managers) = managers
            && let Err(err) = papers::write_managers(&self.data, &managers)
        {
            log::warn!("cannot keep where managers are: {}", chain::text(&err));
        }
        let write = if keys { papers::write_gossip } else { papers::write_gossip_lazily };
        let written = gossip.map(|kept| write(&self.data, &kept));
        if let Some(Err(err)) = written {
            log::warn!("cannot keep what gossip needs: {}", chain::text(&err));
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
