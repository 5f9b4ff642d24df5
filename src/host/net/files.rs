//! Renders a task's `/etc/hosts` and `/etc/resolv.conf` as Docker does. No I/O.

use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr};

/// Docker's fallback name servers, used if a task can reach none of the host's.
pub const NAMESERVERS_DEFAULT: [Ipv4Addr; 2] =
    [Ipv4Addr::new(8, 8, 8, 8), Ipv4Addr::new(8, 8, 4, 4)];

/// The systemd-resolved file that lists the upstream servers. The host's `/etc/resolv.conf` then
/// lists only a loopback address (resolved.conf(5)).
pub const RESOLVED_FILE: &str = "/run/systemd/resolve/resolv.conf";

/// A service's DNS configuration. Empty fields are inherited from the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DnsConfig {
    /// Servers, in order.
    pub nameservers: Vec<IpAddr>,
    /// Search domains. A single `.` means none.
    pub search: Vec<String>,
    /// Options such as `ndots:2`.
    pub options: Vec<String>,
}

/// Renders `/etc/hosts`: Docker's standard entries, the service's extra hosts in order, then the
/// task's hostname and its first label for each of its addresses.
#[must_use]
pub fn render_hosts(hostname: &str, addresses: &[Ipv4Addr], extra: &[(String, IpAddr)]) -> String {
    let mut text = String::from(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nfe00::0\tip6-localnet\n\
         ff00::0\tip6-mcastprefix\nff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n",
    );
    for (name, address) in extra {
        writeln!(text, "{address}\t{name}").expect("writing to a string does not fail");
    }
    let alias = hostname.split_once('.').map(|(label, _)| format!(" {label}")).unwrap_or_default();
    for address in addresses {
        writeln!(text, "{address}\t{hostname}{alias}").expect("writing to a string does not fail");
    }
    text
}

/// Whether the host's file names only loopback servers, so that [`RESOLVED_FILE`] should be read
/// in its place.
#[must_use]
pub fn only_loopback_servers(host: &str) -> bool {
    let mut servers = values(host, "nameserver").peekable();
    servers.peek().is_some()
        && servers.all(|server| server.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback()))
}

/// Renders `/etc/resolv.conf` from `config`, taking empty fields from the host's file. Host servers
/// that a task cannot reach (loopback and IPv6) are dropped. If none remain, uses
/// [`NAMESERVERS_DEFAULT`].
#[must_use]
pub fn render_resolv_conf(host: &str, config: &DnsConfig) -> String {
    let mut servers: Vec<IpAddr> = config.nameservers.clone();
    if servers.is_empty() {
        servers = values(host, "nameserver").filter_map(|s| s.parse().ok()).collect();
        servers.retain(|ip| ip.is_ipv4() && !ip.is_loopback());
    }
    if servers.is_empty() {
        servers = NAMESERVERS_DEFAULT.map(IpAddr::V4).to_vec();
    }
    let search = if config.search.is_empty() {
        // The last line counts, and `domain` is `search` with one name (resolv.conf(5)).
        let last = host.lines().rev().find_map(|line| {
            let mut fields = line.split_whitespace();
            matches!(fields.next(), Some("search" | "domain")).then(|| fields.collect::<Vec<_>>())
        });
        last.unwrap_or_default()
    } else {
        config.search.iter().map(String::as_str).collect()
    };
    let options: Vec<&str> = if config.options.is_empty() {
        values(host, "options").collect()
    } else {
        config.options.iter().map(String::as_str).collect()
    };
    let mut text = String::new();
    if !search.is_empty() && search != ["."] {
        writeln!(text, "search {}", search.join(" ")).expect("writing to a string does not fail");
    }
    for server in servers {
        writeln!(text, "nameserver {server}").expect("writing to a string does not fail");
    }
    if !options.is_empty() {
        writeln!(text, "options {}", options.join(" ")).expect("writing to a string does not fail");
    }
    text
}

/// The values of all lines that start with `keyword`.
pub fn values<'a>(text: &'a str, keyword: &'a str) -> impl Iterator<Item = &'a str> {
    text.lines().flat_map(move |line| {
        let mut fields = line.split_whitespace();
        let matches = fields.next() == Some(keyword);
        fields.filter(move |_| matches)
    })
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn hosts_file_matches_docker() {
        let extra = [("db".to_owned(), IpAddr::from([192, 0, 2, 7]))];
        expect![[r#"
            127.0.0.1	localhost
            ::1	localhost ip6-localhost ip6-loopback
            fe00::0	ip6-localnet
            ff00::0	ip6-mcastprefix
            ff02::1	ip6-allnodes
            ff02::2	ip6-allrouters
            192.0.2.7	db
            10.0.1.3	web
        "#]]
        .assert_eq(&render_hosts("web", &[Ipv4Addr::new(10, 0, 1, 3)], &extra));
    }

    #[test]
    fn unreachable_servers_are_dropped() {
        let host = "# made by hand\ndomain old\nsearch lan home\nnameserver 127.0.0.53\n\
                    nameserver 192.0.2.1\nnameserver 2001:db8::1\nnameserver junk\n\
                    options edns0 trust-ad\n";
        expect![[r#"
            search lan home
            nameserver 192.0.2.1
            options edns0 trust-ad
        "#]]
        .assert_eq(&render_resolv_conf(host, &DnsConfig::default()));
        assert!(!only_loopback_servers(host));
    }

    #[test]
    fn falls_back_to_default_servers() {
        expect![[r#"
            nameserver 8.8.8.8
            nameserver 8.8.4.4
        "#]]
        .assert_eq(&render_resolv_conf("nameserver ::1\n", &DnsConfig::default()));
        assert!(only_loopback_servers("nameserver 127.0.0.53\noptions edns0\n"));
        assert!(!only_loopback_servers(""));
    }

    #[test]
    fn service_dns_config_overrides_the_host() {
        let config = DnsConfig {
            nameservers: vec![IpAddr::from([127, 0, 0, 1])],
            search: vec![".".to_owned()],
            options: vec!["ndots:2".to_owned()],
        };
        expect![[r#"
            nameserver 127.0.0.1
            options ndots:2
        "#]]
        .assert_eq(&render_resolv_conf("search lan\nnameserver 192.0.2.1\n", &config));
    }
}
