//! Node address helpers, and the addresses that a worker shows to its user. A manager lists all
//! nodes instead.

use std::net::SocketAddr;

use crate::base::error_chain;
use crate::daemon::handle::{Handle, RequestError};
use crate::daemon::security::credentials;
use crate::daemon::storage::identity::Identity;
use crate::host::net::address;
use crate::host::peers::PORT;
use crate::model::node::Node;
use crate::model::protocol::peer::ManagerAddress;

/// A worker's own address and its managers' addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Whereabouts {
    /// The address that other nodes use; empty if there is no route to a manager.
    pub address: String,
    pub managers: Vec<ManagerAddress>,
}

impl Handle {
    /// Reads the addresses from this node's state files.
    pub fn whereabouts(&self) -> Result<Whereabouts, RequestError> {
        let failed = |err: &dyn std::error::Error| RequestError::Host(error_chain::format(err));
        let data = self.data();
        let managers = credentials::read_managers(data).map_err(|err| failed(&err))?;
        let identity = Identity::read(data.path()).map_err(|err| failed(&err))?;
        let told = identity.map(|it| it.advertise).unwrap_or_default();
        let told = told.rsplit_once(':').map_or("", |(host, _)| host).to_owned();
        let hosts = managers.iter().filter_map(|it| it.address.parse::<SocketAddr>().ok());
        // Without an advertise address, use the source address that managers see.
        let seen = || address::source_ip_for(hosts.map(|it| it.ip())).map(|ip| ip.to_string());
        let address = if told.is_empty() { seen().unwrap_or_default() } else { told };
        Ok(Whereabouts { address, managers })
    }
}

/// A node's `host:port`: the advertised address, or the connection's source IP if no host is
/// advertised.
pub(in crate::daemon) fn reached(advertise: &str, from: SocketAddr) -> String {
    let port = advertise.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).unwrap_or(PORT);
    match advertise.rsplit_once(':') {
        Some((host, _)) if !host.is_empty() => advertise.to_owned(),
        Some(_) | None => SocketAddr::new(from.ip().to_canonical(), port).to_string(),
    }
}

/// The host part of `host:port`, without the brackets of IPv6.
pub(in crate::daemon) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// The address to dial for a node that has no session.
pub(in crate::daemon) fn call_address(node: &Node) -> String {
    node.manager.clone().unwrap_or_else(|| at(&node.address, PORT))
}

/// Joins a host and a port.
pub(in crate::daemon) fn at(host: &str, port: u16) -> String {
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
            assert_eq!(reached(advertise, from), address);
            assert_eq!(host_of(address), host);
        }
        assert_eq!(at("fd00::1", 1), "[fd00::1]:1");
        assert_eq!(at("10.0.0.1", 1), "10.0.0.1:1");
    }
}
