//! Adds the DNS names whose answer depends on the task that asks.
//!
//! - A name of a service in the task's own stack hides the same name of any other service.
//! - The names of the task's own service resolve to the task while the service has no task in
//!   rotation, so that a health check can use them. If there is such a task, the names keep leading
//!   to it, because a new member of a clustered program joins that way.
//! - Under `compose up`, they also resolve to the task if no other one is in rotation, so that a
//!   server can listen on its own name.
//!
//! The table has an entry only where the answer differs from the network's.

use std::net::Ipv4Addr;

use super::hostnames::Hostnames;
use super::table::{DnsNames, LocalTask, Service};
use crate::base::collections::BTreeMap;
use crate::base::id::{NetworkId, ServiceId};
use crate::model::local_data::LABEL_NAMESPACE;
use crate::model::protocol::route::{Backend, caller_name};

type Services = BTreeMap<(NetworkId, ServiceId), Service>;

/// Adds the entries of all local tasks to `names`, which must have the names of all services.
pub(super) fn add(
    names: &mut DnsNames,
    locals: &[LocalTask],
    services: &Services,
    hostnames: &Hostnames,
) {
    for local in locals {
        let mut networks: Vec<NetworkId> = local.attached.iter().map(|it| it.0.network).collect();
        // The resolver searches the networks in this order.
        networks.sort_unstable();
        let preferred = preferred_names(local, services, hostnames);
        for (_, name) in preferred.0.keys() {
            let answer = resolve(&preferred, &Hostnames::default(), &networks, name);
            if answer != resolve(names, hostnames, &networks, name) {
                for (own, _) in &local.attached {
                    names.add(own.network, &caller_name(own.address, name), &answer);
                }
            }
        }
    }
}

/// The answer from the first of `networks` that has the name.
fn resolve(
    names: &DnsNames,
    hostnames: &Hostnames,
    networks: &[NetworkId],
    name: &str,
) -> Vec<Ipv4Addr> {
    let on_network = |network: &NetworkId| {
        let service = names.0.get(&(*network, name.to_owned())).map(Vec::as_slice);
        service.or_else(|| Some(hostnames.get(*network, name)).filter(|it| !it.is_empty()))
    };
    networks.iter().find_map(on_network).unwrap_or_default().to_vec()
}

/// The names of the task's own stack and service, on its networks.
fn preferred_names(local: &LocalTask, services: &Services, hostnames: &Hostnames) -> DnsNames {
    let stack = local.task.service_labels.get(LABEL_NAMESPACE).map(String::as_str);
    let mut names = DnsNames::default();
    for (own, _) in &local.attached {
        for ((network, _), service) in services {
            if *network == own.network && service.stack_and_key().any(|it| Some(it.0) == stack) {
                names.add_service(*network, service, hostnames);
            }
        }
        let is_itself =
            |it: &Backend| it.task == local.advertised_id && local.task.is_from_compose();
        if let Some(service) = services.get(&(own.network, local.task.service))
            && service.backends.iter().all(is_itself)
        {
            for name in std::iter::once(&service.name).chain(&service.aliases) {
                names.0.insert((own.network, name.to_ascii_lowercase()), vec![own.address]);
            }
        }
    }
    names
}
