//! Orders the addresses of a name by the main rules of RFC 6724.

use std::net::{IpAddr, SocketAddr};

use super::config::PORT;
use super::exchange::connect_udp;

/// Maximum addresses of each family. Further ones are ignored.
const FAMILY_ADDRESSES_MAX: usize = 8;

/// The source address of the route to `ip`, if there is one. Sends no packet.
pub(super) fn source_for(ip: IpAddr) -> Option<IpAddr> {
    Some(connect_udp(SocketAddr::new(ip, PORT)).ok()?.local_addr().ok()?.ip())
}

/// Public IPv6 comes first, then IPv4, then private IPv6, then addresses without a route.
pub(super) fn best_first(found: Vec<IpAddr>) -> Vec<IpAddr> {
    let is_private =
        |ip| matches!(ip, IpAddr::V6(ip) if ip.is_unique_local() || ip.is_unicast_link_local());
    let family =
        |is_ipv4| found.iter().filter(move |ip| ip.is_ipv4() == is_ipv4).take(FAMILY_ADDRESSES_MAX);
    let mut ranks: [Vec<IpAddr>; 4] = Default::default();
    for &ip in family(true).chain(family(false)) {
        let rank = match source_for(ip) {
            None => 3,
            Some(source) if is_private(source) || is_private(ip) => 2,
            Some(IpAddr::V4(_)) => 1,
            Some(IpAddr::V6(_)) => 0,
        };
        ranks[rank].push(ip);
    }
    ranks.concat()
}
