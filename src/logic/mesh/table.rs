//! Builds a node's proxy route table from local task state and the leader's mesh records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use skep_base::id::{NetworkId, NodeId, ServiceId, TaskId};
use skep_model::protocol::route::{
    BACKENDS_MAX, Backend, DNS_SERVERS_PREFIX, ISOLATED_TASKS_NAME, ListenKey, Listener,
    NETWORK_NAME_PREFIX, OverlayRoute, RelayRole, RouteError, RouteTable, Source,
};
use skep_model::protocol::tunnel;
use skep_model::service::{Protocol, PublishMode};
use skep_model::task::{Address, Task};

use super::caller_names;
use super::hostnames::Hostnames;
use super::{InterfaceAddresses, MeshRecord, MeshRecords, PublishedPort, held, relay};

/// A task on this node.
#[derive(Clone, Debug)]
pub(crate) struct LocalTask {
    /// As it was assigned.
    pub task: Arc<Task>,
    /// The id that other nodes know it by: its own, or that of the task it replaced while
    /// disconnected.
    pub advertised_id: TaskId,
    /// The ports that it holds.
    pub ports: Vec<PublishedPort>,
    /// Its overlay addresses with their network names, while its container runs.
    pub attached: Vec<(Address, String)>,
    /// The task has external connectivity.
    pub has_external_access: bool,
    /// The service's custom name servers, which the resolver queries for it.
    pub servers: Vec<Ipv4Addr>,
    /// The DNS name for its hostname; see [`super::task_hostname`].
    pub hostname: String,
    /// It is in rotation: connections may go to it.
    pub serving: bool,
    /// It is in rotation if its service has no healthy task.
    pub fallback: bool,
}

impl PartialEq for LocalTask {
    /// Whether both produce the same table.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.task, &other.task)
            && self.advertised_id == other.advertised_id
            && self.has_external_access == other.has_external_access
            && self.hostname == other.hostname
            && self.servers == other.servers
            && self.serving == other.serving
            && self.fallback == other.fallback
            && self.ports == other.ports
            && self.attached == other.attached
    }
}

/// A service on a network.
#[derive(Debug, Default)]
pub(super) struct Service {
    pub(super) name: String,
    pub(super) aliases: Vec<String>,
    vip: Option<Ipv4Addr>,
    pub(super) backends: Vec<Backend>,
    /// The addresses of all its tasks, including those out of rotation.
    task_addresses: BTreeSet<Ipv4Addr>,
}

impl Service {
    /// The ways to read its name as `STACK_KEY`. A stack's service has the alias `KEY`, which shows
    /// that `shop_old_db` belongs to the stack `shop_old`, and not to `shop`.
    pub(super) fn stack_and_key(&self) -> impl Iterator<Item = (&str, &str)> {
        self.aliases.iter().filter_map(|key| {
            Some((self.name.strip_suffix(key.as_str())?.strip_suffix('_')?, key.as_str()))
        })
    }

    /// Adds the names of a task that give way to all others: its hostname, and Compose's name for it.
    fn add_hostnames(
        &self,
        hostnames: &mut Hostnames,
        location: &TaskAddress,
        hostname: &str,
        slot: u64,
        serving: bool,
    ) {
        hostnames.add(location.network, hostname, location.address, serving);
        for (stack, key) in self.stack_and_key().filter(|_| slot != 0) {
            hostnames.add(
                location.network,
                &format!("{stack}-{key}-{slot}"),
                location.address,
                serving,
            );
        }
    }
}

/// A table under construction. Routes that do not fit are omitted.
struct TableBuilder {
    table: RouteTable,
    first_error: Option<RouteError>,
    /// The services that have a healthy task, and so do not use their fallback tasks.
    healthy: BTreeSet<ServiceId>,
}

/// Builds the table of node `own`. Also returns the error for the first route that did not fit.
#[must_use]
pub(crate) fn table(
    local_node: NodeId,
    interfaces: &InterfaceAddresses,
    locals: &[LocalTask],
    records: &MeshRecords,
) -> (RouteTable, Option<RouteError>) {
    let mut healthy = BTreeSet::new();
    healthy.extend(locals.iter().filter(|it| it.serving).map(|it| it.task.service));
    for record in records.iter() {
        if let MeshRecord::Task { service, node, serving: true, .. } = record
            && *node != local_node
        {
            healthy.insert(*service);
        }
    }
    let mut builder = TableBuilder { table: RouteTable::new(), first_error: None, healthy };
    // Peers go first, so the remaining routes still work if the table overflows.
    builder.add_peers(local_node, records);
    builder.add_listeners(local_node, interfaces, locals, records);
    builder.add_overlay(local_node, locals, records);
    if let Some(held) = held::targets(locals, records) {
        builder.add_route(OverlayRoute::Held(held));
    }
    // These routes alone give the proxy no work.
    let is_passive = |route: &OverlayRoute| match route {
        OverlayRoute::Relay(relay) => relay.role == RelayRole::Reachable,
        other => matches!(other, OverlayRoute::Peer { .. }),
    };
    if builder.table.listeners().next().is_none() && builder.table.overlays().all(is_passive) {
        builder.table = RouteTable::new();
    }
    (builder.table, builder.first_error)
}

/// The service that owns a listen address, and its target port.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Owner {
    key: ListenKey,
    service: ServiceId,
    target: u16,
}

/// Published ports under construction.
struct ListenerBuilder<'a> {
    interfaces: &'a InterfaceAddresses,
    listeners: BTreeMap<ListenKey, Listener>,
    /// The current owners of each port number. Tasks of a previous owner may still be running.
    owners: BTreeMap<(u16, Protocol), Vec<Owner>>,
}

impl ListenerBuilder<'_> {
    /// Claims a service's port, even if the service has no tasks.
    fn claim_service_port(&mut self, service: ServiceId, port: &PublishedPort) {
        for key in port.keys(self.interfaces) {
            self.claim(key, service, port.target);
            self.listen(key, port);
        }
    }

    fn claim(&mut self, key: ListenKey, service: ServiceId, target: u16) {
        let owners = self.owners.entry((key.port, key.protocol)).or_default();
        let owner = Owner { key, service, target };
        if !owners.contains(&owner) {
            owners.push(owner);
        }
    }

    /// The listen addresses that lead to a task's port: those that its service now has for that
    /// number, which may have changed. Empty if another service owns the port, or if this would
    /// expose a port meant for fewer clients.
    fn listen_keys(&mut self, key: ListenKey, service: ServiceId, target: u16) -> Vec<ListenKey> {
        let owners = self.owners.get(&(key.port, key.protocol)).into_iter().flatten();
        let overlapping: Vec<Owner> =
            owners.filter(|owner| owner.key.overlaps(&key)).copied().collect();
        if overlapping.is_empty() {
            self.claim(key, service, target);
            return vec![key];
        }
        let is_same_port =
            |it: &Owner| it.service == service && (it.key == key || it.target == target);
        overlapping.into_iter().filter(is_same_port).map(|owner| owner.key).collect()
    }

    /// Adds a task's port, and its backend if the task is in rotation.
    fn add_task_port(
        &mut self,
        service: ServiceId,
        port: &PublishedPort,
        backend: Option<Backend>,
    ) {
        let mut keys: Vec<ListenKey> = port.keys(self.interfaces).collect();
        let is_local = backend.is_some_and(|backend| backend.node.is_none());
        if keys.is_empty() && is_local && port.mode == PublishMode::Ingress {
            keys.push(ListenKey::none(port.key.port, port.key.protocol));
        }
        for key in keys {
            for key in self.listen_keys(key, service, port.target) {
                let backends = &mut self.listen(key, port).backends;
                // The same port on two addresses of other nodes maps to one listener here.
                let last = backends.last().map(|last| last.task);
                backends.extend(backend.filter(|backend| last != Some(backend.task)));
            }
        }
    }

    fn listen(&mut self, key: ListenKey, port: &PublishedPort) -> &mut Listener {
        let PublishedPort { mode, source, .. } = *port;
        let new = || Listener { key, mode, source, backends: Vec::new() };
        self.listeners.entry(key).or_insert_with(new)
    }
}

impl TableBuilder {
    fn in_rotation(&self, service: ServiceId, serving: bool, fallback: bool) -> bool {
        serving || (fallback && !self.healthy.contains(&service))
    }

    fn add_route(&mut self, route: OverlayRoute) {
        if let Err(err) = self.table.insert_overlay(route) {
            self.first_error.get_or_insert(err);
        }
    }

    /// Adds the addresses of the other nodes.
    fn add_peers(&mut self, local_node: NodeId, records: &MeshRecords) {
        for record in records.nodes() {
            if let MeshRecord::Node { node, address, .. } = record
                && *node != local_node
            {
                let address = SocketAddr::new(*address, tunnel::PORT);
                self.add_route(OverlayRoute::Peer { node: *node, address });
            }
        }
        if let Some(route) = relay::route(local_node, records) {
            self.add_route(OverlayRoute::Relay(route));
        }
    }

    /// Published ports. A service's port is held on every node, also while none of its tasks runs.
    fn add_listeners(
        &mut self,
        local_node: NodeId,
        interfaces: &InterfaceAddresses,
        locals: &[LocalTask],
        records: &MeshRecords,
    ) {
        let (listeners, owners) = (BTreeMap::new(), BTreeMap::new());
        let mut all = ListenerBuilder { interfaces, listeners, owners };
        // The service's source setting wins over that of its older tasks.
        for record in records.iter() {
            if let MeshRecord::Service { service, ports, .. } = record {
                ports.iter().for_each(|port| all.claim_service_port(*service, port));
            }
        }
        for local in locals {
            let LocalTask { task, advertised_id, ports, has_external_access, .. } = local;
            let in_rotation = self.in_rotation(task.service, local.serving, local.fallback);
            let mut ports = ports.clone();
            // Without a default route, the task can reply only to its gateway.
            let has_default_route = *has_external_access || task.needs_route_to_clients();
            let client_source_ports =
                ports.iter_mut().filter(|port| !has_default_route && port.source == Source::Client);
            client_source_ports.for_each(|port| port.source = Source::Gateway);
            // A task without external access has addresses only on the networks of its spec.
            let first_address = match has_external_access {
                true => task.addresses.first(),
                false => local.attached.first().map(|(address, _)| address),
            };
            for port in &ports {
                // No other replica can serve a host-mode port.
                let serves = in_rotation || (local.fallback && port.mode == PublishMode::Host);
                let lease = first_address.filter(|_| serves && !task.is_closed());
                let addr = lease.map(|it| SocketAddr::new(IpAddr::V4(it.address), port.target));
                let backend = addr.map(|addr| Backend { task: *advertised_id, addr, node: None });
                all.add_task_port(task.service, port, backend);
            }
        }
        for record in records.iter() {
            if let MeshRecord::Task {
                task, service, node, address, ports, serving, fallback, ..
            } = record
                && self.in_rotation(*service, *serving, *fallback)
                && *node != local_node
            {
                for port in ports {
                    let addr = SocketAddr::new(IpAddr::V4(*address), port.target);
                    let backend = Backend { task: *task, addr, node: Some(*node) };
                    all.add_task_port(*service, port, Some(backend));
                }
            }
        }
        for mut listener in all.listeners.into_values() {
            // Local tasks come first, so truncation drops remote ones first.
            listener.backends.truncate(BACKENDS_MAX);
            if let Err(err) = self.table.insert(listener) {
                self.first_error.get_or_insert(err);
            }
        }
    }

    /// Adds overlay routes and DNS names.
    fn add_overlay(&mut self, local_node: NodeId, locals: &[LocalTask], records: &MeshRecords) {
        let mut services = overlay_services(records);
        let (mut names, mut hostnames) = (DnsNames::default(), Hostnames::default());
        for local in locals {
            let LocalTask { task, advertised_id, attached, servers, serving, .. } = local;
            let in_rotation = self.in_rotation(task.service, *serving, local.fallback);
            for (Address { network, address }, name) in attached {
                names.add(*network, &format!("{NETWORK_NAME_PREFIX}{name}"), &[]);
                let service = services.entry((*network, task.service)).or_insert_with(|| {
                    // No record from a leader yet: take the names from the task.
                    let all = task.spec.networks.iter().filter(|it| it.network == *network);
                    let aliases = all.flat_map(|it| it.aliases.clone()).collect();
                    Service { name: task.service_name.to_string(), aliases, ..Service::default() }
                });
                let location = TaskAddress {
                    network: *network,
                    address: *address,
                    task: *advertised_id,
                    node: None,
                };
                self.add_task(&location, in_rotation, service);
                let container = TaskAddress { task: task.id, ..location };
                names.add_container(&container, service, task.slot, local_node);
                let hostname = &local.hostname;
                service.add_hostnames(&mut hostnames, &location, hostname, task.slot, *serving);
                // The resolver must not forward a query around a tunnel either.
                if !local.has_external_access || task.spec.sharing().kill_switch {
                    names.add(*network, ISOLATED_TASKS_NAME, &[*address]);
                }
                if !servers.is_empty() {
                    let name = format!("{DNS_SERVERS_PREFIX}{address}");
                    // The resolver reaches a server in the container at the task's address.
                    let reachable = |it: &Ipv4Addr| if it.is_loopback() { *address } else { *it };
                    let addresses = servers.iter().map(reachable).collect();
                    self.add_route(OverlayRoute::Name { network: *network, name, addresses });
                }
            }
        }
        for record in records.iter() {
            if let MeshRecord::Task {
                network,
                task,
                service,
                slot,
                node,
                address,
                serving,
                ports,
                hostname,
                fallback,
            } = record
                && ports.is_empty()
                && *node != local_node
            {
                let in_rotation = self.in_rotation(*service, *serving, *fallback);
                let service = services.entry((*network, *service)).or_default();
                let (network, address, task) = (*network, *address, *task);
                let location = TaskAddress { network, address, task, node: Some(*node) };
                self.add_task(&location, in_rotation, service);
                names.add_container(&location, service, *slot, *node);
                service.add_hostnames(&mut hostnames, &location, hostname, *slot, *serving);
            }
        }
        for (&(network, _), service) in &services {
            names.add_service(network, service, &hostnames);
            if let Some(address) = service.vip.filter(|it| !service.task_addresses.contains(it)) {
                let mut backends = service.backends.clone();
                backends.truncate(BACKENDS_MAX);
                self.add_route(OverlayRoute::Service { address, network, backends });
            }
        }
        caller_names::add(&mut names, locals, &services, &hostnames);
        self.add_names(names, hostnames);
    }

    /// Other names take precedence over hostnames, which are also dropped first on overflow.
    fn add_names(&mut self, names: DnsNames, hostnames: Hostnames) {
        let hostnames: Vec<_> =
            hostnames.into_names().filter(|(name, _)| !names.0.contains_key(name)).collect();
        for ((network, name), mut addresses) in names.0.into_iter().chain(hostnames) {
            addresses.sort_unstable();
            addresses.dedup();
            addresses.truncate(BACKENDS_MAX);
            self.add_route(OverlayRoute::Name { network, name, addresses });
        }
    }

    fn add_task(&mut self, location: &TaskAddress, serving: bool, service: &mut Service) {
        let TaskAddress { network, address, task, node } = *location;
        // Tasks that borrow an address overlap after a partition. The first one that serves has it.
        let is_taken = service.vip == Some(address) && service.task_addresses.contains(&address);
        if is_taken && !(serving && service.backends.is_empty()) {
            return;
        }
        self.add_route(OverlayRoute::Task { address, network, task, node });
        service.task_addresses.insert(address);
        if serving {
            let addr = SocketAddr::new(IpAddr::V4(address), 0);
            service.backends.push(Backend { task, addr, node });
        }
    }
}

/// The services on user-defined networks, without their backends.
fn overlay_services(records: &MeshRecords) -> BTreeMap<(NetworkId, ServiceId), Service> {
    let mut services = BTreeMap::new();
    for record in records.iter() {
        if let MeshRecord::Service { network, service, name, aliases, vip, ports, .. } = record
            && ports.is_empty()
        {
            let (name, aliases) = (name.clone(), aliases.clone());
            let new = Service { name, aliases, vip: *vip, ..Service::default() };
            services.insert((*network, *service), new);
        }
    }
    services
}

/// A task's location on a network.
struct TaskAddress {
    network: NetworkId,
    address: Ipv4Addr,
    task: TaskId,
    node: Option<NodeId>,
}

/// DNS names and their addresses. An alias shared by two services resolves to both.
#[derive(Default)]
pub(super) struct DnsNames(pub(super) BTreeMap<(NetworkId, String), Vec<Ipv4Addr>>);

impl DnsNames {
    pub(super) fn add(&mut self, network: NetworkId, name: &str, addresses: &[Ipv4Addr]) {
        if !name.is_empty() {
            self.0.entry((network, name.to_ascii_lowercase())).or_default().extend(addresses);
        }
    }

    /// Adds Docker's container name (service, slot or node, task) and the short id, which is the
    /// default hostname.
    fn add_container(
        &mut self,
        location: &TaskAddress,
        service: &Service,
        slot: u64,
        node: NodeId,
    ) {
        let TaskAddress { network, address, task, .. } = location;
        if service.name.is_empty() {
            return;
        }
        let name = match slot {
            0 => format!("{}.{node}.{task}", service.name),
            slot => format!("{}.{slot}.{task}", service.name),
        };
        self.add(*network, &name, &[*address]);
        self.add(*network, &task.short(), &[*address]);
    }

    /// Adds a service's names. They exist even if no task runs.
    pub(super) fn add_service(
        &mut self,
        network: NetworkId,
        service: &Service,
        hostnames: &Hostnames,
    ) {
        if service.name.is_empty() {
            return;
        }
        let v4 = |backend: &Backend| match backend.addr.ip() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let tasks: Vec<Ipv4Addr> = service.backends.iter().filter_map(v4).collect();
        // After a scale-up, the virtual IP leads only to the task that has borrowed it.
        let reaches_all =
            |vip: &Ipv4Addr| tasks.is_empty() || !service.task_addresses.contains(vip);
        let addresses =
            service.vip.filter(reaches_all).map_or_else(|| tasks.clone(), |vip| vec![vip]);
        // This prefix is reserved for the resolver.
        let aliases =
            service.aliases.iter().filter(|alias| !alias.starts_with(NETWORK_NAME_PREFIX));
        for name in std::iter::once(&service.name).chain(aliases) {
            self.add(network, &format!("tasks.{name}"), &tasks);
            // `stack deploy` also makes `hostname` an alias. Such an alias
            // means the task, unless it is the service's name with or without its stack.
            let mut named = hostnames.get(network, name).to_vec();
            named.retain(|address| service.task_addresses.contains(address));
            let is_service_name =
                *name == service.name || service.name.ends_with(&format!("_{name}"));
            self.add(
                network,
                name,
                if is_service_name || named.is_empty() { &addresses } else { &named },
            );
        }
    }
}
