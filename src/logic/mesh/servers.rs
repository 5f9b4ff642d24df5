//! Selects the upstream name servers for a task whose service configures its own.

use std::net::{IpAddr, Ipv4Addr};

use crate::model::network::Network;
use crate::model::service::Dns;

/// The servers that the node's resolver queries for the task, in the service's order. IPv6 servers
/// are skipped because no task can reach them. Empty if any server is reachable only by the task
/// itself: inside the container, or on one of its `networks`.
#[must_use]
pub(crate) fn name_servers<'a>(
    dns: Option<&Dns>,
    mut networks: impl Iterator<Item = &'a Network>,
) -> Vec<Ipv4Addr> {
    let v4 = |server: &IpAddr| match server {
        IpAddr::V4(server) => Some(*server),
        IpAddr::V6(_) => None,
    };
    let servers: Vec<Ipv4Addr> =
        dns.into_iter().flat_map(|dns| &dns.servers).filter_map(v4).collect();
    let any_on_overlay =
        networks.any(|it| servers.iter().any(|server| it.subnet.contains(*server)));
    let any_in_container =
        servers.iter().any(|server| server.is_loopback() || server.is_unspecified());
    if any_on_overlay || any_in_container { Vec::new() } else { servers }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NetworkId;
    use crate::model::network::Subnet;

    #[test]
    fn resolver_uses_only_external_ipv4_servers() {
        let subnet = Subnet { base: [10, 0, 1, 0].into(), prefix: 24 };
        let network = Network::new(NetworkId::new(1), "front".to_owned(), subnet);
        let lan = ["192.0.2.8", "192.0.2.7"];
        for (configured, expected) in [
            (&lan[..], &lan[..]),
            (&["2001:db8::1", "192.0.2.7"], &["192.0.2.7"]),
            (&["2001:db8::1"], &[]),
            (&["192.0.2.8", "10.0.1.5"], &[]),
            (&["127.0.0.1", "192.0.2.8"], &[]),
            (&["0.0.0.0"], &[]),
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
