//! Finds managers that have moved, through the host names by which this node has joined.

use std::sync::Arc;
use std::time::Duration;

use async_io::Timer;
use skep_base::error_chain;
use skep_host::peers::resolve;

use super::Shared;
use crate::outage::ELECTION_TIME;

/// The interval between lookups of the join names grows with the outage, up to this limit.
const LOOKUP_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Resolves the names by which this node has joined, during each outage. Their addresses become
/// candidates for every manager.
pub(super) async fn resolve_in_outages(shared: Arc<Shared>) {
    let outage = &shared.outage;
    while !shared.join_names.is_empty() {
        outage.wait_for_start().await;
        Timer::after(ELECTION_TIME).await;
        while outage.duration() >= ELECTION_TIME {
            let mut addresses = Vec::new();
            for name in &shared.join_names {
                match resolve(name).await {
                    Ok(found) => {
                        outage.forget_failure(name);
                        addresses.extend(found);
                    }
                    Err(err) => outage.record_failure(name, error_chain::format(&err)),
                }
            }
            if !addresses.is_empty() {
                shared.directory.lock().named = addresses;
            }
            let interval = (outage.duration() / 4).clamp(ELECTION_TIME, LOOKUP_INTERVAL_MAX);
            Timer::after(interval).await;
        }
    }
}
