//! Builds and parses raw IPv4 packets, so that the proxy can respond from addresses that this host
//! does not have (RFC 791, 768, 792).
//!
//! A UDP socket bound to such an address would fail where another program, such as the host's DNS
//! server, holds the port on all addresses. The kernel fills in the packet length and header
//! checksum.

use std::net::{Ipv4Addr, SocketAddrV4};

const HEADER_BYTES: usize = 20;
const TTL: u8 = 64;
const MORE_FRAGMENTS: u16 = 0x2000;

/// Payload size of a fragment: a multiple of 8 that fits every link's MTU with its header.
const FRAGMENT_BYTES: usize = 1_240;

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const PORT_UNREACHABLE: [u8; 2] = [3, 3];

/// TCP flags.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Builds a UDP packet.
pub(crate) fn udp(from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(8 + data.len()).unwrap_or(u16::MAX);
    let mut packet = header(UDP, *from.ip(), *to.ip());
    for word in [from.port(), to.port(), length, 0] {
        packet.extend(word.to_be_bytes());
    }
    packet.extend(data);
    with_transport_checksum(packet, UDP, 6)
}

/// Parses a UDP packet into source, destination and payload. `None` if it is not a complete one.
pub(crate) fn parse_udp(packet: &[u8]) -> Option<(SocketAddrV4, SocketAddrV4, &[u8])> {
    let (source, destination) = addresses(packet)?;
    let udp = payload(packet)?;
    let [a, b, c, d, e, f] = *udp.first_chunk::<6>()?;
    let data = udp.get(8..usize::from(u16::from_be_bytes([e, f])))?;
    let from = SocketAddrV4::new(source, u16::from_be_bytes([a, b]));
    (packet[9] == UDP).then_some((
        from,
        SocketAddrV4::new(destination, u16::from_be_bytes([c, d])),
        data,
    ))
}

/// A parsed TCP SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Syn {
    pub(crate) from: SocketAddrV4,
    pub(crate) to: SocketAddrV4,
    sequence: u32,
}

/// Parses a TCP SYN; `None` for any other packet.
pub(crate) fn parse_syn(packet: &[u8]) -> Option<Syn> {
    let (source, destination) = addresses(packet)?;
    let [a, b, c, d, e, f, g, h, _, _, _, _, _, flags] = *payload(packet)?.first_chunk::<14>()?;
    (packet[9] == TCP && flags & (SYN | ACK | RST) == SYN).then_some(Syn {
        from: SocketAddrV4::new(source, u16::from_be_bytes([a, b])),
        to: SocketAddrV4::new(destination, u16::from_be_bytes([c, d])),
        sequence: u32::from_be_bytes([e, f, g, h]),
    })
}

/// Rebuilds a SYN for reinjection. Drops any payload, which the client retransmits, and recomputes
/// the checksum, which may never have been filled in.
pub(crate) fn rebuild_syn(packet: &[u8]) -> Option<Vec<u8>> {
    let Syn { from, to, .. } = parse_syn(packet)?;
    let segment = payload(packet)?;
    let length = usize::from(segment.get(12)? >> 4) * 4;
    let mut rebuilt = header(TCP, *from.ip(), *to.ip());
    rebuilt.extend(segment.get(..length.max(HEADER_BYTES))?);
    Some(with_transport_checksum(rebuilt, TCP, 16))
}

/// Builds the RST that answers a SYN.
pub(crate) fn reset_for_syn(packet: &[u8]) -> Option<Vec<u8>> {
    let Syn { from, to, sequence } = parse_syn(packet)?;
    let mut reset = header(TCP, *to.ip(), *from.ip());
    reset.extend(to.port().to_be_bytes());
    reset.extend(from.port().to_be_bytes());
    reset.extend([0; 4]);
    reset.extend(sequence.wrapping_add(1).to_be_bytes());
    reset.extend([5 << 4, RST | ACK, 0, 0, 0, 0, 0, 0]);
    Some(with_transport_checksum(reset, TCP, 16))
}

/// Fragments a packet. `id` is the IP identification field.
pub(crate) fn fragments(packet: &[u8], id: u16) -> Vec<Vec<u8>> {
    let (header, data) = packet.split_at(HEADER_BYTES.min(packet.len()));
    let count = data.len().div_ceil(FRAGMENT_BYTES);
    let fragment = |(at, part): (usize, &[u8])| {
        let offset = u16::try_from(at * FRAGMENT_BYTES / 8).unwrap_or(0);
        let flags = if at + 1 < count { MORE_FRAGMENTS } else { 0 };
        let mut fragment = [header, part].concat();
        fragment[4..6].copy_from_slice(&id.max(1).to_be_bytes());
        fragment[6..8].copy_from_slice(&(flags | offset).to_be_bytes());
        fragment
    };
    data.chunks(FRAGMENT_BYTES).enumerate().map(fragment).collect()
}

/// Builds the ICMP port unreachable error for a datagram from `from` to `to`.
pub(crate) fn port_unreachable(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let mut packet = header(ICMP, *to.ip(), *from.ip());
    packet.extend(PORT_UNREACHABLE);
    packet.extend([0; 6]);
    // The original IP header and the first eight payload bytes.
    packet.extend(udp(from, to, &[]));
    // Some clients check the quoted packet's length.
    packet[HEADER_BYTES + 8 + 3] = 28;
    with_icmp_checksum(packet)
}

/// The source and destination of the datagram that an ICMP port unreachable error refers to. `None`
/// unless the error comes from that destination.
pub(crate) fn parse_port_unreachable(packet: &[u8]) -> Option<(SocketAddrV4, SocketAddrV4)> {
    let (reporter, _) = addresses(packet)?;
    let icmp = payload(packet)?;
    let quoted = icmp.get(8..)?;
    let (source, destination) = addresses(quoted)?;
    let [a, b, c, d] = *payload(quoted)?.first_chunk::<4>()?;
    let is_valid = packet[9] == ICMP
        && icmp.starts_with(&PORT_UNREACHABLE)
        && quoted[9] == UDP
        && reporter == destination;
    is_valid.then_some((
        SocketAddrV4::new(source, u16::from_be_bytes([a, b])),
        SocketAddrV4::new(destination, u16::from_be_bytes([c, d])),
    ))
}

/// The source and destination of an ICMP echo request.
pub(crate) fn parse_echo_request(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let payload = payload(packet)?;
    let is_request = packet[9] == ICMP && payload.len() >= 8 && payload[0] == ECHO_REQUEST;
    addresses(packet).filter(|_| is_request)
}

/// Builds the reply to an ICMP echo request.
pub(crate) fn echo_reply(packet: &[u8]) -> Option<Vec<u8>> {
    let (from, to) = parse_echo_request(packet)?;
    let mut reply = header(ICMP, to, from);
    reply.extend(payload(packet)?);
    reply[HEADER_BYTES] = ECHO_REPLY;
    Some(with_icmp_checksum(reply))
}

/// The source and destination addresses.
fn addresses(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address = |at: usize| packet.get(at..at + 4)?.first_chunk::<4>().copied();
    Some((address(12)?.into(), address(16)?.into()))
}

/// The payload after the IP header and its options.
fn payload(packet: &[u8]) -> Option<&[u8]> {
    let length = usize::from(packet.first()? & 0xf) * 4;
    if length < HEADER_BYTES { None } else { packet.get(length..) }
}

fn header(protocol: u8, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let mut header = vec![0x45, 0, 0, 0, 0, 0, 0, 0, TTL, protocol, 0, 0];
    header.extend(from.octets());
    header.extend(to.octets());
    header
}

/// Writes the TCP or UDP checksum at offset `at` after the IP header.
fn with_transport_checksum(mut packet: Vec<u8>, protocol: u8, at: usize) -> Vec<u8> {
    let at = HEADER_BYTES + at;
    packet[at..at + 2].copy_from_slice(&[0; 2]);
    let length = u32::try_from(packet.len() - HEADER_BYTES).unwrap_or(0);
    let sum = match checksum(u32::from(protocol) + length, &packet[12..]) {
        // In UDP, 0 means no checksum.
        0 => u16::MAX,
        sum => sum,
    };
    packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Writes the ICMP checksum.
fn with_icmp_checksum(mut packet: Vec<u8>) -> Vec<u8> {
    packet[HEADER_BYTES + 2..HEADER_BYTES + 4].copy_from_slice(&[0; 2]);
    let sum = checksum(0, &packet[HEADER_BYTES..]);
    packet[HEADER_BYTES + 2..HEADER_BYTES + 4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// The Internet checksum (RFC 1071).
fn checksum(start: u32, bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u32::from(pair[0]) << 8 | pair.get(1).map_or(0, |low| u32::from(*low));
    let mut sum = bytes.chunks(2).map(word).fold(start, u32::wrapping_add);
    while sum > 0xffff {
        sum = (sum >> 16) + (sum & 0xffff);
    }
    !u16::try_from(sum).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> SocketAddrV4 {
        text.parse().unwrap()
    }

    #[test]
    fn udp_checksum_matches_a_known_value() {
        let packet = udp(at("10.0.1.2:53"), at("10.0.1.3:4096"), b"abc");
        assert_eq!(packet[20..28], [0, 53, 16, 0, 0, 11, 0x15, 0x3c]);
        // A valid packet, including its checksum, sums to zero.
        assert_eq!(checksum(17 + 11, &packet[12..]), 0);
        assert_eq!(parse_udp(&packet), Some((at("10.0.1.2:53"), at("10.0.1.3:4096"), &b"abc"[..])));
        for length in 0..packet.len() {
            assert_eq!(parse_udp(&packet[..length]), None, "{length} bytes");
        }
        assert_eq!(parse_udp(&port_unreachable(at("10.0.1.2:53"), at("10.0.1.3:4096"))), None);
    }

    #[test]
    fn port_unreachable_is_parsed_only_if_the_destination_sent_it() {
        let (from, to) = (at("10.0.1.2:4096"), at("10.0.1.3:53"));
        let mut error = port_unreachable(from, to);
        assert_eq!(parse_port_unreachable(&error), Some((from, to)));
        for length in 0..52 {
            assert_eq!(parse_port_unreachable(&error[..length]), None, "{length} bytes");
        }
        // The last byte of the source address.
        error[15] += 1;
        assert_eq!(parse_port_unreachable(&error), None);
    }

    #[test]
    fn fragments_reassemble_to_the_packet() {
        for size in [1, FRAGMENT_BYTES - 8, FRAGMENT_BYTES, 5_000, 65_000] {
            let packet = udp(at("10.0.1.2:53"), at("10.0.1.3:4096"), &vec![7; size]);
            let all = fragments(&packet, 0);
            let mut data: Vec<u8> = Vec::new();
            for (n, fragment) in all.iter().enumerate() {
                let offset_field = u16::from_be_bytes([fragment[6], fragment[7]]);
                assert_eq!(usize::from(offset_field & 0x1fff) * 8, data.len());
                assert_eq!(offset_field & MORE_FRAGMENTS != 0, n + 1 < all.len());
                assert_eq!(fragment[4..6], [0, 1]);
                assert!(fragment.len() <= 1_280);
                data.extend(&fragment[HEADER_BYTES..]);
            }
            assert_eq!(data, packet[HEADER_BYTES..]);
        }
    }

    #[test]
    fn syn_is_rebuilt_or_reset() {
        let mut syn = header(TCP, [10, 0, 1, 2].into(), [10, 0, 9, 9].into());
        // Ports 4096 and 80, sequence number 7, a four-byte option and early data.
        syn.extend([16, 0, 0, 80, 0, 0, 0, 7, 0, 0, 0, 0]);
        syn.extend([6 << 4, SYN, 1, 0, 9, 9, 0, 0, 2, 4, 5, 180]);
        syn.extend(b"early");
        let parsed = parse_syn(&syn).unwrap();
        assert_eq!((parsed.from, parsed.to), (at("10.0.1.2:4096"), at("10.0.9.9:80")));
        let rebuilt = rebuild_syn(&syn).unwrap();
        assert_eq!(parse_syn(&rebuilt), Some(parsed));
        assert_eq!(rebuilt.len(), 44);
        assert_eq!(checksum(6 + 24, &rebuilt[12..]), 0);
        let refused = reset_for_syn(&syn).unwrap();
        assert_eq!(refused[12..24], [10, 0, 9, 9, 10, 0, 1, 2, 0, 80, 16, 0]);
        assert_eq!((&refused[28..32], refused[33]), (&[0, 0, 0, 8][..], RST | ACK));
        assert_eq!(checksum(6 + 20, &refused[12..]), 0);
        assert_eq!(parse_syn(&refused), None);
        for length in 0..44 {
            assert_eq!(rebuild_syn(&syn[..length]), None);
        }
    }

    #[test]
    fn only_echo_requests_are_answered() {
        let mut ping = header(ICMP, [10, 0, 1, 2].into(), [10, 0, 9, 9].into());
        ping.extend([ECHO_REQUEST, 0, 0, 0, 1, 2, 0, 1, 42]);
        let ping = with_icmp_checksum(ping);
        let reply = echo_reply(&ping).unwrap();
        assert_eq!(reply[12..20], [10, 0, 9, 9, 10, 0, 1, 2]);
        assert_eq!((reply[20], &reply[24..]), (ECHO_REPLY, &[1, 2, 0, 1, 42][..]));
        assert_eq!(checksum(0, &reply[20..]), 0);
        assert_eq!(echo_reply(&reply), None);
        for length in 0..28 {
            assert_eq!(echo_reply(&ping[..length]), None);
        }
        let error = port_unreachable(at("10.0.1.2:4096"), at("10.0.9.9:53"));
        assert_eq!(checksum(0, &error[20..]), 0);
        assert_eq!(echo_reply(&error), None);
    }
}
