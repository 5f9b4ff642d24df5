//! Builds a node's proxy route table from local task state and the leader's mesh records.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use super::{Facts, Links, MeshRecord, Published};
use crate::base::id::{NetworkId, NodeId, ServiceId, TaskId};
use crate::model::hop;
use crate::model::route::{
    BACKENDS_MAX, Backend, BadRoute, ListenKey, Listener, NETWORK, OverlayRoute, RouteTable,
    SERVERS, SHUT, Source,
};
use crate::model::service::{Protocol, PublishMode};
use crate::model::task::{Address, Task};

/// A task on this node.
#[derive(Clone, Debug)]
pub struct Local {
    /// As it was assigned.
    pub task: Arc<Task>,
    /// The id that other nodes know it by: its own, or that of the task it replaced while
    /// disconnected.
    pub known: TaskId,
    /// The ports that it holds.
    pub ports: Vec<Published>,
    /// Its overlay addresses with their network names, while its container runs.
    pub attached: Vec<(Address, String)>,
    /// The task has external connectivity.
    pub outside: bool,
    /// The service's custom name servers, which the resolver queries for it.
    pub servers: Vec<Ipv4Addr>,
    /// It is in rotation: connections may go to it.
    pub serves: bool,
}

impl PartialEq for Local {
    /// Whether both produce the same table.
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.task, &other.task)
            && self.known == other.known
            && self.outside == other.outside
            && self.servers == other.servers
            && self.serves == other.serves
            && self.ports == other.ports
            && self.attached == other.attached
    }
}

/// A service on a network.
#[derive(Debug, Default)]
struct Service {
    name: String,
    aliases: Vec<String>,
    vip: Option<Ipv4Addr>,
    backends: Vec<Backend>,
}

/// A table under construction. Routes that do not fit are omitted.
struct Draft {
    table: RouteTable,
    left_out: Option<BadRoute>,
}

/// Builds the table of node `own`. Also returns the error for the first route that did not fit.
#[must_use]
pub fn table(
    own: NodeId,
    links: &Links,
    locals: &[Local],
    facts: &Facts,
) -> (RouteTable, Option<BadRoute>) {
    let mut draft = Draft { table: RouteTable::new(), left_out: None };
    // Peers go first, so the remaining routes still work if the table overflows.
    draft.peers(own, facts);
    draft.listeners(own, links, locals, facts);
    draft.overlay(own, locals, facts);
    let is_way = |route: &OverlayRoute| matches!(route, OverlayRoute::Peer { .. });
    if draft.table.listeners().next().is_none() && draft.table.overlays().all(is_way) {
        draft.table = RouteTable::new();
    }
    (draft.table, draft.left_out)
}

/// The service that owns a listen address, and its target port.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Owner {
    key: ListenKey,
    service: ServiceId,
    target: u16,
}

/// Published ports under construction.
struct Ports<'a> {
    links: &'a Links,
    listeners: BTreeMap<ListenKey, Listener>,
    /// The current owners of each port number. Tasks of a previous owner may still be running.
    owners: BTreeMap<(u16, Protocol), Vec<Owner>>,
}

impl Ports<'_> {
    /// Claims a service's port, even if the service has no tasks.
    fn own(&mut self, service: ServiceId, port: &Published) {
        for key in port.keys(self.links) {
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
    fn entries(&mut self, key: ListenKey, service: ServiceId, target: u16) -> Vec<ListenKey> {
        let owners = self.owners.get(&(key.port, key.protocol)).into_iter().flatten();
        let near: Vec<Owner> = owners.filter(|owner| owner.key.overlaps(&key)).copied().collect();
        if near.is_empty() {
            self.claim(key, service, target);
            return vec![key];
        }
        let own = |it: &Owner| it.service == service && (it.key == key || it.target == target);
        near.into_iter().filter(own).map(|owner| owner.key).collect()
    }

    /// Adds a task's port, and its backend if the task is in rotation.
    fn join(&mut self, service: ServiceId, port: &Published, backend: Option<Backend>) {
        let mut keys: Vec<ListenKey> = port.keys(self.links).collect();
        let here = backend.is_some_and(|backend| backend.node.is_none());
        if keys.is_empty() && here && port.mode == PublishMode::Ingress {
            keys.push(ListenKey::none(port.key.port, port.key.protocol));
        }
        for key in keys {
            for key in self.entries(key, service, port.target) {
                let backends = &mut self.listen(key, port).backends;
                // The same port on two addresses of other nodes maps to one listener here.
                let last = backends.last().map(|last| last.task);
                backends.extend(backend.filter(|backend| last != Some(backend.task)));
            }
        }
    }

    fn listen(&mut self, key: ListenKey, port: &Published) -> &mut Listener {
        let Published { mode, source, .. } = *port;
        let new = || Listener { key, mode, source, backends: Vec::new() };
        self.listeners.entry(key).or_insert_with(new)
    }
}

impl Draft {
    fn route(&mut self, route: OverlayRoute) {
        if let Err(err) = self.table.insert_overlay(route) {
            self.left_out.get_or_insert(err);
        }
    }

    /// Adds the addresses of the other nodes.
    fn peers(&mut self, own: NodeId, facts: &Facts) {
        for fact in facts.nodes() {
            if let MeshRecord::Node { node, address } = fact
                && *node != own
            {
                let address = SocketAddr::new(*address, hop::PORT);
                self.route(OverlayRoute::Peer { node: *node, address });
            }
        }
    }

    /// Published ports. A service's port is held on every node, also while none of its tasks runs.
    fn listeners(&mut self, own: NodeId, links: &Links, locals: &[Local], facts: &Facts) {
        let (listeners, owners) = (BTreeMap::new(), BTreeMap::new());
        let mut all = Ports { links, listeners, owners };
        // The service's source setting wins over that of its older tasks.
        for fact in facts.iter() {
            if let MeshRecord::Service { service, ports, .. } = fact {
                ports.iter().for_each(|port| all.own(*service, port));
            }
        }
        for Local { task, known, ports, serves, outside, .. } in locals {
            let lease = task.addresses.first().filter(|_| *serves);
            let mut ports = ports.clone();
            // Without external connectivity, the task can reply only to its gateway.
            let near = ports.iter_mut().filter(|port| !outside && port.source == Source::Client);
            near.for_each(|port| port.source = Source::Gateway);
            for port in &ports {
                let addr = lease.map(|it| SocketAddr::new(IpAddr::V4(it.address), port.target));
                let backend = addr.map(|addr| Backend { task: *known, addr, node: None });
                all.join(task.service, port, backend);
            }
        }
        for fact in facts.iter() {
            if let MeshRecord::Task { task, service, node, address, ports, .. } = fact
                && *node != own
            {
                for port in ports {
                    let addr = SocketAddr::new(IpAddr::V4(*address), port.target);
                    let backend = Backend { task: *task, addr, node: Some(*node) };
                    all.join(*service, port, Some(backend));
                }
            }
        }
        for mut listener in all.listeners.into_values() {
            // Local tasks come first, so truncation drops remote ones first.
            listener.backends.truncate(BACKENDS_MAX);
            if let Err(err) = self.table.insert(listener) {
                self.left_out.get_or_insert(err);
            }
        }
    }

    /// Adds overlay routes and DNS names.
    fn overlay(&mut self, own: NodeId, locals: &[Local], facts: &Facts) {
        let mut services: BTreeMap<(NetworkId, ServiceId), Service> = BTreeMap::new();
        let mut names = Names::default();
        for fact in facts.iter() {
            if let MeshRecord::Service { network, service, name, aliases, vip, ports } = fact
                && ports.is_empty()
            {
                let (name, aliases) = (name.clone(), aliases.clone());
                let new = Service { name, aliases, vip: *vip, backends: Vec::new() };
                services.insert((*network, *service), new);
            }
        }
        for Local { task, known, attached, outside, servers, serves, .. } in locals {
            for (Address { network, address }, name) in attached {
                names.add(*network, &format!("{NETWORK}{name}"), &[]);
                let service = services.entry((*network, task.service)).or_insert_with(|| {
                    // No record from a leader yet: take the names from the task.
                    let all = task.spec.networks.iter().filter(|it| it.network == *network);
                    let aliases = all.flat_map(|it| it.aliases.clone()).collect();
                    Service { name: task.service_name.to_string(), aliases, ..Service::default() }
                });
                let place =
                    TaskAddress { network: *network, address: *address, task: *known, node: None };
                self.task(&place, *serves, service);
                names.container(&TaskAddress { task: task.id, ..place }, service, task.slot, own);
                if !outside {
                    names.add(*network, SHUT, &[*address]);
                }
                if !servers.is_empty() {
                    let (name, addresses) = (format!("{SERVERS}{address}"), servers.clone());
                    self.route(OverlayRoute::Name { network: *network, name, addresses });
                }
            }
        }
        for fact in facts.iter() {
            if let MeshRecord::Task { network, task, service, slot, node, address, serves, ports } =
                fact
                && ports.is_empty()
                && *node != own
            {
                let service = services.entry((*network, *service)).or_default();
                let (network, address, task) = (*network, *address, *task);
                let place = TaskAddress { network, address, task, node: Some(*node) };
                self.task(&place, *serves, service);
                names.container(&place, service, *slot, *node);
            }
        }
        for ((network, _), service) in services {
            names.service(network, &service);
            if let Some(address) = service.vip {
                let mut backends = service.backends;
                backends.truncate(BACKENDS_MAX);
                self.route(OverlayRoute::Service { address, network, backends });
            }
        }
        for ((network, name), mut addresses) in names.0 {
            addresses.sort_unstable();
            addresses.dedup();
            addresses.truncate(BACKENDS_MAX);
            self.route(OverlayRoute::Name { network, name, addresses });
        }
    }

    fn task(&mut self, place: &TaskAddress, serves: bool, service: &mut Service) {
        let TaskAddress { network, address, task, node } = *place;
        self.route(OverlayRoute::Task { address, network, task, node });
        if serves {
            let addr = SocketAddr::new(IpAddr::V4(address), 0);
            service.backends.push(Backend { task, addr, node });
        }
    }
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
struct Names(BTreeMap<(NetworkId, String), Vec<Ipv4Addr>>);

impl Names {
    fn add(&mut self, network: NetworkId, name: &str, addresses: &[Ipv4Addr]) {
        if !name.is_empty() {
            self.0.entry((network, name.to_ascii_lowercase())).or_default().extend(addresses);
        }
    }

    /// Adds Docker's container name (service, slot or node, task) and the short id, which is the
    /// default hostname.
    fn container(&mut self, place: &TaskAddress, service: &Service, slot: u64, node: NodeId) {
        let TaskAddress { network, address, task, .. } = place;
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
    fn service(&mut self, network: NetworkId, service: &Service) {
        if service.name.is_empty() {
            return;
        }
        let v4 = |backend: &Backend| match backend.addr.ip() {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        };
        let tasks: Vec<Ipv4Addr> = service.backends.iter().filter_map(v4).collect();
        let addresses = service.vip.map_or_else(|| tasks.clone(), |vip| vec![vip]);
        // This prefix is reserved for the resolver.
        let aliases = service.aliases.iter().filter(|alias| !alias.starts_with(NETWORK));
        for name in std::iter::once(&service.name).chain(aliases) {
            self.add(network, &format!("tasks.{name}"), &tasks);
            self.add(network, name, &addresses);
        }
    }
}
