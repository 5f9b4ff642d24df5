//! Selects the upstream name servers for a task whose service configures its own.

use std::net::{IpAddr, Ipv4Addr};

use crate::model::network::Network;
use crate::model::protocol::route::RESOLVER_ADDRESS;
use crate::model::service::Dns;

/// The servers that the node's resolver queries for the task, in the service's order. IPv6 servers
/// are skipped because no task can reach them. Empty if any server is on one of its `networks`,
/// where only the task itself may query it. A loopback address means a server in the container.
#[must_use]
pub fn name_servers<'a>(
    dns: Option<&Dns>,
    mut networks: impl Iterator<Item = &'a Network>,
) -> Vec<Ipv4Addr> {
    let v4 = |server: &IpAddr| match server {
        IpAddr::V4(server) if server.is_unspecified() => Some(Ipv4Addr::LOCALHOST),
        IpAddr::V4(server) => Some(*server).filter(|it| *it != RESOLVER_ADDRESS),
        IpAddr::V6(_) => None,
    };
    let servers: Vec<Ipv4Addr> =
        dns.into_iter().flat_map(|dns| &dns.servers).filter_map(v4).collect();
    let any_on_overlay =
        networks.any(|it| servers.iter().any(|server| it.subnet.contains(*server)));
    if any_on_overlay { Vec::new() } else { servers }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NetworkId;
    use crate::model::network::Subnet;

    #[test]
    fn resolver_uses_only_reachable_ipv4_servers() {
        let subnet = Subnet { base: [10, 0, 1, 0].into(), prefix: 24 };
        let network = Network::new(NetworkId::new(1), "front".to_owned(), subnet);
        let lan = ["192.0.2.8", "192.0.2.7"];
        for (configured, expected) in [
            (&lan[..], &lan[..]),
            (&["2001:db8::1", "192.0.2.7"], &["192.0.2.7"]),
            (&["2001:db8::1"], &[]),
            (&["192.0.2.8", "10.0.1.5"], &[]),
            (&["127.0.0.1", "192.0.2.8"], &["127.0.0.1", "192.0.2.8"]),
            (&["0.0.0.0", "127.0.0.11"], &["127.0.0.1"]),
        ] {
            let servers = configured.iter().map(|server| server.parse().unwrap()).collect();
            let dns = Dns { servers, ..Dns::default() };
            let found = name_servers(Some(&dns), [&network].into_iter());
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected, "{configured:?}");
        }
        assert!(name_servers(None, [&network].into_iter()).is_empty());
    }
}
