//! Caches the mesh records across daemon restarts, so that a restart without a leader does not
//! remove remote tasks from this node's published ports.
//!
//! The cache is in the exec root, which, like the proxy, does not survive a reboot. Only the
//! virtual IPs of services and the floating IP do, in the data root.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Since;
use skep_base::encoding::wire::Kind;
use skep_base::error_chain;
use skep_host::dataplane::SOCKET_NAME;
use skep_logic::mesh::{MeshRecord, MeshRecords, Update};
use skep_os::disk::layout::DataRoot;
use skep_os::disk::state_file;

use super::node_files;
use super::writer::StateWriter;

const FORMAT_VERSION: u16 = 1;

/// The content of the file.
#[derive(Default, Serialize, Deserialize)]
struct Cached {
    update: Update,
    /// Raises the file's level, so that it keeps the advisory fields for the relay route and the
    /// hostnames of tasks.
    #[serde(with = "Since::<6>")]
    has_advisory_fields: bool,
    /// Whether the records have the flags of fallback tasks.
    #[serde(with = "Since::<8>")]
    has_fallbacks: bool,
    /// Whether the records have the ping intervals of metered workers.
    #[serde(with = "Since::<13>")]
    has_metered_workers: bool,
}

/// The cache file. Failures are only logged, since the cache is an optimization.
#[derive(Debug)]
pub(crate) struct MeshCache {
    path: PathBuf,
    writer: StateWriter,
}

impl MeshCache {
    pub(crate) fn new(exec_root: &Path, writer: StateWriter) -> Self {
        Self { path: exec_root.join("services"), writer }
    }

    pub(crate) fn write(&self, records: &MeshRecords) {
        let cached = Cached {
            update: records.full_update(),
            has_advisory_fields: records.has_outbound_only_node() || records.has_hostnames(),
            has_fallbacks: records.has_fallbacks(),
            has_metered_workers: records.metered_workers().next().is_some(),
        };
        let path = self.path.clone();
        let write = move || state_file::write_unsynced(&path, Kind::MESH, FORMAT_VERSION, &cached);
        self.writer.queue("the cache of mesh records", false, Box::new(move |_, _| write()));
    }

    /// Reads and deletes the cache. Returns `None` if no proxy from an earlier run can exist.
    pub(crate) fn take(&self) -> Option<MeshRecords> {
        let mut records = MeshRecords::default();
        match state_file::read::<Cached>(&self.path, Kind::MESH, FORMAT_VERSION) {
            Ok(cached) => records.apply(cached.unwrap_or_default().update),
            Err(err) => log::warn!("{}", error_chain::format(&err)),
        }
        // Stale data is worse than none, so a cache must only ever come from the previous run.
        self.remove();
        self.path.with_file_name(SOCKET_NAME).exists().then_some(records)
    }

    pub(crate) fn remove(&self) {
        log_err_chain!(warn, state_file::remove(&self.path));
    }
}

/// The persisted virtual IPs, with which a rebooted node resolves names before it has a leader.
#[derive(Debug)]
pub(crate) struct VirtualIps {
    writer: StateWriter,
    written: Vec<MeshRecord>,
}

impl VirtualIps {
    pub(crate) fn load(data: &DataRoot, writer: StateWriter) -> Self {
        let read = node_files::read_virtual_ips(data);
        let read = read.inspect_err(|err| log::warn!("{}", error_chain::format(err)));
        Self { writer, written: read.unwrap_or_default() }
    }

    pub(crate) fn records(&self) -> MeshRecords {
        let mut records = MeshRecords::default();
        records.apply(Update { put: self.written.clone(), ..Update::default() });
        records
    }

    /// Persists the virtual IPs in `records` if they have changed.
    pub(crate) fn update(&mut self, records: &MeshRecords) {
        if !records.virtual_ips().eq(&self.written) {
            // The other records are hints, but a stale floating IP could belong to another host.
            let sync = records.floating_ip().is_some() || self.records().floating_ip().is_some();
            self.written = records.virtual_ips().cloned().collect();
            self.writer.queue_virtual_ips(self.written.clone(), sync);
        }
    }
}
