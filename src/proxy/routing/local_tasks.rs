//! Identifies this node's tasks by their addresses. A task has one address on each of its networks.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use skep_base::id::{NetworkId, TaskId};
use skep_model::protocol::route::{OverlayRoute, RouteTable};

#[derive(Debug, Default)]
pub(crate) struct LocalTasks {
    tasks: BTreeMap<Ipv4Addr, TaskId>,
    /// The addresses at which the proxy connects to published ports.
    published: BTreeMap<Ipv4Addr, TaskId>,
    networks: BTreeMap<TaskId, Vec<NetworkId>>,
    addresses: BTreeMap<(TaskId, NetworkId), Ipv4Addr>,
}

impl LocalTasks {
    /// Rebuilds the index from `table`.
    pub(super) fn update(&mut self, table: &RouteTable) {
        *self = Self::default();
        for route in table.overlays() {
            if let OverlayRoute::Task { address, network, task, node: None } = route {
                self.tasks.insert(*address, *task);
                self.networks.entry(*task).or_default().push(*network);
                self.addresses.insert((*task, *network), *address);
            }
        }
        for backend in table.listeners().flat_map(|it| &it.backends) {
            if let (IpAddr::V4(address), None) = (backend.addr.ip(), backend.node) {
                self.published.insert(address, backend.task);
            }
        }
        self.networks.values_mut().for_each(|networks| networks.sort_unstable());
    }

    pub(crate) fn contains(&self, address: Ipv4Addr) -> bool {
        self.tasks.contains_key(&address)
    }

    /// The networks of the task with this address; empty if it is not local.
    pub(crate) fn networks(&self, address: Ipv4Addr) -> &[NetworkId] {
        let networks = self.tasks.get(&address).and_then(|task| self.networks.get(task));
        networks.map_or(&[], Vec::as_slice)
    }

    /// The address on `network` of the task that has `address` on any of its networks.
    pub(super) fn address_on(&self, network: NetworkId, address: Ipv4Addr) -> Option<Ipv4Addr> {
        self.addresses.get(&(*self.tasks.get(&address)?, network)).copied()
    }

    /// Whether both addresses belong to the same task.
    pub(crate) fn is_same_task(&self, one: Ipv4Addr, other: Ipv4Addr) -> bool {
        let task = |address| self.tasks.get(&address).or_else(|| self.published.get(&address));
        one == other || task(one).is_some_and(|it| task(other) == Some(it))
    }
}
