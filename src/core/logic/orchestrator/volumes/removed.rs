//! Finds the data that a removed service needs on one node when it is deployed again.
//!
//! After a removal, the store keeps only the service's claims. A claim records no slot or spec
//! version, so all claims with one service name on one node form one group.

use super::claiming_service;
use crate::base::id::NodeId;
use crate::logic::orchestrator::transaction::Transaction;

/// The other volumes and bind sources that a removed service has claimed on `node` beside `name`,
/// each with that service's name.
pub(in crate::logic::orchestrator) fn claimed_beside(
    tx: &Transaction<'_>,
    name: &str,
    node: NodeId,
) -> Vec<(String, String)> {
    let mut removed = tx.volume(name).claims;
    removed.retain(|it| it.node == node && claiming_service(tx, it).is_none());
    let others = tx.store.volumes().filter(|(other, _)| other != name);
    others
        .filter_map(|(other, record)| {
            let mut claims = record.claims.into_iter().filter(|it| it.node == node);
            let shared = claims.find(|claim| removed.iter().any(|it| it.service == claim.service));
            Some((other, shared?.service))
        })
        .collect()
}
