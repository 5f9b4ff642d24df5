//! Resolves the names of registries, HTTP proxies, managers and file servers as Docker does: in
//! `/etc/hosts`, then at the name servers of `/etc/resolv.conf`. A `.local` name also uses mDNS.
//!
//! The C library is not used. musl takes the first response of any server, and discards the
//! addresses of one family after an error for the other.

mod config;
mod exchange;
mod hosts;
pub mod mdns;
pub mod message;
mod order;
#[cfg(test)]
mod tests;
mod unicast;

use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::Duration;

use self::config::Config;

/// Returns between one and 16 addresses of a name or IP address, best first. Blocks for at most
/// `timeout`, or for the duration of the mDNS queries if that is longer.
pub(crate) fn lookup(host: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    if let Ok(ip) = host.parse() {
        return Ok(vec![ip]);
    }
    let name = message::parse_name(host)
        .ok_or_else(|| io::Error::new(ErrorKind::InvalidInput, "it is not a valid host name"))?;
    if mdns::is_local_name(host) {
        mdns::lookup(host, name, timeout)
    } else {
        lookup_without_mdns(host, timeout)
    }
}

fn lookup_without_mdns(name: &str, timeout: Duration) -> io::Result<Vec<IpAddr>> {
    let mut found = hosts::lookup(name);
    if found.is_empty() {
        found = unicast::lookup(&Config::read(), name, timeout)?;
    }
    Ok(order::best_first(found))
}
