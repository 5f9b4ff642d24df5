//! Chooses the virtual IPs that the kernel translates, so that their traffic bypasses the proxy.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use super::{Backend, OverlayKey, OverlayRoute, RouteTable};

/// The local tasks that are or were their service's only task in rotation, by their addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectRoutes(pub BTreeMap<Ipv4Addr, DirectRoute>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectRoute {
    pub vip: Ipv4Addr,
    pub state: DirectState,
}

/// What the kernel still does for a task. An open TCP connection keeps its path in each state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DirectState {
    /// The task has left the rotation. Its last UDP replies still come from the virtual IP.
    Draining,
    /// Other tasks have joined the rotation. The task keeps its UDP flows.
    Shared,
    /// The task gets all new flows.
    Sole,
}

impl DirectRoutes {
    /// The routes that follow these for a new table.
    #[must_use]
    pub fn next(&self, table: &RouteTable) -> Self {
        let mut next = BTreeMap::new();
        for (address, route) in &self.0 {
            let task = table.overlay(&OverlayKey::Task(*address));
            if matches!(task, Some(OverlayRoute::Task { node: None, .. })) {
                next.insert(*address, DirectRoute { state: DirectState::Draining, ..*route });
            }
        }
        for route in table.overlays() {
            let OverlayRoute::Service { address: vip, backends, .. } = route else { continue };
            let had_flows = |it: &DirectRoute| it.vip == *vip && it.state > DirectState::Draining;
            let state = if backends.len() == 1 { DirectState::Sole } else { DirectState::Shared };
            for address in backends.iter().filter_map(local_address) {
                if state == DirectState::Sole || self.0.get(&address).is_some_and(had_flows) {
                    next.insert(address, DirectRoute { vip: *vip, state });
                }
            }
        }
        Self(next)
    }
}

fn local_address(backend: &Backend) -> Option<Ipv4Addr> {
    match (backend.addr.ip(), backend.node) {
        (IpAddr::V4(address), None) => Some(address),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use skep_base::id::{NetworkId, NodeId, TaskId};

    use super::*;

    /// One service. A task is a digit, and `r` after it means remote, `x` out of rotation.
    fn table(tasks: &str) -> RouteTable {
        let (mut table, mut backends, network) = (RouteTable::new(), Vec::new(), NetworkId::new(1));
        for word in tasks.split_whitespace() {
            let host = word.as_bytes()[0] - b'0';
            let (address, task) = (Ipv4Addr::new(10, 0, 0, host), TaskId::new(host.into()));
            let node = word.contains('r').then_some(NodeId::new(2));
            table.insert_overlay(OverlayRoute::Task { address, network, task, node }).unwrap();
            let backend = Backend { task, addr: (address, 0).into(), node };
            backends.extend((!word.contains('x')).then_some(backend));
        }
        let address = Ipv4Addr::new(10, 0, 0, 100);
        table.insert_overlay(OverlayRoute::Service { address, network, backends }).unwrap();
        table
    }

    #[test]
    fn a_task_keeps_its_flows_until_it_leaves_the_rotation() {
        let mut routes = DirectRoutes::default();
        for (tasks, expected) in [
            ("1r", ""),
            ("1x", ""),
            ("1 2", ""),
            ("1 2x 3rx", "1 Sole"),
            ("1 2", "1 Shared"),
            ("1 2 3r", "1 Shared"),
            ("1x 2", "1 Draining, 2 Sole"),
            ("1 2", "1 Draining, 2 Shared"),
            ("1 3r", "1 Draining"),
            ("1r", ""),
        ] {
            routes = routes.next(&table(tasks));
            let found =
                routes.0.iter().map(|(at, it)| format!("{} {:?}", at.octets()[3], it.state));
            assert_eq!(found.collect::<Vec<_>>().join(", "), expected, "{tasks}");
        }
    }
}
