//! Lists the destinations whose clients wait while a rollout has paused their project.

use std::collections::BTreeSet;

use skep_model::protocol::route::{BACKENDS_MAX, HeldTargets};

use super::{LocalTask, MeshRecord, MeshRecords};

/// `None` if no service holds its clients. Beyond [`BACKENDS_MAX`] ports or addresses, the clients of
/// the others are refused as usual.
pub(super) fn targets(locals: &[LocalTask], records: &MeshRecords) -> Option<HeldTargets> {
    let (mut services, mut ports, mut addresses) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    for record in records.iter() {
        if let MeshRecord::Service { service, vip, ports: own, holds_clients: true, .. } = record {
            services.insert(*service);
            addresses.extend(*vip);
            ports.extend(own.iter().map(|port| port.key.port));
        }
    }
    if services.is_empty() {
        return None;
    }
    for record in records.iter() {
        if let MeshRecord::Task { service, address, .. } = record
            && services.contains(service)
        {
            addresses.insert(*address);
        }
    }
    for local in locals.iter().filter(|local| services.contains(&local.task.service)) {
        ports.extend(local.ports.iter().map(|port| port.key.port));
        addresses.extend(local.task.addresses.iter().map(|it| it.address));
    }
    Some(HeldTargets {
        ports: ports.into_iter().take(BACKENDS_MAX).collect(),
        addresses: addresses.into_iter().take(BACKENDS_MAX).collect(),
    })
}
