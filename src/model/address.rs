//! Node addresses in `host:port` form, as nodes advertise them and the store records them.

use std::net::SocketAddr;

use super::node::Node;

/// The default port for RPC between nodes, the same as Docker's.
pub const RPC_PORT: u16 = 2377;

/// A node's `host:port`: the advertised address, or the connection's source IP if no host is
/// advertised.
#[must_use]
pub fn advertised_or_source(advertise: &str, source: SocketAddr) -> String {
    match advertise.rsplit_once(':') {
        Some((host, _)) if !host.is_empty() => advertise.to_owned(),
        Some(_) | None => {
            SocketAddr::new(source.ip().to_canonical(), port_of(advertise)).to_string()
        }
    }
}

/// The host part of `host:port`, without the brackets of IPv6.
#[must_use]
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// The port part of `host:port`, or [`RPC_PORT`] if there is none.
#[must_use]
pub fn port_of(address: &str) -> u16 {
    address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(RPC_PORT)
}

/// The address to dial for a node that has no session. The store has no port for a worker.
#[must_use]
pub fn stored_address(node: &Node) -> String {
    node.manager.clone().unwrap_or_else(|| join(&node.address, RPC_PORT))
}

fn join(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_address_falls_back_to_source_ip() {
        let v4: SocketAddr = "10.0.0.9:40000".parse().unwrap();
        let v6: SocketAddr = "[fd00::9]:40000".parse().unwrap();
        for (advertise, from, address, host) in [
            ("10.0.0.1:99", v4, "10.0.0.1:99", "10.0.0.1"),
            (":99", v4, "10.0.0.9:99", "10.0.0.9"),
            ("", v4, "10.0.0.9:2377", "10.0.0.9"),
            (":99", v6, "[fd00::9]:99", "fd00::9"),
            ("[fd00::1]:2377", v4, "[fd00::1]:2377", "fd00::1"),
        ] {
            assert_eq!(advertised_or_source(advertise, from), address);
            assert_eq!(host_of(address), host);
        }
        assert_eq!(join("fd00::1", 1), "[fd00::1]:1");
        assert_eq!(join("10.0.0.1", 1), "10.0.0.1:1");
    }
}
