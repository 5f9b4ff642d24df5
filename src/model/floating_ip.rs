//! The floating IP: one IPv4 address for the cluster, which one node on its subnet holds at a time.

use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use super::network::Subnet;

/// An Ethernet address.
pub type Mac = [u8; 6];

/// The cluster's setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FloatingIp {
    pub address: Ipv4Addr,
    /// The subnet that the nodes reported when the address was set. Only nodes on it can hold it.
    pub subnet: Subnet,
}

/// What a node on the subnet found when it probed for an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeReport {
    pub subnet: Subnet,
    /// The reporting node's own address on the subnet.
    pub node_address: Ipv4Addr,
    pub usage: Usage,
}

/// The result of an ARP probe: which host, if any, has the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Usage {
    Unused,
    /// A skep node holds it as a floating IP. This is that node's own address on the subnet.
    Holder(Ipv4Addr),
    /// It is an ordinary address of the host with this hardware address.
    Host(Mac),
}

/// Formats a hardware address as `ip link` does.
#[must_use]
pub fn format_mac([a, b, c, d, e, f]: Mac) -> String {
    format!("{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{f:02x}")
}
