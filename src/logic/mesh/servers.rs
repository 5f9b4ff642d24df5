//! Selects the upstream name servers for a task whose service configures its own.
//!
//! A server may be a service on one of the task's networks. It is used only if it is listed before
//! the servers outside the cluster, to which the container's own resolver then falls back.

use std::net::{IpAddr, Ipv4Addr};

use skep_model::protocol::route::RESOLVER_ADDRESS;
use skep_model::service::Dns;

/// The servers that the node's resolver queries for the task, in the service's order. IPv6 servers
/// are skipped because no task can reach them. A loopback address means a server in the container.
#[must_use]
pub fn name_servers(dns: Option<&Dns>) -> Vec<Ipv4Addr> {
    let v4 = |server: &IpAddr| match server {
        IpAddr::V4(server) if server.is_unspecified() => Some(Ipv4Addr::LOCALHOST),
        IpAddr::V4(server) => Some(*server).filter(|it| *it != RESOLVER_ADDRESS),
        IpAddr::V6(_) => None,
    };
    dns.into_iter().flat_map(|dns| &dns.servers).filter_map(v4).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolver_uses_only_reachable_ipv4_servers() {
        let lan = ["192.0.2.8", "192.0.2.7"];
        for (configured, expected) in [
            (&lan[..], &lan[..]),
            (&["2001:db8::1", "192.0.2.7"], &["192.0.2.7"]),
            (&["2001:db8::1"], &[]),
            (&["127.0.0.1", "192.0.2.8"], &["127.0.0.1", "192.0.2.8"]),
            (&["0.0.0.0", "127.0.0.11"], &["127.0.0.1"]),
        ] {
            let servers = configured.iter().map(|server| server.parse().unwrap()).collect();
            let dns = Dns { servers, ..Dns::default() };
            let found = name_servers(Some(&dns));
            let found: Vec<String> = found.iter().map(ToString::to_string).collect();
            assert_eq!(found, expected, "{configured:?}");
        }
        assert!(name_servers(None).is_empty());
    }
}
