//! Selects upstream DNS servers from the host's or a service's list, and remembers which one last
//! responded.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use skep_host::net::NAMESERVERS_DEFAULT;

use super::PORT;

/// Maximum servers used from `resolv.conf`, as in the C library.
const SERVERS_MAX: usize = 3;

/// How long the host's `resolv.conf` is cached.
const RELOAD_US: u64 = 5_000_000;

/// Maximum bytes read from that file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The last responder is remembered for this many service server lists; all are cleared at the
/// limit. It also expires, because a list's first server may know names that the others do not.
const CUSTOM_LISTS_MAX: usize = 64;
const PREFERENCE_US: u64 = 30_000_000;

/// The upstream server state.
#[derive(Debug)]
pub(super) struct Servers {
    file: PathBuf,
    /// The host's servers.
    pub(super) host: Vec<SocketAddr>,
    read_at: Option<u64>,
    /// Index of the host's server that responded last.
    first: usize,
    /// The same index for each service's list, with its expiry.
    custom: BTreeMap<Vec<Ipv4Addr>, (usize, u64)>,
}

impl Servers {
    pub(super) const fn new(file: PathBuf) -> Self {
        Self { file, host: Vec::new(), read_at: None, first: 0, custom: BTreeMap::new() }
    }

    /// The first server to try, or the next `after` a failed one. Uses `custom` unless it is empty,
    /// and otherwise the host's servers except `resolver`.
    pub(super) fn get(
        &mut self,
        custom: &[Ipv4Addr],
        after: Option<SocketAddr>,
        resolver: Ipv4Addr,
        now: u64,
    ) -> SocketAddr {
        if !custom.is_empty() {
            let first = self.custom.get(custom).filter(|(_, expires_at)| *expires_at > now);
            let first = first.map_or(0, |(index, _)| *index);
            let list: Vec<SocketAddr> = custom.iter().map(|ip| (*ip, PORT).into()).collect();
            return next_server(&list, first, after);
        }
        if self.read_at.is_none_or(|read_at| now - read_at > RELOAD_US) {
            let mut text = String::new();
            let read = std::fs::File::open(&self.file)
                .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
            log_err!(debug, read, "cannot read {}", self.file.display());
            let list = parse_resolv_conf(&text, resolver);
            if list != self.host {
                (self.host, self.first) = (list, 0);
            }
            self.read_at = Some(now);
        }
        next_server(&self.host, self.first, after)
    }

    /// Makes a server that responded the first of its list to be tried.
    pub(super) fn record_response(&mut self, custom: &[Ipv4Addr], server: SocketAddr, now: u64) {
        if custom.is_empty() {
            self.first = self.host.iter().position(|other| *other == server).unwrap_or(0);
        } else if let Some(index) =
            custom.iter().position(|other| server.ip() == IpAddr::V4(*other))
        {
            let preferred = self.custom.get(custom).filter(|(_, expires_at)| *expires_at > now);
            if preferred.is_none_or(|(preferred, _)| *preferred != index) {
                if self.custom.len() >= CUSTOM_LISTS_MAX {
                    self.custom.clear();
                }
                self.custom.insert(custom.to_vec(), (index, now + PREFERENCE_US));
            }
        }
    }
}

/// Each query advances from its own failed server, because other responses may move `first`
/// meanwhile.
fn next_server(list: &[SocketAddr], first: usize, after: Option<SocketAddr>) -> SocketAddr {
    let Some(failed) = list.iter().position(|server| Some(*server) == after) else {
        return list[first];
    };
    // Skip duplicates.
    let next = (failed + 1..list.len()).find(|index| !list[..*index].contains(&list[*index]));
    list[next.unwrap_or(0)]
}

/// Parses the servers in a `resolv.conf`, falling back to Docker's defaults. Loopback servers
/// count, because the proxy queries from the host.
fn parse_resolv_conf(text: &str, resolver: Ipv4Addr) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        address.parse::<IpAddr>().ok().filter(|address| *address != IpAddr::V4(resolver))
    };
    let mut list: Vec<IpAddr> = text.lines().filter_map(address).take(SERVERS_MAX).collect();
    if list.is_empty() {
        list = NAMESERVERS_DEFAULT.map(IpAddr::V4).to_vec();
    }
    list.into_iter().map(|address| SocketAddr::new(address, PORT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_servers_exclude_this_resolver() {
        let resolver = Ipv4Addr::new(169, 254, 83, 1);
        let text = "search lan\n# nameserver 192.0.2.9\nnameserver 169.254.83.1\nnameserver junk\n\
                    nameserver 127.0.0.53\nnameserver ::1\nnameserver 192.0.2.1\n\
                    nameserver 1.1.1.1\n";
        let parsed = |text| {
            parse_resolv_conf(text, resolver).iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(parsed(text), ["127.0.0.53:53", "[::1]:53", "192.0.2.1:53"]);
        assert_eq!(parsed("nameserver 169.254.83.1"), ["8.8.8.8:53", "8.8.4.4:53"]);
    }

    #[test]
    fn last_responding_custom_server_is_tried_first() {
        let mut servers = Servers::new(PathBuf::new());
        let custom = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
        let next_index = |servers: &mut Servers, after: Option<usize>, now| {
            let after = after.map(|index| (custom[index], PORT).into());
            let server = servers.get(&custom, after, Ipv4Addr::UNSPECIFIED, now);
            custom.iter().position(|ip| server.ip() == IpAddr::V4(*ip))
        };
        assert_eq!(
            [None, Some(0), Some(1)].map(|after| next_index(&mut servers, after, 0)),
            [0, 1, 0].map(Some)
        );
        servers.record_response(&custom, (custom[1], PORT).into(), 0);
        assert_eq!(
            next_index(&mut servers, Some(0), 0),
            Some(1),
            "a query in flight continues from its own server"
        );
        assert_eq!(next_index(&mut servers, None, PREFERENCE_US - 1), Some(1));
        assert_eq!(
            next_index(&mut servers, None, PREFERENCE_US),
            Some(0),
            "the preference expires"
        );
    }
}
