//! The record of a restore from a backup, which tracks the nodes that have yet to reconnect.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use skep_base::encoding::wire::{self, Kind, WireError};
use skep_base::id::NodeId;

/// The kind of the resource that records the fences of absent nodes.
pub const FENCES_KIND: &str = "fences";

/// The resource's kind in the store.
pub const RESOURCE_KIND: &str = "restore";

/// The resource's name.
pub const RESOURCE_NAME: &str = "cluster";

/// Maximum size of the record, in bytes.
const RECORD_BYTES_MAX: usize = 512 << 10;

const VERSION: u16 = 1;

/// The progress of the latest restore. It stays in the store, since a node may return at any time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The log index of the restore. An object with a lower version comes from the backup.
    pub index: u64,
    /// The nodes whose tasks the leader has not merged into the store yet.
    pub pending: BTreeSet<NodeId>,
    /// The `host:port` of each node that was a manager before the restore.
    pub former_managers: BTreeMap<NodeId, String>,
    /// The leader no longer waits for the pending nodes.
    pub settled: bool,
    /// For the user: the running tasks that could not be kept, with the reasons.
    pub stopped: Vec<String>,
}

impl RestoreRecord {
    /// Encodes the record for the store.
    pub fn encode(&self) -> Result<Vec<u8>, WireError> {
        wire::encode(Kind::RESTORE_RECORD, VERSION, self, RECORD_BYTES_MAX)
    }

    /// Decodes a stored record.
    pub fn decode(bytes: &[u8]) -> Result<Self, WireError> {
        let (frame, _rest) = wire::split(bytes, RECORD_BYTES_MAX)?;
        frame.decode(Kind::RESTORE_RECORD, VERSION)
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    #[test]
    fn record_format_is_stable() {
        let record = RestoreRecord {
            index: 7,
            pending: [NodeId::new(2)].into(),
            former_managers: [(NodeId::new(1), "10.0.0.1:2377".to_owned())].into(),
            settled: true,
            stopped: vec!["web.1".to_owned()],
        };
        let bytes = record.encode().unwrap();
        let text = hex::encode(&bytes);
        expect_test::expect_file!["../../tests/data/wire/restore-record-1.hex"]
            .assert_eq(&format!("{text}\n"));
        assert_eq!(RestoreRecord::decode(&bytes), Ok(record));
    }
}
