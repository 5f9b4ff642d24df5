//! Allocates network subnets from the cluster's address pools, avoiding other networks and the
//! nodes' own routes.
//!
//! A node routes a network's subnet to the cluster, so a subnet that overlaps its LAN would cut
//! containers off from that LAN. By default, the cluster uses the first of [`POOLS`] that overlaps
//! no route of the first node. The whole pool is avoided because a LAN in 10/8 often extends beyond
//! what the node's routes show.

use std::net::Ipv4Addr;
use std::sync::Arc;

use skep_model::network::{Network, Subnet, WIDE_PREFIX_MAX};
use skep_model::node::Node;
use skep_model::task::Task;

use crate::store::Store;

const fn block(a: u8, b: u8, prefix: u8) -> Subnet {
    Subnet { base: Ipv4Addr::new(a, b, 0, 0), prefix }
}

/// Default pools: Docker's, the other private ranges, and carrier-grade NAT (RFC 6598).
pub(crate) const POOLS: [Subnet; 4] =
    [block(10, 0, 8), block(172, 16, 12), block(192, 168, 16), block(100, 64, 10)];

/// Default subnet prefix length, as in Docker.
pub const PREFIX: u8 = 24;

/// The pools and initial subnets of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitialSubnets {
    pub pools: Vec<Subnet>,
    /// The subnet for tasks that publish ports.
    pub ingress: Subnet,
    /// The subnet for all other tasks. Larger, and placed at the end of the first pool.
    pub gwbridge: Subnet,
}

/// Picks a new cluster's subnets from the `user_pools` pools or the defaults, avoiding the first node's
/// `routes`. Returns `None` if they do not fit.
#[must_use]
pub fn initial_subnets(
    user_pools: &[Subnet],
    prefix: u8,
    routes: &[Subnet],
) -> Option<InitialSubnets> {
    let allocate_from = |pools: &[Subnet], taken: &[Subnet]| {
        let pool = pools.first()?;
        let size = (pool.prefix + 4).clamp(16, 30).min(prefix.max(pool.prefix));
        let blocks = 1u32 << (size - pool.prefix);
        let gwbridge = (0..blocks).rev().find_map(|n| {
            let block = Subnet { base: pool.nth(n << (32 - size))?, prefix: size };
            taken.iter().all(|taken| !taken.overlaps(block)).then_some(block)
        })?;
        let taken = [taken, &[gwbridge]].concat();
        let ingress = lowest_free_block(pools, prefix, &taken)?;
        Some(InitialSubnets { pools: pools.to_vec(), ingress, gwbridge })
    };
    if !user_pools.is_empty() {
        return allocate_from(user_pools, routes);
    }
    let unrouted_pool =
        POOLS.iter().find(|pool| !routes.iter().any(|route| route.overlaps(**pool)));
    let any_pool_with_space = || POOLS.iter().find_map(|pool| allocate_from(&[*pool], routes));
    unrouted_pool.and_then(|pool| allocate_from(&[*pool], &[])).or_else(any_pool_with_space)
}

/// The subnet of a new network; `None` when the pools are used up.
#[must_use]
pub(crate) fn next_subnet(store: &Store) -> Option<Subnet> {
    let cluster = store.cluster()?;
    let networks = store.networks().map(|network| network.subnet);
    let leftover = leftover_addresses(store).map(|(subnet, _)| subnet);
    let in_use: Vec<Subnet> = networks.chain(leftover).collect();
    let routes = store.nodes().flat_map(|node| node.description.routes.iter().copied());
    let (wide, narrow): (Vec<Subnet>, Vec<Subnet>) =
        routes.partition(|route| covers_pool(store, *route));
    let taken = [in_use, narrow].concat();
    let free_avoiding =
        |taken: &[Subnet]| lowest_free_block(&cluster.pools, cluster.subnet_prefix, taken);
    free_avoiding(&[&taken[..], &wide].concat()).or_else(|| free_avoiding(&taken))
}

/// Whether a route covers a whole pool, such as a VPN route to 10/8. One such route would leave no
/// space for any network, so networks may overlap it as a last resort. The node still reaches the
/// rest of the route.
fn covers_pool(store: &Store, route: Subnet) -> bool {
    let pools = store.cluster().map_or(&[][..], |cluster| &cluster.pools);
    let covers = |pool: &Subnet| route.prefix <= pool.prefix && route.contains(pool.base);
    route.prefix <= WIDE_PREFIX_MAX && pools.iter().any(covers)
}

/// Addresses still held by tasks whose network was removed.
fn leftover_addresses(store: &Store) -> impl Iterator<Item = (Subnet, &Task)> {
    let all = store.tasks().flat_map(|task| task.addresses.iter().map(move |it| (task, it)));
    let leftover = all.filter(|(_, address)| store.network(address.network).is_none());
    leftover.map(|(task, it)| (Subnet { base: it.address, prefix: 32 }, task.as_ref()))
}

/// The lowest block of this size that overlaps none of `taken`.
fn lowest_free_block(pools: &[Subnet], prefix: u8, taken: &[Subnet]) -> Option<Subnet> {
    let size = 1u64 << (32 - prefix);
    pools.iter().find_map(|pool| {
        let mut start = u64::from(u32::from(pool.base));
        while start + size <= pool.end() {
            let block = Subnet { base: Ipv4Addr::from(u32::try_from(start).ok()?), prefix };
            let overlapping = taken.iter().filter(|taken| taken.overlaps(block));
            match overlapping.map(|taken| taken.end()).max() {
                None => return Some(block),
                Some(end) => start = end.next_multiple_of(size),
            }
        }
        None
    })
}

/// Describes what already uses addresses in this block, for an error message.
#[must_use]
pub(crate) fn holder(store: &Store, block: Subnet) -> Option<String> {
    let network = store.networks().find(|network| network.subnet.overlaps(block));
    let of_network =
        |network: &Arc<Network>| format!("{} of network {}", network.subnet, network.name);
    let of_task = |(address, task): (Subnet, &Task)| {
        let (address, id) = (address.base, task.id);
        format!("{address} of task {id}, which still holds it from a removed network")
    };
    let leftover = || leftover_addresses(store).find(|(address, _)| address.overlaps(block));
    let network = network.map(of_network).or_else(|| route_holder(store, block));
    network.or_else(|| leftover().map(of_task))
}

/// Describes a node's own route into this block.
pub(crate) fn route_holder(store: &Store, block: Subnet) -> Option<String> {
    let of_node = |node: &Arc<Node>| {
        let mut routes = node.description.routes.iter();
        let route = routes.find(|it| it.overlaps(block) && !covers_pool(store, **it))?;
        Some(format!("{route}, which node {} reaches by itself", node.description.hostname))
    };
    store.nodes().find_map(of_node)
}

#[cfg(test)]
mod tests {
    use skep_model::object::Object;

    use super::*;
    use crate::fixture;

    fn subnet(text: &str) -> Subnet {
        text.strip_suffix("/32").map_or_else(
            || text.parse().unwrap(),
            |host| Subnet { base: host.parse().unwrap(), prefix: 32 },
        )
    }

    fn format_subnets(user_pools: &[&str], prefix: u8, routes: &[&str]) -> Option<String> {
        let all = |texts: &[&str]| texts.iter().map(|text| subnet(text)).collect::<Vec<_>>();
        let initial = initial_subnets(&all(user_pools), prefix, &all(routes))?;
        Some(format!("{} {} {}", initial.pools[0], initial.ingress, initial.gwbridge))
    }

    #[test]
    fn initial_subnets_avoid_the_first_nodes_routes() {
        for (user_pools, prefix, routes, expected) in [
            (&[][..], 24, &[][..], Some("10.0.0.0/8 10.0.0.0/24 10.255.0.0/16")),
            (&[], 24, &["192.168.1.0/24"], Some("10.0.0.0/8 10.0.0.0/24 10.255.0.0/16")),
            (&[], 24, &["10.1.0.0/16"], Some("172.16.0.0/12 172.16.0.0/24 172.31.0.0/16")),
            (
                &[],
                24,
                &["192.168.1.0/24", "10.0.0.53/32"],
                Some("172.16.0.0/12 172.16.0.0/24 172.31.0.0/16"),
            ),
            // Every pool overlaps a route, so the first with free space is used.
            (
                &[],
                24,
                &["10.0.0.0/8", "172.17.0.0/16", "192.168.1.0/24", "100.64.0.0/10"],
                Some("172.16.0.0/12 172.16.0.0/24 172.31.0.0/16"),
            ),
            (
                &[],
                24,
                &[
                    "10.0.0.0/24",
                    "10.255.0.0/16",
                    "172.16.0.0/12",
                    "192.168.0.0/16",
                    "100.64.0.0/10",
                ],
                Some("10.0.0.0/8 10.0.1.0/24 10.254.0.0/16"),
            ),
            // Pools that the user named.
            (
                &["10.20.0.0/16"],
                26,
                &["10.20.0.0/26"],
                Some("10.20.0.0/16 10.20.0.64/26 10.20.240.0/20"),
            ),
            (&["10.20.0.0/24"], 25, &[], Some("10.20.0.0/24 10.20.0.0/25 10.20.0.128/25")),
            (&["10.20.0.0/24"], 24, &[], None),
            (
                &["10.20.0.0/24", "10.30.0.0/24"],
                24,
                &[],
                Some("10.20.0.0/24 10.30.0.0/24 10.20.0.0/24"),
            ),
            (&["10.20.0.0/16"], 24, &["10.0.0.0/8"], None),
        ] {
            assert_eq!(
                format_subnets(user_pools, prefix, routes).as_deref(),
                expected,
                "{user_pools:?} {routes:?}"
            );
        }
    }

    #[test]
    fn new_network_gets_the_lowest_free_block() {
        let mut cluster = fixture::cluster(5);
        cluster.pools = vec![subnet("10.0.0.0/22"), subnet("10.9.0.0/24")];
        let mut node = fixture::node(1);
        node.description.hostname = "pi".to_owned();
        node.description.routes = vec![subnet("10.0.1.7/32")];
        let mut task = fixture::task(1, 1);
        let (network, address) = (skep_base::id::NetworkId::new(77), [10, 0, 2, 5].into());
        task.addresses = vec![skep_model::task::Address { network, address }];
        let mut objects = vec![
            Object::Cluster(Box::new(cluster)),
            Object::Node(Box::new(node)),
            Object::Task(Box::new(task)),
            Object::Network(Box::new(fixture::network(1, "ingress", 24))),
        ];
        let store = fixture::store(objects.clone());
        assert_eq!(next_subnet(&store), Some(subnet("10.0.3.0/24")));
        let holder = |text| holder(&store, subnet(text));
        assert_eq!(holder("10.0.0.128/25").as_deref(), Some("10.0.0.0/24 of network ingress"));
        let route = "10.0.1.7/32, which node pi reaches by itself";
        assert_eq!(holder("10.0.1.0/24").as_deref(), Some(route));
        let task = store.tasks().next().unwrap().id;
        let leftover =
            format!("10.0.2.5 of task {task}, which still holds it from a removed network");
        assert_eq!(holder("10.0.2.0/24"), Some(leftover));
        assert_eq!(holder("10.0.3.0/24"), None);
        // A route that covers a whole pool does not block it, but other pools are preferred.
        let with_route = |text: &str| {
            let mut node = fixture::node(2);
            node.description.routes = vec![subnet(text)];
            let node = Object::Node(Box::new(node));
            fixture::store([&objects[..], &[node]].concat())
        };
        let lan = with_route("10.0.0.0/16");
        assert_eq!(next_subnet(&lan), Some(subnet("10.9.0.0/24")));
        let description = super::holder(&lan, subnet("10.0.3.0/24"));
        assert!(description.is_some_and(|text| text.starts_with("10.0.0.0/16, which node")));
        let store = with_route("10.0.0.0/8");
        assert_eq!(next_subnet(&store), Some(subnet("10.0.3.0/24")));
        assert_eq!(super::holder(&store, subnet("10.0.3.0/24")), None);
        for (id, text) in [(2, "10.0.3.0/24"), (3, "10.9.0.0/24")] {
            let mut network = fixture::network(id, text, 24);
            network.subnet = subnet(text);
            objects.push(Object::Network(Box::new(network)));
        }
        assert_eq!(next_subnet(&fixture::store(objects)), None);
    }
}
