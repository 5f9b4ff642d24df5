//! Beacons: IPv4 broadcasts to the gossip port, with which a node that has lost its cluster reports
//! its current address. A member that receives one starts a gossip round with the source.
//!
//! ```text
//! version 4 bits, kind 4 bits | nonce 15 | HMAC-SHA256 of nonce and source address 32
//! ```
//! The HMAC key is the cluster id, not the gossip key, because the sender may have been off during a
//! key rotation. The id is not secret, so the HMAC identifies the cluster but not the sender. The
//! gossip handshake and the certificates that follow do the authentication.
//!
//! A beacon is valid only from its own source address, duplicates are dropped, and a rate limit
//! applies. The Hello sent in response is shorter than the beacon.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use aws_lc_rs::hmac;
use skep_base::time::{Span, Time};
use skep_os::entropy;

use crate::net::address;

/// Version 1 and kind 4, which follows the kinds in `seal`.
const FIRST_BYTE: u8 = 0x14;
const LABEL: &[u8] = b"skep beacon 1";

/// At most `ACCEPTED_MAX` beacons are accepted per `RATE_WINDOW`; further ones are dropped. As many
/// nonces are kept to detect duplicates.
pub(super) const ACCEPTED_MAX: usize = 128;
const RATE_WINDOW: Span = Span::from_secs(10);

type Nonce = [u8; 15];

/// Broadcasts a beacon on the interface that has the address `advertise`, if that is on an IPv4 LAN.
pub(super) fn broadcast(cluster: &str, advertise: SocketAddr) -> io::Result<()> {
    let IpAddr::V4(source) = advertise.ip() else { return Ok(()) };
    if !address::lan_addresses().iter().any(|(_, ip)| *ip == source) {
        return Ok(());
    }
    // Linux sends a limited broadcast on the interface that has the source address.
    let socket = UdpSocket::bind((source, 0))?;
    socket.set_nonblocking(true)?;
    socket.set_broadcast(true)?;
    let beacon = encode(cluster, source, &entropy::bytes()?);
    socket.send_to(&beacon, (Ipv4Addr::BROADCAST, advertise.port())).map(drop)
}

fn encode(cluster: &str, source: Ipv4Addr, nonce: &Nonce) -> Vec<u8> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, cluster.as_bytes());
    let tag = hmac::sign(&key, &[LABEL, nonce, &source.octets()].concat());
    [&[FIRST_BYTE][..], nonce, tag.as_ref()].concat()
}

/// Whether a datagram has the kind of a beacon.
pub(super) fn is_beacon(datagram: &[u8]) -> bool {
    datagram.first() == Some(&FIRST_BYTE)
}

/// Validates received beacons.
#[derive(Debug, Default)]
pub(super) struct BeaconFilter {
    /// The most recently accepted beacons, oldest first.
    accepted: VecDeque<(Nonce, Time)>,
}

impl BeaconFilter {
    /// Whether `datagram` is a new beacon of this cluster from `source`, within the rate limit.
    pub(super) fn accept(
        &mut self,
        now: Time,
        cluster: &str,
        source: IpAddr,
        datagram: &[u8],
    ) -> bool {
        let nonce: Option<&Nonce> = datagram.get(1..).and_then(<[u8]>::first_chunk);
        let (IpAddr::V4(source), Some(nonce)) = (source, nonce) else { return false };
        // The key is no secret, so the comparison need not take constant time.
        if encode(cluster, source, nonce) != datagram
            || self.accepted.iter().any(|it| it.0 == *nonce)
        {
            return false;
        }
        if self.accepted.len() >= ACCEPTED_MAX {
            if self.accepted.front().is_some_and(|(_, at)| now.since(*at) < RATE_WINDOW) {
                return false;
            }
            self.accepted.pop_front();
        }
        self.accepted.push_back((*nonce, now));
        true
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;
    use crate::gossip::seal::{HEADER_BYTES, Header, TAG_BYTES};

    const SOURCE: Ipv4Addr = Ipv4Addr::new(10, 9, 0, 1);

    fn beacon(nonce: u8) -> Vec<u8> {
        encode("swarm", SOURCE, &[nonce; 15])
    }

    #[test]
    fn wire_format_is_stable_and_not_a_session_datagram() {
        let hex = hex::encode(beacon(1));
        assert_eq!(hex, include_str!("../../../tests/data/wire/beacon-level-6.txt").trim());
        assert!(is_beacon(&beacon(1)));
        assert_eq!(Header::read(&beacon(1)), None, "no session may read it");
        assert!(beacon(1).len() > HEADER_BYTES + TAG_BYTES, "a Hello must be shorter");
    }

    #[test]
    fn rejects_foreign_damaged_and_replayed_beacons() {
        let (mut filter, now, valid) = (BeaconFilter::default(), Time(0), beacon(1));
        assert!(!filter.accept(now, "other", SOURCE.into(), &valid));
        assert!(!filter.accept(now, "swarm", [10, 9, 0, 2].into(), &valid));
        for at in 0..valid.len() {
            let mut damaged = valid.clone();
            damaged[at] ^= 1;
            assert!(!filter.accept(now, "swarm", SOURCE.into(), &damaged), "byte {at}");
            assert!(!filter.accept(now, "swarm", SOURCE.into(), &valid[..at]), "{at} bytes");
        }
        assert!(filter.accept(now, "swarm", SOURCE.into(), &valid));
        assert!(!filter.accept(now + RATE_WINDOW, "swarm", SOURCE.into(), &valid));
    }

    #[test]
    fn limits_the_rate() {
        let mut filter = BeaconFilter::default();
        let mut accept = |now, nonce| filter.accept(now, "swarm", SOURCE.into(), &beacon(nonce));
        assert_eq!((0..=254).filter(|nonce| accept(Time(0), *nonce)).count(), ACCEPTED_MAX);
        assert!(accept(Time(0) + RATE_WINDOW, 255));
        assert_eq!(filter.accepted.len(), ACCEPTED_MAX);
    }
}
