//! Finds the networks that the host reaches outside the cluster. Cluster networks must not overlap
//! them.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use super::files::{RESOLVED_FILE, values};
use super::{Net, NetError, ROUTE_PROTOCOL, Result};
use crate::host::netlink::{RouteKind, Socket};
use crate::model::network::{Subnet, WIDE_PREFIX_MAX};
use crate::model::node::ROUTES_MAX;

/// Shorter prefixes are effectively default routes, such as a VPN's route for half the address
/// space.
const PREFIX_MIN: u8 = 8;

/// Returns the IPv4 networks that the host has routes to, excluding skep's own, plus its name
/// servers, which on a 10/8 LAN are often behind the router. The result is sorted. Nested blocks
/// are dropped unless the enclosing block is wide (see `WIDE_PREFIX_MAX`). At most [`ROUTES_MAX`]
/// are returned, preferring the largest.
pub fn reached() -> Result<Vec<Subnet>> {
    let routes = Socket::open().and_then(|mut socket| socket.routes()).map_err(NetError::Host)?;
    let routes = routes.iter().filter(|route| {
        route.protocol != ROUTE_PROTOCOL
            && route.prefix >= PREFIX_MIN
            && !matches!(route.kind, RouteKind::Other)
    });
    let servers = ["/etc/resolv.conf", RESOLVED_FILE].into_iter().flat_map(|path| {
        let text = fs::read_to_string(path).unwrap_or_default();
        let servers = values(&text, "nameserver").filter_map(|word| word.parse::<IpAddr>().ok());
        servers.collect::<Vec<_>>()
    });
    let servers = servers.filter_map(|server| match server {
        IpAddr::V4(address) => Some(Subnet { base: address, prefix: 32 }),
        IpAddr::V6(_) => None,
    });
    Ok(merged(routes.map(|route| Subnet { base: route.to, prefix: route.prefix }).chain(servers)))
}

impl Net {
    /// Warns about host networks that tasks cannot reach because a swarm network overlaps them.
    /// This happens if the host moved after that network was created.
    pub(super) fn hidden(&self) -> Vec<String> {
        let routes = Socket::open().and_then(|mut socket| socket.routes()).unwrap_or_default();
        let reached = reached().unwrap_or_default();
        let hidden = |own: Subnet| {
            let is_lan = |block: &&Subnet| block.prefix > WIDE_PREFIX_MAX && block.overlaps(own);
            let under = reached.iter().find(is_lan)?;
            Some(format!(
                "tasks cannot reach the host network {under}: it overlaps the swarm network {own} \
                 (recreate that network, or recreate the swarm with --default-addr-pool)"
            ))
        };
        routes.iter().filter_map(|route| hidden(self.guarded(route)?.0)).collect()
    }
}

fn merged(blocks: impl Iterator<Item = Subnet>) -> Vec<Subnet> {
    let of_others = |block: &Subnet| !is_own(block.base);
    let mut blocks: Vec<Subnet> = blocks.filter(of_others).collect();
    blocks.sort_unstable_by_key(|block| (block.prefix, block.base));
    let mut kept: Vec<Subnet> = Vec::new();
    for block in blocks {
        let is_told = |larger: &Subnet| {
            *larger == block || (larger.prefix > WIDE_PREFIX_MAX && larger.contains(block.base))
        };
        if kept.len() < ROUTES_MAX && !kept.iter().any(is_told) {
            kept.push(block);
        }
    }
    kept.sort_unstable();
    kept
}

/// Whether the address is in a range that no cluster network can use.
const fn is_own(address: Ipv4Addr) -> bool {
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
        let told = [block(10, 0, 8), block(10, 3, 32), block(192, 168, 16)];
        assert_eq!(merged(given.into_iter()), told);
        let many = (0..=u8::MAX).map(|b| block(10, b, 16));
        assert_eq!(merged(many.chain([block(11, 0, 8)])).len(), ROUTES_MAX);
    }
}
