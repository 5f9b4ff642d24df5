//! `ipv4_address`. The daemon repeats these checks, but only once the network exists.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use skep_model::network::Subnet;

use super::Scope;
use super::field::Field;
use crate::stack::Service;

/// The address in a service's `settings` for a network, or an empty string.
pub(super) fn parse(settings: &Field<'_>, network: &Field<'_>) -> String {
    let check = |text: &str| {
        let address: Ipv4Addr = text.parse().or(Err(format!("{text:?} is not an IPv4 address")))?;
        if !network.flag("external") {
            let pool = network.node.get("ipam").and_then(|ipam| {
                ipam.items_at("config").iter().find(|pool| !super::ipv6::is_pool(pool))
            });
            let subnet = pool.and_then(|it| it.str_at("subnet"));
            let subnet = subnet.ok_or("the network needs a subnet: add one under ipam.config")?;
            // The network reports its invalid subnet.
            let Ok(subnet) = subnet.parse::<Subnet>() else { return Ok(address.to_string()) };
            let gateway = pool.and_then(|it| it.str_at("gateway")?.parse().ok()).or(subnet.nth(1));
            subnet.check_host(address, gateway.unwrap_or(subnet.base))?;
        }
        Ok::<_, String>(address.to_string())
    };
    let field = settings
        .get("ipv4_address")
        .filter(|field| field.as_text().is_some_and(|text| !text.is_empty()));
    field.and_then(|it| it.parse(check)).unwrap_or_default()
}

/// Refuses an address with two tasks, and reserves all addresses against the other services.
pub(super) fn reserve(scope: &Scope<'_>, services: &mut [Service]) {
    let mut owners = BTreeMap::new();
    for ((key, field), Service { spec, .. }) in scope.services().into_iter().zip(&*services) {
        for network in spec.task_template.networks.iter().filter(|it| !it.ipv4_address.is_empty()) {
            let address = &network.ipv4_address;
            if let Some(other) = owners.insert(address.clone(), key) {
                field.error(format!("{other} has the address {address} too: choose another"));
            }
            if spec.mode.count().is_none_or(|it| it > 1) {
                field.error(
                    "a fixed address belongs to one task: use one replica, or remove ipv4_address",
                );
            }
        }
    }
    for (key, service) in &scope.project.inactive {
        let addresses = service.entries_at("networks").filter_map(|it| it.1.str_at("ipv4_address"));
        owners.extend(addresses.map(|it| (it.to_owned(), key.as_str())));
    }
    let list = Vec::from_iter(owners.keys().filter(|it| it.parse::<Ipv4Addr>().is_ok()).cloned());
    for service in services {
        service.spec.deployment.reserved_addresses.clone_from(&list);
    }
}
