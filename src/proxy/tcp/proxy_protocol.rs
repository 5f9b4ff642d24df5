//! Encodes HAProxy's PROXY protocol headers, versions 1 and 2, which give a task its client's
//! address.
//!
//! The header precedes the client's first byte, so it must only be sent to tasks that expect it.

use std::net::{IpAddr, SocketAddr};

/// The prefix of a version 2 header.
const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";

/// Version 2, command PROXY.
const VERSION_AND_COMMAND: u8 = 0x21;

const TCP_V4: u8 = 0x11;
const TCP_V6: u8 = 0x21;

/// The version 1 header for a client that dialled `to`.
pub(super) fn version_1(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let (from_ip, to_ip) = same_family(from, to);
    let family = if from_ip.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {family} {from_ip} {to_ip} {} {}\r\n", from.port(), to.port()).into_bytes()
}

/// The version 2 header.
pub(super) fn version_2(from: SocketAddr, to: SocketAddr) -> Vec<u8> {
    let (from_ip, to_ip) = same_family(from, to);
    let family = if from_ip.is_ipv4() { TCP_V4 } else { TCP_V6 };
    let mut body = Vec::with_capacity(36);
    for ip in [from_ip, to_ip] {
        match ip {
            IpAddr::V4(ip) => body.extend(ip.octets()),
            IpAddr::V6(ip) => body.extend(ip.octets()),
        }
    }
    body.extend(from.port().to_be_bytes());
    body.extend(to.port().to_be_bytes());
    let length = u16::try_from(body.len()).unwrap_or(0).to_be_bytes();
    [&SIGNATURE[..], &[VERSION_AND_COMMAND, family], &length, &body].concat()
}

/// Converts both addresses to IPv4 if possible, and to IPv6 otherwise.
fn same_family(from: SocketAddr, to: SocketAddr) -> (IpAddr, IpAddr) {
    let to_v6 = |ip: IpAddr| match ip {
        IpAddr::V4(ip) => IpAddr::V6(ip.to_ipv6_mapped()),
        IpAddr::V6(_) => ip,
    };
    match (from.ip().to_canonical(), to.ip().to_canonical()) {
        (from, to) if from.is_ipv4() == to.is_ipv4() => (from, to),
        (from, to) => (to_v6(from), to_v6(to)),
    }
}

#[cfg(test)]
mod tests {
    use skep_base::hex;

    use super::*;

    /// Covers both address families.
    #[test]
    fn headers_match_the_specification() {
        for (from, to, v1, v2) in [
            (
                "192.0.2.7:4660",
                "[::ffff:192.0.2.1]:80",
                "PROXY TCP4 192.0.2.7 192.0.2.1 4660 80\r\n",
                "0d0a0d0a000d0a515549540a 21 11 000c c0000207 c0000201 1234 0050",
            ),
            (
                "[2001:db8::7]:4660",
                "[2001:db8::1]:80",
                "PROXY TCP6 2001:db8::7 2001:db8::1 4660 80\r\n",
                "0d0a0d0a000d0a515549540a 21 21 0024 20010db8000000000000000000000007 \
                 20010db8000000000000000000000001 1234 0050",
            ),
        ] {
            let (from, to) = (from.parse().unwrap(), to.parse().unwrap());
            assert_eq!(String::from_utf8(version_1(from, to)).unwrap(), v1);
            let hex = hex::encode(version_2(from, to));
            assert_eq!(hex, v2.replace(' ', ""));
        }
    }
}
