//! Encodes an address query and parses the address records of a response (RFC 1035, RFC 6762).

use std::net::IpAddr;

/// Record types.
pub(super) const A: u16 = 1;
pub(super) const AAAA: u16 = 28;

const CLASS_IN: u16 = 1;
/// The top bit of a record's class is mDNS's cache-flush flag.
const CLASS_MASK: u16 = 0x7fff;
const FLAG_RESPONSE: u16 = 0x8000;
const FLAG_AUTHORITATIVE: u16 = 0x0400;
const FLAG_TRUNCATED: u16 = 0x0200;
pub(super) const FLAG_RECURSION_DESIRED: u16 = 0x0100;
const FLAG_RECURSION_AVAILABLE: u16 = 0x0080;
const CODE_MASK: u16 = 0x000f;
/// The response flag, the opcode and the response code.
const FLAGS_CHECKED: u16 = 0xf80f;

const HEADER_BYTES: usize = 12;
const LABEL_BYTES_MAX: u8 = 63;
/// Maximum length of an encoded name. A longer one is invalid.
const NAME_BYTES_MAX: usize = 255;
/// Maximum compression pointers in a name. More are invalid, which ends pointer loops.
const POINTERS_MAX: usize = 16;
/// Maximum address records read from a response. Further ones are ignored.
const RECORDS_MAX: usize = 64;

/// A name server's response.
#[derive(Debug)]
pub enum Reply {
    /// Empty if the name does not exist, or has no address of the requested family.
    Addresses(Vec<IpAddr>),
    Truncated,
    /// Another server may know the name.
    Failed(&'static str),
}

/// A successful mDNS response.
#[derive(Debug, PartialEq, Eq)]
pub struct Response {
    pub(super) id: u16,
    /// The address records of all sections, with their names as [`encode_name`] returns them.
    pub(super) addresses: Vec<(Vec<u8>, IpAddr)>,
}

/// Encodes a name in lower case. `None` if a label is empty or a length limit is exceeded.
pub(super) fn encode_name(name: &str) -> Option<Vec<u8>> {
    let mut encoded = Vec::new();
    for label in name.trim_suffix('.').split('.') {
        let length = u8::try_from(label.len()).ok();
        encoded.push(length.filter(|length| (1..=LABEL_BYTES_MAX).contains(length))?);
        encoded.extend(label.bytes().map(|byte| byte.to_ascii_lowercase()));
    }
    encoded.push(0);
    (encoded.len() <= NAME_BYTES_MAX).then_some(encoded)
}

/// Encodes a query with one question. `name` comes from [`encode_name`].
pub(super) fn encode_query(id: u16, flags: u16, name: &[u8], kind: u16) -> Vec<u8> {
    let header = [id, flags, 1, 0, 0, 0].map(u16::to_be_bytes);
    [header.as_flattened(), name, &kind.to_be_bytes(), &CLASS_IN.to_be_bytes()].concat()
}

/// Adds an OPT record to a query, which accepts a datagram of 1,200 bytes, as glibc's does.
pub(super) fn with_edns(query: &[u8]) -> Vec<u8> {
    let [high, low] = 1_200_u16.to_be_bytes();
    let mut packet = [query, &[0, 0, 41, high, low, 0, 0, 0, 0, 0, 0]].concat();
    packet[HEADER_BYTES - 1] = 1;
    packet
}

/// Parses any bytes. `None` unless they are a well-formed, successful response.
#[must_use]
pub fn parse_response(packet: &[u8]) -> Option<Response> {
    let number = |at| read_u16(packet, at);
    if number(2)? & FLAGS_CHECKED != FLAG_RESPONSE {
        return None;
    }
    let count = u32::from(number(6)?) + u32::from(number(8)?) + u32::from(number(10)?);
    Some(Response { id: number(0)?, addresses: read_addresses(packet, count)? })
}

/// Parses any bytes. `None` unless they respond to `query`. Every address in the answer section
/// counts, because the server has followed any CNAME records.
pub fn parse_reply(packet: &[u8], query: &[u8]) -> Option<Reply> {
    let (flags, answers) = (read_u16(packet, 2)?, read_u16(packet, 6)?);
    let question = packet.get(HEADER_BYTES..query.len())?;
    let is_match =
        packet[..2] == query[..2] && question.eq_ignore_ascii_case(&query[HEADER_BYTES..]);
    if !is_match || flags & FLAG_RESPONSE == 0 {
        return None;
    }
    let is_referral = answers == 0 && flags & (FLAG_AUTHORITATIVE | FLAG_RECURSION_AVAILABLE) == 0;
    Some(match flags & CODE_MASK {
        _ if flags & FLAG_TRUNCATED != 0 => Reply::Truncated,
        0 if is_referral => Reply::Failed("recursion is not available"),
        0 => match read_addresses(packet, answers.into()) {
            Some(found) => Reply::Addresses(found.into_iter().map(|(_, ip)| ip).collect()),
            None => Reply::Failed("invalid response"),
        },
        2 => Reply::Failed("SERVFAIL"),
        3 => Reply::Addresses(Vec::new()),
        5 => Reply::Failed("REFUSED"),
        _ => Reply::Failed("unexpected response code"),
    })
}

/// The addresses among the first `count` records, with their names.
fn read_addresses(packet: &[u8], count: u32) -> Option<Vec<(Vec<u8>, IpAddr)>> {
    let number = |at| read_u16(packet, at);
    let mut at = HEADER_BYTES;
    for _question in 0..number(4)? {
        at = read_name(packet, at)?.1 + 4;
    }
    let mut addresses = Vec::new();
    for _record in 0..count {
        // After the name: type 2, class 2, TTL 4, data length 2, data.
        let (name, fields) = read_name(packet, at)?;
        at = fields + 10 + usize::from(number(fields + 8)?);
        let data = packet.get(fields + 10..at)?;
        let ip = match (number(fields)?, number(fields + 2)? & CLASS_MASK) {
            (A, CLASS_IN) => IpAddr::from(<[u8; 4]>::try_from(data).ok()?),
            (AAAA, CLASS_IN) => IpAddr::from(<[u8; 16]>::try_from(data).ok()?),
            _ => continue,
        };
        if addresses.len() < RECORDS_MAX {
            addresses.push((name, ip.to_canonical()));
        }
    }
    Some(addresses)
}

fn read_u16(packet: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_be_bytes(*packet.get(at..)?.first_chunk()?))
}

/// Returns the name at `at`, uncompressed and in lower case, and the offset after it.
fn read_name(packet: &[u8], mut at: usize) -> Option<(Vec<u8>, usize)> {
    let (mut name, mut end, mut pointers) = (Vec::new(), None, 0);
    while name.len() < NAME_BYTES_MAX && pointers <= POINTERS_MAX {
        match *packet.get(at)? {
            0 => {
                name.push(0);
                return Some((name, end.unwrap_or(at + 1)));
            }
            length @ 1..=LABEL_BYTES_MAX => {
                // The length byte is below `A`, so the conversion does not change it.
                let label = packet.get(at..=at + usize::from(length))?;
                name.extend(label.iter().map(u8::to_ascii_lowercase));
                at += label.len();
            }
            high @ 0xc0.. => {
                end = end.or(Some(at + 2));
                at = usize::from(u16::from_be_bytes([high & 0x3f, *packet.get(at + 1)?]));
                pointers += 1;
            }
            _ => return None,
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A question, then an A, a TXT and an AAAA record. The last belongs to `nas.local`.
    const RESPONSE: &[u8] = b"\x12\x34\x84\0\0\x01\0\x02\0\0\0\x01\
        \x03Pi1\x05local\0\0\x01\0\x01\
        \xc0\x0c\0\x01\x80\x01\0\0\0\x0a\0\x04\x0a\x09\0\x01\
        \xc0\x0c\0\x10\0\x01\0\0\0\x0a\0\x01\0\
        \x03nas\xc0\x10\0\x1c\0\x01\0\0\0\x0a\0\x10\xfd\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x07";

    #[test]
    fn an_edns_query_has_one_additional_record() {
        let query = encode_query(1, 0, b"\x01a\0", A);
        let expected =
            b"\0\x01\0\0\0\x01\0\0\0\0\0\x01\x01a\0\0\x01\0\x01\0\0\x29\x04\xb0\0\0\0\0\0\0";
        assert_eq!(with_edns(&query), expected);
    }

    #[test]
    fn parses_addresses_with_compressed_names() {
        let record = |name, ip: &str| (encode_name(name).unwrap(), ip.parse().unwrap());
        let addresses = vec![record("PI1.local.", "10.9.0.1"), record("nas.local", "fd00::7")];
        assert_eq!(parse_response(RESPONSE), Some(Response { id: 0x1234, addresses }));
    }

    #[test]
    fn rejects_queries_errors_truncation_and_pointer_loops() {
        for length in 0..RESPONSE.len() {
            assert_eq!(parse_response(&RESPONSE[..length]), None, "{length} bytes");
        }
        // A query, NXDOMAIN, a pointer to itself, a reserved label type, a short address.
        for (at, byte) in [(2, 0), (3, 3), (28, 27), (12, 0x40), (38, 3)] {
            let mut packet = RESPONSE.to_vec();
            packet[at] = byte;
            assert_eq!(parse_response(&packet), None, "byte {at}");
        }
    }

    #[test]
    fn any_changed_byte_yields_bounded_names() {
        for (at, byte) in (0..RESPONSE.len()).flat_map(|at| (0..=255).map(move |it| (at, it))) {
            let mut packet = RESPONSE.to_vec();
            packet[at] = byte;
            let addresses = parse_response(&packet).map(|it| it.addresses).unwrap_or_default();
            assert!(addresses.iter().all(|(name, _)| name.len() <= NAME_BYTES_MAX));
        }
    }

    #[test]
    fn encodes_only_valid_names() {
        let query = encode_query(0x1234, 0, &encode_name("Pi1.local").unwrap(), A);
        assert_eq!(query, b"\x12\x34\0\0\0\x01\0\0\0\0\0\0\x03pi1\x05local\0\0\x01\0\x01");
        let (long_label, long_name) = ("a".repeat(64) + ".local", "a.".repeat(125) + "local");
        for name in [".local", "a..local", &long_label, &long_name] {
            assert_eq!(encode_name(name), None, "{name}");
        }
    }
}
