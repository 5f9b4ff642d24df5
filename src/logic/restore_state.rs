//! Reads what the store records about a restore. [`restore`](crate::restore) writes that record.

use skep_model::restore::{RESOURCE_KIND, RESOURCE_NAME, RestoreRecord};

use crate::store::Store;

/// The record of the latest restore, if the cluster was ever restored.
#[must_use]
pub(crate) fn latest_restore(store: &Store) -> Option<RestoreRecord> {
    RestoreRecord::decode(&store.resource_named(RESOURCE_KIND, RESOURCE_NAME)?.payload).ok()
}
