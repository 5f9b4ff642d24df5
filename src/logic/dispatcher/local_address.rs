//! Decides at which address the other nodes reach this one.
//!
//! The leader stores the source address of each session. It has no session itself, so it must judge
//! its own stored address. If the host does not have that address, either DHCP has replaced it, or a
//! router translates it, as with the 1:1 NAT of a cloud. The host's subnets tell the cases apart.

use std::net::{IpAddr, SocketAddr};

use skep_model::network::Subnet;
use skep_model::node::Node;

/// What a host knows about its own address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LocalAddress {
    /// The user has chosen an advertise address.
    Configured(SocketAddr),
    /// An address of one of the host's interfaces.
    Detected {
        address: SocketAddr,
        /// The subnets that its interfaces are on, or have been on.
        subnets: Vec<Subnet>,
    },
}

impl LocalAddress {
    /// The address at which other nodes reach this one, whose record in the store is `stored`.
    #[must_use]
    pub fn reached_at(&self, stored: Option<&Node>) -> SocketAddr {
        let (address, subnets) = match self {
            Self::Configured(address) => return *address,
            Self::Detected { address, subnets } => (*address, subnets),
        };
        // The router of an outbound-only worker forwards nothing.
        let stored = stored.filter(|node| node.description.outbound_only.is_none());
        match stored.and_then(|node| node.address.parse().ok()) {
            Some(IpAddr::V4(ip))
                if !ip.is_loopback() && !subnets.iter().any(|subnet| subnet.contains(ip)) =>
            {
                SocketAddr::new(ip.into(), address.port())
            }
            Some(_) | None => address,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn only_an_address_outside_the_hosts_subnets_is_kept() {
        let own: SocketAddr = "10.0.0.5:2377".parse().unwrap();
        let subnets = [[10, 0, 0, 0], [192, 168, 1, 0]];
        let subnets = subnets.map(|base| Subnet { base: base.into(), prefix: 24 }).to_vec();
        let detected = LocalAddress::Detected { address: own, subnets };
        let stored = |address: &str| Node { address: address.to_owned(), ..fixture::node(1) };
        for (case, address, expected) in [
            ("1:1 NAT", "203.0.113.5", "203.0.113.5:2377"),
            ("NAT between private networks", "172.20.0.5", "172.20.0.5:2377"),
            ("a new lease", "10.0.0.9", "10.0.0.5:2377"),
            ("a move to another LAN", "192.168.1.5", "10.0.0.5:2377"),
            ("a start without a network", "127.0.0.1", "10.0.0.5:2377"),
            ("a new IPv6 prefix", "2001:db8::5", "10.0.0.5:2377"),
        ] {
            assert_eq!(detected.reached_at(Some(&stored(address))).to_string(), expected, "{case}");
        }
        let mut public = stored("203.0.113.5");
        assert_eq!(LocalAddress::Configured(own).reached_at(Some(&public)), own);
        public.description.outbound_only = Some(own);
        assert_eq!(detected.reached_at(Some(&public)), own);
        assert_eq!(detected.reached_at(None), own);
    }
}
