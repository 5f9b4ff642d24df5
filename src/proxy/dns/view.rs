//! Resolves cluster names from the routing table. A task sees only the names on its own networks.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use crate::base::id::{NetworkId, TaskId};
use crate::model::protocol::route::{
    DNS_SERVERS_PREFIX, ISOLATED_TASKS_NAME, NETWORK_NAME_PREFIX, OverlayKey, OverlayRoute,
    RouteTable,
};
use crate::proxy::dns::message::{A, ANY, Answer, PTR, reversed};

/// The tasks of this node by their addresses, and the networks that each is on.
#[derive(Debug, Default)]
pub(in crate::proxy) struct Locals {
    tasks: BTreeMap<Ipv4Addr, TaskId>,
    networks: BTreeMap<TaskId, Vec<NetworkId>>,
    /// Reverse lookup names, built on first use.
    names: Option<BTreeMap<Ipv4Addr, String>>,
}

impl Locals {
    /// Rebuilds the index from `table`.
    pub(in crate::proxy) fn update(&mut self, table: &RouteTable) {
        *self = Self::default();
        for route in table.overlays() {
            if let OverlayRoute::Task { address, network, task, node: None } = route {
                self.tasks.insert(*address, *task);
                self.networks.entry(*task).or_default().push(*network);
            }
        }
        self.networks.values_mut().for_each(|networks| networks.sort_unstable());
    }

    /// The networks of the task with this address; empty if it is not local.
    pub(in crate::proxy) fn networks(&self, address: Ipv4Addr) -> &[NetworkId] {
        let networks = self.tasks.get(&address).and_then(|task| self.networks.get(task));
        networks.map_or(&[], Vec::as_slice)
    }

    /// Whether both addresses are the same task's.
    pub(in crate::proxy) fn are_one(&self, one: Ipv4Addr, other: Ipv4Addr) -> bool {
        one == other
            || self.tasks.get(&one).is_some_and(|task| self.tasks.get(&other) == Some(task))
    }

    /// Whether the task has no external access, so that its queries must not be forwarded.
    pub(super) fn is_shut(&self, table: &RouteTable, asker: Ipv4Addr) -> bool {
        self.networks(asker).iter().any(|network| {
            let shut = table.overlay(&OverlayKey::Name(*network, ISOLATED_TASKS_NAME.to_owned()));
            matches!(shut, Some(OverlayRoute::Name { addresses, .. }) if addresses.contains(&asker))
        })
    }

    /// The task's custom DNS servers; empty means the node's.
    pub(super) fn servers(&self, table: &RouteTable, asker: Ipv4Addr) -> Vec<Ipv4Addr> {
        let name = format!("{DNS_SERVERS_PREFIX}{asker}");
        let own = self.networks(asker).iter();
        let chosen = own.filter_map(|it| table.overlay(&OverlayKey::Name(*it, name.clone())));
        let addresses = chosen.filter_map(|route| match route {
            OverlayRoute::Name { addresses, .. } => Some(addresses.clone()),
            _ => None,
        });
        addresses.take(1).flatten().collect()
    }

    /// Resolves `name` for the task at `asker`. Returns `None` if the name is not on its networks.
    pub(super) fn look_up(
        &mut self,
        table: &RouteTable,
        asker: Ipv4Addr,
        name: &str,
        kind: u16,
    ) -> Option<Answer> {
        if name.is_empty() {
            return None;
        }
        if kind == PTR
            && let Some(address) = reversed(name)
        {
            let network = network_of(table, address)?;
            if !self.networks(asker).contains(&network) {
                return None;
            }
            let names = self.names.get_or_insert_with(|| names(table));
            return names.get(&address).cloned().map(Answer::Pointer);
        }
        let find = |network: &NetworkId, name: &str| match table
            .overlay(&OverlayKey::Name(*network, name.to_owned()))?
        {
            OverlayRoute::Name { addresses, .. } => Some(addresses),
            _ => None,
        };
        let own = self.networks(asker);
        // As in Docker, `web.front` is `start_web` on the network `front`. Either name may contain dots.
        let with_network = |(dot, _): (usize, &str)| {
            let (name, network) = name.split_at(dot);
            own.iter().find_map(|it| find(it, network).and_then(|_| find(it, name)))
        };
        let alone = own.iter().find_map(|network| find(network, name));
        let addresses =
            alone.or_else(|| name.match_indices(NETWORK_NAME_PREFIX).find_map(with_network))?;
        let wanted = matches!(kind, A | ANY);
        Some(if wanted { Answer::Addresses(addresses.clone()) } else { Answer::Nothing })
    }
}

/// The network that an address is on.
pub(in crate::proxy) fn network_of(table: &RouteTable, address: Ipv4Addr) -> Option<NetworkId> {
    let routes = [OverlayKey::Service(address), OverlayKey::Task(address)];
    match routes.iter().find_map(|key| table.overlay(key))? {
        OverlayRoute::Service { network, .. } | OverlayRoute::Task { network, .. } => {
            Some(*network)
        }
        OverlayRoute::Name { .. } | OverlayRoute::Peer { .. } => None,
    }
}

/// Maps each address to the longest name that resolves only to it. For a task that is its container
/// name, which ends in its id.
fn names(table: &RouteTable) -> BTreeMap<Ipv4Addr, String> {
    let mut names: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    for route in table.overlays() {
        if let OverlayRoute::Name { name, addresses, .. } = route
            && let [address] = addresses[..]
            && !name.starts_with("tasks.")
            && !name.starts_with(NETWORK_NAME_PREFIX)
        {
            let known = names.entry(address).or_default();
            if name.len() > known.len() {
                known.clone_from(name);
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRONT: u128 = 1;
    const BACK: u128 = 2;

    fn ip(network: u128, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, u8::try_from(network).unwrap(), host)
    }

    /// `start_web` is on the front network, `db` on the back one, and the task 10 is on both.
    fn table() -> RouteTable {
        let mut table = RouteTable::new();
        let task = |network: u128, task: u8, node| OverlayRoute::Task {
            address: ip(network, task),
            network: NetworkId::new(network),
            task: TaskId::new(u128::from(task)),
            node,
        };
        let name = |network: u128, name: &str, hosts: &[u8]| OverlayRoute::Name {
            network: NetworkId::new(network),
            name: name.to_owned(),
            addresses: hosts.iter().map(|host| ip(network, *host)).collect(),
        };
        let elsewhere = Some(crate::base::id::NodeId::new(7));
        for route in [
            task(FRONT, 10, None),
            task(BACK, 10, None),
            task(FRONT, 11, None),
            task(BACK, 12, elsewhere),
            OverlayRoute::Service {
                address: ip(FRONT, 2),
                network: NetworkId::new(FRONT),
                backends: vec![],
            },
            name(FRONT, "web", &[2]),
            name(FRONT, "tasks.web", &[10, 11]),
            name(FRONT, "web.1.abc", &[10]),
            name(FRONT, "web.2.def", &[11]),
            name(BACK, "db", &[12]),
            name(BACK, "tasks.db", &[12]),
            name(BACK, "db.1.xyz", &[12]),
            name(FRONT, ISOLATED_TASKS_NAME, &[11]),
            name(FRONT, "..10.0.1.11", &[8, 7]),
            name(FRONT, ".front", &[]),
            name(BACK, ".back.end", &[]),
        ] {
            table.insert_overlay(route).unwrap();
        }
        table
    }

    #[test]
    fn task_resolves_only_names_on_its_networks() {
        let table = table();
        let mut locals = Locals::default();
        locals.update(&table);
        let on = |network, hosts: &[u8]| {
            Some(Answer::Addresses(hosts.iter().map(|host| ip(network, *host)).collect()))
        };
        let pointer = |name: &str| Some(Answer::Pointer(name.to_owned()));
        let (both, front, remote) = (ip(FRONT, 10), ip(FRONT, 11), ip(BACK, 12));
        let aaaa = 28;
        for (asker, name, kind, heard) in [
            (front, "web", A, on(FRONT, &[2])),
            (front, "web", ANY, on(FRONT, &[2])),
            (front, "web", aaaa, Some(Answer::Nothing)),
            (front, "tasks.web", A, on(FRONT, &[10, 11])),
            (front, "db", A, None),
            (front, "db", aaaa, None),
            (front, "", A, None),
            (front, "example.org", A, None),
            (both, "db", A, on(BACK, &[12])),
            (both, "db.back.end", A, on(BACK, &[12])),
            (both, "tasks.web.front", A, on(FRONT, &[10, 11])),
            (both, "db.front", A, None),
            (front, "db.back.end", A, None),
            (front, "web.front.lan", A, None),
            (ip(BACK, 10), "web", A, on(FRONT, &[2])),
            // Remote and unknown source addresses resolve nothing.
            (remote, "db", A, None),
            (ip(9, 9), "web", A, None),
            (front, "2.1.0.10.in-addr.arpa", PTR, pointer("web")),
            (front, "10.1.0.10.in-addr.arpa", PTR, pointer("web.1.abc")),
            (front, "12.2.0.10.in-addr.arpa", PTR, None),
            (both, "12.2.0.10.in-addr.arpa", PTR, pointer("db.1.xyz")),
            (both, "1.2.3.in-addr.arpa", PTR, None),
            (both, "77.2.0.10.in-addr.arpa", PTR, None),
        ] {
            assert_eq!(locals.look_up(&table, asker, name, kind), heard, "{asker} {name} {kind}");
        }
        assert!(locals.is_shut(&table, front) && !locals.is_shut(&table, both));
        assert_eq!(locals.servers(&table, front), [ip(FRONT, 8), ip(FRONT, 7)]);
        assert!(locals.servers(&table, both).is_empty());
    }
}
