//! The routing table and what is derived from it: which destinations a task may reach, which
//! backend serves a connection, and which source address that backend sees.
//!
//! # Source addresses
//!
//! A task sees the real address of other tasks and of the clients of its published ports. It sees
//! the gateway if the port has `source=gateway` or `proxy-protocol`. The source port is preserved
//! only for UDP between tasks.
//!
//! A task still sees the gateway if the client is on the host's loopback, if the client is the task
//! itself, or if the task has no default route. Responses could not reach the client
//! otherwise.
//!
//! For a published port, the proxy always connects to the task's first address. Rules in the task's
//! own namespace (`host::net`) redirect each new flow to the address that has the socket, and
//! correct the source of UDP responses.

mod balancer;
mod history;
mod local_tasks;
mod ports;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};

use skep_base::id::{NetworkId, NodeId, TaskId};
use skep_model::protocol::route::{Backend, OverlayKey, OverlayRoute, RouteTable, Source};
use skep_model::service::Protocol;

use self::balancer::Balancer;
pub(super) use self::balancer::{BackendSlot, Picked};
use self::history::History;
use self::local_tasks::LocalTasks;
pub(super) use self::ports::Unanswered;
use self::ports::{Counters, Port, Ports};
use crate::slab::Key;

/// What a client connects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Target {
    /// A published port.
    Port(Key),
    /// A service or a task, by its address on a cluster network.
    Address { network: NetworkId, address: Ipv4Addr, port: u16 },
}

/// The current table, with a load balancer for each published port and service address.
#[derive(Debug, Default)]
pub(super) struct Routes {
    pub(super) ports: Ports,
    table: RouteTable,
    version: u64,
    services: BTreeMap<Ipv4Addr, Balancer>,
    local_tasks: LocalTasks,
    history: History,
}

impl Routes {
    pub(super) const fn table(&self) -> &RouteTable {
        &self.table
    }

    pub(super) const fn version(&self) -> u64 {
        self.version
    }

    pub(super) const fn local_tasks(&self) -> &LocalTasks {
        &self.local_tasks
    }

    /// Replaces the table. Remaining backends keep their connection counts. The caller opens and
    /// closes the sockets of [`Self::ports`].
    pub(super) fn update(&mut self, table: RouteTable, version: u64, now: u64) {
        self.history.update(&self.table, &table, now);
        self.ports.update(&self.table, &table);
        self.services.retain(|address, _| table.overlay(&OverlayKey::Service(*address)).is_some());
        for route in table.overlays() {
            if let OverlayRoute::Service { address, backends, .. } = route
                && self.table.overlay(&route.key()) != Some(route)
            {
                self.services.entry(*address).or_default().update(backends);
            }
        }
        self.local_tasks.update(&table);
        (self.table, self.version) = (table, version);
    }

    /// The network of a service or task address.
    pub(super) fn network_of(&self, address: Ipv4Addr) -> Option<NetworkId> {
        let keys = [OverlayKey::Service(address), OverlayKey::Task(address)];
        match keys.iter().find_map(|key| self.table.overlay(key))? {
            OverlayRoute::Service { network, .. } | OverlayRoute::Task { network, .. } => {
                Some(*network)
            }
            OverlayRoute::Name { .. }
            | OverlayRoute::Peer { .. }
            | OverlayRoute::Relay(_)
            | OverlayRoute::FloatingIp(_)
            | OverlayRoute::Held(_) => None,
        }
    }

    /// The virtual IP that leads to the task at `address`.
    pub(super) fn service_of(&self, address: Ipv4Addr) -> Option<Ipv4Addr> {
        self.services.keys().copied().find(|vip| {
            let route = self.table.overlay(&OverlayKey::Service(*vip));
            matches!(route, Some(OverlayRoute::Service { backends, .. })
                if backends.iter().any(|it| it.addr.ip() == address))
        })
    }

    /// Whether `address` belongs to a service, or to a task that does not run on `node`.
    pub(super) fn is_foreign(&self, address: IpAddr, node: NodeId) -> bool {
        let IpAddr::V4(address) = address.to_canonical() else { return false };
        match self.table.overlay(&OverlayKey::Task(address)) {
            Some(OverlayRoute::Task { node: actual, .. }) => *actual != Some(node),
            _ => self.services.contains_key(&address),
        }
    }

    /// The target at `to`, if it shares a network with the local task at `from`. This check
    /// isolates networks from each other.
    pub(super) fn reachable(&self, from: Ipv4Addr, to: SocketAddrV4) -> Option<Target> {
        let network = self.network_of(*to.ip())?;
        let target = Target::Address { network, address: *to.ip(), port: to.port() };
        self.local_tasks.networks(from).contains(&network).then_some(target)
    }

    /// Whether a client of `target` waits for a task, because a rollout has paused its project. The
    /// project's own tasks do not wait, so that they find a service down as they would otherwise.
    pub(super) fn holds_client(&self, target: Target, local_task: Option<Ipv4Addr>) -> bool {
        let Some(held) = self.table.held() else { return false };
        let is_held = |address: Ipv4Addr| held.addresses.binary_search(&address).is_ok();
        match target {
            _ if local_task.is_some_and(is_held) => false,
            Target::Port(key) => self.ports.get(key).is_some_and(|port| port.holds_clients),
            Target::Address { address, .. } => is_held(address),
        }
    }

    /// Picks a backend of `target` that is not in `tried`, and counts a connection to it.
    pub(super) fn pick(
        &mut self,
        target: Target,
        tried: &[BackendSlot],
        now: u64,
    ) -> Option<Picked> {
        let Target::Address { network, address, port } = target else {
            return self.balancer(target)?.pick(tried, now);
        };
        if let Some(OverlayRoute::Service { network: actual, .. }) =
            self.table.overlay(&OverlayKey::Service(address))
        {
            if *actual != network {
                return None;
            }
            let mut picked = self.balancer(target)?.pick(tried, now)?;
            picked.addr.set_port(port);
            return Some(picked);
        }
        self.task_at(network, address, port).filter(|_| tried.is_empty())
    }

    /// The task that has this address, as the only backend of that address.
    pub(super) fn task_at(
        &self,
        network: NetworkId,
        address: Ipv4Addr,
        port: u16,
    ) -> Option<Picked> {
        match self.table.overlay(&OverlayKey::Task(address))? {
            OverlayRoute::Task { network: actual, task, node, .. } if *actual == network => {
                let addr = SocketAddr::from((address, port));
                let slot = BackendSlot::of_task(*task);
                Some(Picked { slot, task: *task, addr, node: *node, last: true })
            }
            _ => None,
        }
    }

    /// The tasks that the clients of `target` reach instead of `lost`, and that are new since it
    /// left the routes. No connection to them is counted.
    pub(super) fn replacements(&self, target: Target, lost: TaskId) -> Vec<Picked> {
        let mut tasks: Vec<Picked> = match target {
            Target::Port(key) => self.tasks_of_port(key),
            Target::Address { network, address, port } => {
                let at_port = |backend: &Backend| {
                    uncounted(&Backend { addr: (backend.addr.ip(), port).into(), ..*backend })
                };
                match self.table.overlay(&OverlayKey::Service(address)) {
                    Some(OverlayRoute::Service { backends, .. }) => {
                        backends.iter().map(at_port).collect()
                    }
                    // The client dialled the task's own address, and will look up another one.
                    _ => (self.history.names(lost).iter())
                        .flat_map(|name| match self.table.overlay(name) {
                            Some(OverlayRoute::Name { addresses, .. }) => addresses.as_slice(),
                            _ => &[],
                        })
                        .filter_map(|address| self.task_at(network, *address, port))
                        .collect(),
                }
            }
        };
        tasks.retain(|it| self.history.replaces(it.task, lost));
        tasks
    }

    /// The tasks behind a published port. No connection to them is counted.
    pub(super) fn tasks_of_port(&self, key: Key) -> Vec<Picked> {
        let listener = self.ports.get(key).and_then(|it| self.table.listener(&it.address));
        listener.iter().flat_map(|it| &it.backends).map(uncounted).collect()
    }

    /// Counts a connection to the local `task` behind an ingress port, which another node chose.
    pub(super) fn pick_local(
        &mut self,
        port: u16,
        protocol: Protocol,
        task: TaskId,
    ) -> Option<(Target, Picked)> {
        let (key, picked) = self.ports.pick_local(&self.table, port, protocol, task)?;
        Some((Target::Port(key), picked))
    }

    /// Whether a client that dialled `destination` may connect to `task`. A service sends no new
    /// connections to a task that is out of rotation.
    pub(super) fn is_in_rotation(&self, destination: Option<SocketAddr>, task: TaskId) -> bool {
        let Some(SocketAddr::V4(destination)) = destination else { return true };
        self.services.get(destination.ip()).is_none_or(|balancer| balancer.lists_task(task))
    }

    /// Whether a client assigned to this backend may keep using it.
    pub(super) fn is_listed(&mut self, target: Target, slot: BackendSlot) -> bool {
        match target {
            Target::Address { network, address, port } if !self.services.contains_key(&address) => {
                self.task_at(network, address, port).is_some_and(|it| it.slot == slot)
            }
            _ => self.balancer(target).is_some_and(|balancer| balancer.is_listed(slot)),
        }
    }

    /// Counts an additional connection to a picked backend.
    pub(super) fn add_connection(&mut self, target: Target, slot: BackendSlot) {
        if let Some(balancer) = self.balancer(target) {
            balancer.add_connection(slot);
        }
    }

    /// Releases a counted connection.
    pub(super) fn release(&mut self, target: Target, slot: BackendSlot) {
        if let Some(balancer) = self.balancer(target) {
            balancer.release(slot);
        }
    }

    /// Records that a backend responded, which clears its backoff.
    pub(super) fn record_success(&mut self, target: Target, slot: BackendSlot) {
        if let Some(balancer) = self.balancer(target) {
            balancer.record_success(slot);
        }
        self.record_answer(target);
    }

    /// Records that some task of a published port has accepted a connection.
    pub(super) fn record_answer(&mut self, target: Target) {
        if let Some(port) = self.port(target) {
            port.unanswered = None;
        }
    }

    /// Records a failed dial: starts the backend's backoff and releases the counted connection.
    pub(super) fn record_failure(&mut self, target: Target, slot: BackendSlot, now: u64) {
        if let Some(counters) = self.counters(target) {
            counters.dial_failures += 1;
        }
        if let Some(balancer) = self.balancer(target) {
            balancer.record_failure(slot, now);
        }
    }

    /// The target's load balancer. A task's own address has none.
    fn balancer(&mut self, target: Target) -> Option<&mut Balancer> {
        match target {
            Target::Port(key) => self.ports.get_mut(key).map(|port| &mut port.balancer),
            Target::Address { address, .. } => self.services.get_mut(&address),
        }
    }

    /// The target's published port, if it is one and still exists.
    pub(super) fn port(&mut self, target: Target) -> Option<&mut Port> {
        match target {
            Target::Port(key) => self.ports.get_mut(key),
            Target::Address { .. } => None,
        }
    }

    pub(super) fn counters(&mut self, target: Target) -> Option<&mut Counters> {
        self.port(target).map(|port| &mut port.counters)
    }

    /// How the target's tasks learn the client's address.
    pub(super) fn source(&self, target: Target) -> Source {
        match target {
            Target::Port(key) => self.ports.get(key).map_or(Source::Gateway, |port| port.source),
            Target::Address { .. } => Source::Client,
        }
    }

    /// The address by which the tasks of `target` know `client`. This differs from `client` only
    /// for a local task that sends from its address on another network.
    pub(super) fn visible_address(&self, target: Target, client: IpAddr) -> IpAddr {
        match (target, client) {
            (Target::Address { network, .. }, IpAddr::V4(address)) => {
                self.local_tasks.address_on(network, address).map_or(client, IpAddr::V4)
            }
            _ => client,
        }
    }

    /// The client's address, if the proxy should and can dial the local `task` from it.
    pub(super) fn preserved_source(
        &self,
        target: Target,
        client: IpAddr,
        task: SocketAddr,
    ) -> Option<Ipv4Addr> {
        let IpAddr::V4(task) = task.ip().to_canonical() else { return None };
        let client = match self.visible_address(target, client).to_canonical() {
            IpAddr::V4(client) => client,
            IpAddr::V6(client) if client.is_loopback() => return None,
            IpAddr::V6(client) => pseudo_ipv4(client),
        };
        // Responses to a loopback address would not reach the proxy, and a task drops packets whose
        // source is its own address.
        let unusable = client.is_loopback() || client.is_unspecified();
        (self.source(target) == Source::Client
            && !unusable
            && !self.local_tasks.is_same_task(client, task))
        .then_some(client)
    }
}

const fn uncounted(&Backend { task, addr, node }: &Backend) -> Picked {
    Picked { slot: BackendSlot(0), task, addr, node, last: true }
}

/// The address that represents an IPv6 client to a task, which has only IPv4. The gateway's address
/// would make the client look local. This one is in the reserved block 240.0.0.0/8, and is a hash of
/// the client's /64 prefix, so that bans and rate limits work through every node.
fn pseudo_ipv4(client: Ipv6Addr) -> Ipv4Addr {
    let prefix = u64::try_from(client.to_bits() >> 64).unwrap_or(0);
    let [b, c, d, ..] = prefix.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
    Ipv4Addr::new(240, b, c, d)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_ipv6_prefix_has_one_reserved_ipv4_address() {
        let [first, neighbour, other] = ["2001:db8:0:1::1", "2001:db8:0:1:f::2", "2001:db8:0:2::1"]
            .map(|client| super::pseudo_ipv4(client.parse().unwrap()));
        assert_eq!(first, neighbour);
        assert_ne!(first, other);
        assert_eq!([first.octets()[0], other.octets()[0]], [240, 240]);
    }
}
