//! The ARP packets with which nodes elect the holder of the floating IP.
//!
//! Every message is a valid ARP request for the floating IP. An announcement is a gratuitous ARP,
//! and the others are RFC 5227 probes, whose sender address is 0.0.0.0. Hosts ignore the target
//! hardware address of a request, so that field carries the message:
//!
//! ```text
//! byte 0      MAGIC
//! byte 1      kind (high four bits), penalty (low four bits)
//! bytes 2-5   the sender's own IPv4 address on the subnet
//! ```
//!
//! Like all ARP, the messages are not authenticated.

use std::net::Ipv4Addr;

use crate::floating_ip::Mac;

/// The size of an ARP packet for IPv4 over Ethernet.
pub const PACKET_BYTES: usize = 28;

pub const BROADCAST: Mac = [0xff; 6];

/// Ethernet, IPv4, their address lengths, and the high byte of the operation.
const HEADER: [u8; 7] = [0, 1, 8, 0, 6, 4, 0];
const REQUEST: u8 = 1;

/// Identifies this format. No real target address starts with it, because it has the group bit.
const MAGIC: u8 = 0x53;

/// A node's priority in the election. The lowest rank wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rank {
    /// The sum of the penalties that apply; 0 for a healthy node.
    pub penalty: u8,
    /// The node's own address on the subnet.
    pub address: Ipv4Addr,
}

impl Rank {
    /// The proxy cannot open one of the published ports.
    pub const PORT_FAULT: u8 = 1;
    /// The daemon is down or has no session with a leader, so the routes may be stale.
    pub const DISCONNECTED: u8 = 2;
    pub const DRAINED: u8 = 4;
    /// The proxy has no published port, as after a reboot without tasks and without a leader.
    pub const NO_PORTS: u8 = 8;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Asks who has the address.
    Probe = 0,
    /// The sender takes the address unless someone responds.
    Claim = 1,
    /// The sender holds the address.
    Announce = 2,
    /// The sender has removed the address.
    Release = 3,
}

/// A received packet that concerns the floating IP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    pub from: Mac,
    /// `None` for ordinary ARP from a host that has the address, including the holder's kernel.
    pub message: Option<(Kind, Rank)>,
}

/// Encodes a message about `floating_ip`.
#[must_use]
pub fn encode(floating_ip: Ipv4Addr, from: Mac, kind: Kind, rank: Rank) -> Vec<u8> {
    let sender = if kind == Kind::Announce { floating_ip } else { Ipv4Addr::UNSPECIFIED };
    let tag = [MAGIC, ((kind as u8) << 4) | (rank.penalty & 0xf)];
    let (own, target) = (rank.address.octets(), floating_ip.octets());
    [&HEADER[..], &[REQUEST], &from, &sender.octets(), &tag, &own, &target].concat()
}

/// Encodes an ordinary request for `target`, from the host with the address `own`.
#[must_use]
pub fn encode_request(from: Mac, own: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    [&HEADER[..], &[REQUEST], &from, &own.octets(), &[0; 6], &target.octets()].concat()
}

/// Decodes an ARP packet. Returns `None` if it says nothing about who has `floating_ip`.
#[must_use]
pub fn decode(floating_ip: Ipv4Addr, packet: &[u8]) -> Option<Packet> {
    let (&operation, rest) = packet.strip_prefix(&HEADER)?.split_first()?;
    let (&from, rest) = rest.split_first_chunk::<6>()?;
    let (&sender, rest) = rest.split_first_chunk::<4>()?;
    let (&[magic, tag, own @ ..], rest) = rest.split_first_chunk::<6>()?;
    let target = Ipv4Addr::from(*rest.first_chunk::<4>()?);
    let kinds = [Kind::Probe, Kind::Claim, Kind::Announce, Kind::Release];
    let is_message = operation == REQUEST && magic == MAGIC && target == floating_ip;
    let kind = kinds.get(usize::from(tag >> 4)).filter(|_| is_message);
    let message = kind.map(|kind| (*kind, Rank { penalty: tag & 0xf, address: own.into() }));
    (message.is_some() || Ipv4Addr::from(sender) == floating_ip).then_some(Packet { from, message })
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    const IP: Ipv4Addr = Ipv4Addr::new(192, 168, 1, 50);
    const MAC: Mac = [2, 0, 0, 0, 0, 7];
    const RANK: Rank = Rank { penalty: 10, address: Ipv4Addr::new(192, 168, 1, 7) };

    #[test]
    fn messages_round_trip_and_their_format_is_stable() {
        let mut golden = String::new();
        for kind in [Kind::Probe, Kind::Claim, Kind::Announce, Kind::Release] {
            let mut bytes = encode(IP, MAC, kind, RANK);
            let hex = hex::encode(&bytes);
            golden += &format!("{kind:?} {hex}\n");
            assert!((0..PACKET_BYTES).all(|length| decode(IP, &bytes[..length]).is_none()));
            // Ethernet pads short frames.
            bytes.resize(46, 0);
            assert_eq!(decode(IP, &bytes), Some(Packet { from: MAC, message: Some((kind, RANK)) }));
            assert_eq!(decode(RANK.address, &bytes), None, "another floating IP");
        }
        expect_test::expect_file!["../../../tests/data/wire/floating-arp-level-6.txt"]
            .assert_eq(&golden);
    }

    #[test]
    fn ordinary_arp_counts_only_if_the_sender_has_the_address() {
        let arp = |operation: u8, sender: Ipv4Addr, target: Ipv4Addr| {
            let (sender, target) = (sender.octets(), target.octets());
            decode(IP, &[&HEADER[..], &[operation], &MAC, &sender, &[0; 6], &target].concat())
        };
        let in_use = Some(Packet { from: MAC, message: None });
        assert_eq!(arp(2, IP, Ipv4Addr::UNSPECIFIED), in_use);
        assert_eq!(arp(REQUEST, IP, IP), in_use);
        assert_eq!(arp(REQUEST, RANK.address, IP), None);
    }
}
