//! Identifies the firewall that filters inbound connections, for remedies in diagnostics.

use skep_model::firewall::HostFirewall;

use super::chains::{Hook, Table};
use super::legacy::{self, Iptables};
use super::{firewalld, nftables};
use crate::net::nft::Nft;

/// Examines the calling thread's network namespace. Returns `None` if no firewall blocks by
/// default, or if the rules cannot be read.
#[must_use]
pub fn active_firewall() -> Option<HostFirewall> {
    let listing = Nft::find().and_then(|nft| nft.ruleset()).unwrap_or_default();
    nftables::parse(&listing).iter().find_map(identify).or_else(|| {
        let iptables = legacy::is_in_use().then(Iptables::find)??;
        identify(&iptables.table().ok()?)
    })
}

fn identify(table: &Table) -> Option<HostFirewall> {
    let input = table.blocking_chain(Hook::Input)?;
    Some(match (table.name.as_str(), input.name.as_str()) {
        (firewalld::TABLE, _) => HostFirewall::Firewalld,
        _ if table.chain("ufw-user-input").is_some() => HostFirewall::Ufw,
        ("", _) => HostFirewall::IptablesLegacy,
        ("ip filter", "INPUT") => HostFirewall::Iptables,
        (table, chain) => HostFirewall::Nftables(format!("{table} {chain}")),
    })
}
