//! Selects upstream DNS servers from the host's or a service's list, and remembers which one last
//! responded.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use crate::host::net::NAMESERVERS_DEFAULT;

const PORT: u16 = 53;

/// Maximum servers used from `resolv.conf`, as in the C library.
const SERVERS_MAX: usize = 3;

/// How long the host's `resolv.conf` is cached.
const FRESH_US: u64 = 5_000_000;

/// Maximum bytes read from that file.
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// The last responder is remembered for this many service server lists; all are cleared at the
/// limit. It also expires, because a list's first server may know names that the others do not.
const CHOSEN_MAX: usize = 64;
const CHOSEN_US: u64 = 30_000_000;

/// The upstream server state.
#[derive(Debug)]
pub(super) struct Servers {
    file: PathBuf,
    /// The host's servers.
    pub(super) all: Vec<SocketAddr>,
    read_at: Option<u64>,
    /// Index of the host's server that responded last.
    first: usize,
    /// The same index for each service's list, with its expiry.
    chosen: BTreeMap<Vec<Ipv4Addr>, (usize, u64)>,
}

impl Servers {
    pub(super) const fn new(file: PathBuf) -> Self {
        Self { file, all: Vec::new(), read_at: None, first: 0, chosen: BTreeMap::new() }
    }

    /// The first server to try, or the next `after` a failed one. Uses `chosen` unless it is empty,
    /// and otherwise the host's servers except `own`.
    pub(super) fn get(
        &mut self,
        chosen: &[Ipv4Addr],
        after: Option<SocketAddr>,
        own: Ipv4Addr,
        now: u64,
    ) -> SocketAddr {
        if !chosen.is_empty() {
            let first = self.chosen.get(chosen).filter(|(_, until)| *until > now);
            let first = first.map_or(0, |(at, _)| *at);
            let all: Vec<SocketAddr> = chosen.iter().map(|ip| (*ip, PORT).into()).collect();
            return in_turn(&all, first, after);
        }
        if self.read_at.is_none_or(|at| now - at > FRESH_US) {
            use std::io::Read as _;
            let mut text = String::new();
            let read = std::fs::File::open(&self.file)
                .and_then(|file| file.take(FILE_BYTES_MAX).read_to_string(&mut text));
            if let Err(error) = read {
                log::debug!("{}: {error}", self.file.display());
            }
            let all = servers(&text, own);
            if all != self.all {
                (self.all, self.first) = (all, 0);
            }
            self.read_at = Some(now);
        }
        in_turn(&self.all, self.first, after)
    }

    /// Makes a server that responded the first of its list to be tried.
    pub(super) fn answered(&mut self, chosen: &[Ipv4Addr], server: SocketAddr, now: u64) {
        if chosen.is_empty() {
            self.first = self.all.iter().position(|other| *other == server).unwrap_or(0);
        } else if let Some(at) = chosen.iter().position(|other| server.ip() == IpAddr::V4(*other)) {
            let known = self.chosen.get(chosen).filter(|(_, until)| *until > now);
            if known.is_none_or(|(known, _)| *known != at) {
                if self.chosen.len() >= CHOSEN_MAX {
                    self.chosen.clear();
                }
                self.chosen.insert(chosen.to_vec(), (at, now + CHOSEN_US));
            }
        }
    }
}

/// Each query advances from its own failed server, because other responses may move `first`
/// meanwhile.
fn in_turn(all: &[SocketAddr], first: usize, after: Option<SocketAddr>) -> SocketAddr {
    let Some(failed) = all.iter().position(|it| Some(*it) == after) else { return all[first] };
    // Skip duplicates.
    let next = (failed + 1..all.len()).find(|at| !all[..*at].contains(&all[*at]));
    all[next.unwrap_or(0)]
}

/// Parses the servers in a `resolv.conf`, falling back to Docker's defaults. Loopback servers
/// count, because the proxy queries from the host.
fn servers(text: &str, own: Ipv4Addr) -> Vec<SocketAddr> {
    let address = |line: &str| {
        let mut words = line.split_whitespace();
        let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        address.parse::<IpAddr>().ok().filter(|address| *address != IpAddr::V4(own))
    };
    let mut all: Vec<IpAddr> = text.lines().filter_map(address).take(SERVERS_MAX).collect();
    if all.is_empty() {
        all = NAMESERVERS_DEFAULT.map(IpAddr::V4).to_vec();
    }
    all.into_iter().map(|address| SocketAddr::new(address, PORT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_servers_exclude_this_resolver() {
        let own = Ipv4Addr::new(169, 254, 83, 1);
        let text = "search lan\n# nameserver 192.0.2.9\nnameserver 169.254.83.1\nnameserver junk\n\
                    nameserver 127.0.0.53\nnameserver ::1\nnameserver 192.0.2.1\nnameserver 1.1.1.1\n";
        let shown = |text| servers(text, own).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(shown(text), ["127.0.0.53:53", "[::1]:53", "192.0.2.1:53"]);
        assert_eq!(shown("nameserver 169.254.83.1"), ["8.8.8.8:53", "8.8.4.4:53"]);
    }

    #[test]
    fn last_responding_custom_server_is_tried_first() {
        let mut servers = Servers::new(PathBuf::new());
        let chosen = [Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 2)];
        let asked = |servers: &mut Servers, after: Option<usize>, now| {
            let after = after.map(|at| (chosen[at], PORT).into());
            let server = servers.get(&chosen, after, Ipv4Addr::UNSPECIFIED, now);
            chosen.iter().position(|it| server.ip() == IpAddr::V4(*it))
        };
        assert_eq!(
            [None, Some(0), Some(1)].map(|after| asked(&mut servers, after, 0)),
            [0, 1, 0].map(Some)
        );
        servers.answered(&chosen, (chosen[1], PORT).into(), 0);
        assert_eq!(asked(&mut servers, Some(0), 0), Some(1), "a question that was under way");
        assert_eq!(asked(&mut servers, None, CHOSEN_US - 1), Some(1));
        assert_eq!(asked(&mut servers, None, CHOSEN_US), Some(0), "it may be back");
    }
}
