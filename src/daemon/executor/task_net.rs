//! Builds a task's network configuration: its addresses, `/etc/hosts` and `/etc/resolv.conf`.

use std::net::{IpAddr, Ipv4Addr};

use crate::base::id::TaskId;
use crate::host::net::{TaskAddress, TaskNet, files};
use crate::logic::mesh;
use crate::logic::worker::io::Prepare;
use crate::model::network::{GWBRIDGE, Network};
use crate::model::service::HOST_GATEWAY;
use crate::model::task::{Address, Task};

pub(super) const HOSTS_FILE: &str = "/etc/hosts";
pub(super) const RESOLV_CONF_FILE: &str = "/etc/resolv.conf";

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

/// Renders a task's `/etc/hosts`.
pub(crate) fn hosts(prepare: &Prepare, hostname: &str, gateway: Ipv4Addr) -> String {
    if prepare.task.spec.uses_host_network() {
        return host_network_hosts(&prepare.task);
    }
    let extra = extra_hosts(&prepare.task, gateway);
    files::render_hosts(hostname, &hostname_addresses(prepare), &extra)
}

/// Renders `/etc/hosts` on the host network, where the host's own file comes first.
pub(super) fn host_network_hosts(task: &Task) -> String {
    let extra = extra_hosts(task, Ipv4Addr::LOCALHOST);
    let lines = extra.iter().map(|(name, address)| format!("{address}\t{name}\n"));
    lines.fold(read(HOSTS_FILE), |text, line| text + &line)
}

/// The service's extra hosts. A spec line is `IP name [alias…]`, where the IP may be `host-gateway`
/// for `node`. Invalid lines were rejected at service creation and are skipped.
fn extra_hosts(task: &Task, node: Ipv4Addr) -> Vec<(String, IpAddr)> {
    let mut extra = Vec::new();
    for line in &task.spec.container.hosts {
        let mut fields = line.split_whitespace();
        let address = match fields.next() {
            Some(HOST_GATEWAY) => Some(node.into()),
            field => field.and_then(|field| field.parse().ok()),
        };
        if let Some(address) = address {
            extra.extend(fields.map(|name| (name.to_owned(), address)));
        }
    }
    extra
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
pub(crate) fn resolv_conf(task: &Task, networks: &[Network], gateway: Ipv4Addr) -> String {
    let mut host = read(RESOLV_CONF_FILE);
    let (on_host, dns) = (task.spec.uses_host_network(), task.spec.container.dns.as_ref());
    if on_host && dns.is_none() {
        // An empty text would not be mounted, and so could not be updated later.
        return if host.is_empty() { "\n".to_owned() } else { host };
    }
    let has_forwarded_servers = !mesh::name_servers(dns, networks.iter()).is_empty();
    let dns = dns.cloned().unwrap_or_default();
    let mut resolver =
        files::DnsConfig { nameservers: dns.servers, search: dns.search, options: dns.options };
    let inherits_servers = resolver.nameservers.is_empty();
    if on_host && inherits_servers {
        let servers = files::values(&host, "nameserver");
        resolver.nameservers = servers.filter_map(|server| server.parse().ok()).collect();
    } else if files::only_loopback_servers(&host) {
        host = std::fs::read_to_string(files::RESOLVED_FILE).unwrap_or(host);
    }
    if !on_host && !task.spec.networks.is_empty() && (inherits_servers || has_forwarded_servers) {
        resolver.nameservers = vec![gateway.into()];
        if resolver.options.is_empty() {
            // With `ndots:0`, service names are tried before the search domains.
            let inherited = files::values(&host, "options").filter(|it| !it.starts_with("ndots:"));
            resolver.options = inherited.chain(["ndots:0"]).map(str::to_owned).collect();
        }
    }
    files::render_resolv_conf(&host, &resolver)
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
