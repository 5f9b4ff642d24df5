//! The holder's in-memory index of each standby copy, from which a round finds the changes to send.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use skep_base::sync::Mutex;
use skep_model::data_name::DataName;
use skep_transfer::rounds::Index;

/// Rounds would have compared the files long before this time, so the standby was removed.
const INDEX_AGE_MAX: Duration = Duration::from_secs(9 * 24 * 3_600);

/// The indexes of the standbys that this node sends rounds to. A change of the claims frees those
/// that are no longer needed.
#[derive(Debug, Default)]
pub(in crate::data) struct SentIndexes {
    by_standby_id: Mutex<BTreeMap<u64, Sent>>,
}

/// What the holder has sent to one standby.
#[derive(Debug)]
pub(super) struct Sent {
    /// The volumes and bind sources of the last round.
    pub(super) data: Vec<DataName>,
    pub(super) index: Index,
    /// When the last comparison of all files began.
    pub(super) compared: Instant,
}

impl SentIndexes {
    /// Removes an index for the duration of a round or a slice.
    pub(super) fn take(&self, standby_id: u64) -> Option<Sent> {
        self.by_standby_id.lock().remove(&standby_id)
    }

    pub(super) fn insert(&self, standby_id: u64, sent: Sent) {
        self.by_standby_id.lock().insert(standby_id, sent);
    }

    /// Frees the indexes of data that has no standby, or is no longer claimed on this node.
    pub(in crate::data) fn retain(&self, has_standby: &dyn Fn(&DataName) -> bool) {
        self.by_standby_id.lock().retain(|_, sent| {
            sent.data.iter().any(has_standby) && sent.compared.elapsed() < INDEX_AGE_MAX
        });
    }

    pub(in crate::data) fn clear(&self) {
        self.retain(&|_| false);
    }
}
