//! The kinds of host firewall, and the command that opens a port in each.

use std::fmt;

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
    /// Parses the `Display` form. The text comes from another node and becomes part of a command
    /// for root, so a chain must be three plain words.
    pub fn parse(text: &str) -> Option<Self> {
        if let Some(chain) = text.strip_prefix("nftables ") {
            let is_plain = |word: &str| {
                word.starts_with(|c: char| c.is_ascii_alphabetic())
                    && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-')
            };
            let is_valid = chain.split(' ').count() == 3 && chain.split(' ').all(is_plain);
            return is_valid.then(|| Self::Nftables(chain.to_owned()));
        }
        let named = [Self::Firewalld, Self::Ufw, Self::Iptables, Self::IptablesLegacy];
        named.into_iter().find(|it| it.to_string() == text)
    }

    /// The shell command, for root, that opens a `tcp` or `udp` port. Only firewalld and ufw
    /// persist the change.
    #[must_use]
    pub fn open_port_command(&self, port: u16, protocol: &str) -> String {
        match self {
            Self::Firewalld => {
                let add = format!("--add-port={port}/{protocol}");
                format!("firewall-cmd {add} && firewall-cmd --permanent {add}")
            }
            Self::Ufw => format!("ufw allow {port}/{protocol}"),
            Self::Iptables | Self::IptablesLegacy => {
                format!("{self} -I INPUT -p {protocol} --dport {port} -j ACCEPT")
            }
            Self::Nftables(chain) => {
                format!("nft insert rule {chain} {protocol} dport {port} accept")
            }
        }
    }
}

impl fmt::Display for HostFirewall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Firewalld => f.write_str("firewalld"),
            Self::Ufw => f.write_str("ufw"),
            Self::Iptables => f.write_str("iptables"),
            Self::IptablesLegacy => f.write_str("iptables-legacy"),
            Self::Nftables(chain) => write!(f, "nftables {chain}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_names_and_plain_chains_become_commands() {
        let command = |text| HostFirewall::parse(text).map(|it| it.open_port_command(80, "tcp"));
        assert_eq!(command("ufw").unwrap(), "ufw allow 80/tcp");
        assert_eq!(
            command("nftables inet filter input").unwrap(),
            "nft insert rule inet filter input tcp dport 80 accept"
        );
        for text in ["", "pf", "nftables inet filter", "nftables inet a;b c", "nftables ip -f x"] {
            assert_eq!(command(text), None, "{text}");
        }
    }
}
