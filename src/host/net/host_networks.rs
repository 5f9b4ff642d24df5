//! Finds the networks that the host reaches outside the cluster. Cluster networks must not overlap
//! them.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use skep_base::sync::Mutex;
use skep_model::network::{Subnet, WIDE_PREFIX_MAX};
use skep_model::node::ROUTES_MAX;

use super::files::{RESOLVED_FILE, values};
use super::{Net, NetError, ROUTE_PROTOCOL, Result};
use crate::netlink::{RouteKind, Socket};

/// Shorter prefixes are effectively default routes, such as a VPN's route for half the address
/// space.
const PREFIX_MIN: u8 = 8;

/// The prefix of 169.254.0.0/16, which a DHCP client routes to an interface without a server.
const LINK_LOCAL_PREFIX: u8 = 16;

/// The shared address space of RFC 6598. Tailscale adds a host route in it for every peer. They are
/// reported as this one block, so that the list does not change when a peer comes or goes.
const SHARED_SPACE: Subnet = Subnet { base: Ipv4Addr::new(100, 64, 0, 0), prefix: 10 };

static NAME_SERVERS: Mutex<Vec<Subnet>> = Mutex::new(Vec::new());

/// Reads the name servers for [`reachable_subnets`], which must not wait for a disk.
pub fn reload_name_servers() {
    let servers = ["/etc/resolv.conf", RESOLVED_FILE].into_iter().flat_map(|path| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let servers = values(&text, "nameserver").filter_map(|field| field.parse::<IpAddr>().ok());
        servers.collect::<Vec<_>>()
    });
    let servers = servers.filter_map(|server| match server {
        IpAddr::V4(address) => Some(Subnet { base: address, prefix: 32 }),
        IpAddr::V6(_) => None,
    });
    *NAME_SERVERS.lock() = servers.collect();
}

/// Returns the IPv4 networks that the host has routes to in any table, excluding skep's own, plus
/// its name servers, which on a 10/8 LAN are often behind the router. The result is sorted. Nested
/// blocks are dropped unless the enclosing block is wide (see `WIDE_PREFIX_MAX`). At most
/// [`ROUTES_MAX`] are returned, preferring the largest.
pub fn reachable_subnets() -> Result<Vec<Subnet>> {
    let routes = Socket::open()
        .and_then(|mut socket| socket.routes_of_all_tables())
        .map_err(NetError::Host)?;
    let routes = routes.iter().filter(|route| {
        route.protocol != ROUTE_PROTOCOL
            && route.prefix >= PREFIX_MIN
            && !matches!(route.kind, RouteKind::Other)
    });
    let routes = routes.map(|route| match route.prefix {
        32 if SHARED_SPACE.contains(route.destination) => SHARED_SPACE,
        prefix => Subnet { base: route.destination, prefix },
    });
    Ok(merge_subnets(routes.chain(NAME_SERVERS.lock().clone())))
}

impl Net {
    /// Warns about host networks that tasks cannot reach because a swarm network overlaps them.
    /// This happens if the host moved after that network was created.
    pub(super) fn overlap_warnings(&self) -> Vec<String> {
        let routes = Socket::open().and_then(|mut socket| socket.routes()).unwrap_or_default();
        let reachable = reachable_subnets().unwrap_or_default();
        let warning_for = |swarm_subnet: Subnet| {
            let is_lan =
                |block: &&Subnet| block.prefix > WIDE_PREFIX_MAX && block.overlaps(swarm_subnet);
            let host_subnet = reachable.iter().find(is_lan)?;
            Some(format!(
                "tasks cannot reach the host network {host_subnet}: it overlaps the swarm network {swarm_subnet} \
                 (recreate that network, or recreate the swarm with --default-addr-pool)"
            ))
        };
        routes.iter().filter_map(|route| warning_for(self.guarded_network(route)?.0)).collect()
    }

    /// Warns if a DHCP client has configured a task interface. dhcpcd does so with its `nolink`
    /// option, and for interfaces that an older release created.
    pub(super) fn foreign_route_warning(&self) -> Option<String> {
        let mut socket = Socket::open().ok()?;
        let mut routes = socket.routes().ok()?;
        routes.retain(|it| it.protocol != ROUTE_PROTOCOL && it.prefix <= LINK_LOCAL_PREFIX);
        let links = self.task_links(&mut socket).ok()?;
        links.iter().any(|link| routes.iter().any(|it| it.link == Some(link.index))).then(|| {
            format!(
                "another program, probably dhcpcd, has added routes to task interfaces (add the \
                 line \"denyinterfaces {}*\" at the top of /etc/dhcpcd.conf, and reboot)",
                self.names.link_prefix
            )
        })
    }
}

fn merge_subnets(blocks: impl Iterator<Item = Subnet>) -> Vec<Subnet> {
    let is_usable = |block: &Subnet| !is_reserved(block.base);
    let mut blocks: Vec<Subnet> = blocks.filter(is_usable).collect();
    blocks.sort_unstable_by_key(|block| (block.prefix, block.base));
    let mut result: Vec<Subnet> = Vec::new();
    for block in blocks {
        let is_covered = |larger: &Subnet| {
            *larger == block || (larger.prefix > WIDE_PREFIX_MAX && larger.contains(block.base))
        };
        if result.len() < ROUTES_MAX && !result.iter().any(is_covered) {
            result.push(block);
        }
    }
    result.sort_unstable();
    result
}

/// Whether the address is in a range that no cluster network can use.
const fn is_reserved(address: Ipv4Addr) -> bool {
    address.is_loopback() || address.is_link_local() || address.is_multicast()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_are_deduplicated_and_sorted() {
        let block = |a, b, prefix| Subnet { base: Ipv4Addr::new(a, b, 0, 0), prefix };
        let given = [
            block(192, 168, 24),
            block(10, 3, 32),
            block(10, 0, 8),
            block(192, 168, 16),
            block(127, 0, 8),
            block(169, 254, 16),
            block(10, 3, 32),
        ];
        let expected = [block(10, 0, 8), block(10, 3, 32), block(192, 168, 16)];
        assert_eq!(merge_subnets(given.into_iter()), expected);
        let many = (0..=u8::MAX).map(|b| block(10, b, 16));
        assert_eq!(merge_subnets(many.chain([block(11, 0, 8)])).len(), ROUTES_MAX);
    }
}
