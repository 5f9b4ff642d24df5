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

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_base::id::{NetworkId, ServiceId};
use skep_model::label;
use skep_model::protocol::route::{Backend, caller_name};

use super::hostnames::Hostnames;
use super::table::{DnsNames, LocalTask, Service};

type Services = BTreeMap<(NetworkId, ServiceId), Service>;

/// Adds the entries of all local tasks to `names`, which must have the names of all services.
pub(super) fn add(
    names: &mut DnsNames,
    locals: &[LocalTask],
    services: &Services,
    hostnames: &Hostnames,
) {
    // The tasks of a stack that are on the same networks prefer the same names.
    let mut stacks = BTreeMap::new();
    for local in locals {
        let mut networks: Vec<NetworkId> = local.attached.iter().map(|it| it.0.network).collect();
        // The resolver searches the networks in this order.
        networks.sort_unstable();
        let stack = label::STACK.get(&local.task.service_labels);
        let (preferred, differing) = stacks.entry((stack, networks.clone())).or_insert_with(|| {
            let preferred = stack_names(stack, &networks, services, hostnames);
            let differs = |name: &&String| {
                resolve(&[&preferred], &Hostnames::default(), &networks, name)
                    != resolve(&[&*names], hostnames, &networks, name)
            };
            let differing: Vec<String> =
                preferred.0.keys().map(|it| &it.1).filter(differs).cloned().collect();
            (preferred, differing)
        });
        let own_names = own_names(local, services);
        for name in own_names.0.keys().map(|it| &it.1).chain(differing.iter()) {
            let answer =
                resolve(&[&own_names, &*preferred], &Hostnames::default(), &networks, name);
            if answer != resolve(&[&*names], hostnames, &networks, name) {
                for (own, _) in &local.attached {
                    names.add(own.network, &caller_name(own.address, name), &answer);
                }
            }
        }
    }
}

/// The answer from the first of `networks` that has the name. There, the first of `layers` wins.
fn resolve(
    layers: &[&DnsNames],
    hostnames: &Hostnames,
    networks: &[NetworkId],
    name: &str,
) -> Vec<Ipv4Addr> {
    let on_network = |network: &NetworkId| {
        let key = (*network, name.to_owned());
        let service = layers.iter().find_map(|names| names.0.get(&key)).map(Vec::as_slice);
        service.or_else(|| Some(hostnames.get(*network, name)).filter(|it| !it.is_empty()))
    };
    networks.iter().find_map(on_network).unwrap_or_default().to_vec()
}

/// The names of a stack's services on these networks. Empty if no other name can hide them.
fn stack_names(
    stack: Option<&str>,
    networks: &[NetworkId],
    services: &Services,
    hostnames: &Hostnames,
) -> DnsNames {
    let services_on = |network: NetworkId| {
        let [first, last] = [0, u128::MAX].map(|id| (network, ServiceId::new(id)));
        services.range(first..=last).map(|(_, service)| service)
    };
    let is_in_stack = |service: &Service| service.stack_and_key().any(|it| Some(it.0) == stack);
    let mut names = DnsNames::default();
    if matches!(networks, [only] if services_on(*only).all(is_in_stack)) {
        return names;
    }
    for network in networks {
        for service in services_on(*network).filter(|it| is_in_stack(it)) {
            names.add_service(*network, service, hostnames);
        }
    }
    names
}

/// The names of the task's own service that resolve to the task.
fn own_names(local: &LocalTask, services: &Services) -> DnsNames {
    let mut names = DnsNames::default();
    for (own, _) in &local.attached {
        let is_itself =
            |it: &Backend| it.task == local.advertised_id && local.task.kind().is_compose();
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
