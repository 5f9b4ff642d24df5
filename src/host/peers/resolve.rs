//! Parses and resolves node addresses given by a user or a manager.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::PORT;
use crate::dns;

/// DNS lookup timeout.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum addresses used per name.
const ADDRESSES_MAX: usize = 4;

/// An address resolution error.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// Invalid address syntax.
    #[error("invalid address {0:?} (as in 192.168.1.10:2377 or pi-1:2377)")]
    InvalidAddress(String),
    /// The lookup failed.
    #[error("cannot find a machine named {name}")]
    LookupFailed { name: String, source: io::Error },
}

/// Resolves `host`, `host:port` or an IP address. The port defaults to [`PORT`]. Returns at least
/// one address, in the resolver's order.
pub async fn resolve(text: &str) -> Result<Vec<SocketAddr>, ResolveError> {
    let (host, port) =
        split_host_port(text).ok_or_else(|| ResolveError::InvalidAddress(text.to_owned()))?;
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name = host.to_owned();
    let found = smol::unblock(move || {
        dns::lookup(&name, RESOLVE_TIMEOUT)
            .map_err(|source| ResolveError::LookupFailed { name, source })
    });
    Ok(found.await?.into_iter().take(ADDRESSES_MAX).map(|ip| SocketAddr::new(ip, port)).collect())
}

/// Whether `HOST[:PORT]` has a name, and not an IP address.
#[must_use]
pub fn is_host_name(text: &str) -> bool {
    split_host_port(text).is_some_and(|(host, _)| host.parse::<IpAddr>().is_err())
}

fn split_host_port(text: &str) -> Option<(&str, u16)> {
    let (host, port) = if let Some(rest) = text.strip_prefix('[') {
        let (host, rest) = rest.split_once(']')?;
        let ip: IpAddr = host.parse().ok()?;
        if ip.is_ipv4() {
            return None;
        }
        (host, if rest.is_empty() { None } else { Some(rest.strip_prefix(':')?) })
    } else if text.parse::<IpAddr>().is_ok() {
        // A bare IPv6 address contains colons but no port.
        (text, None)
    } else {
        match text.split_once(':') {
            Some((host, port)) => (host, Some(port)),
            None => (text, None),
        }
    };
    let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_' | ':');
    if host.is_empty() || !host.chars().all(legal) {
        return None;
    }
    let port = match port {
        Some(port) => port.parse().ok().filter(|port| *port != 0)?,
        None => PORT,
    };
    Some((host, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_host_and_port() {
        for (text, expected) in [
            ("pi-1", Some(("pi-1", 2377))),
            ("pi-1.lan:99", Some(("pi-1.lan", 99))),
            ("10.0.0.1", Some(("10.0.0.1", 2377))),
            ("10.0.0.1:1", Some(("10.0.0.1", 1))),
            ("::1", Some(("::1", 2377))),
            ("[::1]", Some(("::1", 2377))),
            ("[::1]:5", Some(("::1", 5))),
            ("", None),
            (":2377", None),
            ("pi-1:", None),
            ("pi-1:0", None),
            ("pi-1:65536", None),
            ("pi-1:1:2", None),
            ("[10.0.0.1]:5", None),
            ("[::1]5", None),
            ("[::1", None),
            ("http://pi-1", None),
            ("pi 1", None),
        ] {
            assert_eq!(split_host_port(text), expected, "{text}");
        }
    }

    #[test]
    fn ip_literals_skip_dns_and_errors_quote_the_input() {
        let found = smol::future::block_on(resolve("[::1]:5")).unwrap();
        assert_eq!(found, ["[::1]:5".parse().unwrap()]);
        let err = smol::future::block_on(resolve("a b")).unwrap_err();
        assert!(err.to_string().contains("\"a b\""), "{err}");
    }
}
