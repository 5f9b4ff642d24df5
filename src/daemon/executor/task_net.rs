//! Builds a task's network configuration: its addresses, `/etc/hosts` and `/etc/resolv.conf`.
//!
//! While the owner of a shared network is down, the network has only its loopback interface. The
//! owner's next task gets the same addresses and a new `/etc/resolv.conf`, which only then follows
//! a change of the node's name servers. With a kill switch, the first server in that file fails
//! while the tunnel is down. The owner finds its VPN server through the next one, as the C library
//! does; `dig` and `nslookup` need that server's address.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr};

use skep_host::net::{Net, TaskAddress, TaskNet, files};
use skep_logic::mesh;
use skep_logic::worker::io::Prepare;
use skep_model::network::Network;
use skep_model::service::HOST_GATEWAY;
use skep_model::service::sharing::Share;
use skep_model::task::{Address, Task};

pub(super) const HOSTS_FILE: &str = "/etc/hosts";
pub(super) const RESOLV_CONF_FILE: &str = "/etc/resolv.conf";

/// The kernel's limit. A longer shared host name is truncated.
const HOSTNAME_BYTES_MAX: u64 = 64;

fn network<'a>(networks: &'a [Network], address: &Address) -> Option<&'a Network> {
    networks.iter().find(|network| network.id == address.network)
}

/// The task's desired addresses on known networks. `None` on the `host` and `none` networks and on
/// that of another service, where the task's address is unused.
pub(crate) fn task_net(task: &Task, networks: &[Network]) -> Option<TaskNet> {
    let spec = &task.spec;
    if spec.uses_host_network()
        || spec.has_no_network()
        || spec.sharing().network.joined().is_some()
    {
        return None;
    }
    let address = |assigned: &Address| {
        let attached = network(networks, assigned)?;
        let (subnet, gateway, reach) = (attached.subnet, attached.gateway, attached.connectivity());
        let Address { network, address } = *assigned;
        Some(TaskAddress { network, address, subnet, gateway, reach })
    };
    let is_internal = |id| networks.iter().any(|network| network.id == id && network.internal);
    let is_internal_only = task.is_internal_only(is_internal);
    let used = task.addresses.iter().filter(|it| !is_internal_only || is_internal(it.network));
    Some(TaskNet {
        task: task.id,
        addresses: used.filter_map(address).collect(),
        has_default_route: !is_internal_only || task.needs_route_to_clients(),
        blocks_link_local: spec.container.options.restrict_egress,
        has_link_per_network: task.container.is_some() || task.is_sole_replica,
    })
}

/// The host name of a task that sets none. That of a shared network is the same for all its tasks.
pub(crate) fn default_hostname(task: &Task, net: &Net) -> String {
    match &task.spec.sharing().network {
        _ if task.spec.uses_host_network() => skep_os::hostname::read(),
        Share::None => task.container_id().short(),
        Share::Owner => task.service.short(),
        Share::Member(owner) => {
            // Containers can write to the file.
            let file = File::open(net.shared_dir(owner).join("hostname"));
            let text = file.and_then(|it| io::read_to_string(it.take(HOSTNAME_BYTES_MAX)));
            text.unwrap_or_default().trim().to_owned()
        }
    }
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

/// The addresses that the task's hostname resolves to. Programs advertise the first one.
fn hostname_addresses(Prepare { task, networks, .. }: &Prepare) -> Vec<Ipv4Addr> {
    let visible = |net: TaskNet| net.visible().iter().map(|it| it.address).collect();
    task_net(task, networks).map_or_else(|| vec![Ipv4Addr::LOCALHOST], visible)
}

/// Renders a task's `/etc/resolv.conf`. On a user network, the node's resolver answers for services
/// and tasks and forwards other queries to the host's or the service's servers. Behind a kill switch
/// it needs the tunnel, so the owner falls back to those servers to find its VPN server. On the host network, the host's own
/// servers are reachable.
pub(crate) fn resolv_conf(task: &Task, networks: &[Network], gateway: Ipv4Addr) -> String {
    let mut host = read(RESOLV_CONF_FILE);
    let (on_host, dns) = (task.spec.uses_host_network(), task.spec.container.dns.as_ref());
    if on_host && dns.is_none() {
        // An empty text would not be mounted, and so could not be updated later.
        return if host.is_empty() { "\n".to_owned() } else { host };
    }
    let has_forwarded_servers = !mesh::name_servers(dns).is_empty();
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
        let direct = files::render_resolv_conf(&host, &resolver);
        let direct = files::values(&direct, "nameserver").filter_map(|it| it.parse().ok());
        let mut direct = direct.peekable();
        let is_task = |server: &Ipv4Addr| networks.iter().any(|it| it.subnet.contains(*server));
        // The resolver relays queries to a task without a timeout, so the client needs the others.
        let has_fallbacks = direct.next_if(is_task).is_some();
        let direct = direct.filter(|it| {
            !it.is_loopback()
                && (has_fallbacks || (task.spec.sharing().kill_switch && !is_task(it)))
        });
        resolver.nameservers = [gateway].into_iter().chain(direct).map(IpAddr::V4).collect();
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
