//! Reads what the store records about a restore: its record, and the services that it holds.
//! [`restore`](crate::restore) writes both.

use skep_model::restore::{RESOURCE_KIND, RESOURCE_NAME, RestoreRecord};
use skep_model::service::{Service, UpdateState};
use skep_model::status::Hold;

use crate::store::Store;

/// The record of the latest restore, if the cluster was ever restored.
#[must_use]
pub(crate) fn latest_restore(store: &Store) -> Option<RestoreRecord> {
    RestoreRecord::decode(&store.resource_named(RESOURCE_KIND, RESOURCE_NAME)?.payload).ok()
}

/// Why a service is held, if it is.
#[must_use]
pub fn hold_reason(service: &Service) -> Option<Hold> {
    let status = service.update_status.as_ref().filter(|it| it.state == UpdateState::Paused)?;
    Hold::decode(&status.message)
}
