//! The settings in the host's `/etc/resolv.conf`, with the defaults and limits of resolv.conf(5).
//!
//! The crate `resolv-conf` 0.7.6 drops a name server whose zone has a dot or a hyphen, such as
//! `fe80::1%eth0.10` or `fe80::1%br-lan`. A node with only such a server would resolve nothing.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::time::Duration;

use nix::net::if_::if_nametoindex;

use crate::net::files::values;

pub(super) const PORT: u16 = 53;

/// Further name servers are ignored.
const SERVERS_MAX: usize = 3;

pub(super) struct Config {
    /// Never empty.
    pub(super) servers: Vec<SocketAddr>,
    pub(super) search: Vec<String>,
    /// A name with fewer dots is tried in the search domains first.
    pub(super) ndots: usize,
    /// How long one server may take.
    pub(super) timeout: Duration,
    pub(super) attempts: u8,
    pub(super) uses_tcp: bool,
    /// `options edns0`: a response over UDP may exceed 512 bytes.
    pub(super) uses_edns: bool,
}

impl Config {
    pub(super) fn read() -> Self {
        let bytes = std::fs::read("/etc/resolv.conf").unwrap_or_default();
        let hostname = nix::unistd::gethostname().unwrap_or_default();
        Self::parse(&String::from_utf8_lossy(&bytes), &hostname.to_string_lossy())
    }

    pub(super) fn parse(text: &str, hostname: &str) -> Self {
        let mut servers = Vec::new();
        let mut search = Vec::from_iter(hostname.split_once('.').map(|(_, domain)| domain));
        let mut options = Vec::new();
        for line in text.lines().filter_map(|line| line.split(['#', ';']).next()) {
            servers.extend(values(line, "nameserver").filter_map(parse_server));
            options.extend(values(line, "options"));
            let domains: Vec<_> = values(line, "search").chain(values(line, "domain")).collect();
            if !domains.is_empty() {
                search = domains;
            }
        }
        servers.truncate(SERVERS_MAX);
        if servers.is_empty() {
            servers = vec![(Ipv4Addr::LOCALHOST, PORT).into(), (Ipv6Addr::LOCALHOST, PORT).into()];
        }
        let number = |prefix: &str| {
            options.iter().rev().find_map(|it| it.strip_prefix(prefix)?.parse::<u8>().ok())
        };
        Self {
            servers,
            search: search.into_iter().filter(|it| *it != ".").map(str::to_owned).collect(),
            ndots: number("ndots:").unwrap_or(1).into(),
            timeout: Duration::from_secs(number("timeout:").unwrap_or(5).clamp(1, 30).into()),
            attempts: number("attempts:").unwrap_or(2).clamp(1, 5),
            uses_tcp: options.contains(&"use-vc"),
            uses_edns: options.contains(&"edns0"),
        }
    }

    /// The full names to try for `name`, in order.
    pub(super) fn candidates(&self, name: &str) -> Vec<String> {
        let domains = self.search.iter().filter(|_| !name.ends_with('.'));
        let mut names: Vec<_> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let position = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(position, name.to_owned());
        names
    }
}

/// Parses an address. A link-local one has a zone, as in `fe80::1%eth0`.
fn parse_server(text: &str) -> Option<SocketAddr> {
    let Some((ip, zone)) = text.split_once('%') else {
        return Some(SocketAddr::new(text.parse().ok()?, PORT));
    };
    let index = zone.parse().or_else(|_| if_nametoindex(zone)).ok()?;
    Some(SocketAddrV6::new(ip.parse().ok()?, PORT, 0, index).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_follow_ndots() {
        for (text, name, expected) in [
            ("domain old\nsearch a b # c", "hub", "hub.a hub.b hub"),
            ("search a", "hub.x", "hub.x hub.x.a"),
            ("search a\noptions edns0 ndots:2", "hub.x", "hub.x.a hub.x"),
            ("search a", "hub.", "hub."),
            ("search .", "hub", "hub"),
            ("", "hub", "hub.home hub"),
        ] {
            assert_eq!(
                Config::parse(text, "pi.home").candidates(name).join(" "),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn servers_may_have_a_zone_and_default_to_loopback() {
        let servers = |text| format!("{:?}", Config::parse(text, "pi").servers);
        let text = "nameserver junk\nnameserver fe80::1%lo\nnameserver 10.0.0.1 # 10.0.0.2";
        assert_eq!(servers(text), "[[fe80::1%1]:53, 10.0.0.1:53]");
        assert_eq!(servers(""), "[127.0.0.1:53, [::1]:53]");
    }
}
