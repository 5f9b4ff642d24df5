//! Builds a task's network configuration: its addresses, `/etc/hosts` and `/etc/resolv.conf`.

use std::net::{IpAddr, Ipv4Addr};

use crate::base::id::TaskId;
use crate::host::net::{TaskAddress, TaskNet, files};
use crate::logic::worker::io::Prepare;
use crate::model::network::{GWBRIDGE, Network};
use crate::model::service::HOST_GATEWAY;
use crate::model::task::Address;

fn network<'a>(prepare: &'a Prepare, address: &Address) -> Option<&'a Network> {
    prepare.networks.iter().find(|network| network.id == address.network)
}

/// The task's desired addresses on known networks. `None` on the `host` and `none` networks, where
/// the task's address is unused.
pub(crate) fn task_net(task: TaskId, prepare: &Prepare) -> Option<TaskNet> {
    if prepare.task.spec.uses_host_network() || prepare.task.spec.has_no_network() {
        return None;
    }
    let assigned = || prepare.task.addresses.iter();
    let address = |assigned: &Address| {
        let attached = network(prepare, assigned)?;
        let (subnet, reach) = (attached.subnet, attached.connectivity());
        Some(TaskAddress { network: assigned.network, address: assigned.address, subnet, reach })
    };
    let internal = assigned()
        .all(|assigned| network(prepare, assigned).is_some_and(|network| network.internal));
    Some(TaskNet {
        task,
        addresses: assigned().filter_map(address).collect(),
        has_default_route: !internal,
    })
}

/// Renders a task's `/etc/hosts`. A spec line is `IP name [alias…]`, where the IP may be
/// `host-gateway` for this node. Invalid lines were rejected at service creation and are skipped.
/// On the host network, the host's own file comes first.
pub(crate) fn hosts(prepare: &Prepare, hostname: &str, gateway: Ipv4Addr) -> String {
    let on_host = prepare.task.spec.uses_host_network();
    let node = IpAddr::V4(if on_host { Ipv4Addr::LOCALHOST } else { gateway });
    let mut extra = Vec::new();
    for line in &prepare.container.hosts {
        let mut fields = line.split_whitespace();
        let address = match fields.next() {
            Some(HOST_GATEWAY) => Some(node),
            field => field.and_then(|field| field.parse().ok()),
        };
        if let Some(address) = address {
            extra.extend(fields.map(|name| (name.to_owned(), address)));
        }
    }
    if on_host {
        let lines = extra.iter().map(|(name, address)| format!("{address}\t{name}\n"));
        return lines.fold(read("/etc/hosts"), |text, line| text + &line);
    }
    files::render_hosts(hostname, &hostname_addresses(prepare), &extra)
}

/// The addresses that the task's hostname resolves to. Programs advertise the first one, so the
/// order is user networks, ingress, then the gateway bridge.
fn hostname_addresses(prepare: &Prepare) -> Vec<Ipv4Addr> {
    if prepare.task.spec.has_no_network() {
        return vec![Ipv4Addr::LOCALHOST];
    }
    let rank = |assigned: &&Address| match network(prepare, assigned) {
        Some(network) if network.name == GWBRIDGE => 2,
        Some(network) if network.ingress => 1,
        Some(_) | None => 0,
    };
    let mut assigned: Vec<&Address> = prepare.task.addresses.iter().collect();
    assigned.sort_by_key(rank);
    assigned.iter().map(|assigned| assigned.address).collect()
}

/// Renders a task's `/etc/resolv.conf`. On a user network, the node's resolver answers for services
/// and tasks and forwards other queries to the host's or the service's servers. Servers that only
/// the task may query are listed directly. On the host network, the host's own servers are
/// reachable.
pub(crate) fn resolv_conf(prepare: &Prepare, gateway: Ipv4Addr) -> String {
    let mut host = read("/etc/resolv.conf");
    let on_host = prepare.task.spec.uses_host_network();
    if on_host && prepare.container.dns.is_none() {
        return host;
    }
    if files::only_loopback_servers(&host) {
        host = read(files::RESOLVED_FILE);
    }
    let dns = prepare.container.dns.clone().unwrap_or_default();
    let mut resolver =
        files::DnsConfig { nameservers: dns.servers, search: dns.search, options: dns.options };
    let uses_node_resolver = resolver.nameservers.is_empty() || !prepare.servers.is_empty();
    if !on_host && !prepare.task.spec.networks.is_empty() && uses_node_resolver {
        resolver.nameservers = vec![gateway.into()];
        if resolver.options.is_empty() {
            resolver.options.push("ndots:0".to_owned());
        }
    }
    files::render_resolv_conf(&host, &resolver)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
