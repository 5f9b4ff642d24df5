//! Networks of the cluster.

use std::fmt;
use std::net::Ipv4Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use skep_base::encoding::schema::Advisory;
use skep_base::id::NetworkId;

use super::as_written::AsWritten;
use super::object::Meta;
use super::service::Labels;

/// The network of tasks without published ports, named after Docker's gateway bridge.
pub const GWBRIDGE: &str = "docker_gwbridge";

/// The id for `--network host`, whose tasks see the node's interfaces and addresses. It is not in
/// the store, because every node has it.
pub const HOST: NetworkId = NetworkId::new(0x686f_7374);

/// Networks that Docker predefines on every node. Cluster networks cannot use these names.
pub const PREDEFINED: [&str; 4] = ["bridge", "host", "none", GWBRIDGE];

/// The user's settings for a new network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// Unique in the cluster.
    pub name: String,
    pub labels: Labels,
    /// Allocated from the cluster's pools when absent.
    pub subnet: Option<Subnet>,
    /// The part of the subnet from which tasks and services get addresses.
    pub range: Option<Subnet>,
    /// The gateway's address; the first one when absent.
    pub gateway: Option<Ipv4Addr>,
    /// The network of published ports.
    pub ingress: bool,
    /// No external connectivity.
    pub internal: bool,
    /// Standalone containers may attach to it.
    pub attachable: bool,
    /// Driver options.
    pub options: Labels,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
}

/// A network as the store holds it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    /// Version and timestamps.
    pub meta: Meta,
    /// Unique in the cluster.
    pub name: String,
    pub labels: Labels,
    pub subnet: Subnet,
    /// The part of the subnet from which tasks and services get addresses; all of it when absent.
    pub range: Option<Subnet>,
    /// Reserved for the gateway and never given to a task.
    pub gateway: Ipv4Addr,
    /// The network of published ports: every task with one is on it.
    pub ingress: bool,
    /// Tasks that are only on internal networks have no external connectivity.
    pub internal: bool,
    /// Standalone containers may attach to it.
    pub attachable: bool,
    /// Driver options as given. They have no effect: traffic between nodes is always encrypted.
    pub options: Labels,
    /// The written values that the other fields do not preserve.
    #[serde(with = "Advisory::<4>")]
    pub as_written: AsWritten,
}

/// What tasks can reach through a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Connectivity {
    /// Each other and external hosts.
    Full,
    /// External hosts but not each other: the ingress network and the gateway bridge.
    ExternalOnly,
    /// Only each other.
    Internal,
}

impl Network {
    /// What tasks can reach through this network.
    #[must_use]
    pub fn connectivity(&self) -> Connectivity {
        match self {
            Self { ingress: true, .. } => Connectivity::ExternalOnly,
            Self { internal: true, .. } => Connectivity::Internal,
            _ if self.name == GWBRIDGE => Connectivity::ExternalOnly,
            _ => Connectivity::Full,
        }
    }

    /// A network with Docker's defaults.
    #[must_use]
    pub fn new(id: NetworkId, name: String, subnet: Subnet) -> Self {
        Self {
            id,
            meta: Meta::default(),
            name,
            labels: Labels::new(),
            subnet,
            range: None,
            gateway: subnet.nth(1).unwrap_or(subnet.base),
            ingress: false,
            internal: false,
            attachable: false,
            options: Labels::new(),
            as_written: AsWritten::default(),
        }
    }
}

/// A block of IPv4 addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Subnet {
    /// First address of the block.
    pub base: Ipv4Addr,
    /// Length of the prefix, 8…30.
    pub prefix: u8,
}

/// Routes with a prefix of at most this length are treated as VPN routes. A LAN may lie within such
/// a route.
pub const WIDE_PREFIX_MAX: u8 = 12;

impl Subnet {
    /// Number of addresses in the block, network and broadcast address included.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "a block is never empty")]
    pub const fn len(self) -> u32 {
        1u32 << (32 - self.prefix as u32)
    }

    /// The `n`th address of the block, if it is in it.
    #[must_use]
    pub fn nth(self, n: u32) -> Option<Ipv4Addr> {
        (n < self.len()).then(|| Ipv4Addr::from(u32::from(self.base) + n))
    }

    /// Whether the two have an address in common.
    #[must_use]
    pub fn overlaps(self, other: Self) -> bool {
        self.contains(other.base) || other.contains(self.base)
    }

    /// One past the last address, which may exceed the IPv4 range.
    #[must_use]
    pub fn end(self) -> u64 {
        u64::from(u32::from(self.base)) + u64::from(self.len())
    }

    /// Checks that a task can have the address.
    ///
    /// # Errors
    /// With the addresses that it can have.
    pub fn check_host(self, address: Ipv4Addr, gateway: Ipv4Addr) -> Result<(), String> {
        let [first, last] =
            [1, self.len().saturating_sub(2)].map(|n| self.nth(n).unwrap_or(self.base));
        if (first..=last).contains(&address) && address != gateway {
            return Ok(());
        }
        Err(format!(
            "the subnet {self} has no address {address} for a task: use one from {first} to {last}, \
             other than the gateway {gateway}"
        ))
    }

    /// Whether the block holds the address.
    #[must_use]
    pub fn contains(self, address: Ipv4Addr) -> bool {
        u32::from(address).checked_sub(u32::from(self.base)).is_some_and(|n| n < self.len())
    }
}

impl fmt::Display for Subnet {
    /// `10.0.1.0/24`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.base, self.prefix)
    }
}

/// Why a string is not a valid IPv4 subnet. The messages follow Docker's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubnetError {
    /// Not `ADDRESS/LENGTH`.
    #[error("invalid CIDR address: {0}")]
    Format(String),
    /// IPv6.
    #[error("invalid subnet {0}: networks have IPv4 addresses")]
    Ipv6(String),
    /// The prefix length is out of range.
    #[error("invalid subnet {0}: the length of its prefix must be from 8 to 30")]
    Prefix(String),
    /// The address has host bits set.
    #[error("invalid subnet {0}: it should be {1}")]
    HostBitsSet(String, Subnet),
}

impl FromStr for Subnet {
    type Err = SubnetError;

    /// Parses a subnet that is valid for a network.
    fn from_str(text: &str) -> Result<Self, SubnetError> {
        Self::parse_up_to(text, 30)
    }
}

impl Subnet {
    /// Parses a block of addresses that may be too small for a network.
    pub fn parse_block(text: &str) -> Result<Self, SubnetError> {
        Self::parse_up_to(text, 32)
    }

    fn parse_up_to(text: &str, prefix_max: u8) -> Result<Self, SubnetError> {
        let format_error = || SubnetError::Format(text.to_owned());
        let (address, prefix) = text.split_once('/').ok_or_else(format_error)?;
        let prefix: u8 = prefix.parse().map_err(|_no_number| format_error())?;
        let address: Ipv4Addr = match address.parse() {
            Ok(std::net::IpAddr::V4(address)) => address,
            Ok(std::net::IpAddr::V6(_)) => return Err(SubnetError::Ipv6(text.to_owned())),
            Err(_) => return Err(format_error()),
        };
        if !(8..=prefix_max).contains(&prefix) {
            return Err(SubnetError::Prefix(text.to_owned()));
        }
        let mask = u32::MAX << (32 - prefix);
        let block = Self { base: Ipv4Addr::from(u32::from(address) & mask), prefix };
        if block.base == address {
            Ok(block)
        } else {
            Err(SubnetError::HostBitsSet(text.to_owned(), block))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subnets_round_trip_and_invalid_ones_are_rejected() {
        for text in ["10.0.0.0/8", "192.168.1.0/24", "10.0.1.4/30"] {
            assert_eq!(text.parse::<Subnet>().unwrap().to_string(), text);
        }
        for (text, expected) in [
            ("10.0.0.0", "invalid CIDR address: 10.0.0.0"),
            ("10.0.0/8", "invalid CIDR address: 10.0.0/8"),
            ("10.0.0.0/x", "invalid CIDR address: 10.0.0.0/x"),
            ("10.0.0.0/300", "invalid CIDR address: 10.0.0.0/300"),
            ("fd00::/64", "invalid subnet fd00::/64: networks have IPv4 addresses"),
            (
                "0.0.0.0/0",
                "invalid subnet 0.0.0.0/0: the length of its prefix must be from 8 to 30",
            ),
            ("10.1.2.3/24", "invalid subnet 10.1.2.3/24: it should be 10.1.2.0/24"),
        ] {
            assert_eq!(text.parse::<Subnet>().unwrap_err().to_string(), expected);
        }
    }

    #[test]
    fn subnets_overlap_when_one_contains_the_other() {
        let block = |text: &str| text.parse::<Subnet>().unwrap();
        for (a, b, overlap) in [
            ("10.0.0.0/8", "10.9.0.0/16", true),
            ("10.0.0.0/24", "10.0.1.0/24", false),
            ("10.0.0.0/23", "10.0.1.0/24", true),
            ("255.255.255.0/24", "255.0.0.0/8", true),
        ] {
            assert_eq!([block(a).overlaps(block(b)), block(b).overlaps(block(a))], [overlap; 2]);
        }
        assert_eq!(block("255.255.255.0/24").end(), 1 << 32);
    }
}
