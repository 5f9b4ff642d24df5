//! The HTTP proxy from the daemon's environment. `NO_PROXY` matches as in Go, and so in Docker.

use std::net::IpAddr;

use log::warn;
use ureq::{Proxy, ProxyProtocol};

/// The first of these that names an HTTP or HTTPS proxy is used.
const VARIABLES: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "ALL_PROXY", "all_proxy", "HTTP_PROXY", "http_proxy"];

/// A proxy and the hosts that bypass it.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    server: Proxy,
    /// The value of `NO_PROXY` in lower case.
    no_proxy: String,
}

impl ProxyConfig {
    /// Reads the settings with `variable`, which returns the value of an environment variable.
    #[must_use]
    pub fn from_environment(variable: &dyn Fn(&str) -> Option<String>) -> Option<Self> {
        let value = |name: &str| variable(name).filter(|value| !value.is_empty());
        let server = VARIABLES.iter().find_map(|name| {
            let server = parse_server(&value(name)?);
            if server.is_none() {
                // The value may contain a password.
                warn!("ignoring {name}: it is not an http:// or https:// URL");
            }
            server
        })?;
        let no_proxy = value("NO_PROXY").or_else(|| value("no_proxy")).unwrap_or_default();
        Some(Self { server, no_proxy: no_proxy.to_ascii_lowercase() })
    }

    /// Whether `url` names a proxy that skep can use.
    pub fn is_valid_server(url: &str) -> bool {
        parse_server(url).is_some()
    }

    pub(super) fn server(&self) -> Proxy {
        self.server.clone()
    }

    /// Whether connections to `host` bypass the proxy. Loopback always does.
    pub(super) fn excludes(&self, host: &str, port: u16) -> bool {
        let host = host.trim_matches(['[', ']']).to_ascii_lowercase();
        host == "localhost"
            || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
            || self.no_proxy.split(',').any(|entry| entry_matches(entry.trim(), &host, port))
    }
}

fn parse_server(url: &str) -> Option<Proxy> {
    let protocols = [ProxyProtocol::Http, ProxyProtocol::Https];
    Proxy::new(url).ok().filter(|server| protocols.contains(&server.protocol()))
}

fn entry_matches(entry: &str, host: &str, port: u16) -> bool {
    let address = host.parse::<IpAddr>().ok();
    if entry.contains('/') {
        return address.is_some_and(|address| is_in_subnet(address, entry));
    }
    let name = match entry.rsplit_once(':') {
        Some((name, suffix)) if name.ends_with(']') || !name.contains(':') => {
            if suffix.parse() != Ok(port) {
                return false;
            }
            name
        }
        _ => entry,
    };
    if let Ok(listed) = name.trim_matches(['[', ']']).parse::<IpAddr>() {
        return address == Some(listed);
    }
    // `*` and `192.168.*`.
    if let Some(prefix) = name.strip_suffix('*') {
        return host.starts_with(prefix);
    }
    let domain = name.trim_start_matches('*');
    let Some(rest) = host.strip_suffix(domain) else { return false };
    let is_label_boundary = domain.starts_with('.') || rest.is_empty() || rest.ends_with('.');
    address.is_none() && !domain.is_empty() && is_label_boundary
}

/// Whether `subnet` is in CIDR notation and contains `address`.
pub(super) fn is_in_subnet(address: IpAddr, subnet: &str) -> bool {
    let Some((network, length)) = subnet.split_once('/') else { return false };
    let (Ok(network), Ok(length)) = (network.parse::<IpAddr>(), length.parse::<u32>()) else {
        return false;
    };
    let common_bits = match (address, network) {
        (IpAddr::V4(a), IpAddr::V4(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        (IpAddr::V6(a), IpAddr::V6(b)) => (a.to_bits() ^ b.to_bits()).leading_zeros(),
        _ => return false,
    };
    common_bits >= length
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(variables: &[(&str, &str)]) -> Option<ProxyConfig> {
        let find = |name: &str| variables.iter().find(|it| it.0 == name).map(|it| it.1.to_owned());
        ProxyConfig::from_environment(&find)
    }

    #[test]
    fn https_proxy_has_priority() {
        let host = |variables: &[_]| config(variables).map(|it| it.server.host().to_owned());
        let all = ("ALL_PROXY", "http://all:1");
        assert_eq!(host(&[all, ("https_proxy", "secure:1")]).unwrap(), "secure");
        assert_eq!(host(&[all, ("HTTPS_PROXY", "")]).unwrap(), "all");
        assert_eq!(host(&[("ALL_PROXY", "socks5://all:1")]), None);
    }

    #[test]
    fn no_proxy_matches_as_in_go() {
        for (no_proxy, direct, proxied) in [
            ("", "localhost 127.0.0.2 [::1]", "lan hub.lan"),
            ("x, Example.com,", "example.com a.b.EXAMPLE.com", "myexample.com example.com.au"),
            (".lan,*.home", "hub.lan hub.home", "lan home plan"),
            ("hub.lan:443,pi.lan:5000", "hub.lan a.hub.lan", "pi.lan"),
            ("10.1.0.0/16,fd00::/8", "10.1.255.1 [fd12::1]", "10.2.0.1 [fe80::1] 10.1.lan"),
            ("10.0.0.1,fd00::1,[fd00::2]:443", "10.0.0.1 [fd00:0::1] [fd00::2]", "110.0.0.1"),
            ("[fd00::2]:80,0.0.1,10.0.0.0/x", "localhost", "[fd00::2] 10.0.0.1"),
            ("192.168.*", "192.168.1.1", "192.169.1.1"),
            ("*", "hub.lan 10.0.0.1", ""),
        ] {
            let config = config(&[("HTTPS_PROXY", "proxy:1"), ("no_proxy", no_proxy)]).unwrap();
            for (hosts, expected) in [(direct, true), (proxied, false)] {
                for host in hosts.split_whitespace() {
                    assert_eq!(config.excludes(host, 443), expected, "{host} in {no_proxy}");
                }
            }
        }
    }
}
