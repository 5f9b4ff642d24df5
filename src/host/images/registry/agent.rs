//! The HTTP client for one registry or mirror: timeouts, the choice of proxy, and URL handling.
//! It does not follow redirects, because credentials and the proxy depend on each URL.

use ureq::Agent;
use ureq::http::Uri;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector as _};

use super::RegistryConfig;
use super::connect::RacingConnector;
use super::proxy::{ProxyConfig, is_in_subnet};
use super::resolver::CachingResolver;
use super::tls::TlsConnector;

/// Whether a registry is insecure: loopback always, as in Docker, and others if listed in `insecure_hosts`.
pub(super) fn is_insecure(host: &str, insecure_hosts: &[String]) -> bool {
    let name = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => name,
        _ => host,
    };
    let address: Option<std::net::IpAddr> =
        name.trim_start_matches('[').trim_end_matches(']').parse().ok();
    let contains_address = |entry: &str| address.is_some_and(|it| is_in_subnet(it, entry));
    name == "localhost"
        || address.is_some_and(|address| address.is_loopback())
        || insecure_hosts
            .iter()
            .any(|entry| entry == host || entry == name || contains_address(entry))
}

/// Connection pools for direct and proxied requests.
pub(super) struct Agents<'a> {
    direct: Agent,
    proxied: Option<(&'a ProxyConfig, Agent)>,
}

impl<'a> Agents<'a> {
    pub(super) fn new(
        config: &RegistryConfig,
        tls: &TlsConnector,
        proxy: Option<&'a ProxyConfig>,
    ) -> Self {
        let build = |proxy: Option<&ProxyConfig>| {
            let settings = Agent::config_builder()
                .http_status_as_error(false)
                .max_redirects(0)
                .user_agent(concat!("skep/", env!("CARGO_PKG_VERSION")))
                .proxy(proxy.map(ProxyConfig::server))
                .timeout_connect(Some(config.connect_timeout))
                .timeout_resolve(Some(config.connect_timeout))
                .timeout_recv_response(Some(config.read_timeout))
                .timeout_per_read(Some(config.read_timeout))
                .timeout_per_write(Some(config.read_timeout))
                .build();
            let connector =
                ().chain(ConnectProxyConnector::default())
                    .chain(RacingConnector)
                    .chain(tls.clone());
            Agent::with_parts(settings, connector, CachingResolver::default())
        };
        Self { direct: build(None), proxied: proxy.map(|proxy| (proxy, build(Some(proxy)))) }
    }

    /// The agent that sends requests for `uri`.
    pub(super) fn select(&self, uri: &Uri) -> &Agent {
        match &self.proxied {
            Some((proxy, agent)) if !proxy.excludes(uri.host().unwrap_or_default(), port(uri)) => {
                agent
            }
            _ => &self.direct,
        }
    }
}

pub(super) fn port(uri: &Uri) -> u16 {
    uri.port_u16().unwrap_or(if uri.scheme_str() == Some("http") { 80 } else { 443 })
}

/// `HOST[:PORT]` as the URL has it, without any user name.
pub(super) fn authority(uri: &Uri) -> &str {
    uri.authority().and_then(|it| it.as_str().rsplit('@').next()).unwrap_or_default()
}

/// The normalised scheme, host and port. Credentials are valid for one origin only: blob storage on
/// another port of a registry's host rejects them.
pub(super) fn origin(uri: &Uri) -> String {
    let (scheme, host) = (uri.scheme_str().unwrap_or_default(), uri.host().unwrap_or_default());
    format!("{scheme}://{host}:{}", port(uri)).to_ascii_lowercase()
}

/// Resolves the `Location` header of a response to a request for `base`.
pub(super) fn redirect_target(base: &Uri, location: &str) -> Option<Uri> {
    let (scheme, authority, path) = (base.scheme_str()?, base.authority()?, base.path());
    let has_scheme = location.split(['/', '?']).next().is_some_and(|it| it.ends_with(':'));
    let url = match location.as_bytes() {
        _ if has_scheme => location.to_owned(),
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{authority}{location}"),
        [b'?', ..] => format!("{scheme}://{authority}{path}{location}"),
        _ => {
            let mut segments: Vec<&str> = path.split('/').skip(1).collect();
            segments.pop();
            let mut rest = location.trim_start_matches("./");
            while let Some(tail) = rest.strip_prefix("../") {
                segments.pop();
                rest = tail;
            }
            segments.push(rest);
            format!("{scheme}://{authority}/{}", segments.join("/"))
        }
    };
    url.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_in_a_listed_subnet_are_insecure() {
        let subnets = ["10.1.0.0/16".to_owned(), "fd00::/8".to_owned()];
        for (host, expected) in
            [("10.1.2.3:5000", true), ("[fd00::1]", true), ("10.2.0.1", false), ("pi", false)]
        {
            assert_eq!(is_insecure(host, &subnets), expected, "{host}");
        }
    }

    #[test]
    fn loopback_and_named_hosts_are_insecure() {
        let insecure_hosts = ["pi-1:5000".to_owned(), "pi-2".to_owned()];
        for host in [
            "localhost",
            "localhost:5000",
            "127.0.0.1:5000",
            "127.1.2.3",
            "[::1]:5000",
            "pi-1:5000",
            "pi-2",
            "pi-2:80",
        ] {
            assert!(is_insecure(host, &insecure_hosts), "{host}");
        }
        for host in ["pi-1", "pi-1:5001", "10.0.0.1", "localhost.example", "[::2]:1"] {
            assert!(!is_insecure(host, &insecure_hosts), "{host}");
        }
    }

    #[test]
    fn redirect_targets_are_resolved() {
        let base: Uri = "https://hub.lan/v2/a/blobs/x?old".parse().unwrap();
        for (location, expected, is_same_origin) in [
            ("https://HUB.lan:443/b", "https://HUB.lan:443/b", true),
            ("http://hub.lan/b", "http://hub.lan/b", false),
            ("//hub.lan:9000/b?s=1", "https://hub.lan:9000/b?s=1", false),
            ("/b?to=http://c/", "https://hub.lan/b?to=http://c/", true),
            ("?new", "https://hub.lan/v2/a/blobs/x?new", true),
            ("y", "https://hub.lan/v2/a/blobs/y", true),
            ("../../b/y", "https://hub.lan/v2/b/y", true),
        ] {
            let target = redirect_target(&base, location).unwrap();
            assert_eq!(target.to_string(), expected);
            assert_eq!(origin(&target) == origin(&base), is_same_origin, "{location}");
        }
    }
}
