//! Builds and parses raw IPv4 packets, so that the proxy can respond from addresses that this host
//! does not have (RFC 791, 768, 792).
//!
//! A UDP socket bound to such an address would fail where another program, such as the host's DNS
//! server, holds the port on all addresses. The kernel fills in the packet length and header
//! checksum.

use std::net::{Ipv4Addr, SocketAddrV4};

const HEAD_BYTES: usize = 20;
const HOPS: u8 = 64;
const MORE_FRAGMENTS: u16 = 0x2000;

/// Payload size of a fragment: a multiple of 8 that fits every link's MTU with its header.
const FRAGMENT_BYTES: usize = 1_240;

const ICMP: u8 = 1;
const TCP: u8 = 6;
const UDP: u8 = 17;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const UNREACHABLE: [u8; 2] = [3, 3];

/// TCP flags.
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Builds a UDP packet.
pub(super) fn datagram(from: SocketAddrV4, to: SocketAddrV4, data: &[u8]) -> Vec<u8> {
    let length = u16::try_from(8 + data.len()).unwrap_or(u16::MAX);
    let mut packet = head(UDP, *from.ip(), *to.ip());
    for word in [from.port(), to.port(), length, 0] {
        packet.extend(word.to_be_bytes());
    }
    packet.extend(data);
    sum_up(packet, UDP, 6)
}

/// Parses a UDP packet into source, destination and payload. `None` if it is not a complete one.
pub(super) fn sent(packet: &[u8]) -> Option<(SocketAddrV4, SocketAddrV4, &[u8])> {
    let (source, target) = ends(packet)?;
    let datagram = body(packet)?;
    let [a, b, c, d, e, f] = *datagram.first_chunk::<6>()?;
    let data = datagram.get(8..usize::from(u16::from_be_bytes([e, f])))?;
    let from = SocketAddrV4::new(source, u16::from_be_bytes([a, b]));
    (packet[9] == UDP).then_some((
        from,
        SocketAddrV4::new(target, u16::from_be_bytes([c, d])),
        data,
    ))
}

/// A parsed TCP SYN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    number: u32,
}

/// Parses a TCP SYN; `None` for any other packet.
pub(super) fn call(packet: &[u8]) -> Option<Call> {
    let (source, target) = ends(packet)?;
    let [a, b, c, d, e, f, g, h, _, _, _, _, _, flags] = *body(packet)?.first_chunk::<14>()?;
    (packet[9] == TCP && flags & (SYN | ACK | RST) == SYN).then_some(Call {
        from: SocketAddrV4::new(source, u16::from_be_bytes([a, b])),
        to: SocketAddrV4::new(target, u16::from_be_bytes([c, d])),
        number: u32::from_be_bytes([e, f, g, h]),
    })
}

/// Rebuilds a SYN for reinjection. Drops any payload, which the client retransmits, and recomputes
/// the checksum, which may never have been filled in.
pub(super) fn call_again(packet: &[u8]) -> Option<Vec<u8>> {
    let Call { from, to, .. } = call(packet)?;
    let segment = body(packet)?;
    let length = usize::from(segment.get(12)? >> 4) * 4;
    let mut again = head(TCP, *from.ip(), *to.ip());
    again.extend(segment.get(..length.max(HEAD_BYTES))?);
    Some(sum_up(again, TCP, 16))
}

/// Builds the RST that answers a SYN.
pub(super) fn call_refused(packet: &[u8]) -> Option<Vec<u8>> {
    let Call { from, to, number } = call(packet)?;
    let mut reset = head(TCP, *to.ip(), *from.ip());
    reset.extend(to.port().to_be_bytes());
    reset.extend(from.port().to_be_bytes());
    reset.extend([0; 4]);
    reset.extend(number.wrapping_add(1).to_be_bytes());
    reset.extend([5 << 4, RST | ACK, 0, 0, 0, 0, 0, 0]);
    Some(sum_up(reset, TCP, 16))
}

/// Fragments a packet. `id` is the IP identification field.
pub(super) fn fragments(packet: &[u8], id: u16) -> Vec<Vec<u8>> {
    let (head, data) = packet.split_at(HEAD_BYTES.min(packet.len()));
    let count = data.len().div_ceil(FRAGMENT_BYTES);
    let cut = |(at, part): (usize, &[u8])| {
        let offset = u16::try_from(at * FRAGMENT_BYTES / 8).unwrap_or(0);
        let flags = if at + 1 < count { MORE_FRAGMENTS } else { 0 };
        let mut fragment = [head, part].concat();
        fragment[4..6].copy_from_slice(&id.max(1).to_be_bytes());
        fragment[6..8].copy_from_slice(&(flags | offset).to_be_bytes());
        fragment
    };
    data.chunks(FRAGMENT_BYTES).enumerate().map(cut).collect()
}

/// Builds the ICMP port unreachable error for a datagram from `from` to `to`.
pub(super) fn unreachable(from: SocketAddrV4, to: SocketAddrV4) -> Vec<u8> {
    let mut packet = head(ICMP, *to.ip(), *from.ip());
    packet.extend(UNREACHABLE);
    packet.extend([0; 6]);
    // The original IP header and the first eight payload bytes.
    let sent = datagram(from, to, &[]);
    packet.extend(sent);
    // Some clients check the quoted packet's length.
    packet[HEAD_BYTES + 8 + 3] = 28;
    seal(packet)
}

/// The source and destination of an ICMP echo request.
pub(super) fn pinged(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let body = body(packet)?;
    let whole = packet[9] == ICMP && body.len() >= 8 && body[0] == ECHO_REQUEST;
    ends(packet).filter(|_| whole)
}

/// Builds the reply to an ICMP echo request.
pub(super) fn pong(packet: &[u8]) -> Option<Vec<u8>> {
    let (from, to) = pinged(packet)?;
    let mut answer = head(ICMP, to, from);
    answer.extend(body(packet)?);
    answer[HEAD_BYTES] = ECHO_REPLY;
    Some(seal(answer))
}

/// The source and destination addresses.
fn ends(packet: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address = |at: usize| packet.get(at..at + 4)?.first_chunk::<4>().copied();
    Some((address(12)?.into(), address(16)?.into()))
}

/// The payload after the IP header and its options.
fn body(packet: &[u8]) -> Option<&[u8]> {
    let length = usize::from(packet.first()? & 0xf) * 4;
    if length < HEAD_BYTES { None } else { packet.get(length..) }
}

fn head(protocol: u8, from: Ipv4Addr, to: Ipv4Addr) -> Vec<u8> {
    let mut head = vec![0x45, 0, 0, 0, 0, 0, 0, 0, HOPS, protocol, 0, 0];
    head.extend(from.octets());
    head.extend(to.octets());
    head
}

/// Writes the TCP or UDP checksum at offset `at` after the IP header.
fn sum_up(mut packet: Vec<u8>, protocol: u8, at: usize) -> Vec<u8> {
    let at = HEAD_BYTES + at;
    packet[at..at + 2].copy_from_slice(&[0; 2]);
    let length = u32::try_from(packet.len() - HEAD_BYTES).unwrap_or(0);
    let sum = match checksum(u32::from(protocol) + length, &packet[12..]) {
        // In UDP, 0 means no checksum.
        0 => u16::MAX,
        sum => sum,
    };
    packet[at..at + 2].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// Writes the ICMP checksum.
fn seal(mut packet: Vec<u8>) -> Vec<u8> {
    packet[HEAD_BYTES + 2..HEAD_BYTES + 4].copy_from_slice(&[0; 2]);
    let sum = checksum(0, &packet[HEAD_BYTES..]);
    packet[HEAD_BYTES + 2..HEAD_BYTES + 4].copy_from_slice(&sum.to_be_bytes());
    packet
}

/// The Internet checksum (RFC 1071).
fn checksum(start: u32, bytes: &[u8]) -> u16 {
    let word = |two: &[u8]| u32::from(two[0]) << 8 | two.get(1).map_or(0, |low| u32::from(*low));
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
        let packet = datagram(at("10.0.1.2:53"), at("10.0.1.3:4096"), b"abc");
        assert_eq!(packet[20..28], [0, 53, 16, 0, 0, 11, 0x15, 0x3c]);
        // A valid packet, including its checksum, sums to zero.
        assert_eq!(checksum(17 + 11, &packet[12..]), 0);
        assert_eq!(sent(&packet), Some((at("10.0.1.2:53"), at("10.0.1.3:4096"), &b"abc"[..])));
        for length in 0..packet.len() {
            assert_eq!(sent(&packet[..length]), None, "{length} bytes");
        }
        assert_eq!(sent(&unreachable(at("10.0.1.2:53"), at("10.0.1.3:4096"))), None);
    }

    #[test]
    fn fragments_reassemble_to_the_packet() {
        for size in [1, FRAGMENT_BYTES - 8, FRAGMENT_BYTES, 5_000, 65_000] {
            let packet = datagram(at("10.0.1.2:53"), at("10.0.1.3:4096"), &vec![7; size]);
            let all = fragments(&packet, 0);
            let mut data: Vec<u8> = Vec::new();
            for (n, fragment) in all.iter().enumerate() {
                let place = u16::from_be_bytes([fragment[6], fragment[7]]);
                assert_eq!(usize::from(place & 0x1fff) * 8, data.len());
                assert_eq!(place & MORE_FRAGMENTS != 0, n + 1 < all.len());
                assert_eq!(fragment[4..6], [0, 1]);
                assert!(fragment.len() <= 1_280);
                data.extend(&fragment[HEAD_BYTES..]);
            }
            assert_eq!(data, packet[HEAD_BYTES..]);
        }
    }

    #[test]
    fn syn_is_rebuilt_or_reset() {
        let mut syn = head(TCP, [10, 0, 1, 2].into(), [10, 0, 9, 9].into());
        // Ports 4096 and 80, sequence number 7, a four-byte option and early data.
        syn.extend([
            16,
            0,
            0,
            80,
            0,
            0,
            0,
            7,
            0,
            0,
            0,
            0,
            6 << 4,
            SYN,
            1,
            0,
            9,
            9,
            0,
            0,
            2,
            4,
            5,
            180,
        ]);
        syn.extend(b"early");
        let heard = call(&syn).unwrap();
        assert_eq!((heard.from, heard.to), (at("10.0.1.2:4096"), at("10.0.9.9:80")));
        let again = call_again(&syn).unwrap();
        assert_eq!(call(&again), Some(heard));
        assert_eq!(again.len(), 44);
        assert_eq!(checksum(6 + 24, &again[12..]), 0);
        let refused = call_refused(&syn).unwrap();
        assert_eq!(refused[12..24], [10, 0, 9, 9, 10, 0, 1, 2, 0, 80, 16, 0]);
        assert_eq!((&refused[28..32], refused[33]), (&[0, 0, 0, 8][..], RST | ACK));
        assert_eq!(checksum(6 + 20, &refused[12..]), 0);
        assert_eq!(call(&refused), None);
        for length in 0..44 {
            assert_eq!(call_again(&syn[..length]), None);
        }
    }

    #[test]
    fn only_echo_requests_are_answered() {
        let mut ping = head(ICMP, [10, 0, 1, 2].into(), [10, 0, 9, 9].into());
        ping.extend([ECHO_REQUEST, 0, 0, 0, 1, 2, 0, 1, 42]);
        let ping = seal(ping);
        let answer = pong(&ping).unwrap();
        assert_eq!(answer[12..20], [10, 0, 9, 9, 10, 0, 1, 2]);
        assert_eq!((answer[20], &answer[24..]), (ECHO_REPLY, &[1, 2, 0, 1, 42][..]));
        assert_eq!(checksum(0, &answer[20..]), 0);
        assert_eq!(pong(&answer), None);
        for length in 0..28 {
            assert_eq!(pong(&ping[..length]), None);
        }
        let nobody = unreachable(at("10.0.1.2:4096"), at("10.0.9.9:53"));
        assert_eq!(checksum(0, &nobody[20..]), 0);
        assert_eq!(pong(&nobody), None);
    }
}
