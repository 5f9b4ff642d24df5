//! Identifies the firewall that filters inbound connections, for remedies in diagnostics.

use super::chains::{Hook, Table};
use super::legacy::{self, Iptables};
use super::{firewalld, nftables};
use crate::host::net::nft::Nft;
use crate::model::service::Protocol;

/// A firewall that blocks inbound connections by default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostFirewall {
    Firewalld,
    Ufw,
    Iptables,
    IptablesLegacy,
    /// With the family, table and name of the input chain.
    Nftables(String),
}

impl HostFirewall {
    /// Examines the calling thread's network namespace. Returns `None` if no firewall blocks by
    /// default, or if the rules cannot be read.
    #[must_use]
    pub fn detect() -> Option<Self> {
        let listing = Nft::find().and_then(|nft| nft.ruleset()).unwrap_or_default();
        nftables::parse(&listing).iter().find_map(Self::of_table).or_else(|| {
            let iptables = legacy::is_in_use().then(Iptables::find)??;
            Self::of_table(&iptables.table().ok()?)
        })
    }

    fn of_table(table: &Table) -> Option<Self> {
        let input = table.blocking_chain(Hook::Input)?;
        Some(match (table.name.as_str(), input.name.as_str()) {
            (firewalld::TABLE, _) => Self::Firewalld,
            _ if table.chain("ufw-user-input").is_some() => Self::Ufw,
            ("", _) => Self::IptablesLegacy,
            ("ip filter", "INPUT") => Self::Iptables,
            (table, chain) => Self::Nftables(format!("{table} {chain}")),
        })
    }

    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Firewalld => "firewalld",
            Self::Ufw => "ufw",
            Self::Iptables => "iptables",
            Self::IptablesLegacy => "iptables-legacy",
            Self::Nftables(_) => "nftables",
        }
    }

    /// The shell command, for root, that opens a port. Only firewalld and ufw persist the change.
    #[must_use]
    pub fn open_port_command(&self, port: u16, protocol: Protocol) -> String {
        let protocol = match protocol {
            Protocol::Tcp => "tcp",
            Protocol::Udp => "udp",
        };
        match self {
            Self::Firewalld => {
                let add = format!("--add-port={port}/{protocol}");
                format!("firewall-cmd {add} && firewall-cmd --permanent {add}")
            }
            Self::Ufw => format!("ufw allow {port}/{protocol}"),
            Self::Iptables | Self::IptablesLegacy => {
                format!("{} -I INPUT -p {protocol} --dport {port} -j ACCEPT", self.name())
            }
            Self::Nftables(chain) => {
                format!("nft insert rule {chain} {protocol} dport {port} accept")
            }
        }
    }
}
