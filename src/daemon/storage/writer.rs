//! Persists the node's small state files on a background thread, so that a slow disk cannot delay
//! the event loop's heartbeats.
//!
//! **Invariant:** each file's newest content is written last, and all pending writes are complete
//! when [`StateWriter::flush`] returns.

use std::sync::Arc;

use skep_base::sync::Mutex;
use skep_logic::mesh::MeshRecord;
use skep_model::network::Subnet;
use skep_model::protocol::peer::ManagerAddress;
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file::StateFileError;

use super::identity::Identity;
use super::node_files::{self, StoredGossip};

/// Writes one file. The flag says whether the write must be synced.
type Write = Box<dyn FnOnce(&DataRoot, bool) -> Result<(), StateFileError> + Send>;

/// A pending write. There is at most one for each file.
struct Pending {
    file: &'static str,
    sync: bool,
    write: Write,
}

impl_debug!(Pending { file, .. });

/// The background writer. Clones share their state.
#[derive(Clone, Debug)]
pub(crate) struct StateWriter {
    data: DataRoot,
    pending: Arc<Mutex<Vec<Pending>>>,
    /// Held while files are written.
    writing: Arc<Mutex<()>>,
}

impl StateWriter {
    pub(crate) fn new(data: DataRoot) -> Self {
        Self { data, pending: Arc::default(), writing: Arc::default() }
    }

    pub(crate) fn queue_identity(&self, identity: Identity) {
        self.queue(
            "this node's address",
            true,
            Box::new(move |data, _| identity.write(data.path())),
        );
    }

    pub(crate) fn queue_managers(&self, managers: Vec<ManagerAddress>) {
        let write: Write = Box::new(move |data, _| node_files::write_managers(data, &managers));
        self.queue("the managers' addresses", true, write);
    }

    pub(crate) fn queue_gossip(&self, state: StoredGossip, new_keys: bool) {
        let write: Write = Box::new(move |data, sync| node_files::write_gossip(data, &state, sync));
        self.queue("the gossip state", new_keys, write);
    }

    pub(crate) fn queue_subnets(&self, subnets: Vec<Subnet>) {
        let write: Write = Box::new(move |data, _| node_files::write_subnets(data, &subnets));
        self.queue("this host's subnets", true, write);
    }

    pub(crate) fn queue_virtual_ips(&self, records: Vec<MeshRecord>, sync: bool) {
        let write: Write =
            Box::new(move |data, sync| node_files::write_virtual_ips(data, &records, sync));
        self.queue("the virtual IPs", sync, write);
    }

    /// Replaces the pending write of `file`. The new write is synced if that one had to be.
    pub(super) fn queue(&self, file: &'static str, sync: bool, write: Write) {
        let mut pending = self.pending.lock();
        if let Some(older) = pending.iter_mut().find(|it| it.file == file) {
            *older = Pending { file, sync: sync || older.sync, write };
            return;
        }
        pending.push(Pending { file, sync, write });
        let writer = self.clone();
        smol::unblock(move || writer.flush()).detach();
    }

    /// Flushes the pending writes, blocking until they are done.
    pub(crate) fn flush(&self) {
        let _guard = self.writing.lock();
        let pending = std::mem::take(&mut *self.pending.lock());
        for Pending { file, sync, write } in pending {
            log_err_chain!(warn, write(&self.data, sync), "cannot persist {file}");
        }
    }
}
