//! Published ports and the rules for conflicts between them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::protocol::route::{ANY_IPV4, Source};

/// One published port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    /// Free-form name from the API.
    pub name: String,
    pub protocol: Protocol,
    /// The container port.
    pub target: u16,
    /// The node port. In a spec, 0 lets the allocator pick one from 30000–32767.
    pub published: u16,
    pub mode: PublishMode,
    /// Restricts the port to this node address (Docker's services reject one), or to [`ANY_IPV4`].
    pub host_ip: Option<IpAddr>,
    /// Restricts the port to the addresses of this interface; empty means all. Mutually exclusive
    /// with `host_ip`.
    pub interface: String,
    /// Which client address the tasks see.
    pub source: Source,
}

impl Port {
    /// The address that the port is bound to, or `None` for all addresses of both families.
    #[must_use]
    pub fn address(&self) -> Option<IpAddr> {
        self.host_ip.filter(|ip| !ip.is_unspecified())
    }

    /// Whether the ports conflict on one node: same number and protocol, and neither distinct
    /// addresses nor distinct interfaces.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let interfaces = [self, other].map(|port| &port.interface);
        let distinct_interfaces =
            interfaces.iter().all(|name| !name.is_empty()) && interfaces[0] != interfaces[1];
        let single_address = |port: &Self| port.address().filter(|ip| *ip != ANY_IPV4);
        let addresses = single_address(self).zip(single_address(other));
        let distinct_addresses = addresses.is_some_and(|(a, b)| a != b);
        let same = self.published == other.published && self.protocol == other.protocol;
        same && !distinct_interfaces && !distinct_addresses
    }

    /// Whether one service can have both ports. Nodes identify an ingress port to each other by
    /// number only, so it must have the same target and source wherever it is published.
    #[must_use]
    pub(crate) fn is_consistent_with(&self, other: &Self) -> bool {
        let key = |port: &Self| (port.published, port.protocol, port.mode);
        self.mode == PublishMode::Host
            || key(self) != key(other)
            || (self.target, self.source) == (other.target, other.source)
    }
}

crate::named_enum! {
    /// Transport protocol of a port.
    Protocol {
        #[default]
        Tcp = "tcp",
        Udp = "udp",
    }

    /// Where a port is published.
    PublishMode {
        /// On every node.
        #[default]
        Ingress = "ingress",
        /// On the node where the task runs.
        Host = "host",
    }
}
