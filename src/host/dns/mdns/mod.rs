//! Resolves `.local` names. A static binary cannot load nss-mdns, so skep sends mDNS queries itself.
//! It never responds to them.
//!
//! The unicast lookup starts first, so `/etc/hosts` and a unicast `.local` zone take precedence.
//! If it fails or is slow, the mDNS query runs alongside it and the first usable result wins.
//!
//! Not responding keeps a node from opening a further port. Link-local addresses are ignored.

mod query;

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::{Duration, Instant};

use simple_dns::Name;

use self::query::Query;
use crate::net::address::is_global;

/// How long the unicast lookup runs before the first mDNS query.
const UNICAST_HEAD_START: Duration = Duration::from_millis(500);

/// Minimum time for the unicast lookup. It matters on a host that cannot send mDNS queries.
const UNICAST_TIMEOUT_MIN: Duration = Duration::from_secs(3);

/// The lookup fails after this many queries without a usable response.
const QUERIES_MAX: usize = 3;
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum addresses per name. Further ones are ignored.
const ADDRESSES_MAX: usize = 8;

/// Debian's `/etc/hosts` maps the host name to this address. The entry is often outdated on a cloned
/// disk, so it is used only if mDNS finds nothing.
const DEBIAN_HOSTNAME_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 1, 1));

/// Whether `host` is in the `.local` domain.
pub(super) fn is_local_name(host: &str) -> bool {
    let host = host.trim_suffix('.');
    host.rsplit_once('.').is_some_and(|(_, domain)| domain.eq_ignore_ascii_case("local"))
}

/// Splits `NAME.local[:PORT]` into the name and the rest. `None` for any other address.
#[must_use]
pub fn split_local_name(address: &str) -> Option<(&str, &str)> {
    let (host, port) = address.split_at(address.find(':').unwrap_or(address.len()));
    is_local_name(host).then_some((host, port))
}

/// Replaces the name in `NAME.local[:PORT]` with its IP address. Returns any other advertise address
/// unchanged. Blocks like [`lookup`].
pub fn resolve_advertise_address(address: &str) -> Result<String, String> {
    let Some((name, port)) = split_local_name(address) else { return Ok(address.to_owned()) };
    let found = super::lookup(name, Duration::ZERO);
    let found =
        found.map_err(|err| format!("cannot resolve the advertise address {name}: {err}"))?;
    match found.into_iter().filter(|ip| is_global(*ip)).min_by_key(IpAddr::is_ipv6) {
        Some(IpAddr::V4(ip)) => Ok(format!("{ip}{port}")),
        Some(IpAddr::V6(ip)) => Ok(format!("[{ip}]{port}")),
        None => Err(format!(
            "the advertise address {name} resolves to a loopback address, which other nodes cannot \
             reach; correct /etc/hosts, or use an IP address or interface name"
        )),
    }
}

/// Returns at least one address of a `.local` name. Blocks for the duration of the mDNS queries, or
/// for `dns_timeout` if that is longer and the unicast lookup has not finished.
pub(super) fn lookup(
    host: &str,
    name: Name<'static>,
    dns_timeout: Duration,
) -> io::Result<Vec<IpAddr>> {
    let dns_timeout = dns_timeout.max(UNICAST_TIMEOUT_MIN);
    let deadline = Instant::now() + dns_timeout;
    let mut unicast = UnicastLookup::start(host, dns_timeout)?;
    if let Some(found) = unicast.wait(UNICAST_HEAD_START) {
        return Ok(found);
    }
    let query = Query::open(name)?;
    let (mut found, mut unusable) = (Vec::new(), None);
    for _query in (0..QUERIES_MAX).take_while(|_| !query.interfaces.is_empty()) {
        query.send();
        let sent_at = Instant::now();
        // Other nodes prefer IPv4, so an IPv6 response does not end the interval.
        while sent_at.elapsed() < QUERY_INTERVAL && !found.iter().any(IpAddr::is_ipv4) {
            for ip in query.receive()? {
                if !is_global(ip) {
                    unusable = Some(ip);
                } else if !found.contains(&ip) && found.len() < ADDRESSES_MAX {
                    found.push(ip);
                }
            }
            if let Some(found) = unicast.wait(Duration::ZERO) {
                return Ok(found);
            }
        }
        if !found.is_empty() {
            let (v4, v6): (Vec<_>, Vec<_>) = found.into_iter().partition(IpAddr::is_ipv4);
            return Ok([v4, v6].concat());
        }
    }
    let late = unicast.wait(deadline.saturating_duration_since(Instant::now()));
    late.or_else(|| unicast.has_debian_entry.then(|| vec![DEBIAN_HOSTNAME_IP]))
        .ok_or_else(|| io::Error::new(ErrorKind::NotFound, failure(&query.interfaces, unusable)))
}

/// The cause of a failed lookup, and the remedy.
fn failure(interfaces: &[String], unusable: Option<IpAddr>) -> String {
    match unusable {
        Some(ip) => format!(
            "mDNS returned only a link-local or loopback address ({ip}); give that machine an \
             address on this network"
        ),
        None if interfaces.is_empty() => "the name is not in /etc/hosts or DNS, and no interface \
            can send an mDNS query; connect this machine to the LAN, or use an IP address"
            .to_owned(),
        None => format!(
            "no response to mDNS queries on {}, and the name is not in /etc/hosts or DNS; check \
             that the machine is on this LAN and runs avahi-daemon, and that firewalls allow UDP \
             to and from port 5353, or use an IP address",
            interfaces.join(", ")
        ),
    }
}

/// A lookup in `/etc/hosts` and at the name servers. Its thread ends at the timeout.
struct UnicastLookup {
    result: Receiver<Vec<IpAddr>>,
    has_debian_entry: bool,
}

impl UnicastLookup {
    fn start(name: &str, timeout: Duration) -> io::Result<Self> {
        let (name, (sender, result)) = (name.to_owned(), mpsc::channel());
        thread::Builder::new().name("resolve".to_owned()).spawn(move || {
            let found = super::lookup_without_mdns(&name, timeout).unwrap_or_default();
            // The receiver is gone if mDNS was faster.
            drop(sender.send(found));
        })?;
        Ok(Self { result, has_debian_entry: false })
    }

    /// The usable addresses, if they arrive in time. Does not wait if the lookup has ended.
    fn wait(&mut self, timeout: Duration) -> Option<Vec<IpAddr>> {
        let mut found = self.result.recv_timeout(timeout).ok()?;
        self.has_debian_entry = found.contains(&DEBIAN_HOSTNAME_IP);
        // systemd-resolved can return the link-local addresses of task links.
        found.retain(|ip| *ip != DEBIAN_HOSTNAME_IP && (ip.is_loopback() || is_global(*ip)));
        (!found.is_empty()).then_some(found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_local_names() {
        for (address, expected) in [
            ("pi1.local", Some(("pi1.local", ""))),
            ("Pi1.LOCAL.:99", Some(("Pi1.LOCAL.", ":99"))),
            ("hub.corp.local:5000", Some(("hub.corp.local", ":5000"))),
            ("local", None),
            ("pi1.local.example", None),
            ("pi1.notlocal", None),
            ("[::1]:5", None),
            ("", None),
        ] {
            assert_eq!(split_local_name(address), expected, "{address}");
        }
    }
}
