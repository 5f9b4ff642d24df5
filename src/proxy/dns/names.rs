//! Resolves cluster names from the routing table. A task sees only the names on its own networks.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddrV4};

use simple_dns::QTYPE;
use skep_base::id::{NetworkId, TaskId};
use skep_model::protocol::route::{
    DNS_SERVERS_PREFIX, ISOLATED_TASKS_NAME, NETWORK_NAME_PREFIX, OverlayKey, OverlayRoute,
    RouteTable, caller_name,
};

use super::message::{A, ANY, Answer, PTR, parse_reverse_name};
use crate::routing::Routes;

/// Name lookup for one version of the routes.
#[derive(Debug, Default)]
pub(super) struct Names {
    /// The names for reverse lookups, built on first use.
    reverse: Option<BTreeMap<Ipv4Addr, String>>,
}

impl Names {
    /// Resolves `name` for the task at `client`. Returns `None` if the name is not on its networks.
    pub(super) fn resolve(
        &mut self,
        routes: &Routes,
        client: Ipv4Addr,
        name: &str,
        kind: QTYPE,
    ) -> Option<Answer> {
        if name.is_empty() {
            return None;
        }
        let networks = routes.local_tasks().networks(client);
        if kind == PTR
            && let Some(address) = parse_reverse_name(name)
        {
            if !networks.contains(&routes.network_of(address)?) {
                return None;
            }
            let names = self.reverse.get_or_insert_with(|| reverse_names(routes.table()));
            return names.get(&address).cloned().map(Answer::Pointer);
        }
        // As in Docker, `web.front` is `web` on the network `front`. Either name may contain dots.
        let qualified = |(dot, _): (usize, &str)| {
            let (name, suffix) = name.split_at(dot);
            networks
                .iter()
                .find_map(|id| find(routes, *id, suffix).and_then(|_| find(routes, *id, name)))
        };
        let search = |name: &str| networks.iter().find_map(|network| find(routes, *network, name));
        let exact = search(&caller_name(client, name)).or_else(|| search(name));
        let addresses =
            exact.or_else(|| name.match_indices(NETWORK_NAME_PREFIX).find_map(qualified))?;
        Some(if matches!(kind, A | ANY) {
            Answer::Addresses(addresses.to_vec())
        } else {
            Answer::NoData
        })
    }
}

/// Whether the task has no direct external access, so that the host must not send its queries.
pub(super) fn is_isolated(routes: &Routes, client: Ipv4Addr) -> bool {
    let mut networks = routes.local_tasks().networks(client).iter();
    networks.any(|id| {
        find(routes, *id, ISOLATED_TASKS_NAME).is_some_and(|tasks| tasks.contains(&client))
    })
}

pub(super) fn task_at(routes: &Routes, client: Ipv4Addr) -> Option<TaskId> {
    let route = routes.table().overlay(&OverlayKey::Task(client));
    if let Some(OverlayRoute::Task { task, .. }) = route { Some(*task) } else { None }
}

/// The task's custom DNS servers; empty means the host's.
pub(super) fn custom_servers(routes: &Routes, client: Ipv4Addr) -> Vec<Ipv4Addr> {
    let name = format!("{DNS_SERVERS_PREFIX}{client}");
    let mut networks = routes.local_tasks().networks(client).iter();
    networks.find_map(|id| find(routes, *id, &name)).unwrap_or_default().to_vec()
}

/// The first of the client's servers that runs, if it is in the cluster and no other kind precedes it.
pub(super) fn cluster_server(routes: &Routes, client: Ipv4Addr) -> Option<SocketAddrV4> {
    let servers =
        custom_servers(routes, client).into_iter().map(|it| SocketAddrV4::new(it, super::PORT));
    let mut leading =
        servers.take_while(|it| *it.ip() != client && routes.reachable(client, *it).is_some());
    leading.find(|server| {
        let service = routes.table().overlay(&OverlayKey::Service(*server.ip()));
        !matches!(service, Some(OverlayRoute::Service { backends, .. }) if backends.is_empty())
    })
}

/// The addresses of `name` on `network`.
fn find<'a>(routes: &'a Routes, network: NetworkId, name: &str) -> Option<&'a [Ipv4Addr]> {
    match routes.table().overlay(&OverlayKey::Name(network, name.to_owned()))? {
        OverlayRoute::Name { addresses, .. } => Some(addresses),
        _ => None,
    }
}

/// Maps each address to a name that resolves only to it: a task's container name, which ends in its
/// id, or else the longest name.
fn reverse_names(table: &RouteTable) -> BTreeMap<Ipv4Addr, String> {
    let mut names: BTreeMap<Ipv4Addr, String> = BTreeMap::new();
    for route in table.overlays() {
        if let OverlayRoute::Name { name, addresses, .. } = route
            && let [address] = addresses[..]
            && !name.starts_with("tasks.")
            && !name.starts_with(NETWORK_NAME_PREFIX)
        {
            let task_id = match table.overlay(&OverlayKey::Task(address)) {
                Some(OverlayRoute::Task { task, .. }) => task.to_string(),
                _ => String::new(),
            };
            let rank = |name: &str| (name.ends_with(&task_id), name.len());
            let best = names.entry(address).or_default();
            if rank(name) > rank(best) {
                best.clone_from(name);
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use skep_base::id::TaskId;

    use super::*;

    const FRONT: u128 = 1;
    const BACK: u128 = 2;

    fn ip(network: u128, host: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 0, u8::try_from(network).unwrap(), host)
    }

    /// `web` is on the front network, `db` on the back one, and the task 10 is on both.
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
        let remote_node = Some(skep_base::id::NodeId::new(7));
        for route in [
            task(FRONT, 10, None),
            task(BACK, 10, None),
            task(FRONT, 11, None),
            task(BACK, 12, remote_node),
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
        let (mut routes, mut names) = (Routes::default(), Names::default());
        routes.update(table(), 1, 0);
        let on = |network, hosts: &[u8]| {
            Some(Answer::Addresses(hosts.iter().map(|host| ip(network, *host)).collect()))
        };
        let pointer = |name: &str| Some(Answer::Pointer(name.to_owned()));
        let (both, front, remote) = (ip(FRONT, 10), ip(FRONT, 11), ip(BACK, 12));
        let aaaa = QTYPE::TYPE(simple_dns::TYPE::AAAA);
        for (client, name, kind, expected) in [
            (front, "web", A, on(FRONT, &[2])),
            (front, "web", ANY, on(FRONT, &[2])),
            (front, "web", aaaa, Some(Answer::NoData)),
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
            assert_eq!(
                names.resolve(&routes, client, name, kind),
                expected,
                "{client} {name} {kind:?}"
            );
        }
        assert!(is_isolated(&routes, front) && !is_isolated(&routes, both));
        assert_eq!(custom_servers(&routes, front), [ip(FRONT, 8), ip(FRONT, 7)]);
        assert!(custom_servers(&routes, both).is_empty());
    }
}
